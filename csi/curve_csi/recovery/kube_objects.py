"""Read and change the Kubernetes objects that recovery needs. Every change is idempotent, even across replicas.

*Recovery* is the part of the CSI controller that moves pods off lost nodes, and recreates pods whose mounts are dead. A
*handle* is the CSI ID of a volume. A *strict* list fails if an object cannot be decoded, instead of returning it with
empty fields.
"""

import asyncio
import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from curve_csi.recovery import pod_policy
from curve_csi.recovery.pod_policy import Pod
from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects import pods as kubernetes
from curve_kube.objects.core import Event, Lease, Node
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest, ObjectReference
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, VolumeAttachment
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, AlreadyExists, CurveError, NotFound
from curve_storage.telemetry import logs

_KUBELET_LEASES = "kube-node-lease"
"""The namespace of the Leases that the kubelets renew."""
_KUBERNETES_TAINTS = (pod_policy.UNREACHABLE, "node.kubernetes.io/not-ready")
_MAX_SINGLE_CLAIMS = 64
"""If the pods of a namespace name more PVCs than this on one node, its PVCs are listed instead of read one by one."""
_STATUS_TRIES = 3
"""The number of attempts to set a pod's status. A connection may lead to the API server of the lost node."""
_EVENT_DEDUP_SECONDS = 600
"""The period in seconds within which identical events for an object are recorded only once."""
log = logs.get("curve_csi.recovery")


def _has_kubernetes_taint(node: Node) -> bool:
    """Return whether Kubernetes itself has tainted the node against new pods."""
    return any(each.key in _KUBERNETES_TAINTS and each.effect == "NoSchedule" for each in node.spec.taints)


def _belongs_to_another(volume: PersistentVolume, namespace: str, claim: str) -> bool:
    """Return whether a PersistentVolume is bound to another PVC, whose pods a forged reference must not hold back."""
    reference = volume.spec.claim_ref
    return reference is not None and (reference.namespace, reference.name) != (namespace, claim)


class KubeObjects:
    """The Kubernetes API calls of recovery. Methods raise the API client's errors unless stated otherwise.

    `drivers` maps each driver kind ("block" or "fs") to the driver's name.
    """

    def __init__(self, kube: KubeClient, drivers: Mapping[str, str], clock: Clock) -> None:
        self._kube = kube
        self._drivers = drivers
        self._clock = clock
        self._name = drivers.get("block") or drivers["fs"]
        self._taint_key = f"{self._name}/fenced"
        self._event_period = 0
        self._recorded_events: set[str] = set()
        """The digests of the events that were recorded in `_event_period`."""

    async def close(self) -> None:
        await self._kube.close()

    async def node(self, name: str) -> Node | None:
        return await self._kube.get(Node, name)

    async def nodes(self) -> list[Node]:
        return await self._kube.list_all(Node, only_metadata=True)

    async def leases(self) -> list[Lease]:
        return await self._kube.list_all(Lease, _KUBELET_LEASES)

    async def persistent_volumes(self) -> list[PersistentVolume]:
        return await self._kube.list_all(PersistentVolume, strict=True)

    async def pods_on(self, node: str, cluster: str, *, only_used: bool = False) -> list[Pod]:
        """Return the pods on a node that use Curve volumes.

        `cluster` is the ID of the storage cluster. With `only_used`, PVCs that no container uses do not count.
        Kubernetes attaches their volumes but never mounts them, so they cannot have a dead mount.
        """
        by_namespace: dict[str, list[kubernetes.Pod]] = {}
        # The list is strict, because a volume that no pod seems to use is taken away from the node.
        on_node = selectors.match_fields({"spec.nodeName": node})
        async for pod in self._kube.list(kubernetes.Pod, fields=on_node, strict=True):
            if pod.claim_names and not pod.has_ended:
                by_namespace.setdefault(pod.namespace, []).append(pod)

        async def summarize(namespace: str, pods: list[kubernetes.Pod]) -> list[Pod | None]:
            claims = [pod.used_claim_names if only_used else pod.claim_names for pod in pods]
            volumes = await self._volumes_of_claims(namespace, {name for names in claims for name in names})
            return [
                pod_policy.summarize_pod(pod, map(volumes.get, names), self._drivers, cluster)
                for pod, names in zip(pods, claims, strict=True)
            ]

        summaries = await asyncio.gather(*(summarize(namespace, pods) for namespace, pods in by_namespace.items()))
        return [pod for some in summaries for pod in some if pod is not None]

    async def _volumes_of_claims(self, namespace: str, names: Collection[str]) -> dict[str, PersistentVolume]:
        """Return the PersistentVolumes of the named PVCs, by the PVC's name. Missing and unbound PVCs are left out.

        A tenant chooses these names and the `volumeName` of its PVCs, and Kubernetes validates neither. There may
        therefore be very many, and a PVC may name somebody else's volume.
        """
        claims: list[PersistentVolumeClaim | None]
        if len(names) > _MAX_SINGLE_CLAIMS:
            listed = self._kube.list(PersistentVolumeClaim, namespace, strict=True)
            claims = [each async for each in listed if each.name in names and each.status.phase != "Pending"]
        else:
            claims = await asyncio.gather(*(self._kube.get(PersistentVolumeClaim, name, namespace) for name in names))
        wanted = {each.name: each.spec.volume_name for each in claims if each is not None}
        volumes = await asyncio.gather(*(self._kube.get(PersistentVolume, name) for name in wanted.values()))
        return {
            name: volume
            for name, volume in zip(wanted, volumes, strict=True)
            if volume is not None and not _belongs_to_another(volume, namespace, name)
        }

    async def delete_pod(self, pod: Pod, *, force: bool, disruption: tuple[str, str] | None = None) -> bool:
        """Delete a pod, and return whether the API server accepted that.

        `disruption` is the reason and the message of the condition DisruptionTarget for the pod of a Job. For a forced
        deletion, they default to those of a lost node.

        This never raises, because an admission policy may protect one pod, and the others must not wait for it.
        """
        # The Job's podFailurePolicy can match on this condition.
        if (force or disruption) and pod.job:
            reason, message = disruption or ("CurveNodeFenced", "The pod's node is lost")
            why = {"reason": reason, "message": message, "lastTransitionTime": self._now()}
            await self._set_status(pod, {"conditions": [{"type": "DisruptionTarget", "status": "True", **why}]})
        try:
            await self._kube.delete(kubernetes.Pod, pod.name, pod.namespace, uid=pod.uid, force=force)
        except CurveError as error:
            log.warning(
                "failed to delete a pod; retrying later", namespace=pod.namespace, name=pod.name, reason=str(error)
            )
            return False
        # The Job's finalizer keeps the pod object, and with a podFailurePolicy the Job waits for a terminal phase.
        if force and pod.job:
            await self._set_status(pod, {"phase": "Failed"})
        return True

    async def _set_status(self, pod: Pod, status: Manifest) -> None:
        """Patch a pod's status on a best-effort basis.

        This never raises, because the node's volumes must not wait for it. A failure is therefore not retried by a
        later check.
        """
        changes = {"metadata": {"uid": pod.uid}, "status": status}
        for _ in range(_STATUS_TRIES):
            try:
                # These errors mean that the pod is gone, or that another one has its name.
                with suppress(NotFound, Aborted):
                    await self._kube.patch(
                        kubernetes.Pod, pod.name, pod.namespace, changes, subresource="status", strategic=True
                    )
                return
            except CurveError as error:
                log.warning(
                    "failed to set the status of a pod that is being deleted",
                    namespace=pod.namespace,
                    name=pod.name,
                    reason=str(error),
                )

    def _now(self) -> str:
        return datetime.fromtimestamp(self._clock.wall(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def attachment_name(self, handle: str, node: str) -> str:
        """Return the name that Kubernetes gives to the VolumeAttachment of a volume on a node."""
        return "csi-" + hashlib.sha256(f"{handle}{self._drivers.get('block')}{node}".encode()).hexdigest()

    async def attachment(self, handle: str, node: str) -> VolumeAttachment | None:
        return await self._kube.get(VolumeAttachment, self.attachment_name(handle, node))

    async def attachment_names(self) -> set[str]:
        return {each.name async for each in self._kube.list(VolumeAttachment, only_metadata=True)}

    async def handles(self) -> set[str]:
        """Return the volume handles of all PersistentVolumes of the block driver."""
        return {each.handle for each in await self.persistent_volumes() if each.driver == self._drivers.get("block")}

    async def delete_attachment(self, attachment: VolumeAttachment) -> None:
        await self._kube.delete(VolumeAttachment, attachment.name, uid=attachment.uid)

    async def mark_not_in_use(self, name: str, handles: Collection[str]) -> None:
        """Remove volumes from a node's status.volumesInUse on behalf of its kubelet.

        Otherwise Kubernetes waits six minutes before it detaches them.
        """
        ours = {f"kubernetes.io/csi/{self._drivers.get('block')}^{handle}" for handle in handles}
        node = await self.node(name)
        if node is not None and ours.intersection(node.status.volumes_in_use):
            changes = {"status": {"volumesInUse": [each for each in node.status.volumes_in_use if each not in ours]}}
            await self._kube.patch(
                Node, name, "", changes, version=node.metadata.resource_version, subresource="status"
            )

    async def taint_node(self, name: str, lease: str) -> None:
        """Taint a fenced node, so that no replacement pod is scheduled there while Kubernetes still considers it ready.

        The taint's value is `lease`, the last version of the node's Lease, from which any replica can tell that the
        kubelet has returned.
        """
        stored = await self._kube.get_manifest(Node, name)
        if stored is None:
            return
        node = from_manifest(Node, stored)
        if not _has_kubernetes_taint(node) and all(each.key != self._taint_key for each in node.spec.taints):
            await self._set_taint(stored, {"key": self._taint_key, "value": lease, "effect": "NoSchedule"})

    async def lift_taints(self) -> None:
        """Remove the driver's taint from fenced nodes whose kubelet is back, or that Kubernetes has tainted too.

        The taint is needed only until Kubernetes notices the failure. Its own taint keeps pods away from then on.
        """
        has_label = selectors.match_expression(self._taint_key, "Exists")
        marked = [each async for each in self._kube.list_manifests(Node, labels=has_label)]
        if not marked:
            return
        leases = {each.name: each.metadata.resource_version for each in await self.leases()}
        for stored in marked:
            node = from_manifest(Node, stored)
            lease = next((each.value for each in node.spec.taints if each.key == self._taint_key), None)
            # The taint's value is the Lease's version at the time of fencing, so another version means a renewal.
            if _has_kubernetes_taint(node) or lease != leases.get(node.name, ""):
                await self._set_taint(stored, None)

    async def _set_taint(self, node: Manifest, taint: Manifest | None) -> None:
        """Add or remove the driver's taint, and the label by which tainted nodes are listed.

        A patch replaces all taints, so the node is plain JSON, from which the others are copied with all their fields.
        """
        others = [each for each in node["spec"].get("taints") or [] if each["key"] != self._taint_key]
        changes = {
            "metadata": {"labels": {self._taint_key: "true" if taint else None}},
            "spec": {"taints": [*others, taint] if taint else others},
        }
        await self._kube.patch(Node, node["metadata"]["name"], "", changes, version=node["metadata"]["resourceVersion"])

    async def record_event(
        self, about: Pod | ObjectReference | str, reason: str, message: str, kind: str = "Warning"
    ) -> None:
        """Record an event for a pod, the PVC in a `claimRef`, or the node with this name. This never raises."""
        if isinstance(about, str):
            # Kubelets also use the node's name as its UID in events.
            subject = {"kind": "Node", "name": about, "uid": about}
        else:
            subject_kind = "Pod" if isinstance(about, Pod) else "PersistentVolumeClaim"
            subject = {"kind": subject_kind, "namespace": about.namespace, "name": about.name, "uid": about.uid}
        period = int(self._clock.wall() // _EVENT_DEDUP_SECONDS)
        # The digest becomes the event's name, so all replicas choose the same name for it within one period.
        digest = hashlib.sha256(f"{subject['uid']} {reason} {message} {period}".encode()).hexdigest()[:16]
        if self._event_period != period:
            self._event_period = period
            self._recorded_events = set()
        if digest in self._recorded_events:
            return
        write = log.warning if kind == "Warning" else log.info
        write(message, reason=reason, kind=subject["kind"], name=subject["name"])
        now = self._now()
        event = {
            "metadata": {"name": f"curve.{digest}", "namespace": subject.get("namespace", "default")},
            "involvedObject": {"apiVersion": "v1", **subject},
            "type": kind,
            "reason": reason,
            "message": message,
            "source": {"component": self._name},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        try:
            # A conflict means that another controller replica has already created the event.
            with suppress(AlreadyExists):
                await self._kube.create(Event, event)
            self._recorded_events.add(digest)
        except CurveError as error:
            log.warning("failed to record a Kubernetes event", reason=str(error))
