"""Share the service's memory and bandwidth between tasks: restores go first, and a stuck task holds up no other.

`Slots` limits how much work runs at a time, and moves stuck work out of the way. `TransferSlots` builds on it: a
transfer counts as stuck once it is late, and the transfers of other tasks wait while urgent ones are moving.
`RankedSemaphore` decides who gets the next free slot.

*Urgent* tasks are those that create a volume or directory, such as restores. A task whose last transfer was *late*
counts as stuck until one of its transfers completes in time.
"""

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Literal, NamedTuple

from curve_storage.aio.repeat import idle, note_progress

LATE_SECONDS = 10.0
"""A transfer that takes longer than this gives up its slot."""
URGENT_PER_OTHER = 10
"""While restores run, all other tasks together get one transfer after this many, so that backups still finish."""
_URGENT_PAUSE_SECONDS = 1.0
"""A restore keeps its precedence for this long between two transfers."""
_POLL_SECONDS = 0.05
SlotKind = Literal["normal", "spare", "retry"]
Rank = tuple[int, ...]
"""A position in a queue. The lowest rank is served first, and equal ranks in the order of their arrival."""


class _Waiter(NamedTuple):
    rank: Rank
    arrival: int
    admitted: asyncio.Future[None]


class RankedSemaphore:
    """A semaphore that admits its waiters by rank. `get_limit` returns how many may hold it, which can change."""

    def __init__(self, get_limit: Callable[[], int]) -> None:
        self._get_limit = get_limit
        self._holders = 0
        self._waiters: list[_Waiter] = []
        self._arrivals = itertools.count()

    async def acquire(self, rank: Rank = ()) -> None:
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, _Waiter(rank, next(self._arrivals), admitted))
        self._admit()
        try:
            await admitted
        except asyncio.CancelledError:
            # The cancellation may have come after the admission.
            if not admitted.cancelled():
                self.release()
            raise

    def release(self) -> None:
        self._holders -= 1
        self._admit()

    @asynccontextmanager
    async def hold(self, rank: Rank = ()) -> AsyncIterator[None]:
        await self.acquire(rank)
        try:
            yield
        finally:
            self.release()

    def has_waiter_before(self, rank: Rank) -> bool:
        return any(each.rank < rank and not each.admitted.cancelled() for each in self._waiters)

    def _admit(self) -> None:
        while self._waiters and self._holders < self._get_limit():
            admitted = heapq.heappop(self._waiters).admitted
            if not admitted.cancelled():
                self._holders += 1
                admitted.set_result(None)


class Slots:
    """A semaphore of `count` slots in which stuck work does not block other work.

    Work that gets stuck frees its slot by moving to one of the `spare` slots. Work that was stuck before queues for one
    of the `retry` slots instead of a normal one. All three kinds are limited, which bounds the memory.

    Attributes:
        queued: The number of callers that are waiting for a slot.
        held: The slots that are in use, in the order in which they were taken.
    """

    def __init__(self, count: int, *, spare: int, retry: int) -> None:
        self._count = count
        self._normal = RankedSemaphore(lambda: count)
        self._retry = asyncio.Semaphore(retry)
        self.free_spares = spare
        self.queued = 0
        self.held: list[HeldSlot] = []

    @asynccontextmanager
    async def hold(self, was_stuck: Callable[[], bool], rank: Rank = ()) -> AsyncIterator[HeldSlot]:
        """Hold a slot, which is a retry slot if `was_stuck` returns true."""
        self.queued += 1
        try:
            slot = HeldSlot(self, await self._acquire(was_stuck, rank))
        finally:
            self.queued -= 1
        self.held.append(slot)
        try:
            yield slot
        finally:
            self.held.remove(slot)
            self.release(slot.kind)

    def should_give_up(self, slot: HeldSlot, rank: Rank) -> bool:
        """Return whether long work, which now has this rank, should free its slot and queue again.

        The work that has run longest keeps half of the slots until it ends, so that equal jobs finish one after another
        instead of all at the end. The other half goes to the lowest ranks, so that long jobs cannot keep out the rest.
        """
        # The spare and retry slots are few, and work that has recovered no longer needs one.
        if slot.kind != "normal":
            return self.queued > 0
        normal = [each for each in self.held if each.kind == "normal"]
        return slot not in normal[: self._count // 2] and self._normal.has_waiter_before(rank)

    async def _acquire(self, was_stuck: Callable[[], bool], rank: Rank) -> SlotKind:
        if not was_stuck():
            await self._normal.acquire(rank)
            # The work may have become stuck elsewhere while this call waited.
            if not was_stuck():
                return "normal"
            self._normal.release()
        await self._retry.acquire()
        return "retry"

    def release(self, kind: SlotKind) -> None:
        if kind == "normal":
            self._normal.release()
        elif kind == "retry":
            self._retry.release()
        else:
            self.free_spares += 1


@dataclass(eq=False)
class HeldSlot:
    """The slot that one piece of work occupies."""

    slots: Slots
    kind: SlotKind

    def move_to_spare(self) -> None:
        """Exchange a normal slot for a spare one, because the work is stuck. This does nothing if no spare is free."""
        if self.kind == "normal" and self.slots.free_spares:
            self.slots.free_spares -= 1
            self.slots.release("normal")
            self.kind = "spare"


@dataclass
class TransferState:
    """What `TransferSlots` knows about a task.

    Attributes:
        is_urgent: It creates a volume or directory, and so takes precedence over backups and verifications.
        is_late: Its latest transfer has taken longer than LATE_SECONDS.
    """

    is_urgent: bool
    is_late: bool = False


class TransferSlots:
    """Limits the number of concurrent transfers, and gives urgent tasks precedence.

    Attributes:
        completed: The number of transfers that have succeeded.
    """

    def __init__(self, count: int) -> None:
        self._slots = Slots(count, spare=2 * count, retry=count)
        # Other transfers wait in line, so that all of them together get one turn for each URGENT_PER_OTHER.
        self._giving_way = asyncio.Lock()
        self._urgent: dict[object, TransferState] = {}
        """The urgent transfers that are waiting or running, each with the state of its task."""
        self._urgent_completed = 0
        self._urgent_until = 0.0
        self.completed = 0

    @asynccontextmanager
    async def hold(self, state: TransferState, get_delay: Callable[[], float]) -> AsyncIterator[None]:
        """Hold a slot for one transfer, which begins after the seconds that `get_delay` returns for the rate limit."""
        loop = asyncio.get_running_loop()
        key = object()
        is_late = False
        timer: asyncio.TimerHandle

        def mark_late() -> None:
            nonlocal timer, is_late
            state.is_late = is_late = True
            slot.move_to_spare()
            # If no spare slot was free, try again later.
            if slot.kind == "normal":
                timer = loop.call_later(1.0, mark_late)

        if state.is_urgent:
            self._urgent[key] = state
        else:
            # `idle`, like `note_progress` below, keeps an enclosing `repeat` loop from being reported as hung.
            with idle():
                await self._give_way()
        try:
            async with self._slots.hold(lambda: state.is_late) as slot:
                await asyncio.sleep(get_delay())
                timer = loop.call_later(LATE_SECONDS, mark_late)
                try:
                    yield
                finally:
                    timer.cancel()
        finally:
            self._urgent.pop(key, None)
        # Only a transfer that has succeeded gets here, so a failed one does not clear the task's lateness.
        state.is_late = is_late
        self.completed += 1
        note_progress()
        if state.is_urgent and not is_late:
            self._urgent_completed += 1
            self._urgent_until = loop.time() + _URGENT_PAUSE_SECONDS

    async def _give_way(self) -> None:
        """Wait until urgent tasks have completed URGENT_PER_OTHER transfers or have stopped, one caller at a time."""
        async with self._giving_way:
            turn = self._urgent_completed + URGENT_PER_OTHER
            while self._urgent_completed < turn and self._is_urgent_work_moving():
                await asyncio.sleep(_POLL_SECONDS)

    def _is_urgent_work_moving(self) -> bool:
        is_recent = asyncio.get_running_loop().time() < self._urgent_until
        return is_recent or any(not each.is_late for each in self._urgent.values())
