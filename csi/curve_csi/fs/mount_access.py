"""Report to the MDS which nodes may mount which file system: those that run a pod with a PVC on it.

Shared volumes are not attached, so Kubernetes does not give the driver this information. It is derived from pods and
PersistentVolumes, which a node cannot forge.

Every controller replica does this independently. A replica with stale data must not revoke access that another has just
granted, so access is revoked only after two consecutive checks have found no reason for it.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from curve_csi.fs import volume_id
from curve_kube.client import KubeClient
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume
from curve_kube.watch_cache import WatchCache
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

REVOKE_CHECK_INTERVAL: Final = 30.0
"""Seconds between checks for access that is no longer needed."""
_RETRY_INTERVAL: Final = 2.0
log = logs.get("curve_csi.mount_access")


class Claim(NamedTuple):
    """The name of a PVC."""

    namespace: str
    name: str


class PodClaims(NamedTuple):
    """The node of a pod, and the PVCs that the pod uses there."""

    node: str
    claims: list[Claim]


class SharedClaim(NamedTuple):
    """A PVC that is bound to a shared volume, and the file system of that volume."""

    claim: Claim
    filesystem: str


class Publication(NamedTuple):
    """A file system, and a node that may mount it."""

    filesystem: str
    node: str


def summarize_pod(pod: Pod) -> PodClaims | None:
    """Return a pod's node and PVCs, or None if it has no PVC, is not scheduled, or has terminated."""
    claims = [Claim(pod.namespace, name) for name in pod.claim_names]
    # Mirror pods are ignored, because they are the only pods that a node can create.
    if not claims or not pod.spec.node_name or pod.has_ended or pod.is_static:
        return None
    return PodClaims(pod.spec.node_name, claims)


def summarize_volume(volume: PersistentVolume, driver: str) -> SharedClaim | None:
    """Return a PersistentVolume's PVC and file system, or None if it is unbound or belongs to another driver."""
    claim = volume.spec.claim_ref
    if volume.driver != driver or claim is None or volume.status.phase != "Bound":
        return None
    try:
        return SharedClaim(Claim(claim.namespace, claim.name), volume_id.parse(volume.handle).filesystem)
    except NotFound, InvalidArgument:
        return None


def publications(pods: Iterable[PodClaims], volumes: Iterable[SharedClaim]) -> set[Publication]:
    """Return the file systems and nodes for which a pod on the node has a PVC in the file system."""
    filesystems = {each.claim: each.filesystem for each in volumes}
    return {Publication(filesystems[claim], pod.node) for pod in pods for claim in pod.claims if claim in filesystems}


class MountAccessPublisher:
    """Keeps the MDS's list of the nodes that may mount each file system in line with the running pods."""

    def __init__(self, kube: KubeClient, mds: MdsClient, driver: str) -> None:
        self._mds = mds
        self._changed = asyncio.Event()
        self._pods = WatchCache(kube, Pod, summarize_pod, self._changed.set)
        self._volumes = WatchCache(kube, PersistentVolume, partial(summarize_volume, driver=driver), self._changed.set)
        self._next_revoke_check = 0.0
        # The access that the MDS is known to have granted. Each check for revocations reads it again.
        self._published: set[Publication] = set()
        # The access that the last check found no reason for, and that no pod has needed since.
        self._unneeded: set[Publication] = set()

    async def run(self) -> None:
        """Watch Kubernetes and update the MDS until the task is cancelled."""
        now = asyncio.get_running_loop().time
        async with asyncio.TaskGroup() as group:
            group.create_task(self._pods.run())
            group.create_task(self._volumes.run())
            await repeat(
                "mount access",
                self._reconcile,
                interval=lambda: max(0.0, self._next_revoke_check - now()),
                wake=self._changed,
                retry=Backoff(_RETRY_INTERVAL, _RETRY_INTERVAL),
                log=log,
                failure="failed to update which nodes may mount file systems; retrying",
                restart_helps=True,
            )

    async def _reconcile(self) -> None:
        now = asyncio.get_running_loop().time
        if now() >= self._next_revoke_check:
            await self._withdraw()
            self._next_revoke_check = now() + REVOKE_CHECK_INTERVAL
        await self._publish()

    def _desired(self) -> set[Publication]:
        """Return the access that running pods are known to need. There is none while a watch cache is not in sync."""
        return publications((self._pods.items or {}).values(), (self._volumes.items or {}).values())

    async def _publish(self) -> None:
        desired = self._desired()
        self._unneeded -= desired
        refusal: CurveError | None = None
        for name, nodes in _by_filesystem(desired - self._published).items():
            try:
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, add=nodes))
            except NotFound:
                # A manually created PersistentVolume may name a file system that does not exist yet.
                continue
            except CurveError as error:
                # One file system must not keep the nodes from mounting the others.
                refusal = error
                continue
            self._published |= {Publication(name, node) for node in nodes}
        if refusal is not None:
            raise refusal

    async def _withdraw(self) -> None:
        """Revoke a node's permission to mount a file system if no pod needed it in this check and the previous one."""
        listed = (await self._mds.filesystems.List(pb.ListRequest())).filesystems
        self._published = {Publication(each.name, node) for each in listed for node in each.nodes}
        # An object that has not been read may be the reason for any access.
        is_certain = self._pods.is_complete and self._volumes.is_complete
        unneeded = self._published - self._desired() if is_certain else set()
        unneeded_twice = unneeded & self._unneeded
        self._unneeded = unneeded - unneeded_twice
        for name, nodes in _by_filesystem(unneeded_twice).items():
            self._published -= {Publication(name, node) for node in nodes}
            with suppress(NotFound):
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, remove=nodes))


def _by_filesystem(some: set[Publication]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name, node in sorted(some):
        found.setdefault(name, []).append(node)
    return found
