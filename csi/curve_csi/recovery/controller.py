"""Run the recovery loops, each at its own interval, so that a slow one does not delay the others.

    Loop             What it does
    dead mounts      Recreates the pods whose mounts were fenced.
    claim labels     Keeps the labels up to date that name the PVC of each volume.
    lost nodes       Fences the nodes that have stopped sending heartbeats, and deletes their pods.
    taints           Removes the taint that kept pods off a fenced node, once it is no longer needed.
    broken volumes   Restarts the pods of a volume whose file system has become read-only or has shut down.
    restores         Shows the progress of a restore from a backup as events on its PVC.
    refusals         Shows refused databases as events, and fences a failed node's mount that others are waiting for.
    holders          Detaches the volumes whose VolumeAttachment was force-deleted (*orphaned* attachments).

A *refusal* occurs when a mount cannot use a ReadWriteOnce PVC on a shared file system, or an SQLite or LMDB database in
a shared PVC, because the mount of another node has it.

`options.recover` has the names of the drivers to look after, by their kind: "block" or "fs". `options.node_loss_after`
is the number of seconds without heartbeats after which a node can be declared lost, or 0 if none ever is. The
*inventory* is the MDS's list of the volumes and mounts of each node.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from curve_csi.options import Options
from curve_csi.recovery import node_inventory
from curve_csi.recovery.broken_volumes import BrokenVolumeRecovery
from curve_csi.recovery.claim_labels import ClaimLabeler
from curve_csi.recovery.dead_mounts import DeadMountRecovery
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.lost_nodes import LostNodeRecovery
from curve_csi.recovery.orphaned_attachments import OrphanedAttachmentRecovery
from curve_csi.recovery.refusals import RefusalRecovery
from curve_csi.recovery.restore_events import RestoreEvents
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_storage.aio.repeat import repeat
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import eviction
from curve_storage.telemetry import logs

log = logs.get("curve_csi.recovery")


@dataclass(frozen=True)
class RecoveryTiming:
    """The timing of the loops that recover pods and volumes after node failures, in seconds.

    Attributes:
        lost_node_interval: The usual interval between checks for lost nodes.
        dead_mount_interval: The interval between checks for dead mounts, broken volumes and obsolete taints.
        orphan_interval: The interval between checks for attached volumes without a VolumeAttachment, and for
            refusals.
        label_interval: The interval between checks of the labels that name the PVC of each volume, and of restores.
        dead_mount_grace: How long a mount must look dead before its node is examined.
        broken_volume_grace: How long a volume must stay broken before its pods are deleted.
        unknown_node_timeout: How long a node that Kubernetes does not know must miss heartbeats to count as gone.
    """

    lost_node_interval: float = 2.0
    dead_mount_interval: float = 5.0
    orphan_interval: float = 15.0
    dead_mount_grace: float = 10.0
    unknown_node_timeout: float = 30.0
    label_interval: float = 30.0
    broken_volume_grace: float = 15.0


class Recovery:
    """Runs the background loops that handle lost nodes, dead mounts, orphaned attachments and outdated labels.

    The command-line options determine which of them run.
    """

    def __init__(self, options: Options, cluster: Cluster, objects: KubeObjects, timing: RecoveryTiming) -> None:
        self._options = options
        self._cluster = cluster
        self._objects = objects
        self._timing = timing

    async def run(self) -> None:
        """Run the loops until the task is cancelled."""
        options = self._options
        cluster = self._cluster
        objects = self._objects
        timing = self._timing
        lost = LostNodeRecovery(cluster, objects, options.node_loss_after, options.mounts)
        dead = DeadMountRecovery(cluster, objects, timing.dead_mount_grace)
        labeler = ClaimLabeler(cluster, options.recover)

        lost_node_pause = timing.lost_node_interval

        async def check_lost_nodes() -> None:
            nonlocal lost_node_pause
            lost_node_pause = timing.lost_node_interval
            inventory = await node_inventory.fetch_inventory(cluster, options.node_loss_after)
            await lost.reconcile(inventory)
            lost_node_pause = lost.choose_pause(inventory, timing.lost_node_interval)

        async def check_dead_mounts() -> None:
            # A fenced volume is attached but no longer open, so the volumes that are open need not be listed.
            await dead.reconcile(await node_inventory.fetch_inventory(cluster, node_inventory.ONLY_UNOPENED))

        async def check_labels() -> None:
            await labeler.reconcile(await objects.persistent_volumes())

        loops = [
            _repeat("dead mounts", timing.dead_mount_interval, check_dead_mounts),
            _repeat("claim labels", timing.label_interval, check_labels),
        ]
        if options.node_loss_after:
            loops += [
                _repeat("lost nodes", lambda: lost_node_pause, check_lost_nodes),
                _repeat("taints", timing.dead_mount_interval, objects.lift_taints),
            ]
        if driver := options.recover.get("block"):
            broken = BrokenVolumeRecovery(
                cluster, objects, timing.broken_volume_grace, restart=bool(options.node_loss_after)
            )
            loops.append(_repeat("broken volumes", timing.dead_mount_interval, broken.reconcile))
            loops.append(_repeat("restores", timing.label_interval, RestoreEvents(cluster, objects, driver).reconcile))
            loops.append(
                _repeat(
                    "holders",
                    timing.orphan_interval,
                    OrphanedAttachmentRecovery(cluster, objects, driver, timing.unknown_node_timeout).reconcile,
                )
            )
        if driver := options.recover.get("fs"):
            refusals = RefusalRecovery(
                cluster,
                objects,
                driver=driver,
                mounts=options.mounts,
                lost_after=options.node_loss_after,
                release=partial(eviction.release, cluster),
            )
            loops.append(_repeat("refusals", timing.orphan_interval, refusals.reconcile))
        try:
            await asyncio.gather(*loops)
        finally:
            lost.stop()
            await objects.close()


def create_recovery(options: Options, cluster: Cluster) -> Recovery:
    """Create the recovery controller. Raises ConfigError if there are no Kubernetes credentials."""
    return Recovery(
        options,
        cluster,
        KubeObjects(
            KubeClient(DirectConnection(credentials.in_cluster_or_kubeconfig())), options.recover, cluster.clock
        ),
        RecoveryTiming(),
    )


async def _repeat(name: str, interval: float | Callable[[], float], check: Callable[[], Awaitable[None]]) -> None:
    failure = "a check for nodes or pods that need recovery failed; retrying"
    await repeat(name, check, interval=interval, log=log, failure=failure, restart_helps=True)
