"""Free the space of one partition's deleted data. `maintainer` calls each task periodically.

- *Garbage* is the deleted files and the objects of removed slices. It is normally deleted after a retention period, and
  slowly (*paced*), in favor of applications.
- Entries of the *trash* are purged when they expire, or earlier if space is short.
- An *orphan* is an object that was uploaded, but can no longer be *committed*, that is, made part of a file. Each mount
  and each worker has a *session* with the metaservers, and can commit its uploads only while that lasts.

A quota directory is *urgent* if its writes will soon have to wait until its overwritten and deleted data is freed.
It is `throttled` once they do wait.

In a *rescue*, a copyset that has lost its majority continues from one replica, which may lack the last changes. Data
that looks deleted may then still be needed. The *gate* therefore blocks deletions, by raising DeletionPausedError,
until an administrator has *accepted* the rescue.
"""

import asyncio
from typing import Final

from curve_storage.aio.repeat import note_progress
from curve_storage.client.cluster import Cluster
from curve_storage.fs.maintenance import garbage, orphans
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.deletion_gate import DeletionGate, bypass_if
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata.ops.store_space import AMPLE_FREE_BYTES
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.space import SpaceReply
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from curve_storage.fs.worker import metrics
from curve_storage.fs.worker.chunk_scanner import ChunkScanner
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.telemetry import logs

URGENT_INTERVAL: Final = 0.2
"""Seconds between attempts to free space in a quota directory whose writes are about to wait for it."""
_MIN_ORPHAN_INTERVAL: Final = 3600.0
"""Seconds between collections of orphaned objects while they fail, or while the store is nearly full."""

_log = logs.get("fs-worker")


class Reclaimer:
    """Collects the garbage, the expired trash and the orphans of the partition that has the inode `partition_ino`.

    `scanner` knows which quota directories are urgent. The tasks raise CurveError or DeletionPausedError.
    """

    def __init__(
        self,
        cluster: Cluster,
        session: MaintenanceSession,
        config: WorkerConfig,
        compactor: Compactor,
        gate: DeletionGate,
        scanner: ChunkScanner,
        partition_ino: int,
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._name = session.filesystem.name
        self._config = config
        self._compactor = compactor
        self._gate = gate
        self._scanner = scanner
        self._partition_ino = partition_ino
        self._space = SpaceReply()
        # The urgent quota directories that have deleted files, whose space their writes may be waiting for.
        self._awaiting_deletion: list[int] = []
        self._next_orphan_attempt = float("-inf")

    def update_space(self, space: SpaceReply) -> None:
        """Record the partition's latest space usage, from which the tasks decide what is due."""
        self._space = space
        self._awaiting_deletion = garbage.find_waiting(space)

    async def collect_garbage(self) -> None:
        """Collect batches until none is due (`deleted` is None).

        While a directory is urgent, keep polling instead, so that what its compaction frees is deleted at once.
        """
        while True:
            with bypass_if(self._is_out_of_space()):
                deleted = await garbage.collect_batch(
                    self._session,
                    self._partition_ino,
                    early=self._should_collect_early(),
                    waiting=self._awaiting_deletion,
                    is_paced=self._is_deletion_paced,
                )
            note_progress()
            if deleted is not None:
                metrics.DELETED.labels(self._name, "garbage").inc(deleted)
            elif self._scanner.urgent:
                await asyncio.sleep(URGENT_INTERVAL)
            else:
                return

    def _should_collect_early(self) -> bool:
        """Return whether space is so short that garbage is deleted before its retention period has passed.

        That has a price: readers that have cached old slices must retry, and an export of the metadata (a *dump*)
        becomes unusable. A large store that is nearly full but still has gigabytes free therefore does not count.
        """
        return self._is_store_short() or bool(self._scanner.urgent)

    def _is_store_short(self) -> bool:
        return self._space.nearly_full and (self._space.free or 0) < AMPLE_FREE_BYTES

    def _is_out_of_space(self) -> bool:
        """Return whether writes stop unless something is deleted.

        Garbage is then deleted even while the gate is closed. No file refers to garbage, and a change that the rescue
        has lost cannot have added a reference. The price is thus only that of `_should_collect_early`.
        """
        return self._is_store_short() or any(each.throttled for each in self._space.directories)

    def _is_deletion_paced(self) -> bool:
        """Return whether to slow down deletion, which requires a store that reports ample free space.

        S3 reports no free space, and is never slowed down because it handles large requests well.
        """
        return self._space.free is not None and not (self._space.nearly_full or self._scanner.urgent)

    async def expire_trash(self) -> None:
        while self._space.trash_due:
            # The trash never bypasses the gate, even if the store is full, because a rescue may have lost the recovery
            # of a file from the trash. `history` is a number that each rescue changes.
            command = ExpireTrash(history=await self._gate.check())
            reply = await self._session.metadata.execute(self._partition_ino, command)
            if not reply.purged:
                return
            metrics.PURGED.labels(self._name, "space" if reply.early else "expired").inc(reply.purged)
            note_progress()
            if reply.early:
                _log.warning("purged trash entries early to free space", filesystem=self._name, entries=reply.purged)

    async def collect_orphans(self) -> None:
        """Give up the uploads that will never be committed, and delete all orphans if that is due."""
        # Reporting the oldest object that this worker may still commit turns its earlier, failed uploads into orphans.
        await self._compactor.report_progress(self._partition_ino)
        # Ending the sessions of crashed workers does the same for their uploads.
        await orphans.end_abandoned_sessions(self._cluster, self._session, [self._partition_ino])
        # One collection covers all partitions, so only partition 0 runs it. An interval of 0 turns it off.
        interval = self._config.orphan_interval_seconds
        if self._partition_ino != ROOT_INO or not interval:
            return
        short_interval = min(interval, _MIN_ORPHAN_INTERVAL)
        # The partition stores when the last collection finished, so the schedule survives a restart of the worker.
        seconds_since_last = self._space.orphan_scan_age_ms / 1000
        is_due = seconds_since_last >= (short_interval if self._space.nearly_full else interval)
        # A failed collection stays due, so the attempts are limited separately.
        now = self._cluster.clock.monotonic()
        if is_due and now >= self._next_orphan_attempt:
            # The scan is expensive, and would be in vain while nothing may be deleted.
            await self._gate.check()
            self._next_orphan_attempt = now + short_interval
            found = await orphans.collect(self._session)
            metrics.DELETED.labels(self._name, "orphans").inc(found.bytes)
            _log.info("collected orphaned objects", filesystem=self._name, objects=found.objects, bytes=found.bytes)
