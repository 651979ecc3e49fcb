"""Help the pods that cannot use a shared PVC, or a database in it, because the mount of another node has it.

Only one mount at a time can write to a ReadWriteOnce PVC, or use a database of SQLite in WAL mode or of LMDB. Neither
expires, and nor do the locks on any other SQLite database. A mount that is refused reports that to the MDS, and this
module reacts in two ways:

- It records events for a refused database, because the program's lock error names neither the file nor the other node.
  The kubelet records the event for a refused PVC.
- It fences the other mount if its node has failed and no longer has a pod with that PVC. Kubernetes detaches a block
  volume by force under the same conditions. `lost_nodes` does not cover this: it leaves the mount to the pods that
  cannot be moved, ignores a node whose mounts still respond, and can be disabled.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from curve_csi.fs import volume_id
from curve_csi.recovery import node_inventory
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.node_inventory import NodeInventory
from curve_csi.recovery.pod_policy import Pod
from curve_kube.objects.core import Node
from curve_kube.objects.meta import ObjectReference, find_condition
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, NotFound
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word

FORCE_DETACH_SECONDS: Final = 360.0
"""Seconds for which Kubernetes waits before it detaches a volume by force from a node that is not ready."""

log = logs.get("curve_csi.recovery")


class _SharedClaim(NamedTuple):
    """A PVC, and the shared volume to which it is bound."""

    reference: ObjectReference
    volume: volume_id.VolumeId

    @property
    def path(self) -> str:
        """The volume's path from the root of the file system, which is empty for the root."""
        return f"/{self.volume.directory}" if self.volume.directory else ""

    def is_affected_by(self, refusal: pb.Refusal) -> bool:
        if refusal.filesystem != self.volume.filesystem:
            return False
        if refusal.kind == pb.REFUSAL_KIND_EXCLUSIVE_ACCESS:
            return refusal.path == self.path
        return refusal.path.startswith(f"{self.path}/")

    def may_conflict(self, pod: Pod, refusal: pb.Refusal) -> bool:
        """Return whether a pod uses the PVC in such a way that it may have, or need, what was refused."""
        # A read-only pod needs no exclusive access, but it can hold the locks of a database.
        names = pod.writable_claims if refusal.kind == pb.REFUSAL_KIND_EXCLUSIVE_ACCESS else pod.claims
        return pod.namespace == self.reference.namespace and self.reference.name in names


class RefusalRecovery:
    """Records events for refused databases, and fences the mounts of failed nodes that other nodes are waiting for.

    Args:
        driver: The name of the CSI driver for shared volumes.
        mounts: The directory in which that driver keeps its mounts on each node.
        lost_after: Seconds without storage heartbeats after which a node can be declared lost, or 0 if none ever is.
        release: Fences a mount and removes it from the MDS, given its file system and its ID.
    """

    def __init__(
        self,
        cluster: Cluster,
        objects: KubeObjects,
        *,
        driver: str,
        mounts: Path,
        lost_after: float,
        release: Callable[[str, int], Awaitable[None]],
    ) -> None:
        self._cluster = cluster
        self._objects = objects
        self._driver = driver
        self._mounts = mounts
        self._max_silence = lost_after or FORCE_DETACH_SECONDS
        self._release = release

    async def reconcile(self) -> None:
        """Handle the refusals that mounts have reported recently. Raises CurveError."""
        reply = await self._cluster.mds.filesystems.ListRefusals(pb.Empty(), timeout=node_inventory.MDS_TIMEOUT)
        if not reply.refusals:
            return
        claims = await self._list_claims(reply.cluster_id)
        inventory = await node_inventory.fetch_inventory(self._cluster, node_inventory.ONLY_UNOPENED)
        pods_by_node: dict[str, list[Pod]] = {}
        released: set[int] = set()

        async def find_pods(node: str, claim: _SharedClaim, refusal: pb.Refusal) -> list[Pod]:
            if node not in pods_by_node:
                pods_by_node[node] = await self._objects.pods_on(node, reply.cluster_id)
            return [pod for pod in pods_by_node[node] if claim.may_conflict(pod, refusal)]

        async def handle(refusal: pb.Refusal, affected: Sequence[_SharedClaim]) -> None:
            if refusal.kind == pb.REFUSAL_KIND_DATABASE:
                for claim in affected:
                    message = _describe_database(refusal, refusal.path.removeprefix(f"{claim.path}/"))
                    waiting = await find_pods(refusal.node, claim, refusal)
                    subjects: list[ObjectReference | Pod] = [claim.reference, *waiting]
                    for subject in subjects:
                        await self._objects.record_event(subject, "CurveDatabaseInUse", message)
            failure = await self._find_holder_failure(refusal, inventory)
            if failure and not any([await find_pods(refusal.holder_node, claim, refusal) for claim in affected]):
                released.add(refusal.holder_id)
                await self._fence_holder(refusal, affected, failure)

        for refusal in reply.refusals:
            affected = [claim for claim in claims if claim.is_affected_by(refusal)]
            if not affected or refusal.holder_id in released:
                continue
            # One unavailable file system must not keep the pods of the others waiting.
            try:
                await handle(refusal, affected)
            except CurveError as error:
                log.warning(
                    "failed to check or fence a mount that another node is waiting for; retrying",
                    filesystem=refusal.filesystem,
                    node=refusal.holder_node,
                    reason=str(error),
                )

    async def _list_claims(self, cluster_id: str) -> list[_SharedClaim]:
        """Return the PVCs that are bound to shared volumes of this cluster."""
        claims = []
        for volume in await self._objects.persistent_volumes():
            reference = volume.spec.claim_ref
            if volume.driver == self._driver and volume.status.phase == "Bound" and reference and reference.uid:
                # The handle of a manually created PersistentVolume names no cluster, and may be malformed.
                with suppress(NotFound):
                    if (handle := volume_id.parse(volume.handle)).cluster in ("", cluster_id):
                        claims.append(_SharedClaim(reference, handle))
        return claims

    async def _find_holder_failure(self, refusal: pb.Refusal, inventory: NodeInventory) -> str:
        """Return why the node of the other mount counts as failed, or '' if that mount must be left alone."""
        holder = inventory.nodes.get(refusal.holder_node)
        # Mounts elsewhere on the node were not made by the driver, so no pod would show that they are in use.
        if holder is None or not any(
            each.id == refusal.holder_id and Path(each.path).is_relative_to(self._mounts) for each in holder.mounts
        ):
            return ""
        node = await self._objects.node(holder.name)
        if node is not None and node.is_out_of_service:
            return "is out of service"
        if node is not None and node.is_ready:
            return ""
        if holder.silent_ms >= 1000 * self._max_silence:
            return f"is not ready, and has sent no storage heartbeat for {self._max_silence:g} s"
        # A node that sends heartbeats but is unknown here belongs to another Kubernetes cluster.
        if node is not None and _seconds_not_ready(node, self._cluster.clock.wall()) >= FORCE_DETACH_SECONDS:
            return f"has not been ready for {FORCE_DETACH_SECONDS:g} s"
        return ""

    async def _fence_holder(self, refusal: pb.Refusal, claims: Sequence[_SharedClaim], failure: str) -> None:
        await self._release(refusal.filesystem, refusal.holder_id)
        message = (
            f"Fenced the mount of file system {refusal.filesystem} on node {refusal.holder_node}, because node "
            f"{refusal.node} was waiting for a PVC that no pod holds there, and node {refusal.holder_node} {failure}"
        )
        subjects: list[str | ObjectReference] = [refusal.holder_node, *(claim.reference for claim in claims)]
        for subject in subjects:
            await self._objects.record_event(subject, "CurveVolumeReleased", message)


def _seconds_not_ready(node: Node, now: float) -> float:
    """Return the seconds from the last change of a node's readiness to the Unix time `now`, or 0 if that is unknown."""
    condition = find_condition(node.status.conditions, "Ready")
    try:
        return now - datetime.fromisoformat(condition.last_transition_time if condition else "").timestamp()
    except ValueError:
        return 0.0


def _describe_database(refusal: pb.Refusal, path: str) -> str:
    """Return the message of the event about a refused database. `path` is that of its file within the PVC."""
    mount_id = f"{refusal.holder_id:016x}"
    holder = f"node {refusal.holder_node}" if refusal.holder_node else f"the mount {mount_id}"
    cause = f"Node {refusal.node} cannot open the database with the file {path}, because {holder} has it open"
    if refusal.holder_expired:
        return (
            f"{cause} and does not respond. It keeps its locks until it returns or is fenced. If that node has failed, "
            "delete its pods with this PVC with --force, and Curve fences it. To fence its mount now, which discards "
            "the unsynced writes of all its pods, run "
            f"`kubectl curve fs release {shell_word(refusal.filesystem)} {shell_word(mount_id)}`"
        )
    return (
        f"{cause}. SQLite in WAL mode and LMDB work on only one node at a time. Run their pods on one node, and update "
        "them with the strategy Recreate"
    )
