"""The rounds of recovery, each at its own pace, so that none waits for another."""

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
    """Seconds between rounds; patience: see `DeadMounts`; gone: see `Forgotten`."""

    lost: float = 2.0
    dead: float = 5.0
    forgotten: float = 15.0
    patience: float = 10.0
    gone: float = 30.0


class Recovery:
    def __init__(self, options: Options, cluster: Cluster, objects: Objects, pace: Pace) -> None:
        self._options = options
        self._cluster = cluster
        self._objects = objects
        self._pace = pace

    async def run(self) -> None:
        """Until cancelled."""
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
    """Raises ConfigError without credentials for Kubernetes."""
    return Recovery(options, cluster, Objects(Api(credentials.anywhere()), options.recover, cluster.clock), Pace())


async def _repeat(what: str, pause: float, work: Callable[[], Awaitable[None]]) -> None:
    failed: type[CurveError] | None = None
    while True:
        try:
            await work()
            failed = None
        except CurveError as error:
            if failed is not (failed := type(error)):
                log.warning("a round of recovery failed, it is repeated", round=what, reason=str(error))
        except Exception:
            log.exception("a round of recovery failed, it is repeated", round=what)
        await asyncio.sleep(pause)
