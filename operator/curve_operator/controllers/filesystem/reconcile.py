"""Reconcile one file system: observe, plan, apply, and publish the status."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveFilesystem
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.clients.mds import MdsConnection
from curve_operator.controllers.filesystem.apply import apply_plan
from curve_operator.controllers.filesystem.observe import observe
from curve_operator.controllers.filesystem.plan import make_plan
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_operator.controllers.filesystem.status import build_status
from curve_operator.kube.work_queue import REQUEUE_CHANGED, REQUEUE_IDLE, REQUEUE_WAITING, ReconcileResult
from curve_operator.status.publisher import StatusPublisher, rejected_status
from curve_storage.errors import InvalidArgument


@dataclass
class FilesystemReconciler:
    """The reconciler for all CurveFilesystems. It keeps one MDS connection for each resource.

    `identity` names this operator process, and `is_leader` says whether it holds the operator's leader Lease.
    """

    kube: KubeClient
    image: str
    identity: str
    is_leader: Callable[[], bool]
    wall: Callable[[], float] = time.time
    _connections: dict[str, MdsConnection] = field(default_factory=dict)

    @property
    def _publisher(self) -> StatusPublisher:
        return StatusPublisher(self.kube, self.identity, self.is_leader, self.wall)

    async def close(self) -> None:
        for connection in self._connections.values():
            await connection.close()
        self._connections.clear()

    async def reconcile(self, namespace: str, name: str) -> ReconcileResult:
        """Reconcile one resource and return when to requeue it.

        An error is recorded in the resource's status and then re-raised, so that the work queue retries with backoff.
        """
        resource = await self.kube.get(CurveFilesystem, name, namespace)
        if resource is None:
            connection = self._connections.pop(f"{namespace}/{name}", None)
            if connection is not None:
                await connection.close()
            return ReconcileResult(0, gone=True)
        return ReconcileResult(
            await self._publisher.run_reporting_errors(
                FilesystemStatus, resource, lambda now: self._reconcile(resource, now)
            )
        )

    async def _reconcile(self, resource: CurveFilesystem, now: datetime) -> float:
        try:
            desired = parse_filesystem(resource)
        except InvalidArgument as error:
            await self._publisher.publish(resource, rejected_status(FilesystemStatus, resource, str(error), now))
            return REQUEUE_IDLE
        mds = self._connections.setdefault(f"{desired.namespace}/{desired.name}", MdsConnection())
        observed = await observe(self.kube, mds, desired, resource, self.image)
        plan = make_plan(desired, observed, now)
        # The leader Lease may have been lost while observing, and another operator process may be acting now.
        if not self.is_leader():
            return REQUEUE_WAITING
        errors, changed = await apply_plan(self.kube, mds, observed, plan)
        await self._publisher.publish(resource, build_status(desired, observed, plan, now, errors))
        if changed and not errors:
            return REQUEUE_CHANGED
        return REQUEUE_WAITING if errors or plan.waiting else REQUEUE_IDLE
