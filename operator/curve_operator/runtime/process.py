"""Run one operator process: the health endpoint, leader election, watches and workers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import kopf

from curve_operator.api import kinds
from curve_operator.controllers import node_certificates
from curve_operator.controllers.cluster.reconcile import Reconciler
from curve_operator.controllers.filesystem.reconcile import FilesystemReconciler
from curve_operator.kube.client import Kube, connect
from curve_operator.kube.leader_election import Lease
from curve_operator.kube.work_queue import Workers
from curve_operator.metrics import LEADER
from curve_operator.runtime import namespaces as scope
from curve_operator.runtime import watches
from curve_operator.runtime.ownership import Ownership
from curve_operator.status.publisher import Teller
from curve_storage.clock import SystemClock
from curve_storage.errors import ConfigError
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint

log = logs.get("curve_operator.runtime.process")


@dataclass
class OperatorProcess:
    """The configuration and main loop of the operator.

    Attributes:
        image: The default image of the daemons.
        namespaces: The namespaces to watch. Empty means all.
        http: The host and port of the health and metrics endpoint.
    """

    image: str
    namespaces: Sequence[str]
    lease_namespace: str
    lease_name: str
    identity: str
    http: tuple[str, int]

    async def run(self, stop: asyncio.Event) -> int:
        """Wait for the leader Lease, reconcile until stopped, and return the exit code.

        The code is 0 after `stop` is set. It is 1 if the Lease was lost or a task ended, so that the process restarts
        as a standby.
        """
        if not self.image:
            raise ConfigError(
                "no container image is configured for the daemons",
                where="--image",
                todo="Pass --image or set CURVE_IMAGE in the Deployment",
            )
        clock = SystemClock()
        self._workers: dict[str, Workers] = {}
        endpoint = HttpEndpoint(*self.http, metrics.registry(), self._health, lambda: None)
        await endpoint.start()
        try:
            async with connect() as kube:
                lease = Lease(kube, clock, name=self.lease_name, namespace=self.lease_namespace, identity=self.identity)
                LEADER.set(0)
                acquiring = asyncio.create_task(lease.acquire())
                await _first(acquiring, asyncio.create_task(stop.wait()))
                if not acquiring.done():
                    acquiring.cancel()
                    return 0
                acquiring.result()
                LEADER.set(1)
                try:
                    return await self._lead(kube, lease, clock, stop)
                finally:
                    LEADER.set(0)
                    await lease.release()
        finally:
            await endpoint.stop()

    def _health(self) -> str | None:
        return next((why for each in self._workers.values() if (why := each.stuck())), None)

    async def _lead(self, kube: Kube, lease: Lease, clock: SystemClock, stop: asyncio.Event) -> int:
        """Run the watches and workers while this process holds the Lease."""
        lost = asyncio.Event()
        me = f"{self.lease_namespace}/{self.lease_name}"
        served = await scope.reachable(kube, self.namespaces)

        def teller(kind: str) -> Teller:
            return Teller(kube, kind, self.identity, lease.held, clock.wall)

        reconcilers: dict[str, Reconciler | FilesystemReconciler] = {
            each.kind: Reconciler(kube, self.image, self.identity, lease.held, namespaces=served, kind=each.kind)
            for each in kinds.CLUSTERS
        }
        reconcilers[kinds.FILESYSTEM.kind] = FilesystemReconciler(kube, self.image, self.identity, lease.held)
        self._workers = workers = {
            kind: Workers(Ownership(teller(kind), me, each.round).round, clock, kind=kind)
            for kind, each in reconcilers.items()
        }
        ending = asyncio.Event()
        tasks = {
            "lease": asyncio.create_task(lease.keep(lost.set)),
            "watch": asyncio.create_task(
                kopf.operator(
                    registry=watches.registry(lambda kind, namespace, name: workers[kind].wake(namespace, name)),
                    settings=watches.settings(),
                    standalone=True,
                    clusterwide=not self.namespaces,
                    namespaces=served,
                    stop_flag=ending,
                    identity=None,
                )
            ),
            "certificates": asyncio.create_task(node_certificates.serve(kube, served)),
            "lost": asyncio.create_task(lost.wait()),
            "stop": asyncio.create_task(stop.wait()),
        }
        if served:
            tasks["scope"] = asyncio.create_task(scope.follow(teller("Lease"), me, self.namespaces, served))
        try:
            await _first(*tasks.values())
            if stop.is_set():
                log.info("stopping")
                return 0
            for name, task in tasks.items():
                if task.done() and not task.cancelled() and task.exception() is not None:
                    log.error("an operator task failed; exiting", part=name, error=str(task.exception()))
            return 1
        finally:
            # Stop the workers first, because nothing may act after the Lease is released.
            await asyncio.gather(*(each.close() for each in workers.values()))
            ending.set()
            await asyncio.wait([tasks["watch"]], timeout=5)
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
            for reconciler in reconcilers.values():
                await reconciler.close()
            self._workers = {}


async def _first(*tasks: asyncio.Task[object]) -> None:
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
