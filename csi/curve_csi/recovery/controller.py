"""Run the recovery loops, each at its own interval, so that a slow one does not delay the others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from curve_csi.kube import credentials
from curve_csi.kube.client import Api
from curve_csi.options import Options
from curve_csi.recovery import node_inventory
from curve_csi.recovery.dead_mounts import DeadMounts
from curve_csi.recovery.kube_objects import Objects
from curve_csi.recovery.lost_nodes import LostNodes
from curve_csi.recovery.orphaned_attachments import Forgotten
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

log = logs.get("curve_csi.recovery")


@dataclass(frozen=True)
class Pace:
    """The timing of the recovery loops, in seconds.

    Attributes:
        lost_node_interval: The interval between checks for lost nodes.
        dead_mount_interval: The interval between checks for dead mounts and obsolete taints.
        orphan_interval: The interval between checks for orphaned attachments.
        dead_mount_grace: How long a mount must look dead before its node is examined.
        unknown_node_timeout: How long a node that Kubernetes does not know must miss heartbeats to count as gone.
    """

    lost: float = 2.0
    dead: float = 5.0
    forgotten: float = 15.0
    patience: float = 10.0
    gone: float = 30.0


class Recovery:
    """The recovery loops that the command-line options enable."""

    def __init__(self, options: Options, cluster: Cluster, objects: Objects, pace: Pace) -> None:
        self._options = options
        self._cluster = cluster
        self._objects = objects
        self._pace = pace

    async def run(self) -> None:
        """Run the loops until the task is cancelled."""
        options, cluster, objects, pace = self._options, self._cluster, self._objects, self._pace
        lost = LostNodes(cluster, objects, options.node_loss_after, options.mounts)
        dead = DeadMounts(cluster, objects, pace.patience)

        async def look_for_lost() -> None:
            await lost.look(await node_inventory.ask(cluster, options.node_loss_after))

        async def look_for_dead() -> None:
            await dead.look(await node_inventory.ask(cluster, node_inventory.NEVER))

        rounds = [_repeat("dead mounts", pace.dead, look_for_dead)]
        if options.node_loss_after:
            rounds += [
                _repeat("lost nodes", pace.lost, look_for_lost),
                _repeat("taints", pace.dead, objects.lift_taints),
            ]
        if driver := options.recover.get("block"):
            rounds.append(_repeat("holders", pace.forgotten, Forgotten(cluster, objects, driver, pace.gone).look))
        try:
            await asyncio.gather(*rounds)
        finally:
            lost.stop()
            await objects.close()


def assemble(options: Options, cluster: Cluster) -> Recovery:
    """Create the recovery controller. Raises ConfigError if there are no Kubernetes credentials."""
    return Recovery(options, cluster, Objects(Api(credentials.anywhere()), options.recover, cluster.clock), Pace())


async def _repeat(what: str, pause: float, work: Callable[[], Awaitable[None]]) -> None:
    """Run `work` forever. Consecutive errors of the same type are logged only once."""
    failed: type[CurveError] | None = None
    while True:
        try:
            await work()
            failed = None
        except CurveError as error:
            if failed is not (failed := type(error)):
                log.warning("a recovery check failed; retrying", round=what, reason=str(error))
        except Exception:
            log.exception("a recovery check failed; retrying", round=what)
        await asyncio.sleep(pause)
