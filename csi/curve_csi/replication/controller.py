"""Reconcile the CurveReplications of one namespace, in whichever replica of the CSI controller is elected.

A CurveReplication describes this site's side of the replication of a namespace's PVCs. Its status holds the latest
request (a promotion, a demotion or a failover drill), and `reconcile` carries that out.

A *round* lists the resources and reconciles those that are due. The snapshotclone service keeps a replication of the
same name for each resource, and a drill makes clones of volumes. The resources have no finalizer, so a *sweep* deletes
the replications and clones that no resource refers to any more.

A *drill* starts an application on copies of the standby's data in another namespace. Several installations of the
driver may use one Curve cluster, so each labels what it creates, and sweeps only what has its own label.
"""

import asyncio
import os
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass

from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.replication import claims, resources
from curve_csi.replication.drills import Drills
from curve_csi.replication.reconcile import Reconciler
from curve_kube.client import KubeClient
from curve_kube.leader_election import LeaderElector
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.meta import is_true
from curve_kube.replication import SiteStatus
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import idle, repeat
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, NoBackupStore
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb
from curve_storage.telemetry import logs, metrics

LEASE = "curve-replications"
_POLL_SECONDS = 1.0
"""The time between two lists of the resources while a request is running."""
_IDLE_POLL_SECONDS = 3.0
_RECONCILE_SECONDS = 10.0
"""The time between two reconciliations of a resource that has no recent request or change."""
_WATCHED_SECONDS = 60.0
"""How long after the start of a request its resource is reconciled in every round."""
_SWEEP_SECONDS = 300.0
"""The time between two searches for what deleted resources and ended drills have left."""
_SWEEP_RETRY_SECONDS = 60.0
_READY = metrics.gauge(
    "curve_csi_replication_ready", "1 if a CurveReplication is Ready, and otherwise 0", ("replication",)
)

log = logs.get("curve_csi.replication")


@dataclass
class _Worker:
    """The reconciler of one resource. `due` is on the monotonic clock."""

    reconciler: Reconciler
    due: float = 0.0


class ReplicationController:
    """Polls the CurveReplications of one namespace and reconciles each of them.

    `drivers` maps each driver kind ("block" or "fs") to the driver's name.
    """

    def __init__(self, kube: KubeClient, cluster: Cluster, namespace: str, drivers: Mapping[str, str]) -> None:
        self._kube = kube
        self._backend = BlockBackend(cluster.mds, drivers["block"], cluster.config.tls)
        self._clock = cluster.clock
        self._namespace = namespace
        self._drivers = drivers
        self._installation = ""
        """The UID of the driver's namespace, which marks what this installation of the driver has created."""
        self._workers: dict[str, _Worker] = {}
        self._is_busy = False
        self._next_sweep = 0.0
        self._owners: set[str] = set()
        """The UIDs of the resources and drills of the last round. A sweep follows as soon as one disappears."""

    async def run(self) -> None:
        """Take part in the leader election, and reconcile CurveReplications while elected, until cancelled."""
        identity = f"{os.uname().nodename}-{os.getpid()}"
        elector = LeaderElector(self._kube, self._clock, name=LEASE, namespace=self._namespace, identity=identity)
        await repeat("replication terms", lambda: self._serve_one_term(elector), interval=0, log=log)

    async def _serve_one_term(self, elector: LeaderElector) -> None:
        # The election and the reconciliation are loops of their own, which report their hangs.
        with idle():
            await elector.acquire()
            work = asyncio.create_task(self._lead())
            try:
                await elector.keep_renewing()
            finally:
                work.cancel()
                await asyncio.wait([work])
                _READY.clear()
                await elector.release()

    async def _lead(self) -> None:
        await repeat(
            "replications",
            self._reconcile_all,
            interval=lambda: _POLL_SECONDS if self._is_busy else _IDLE_POLL_SECONDS,
            retry=Backoff(_RECONCILE_SECONDS, _RECONCILE_SECONDS),
            log=log,
            failure="failed to reconcile replications; retrying",
            restart_helps=True,
        )

    async def _reconcile_all(self) -> None:
        if not self._installation:
            self._installation = (await self._kube.require(Namespace, self._namespace)).uid
        # With `strict`, a malformed resource is an error. Otherwise its status would look empty, and the sweep would
        # delete the clones of its drills.
        found = await self._kube.list_all(CurveReplication, self._namespace, strict=True)
        _export_readiness(found)
        statuses = {each.uid: claims.status_of(each) for each in found}
        now = self._clock.monotonic()
        self._is_busy = any(each.request and each.request.is_running for each in statuses.values())
        # The sweep runs between rounds, so that no clone can be newer than the status that it sees.
        owners = {*statuses, *(drill.uid for each in statuses.values() for drill in each.drills)}
        has_lost_owner = bool(self._owners - owners)
        if now >= self._next_sweep or has_lost_owner:
            has_swept = await _attempt(self._sweep(found))
            self._next_sweep = now + (_SWEEP_SECONDS if has_swept else _SWEEP_RETRY_SECONDS)
        self._owners = owners
        self._workers = {
            uid: self._workers.get(uid)
            or _Worker(Reconciler(self._kube, self._backend, self._drivers, self._clock, self._installation))
            for uid in statuses
        }
        # No drill may run in these namespaces, because they have replicated PVCs.
        namespaces = {each.settings.claims.namespace for each in found}
        reconciliations = []
        for resource in found:
            worker = self._workers[resource.uid]
            if self._is_urgent(resource, statuses[resource.uid]) or now >= worker.due:
                worker.due = now + _RECONCILE_SECONDS
                reconciliations.append(_attempt(worker.reconciler.reconcile(resource, namespaces)))
        await asyncio.gather(*reconciliations)

    def _is_urgent(self, resource: CurveReplication, status: SiteStatus) -> bool:
        """Return whether a user is waiting for a resource, which is then reconciled in every round."""
        is_edited = resource.metadata.generation != status.observed_generation
        request = status.request
        if request is None:
            return is_edited
        # The user's command waits until the status shows the PVCs as bound, which can be after the request ends.
        is_watched = 0 <= self._clock.wall() - request.started < _WATCHED_SECONDS
        return is_edited or request.is_running or is_watched

    async def _sweep(self, found: list[CurveReplication]) -> None:
        """Delete the clones of ended drills, and the replications that this driver has made for deleted resources."""
        await Drills(self._kube, self._backend, self._installation).sweep(found)
        rpc = self._backend.backups.replications
        names = {each.name for each in found}
        # Without a snapshotclone service or a backup target, there are no replications to delete.
        if not (await self._backend.client.backup_locator.Locate(mds.Empty(), timeout=MDS_TIMEOUT)).addresses:
            return
        try:
            listed = (await rpc.List(mds.Empty())).replications
        except NoBackupStore:
            return
        for each in listed:
            if each.name not in names and each.standby.labels.get(resources.INSTALLATION_LABEL) == self._installation:
                await rpc.Delete(pb.ReplicationRef(name=each.name))
                log.info(
                    "deleting a replication whose CurveReplication is gone; its volumes are kept", replication=each.name
                )


def _export_readiness(found: list[CurveReplication]) -> None:
    _READY.clear()
    for resource in found:
        _READY.labels(resource.name).set(is_true(resource.conditions, "Ready"))


async def _attempt(work: Awaitable[None]) -> bool:
    """Return whether `work` succeeded. No failure may stop the other replications."""
    try:
        await work
    except CurveError as error:
        log.warning("failed to reconcile replications; retrying", reason=str(error))
    except Exception:
        log.exception("failed to reconcile replications; retrying")
    else:
        return True
    return False
