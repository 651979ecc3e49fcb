"""Schedule the periodic maintenance of a file system. Each task repeats on its own, so a slow one delays no other.

The worker calls `maintain` for each file system, which runs one `Maintainer` for each partition. `Maintainer.run` lists
all tasks. This module only decides when they run; the work is in the modules that it imports.

The worker's *session* identifies it to the metaservers, as that of a mount does. A *partition_ino* is an inode number
that serves only to address a partition: its high bits are the partition's number, and ROOT_INO stands for partition 0.
A quota directory is *urgent* if its writes will soon have to wait until its overwritten and deleted data is freed.

In a *rescue*, a copyset continues from one replica, which may lack the last changes. Data that looks like garbage may
then be the only copy. The `DeletionGate` therefore makes every deletion of the session raise DeletionPausedError until
an administrator has accepted the rescue, and also while the MDS cannot be asked whether there is one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet, gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import CurveError
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.admin.space import combine, read_partition
from curve_storage.fs.client.meta.partition_tasks import run_for_each_partition
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.deletion_gate import DeletionGate, DeletionPausedError
from curve_storage.fs.maintenance.session import RENEW_INTERVAL, MaintenanceSession
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.requests.space import SpaceReply
from curve_storage.fs.snapshots import cleanup
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.bookkeeping import DirectoryMonitor, ReferralRepair, TotalsExchange, TotalsReading
from curve_storage.fs.worker.chunk_scanner import ChunkScanner
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.fs.worker.reclaimer import URGENT_INTERVAL, Reclaimer
from curve_storage.fs.worker.store_tasks import StoreTasks
from curve_storage.telemetry import logs

_POLL_INTERVAL: Final = 1.0
_IDLE_AFTER: Final = 30.0
"""Seconds without a change of a partition's space usage after which it is polled only once per `RENEW_INTERVAL`."""
_USAGE_INTERVAL: Final = 2 * RENEW_INTERVAL
_RETRY_SECONDS: Final = 2.0

_log = logs.get("fs-worker")


@dataclass
class PartitionReadings:
    """What the maintainers of one file system have last read from their partitions, by partition number."""

    space: dict[int, SpaceReply] = field(default_factory=dict)
    totals: dict[int, TotalsReading] = field(default_factory=dict)


async def maintain(cluster: Cluster, session: MaintenanceSession, config: WorkerConfig, bandwidth: TokenBucket) -> None:
    """Maintain all partitions of a file system until cancelled. Raises CurveError when the session has been ended."""
    # The partitions share the compactor, because it numbers the session's objects.
    compactor = Compactor(session, bandwidth)
    readings = PartitionReadings()
    gate = DeletionGate(cluster, session)
    gate.install()
    await run_for_each_partition(
        lambda: session.metadata.partition_inos,
        lambda partition_ino: Maintainer(cluster, session, config, compactor, gate, partition_ino, readings).run(),
    )


class _Task(NamedTuple):
    """A periodic task. `name` labels its failures in logs and metrics, and `interval` is in seconds."""

    name: str
    interval: float
    step: Callable[[], Awaitable[None]]


class Maintainer:
    """Runs the maintenance of one partition for as long as its session lasts."""

    def __init__(
        self,
        cluster: Cluster,
        session: MaintenanceSession,
        config: WorkerConfig,
        compactor: Compactor,
        gate: DeletionGate,
        partition_ino: int,
        readings: PartitionReadings,
    ) -> None:
        self._partition_ino = partition_ino
        self._number = partition_ino >> INO_BITS
        self._readings = readings
        self._cluster = cluster
        self._session = session
        self._name = session.filesystem.name
        self._subject = f"{self._name}, partition {self._number}"
        self._scanner = ChunkScanner(session, compactor, config, partition_ino)
        self._reclaimer = Reclaimer(cluster, session, config, compactor, gate, self._scanner, partition_ino)
        self._stores = StoreTasks(cluster, session, compactor)
        self._totals = TotalsExchange(session, partition_ino, readings.totals)
        self._referrals = ReferralRepair(session, partition_ino)
        self._directories = DirectoryMonitor(session, partition_ino)
        self._space = SpaceReply()
        self._space_changed_at = cluster.clock.monotonic()
        self._urgent_scans: dict[int, asyncio.Task[None]] = {}
        self._tasks = TaskSet()

    async def run(self) -> None:
        """Run all tasks until cancelled. Raises CurveError when the session has been ended."""
        metadata = self._session.metadata
        partition_ino = self._partition_ino
        tasks = [
            # A metaserver cannot reach the object store, so the worker tells it how full that is.
            _Task("store", RENEW_INTERVAL, lambda: self._session.report_store(partition_ino)),
            _Task("partitions", RENEW_INTERVAL, self._totals.exchange),
            _Task("referrals", SESSION_TTL, self._referrals.repair),
            _Task("space", _POLL_INTERVAL, self._refresh_space),
            _Task("space", _USAGE_INTERVAL, self._directories.measure),
            _Task("garbage", _POLL_INTERVAL, self._reclaimer.collect_garbage),
            _Task("trash", _POLL_INTERVAL, self._reclaimer.expire_trash),
            _Task("compaction", _POLL_INTERVAL, self._scanner.scan),
            _Task("orphans", SESSION_TTL, self._reclaimer.collect_orphans),
            # This deletes the half-filled directories of restores whose sessions have ended.
            _Task("restores", RENEW_INTERVAL, lambda: cleanup.abort_restores(metadata, partition_ino)),
            _Task("tiering", _POLL_INTERVAL, lambda: self._stores.move_cold_files(partition_ino)),
        ]
        # These concern the whole file system, so only the maintainer of partition 0 runs them.
        if partition_ino == ROOT_INO:
            tasks += [
                _Task("snapshots", _POLL_INTERVAL, lambda: cleanup.remove_snapshots(metadata)),
                _Task("snapshots", SESSION_TTL, self._count_snapshots),
                _Task("drain", _POLL_INTERVAL, self._stores.drain),
                _Task("store", SESSION_TTL, self._stores.measure),
            ]
        try:
            await gather_or_cancel([self._repeat(task) for task in tasks])
        finally:
            await self._tasks.cancel_and_wait()

    async def _repeat(self, task: _Task) -> None:
        """Run a task periodically, and less often while the partition is idle. Raises the session's fatal error."""
        calls = self._session.metadata.calls

        def choose_interval() -> float:
            is_unchanged = self._cluster.clock.monotonic() - self._space_changed_at > _IDLE_AFTER
            is_idle = is_unchanged and not (self._space.nearly_full or self._scanner.urgent)
            return max(task.interval, RENEW_INTERVAL) if is_idle else task.interval

        await repeat(
            f"file system {task.name}",
            lambda: self._attempt(task.name, task.step()),
            subject=self._subject,
            interval=choose_interval,
            aligned=True,
            until=lambda: calls.fatal_error is not None,
            log=_log,
        )
        # The metaservers have fenced this session, so the worker must open a new one.
        assert calls.fatal_error is not None
        raise calls.fatal_error

    async def _attempt(self, task: str, step: Awaitable[None]) -> None:
        try:
            await step
        except DeletionPausedError as pause:
            # The error has a cause only if the MDS did not answer, which counts as a failure. Otherwise the pause is
            # due to a rescue, which the cluster's health already reports.
            if pause.__cause__ is not None:
                self._report_failure(task, pause.__cause__)
            await asyncio.sleep(_RETRY_SECONDS)
        except (CurveError, OSError) as error:
            self._report_failure(task, error)
            await asyncio.sleep(_RETRY_SECONDS)

    def _report_failure(self, task: str, error: BaseException) -> None:
        metrics.FAILURES.labels(self._name, task).inc()
        _log.warning(
            "a maintenance task failed; it will be retried", filesystem=self._name, task=task, reason=str(error)
        )

    async def _refresh_space(self) -> None:
        """Read the space usage, and start a separate scan for each quota directory that urgently needs space."""
        previous = self._space
        self._space = await read_partition(self._session.metadata, self._partition_ino)
        if self._space.usage != previous.usage:
            self._space_changed_at = self._cluster.clock.monotonic()
        self._scanner.update_space(self._space)
        self._reclaimer.update_space(self._space)
        self._directories.update_space(self._space)
        self._readings.space[self._number] = self._space
        metrics.record_space(self._name, combine(list(self._readings.space.values())))
        self._urgent_scans = {quota_dir: task for quota_dir, task in self._urgent_scans.items() if not task.done()}
        for quota_dir in sorted(self._scanner.urgent - self._urgent_scans.keys()):
            self._urgent_scans[quota_dir] = self._tasks.spawn(self._scan_while_urgent(quota_dir))

    async def _scan_while_urgent(self, quota_dir: int) -> None:
        await repeat(
            "file system compaction",
            lambda: self._attempt("compaction", self._scanner.scan(quota_dir)),
            subject=self._subject,
            interval=URGENT_INTERVAL,
            until=lambda: quota_dir not in self._scanner.urgent,
            log=_log,
        )

    async def _count_snapshots(self) -> None:
        metrics.SNAPSHOTS.labels(self._name).set(len(await snapshot_list.list_all(self._session.metadata)))
