"""Run a maintainer for each file system of the cluster.

Here, a *maintainer* is the task that runs `maintain` for one of them. The worker also finishes *key rotations*:
after the MDS has encrypted a file system's data key with a new master key, it copies that record to the metaservers.
"""

import asyncio
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import CurveError
from curve_storage.fs.admin.lifecycle import store_key_record
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.model import OBJECT_SIZE
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.fs.worker.maintainer import maintain
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

_LIST_INTERVAL: Final = 3.0
"""Seconds between requests for the list of file systems. A maintainer that has failed is restarted then."""

_log = logs.get("fs-worker")


class Worker:
    """Maintains all file systems of one cluster. A file system that is unavailable does not delay the others."""

    def __init__(self, cluster: Cluster, config: WorkerConfig) -> None:
        self._cluster = cluster
        self._config = config
        self._bandwidth = TokenBucket(config.bandwidth, cluster.clock.monotonic(), burst=OBJECT_SIZE)
        self._tasks = TaskSet()
        self._maintainers: dict[tuple[int, int], asyncio.Task[None]] = {}
        """By the file system's ID and `history`, a random number that changes with each rescue or restore.

        A new `history` thus restarts the maintainer. In a *rescue*, a copyset that has lost its quorum continues from
        one replica, which ends the sessions that it knows. That replica may have missed the start of the maintainer's
        session, so the maintainer would otherwise not learn of the rescue.
        """
        self._rotations: set[str] = set()
        """The file systems whose key rotation is being finished."""
        self._problem: str | None = "the worker has not reached the MDS yet"

    def readiness_problem(self) -> str | None:
        """Return why the worker cannot list the file systems, or None if it can."""
        return self._problem

    async def run(self) -> None:
        """Start and stop maintainers as file systems come and go, until cancelled."""
        try:
            await repeat(
                "file system list",
                self._reconcile,
                interval=_LIST_INTERVAL,
                aligned=True,
                restart_helps=True,
                log=_log,
                failure="failed to list the file systems; it will be retried",
            )
        finally:
            await self._tasks.cancel_and_wait()

    async def _reconcile(self) -> None:
        try:
            listed = (await self._cluster.mds.filesystems.List(pb.ListRequest())).filesystems
        except CurveError as error:
            self._problem = f"cannot list the file systems: {error}"
            raise
        self._problem = None
        ready = {(each.id, each.history): each for each in listed if each.status == pb.FILESYSTEM_STATUS_READY}
        for key, task in list(self._maintainers.items()):
            if key not in ready or task.done():
                self._maintainers.pop(key).cancel()
        for key, filesystem in ready.items():
            if key not in self._maintainers:
                self._maintainers[key] = self._tasks.spawn(self._maintain(filesystem.name))
        rotating = {each.name for each in ready.values() if each.is_rotating_key}
        for name in sorted(rotating - self._rotations):
            self._rotations.add(name)
            self._tasks.spawn(self._finish_rotation(name))

    async def _finish_rotation(self, name: str) -> None:
        try:
            await store_key_record(self._cluster, name)
        except CurveError as error:
            _log.warning("failed to finish a key rotation; it will be retried", filesystem=name, reason=str(error))
        finally:
            self._rotations.remove(name)

    async def _maintain(self, name: str) -> None:
        try:
            async with open_session(self._cluster, name) as session:
                await maintain(self._cluster, session, self._config, self._bandwidth)
        except CurveError as error:
            _log.warning("a maintenance session failed; it will be restarted", filesystem=name, reason=str(error))
        except Exception:
            _log.exception("maintenance failed with an unexpected error; it will be restarted", filesystem=name)
        finally:
            metrics.forget(name)
