"""Reads, writes and locks through one handle of a file that all mounts use."""

import errno
import fcntl
import itertools
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from tests.simulation.fs.contents import PLACES, Change, Facts, Hold, Observation, SharedFile, marked, marks
from tests.simulation.fs.history import Call
from tests.simulation.fs.kernel import PAGE, Handle

if TYPE_CHECKING:
    from tests.simulation.fs.workload import Program


class Editor:
    """Performs one program's random operations on one open file, and records them for the checker."""

    def __init__(self, program: Program, file: SharedFile, handle: Handle, since: int) -> None:
        self.program = program
        self.history = program.history
        self.kernel = program.kernel
        self.rng = program.rng
        self.file = file
        self.handle = handle
        self._since = since
        self._changes: list[Change] = []
        self._hold: Hold | None = None

    async def run(self, pauses: tuple[float, ...]) -> None:
        steps = [self._read, self._read, self._size]
        if self.handle.flags & os.O_RDWR:
            steps += [self._write] * 5 + [self._sync, self.rng.choice((self._truncate, self._punch))]
        if self.rng.random() < self.program.load.share_of_locks:
            await self._pause_and(pauses, self._read)
            span = self.rng.choice((None, None, range(10), range(5, 20), range(10, 20)))
            exclusive = bool(self.handle.flags & os.O_RDWR)
            # Only the locks after the first can be granted under a delegation.
            if self.rng.random() < 0.5:
                await self._lock(span, exclusive, wait=False)
                await self._unlock()
                await self._pause_and(pauses, self._read)
            await self._lock(span, exclusive, wait=self.rng.random() < self.program.load.share_of_waits)
        for _ in range(self.rng.randint(1, 5)):
            await self._pause_and(pauses, self.rng.choice(steps))
        if self.rng.random() < 0.6:
            await self._unlock()
            await self._pause_and(pauses, self._read)
        await self._close()

    async def verify(self) -> None:
        await self._size()
        await self._read(PLACES[:-2])
        await self._read(PLACES[-2:])
        for span in (None, range(20)):
            await self._lock(span, exclusive=True, wait=True)
            await self._unlock()
        await self._close()

    async def _pause_and(self, pauses: tuple[float, ...], step: Callable[[], Awaitable[None]]) -> None:
        await self.program.pause(*pauses)
        await step()

    def _call(self, kind: str, *arguments: Any) -> Call:
        return self.program.call(kind, self.handle.node, *arguments)

    def _places(self) -> tuple[int, ...]:
        """Choose the offsets of one or more adjacent pages."""
        among = PLACES[:-2] if self.rng.random() < 0.85 else PLACES[-2:]
        first = self.rng.randrange(len(among))
        return among[first : first + self.rng.choice((1, 2, 7))]

    async def _read(self, places: tuple[int, ...] = ()) -> None:
        places = places or self._places()
        call = self._call("read", places)
        work = self.kernel.read(self.handle, places[0], len(places) * PAGE)
        if await self.program.must(call, work, marks) is None:
            return
        if call.result is None:
            self.program.world.fail(f"a file has what nobody has written: {call}")
            return
        facts: Facts = {}
        for place, number in itertools.zip_longest(places, call.result):
            facts["data", place] = number or 0
            facts["within", place] = number is not None
        self.file.looks.append(Observation(call, facts, call.begun if self.handle.flags & os.O_DIRECT else self._since))

    async def _size(self) -> None:
        call = self._call("size")
        if await self.program.must(call, self.kernel.stat(self.handle.node), lambda seen: seen.size):
            self.file.looks.append(Observation(call, {("within", at): at < call.result for at in PLACES}, self._since))

    async def _change(self, call: Call, facts: Facts, work: Awaitable[None], *, at_once: bool) -> None:
        change = Change(call, facts)
        for among in (self.file.changes, self._changes, self._hold.writes if self._hold else []):
            among.append(change)
        await self.program.must(call, work)
        if at_once:
            self.file.sent(call, [change])

    async def _write(self) -> None:
        places = self._places()
        number = next(self.program.load.numbers)
        facts: Facts = {("within", place): True for place in PLACES if place <= places[-1]}
        facts |= {("data", place): number for place in places}
        work = self.kernel.write(self.handle, places[0], marked(number, PAGE) * len(places))
        at_once = bool(self.handle.flags & (os.O_DSYNC | os.O_DIRECT))
        await self._change(
            self._call("synced write" if at_once else "write", places, number), facts, work, at_once=at_once
        )

    async def _truncate(self) -> None:
        size = self.rng.choice(PLACES)
        facts: Facts = {("within", place): place < size for place in PLACES}
        facts |= {("data", place): 0 for place in PLACES if place >= size}
        await self._change(
            self._call("truncate", size), facts, self.kernel.truncate(self.handle.node, size), at_once=True
        )

    async def _punch(self) -> None:
        places = self._places()
        work = self.kernel.punch(self.handle, places[0], len(places) * PAGE)
        await self._change(self._call("punch", places), {("data", place): 0 for place in places}, work, at_once=True)

    async def _sync(self) -> None:
        call = await self.program.sync(self.handle.node, self.kernel.sync(self.handle))
        if call.succeeded:
            self.file.sent(call, self._changes)
        self._changes = []

    async def _lock(self, span: range | None, exclusive: bool, *, wait: bool) -> None:
        call = self._call("lock", span, exclusive)
        self.file.holds.append(hold := Hold(call, span, exclusive))
        work = self.kernel.lock(self.handle, fcntl.F_WRLCK if exclusive else fcntl.F_RDLCK, span, wait=wait)
        await self.program.do(call, work)
        if call.succeeded:
            self._hold = hold
            self._since = call.begun
            return
        hold.ended = call.done
        if call.error != errno.EAGAIN or wait:
            self.history.failures.append(call)

    async def _unlock(self) -> None:
        if (hold := self._hold) is None:
            return
        call = self._call("unlock")
        self._hold = None
        hold.ending = call.begun
        await self.program.must(call, self.kernel.lock(self.handle, fcntl.F_UNLCK, hold.span))
        hold.ended = call.done
        if call.succeeded:
            self.file.unlocked(call, self._changes)

    async def _close(self) -> None:
        hold = self._hold

        def released() -> None:
            if hold is not None:
                hold.ended = self.history.now()

        if hold is not None:
            hold.ending = self.history.now()
        call = await self.program.close(self.handle, released)
        if call.succeeded:
            self.file.sent(call, self._changes)
