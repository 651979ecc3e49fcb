"""The periodic maintenance tasks for one file system. They run independently, so a slow one delays no other.

Each partition has its own `Maintainer`. The metaservers can reach neither the object store nor each other's partitions,
so it tells its partition how full the store is, and the *totals* of quota and space that the other partitions use. Its
other tasks free space:

- *Compaction* rewrites files without their overwritten data.
- *Garbage collection* removes deleted files and unused objects, normally after a retention period. It is *paced*, that
  is, slowed down in favor of applications, while space is ample, and *early*, without that period, when it is short.
- Expired trash, deleted snapshots, abandoned restores and *orphans*, which are uploads that never became part of a
  file, are removed.

A quota directory is *urgent* if its writes will soon have to wait for that work. *Tiering* moves unchanged files to the
cold store. A *referral* is the entry of the root directory that assigns a name to another partition.

The worker's *session* identifies it to the metaservers, as that of a mount does. Only while it lasts can the worker
*commit* an uploaded object, that is, make it part of a file. A *partition_ino* is an inode number that stands for a
partition: its high bits are the partition's number, and ROOT_INO stands for partition 0.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.aio.tasks import TaskSet, gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import CurveError
from curve_storage.fs.admin import quotas, referrals, snapshot_list
from curve_storage.fs.admin.space import combine, read_partition
from curve_storage.fs.client.meta.partition_tasks import run_for_each_partition
from curve_storage.fs.maintenance import garbage, orphans
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.session import RENEW_INTERVAL, MaintenanceSession
from curve_storage.fs.metadata.ops.store_space import AMPLE_FREE_BYTES
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, PartitionTotals, QuotaDirectory
from curve_storage.fs.protocol.requests.partitions import DescribePartition
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.requests.space import ReportPartitions, SpaceReply
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from curve_storage.fs.snapshots import cleanup
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.chunk_scanner import ChunkScanner
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.fs.worker.store_tasks import StoreTasks
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.telemetry.scraped import printable

_POLL_INTERVAL: Final = 1.0
_IDLE_AFTER: Final = 30.0
"""Seconds without a change of a partition's space usage after which it is polled only once per `RENEW_INTERVAL`."""
_URGENT_INTERVAL: Final = 0.2
"""Seconds between attempts to free space in a quota directory whose writes are about to wait for it."""
_USAGE_INTERVAL: Final = 2 * RENEW_INTERVAL
_RETRY_SECONDS: Final = 2.0
_TOTALS_TTL: Final = 3 * RENEW_INTERVAL
"""Seconds after which the totals of a partition that does not answer are no longer passed on."""
_MIN_ORPHAN_INTERVAL: Final = 3600.0
"""Seconds between collections of orphaned objects while they fail, or while the store is nearly full."""

_log = logs.get("fs-worker")


@dataclass
class PartitionReadings:
    """What the maintainers of one file system have last read from their partitions, by partition number.

    Attributes:
        totals: The totals, each with the monotonic time at which it was read.
    """

    space: dict[int, SpaceReply] = field(default_factory=dict)
    totals: dict[int, tuple[PartitionTotals, float]] = field(default_factory=dict)


async def maintain(cluster: Cluster, session: MaintenanceSession, config: WorkerConfig, bandwidth: TokenBucket) -> None:
    """Maintain all partitions of a file system until cancelled. Raises CurveError when the session has been ended."""
    # The partitions share the compactor, because it numbers the session's objects.
    compactor = Compactor(session, bandwidth)
    readings = PartitionReadings()
    await run_for_each_partition(
        lambda: session.metadata.partition_inos,
        lambda partition_ino: Maintainer(cluster, session, config, compactor, partition_ino, readings).run(),
    )


class Maintainer:
    """Runs the maintenance of one partition for as long as its session lasts."""

    def __init__(
        self,
        cluster: Cluster,
        session: MaintenanceSession,
        config: WorkerConfig,
        compactor: Compactor,
        partition_ino: int,
        readings: PartitionReadings,
    ) -> None:
        self._partition_ino = partition_ino
        self._number = partition_ino >> INO_BITS
        self._readings = readings
        self._reported_totals: dict[int, PartitionTotals] | None = None
        self._unused_in_last_round: set[bytes] = set()
        self._directories: list[QuotaDirectory] = []
        # The quota directories whose writes were refused at the last measurement, so that each is logged once.
        self._refused_directories: set[int] = set()
        self._cluster = cluster
        self._session = session
        self._name = session.filesystem.name
        self._subject = f"{self._name}, partition {self._number}"
        self._config = config
        self._compactor = compactor
        self._scanner = ChunkScanner(session, compactor, config, partition_ino)
        self._stores = StoreTasks(cluster, session, compactor)
        self._space = SpaceReply()
        # The urgent quota directories that have deleted files, whose space their writes may be waiting for.
        self._awaiting_deletion: list[int] = []
        self._changed_at = cluster.clock.monotonic()
        self._urgent_scans: dict[int, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._next_orphan_attempt = float("-inf")

    async def run(self) -> None:
        """Run all tasks until cancelled. Raises CurveError when the session has been ended."""
        metadata = self._session.metadata
        # Only the maintainer of partition 0 runs these.
        whole_filesystem: list[tuple[str, float, Callable[[], Awaitable[None]]]] = [
            ("snapshots", _POLL_INTERVAL, lambda: cleanup.remove_snapshots(metadata)),
            ("snapshots", SESSION_TTL, self._count_snapshots),
            ("drain", _POLL_INTERVAL, self._stores.drain),
            ("store", SESSION_TTL, self._stores.measure),
        ]
        try:
            await gather_or_cancel(
                [
                    self._repeat("store", RENEW_INTERVAL, lambda: self._session.report_store(self._partition_ino)),
                    self._repeat("partitions", RENEW_INTERVAL, self._exchange_totals),
                    self._repeat("referrals", SESSION_TTL, self._release_unused_names),
                    self._repeat("space", _POLL_INTERVAL, self._refresh_space),
                    self._repeat("space", _USAGE_INTERVAL, self._measure_directories),
                    self._repeat("garbage", _POLL_INTERVAL, self._collect_garbage),
                    self._repeat("trash", _POLL_INTERVAL, self._expire_trash),
                    self._repeat("compaction", _POLL_INTERVAL, self._scanner.scan),
                    self._repeat("orphans", SESSION_TTL, self._collect_orphans),
                    self._repeat(
                        "restores", RENEW_INTERVAL, lambda: cleanup.abort_restores(metadata, self._partition_ino)
                    ),
                    self._repeat("tiering", _POLL_INTERVAL, lambda: self._stores.move_cold_files(self._partition_ino)),
                    *(self._repeat(*each) for each in whole_filesystem if self._partition_ino == ROOT_INO),
                ]
            )
        finally:
            await self._tasks.cancel_and_wait()

    async def _repeat(self, task: str, interval: float, step: Callable[[], Awaitable[None]]) -> None:
        """Run a maintenance task periodically. Raises the error that has ended the session."""
        calls = self._session.metadata.calls

        def choose_interval() -> float:
            is_unchanged = self._cluster.clock.monotonic() - self._changed_at > _IDLE_AFTER
            is_idle = is_unchanged and not (self._space.nearly_full or self._scanner.urgent)
            return max(interval, RENEW_INTERVAL) if is_idle else interval

        await repeat(
            f"file system {task}",
            lambda: self._attempt(task, step()),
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
        except (CurveError, OSError) as error:
            metrics.FAILURES.labels(self._name, task).inc()
            _log.warning(
                "a maintenance task failed; it will be retried", filesystem=self._name, task=task, reason=str(error)
            )
            await asyncio.sleep(_RETRY_SECONDS)

    async def _exchange_totals(self) -> None:
        """Read what this partition uses, and tell it what the others use if that has changed."""
        metadata = self._session.metadata
        # The size of the trash is costly to read, and only other partitions need it.
        query = DescribePartition(with_trash=len(metadata.partition_inos) > 1)
        own = (await metadata.query(self._partition_ino, query)).totals
        now = metadata.clock.monotonic()
        self._readings.totals[self._number] = own, now
        metrics.record_partition(self._name, self._number, own)
        others = {
            number: totals
            for number, (totals, read_at) in self._readings.totals.items()
            if number != self._number and now - read_at <= _TOTALS_TTL
        }
        # `refused_tenants` are the tenants (usually namespaces) whose objects the full store has just refused, which
        # allows their trash to be purged. A partition remembers that only briefly, so such a report is repeated.
        is_due = others != self._reported_totals or any(each.refused_tenants for each in others.values())
        if is_due and len(metadata.partition_inos) > 1:
            await metadata.execute(self._partition_ino, ReportPartitions(others))
            self._reported_totals = others

    async def _release_unused_names(self) -> None:
        """Remove the referrals that interrupted creations and deletions of quota directories have left behind."""
        if self._partition_ino == ROOT_INO:
            return
        metadata = self._session.metadata
        unused = await referrals.list_names(metadata, self._partition_ino)
        unused -= {each.name for each in await quotas.list_partition(metadata, self._partition_ino)}
        # A creation adds the referral before the directory, so release a name only if it was unused in the previous
        # round too. Releasing it earlier would be safe, because `release_name` first revokes the name in this
        # partition, which fails if the directory exists by then. But the creation would have to start again.
        for name in sorted(unused & self._unused_in_last_round):
            await referrals.release_name(metadata, name)
        self._unused_in_last_round = unused

    async def _refresh_space(self) -> None:
        """Read the space usage, and start a separate scan for each quota directory that urgently needs space."""
        previous = self._space
        self._space = await read_partition(self._session.metadata, self._partition_ino)
        if self._space.usage != previous.usage:
            self._changed_at = self._cluster.clock.monotonic()
        self._scanner.update_space(self._space)
        self._awaiting_deletion = garbage.find_waiting(self._space)
        self._readings.space[self._number] = self._space
        metrics.record_space(self._name, combine(list(self._readings.space.values())))
        self._urgent_scans = {quota_dir: task for quota_dir, task in self._urgent_scans.items() if not task.done()}
        for quota_dir in sorted(self._scanner.urgent - self._urgent_scans.keys()):
            self._urgent_scans[quota_dir] = self._tasks.spawn(self._scan_while_urgent(quota_dir))

    async def _measure_directories(self) -> None:
        """Update the metrics of each quota directory, and warn about those whose writes have begun to be refused."""
        current = await quotas.list_partition(self._session.metadata, self._partition_ino)
        await metrics.record_directories(self._name, self._directories, current, self._space)
        self._directories = current
        refused = {each.quota_dir for each in self._space.directories if each.refused}
        for each in current:
            if each.ino in refused and each.ino not in self._refused_directories:
                _log.warning(
                    "writes to a quota directory fail, because the object store is nearly full and the directory takes "
                    "more than its size together with its snapshots",
                    filesystem=self._name,
                    directory=printable(os.fsdecode(each.name)),
                    claim=each.labels.get(CLAIM_LABEL, ""),
                    hint="Delete some of its snapshots or clones, or enlarge the store",
                )
        self._refused_directories = refused

    async def _scan_while_urgent(self, quota_dir: int) -> None:
        await repeat(
            "file system compaction",
            lambda: self._attempt("compaction", self._scanner.scan(quota_dir)),
            subject=self._subject,
            interval=_URGENT_INTERVAL,
            until=lambda: quota_dir not in self._scanner.urgent,
            log=_log,
        )

    async def _collect_garbage(self) -> None:
        """Collect batches until none is due (`deleted` is None).

        While a directory is urgent, keep polling instead, so that what its compaction frees is deleted at once.
        """
        while True:
            # A large store can be nearly full and still have gigabytes free. That ends the pacing, but does not justify
            # collecting early, which has a price: readers that have cached old slices must retry, and a *dump* (an
            # export of the metadata) becomes unusable when its objects are deleted.
            is_short = self._space.nearly_full and (self._space.free or 0) < AMPLE_FREE_BYTES
            early = is_short or bool(self._scanner.urgent)
            deleted = await garbage.collect_batch(
                self._session,
                self._partition_ino,
                early=early,
                waiting=self._awaiting_deletion,
                is_paced=self._is_deletion_paced,
            )
            note_progress()
            if deleted is not None:
                metrics.DELETED.labels(self._name, "garbage").inc(deleted)
            elif self._scanner.urgent:
                await asyncio.sleep(_URGENT_INTERVAL)
            else:
                return

    def _is_deletion_paced(self) -> bool:
        """Return whether to slow down deletion, which requires a store that reports ample free space.

        S3 reports no free space, and is never slowed down because it handles large requests well.
        """
        return self._space.free is not None and not (self._space.nearly_full or self._scanner.urgent)

    async def _expire_trash(self) -> None:
        metadata = self._session.metadata
        while self._space.trash_due and (reply := await metadata.execute(self._partition_ino, ExpireTrash())).purged:
            metrics.PURGED.labels(self._name, "space" if reply.early else "expired").inc(reply.purged)
            note_progress()
            if reply.early:
                _log.warning("purged trash entries early to free space", filesystem=self._name, entries=reply.purged)

    async def _count_snapshots(self) -> None:
        metrics.SNAPSHOTS.labels(self._name).set(len(await snapshot_list.list_all(self._session.metadata)))

    async def _collect_orphans(self) -> None:
        # An object is an orphan only if its session can no longer commit it. So report the oldest object that this
        # worker may still commit, which gives up its earlier failed uploads, and end the sessions of crashed workers.
        await self._compactor.report_progress(self._partition_ino)
        await orphans.end_abandoned_sessions(self._cluster, self._session, [self._partition_ino])
        # One collection covers all partitions.
        if self._partition_ino != ROOT_INO:
            return
        interval = self._config.orphan_interval_seconds
        now = self._cluster.clock.monotonic()
        shortest = min(interval, _MIN_ORPHAN_INTERVAL)
        # The partition stores when the last collection finished, so the schedule survives a restart of the worker.
        due = self._space.orphan_scan_age_ms / 1000 >= (shortest if self._space.nearly_full else interval)
        # An interval of 0 turns the collection off. A failed one stays due, so attempts are limited separately.
        if interval and due and now >= self._next_orphan_attempt:
            self._next_orphan_attempt = now + shortest
            found = await orphans.collect(self._session)
            metrics.DELETED.labels(self._name, "orphans").inc(found.bytes)
            _log.info("collected orphaned objects", filesystem=self._name, objects=found.objects, bytes=found.bytes)
