"""Read and change the Kubernetes objects that recovery needs. Every change is idempotent, even across replicas."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from curve_csi.recovery import pod_policy
from curve_csi.recovery.pod_policy import Pod
from curve_kube.rest import Manifest, RestClient, path_segment
from curve_storage.clock import Clock
from curve_storage.errors import AlreadyExists, CurveError, NotFound
from curve_storage.telemetry import logs

_NODES = "/api/v1/nodes"
_ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_KUBERNETES_TAINTS = (pod_policy.UNREACHABLE, "node.kubernetes.io/not-ready")
_MAX_SINGLE_CLAIMS = 64
"""If the pods of a namespace name more PVCs than this on one node, its PVCs are listed instead of read one by one."""
_STATUS_TRIES = 3
"""The number of attempts to set a pod's status. A connection may lead to the API server of the lost node."""
_EVENT_DEDUP_SECONDS = 600
"""The period in seconds within which identical events for an object are recorded only once."""
log = logs.get("curve_csi.recovery")


def _path(pod: Pod) -> str:
    return f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}"


def _taints(node: Manifest) -> list[Manifest]:
    return node["spec"].get("taints") or []


def _has_kubernetes_taint(node: Manifest) -> bool:
    """Return whether Kubernetes itself has tainted the node against new pods."""
    return any(each["key"] in _KUBERNETES_TAINTS and each["effect"] == "NoSchedule" for each in _taints(node))


def _is_pending(claim: Manifest) -> bool:
    return bool(claim.get("status", {}).get("phase") == "Pending")


def _belongs_to_another(volume: Manifest, namespace: str, claim: str) -> bool:
    """Return whether a PersistentVolume is bound to another PVC, whose pods a forged reference must not hold back."""
    reference = volume["spec"].get("claimRef")
    return bool(reference) and (reference.get("namespace"), reference.get("name")) != (namespace, claim)


class KubeObjects:
    """The Kubernetes API calls of recovery. Methods raise the API client's errors unless stated otherwise.

    `drivers` maps each driver kind ("block" or "fs") to the driver's name.
    """

    def __init__(self, api: RestClient, drivers: Mapping[str, str], clock: Clock) -> None:
        self._api = api
        self._drivers = drivers
        self._clock = clock
        self._name = drivers.get("block") or drivers["fs"]
        self._taint_key = f"{self._name}/fenced"
        self._recorded_events: tuple[int, set[str]] = (0, set())

    async def close(self) -> None:
        await self._api.close()

    async def node(self, name: str) -> Manifest | None:
        return await self._find(_NODES, name)

    async def _find(self, collection: str, name: str) -> Manifest | None:
        """Return the object that has this name, which need not be a valid one, or None."""
        try:
            return await self._api.get(f"{collection}/{path_segment(name)}")
        except NotFound:
            return None

    async def leases(self) -> list[Manifest]:
        return await self._api.items(_LEASES)

    async def persistent_volumes(self) -> list[Manifest]:
        # With the resourceVersion 0, the API server would ignore the page size.
        return await self._api.items("/api/v1/persistentvolumes")

    async def pods_on(self, node: str, cluster: str, *, only_used: bool = False) -> list[Pod]:
        """Return the pods on a node that use Curve volumes.

        `cluster` is the ID of the storage cluster. With `only_used`, PVCs that no container mounts do not count.
        """
        found = await self._api.items("/api/v1/pods", fieldSelector=f"spec.nodeName={node}")
        by_namespace: dict[str, list[Manifest]] = {}
        for pod in found:
            if pod.get("status", {}).get("phase") not in ("Succeeded", "Failed"):
                by_namespace.setdefault(pod["metadata"]["namespace"], []).append(pod)

        async def read(namespace: str, pods: list[Manifest]) -> list[Pod | None]:
            claims = [pod_policy.claims(pod, only_used=only_used) for pod in pods]
            volumes = await self._volumes_of_claims(namespace, {name for names in claims for name in names})
            return [
                pod_policy.summarize_pod(pod, map(volumes.get, names), self._drivers, cluster)
                for pod, names in zip(pods, claims, strict=True)
            ]

        summaries = await asyncio.gather(*(read(*each) for each in by_namespace.items()))
        return [pod for some in summaries for pod in some if pod is not None]

    async def _volumes_of_claims(self, namespace: str, names: Collection[str]) -> dict[str, Manifest]:
        """Return the PersistentVolumes of the named PVCs, by the PVC's name. Missing and unbound PVCs are left out.

        A tenant chooses these names and the `volumeName` of its PVCs, and Kubernetes validates neither.
        """
        collection = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        claims: list[Manifest | None]
        if len(names) > _MAX_SINGLE_CLAIMS:
            listed = await self._api.items(collection)
            claims = [each for each in listed if each["metadata"]["name"] in names and not _is_pending(each)]
        else:
            claims = await asyncio.gather(*(self._find(collection, name) for name in names))
        wanted = {each["metadata"]["name"]: each["spec"].get("volumeName", "") for each in claims if each is not None}
        volumes = await asyncio.gather(*(self._find("/api/v1/persistentvolumes", name) for name in wanted.values()))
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
            await self._api.delete(_path(pod), pod.uid, force=force)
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
        for _ in range(_STATUS_TRIES):
            try:
                return await self._api.patch_status(_path(pod), pod.uid, status)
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

    async def attachment(self, handle: str, node: str) -> Manifest | None:
        return await self._api.get(f"{_ATTACHMENTS}/{self.attachment_name(handle, node)}")

    async def attachment_names(self) -> set[str]:
        return {each["metadata"]["name"] for each in await self._api.items(_ATTACHMENTS, only_metadata=True)}

    async def handles(self) -> set[str]:
        """Return the volume handles of all PersistentVolumes of the block driver."""
        sources = (each["spec"].get("csi") or {} for each in await self.persistent_volumes())
        return {each["volumeHandle"] for each in sources if each.get("driver") == self._drivers.get("block")}

    async def delete_attachment(self, attachment: Manifest) -> None:
        await self._api.delete(f"{_ATTACHMENTS}/{attachment['metadata']['name']}", attachment["metadata"]["uid"])

    async def mark_not_in_use(self, name: str, handles: Collection[str]) -> None:
        """Remove volumes from a node's status.volumesInUse on behalf of its kubelet.

        Otherwise Kubernetes waits six minutes before it detaches them.
        """
        ours = {f"kubernetes.io/csi/{self._drivers.get('block')}^{handle}" for handle in handles}
        node = await self.node(name) or {}
        used = node.get("status", {}).get("volumesInUse") or []
        if ours.intersection(used):
            rest = [each for each in used if each not in ours]
            await self._api.patch(f"{_NODES}/{name}/status", node, {"status": {"volumesInUse": rest}})

    async def taint_node(self, name: str, lease: str) -> None:
        """Taint a fenced node, so that no replacement pod is scheduled there while Kubernetes still considers it ready.

        The taint's value is `lease`, the last version of the node's Lease, from which any replica can tell that the
        kubelet has returned.
        """
        node = await self.node(name)
        if (
            node is not None
            and not _has_kubernetes_taint(node)
            and all(each["key"] != self._taint_key for each in _taints(node))
        ):
            taints = [*_taints(node), {"key": self._taint_key, "value": lease, "effect": "NoSchedule"}]
            changes = {"metadata": {"labels": {self._taint_key: "true"}}, "spec": {"taints": taints}}
            await self._api.patch(f"{_NODES}/{name}", node, changes)

    async def lift_taints(self) -> None:
        """Remove the driver's taint from fenced nodes whose kubelet is back, or that Kubernetes has tainted too."""
        if not (marked := await self._api.items(_NODES, labelSelector=self._taint_key)):
            return
        leases = {each["metadata"]["name"]: each["metadata"]["resourceVersion"] for each in await self.leases()}
        for node in marked:
            name = node["metadata"]["name"]
            lease = next((each.get("value", "") for each in _taints(node) if each["key"] == self._taint_key), None)
            if _has_kubernetes_taint(node) or lease != leases.get(name, ""):
                taints = [each for each in _taints(node) if each["key"] != self._taint_key]
                changes = {"metadata": {"labels": {self._taint_key: None}}, "spec": {"taints": taints}}
                await self._api.patch(f"{_NODES}/{name}", node, changes)

    async def record_event(self, about: Pod | Manifest | str, reason: str, message: str, kind: str = "Warning") -> None:
        """Record an event for a pod, the PVC in a `claimRef`, or the node with this name. This never raises."""
        if isinstance(about, Pod):
            subject = {"kind": "Pod", "namespace": about.namespace, "name": about.name, "uid": about.uid}
        elif not isinstance(about, str):
            subject = {"kind": "PersistentVolumeClaim"} | {key: about[key] for key in ("namespace", "name", "uid")}
        else:
            # Kubelets also use the node's name as its UID in events.
            subject = {"kind": "Node", "name": about, "uid": about}
        period = int(self._clock.wall() // _EVENT_DEDUP_SECONDS)
        digest = hashlib.sha256(f"{subject['uid']} {reason} {message} {period}".encode()).hexdigest()[:16]
        if self._recorded_events[0] != period:
            self._recorded_events = (period, set())
        if digest in self._recorded_events[1]:
            return
        write = log.warning if kind == "Warning" else log.info
        write(message, reason=reason, kind=subject["kind"], name=subject["name"])
        now = self._now()
        event = {
            "metadata": {"name": f"curve.{digest}"},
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
                await self._api.create(f"/api/v1/namespaces/{subject.get('namespace', 'default')}/events", event)
            self._recorded_events[1].add(digest)
        except CurveError as error:
            log.warning("failed to record a Kubernetes event", reason=str(error))
