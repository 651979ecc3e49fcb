"""Reconcile one cluster: observe, plan, apply, and publish the status.

The steps are the same regardless of the event that triggered the reconcile.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from curve_kube.client import KubeClient
from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.clients.mds import MdsConnection
from curve_operator.controllers.cluster import metrics
from curve_operator.controllers.cluster.admission import find_refusals, find_refused_jobs
from curve_operator.controllers.cluster.apply import apply_plan
from curve_operator.controllers.cluster.image_checks import plan_image_checks
from curve_operator.controllers.cluster.observe import observe, observe_path_conflicts
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.status import build_status
from curve_operator.kube.work_queue import REQUEUE_CHANGED, REQUEUE_IDLE, REQUEUE_WAITING, ReconcileResult
from curve_operator.status.publisher import StatusPublisher, rejected_status
from curve_storage.errors import InvalidArgument


@dataclass
class ClusterReconciler:
    """The reconciler for all CurveCluster resources. It keeps one MDS connection for each cluster.

    Attributes:
        image: The default image of the daemons.
        identity: The name of this operator process, for events.
        is_leader: Returns whether this process still holds the leader Lease.
    """

    kube: KubeClient
    image: str
    identity: str
    is_leader: Callable[[], bool]
    wall: Callable[[], float] = time.time
    namespaces: Sequence[str] = ()
    """The namespaces that the operator watches. Empty means all."""
    _connections: dict[str, MdsConnection] = field(default_factory=dict)
    _reported: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The health and the rescue time of each cluster whose last reconcile has observed them."""

    @property
    def _publisher(self) -> StatusPublisher:
        return StatusPublisher(self.kube, self.identity, self.is_leader, self.wall)

    async def close(self) -> None:
        for cluster, connection in self._connections.items():
            metrics.forget(cluster)
            await connection.close()
        self._connections.clear()

    def has_reported(self, cluster: CurveCluster) -> bool:
        """Return whether a cluster's status has the health and the rescue time that its last reconcile has observed.

        Until then the status may be outdated, because the operator may have been down during a whole outage. The
        *rescue time* says since when a rescue, which may have lost writes, has been waiting to be accepted.
        """
        listed = cluster.status.get("health"), cluster.status.get("rescueTime", "")
        return self._reported.get(f"{cluster.namespace}/{cluster.name}") == listed

    async def reconcile(self, namespace: str, name: str) -> ReconcileResult:
        """Reconcile one resource and return when to requeue it.

        An error is recorded in the resource's status and then re-raised, so that the work queue retries with backoff.
        """
        resource = await self.kube.get(CurveCluster, name, namespace)
        if resource is None:
            self._reported.pop(f"{namespace}/{name}", None)
            connection = self._connections.pop(f"{namespace}/{name}", None)
            if connection is not None:
                metrics.forget(f"{namespace}/{name}")
                await connection.close()
            return ReconcileResult(0, gone=True)
        try:
            delay = await self._publisher.run_reporting_errors(
                ClusterStatus, resource, lambda now: self._reconcile(resource, now)
            )
        except Exception:
            self._reported.pop(f"{namespace}/{name}", None)
            raise
        return ReconcileResult(delay)

    async def _reconcile(self, resource: CurveCluster, now: datetime) -> float:
        try:
            settings = parse_cluster(resource, default_image=self.image)
        except InvalidArgument as error:
            self._reported.pop(f"{resource.namespace}/{resource.name}", None)
            await self._publisher.publish(resource, rejected_status(ClusterStatus, resource, str(error), now))
            return REQUEUE_IDLE
        mds = self._connections.setdefault(f"{resource.namespace}/{resource.name}", MdsConnection())
        observed = await observe(self.kube, mds, settings, resource)
        # The Secrets get a new name suffix when their keys are replaced. The status, from which `settings` has the
        # suffix, shows that only later, so take it from the Secrets that exist.
        settings = settings.with_newest_suffix(observed.objects.of_kind(Secret))
        # `taken` has a message for each (node, path) that this spec requests but that belongs to another cluster.
        taken = await observe_path_conflicts(self.kube, settings, observed, self.namespaces)
        # A cluster that has run must continue with the paths that it has, so a conflict only excludes the new ones. For
        # a new cluster, it counts as an error in the spec.
        if observed.ever_ran:
            observed = replace(observed, path_conflicts=taken)
        else:
            settings = replace(settings, problems=(*settings.problems, *dict.fromkeys(taken.values())))
        # Plan in a thread. With many nodes and a busy CPU it takes seconds, and the Lease must be renewed meanwhile.
        plan, layout = await asyncio.to_thread(make_plan, settings, observed, now)
        # A daemon is restarted only if its new pod can start. Two things are checked: a Job runs the new image on the
        # daemon's node (an *image check*), and a dry run shows whether the API server admits the new pod.
        checks = plan_image_checks(settings, observed, plan.restarts, now)
        # An image check whose own pod is not admitted is left out, because it would prevent the upgrade for ever.
        if refused := await find_refused_jobs(self.kube, checks.unstarted):
            checks = plan_image_checks(settings, observed, plan.restarts, now, refused)
        # Plan again without the restarts that have not passed both checks. This adds no restart, so the new plan needs
        # no further check.
        if refusals := checks.obstacles | await find_refusals(self.kube, settings.namespace, plan.restarts):
            observed = replace(observed, refusals=refusals)
            plan, layout = await asyncio.to_thread(make_plan, settings, observed, now)
        plan.actions += checks.actions
        # The Lease may have been lost while observing and planning, and another operator process may be acting now.
        if not self.is_leader():
            return REQUEUE_WAITING
        errors, changed = await apply_plan(self.kube, mds, settings, observed, plan, now)
        status = await asyncio.to_thread(build_status, settings, observed, plan, layout, now, errors)
        metrics.record(settings, observed, status.phase)
        await self._publisher.publish(resource, status)
        self._reported[f"{resource.namespace}/{resource.name}"] = status.health, status.rescue_time
        if errors:
            return REQUEUE_WAITING
        if changed:
            return REQUEUE_CHANGED
        # `waiting` lists the unfinished work. `polling` asks for an early reconcile even without any.
        return REQUEUE_WAITING if plan.waiting or plan.polling else REQUEUE_IDLE
