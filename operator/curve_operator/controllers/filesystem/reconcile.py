"""Reconcile one file system: observe, plan, apply, and publish the status."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.clients.mds import MdsConnection
from curve_operator.controllers.filesystem.apply import act
from curve_operator.controllers.filesystem.observe import observe
from curve_operator.controllers.filesystem.plan import make_plan
from curve_operator.controllers.filesystem.settings import read
from curve_operator.controllers.filesystem.status import make_status
from curve_operator.kube.client import Kube
from curve_operator.kube.work_queue import ACTED, SETTLED, WAITING, Outcome
from curve_operator.status.publisher import Teller, unreadable
from curve_storage.errors import InvalidArgument


@dataclass
class FilesystemReconciler:
    """The reconciler for all CurveFilesystems. It keeps one MDS connection for each resource."""

    kube: Kube
    image: str
    identity: str
    leading: Callable[[], bool]
    wall: Callable[[], float] = time.time
    _connections: dict[str, MdsConnection] = field(default_factory=dict)

    @property
    def _teller(self) -> Teller:
        return Teller(self.kube, names.FILESYSTEM_KIND, self.identity, self.leading, self.wall)

    async def close(self) -> None:
        for connection in self._connections.values():
            await connection.close()
        self._connections.clear()

    async def round(self, namespace: str, name: str) -> Outcome:
        """Reconcile one resource and return when to requeue it.

        An error is recorded in the resource's status and then re-raised, so that the work queue retries with backoff.
        """
        resource = await self.kube.get(names.API, names.FILESYSTEM_KIND, name, namespace)
        if resource is None:
            connection = self._connections.pop(f"{namespace}/{name}", None)
            if connection is not None:
                await connection.close()
            return Outcome(0, gone=True)
        return Outcome(await self._teller.guarded(FilesystemStatus, resource, lambda now: self._round(resource, now)))

    async def _round(self, resource: dict[str, Any], now: datetime) -> float:
        try:
            wanted = read(resource)
        except InvalidArgument as error:
            await self._teller.tell(resource, unreadable(FilesystemStatus, resource, str(error), now))
            return SETTLED
        mds = self._connections.setdefault(f"{wanted.namespace}/{wanted.name}", MdsConnection())
        seen = await observe(self.kube, mds, wanted, resource, self.image)
        plan = make_plan(wanted, seen, now)
        if not self.leading():
            return WAITING
        errors, different = await act(self.kube, mds, seen, plan)
        await self._teller.tell(resource, make_status(wanted, seen, plan, now, errors))
        if different and not errors:
            return ACTED
        return WAITING if errors or plan.waiting else SETTLED
