"""Recreate pods whose mounts were fenced, and VolumeAttachments that carry an outdated epoch.

The decision is based only on the MDS's state (see `pod_policy.with_dead_mounts`). Nodes are not consulted and cannot
influence it.

Fencing makes the storage reject a node's writes. It gives a block volume a new epoch, and a volume counts as unopened
until its node has opened it in that epoch. A fenced file system mount disappears from the MDS's list. A running pod
that uses an unopened volume, or a file system that its node no longer has mounted, therefore has a dead mount.

A *rescue*, in which a copyset continues from a minority of its replicas, ends all mounts of the affected file systems.
A pod that mounted one before the rescue has a dead mount too, even if its node has mounted it again for another pod.

The *inventory* is the MDS's list of the volumes and file system mounts that each node holds.
"""

from typing import NamedTuple

from curve_csi.block.controller import EPOCH
from curve_csi.recovery import node_inventory, pod_policy
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.node_inventory import NodeInventory
from curve_storage.aio.backoff import Backoff
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as mds

MAX_RECHECK_INTERVAL = 300.0
"""The maximum seconds between checks for dead mounts on a node with a volume that is attached but not open."""


class _Mount(NamedTuple):
    node: str
    mount_id: int


class _UnopenedVolume(NamedTuple):
    node: str
    volume_id: int
    epoch: int


class _Examination(NamedTuple):
    """When a node is examined next, and the backoff for the examinations after that."""

    time: float
    backoff: Backoff


class DeadMountRecovery:
    """Finds and deletes pods whose mounts no longer work.

    A node is examined only `grace_period` seconds after something looked wrong, because every normal staging and
    unmount looks the same for a moment.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, grace_period: float) -> None:
        self._cluster = cluster
        self._objects = objects
        self._grace_period = grace_period
        self._mounts: set[_Mount] | None = None
        self._unopened: set[_UnopenedVolume] = set()
        self._due: dict[str, _Examination] = {}
        """The next examination of each suspect node."""

    async def reconcile(self, inventory: NodeInventory) -> None:
        """Look for pods with dead mounts on the nodes where the MDS's state suggests them, and delete those pods.

        A node is examined some time after it has lost a file system mount, or has got a volume that is attached but not
        open. All nodes are examined once at first, because mounts may have been ended before this process could see
        them, for example by a rescue. Raises CurveError.
        """
        now = self._cluster.clock.monotonic()
        nodes = inventory.nodes.values()
        mounts = {_Mount(node.name, each.id) for node in nodes for each in node.mounts}
        unopened = {
            _UnopenedVolume(node.name, each.id, each.epoch)
            for node in nodes
            for each in node.volumes
            if not each.opened
        }
        if self._mounts is None:
            lost_a_mount = {each.name for each in await self._objects.nodes()}
        else:
            lost_a_mount = {each.node for each in self._mounts - mounts}
        got_unopened_volume = {each.node for each in unopened - self._unopened}
        for name in lost_a_mount | got_unopened_volume:
            soon = now + self._grace_period
            # A new sign restarts the backoff, but never postpones an examination that is due sooner.
            due = min(soon, self._due[name].time) if name in self._due else soon
            self._due[name] = _Examination(due, Backoff(2 * self._grace_period, MAX_RECHECK_INTERVAL))
        self._mounts = mounts
        self._unopened = unopened
        for name, (due, backoff) in sorted(self._due.items(), key=lambda each: each[1].time):
            if due <= now:
                self._due[name] = _Examination(now + backoff.next(), backoff)
                if not await self._examine(name, inventory.cluster):
                    del self._due[name]

    async def _examine(self, name: str, cluster: str) -> bool:
        """Delete a node's pods with dead mounts, and return whether the node must be examined again."""
        objects = self._objects
        # The pods are listed first. A pod that mounts its volumes after the MDS was asked would look dead.
        node_pods = await objects.pods_on(name, cluster, only_used=True)
        inventory = await node_inventory.fetch_inventory(self._cluster, node_inventory.ONLY_UNOPENED)
        node = inventory.nodes.get(name, mds.HoldingNode())
        unopened = {each.id: each for each in node.volumes if not each.opened}
        # Each mounted file system has the Unix time of its last rescue, or 0. A pod's mount from before then is dead.
        mounted = {each.filesystem: each.rescued_ms / 1000 for each in node.mounts}
        # After a metadata restore, a recovered mount has no node until its next heartbeat, and no file system name
        # until that file system is adopted.
        unclaimed = {each.filesystem for each in inventory.unclaimed_mounts}
        missing = {filesystem for pod in node_pods for filesystem in pod.filesystems} - mounted.keys()
        # A missing mount may be one of the unclaimed ones, and then counts as mounted for now. An unclaimed mount
        # without a file system name could be any of the missing ones.
        doubtful = missing if "" in unclaimed else missing & unclaimed
        refused = False
        for pod in pod_policy.with_dead_mounts(node_pods, unopened, mounted | dict.fromkeys(doubtful, 0.0)):
            if not pod.has_owner:
                outcome = "The pod has no owner: delete and recreate it manually"
            elif await objects.delete_pod(pod, force=False):
                outcome = "The pod was deleted so that it is recreated"
            else:
                refused = True
                outcome = "Kubernetes refused to delete the pod: see the log of the CSI controller"
            await objects.record_event(
                pod, "CurveMountDead", f"A volume of this pod was fenced on node {name}. {outcome}"
            )
        for volume in unopened.values():
            attachment = await objects.attachment(inventory.handle(volume), name)
            if attachment is None:
                continue
            epoch = attachment.status.attachment_metadata.get(EPOCH, "")
            # The node cannot stage a volume with an outdated epoch. Once the VolumeAttachment is deleted, Kubernetes
            # recreates it with the current epoch.
            if epoch.isdigit() and int(epoch) < volume.epoch:
                await objects.delete_attachment(attachment)
        # The pod of an unopened volume may not count as mounted yet, so such a node stays under examination.
        return bool(unopened or doubtful or refused)
