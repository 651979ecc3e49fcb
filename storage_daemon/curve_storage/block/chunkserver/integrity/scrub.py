"""Verify every chunk once per interval, within a bandwidth limit, and repair any corruption.

The scrub bypasses the page cache. It checks each block against its checksum, each chunk's header and checksum table
against the copy in memory, and each copyset's `meta` file against its own checksum. Every chunk has a fixed slot in the
interval, based on the wall clock, so restarts neither postpone the scrub nor trigger it.

The same task creates files for missing chunks as soon as the pool has any, and promptly repairs blocks that are known
to be bad.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from curve_storage.block.chunkserver.config import ScrubConfig
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.integrity.repair import LONGEST, Repairer
from curve_storage.block.chunkserver.integrity.verified_read import read_checked
from curve_storage.clock import Clock, to_next
from curve_storage.errors import CurveError, DiskFailed, StoreReadOnly, Unavailable
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE

META = -1
"""The pseudo chunk ID under which a copyset's `meta` file is scheduled."""
_MOMENTS = 1009
"""The number of slots into which the interval is divided."""
_IDLE = 1.0
_RESTART = 3600.0
"""How many seconds before startup the scrub looks back for slots that were missed during a restart."""
_WATCH = "Monitor this disk, and replace it if this happens again"
# Seconds before the repair of a chunk is attempted again.
_RETRY = 60.0

log = logs.get("scrub")
_scrubbed = metrics.counter("curve_chunkserver_scrubbed_bytes", "Bytes read and verified by the scrub")
_chunks = metrics.counter("curve_chunkserver_scrubbed_chunks", "Chunks read and verified by the scrub")
_found = metrics.counter(
    "curve_chunkserver_scrub_damage",
    "Corruption found by the scrub: bad blocks, chunk headers, checksum tables and metadata files",
)


class Scrubber:
    """The background task that verifies and repairs the data on one disk."""

    def __init__(
        self,
        copysets: BlockCopysets,
        repairer: Repairer,
        disk: DiskMonitor,
        config: ScrubConfig,
        clock: Clock,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        small_files: Callable[[], list[str]] = list,
    ) -> None:
        """Create the scrubber.

        `small_files` verifies the disk's other files, rewrites corrupt ones and returns their names. It may raise
        OSError.
        """
        self._copysets = copysets
        self._repairer = repairer
        self._disk = disk
        self._config = config
        self._clock = clock
        self._sleep = sleep
        self._small_files = small_files
        self._retry_at: dict[tuple[int, int], float] = {}
        # Also cover the slots that passed while this process was restarting.
        self._started = self._slot(min(_RESTART, config.interval / 20))
        self._passed: dict[int, int] = {}
        """For each Raft group, the slot up to which it has been verified. Group 0 stands for the disk's own files."""
        self._unsaved: set[int] = set()
        """The Raft groups whose corrupt `meta` file could not be rewritten for lack of space."""

    async def run(self) -> None:
        """Scrub until cancelled."""
        while True:
            try:
                slot = self._slot()
                if self._config.enabled and self._due(0, [META], slot):
                    self._check_small_files()
                self._passed[0] = slot
                suspect = self._copysets.suspect()
                for copyset in list(self._copysets.by_group.values()):
                    if self._nothing_for(copyset, slot) and copyset.group not in suspect:
                        continue
                    try:
                        await self.copyset(copyset)
                    except Unavailable:
                        # The replica was removed in the meantime.
                        continue
            except DiskFailed as error:
                self._disk.failed(error)
            self._forget_removed()
            await self._sleep(to_next(_IDLE, self._clock.monotonic()))

    def _nothing_for(self, copyset: Copyset, slot: int) -> bool:
        return not copyset.chunks.hollow and (not self._config.enabled or self._passed.get(copyset.group) == slot)

    def _forget_removed(self) -> None:
        alive = {0, *self._copysets.by_group}
        for group in self._passed.keys() - alive:
            del self._passed[group]
        self._unsaved &= alive
        now = self._clock.monotonic()
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now and key[0] in alive}

    def _check_small_files(self) -> None:
        try:
            rotten = self._small_files()
        except OSError as error:
            log.warning("cannot verify the disk's identity files; retrying in the next scrub", error=str(error))
            return
        for path in rotten:
            _found.inc()
            log.error("found a corrupt identity file on the disk and rewrote it", path=path, hint=_WATCH)

    async def copyset(self, copyset: Copyset) -> None:
        """Repair a copyset's missing and bad chunks, then verify the chunks that are due.

        Raises:
            DiskFailed: The disk returned an error.
            Unavailable: The replica was removed.
        """
        now = self._clock.monotonic()
        for number in [*copyset.chunks.suspect(), *sorted(copyset.chunks.hollow)]:
            if number in copyset.chunks.hollow and not copyset.chunks.materialize(number):
                # There is no space for the remaining chunks either, and checking is expensive.
                break
            if now >= self._retry_at.get((copyset.group, number), 0.0):
                self._retry_at[copyset.group, number] = now + _RETRY
                await self.chunk(copyset, number)
        slot = self._slot()
        if not self._config.enabled or self._passed.get(copyset.group) == slot:
            return
        if copyset.group in self._unsaved or self._due(copyset.group, [META], slot):
            await self._meta(copyset)
        for chunk in self._due(copyset.group, copyset.chunks.with_files(), slot):
            await self.chunk(copyset, chunk)
        self._passed[copyset.group] = slot
        # Yield to the event loop, because a disk has many chunks to check.
        await asyncio.sleep(0)

    def _slot(self, ago: float = 0.0) -> int:
        """Return the number of the time slot `ago` seconds before now."""
        return int((self._clock.wall() - ago) * _MOMENTS // self._config.interval)

    def _due(self, group: int, chunks: Sequence[int], slot: int) -> list[int]:
        """Return the chunks whose slot has passed since the group was last scrubbed.

        If the clock has been set back, the last scrub is treated as having happened now.
        """
        since = min(self._passed.get(group, self._started), slot)
        found = []
        for chunk in chunks:
            moment = (group * 31 + chunk) * 389 % _MOMENTS
            if (slot - moment) // _MOMENTS > (since - moment) // _MOMENTS:
                found.append(chunk)
        return found

    async def chunk(self, copyset: Copyset, number: int) -> None:
        """Verify and repair one chunk, and log what cannot be repaired. Errors are as for `scrub_copyset`."""
        cold = not copyset.chunks.is_open(number)
        chunk = copyset.chunks.get(number)
        if chunk is None:
            return
        chunk.forget_cached()
        await self._head(copyset, chunk)
        spans = chunk.written_runs(LONGEST)
        if chunk.bad:
            await self._repair(copyset, number, sorted(chunk.bad))
        for first, count in spans:
            started = self._clock.monotonic()
            chunk = copyset.chunks.get(number)
            if chunk is None:
                return
            length = count * BLOCK_SIZE
            data, bad = await read_checked(copyset, chunk, first * BLOCK_SIZE, length)
            if data is not None and bad:
                await self._repair(copyset, number, bad)
            _scrubbed.inc(length)
            await self._sleep(max(0.0, started + length / self._config.bandwidth - self._clock.monotonic()))
        _chunks.inc()
        if cold and chunk is not None and not chunk.dirty and not chunk.stale:
            # Only the scrub has used this chunk, so it should not stay in the page cache.
            chunk.forget_cached()

    async def _head(self, copyset: Copyset, chunk: ChunkFile) -> None:
        """Check a chunk's header and checksum table on disk, and schedule a rewrite if they are corrupt.

        Otherwise, corruption in a chunk that is never modified would go unnoticed until it is next opened.
        """
        if chunk.dirty or chunk.stale:
            # The next checkpoint rewrites both anyway.
            return
        loop = asyncio.get_running_loop()
        differs = await loop.run_in_executor(copyset.around.io, chunk.head_on_disk_differs)
        # Check again, because a checkpoint may have raced with the read in the thread.
        if differs and not chunk.dirty and not chunk.stale and chunk.head_on_disk_differs():
            copyset.chunks.changed(chunk)
            _found.inc()
            log.error(
                "found a corrupt chunk header or checksum table; the next checkpoint rewrites it",
                group=copyset.group, chunk=chunk.id, path=str(chunk.path), hint=_WATCH,
            )  # fmt: skip

    async def _meta(self, copyset: Copyset) -> None:
        self._unsaved.discard(copyset.group)
        try:
            if await copyset.renew_meta():
                _found.inc()
                log.error(
                    "found a corrupt checkpoint file of a replica and rewrote it",
                    group=copyset.group, path=str(copyset.path), hint=_WATCH,
                )  # fmt: skip
        except StoreReadOnly:
            self._unsaved.add(copyset.group)

    async def _repair(self, copyset: Copyset, chunk: int, blocks: list[int]) -> None:
        _found.inc(len(blocks))
        try:
            await self._repairer.repair(copyset, chunk, blocks)
        except DiskFailed:
            raise
        except CurveError as error:
            log.error(
                "failed to repair bad blocks found by the scrub",
                group=copyset.group,
                chunk=chunk,
                blocks=blocks[:8],
                error=str(error),
            )
