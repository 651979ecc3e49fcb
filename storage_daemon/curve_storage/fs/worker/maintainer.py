"""The periodic maintenance tasks for one file system. They run independently, so a slow one delays no other."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.aio.tasks import TaskSet, gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import CurveError
from curve_storage.fs.admin.space import read_partition
from curve_storage.fs.maintenance import garbage, orphans
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.session import RENEW_INTERVAL, MaintenanceSession
from curve_storage.fs.metadata.ops.space import AMPLE_FREE_BYTES
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests import SESSION_TTL, ExpireTrash, SpaceReply
from curve_storage.fs.snapshots import catalog, cleanup
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.chunk_scanner import ChunkScanner
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.telemetry import logs

_POLL_INTERVAL: Final = 1.0
_URGENT_INTERVAL: Final = 0.2
"""Seconds between attempts to free space in a quota directory whose writes are about to wait for it."""
_RETRY_SECONDS: Final = 2.0
_MIN_ORPHAN_INTERVAL: Final = 3600.0
"""Seconds between collections of orphaned objects while they fail, or while the store is nearly full."""

_log = logs.get("fs-worker")


class Maintainer:
    """Runs the maintenance of one file system for as long as its session lasts."""

    def __init__(
        self, cluster: Cluster, session: MaintenanceSession, config: WorkerConfig, bandwidth: TokenBucket
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._name = session.filesystem.name
        self._config = config
        self._scanner = ChunkScanner(session, Compactor(session, bandwidth), config)
        self._space = SpaceReply()
        self._urgent_scans: dict[int, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._next_orphan_attempt = float("-inf")

    async def run(self) -> None:
        """Run all tasks until cancelled. Raises CurveError when the session has been ended."""
        try:
            await gather_or_cancel(
                [
                    self._repeat("store", RENEW_INTERVAL, self._session.report_store),
                    self._repeat("space", _POLL_INTERVAL, self._refresh_space),
                    self._repeat("garbage", _POLL_INTERVAL, self._collect_garbage),
                    self._repeat("trash", _POLL_INTERVAL, self._expire_trash),
                    self._repeat("compaction", _POLL_INTERVAL, self._scanner.scan),
                    self._repeat("orphans", SESSION_TTL, self._collect_orphans),
                    self._repeat("snapshots", _POLL_INTERVAL, lambda: cleanup.run(self._session.metadata)),
                    self._repeat("snapshots", SESSION_TTL, self._count_snapshots),
                ]
            )
        finally:
            await self._tasks.cancel_and_wait()

    async def _repeat(self, task: str, interval: float, step: Callable[[], Awaitable[None]]) -> None:
        while (ended := self._session.metadata.calls.fatal_error) is None:
            await self._attempt(task, step())
            await asyncio.sleep(interval)
        raise ended

    async def _attempt(self, task: str, step: Awaitable[None]) -> None:
        try:
            await step
        except (CurveError, OSError) as error:
            metrics.FAILURES.labels(self._name, task).inc()
            _log.warning(
                "a maintenance task failed; it will be retried", filesystem=self._name, task=task, reason=str(error)
            )
            await asyncio.sleep(_RETRY_SECONDS)

    async def _refresh_space(self) -> None:
        """Read the space usage, and start a separate scan for each quota directory that urgently needs space."""
        self._space = await read_partition(self._session.metadata, ROOT_INO)
        self._scanner.update_space(self._space)
        metrics.record_space(self._name, self._space)
        self._urgent_scans = {quota_dir: task for quota_dir, task in self._urgent_scans.items() if not task.done()}
        for quota_dir in sorted(self._scanner.urgent - self._urgent_scans.keys()):
            self._urgent_scans[quota_dir] = self._tasks.spawn(self._scan_while_urgent(quota_dir))

    async def _scan_while_urgent(self, quota_dir: int) -> None:
        while quota_dir in self._scanner.urgent:
            await self._attempt("compaction", self._scanner.scan(quota_dir))
            await asyncio.sleep(_URGENT_INTERVAL)

    async def _collect_garbage(self) -> None:
        while True:
            # Giving up the retention period affects readers and dumps, so it needs more reason than ending the pacing.
            is_short = self._space.nearly_full and (self._space.free or 0) < AMPLE_FREE_BYTES
            early = is_short or bool(self._scanner.urgent)
            deleted = await garbage.collect_batch(
                self._session, ROOT_INO, early=early, is_paced=self._is_deletion_paced
            )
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
        while self._space.trash_due and (reply := await metadata.execute(ROOT_INO, ExpireTrash())).purged:
            metrics.PURGED.labels(self._name, "space" if reply.early else "expired").inc(reply.purged)
            if reply.early:
                _log.warning("purged trash entries early to free space", filesystem=self._name, entries=reply.purged)

    async def _count_snapshots(self) -> None:
        metrics.SNAPSHOTS.labels(self._name).set(len(await catalog.list_all(self._session.metadata)))

    async def _collect_orphans(self) -> None:
        await orphans.end_abandoned_sessions(self._cluster, self._session)
        interval, now = self._config.orphan_interval_seconds, self._cluster.clock.monotonic()
        shortest = min(interval, _MIN_ORPHAN_INTERVAL)
        due = self._space.orphan_scan_age_ms / 1000 >= (shortest if self._space.nearly_full else interval)
        if interval and due and now >= self._next_orphan_attempt:
            self._next_orphan_attempt = now + shortest
            found = await orphans.collect(self._session)
            metrics.DELETED.labels(self._name, "orphans").inc(found.bytes)
            _log.info("collected orphaned objects", filesystem=self._name, objects=found.objects, bytes=found.bytes)
