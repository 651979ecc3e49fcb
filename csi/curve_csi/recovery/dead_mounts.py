"""Pods whose mount has died by fencing are made anew, and so are attachments that name an epoch which is over.

No node is asked, and none has a say: it follows from what the MDS knows (`pods.with_dead_mounts`).
"""

from __future__ import annotations

from curve_csi.block.controller import EPOCH
from curve_csi.recovery import node_inventory, pod_policy
from curve_csi.recovery.kube_objects import Objects
from curve_csi.recovery.node_inventory import Holdings
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as mds

LONGEST_PAUSE = 300.0
"""Seconds between looks at a node on which a volume stays unopened."""


class DeadMounts:
    """patience: seconds for which something must have looked wrong; each staging and each unmount does for a moment."""

    def __init__(self, cluster: Cluster, objects: Objects, patience: float) -> None:
        self._cluster = cluster
        self._objects = objects
        self._patience = patience
        self._mounts: set[tuple[str, str]] = set()
        self._unopened: set[tuple[str, int, int]] = set()
        self._due: dict[str, tuple[float, float]] = {}
        """By node: when its pods are looked at, and the pause before that."""

    async def look(self, held: Holdings) -> None:
        """Raises CurveError."""
        now, nodes = self._cluster.clock.monotonic(), held.nodes.values()
        mounts = {(node.name, each.filesystem) for node in nodes for each in node.mounts}
        unopened = {(node.name, each.id, each.epoch) for node in nodes for each in node.volumes if not each.opened}
        for name in {each[0] for each in self._mounts - mounts} | {each[0] for each in unopened - self._unopened}:
            soon = now + self._patience
            self._due[name] = (min(soon, self._due.get(name, (soon, 0.0))[0]), self._patience)
        self._mounts, self._unopened = mounts, unopened
        for name, (due, pause) in sorted(self._due.items(), key=lambda each: each[1]):
            if due <= now:
                pause = min(2 * pause, LONGEST_PAUSE)
                self._due[name] = (now + pause, pause)
                if not await self._examine(name, held.cluster):
                    del self._due[name]

    async def _examine(self, name: str, cluster: str) -> bool:
        """Whether it is to be looked at again."""
        objects = self._objects
        there = await objects.pods_on(name, cluster, only_used=True)
        held = await node_inventory.ask(self._cluster, node_inventory.NEVER)
        node = held.nodes.get(name, mds.HoldingNode())
        unopened = {each.id: each for each in node.volumes if not each.opened}
        mounted = {each.filesystem for each in node.mounts}
        # What a restore has found names no node until it is heard, and no file system until that is adopted.
        found = {each.filesystem for each in held.nodes.get("", mds.HoldingNode()).mounts}
        missing = {filesystem for pod in there for filesystem in pod.filesystems} - mounted
        doubtful = missing if "" in found else missing & found
        refused = False
        for pod in pod_policy.with_dead_mounts(there, unopened, mounted | doubtful):
            if not pod.owner:
                then = "It has no owner: delete it and make it anew"
            elif await objects.delete_pod(pod, force=False):
                then = "Deleted, so that it is made anew"
            else:
                refused, then = True, "Kubernetes does not let it be deleted: see the log of the CSI controller"
            await objects.tell(pod, "CurveMountDead", f"A volume of it was fenced on node {name}. {then}")
        for volume in unopened.values():
            attachment = await objects.attachment(held.handle(volume), name) or {}
            epoch = attachment.get("status", {}).get("attachmentMetadata", {}).get(EPOCH, "")
            if epoch.isdigit() and int(epoch) < volume.epoch:  # nobody can stage with it; Kubernetes makes a new one
                await objects.delete_attachment(attachment)
        return bool(unopened or doubtful or refused)
