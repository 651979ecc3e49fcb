"""Drain the deferred writes of copysets whose disk was full.

A *deferred write* is a committed write that a replica keeps in memory, because its disk has no space for it.

Every second, the drainer retries the deferred writes. If there is still no space, it checks whether all other replicas
hold the data, and drops the local copy if they do. A disk that is fuller than its peers thus keeps running without the
contents of some chunks. If all disks are full, no replica can prove that it holds the data, and the copyset waits.
The dropped blocks are marked as bad on this replica, and are fetched from the others once there is space.

A full disk that was offline may have to catch up on gigabytes. To bound the memory that this takes, copysets pause
applying entries after `DEFER_BUDGET` more bytes have been deferred. They resume after the next pass, whatever its
result, because the next command may be the one that frees space. A pass can be slow if a peer does not respond, so they
also resume periodically during a pass.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.aio.tasks import gather_all
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.telemetry import logs
from curve_storage.units import MiB

_INTERVAL = 1.0
_MAX_PAUSE_SECONDS = 5.0
"""The maximum seconds for which a copyset stops applying entries because too many writes wait for disk space."""
_MAX_CONCURRENT_CHUNKS = 8
DEFER_BUDGET: Final = 64 * MiB
"""How many more bytes of writes may accumulate in memory on a full disk before copysets pause applying entries."""

log = logs.get("deferred_drain")


class DeferredWriteDrainer:
    """The background task that clears committed writes which wait in memory because the disk was full.

    It writes them once there is space, or discards them if all other replicas hold the data.
    """

    def __init__(
        self,
        copysets: BlockCopysets,
        repairer: Repairer,
        disk: DiskMonitor,
        clock: Clock,
        pause: Callable[[int, bool], None] = lambda _group, _paused: None,
    ) -> None:
        """Create the drainer. `pause(group, paused)` stops or resumes the applying of a Raft group's entries."""
        self._copysets = copysets
        self._repairer = repairer
        self._disk = disk
        self._clock = clock
        self._pause = pause
        self._paused: set[int] = set()
        self._pause_threshold = DEFER_BUDGET
        # The groups that still had deferred writes after the last pass, so that only changes are logged.
        self._waiting: set[int] = set()

    def on_deferred(self, copyset: Copyset) -> None:
        """Pause applying a copyset's entries if too many bytes of writes now wait in memory for disk space."""
        if (
            copyset.group not in self._paused
            and _deferred_bytes(copyset.context.with_deferred_writes) > self._pause_threshold
        ):
            self._paused.add(copyset.group)
            self._pause(copyset.group, True)

    def resume_all(self) -> None:
        """Let paused copysets apply entries again, until DEFER_BUDGET more bytes of writes wait for disk space."""
        self._pause_threshold = DEFER_BUDGET + _deferred_bytes(
            copyset for copyset in self._copysets.by_group.values() if copyset.has_deferred_writes
        )
        paused = self._paused
        self._paused = set()
        for group in sorted(paused):
            self._pause(group, False)

    async def run(self) -> None:
        """Retry the writes that wait for disk space every second, until cancelled."""
        await repeat("deferred writes", self.drain_and_resume, interval=_INTERVAL, aligned=True, log=log)

    async def drain_and_resume(self) -> None:
        """Call `drain_all`, and resume the paused Raft groups at intervals meanwhile and when it has ended."""
        drain = asyncio.ensure_future(self.drain_all())
        try:
            while not drain.done():
                await asyncio.wait([drain], timeout=_MAX_PAUSE_SECONDS)
                self.resume_all()
            drain.result()
        finally:
            drain.cancel()

    async def drain_all(self) -> None:
        """Write out or discard, in every copyset, the committed writes that wait in memory for disk space."""
        waiting = [copyset for copyset in self._copysets.by_group.values() if copyset.has_deferred_writes]
        for copyset in waiting:
            try:
                await self.drain_copyset(copyset)
            except DiskFailed as error:
                self._disk.failed(error)
            except CurveError:
                # The replica was removed in the meantime.
                continue
        self._report({copyset.group for copyset in waiting if copyset.has_deferred_writes})

    async def drain_copyset(self, copyset: Copyset) -> None:
        """Write out a copyset's writes that wait for disk space, and discard the rest if all other replicas hold them.

        Raises:
            DiskFailed: The disk returned an error.
            Unavailable: The replica was removed.
        """
        if copyset.retry_deferred():
            return
        chunks = copyset.deferred.chunks()
        for start in range(0, len(chunks), _MAX_CONCURRENT_CHUNKS):
            batch = chunks[start : start + _MAX_CONCURRENT_CHUNKS]
            await gather_all([self._drop_if_held_by_peers(copyset, chunk) for chunk in batch])
            note_progress()

    async def _drop_if_held_by_peers(self, copyset: Copyset, chunk: int) -> None:
        """Discard a chunk's writes that wait for disk space, if all other replicas prove that they hold the data."""
        changes = copyset.deferred.changes_of(chunk)
        applied = copyset.applied
        blocks = {block for change in changes for block in change.blocks}
        if changes and await self._repairer.peers_hold(copyset, chunk, blocks, applied):
            await copyset.open_chunk(chunk)
            copyset.drop_deferred(chunk, changes, applied)

    def _report(self, waiting: set[int]) -> None:
        """Log the copysets that have started or stopped waiting for space, and update the disk's state."""
        for group in waiting - self._waiting:
            log.warning(
                "acknowledged writes are waiting for space on this disk; no data was lost", group=group,
                hint="Delete volumes, add chunkservers, or enlarge chunk_files.size",
            )  # fmt: skip
        for group in self._waiting - waiting:
            log.info("acknowledged writes are no longer waiting for space", group=group)
        self._waiting = waiting
        self._disk.copysets_with_deferred_writes = len(waiting)


def _deferred_bytes(copysets: Iterable[Copyset]) -> int:
    return sum([copyset.deferred.size for copyset in copysets])
