"""The objects of Kubernetes that recovery reads and changes. Every change may be repeated, also by another replica."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from curve_csi.kube.client import Api, Manifest
from curve_csi.recovery import pod_policy
from curve_csi.recovery.pod_policy import Pod
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, CurveError
from curve_storage.telemetry import logs

_NODES = "/api/v1/nodes"
_ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_OWN_TAINTS = (pod_policy.UNREACHABLE, "node.kubernetes.io/not-ready")
_STATUS_TRIES = 3
"""A connection may lead to the API server of the lost node."""
_EVENT_EVERY = 600
"""Seconds in which the same is told of an object once."""
log = logs.get("curve_csi.recovery")


def _path(pod: Pod) -> str:
    return f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}"


def _taints(node: Manifest) -> list[Manifest]:
    return node["spec"].get("taints") or []


def _shunned(node: Manifest) -> bool:
    """Kubernetes itself keeps new pods off it."""
    return any(each["key"] in _OWN_TAINTS and each["effect"] == "NoSchedule" for each in _taints(node))


class Objects:
    """drivers: kind → name. Methods raise what `Api` raises."""

    def __init__(self, api: Api, drivers: Mapping[str, str], clock: Clock) -> None:
        self._api = api
        self._drivers = drivers
        self._clock = clock
        self._name = drivers.get("block") or drivers["fs"]
        self._mark = f"{self._name}/fenced"
        self._told: tuple[int, set[str]] = (0, set())

    async def close(self) -> None:
        await self._api.close()

    async def node(self, name: str) -> Manifest | None:
        return await self._api.get(f"{_NODES}/{name}")

    async def leases(self) -> list[Manifest]:
        return await self._api.items(_LEASES)

    async def pods_on(self, node: str, cluster: str, *, only_used: bool = False) -> list[Pod]:
        """Those with volumes of ours. cluster: id of the storage cluster. only_used: see `pods.claims`."""

        async def volume(namespace: str, name: str) -> Manifest | None:
            claim = await self._api.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")
            bound = claim and claim["spec"].get("volumeName")
            return await self._api.get(f"/api/v1/persistentvolumes/{bound}") if bound else None

        async def read(pod: Manifest) -> Pod | None:
            names = pod_policy.claims(pod, only_used=only_used)
            volumes = [await volume(pod["metadata"]["namespace"], name) for name in names]
            return pod_policy.read(pod, volumes, self._drivers, cluster)

        found = await self._api.items("/api/v1/pods", fieldSelector=f"spec.nodeName={node}")
        return [pod for pod in await asyncio.gather(*map(read, found)) if pod is not None]

    async def delete_pod(self, pod: Pod, *, force: bool) -> bool:
        """Whether that was taken. Never raises: a policy may forbid it for one pod, for which no other is to wait."""
        if force and pod.job:  # for its podFailurePolicy
            why = {"reason": "CurveNodeFenced", "message": "Its node is lost", "lastTransitionTime": self._now()}
            await self._set_status(pod, {"conditions": [{"type": "DisruptionTarget", "status": "True", **why}]})
        try:
            await self._api.delete(_path(pod), pod.uid, force=force)
        except CurveError as error:
            log.warning("a pod cannot be deleted yet", namespace=pod.namespace, name=pod.name, reason=str(error))
            return False
        if force and pod.job:  # its finalizer keeps the pod, and with such a policy it waits for the pod's end
            await self._set_status(pod, {"phase": "Failed"})
        return True

    async def _set_status(self, pod: Pod, status: Manifest) -> None:
        """Never raises: the node's volumes are not to wait for it. So no later round comes back to this pod."""
        for _ in range(_STATUS_TRIES):
            try:
                return await self._api.patch_status(_path(pod), pod.uid, status)
            except CurveError as error:
                log.warning("a pod's status was not set", namespace=pod.namespace, name=pod.name, reason=str(error))

    def _now(self) -> str:
        return datetime.fromtimestamp(self._clock.wall(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def attachment_name(self, handle: str, node: str) -> str:
        """As Kubernetes makes it, and as each kubelet looks for it."""
        return "csi-" + hashlib.sha256(f"{handle}{self._drivers.get('block')}{node}".encode()).hexdigest()

    async def attachment(self, handle: str, node: str) -> Manifest | None:
        return await self._api.get(f"{_ATTACHMENTS}/{self.attachment_name(handle, node)}")

    async def attachment_names(self) -> set[str]:
        return {each["metadata"]["name"] for each in await self._api.items(_ATTACHMENTS, only_metadata=True)}

    async def handles(self) -> set[str]:
        """Of the block driver's PersistentVolumes."""
        sources = (each["spec"].get("csi") or {} for each in await self._api.items("/api/v1/persistentvolumes"))
        return {each["volumeHandle"] for each in sources if each.get("driver") == self._drivers.get("block")}

    async def delete_attachment(self, attachment: Manifest) -> None:
        await self._api.delete(f"{_ATTACHMENTS}/{attachment['metadata']['name']}", attachment["metadata"]["uid"])

    async def not_in_use(self, name: str, handles: Collection[str]) -> None:
        """Says for its kubelet that these are unmounted; else Kubernetes waits six minutes before it detaches them."""
        ours = {f"kubernetes.io/csi/{self._drivers.get('block')}^{handle}" for handle in handles}
        node = await self.node(name) or {}
        used = node.get("status", {}).get("volumesInUse") or []
        if ours.intersection(used):
            rest = [each for each in used if each not in ours]
            await self._api.patch(f"{_NODES}/{name}/status", node, {"status": {"volumesInUse": rest}})

    async def shun(self, name: str, lease: str) -> None:
        """No successor is to be scheduled there while Kubernetes still calls it ready. lease: the last version of its
        Lease, by which anybody can tell that it is back."""
        node = await self.node(name)
        if node is not None and not _shunned(node) and all(each["key"] != self._mark for each in _taints(node)):
            taints = [*_taints(node), {"key": self._mark, "value": lease, "effect": "NoSchedule"}]
            changes = {"metadata": {"labels": {self._mark: "true"}}, "spec": {"taints": taints}}
            await self._api.patch(f"{_NODES}/{name}", node, changes)

    async def lift_taints(self) -> None:
        """Of nodes whose kubelet is back, or that have Kubernetes' own taint by now."""
        if not (marked := await self._api.items(_NODES, labelSelector=self._mark)):
            return
        leases = {each["metadata"]["name"]: each["metadata"]["resourceVersion"] for each in await self.leases()}
        for node in marked:
            name = node["metadata"]["name"]
            lease = next((each.get("value", "") for each in _taints(node) if each["key"] == self._mark), None)
            if _shunned(node) or lease != leases.get(name, ""):
                taints = [each for each in _taints(node) if each["key"] != self._mark]
                changes = {"metadata": {"labels": {self._mark: None}}, "spec": {"taints": taints}}
                await self._api.patch(f"{_NODES}/{name}", node, changes)

    async def tell(self, about: Pod | str, reason: str, message: str) -> None:
        """An Event of a pod, or of the node of this name. Never raises."""
        if isinstance(about, Pod):
            subject = {"kind": "Pod", "namespace": about.namespace, "name": about.name, "uid": about.uid}
        else:
            subject = {"kind": "Node", "name": about, "uid": about}  # as kubelets name it
        period = int(self._clock.wall() // _EVENT_EVERY)
        digest = hashlib.sha256(f"{subject['uid']} {reason} {message} {period}".encode()).hexdigest()[:16]
        if self._told[0] != period:
            self._told = (period, set())
        if digest in self._told[1]:
            return
        log.warning(message, reason=reason, kind=subject["kind"], name=subject["name"])
        now = self._now()
        event = {
            "metadata": {"name": f"curve.{digest}"},
            "involvedObject": {"apiVersion": "v1", **subject},
            "type": "Warning",
            "reason": reason,
            "message": message,
            "source": {"component": self._name},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        try:
            with suppress(Aborted):  # the other replica was first
                await self._api.create(f"/api/v1/namespaces/{subject.get('namespace', 'default')}/events", event)
            self._told[1].add(digest)
        except CurveError as error:
            log.warning("an event was not stored", reason=str(error))
