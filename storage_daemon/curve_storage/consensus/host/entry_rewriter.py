"""Rewrite the entries that a Raft group still needs at the end of the write-ahead log (WAL), to free old segments.

The `Relocator` decides when. This module reads the entries, obtains space, and waits for the disk. The group keeps
running meanwhile, so after every `await` its entries may have been discarded by a checkpoint, replaced by a new leader
or by a snapshot (`installing`), or its replica may have been found damaged (`raft` is None).

A group's log holds the entries after `base_index`, and still needs those after `releasable()`. The WAL's `pool` holds
its segment files: `limit` is how many it may have, `files` how many exist, and `free` how many are ready for use.
"""

import asyncio
import contextlib
from typing import Final

from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.wal.appender import CopyProgress
from curve_storage.errors import Corruption
from curve_storage.telemetry import logs
from curve_storage.units import MiB

log = logs.get("consensus.relocation")
_MAX_STEP_BYTES: Final = MiB
"""Maximum bytes to read on the event loop, or to copy in one step of a multi-batch relocation."""
_UNLIMITED_BYTES: Final = 1 << 62
_MAX_ATTEMPTS: Final = 5
_RETRY_DELAY_SECONDS: Final = 0.01


class EntryRewriter:
    """Rewrites a group's entries, either in one batch or in many steps."""

    def __init__(self, host: RaftHostContext, segments: SegmentPreallocator) -> None:
        self._host = host
        self._segments = segments

    async def copy_in_steps(self, group: Group) -> None:
        """Copy the entries that a group still needs to the end of the WAL, in batches between other writes.

        Raises:
            Corruption: An entry is unreadable.
            DiskFailed, NoSpace: No segment can be created for the copies.
        """
        # This resumes an earlier copy that ran out of space. None means that the group is gone or being relocated.
        copying = self._host.engine.log.begin_copying(group.log)
        if copying is not None and await self._copy_entries(group, copying):
            await self._replace_originals(group, copying)

    async def _copy_entries(self, group: Group, copying: CopyProgress) -> bool:
        """Copy the entries from `copying.next` to the last one. Return False if the copy has become obsolete."""
        wal = self._host.engine.log
        last = group.log.last_index
        # Entries can be read back only after they have been written.
        await self._wait_durable()
        while copying.next <= last:
            # The WAL sets `cancelled` when it discards or replaces the entries.
            if copying.cancelled or group.raft is None or group.installing:
                return False
            try:
                reader = group.log.reader(copying.next, last, _MAX_STEP_BYTES)
                entries = await self._host.in_background(reader)
            except Corruption:
                if copying.cancelled:
                    return False
                raise
            while entries:
                if copying.cancelled:
                    return False
                copied_count = wal.copy(copying, entries)
                entries = entries[copied_count:]
                if entries:
                    await self.ensure_free_segment()
            await self._wait_durable()
        return True

    async def _replace_originals(self, group: Group, copying: CopyProgress) -> None:
        """Write the record that makes the copies replace the originals, unless nothing was copied."""
        # The loop repeats only if the record needs another segment.
        while copying.moves and not copying.cancelled:
            if self._host.engine.log.end_copying(copying):
                await self._wait_durable()
                log.info(
                    "relocated the entries of a stalled Raft group so that old write-ahead log segments can be "
                    "reclaimed",
                    group=group.id,
                    copied=len(copying.moves),
                )
                return
            await self.ensure_free_segment()

    async def _wait_durable(self) -> None:
        """Wait until everything appended to the WAL so far is durable."""
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._host.engine.log.call_when_durable(lambda: None if written.done() else written.set_result(None))
        self._host.schedule()
        await written

    async def ensure_free_segment(self) -> None:
        """Obtain a free WAL segment for relocated entries, beyond the WAL's size limit if necessary.

        In that case other appends are suspended, because they would use up the segment. This may also return without a
        free segment, so a caller that still lacks space calls it again.
        """
        pool = self._host.engine.log.pool
        if pool.free:
            return
        # A released file is being erased and will soon be free, so no new one is needed.
        if self._segments.recycling:
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
            return
        full = pool.files >= pool.limit
        if full:
            self._host.engine.log.suspend_appends()
        await self._host.in_background(lambda: pool.prepare(beyond_limit=full))

    async def rewrite_in_one_batch(self, group: Group) -> bool:
        """Move a group's old entries to the end of the WAL in one batch, with retries. Return whether that succeeded.

        Raises Corruption if an entry is unreadable.
        """
        for _ in range(_MAX_ATTEMPTS):
            if await self._try_one_batch(group):
                log.debug(
                    "relocated the entries of a slow Raft group so that old write-ahead log segments can be reclaimed",
                    group=group.id,
                )
                return True
        return False

    async def _try_one_batch(self, group: Group) -> bool:
        """Try once to move a group's old entries to the end of the WAL in one batch. Return whether that succeeded.

        Raises Corruption if an entry is unreadable.
        """
        host = self._host
        # The batch replaces the group's log from `first` on, so it must contain all entries up to the last one, and
        # they must be durable. Read a large amount in the background first, then check what has changed in the
        # meantime.
        entries: list[LogEntry] = []
        first = group.log.releasable() + 1
        if group.log.needed_bytes() > _MAX_STEP_BYTES:
            # The entries may have been discarded in the meantime. If they are really damaged, the read below raises.
            with contextlib.suppress(Corruption):
                entries = await host.in_background(group.log.reader(first, group.log.last_index))
        raft = group.raft
        if raft is None or group.installing or host.engine.groups.get(group.id) is not group:
            return False
        # Wait until the newest entries are on disk, but only if a write is really outstanding. While the WAL is full,
        # Raft may not have been told that they are, and waiting for `persisted_index` alone would never end.
        is_write_outstanding = host.syncing or host.engine.log.unwritten
        if raft.persisted_index < group.log.last_index and is_write_outstanding:
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
            return False
        if first <= group.log.base_index:
            # A checkpoint has completed, and the entries have been discarded.
            return False
        # Read the rest without awaiting, so that the entries still end at the group's last index.
        first += len(entries)
        if first <= group.log.last_index:
            entries += group.log.read(first, group.log.last_index, _UNLIMITED_BYTES)
        # A new leader may have replaced the entries that were read in the background. `relocate` compares their terms
        # with the log, and then returns False, as it does without space.
        return bool(entries) and host.engine.log.relocate(group.log, entries)
