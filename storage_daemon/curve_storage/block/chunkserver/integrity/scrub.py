"""Verify every chunk once per interval, within a bandwidth limit, and repair any corruption.

The scrub bypasses the page cache. It checks each block against its checksum, each chunk's header and checksum table
against the copy in memory, and each copyset's checkpoint file, `meta`, against its own checksum. Every chunk has a
fixed slot in the interval, based on the wall clock, so restarts neither postpone the scrub nor trigger it.

The same task promptly repairs, even if the scrub is disabled, what is already known to need it:

- *Bad* blocks, which are corrupt or absent on this replica.
- *Missing* chunks, which have no local file, usually because the disk was full. They get a file as soon as a
  preallocated one is free, and all its blocks then count as bad.
- *Damaged* chunks, whose repair has failed because the copyset has no other replica. They are checked again so that
  they are no longer reported once their blocks have been overwritten or deleted.

A chunk's *head* is its header and checksum table. An open chunk file is *dirty* if it has changes that the next
checkpoint must write. Its object is *stale* once the file has been closed or deleted, which any `await` allows.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.block.chunkserver.config import ScrubConfig
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.checked_read import read_checked
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.integrity.repair import MAX_FETCH_BLOCKS, Repairer
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DiskFailed, StoreReadOnly, Unavailable
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE

META = -1
"""The pseudo chunk ID that gives the check of a copyset's checkpoint file its place in the scrub schedule."""
_IDENTITY_GROUP = 0
"""The pseudo Raft group ID that gives the check of the disk's identity files its place in the schedule."""
_SLOTS = 1009
"""The number of time slots into which the scrub interval is divided. Each chunk is verified in one of them."""
_POLL_INTERVAL = 1.0
_RESTART_LOOKBACK = 3600.0
"""Seconds before startup for which the scrub catches up on the chunks that were due while the process was down."""
_CORRUPTION_HINT = "Monitor this disk, and replace it if this happens again"
# Seconds before the repair of a chunk is attempted again.
_REPAIR_RETRY_SECONDS = 60.0

log = logs.get("scrub")
_scrubbed = metrics.counter("curve_chunkserver_scrubbed_bytes", "Bytes read and verified by the scrub")
_chunks = metrics.counter("curve_chunkserver_scrubbed_chunks", "Chunks read and verified by the scrub")
_completed = metrics.gauge(
    "curve_scrub_last_completed_timestamp_seconds",
    "When the scrub last had verified every chunk that was due; 0 before that, or if it is disabled",
)
_corruption_found = metrics.counter(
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
        """Create the scrubber, which starts when `run` is awaited.

        `small_files` verifies the disk's identity files, rewrites corrupt ones and returns their names. It may raise
        OSError.
        """
        self._copysets = copysets
        self._repairer = repairer
        self._disk = disk
        self._config = config
        self._clock = clock
        self._sleep = sleep
        self._small_files = small_files
        # The monotonic time before which the repair of each (Raft group, chunk) is not attempted again.
        self._retry_at: dict[tuple[int, int], float] = {}
        # The slot from which the schedule starts. It lies in the past to cover the slots that passed while this process
        # was restarting, but by at most a twentieth of the interval, so that a restart repeats little work.
        self._started = self._slot(min(_RESTART_LOOKBACK, config.interval / 20))
        self._verified_slot: dict[int, int] = {}
        """For each Raft group, the last time slot whose chunks have been verified."""
        self._unfinished: dict[int, set[int]] = {}
        """For each Raft group, the chunks (or META) whose check has failed. They are tried again in every time slot."""
        self._error: Exception | None = None
        """The first error that the current round has passed over."""

    async def run(self) -> None:
        """Verify stored chunks against their checksums on schedule and repair any damage, until cancelled."""
        await repeat("scrub", self.scrub_due, interval=_POLL_INTERVAL, aligned=True, log=log)

    async def scrub_due(self) -> None:
        """Scrub the copysets that have chunks whose time has come, or that are known to have damage.

        An error with one chunk does not keep the others from being scrubbed. It is raised at the end of the round.
        """
        self._error = None
        try:
            slot = self._slot()
            if self._config.enabled and self._due(_IDENTITY_GROUP, [META], slot):
                self._check_small_files()
            self._verified_slot[_IDENTITY_GROUP] = slot
            suspect = self._copysets.groups_with_bad_blocks().union(self._repairer.unrepairable)
            for copyset in list(self._copysets.by_group.values()):
                if self._is_up_to_date(copyset, slot) and copyset.group not in suspect:
                    continue
                try:
                    await self.scrub_copyset(copyset)
                except Unavailable:
                    # The replica was removed in the meantime.
                    continue
            if self._config.enabled and not self._unfinished:
                _completed.set(self._clock.wall())
        except DiskFailed as error:
            # This stops the server, which must not acknowledge writes on a disk that has failed.
            self._disk.failed(error)
        self._prune_state()
        if self._error is not None:
            raise self._error

    def _is_up_to_date(self, copyset: Copyset, slot: int) -> bool:
        """Return whether a copyset has no missing chunks, and no chunks that may have become due in `slot`."""
        return not copyset.chunks.missing_chunks and (
            not self._config.enabled or self._verified_slot.get(copyset.group) == slot
        )

    def _prune_state(self) -> None:
        """Forget what concerns removed copysets, and the retry times that have passed."""
        alive = {_IDENTITY_GROUP, *self._copysets.by_group}
        for group in self._verified_slot.keys() - alive:
            del self._verified_slot[group]
        self._unfinished = {group: chunks for group, chunks in self._unfinished.items() if group in alive}
        unrepairable = self._repairer.unrepairable
        for group in [each for each, chunks in unrepairable.items() if each not in alive or not chunks]:
            del unrepairable[group]
        now = self._clock.monotonic()
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now and key[0] in alive}

    def _check_small_files(self) -> None:
        try:
            corrupt = self._small_files()
        except OSError as error:
            log.warning("cannot verify the disk's identity files; retrying in the next scrub", error=str(error))
            return
        for path in corrupt:
            _corruption_found.inc()
            log.error("found a corrupt identity file on the disk and rewrote it", path=path, hint=_CORRUPTION_HINT)

    async def scrub_copyset(self, copyset: Copyset) -> None:
        """Fetch a copyset's absent and corrupt data from its peers, then verify the chunks whose scrub is due.

        Raises:
            DiskFailed: The disk returned an error.
            Unavailable: The replica was removed.
        """
        await self._repair_known_damage(copyset)
        slot = self._slot()
        if not self._config.enabled or self._verified_slot.get(copyset.group) == slot:
            return
        due = self._due(copyset.group, [META, *copyset.chunks.with_files()], slot)
        for chunk in sorted(self._unfinished.pop(copyset.group, set()).union(due)):
            if not await self._try_to_scrub(copyset, chunk):
                self._unfinished.setdefault(copyset.group, set()).add(chunk)
        self._verified_slot[copyset.group] = slot
        # Yield to the event loop, because a disk has many chunks to check.
        await asyncio.sleep(0)

    async def _try_to_scrub(self, copyset: Copyset, chunk_id: int) -> bool:
        """Scrub a chunk or META, and return whether that succeeded. Errors are as for `scrub_copyset`."""
        try:
            await (self._scrub_meta(copyset) if chunk_id == META else self.scrub_chunk(copyset, chunk_id))
        except StoreReadOnly:
            # There is no space to rewrite a corrupt `meta` file.
            return False
        except DiskFailed, Unavailable:
            raise
        except Exception as error:
            self._error = self._error or error
            return False
        return True

    async def _repair_known_damage(self, copyset: Copyset) -> None:
        now = self._clock.monotonic()
        chunks = copyset.chunks
        damaged = self._repairer.unrepairable.get(copyset.group, {})
        for chunk_id in [*chunks.with_bad_blocks(), *damaged, *sorted(chunks.missing_chunks)]:
            if chunk_id in chunks.missing_chunks and not chunks.materialize(chunk_id):
                # There is no file for this missing chunk, and so none for the remaining ones.
                break
            if now < self._retry_at.get((copyset.group, chunk_id), 0.0):
                continue
            self._retry_at[copyset.group, chunk_id] = now + _REPAIR_RETRY_SECONDS
            # A repair that fails again sets `is_confirmed`. If none does, the blocks were overwritten or deleted.
            if chunk_id in damaged:
                damaged[chunk_id].is_confirmed = False
            is_scrubbed = await self._try_to_scrub(copyset, chunk_id)
            if is_scrubbed and chunk_id in damaged and not damaged[chunk_id].is_confirmed:
                del damaged[chunk_id]

    def _slot(self, ago: float = 0.0) -> int:
        """Return the number of the slot in the scrub's schedule that was current `ago` seconds ago."""
        return int((self._clock.wall() - ago) * _SLOTS // self._config.interval)

    def _due(self, group: int, chunks: Sequence[int], slot: int) -> list[int]:
        """Return the chunks that are due for verification, because their time slot has passed since the last scrub.

        `slot` is the current time slot. If the clock has been set back, the last scrub is treated as having happened
        now.
        """
        since = min(self._verified_slot.get(group, self._started), slot)
        due = []
        for chunk in chunks:
            # The multipliers are arbitrary, and scatter consecutive IDs over the slots.
            chunk_slot = (group * 31 + chunk) * 389 % _SLOTS
            # Slot numbers keep growing, so a `chunk_slot` of 5 is due in the slots 5, 1014, 2023 and so on. Each side
            # counts how many of those have been reached.
            if (slot - chunk_slot) // _SLOTS > (since - chunk_slot) // _SLOTS:
                due.append(chunk)
        return due

    async def scrub_chunk(self, copyset: Copyset, chunk_id: int) -> None:
        """Verify and repair one chunk, and log what cannot be repaired. Errors are as for `scrub_copyset`."""
        was_open = copyset.chunks.is_open(chunk_id)
        await copyset.open_chunk(chunk_id)
        chunk = copyset.chunks.get(chunk_id)
        if chunk is None:
            return
        chunk.drop_page_cache()
        await self._scrub_head(copyset, chunk)
        spans = chunk.written_runs(MAX_FETCH_BLOCKS)
        if chunk.bad:
            await self._repair(copyset, chunk_id, sorted(chunk.bad))
        for first, count in spans:
            started = self._clock.monotonic()
            await copyset.open_chunk(chunk_id)
            chunk = copyset.chunks.get(chunk_id)
            if chunk is None:
                return
            length = count * BLOCK_SIZE
            data, bad = await read_checked(copyset.context.threads, chunk, first * BLOCK_SIZE, length)
            # `data` is None if the read was interrupted.
            if data is not None and bad:
                await self._repair(copyset, chunk_id, bad)
            _scrubbed.inc(length)
            note_progress()
            await self._sleep(max(0.0, started + length / self._config.bandwidth - self._clock.monotonic()))
        _chunks.inc()
        note_progress()
        if not was_open and chunk is not None and not chunk.dirty and not chunk.stale:
            # Only the scrub has used this chunk, so it should not stay in the page cache.
            chunk.drop_page_cache()

    async def _scrub_head(self, copyset: Copyset, chunk: ChunkFile) -> None:
        """Check a chunk's header and checksum table on disk, and schedule a rewrite if they are corrupt.

        Otherwise, corruption in a chunk that is never modified would go unnoticed until it is next opened.

        A checkpoint writes only dirty chunks, and only the changed parts of their heads. `mark_head_changed` makes it
        write the whole head, which is enough for a dirty chunk. `mark_dirty` does that and also makes the chunk dirty.
        """
        if chunk.stale:
            return
        if chunk.dirty:
            # The copy on disk is outdated, so it cannot be compared. Have the next checkpoint replace all of it.
            chunk.mark_head_changed()
            return
        loop = asyncio.get_running_loop()
        version = chunk.version
        differs = await loop.run_in_executor(copyset.context.io, chunk.head_on_disk_differs)
        if not differs or chunk.stale:
            return
        is_explained_by_a_write = chunk.dirty or chunk.version != version
        # The head may be corrupt even then, so it is rewritten in any case.
        copyset.chunks.mark_dirty(chunk)
        if not is_explained_by_a_write:
            _corruption_found.inc()
            log.error(
                "found a corrupt chunk header or checksum table; the next checkpoint rewrites it",
                group=copyset.group, chunk=chunk.id, path=str(chunk.path), hint=_CORRUPTION_HINT,
            )  # fmt: skip

    async def _scrub_meta(self, copyset: Copyset) -> None:
        if await copyset.repair_meta():
            _corruption_found.inc()
            log.error(
                "found a corrupt checkpoint file of a replica and rewrote it",
                group=copyset.group, path=str(copyset.path), hint=_CORRUPTION_HINT,
            )  # fmt: skip

    async def _repair(self, copyset: Copyset, chunk: int, blocks: list[int]) -> None:
        _corruption_found.inc(len(blocks))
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
