"""Replicas with deferred data: space is looked for every second, and failing that, other replicas that have the data.

One disk that is fuller than the others then goes on without the content of some chunks, as with `hollow` ones. When all
are full nobody can show anything, and the copyset waits.

A full disk that was away catches up with gigabytes that the others have long had. So that these do not gather in
memory, copysets apply nothing more after `STEP` bytes until the next look; and then, whatever came of it, as many
again: the next command may be the one that frees space. A look at many chunks takes long while another replica does not
answer: then copysets go on in the middle of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.clock import Clock, to_next
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.telemetry import logs
from curve_storage.units import MiB

_INTERVAL = 1.0
_LONGEST = 5.0
"""Seconds that a copyset applies nothing."""
_AT_ONCE = 8
STEP: Final = 64 * MiB
"""Bytes of all copysets together."""

log = logs.get("relief")


class Relief:
    def __init__(
        self,
        copysets: BlockCopysets,
        repairer: Repairer,
        disk: DiskMonitor,
        clock: Clock,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        pause: Callable[[int, bool], None] = lambda _group, _paused: None,
    ) -> None:
        """pause: keeps a group from applying anything, or lets it go on."""
        self._copysets = copysets
        self._repairer = repairer
        self._disk = disk
        self._clock = clock
        self._sleep = sleep
        self._pause = pause
        self._paused: set[int] = set()
        self._most = STEP
        self._waiting: set[int] = set()

    def deferring(self, copyset: Copyset) -> None:
        """Called with each change for which there is no space."""
        if copyset.group not in self._paused and _held(copyset.around.crowded) > self._most:
            self._paused.add(copyset.group)
            self._pause(copyset.group, True)

    def go_on(self) -> None:
        """After each look."""
        self._most = STEP + _held(copyset for copyset in self._copysets.by_group.values() if copyset.crowded)
        paused, self._paused = self._paused, set()
        for group in sorted(paused):
            self._pause(group, False)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            look = asyncio.ensure_future(self.look())
            try:
                while not look.done():
                    await asyncio.wait([look], timeout=_LONGEST)
                    self.go_on()
                look.result()
            finally:
                look.cancel()
            await self._sleep(to_next(_INTERVAL, self._clock.monotonic()))

    async def look(self) -> None:
        """At all copysets once."""
        crowded = [copyset for copyset in self._copysets.by_group.values() if copyset.crowded]
        for copyset in crowded:
            try:
                await self.copyset(copyset)
            except DiskFailed as error:
                self._disk.failed(error)
            except CurveError:
                continue  # removed meanwhile
        self._tell({copyset.group for copyset in crowded if copyset.crowded})

    async def copyset(self, copyset: Copyset) -> None:
        """Raises DiskFailed, Unavailable (removed)."""
        if copyset.retry():
            return
        chunks, renewals = copyset.deferred.chunks(), copyset.chunks.renewals
        for start in range(0, len(chunks), _AT_ONCE):
            await asyncio.gather(*[self._leave(copyset, chunk, renewals) for chunk in chunks[start : start + _AT_ONCE]])

    async def _leave(self, copyset: Copyset, chunk: int, renewals: int) -> None:
        """renewals: as of `retry`. A file that a copy has brought since does not know which blocks are out of date."""
        changes, applied = copyset.deferred.of(chunk), copyset.applied
        blocks = {block for change in changes for block in change.blocks}
        shown = bool(changes) and await self._repairer.others_have(copyset, chunk, blocks, applied)
        if shown and copyset.chunks.renewals == renewals:
            copyset.forgo(chunk, changes, applied)

    def _tell(self, waiting: set[int]) -> None:
        for group in waiting - self._waiting:
            log.warning(
                "acknowledged writes wait for space on this disk; they are kept", group=group,
                todo="Delete volumes, add chunkservers, or enlarge pool.size",
            )  # fmt: skip
        for group in self._waiting - waiting:
            log.info("the writes that waited for space have their place", group=group)
        self._waiting = waiting
        self._disk.crowded = len(waiting)


def _held(crowded: Iterable[Copyset]) -> int:
    return sum([copyset.deferred.size for copyset in crowded])
