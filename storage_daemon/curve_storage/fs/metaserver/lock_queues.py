"""Queue the blocking lock requests of a partition, so that they are granted in the order of their arrival.

A *waiter* is a blocking request that has found its lock taken. Each mount lists all its waiters in one long poll:

1. The leader answers the poll when it is a waiter's *turn*: no lock conflicts with it, and neither does an earlier
   waiter that could be granted now.
2. The mount then sends `SetLock` as usual. Meanwhile, the leader adds that waiter to everybody else's conflicting
   `SetLock`, which therefore fails.
3. The mount leaves the waiter out of its next poll. That also ends a wait that a signal has cancelled.

A waiter that is still blocked by a lock delays nobody, as on a local file system. Otherwise a program that holds one
lock and requests a second could wait for a waiter that waits for the first.

Nothing is replicated, and the queues decide only the order. They cannot make two conflicting locks succeed. A new
leader rebuilds them from the polls, which say how long each waiter has waited. The waiters of a mount that has not
polled for WAITER_TTL are dropped, and regain their places in the same way if it returns.

A mount that is the only user of a file can take over the management of its locks with `TakeLocks`, and gives it back
with `ReturnLocks`. The leader calls `add_waiters` before it proposes a command, and `on_applied` after applying one.
"""

import asyncio
import bisect
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final, NamedTuple

from msgspec.structs import replace

from curve_storage.clock import Clock
from curve_storage.fs.metadata.ops import locks
from curve_storage.fs.metaserver.lease_recall import POLL_TIMEOUT
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.locks import (
    MAX_WAITERS_AHEAD,
    WAITER_TTL,
    CloseLocks,
    LockTurnsReply,
    LockWaiter,
    ReturnLocks,
    SetLock,
    TakeLocks,
    WatchLocks,
)

_MAX_GRANTABLE: Final = 64
"""The most grantable waiters of one file that are compared with each other. Later ones follow as those are granted."""

PollCallback = Callable[[LockTurnsReply], None]


@dataclass(eq=False)
class _Entry:
    """A waiter in the queue of a file.

    Attributes:
        lock: The requested lock, which has the session of the waiter's mount.
        arrived: The monotonic time at which it began to wait.
        is_acquiring: Whether the mount knows that it is this waiter's turn.
        blocker: The lock that was last found to conflict. While that is held, the others need not be searched.
    """

    id: int
    ino: int
    lock: FileLock
    arrived: float
    is_acquiring: bool = False
    blocker: FileLock | None = None


class _Poll(NamedTuple):
    answer: PollCallback
    timer: asyncio.TimerHandle


class LockQueues:
    """The lock waiters of one partition, during one Raft term.

    Args:
        read_locks: Returns the locks on a file that are in force. Methods propagate its errors.
    """

    def __init__(self, clock: Clock, read_locks: Callable[[int], list[FileLock]]) -> None:
        self._now = clock.monotonic
        self._read_locks = read_locks
        self._queues: dict[int, list[_Entry]] = {}
        """The waiters of each file, earliest first."""
        self._entries: dict[int, list[_Entry]] = {}
        """The waiters of each session."""
        self._expiries: dict[int, asyncio.TimerHandle] = {}
        self._polls: dict[int, _Poll] = {}

    # ---- Commands

    def add_waiters(self, session: int, command: SetLock | TakeLocks) -> SetLock | TakeLocks:
        """Return a command with the waiters that it must not overtake.

        The state machine makes the decision, because commands that are still in flight may change the locks.
        """
        queue = self._queues.get(command.ino)
        if queue is None:
            return command
        # With `has_waiters`, the state machine refuses to hand the file's locks over to the mount.
        if isinstance(command, TakeLocks):
            return replace(command, has_waiters=True)
        if command.release:
            return command
        requested = replace(command.lock, session=session)
        # `command.waiter` is the waiter whose turn it is. It is 0 for a new request, which comes after the whole queue.
        earlier = takewhile(lambda entry: (entry.lock.session, entry.id) != (session, command.waiter), queue)
        conflicting = (entry.lock for entry in earlier if locks.conflicts(entry.lock, requested))
        return replace(command, ahead=list(islice(conflicting, MAX_WAITERS_AHEAD)))

    def on_applied(self, command: Command) -> None:
        """Wake the waiters whose turn has come because of a command."""
        if isinstance(command, SetLock | CloseLocks | ReturnLocks) and command.ino in self._queues:
            self._wake(self._find_turns([command.ino]))

    # ---- Polls

    def watch(self, session: int, query: WatchLocks, answer: PollCallback) -> None:
        """Replace the waiters of a mount with those in its long poll. `answer` is called once, unless this raises."""
        loop = asyncio.get_running_loop()
        # A mount has only one poll here, so an earlier one that is still open is answered first.
        self._answer(session, [])
        inos = {entry.ino for entry in self._entries.get(session, ())} | {waiter.ino for waiter in query.waiters}
        self._replace_entries(session, query.waiters)
        # This also finds the turns that no command has caused, because a holder's session or another waiter expired.
        turns = self._find_turns(sorted(inos))
        if query.waiters:
            self._polls[session] = _Poll(answer, loop.call_later(POLL_TIMEOUT, self._answer, session, []))
        else:
            answer(LockTurnsReply())
        self._wake(turns)

    def _replace_entries(self, session: int, waiters: list[LockWaiter]) -> None:
        """Make these the waiters of a mount for WAITER_TTL. Those that are already known keep their places."""
        if (expiry := self._expiries.pop(session, None)) is not None:
            expiry.cancel()
        # The ID alone does not identify a waiter, because a restarted data process reuses IDs for other waiters.
        former = {(entry.id, entry.ino, entry.lock): entry for entry in self._entries.pop(session, ())}
        entries = []
        for waiter in waiters:
            lock = replace(waiter.lock, session=session)
            entry = former.pop((waiter.id, waiter.ino, lock), None)
            if entry is None:
                entry = _Entry(waiter.id, waiter.ino, lock, arrived=self._now() - waiter.waited_ms / 1000)
                bisect.insort(self._queues.setdefault(entry.ino, []), entry, key=lambda each: each.arrived)
            entry.is_acquiring = waiter.is_acquiring
            entries.append(entry)
        for entry in former.values():
            self._queues[entry.ino].remove(entry)
            if not self._queues[entry.ino]:
                del self._queues[entry.ino]
        if entries:
            self._entries[session] = entries
            loop = asyncio.get_running_loop()
            self._expiries[session] = loop.call_later(WAITER_TTL, self._replace_entries, session, [])

    def _find_turns(self, inos: Iterable[int]) -> list[_Entry]:
        """Return the waiters for these files that should request their locks now."""
        turns: list[_Entry] = []
        for ino in inos:
            if (queue := self._queues.get(ino)) is not None:
                turns += _first_in_line(queue, self._read_locks(ino))
        return turns

    def _wake(self, turns: list[_Entry]) -> None:
        """Answer the polls of these waiters' mounts. A mount that has none open learns of the turn with its next."""
        ids_by_session: defaultdict[int, list[int]] = defaultdict(list)
        for entry in turns:
            if not entry.is_acquiring:
                ids_by_session[entry.lock.session].append(entry.id)
        for session, ids in ids_by_session.items():
            self._answer(session, ids)

    def _answer(self, session: int, ids: list[int]) -> None:
        if (poll := self._polls.pop(session, None)) is not None:
            poll.timer.cancel()
            poll.answer(LockTurnsReply(turns=ids))


def _first_in_line(queue: list[_Entry], held: list[FileLock]) -> list[_Entry]:
    """Return the waiters that conflict neither with a held lock nor with an earlier waiter that could be granted."""
    still_held = set(held)
    grantable: list[FileLock] = []
    first = []
    for entry in queue:
        if entry.blocker not in still_held:
            entry.blocker = locks.first_conflict(held, entry.lock)
        if entry.blocker is not None:
            continue
        if locks.first_conflict(grantable, entry.lock) is None:
            first.append(entry)
        grantable.append(entry.lock)
        if len(grantable) == _MAX_GRANTABLE:
            break
    return first
