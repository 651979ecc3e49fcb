"""Run one operator process: the health endpoint, leader election, watches and workers.

Only the process that holds the Kubernetes Lease acts. It has one *worker* for each CurveCluster and CurveFilesystem,
which reconciles that resource. Two sets of watches wake the workers: the kopf framework watches the resources
themselves, and `owned_watches` the objects that they own. Only the first can start a worker.

Several installations of the operator may see the same resource. `Ownership` lets only the one whose `operator_id` is
annotated on the resource reconcile it.

The leader also signs the certificate requests of CSI pods (`node_certificates`), and expires the snapshots that no
schedule manages any more (`sweeps`).
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import kopf

from curve_kube.client import KubeClient
from curve_kube.leader_election import LeaderElector
from curve_kube.objects.custom import CurveCluster, CurveFilesystem, CustomResource
from curve_operator.controllers import node_certificates
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.controllers.filesystem.reconcile import FilesystemReconciler
from curve_operator.controllers.snapshot_schedule import reconcile as schedules
from curve_operator.controllers.snapshot_schedule import sweeps
from curve_operator.kube.connection import connect
from curve_operator.kube.work_queue import WorkQueue
from curve_operator.metrics import LEADER
from curve_operator.runtime import namespaces as scope
from curve_operator.runtime import owned_watches, watches
from curve_operator.runtime.ownership import Ownership, operator_of
from curve_operator.status.publisher import StatusPublisher
from curve_storage.clock import SystemClock
from curve_storage.errors import ConfigError
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint

log = logs.get("curve_operator.runtime.process")

LEASE_NAME = "curve-operator"


@dataclass
class OperatorProcess:
    """The configuration and main loop of the operator.

    Attributes:
        image: The default image of the daemons.
        namespaces: The namespaces to watch. Empty means all.
        http: The host and port of the health and metrics endpoint.
        snapshot_schedules: Whether to carry out the CurveSnapshotSchedules of all namespaces.
    """

    image: str
    namespaces: Sequence[str]
    lease_namespace: str
    identity: str
    http: tuple[str, int]
    snapshot_schedules: bool = False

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
        # The two callbacks are the health and readiness checks. They report no problem, even for a standby.
        endpoint = HttpEndpoint(*self.http, metrics.registry(), lambda: None, lambda: None)
        await endpoint.start()
        try:
            async with connect() as kube:
                lease = LeaderElector(
                    kube,
                    clock,
                    name=LEASE_NAME,
                    namespace=self.lease_namespace,
                    identity=self.identity,
                )
                LEADER.set(0)
                acquiring = asyncio.create_task(lease.acquire())
                await _wait_for_first(acquiring, asyncio.create_task(stop.wait()))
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

    async def _lead(self, kube: KubeClient, lease: LeaderElector, clock: SystemClock, stop: asyncio.Event) -> int:
        """Run the watches and workers while this process holds the Lease."""
        operator_id = f"{self.lease_namespace}/{LEASE_NAME}"
        # These are the configured namespaces to which the operator has access. Here too, empty means all.
        watched = await scope.accessible_namespaces(kube, self.namespaces)
        publisher = StatusPublisher(kube, self.identity, lease.is_leader, clock.wall)
        clusters = ClusterReconciler(kube, self.image, self.identity, lease.is_leader, namespaces=watched)
        reconcilers: dict[type[CustomResource], ClusterReconciler | FilesystemReconciler] = {
            CurveCluster: clusters,
            CurveFilesystem: FilesystemReconciler(kube, self.image, self.identity, lease.is_leader),
        }
        workers: dict[str, WorkQueue] = {}
        for kind, reconciler in reconcilers.items():
            ownership = Ownership(publisher, kind, operator_id, reconciler.reconcile)
            workers[kind.resource.kind] = WorkQueue(ownership.reconcile, clock, kind=kind.resource.kind)
        ending = asyncio.Event()
        # The end of any task stops the leader. The first one ends when the Lease is lost.
        tasks = {
            "lease": asyncio.create_task(lease.keep_renewing()),
            "watch": asyncio.create_task(
                kopf.operator(
                    registry=watches.registry(lambda kind, namespace, name: workers[kind].wake(namespace, name)),
                    settings=watches.settings(),
                    standalone=True,
                    clusterwide=not self.namespaces,
                    namespaces=watched,
                    stop_flag=ending,
                    identity=None,
                )
            ),
            "owned": asyncio.create_task(_watch_owned(watched, workers)),
            "certificates": asyncio.create_task(node_certificates.serve(kube, watched)),
            "stop": asyncio.create_task(stop.wait()),
        }
        if self.snapshot_schedules:
            is_stale = partial(has_stale_status, clusters, operator_id)
            tasks["schedules"] = asyncio.create_task(schedules.serve(kube, clock, is_stale))
            tasks["sweep"] = asyncio.create_task(sweeps.keep_sweeping(kube, clock, is_stale))
        if watched:
            # This task ends when access to a namespace is gained or lost, so that the restart renews the watches.
            tasks["scope"] = asyncio.create_task(
                scope.monitor_namespaces(publisher, operator_id, self.namespaces, watched)
            )
        try:
            await _wait_for_first(*tasks.values())
            if stop.is_set():
                log.info("the operator is stopping on request")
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


def has_stale_status(reconciler: ClusterReconciler, operator_id: str, cluster: CurveCluster) -> bool:
    """Return whether this operator has yet to update the status of a cluster with data.

    The operator may have been down for a whole outage and its rescue. The status of a cluster that it does not manage
    is trusted, because waiting for an update would never end.
    """
    is_watched = not reconciler.namespaces or cluster.namespace in reconciler.namespaces
    is_managed = is_watched and operator_of(cluster) == operator_id
    return is_managed and bool(cluster.status.get("poolCreated")) and not reconciler.has_reported(cluster)


async def _watch_owned(namespaces: Sequence[str], workers: Mapping[str, WorkQueue]) -> None:
    """Watch owned objects with a client of their own, so that its requests do not count as those of reconciles."""
    async with connect(count_requests=False) as kube:
        await owned_watches.serve(
            kube, namespaces, lambda kind, namespace, name: workers[kind].wake_if_known(namespace, name)
        )


async def _wait_for_first(*tasks: asyncio.Task[object]) -> None:
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
