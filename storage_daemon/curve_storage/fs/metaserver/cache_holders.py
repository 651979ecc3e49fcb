"""Delay the reply to a change until no other mount's kernel can use the old names, attributes and pages.

A mount, identified by its *session* ID, *holds* an inode for HOLD_SECONDS after the leader has sent it. That is the
time for which a kernel may cache a reply, plus a margin. When a command changes the inode:

1. The leader sends each other holder an *invalidation*, as the answer to a long poll that every mount keeps open.
2. The holder drops the inode from its kernel's cache, and acknowledges that in its next poll.
3. The leader replies to the command once each holder has acknowledged, or its hold has run out. A dead or frozen mount
   therefore delays a change by at most HOLD_SECONDS.

A live mount can need longer. A reply enters the kernel's cache only when the application thread that asked for it next
runs, which can take seconds on a busy node. A poll therefore also lists two kinds of inodes:

- *Unfinished*: the mount is still invalidating the inode. Changes of it keep waiting, for up to MAX_WAIT_SECONDS.
- *Late*: the kernel has only just cached the inode, so the mount holds it for another HOLD_SECONDS.

For example, a mount receives invalidation 7 for inode A, 8 for B, and 9 for A and C. Its next poll has the number 9 and
lists A as unfinished. That acknowledges only 8, and the commands behind 7 and 9 keep waiting.

The pages of a file have no timeout. A mount therefore also reports the files that it has open, and holds them for as
long as it keeps polling. If there is a *gap* in which it may have missed a change, the next reply says so, and the
mount checks all of these files.

The reply to a poll also delivers *recalls*. A recall asks a mount to return a file's *delegation*, which is its right
to delay its writes to that file and to grant the file's locks itself.

Nothing is replicated. For its first HOLD_SECONDS, a new leader assumes that the mounts hold everything. That covers all
replies of its predecessor, because a mount counts their lifetime from before it sent the request.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, NamedTuple, cast

from curve_storage.clock import Clock
from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metaserver.cached_inodes import CachedInodes, Change
from curve_storage.fs.metaserver.lease_recall import POLL_TIMEOUT
from curve_storage.fs.protocol.requests.attributes import GetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, InodeReply, Reply, RequestHeader
from curve_storage.fs.protocol.requests.codec import Command, decode_reply
from curve_storage.fs.protocol.requests.compaction import Compact
from curve_storage.fs.protocol.requests.directories import ListReply
from curve_storage.fs.protocol.requests.invalidations import (
    HOLD_SECONDS,
    MAX_WAIT_SECONDS,
    InvalidationsReply,
    WatchInvalidations,
)
from curve_storage.fs.protocol.requests.leases import ReplayJournal
from curve_storage.fs.protocol.requests.sessions import EndSession

_MAX_INODES_PER_POLL: Final = 16384
_UNFINISHED_POLL_TIMEOUT: Final = 0.02
"""Seconds that a poll lasts while invalidations are unfinished. The mount needs its next poll to acknowledge them."""

PollCallback = Callable[[InvalidationsReply], None]


@dataclass
class _Invalidation:
    """A request to one mount to drop the inodes that a command has changed from its kernel's cache.

    Attributes:
        sender: The session that sent the command.
        deadline: The monotonic time after which the command's reply no longer waits for the mount.
        number: Its position among the invalidations of this leader, by which the mount acknowledges it.
        timer: Ends the wait if the mount does not acknowledge it.
        waiting: The callbacks of the replies that wait for it.
    """

    number: int
    change: Change
    sender: int
    deadline: float
    timer: asyncio.TimerHandle
    waiting: list[Callable[[], None]]


class _OpenFiles:
    """The files that one mount has reported as open.

    Attributes:
        number: Identifies this list, so that the mount need not repeat it. It is 0 if the mount has missed a change.
        until: The monotonic time until which the mount holds these files.
    """

    def __init__(self) -> None:
        self.inos: frozenset[int] = frozenset()
        self.number = 0
        self.until = 0.0

    def has_any(self, inos: Collection[int], now: float) -> bool:
        return now < self.until and not self.inos.isdisjoint(inos)


class _Holder:
    """What one mount's kernel may have cached. An inode moves from `cached` to `invalidations` when it changes.

    Attributes:
        until: The monotonic time at which the last of the mount's holds runs out.
        invalidations: The invalidations that it has not acknowledged, by their numbers.
    """

    def __init__(self) -> None:
        self.until = 0.0
        self.cached = CachedInodes()
        self.open = _OpenFiles()
        self.invalidations: dict[int, _Invalidation] = {}
        self._last_invalidation_of: dict[int, int] = {}
        """For each inode in `invalidations`, the number of the last one that has it."""

    def is_affected(self, change: Change, now: float) -> bool:
        """Return whether the mount's kernel may go on using cached data that a change has made stale.

        That includes inodes whose invalidation is not acknowledged yet. For example, if a directory is removed and
        created again, the second reply must also wait, because until then the kernel resolves the name to the old one.
        """
        if now >= self.until:
            return False
        if self.open.has_any(change.inos, now):
            return True
        return not self._last_invalidation_of.keys().isdisjoint(change.inos) or self.cached.is_affected(change, now)

    def invalidations_from(self, sender: int) -> list[_Invalidation]:
        """Return the unacknowledged invalidations that the commands of one session have caused."""
        return [each for each in self.invalidations.values() if each.sender == sender]

    def add(self, invalidation: _Invalidation) -> None:
        self.invalidations[invalidation.number] = invalidation
        self._last_invalidation_of.update(dict.fromkeys(invalidation.change.inos, invalidation.number))
        self.cached.remove(invalidation.change)

    def pop(self, number: int) -> _Invalidation:
        invalidation = self.invalidations.pop(number)
        for ino in invalidation.change.inos:
            if self._last_invalidation_of.get(ino) == number:
                del self._last_invalidation_of[ino]
        return invalidation


class _Poll(NamedTuple):
    """A mount's open long poll.

    Attributes:
        received: The number of the last invalidation that the mount already has.
        open_list, has_gap: What the reply says about the mount's open files.
    """

    answer: PollCallback
    timer: asyncio.TimerHandle
    received: int
    open_list: int
    has_gap: bool


class _Countdown:
    """Calls `on_zero` when `count_down` has been called `remaining` times."""

    def __init__(self, remaining: int, on_zero: Callable[[], None]) -> None:
        self._remaining = remaining
        self._on_zero = on_zero

    def count_down(self) -> None:
        self._remaining -= 1
        if not self._remaining:
            self._on_zero()


def _may_outdate_caches(command: Command, outcome: CommandOutcome, change: Change) -> bool:
    """Return whether a command may have changed something that another mount's kernel has cached."""
    if outcome.is_leased:
        # The inodes are under a *write lease*, one mount's exclusive right to them, so no other has cached them.
        return False
    if isinstance(command, Compact):
        # It changes only where the data is stored, which no kernel knows.
        return False
    return bool(change.inos)


class CacheHolders:
    """Tracks which mounts may have cached each inode of a partition in their kernels, during one Raft term.

    Args:
        counts: Receives the number of invalidations that were "acknowledged" and that have "expired".
        inherited: The mounts that may hold anything from an earlier leader, until the monotonic time `inherited_until`.
    """

    def __init__(
        self, clock: Clock, term: int, counts: Counter[str], inherited: Collection[int], inherited_until: float
    ) -> None:
        self._now = clock.monotonic
        self._term = term
        self._counts = counts
        self._inherited = inherited
        self._inherited_until = inherited_until
        self._holders: dict[int, _Holder] = {}
        self._polls: dict[int, _Poll] = {}
        self._last_number = 0
        self._last_open_list = 0
        self._recalls: dict[int, set[int]] = {}
        """For each session, the files whose delegations have been recalled since its last poll was answered."""

    # ---- Replies and commands

    def on_answered(self, header: RequestHeader, request: object, reply: Reply) -> None:
        """Record that a mount holds the inodes in a reply, if its kernel may cache that reply (`header.cached`)."""
        if not header.cached:
            return
        if isinstance(request, GetXattr):
            self._hold(header.session, [request.ino])
        elif isinstance(reply, InodeReply) and reply.inode is not None:
            entries = reply.entries if isinstance(reply, ListReply) else []
            self._hold(header.session, [reply.inode.ino, *[each.inode.ino for each in entries]])

    def on_applied(
        self, header: RequestHeader, command: Command, outcome: CommandOutcome, send_reply: Callable[[], None]
    ) -> None:
        """Tell the other mounts to drop the cached inodes that a command has changed, and then call `send_reply`.

        The reply waits until each of them has acknowledged this, or until its cached copy has expired.
        """
        change = Change(command, outcome)
        now = self._now()
        sender = header.session
        self._record_holds_of_sender(header, command, outcome, change)
        if isinstance(command, EndSession):
            self._stop_waiting_for(sender)
        is_visible = _may_outdate_caches(command, outcome, change)
        # An administrator has no session by which retries are recognized, so each of its commands may be one.
        may_be_retry = outcome.is_duplicate or not sender
        if not (is_visible or may_be_retry):
            send_reply()
            return
        awaited: list[_Invalidation] = []
        for session, holder in self._holders.items():
            # The sender's own kernel is kept up to date by its mount.
            if session == sender:
                continue
            # A retry changes nothing, but must not be answered before the invalidations of its first attempt are done.
            if may_be_retry:
                awaited += holder.invalidations_from(sender)
            if is_visible and holder.is_affected(change, now):
                awaited.append(self._notify(session, holder, change, sender))
        self._reply_after(awaited, sender, now, send_reply)

    def _record_holds_of_sender(
        self, header: RequestHeader, command: Command, outcome: CommandOutcome, change: Change
    ) -> None:
        """Record what the sender of a command may have cached, from the reply or from its own leases."""
        # The result is an encoded reply unless the command has failed with a CurveError.
        if not header.cached or not isinstance(outcome.result, bytes):
            return
        # Under a lease, the mount has answered its kernel without asking. Those inodes must be tracked when they leave
        # the lease: single ones through a batch of its journal, or all of them when the lease ends.
        holder = self._hold(header.session, change.inos if isinstance(command, ReplayJournal) else ())
        for quota_dir in outcome.ended_leases:
            holder.cached.add_quota_dir(quota_dir, holder.until)
        self.on_answered(header, command, decode_reply(cast("BaseCommand[Reply]", command), outcome.result))

    def _stop_waiting_for(self, session: int) -> None:
        """End the holds and invalidations of a mount that has ended, and so uses its cache no more."""
        if (holder := self._holders.get(session)) is not None:
            holder.until = 0.0
            for number in list(holder.invalidations):
                self._finish(holder, number, "acknowledged")

    def _reply_after(self, awaited: list[_Invalidation], sender: int, now: float, reply: Callable[[], None]) -> None:
        """Call `reply` once these invalidations have finished, and the holds from an earlier leader have run out."""
        # The extra count is for the earlier leader's holds, and keeps the reply from being lost if `awaited` is empty.
        countdown = _Countdown(len(awaited) + 1, reply)
        for invalidation in awaited:
            invalidation.waiting.append(countdown.count_down)
        if now < self._inherited_until and any(session != sender for session in self._inherited):
            asyncio.get_running_loop().call_later(self._inherited_until - now, countdown.count_down)
        else:
            countdown.count_down()

    # ---- Delegations

    def is_open_elsewhere(self, session: int, ino: int) -> bool:
        """Return whether a mount other than `session` has reported a file as open."""
        now = self._now()
        return any(other != session and holder.open.has_any((ino,), now) for other, holder in self._holders.items())

    def recall(self, session: int, ino: int) -> None:
        """Ask a mount to return a file's delegation. This may be lost, so whoever waits for it must repeat it."""
        if session not in self._recalls:
            self._recalls[session] = set()
            asyncio.get_running_loop().call_later(POLL_TIMEOUT, self._recalls.pop, session, None)
        self._recalls[session].add(ino)
        self._answer_poll(session)

    def take_recalls(self, session: int) -> list[int]:
        """Return the files whose delegations have been recalled from a mount that has not been told yet."""
        return sorted(self._recalls.pop(session, ()))

    # ---- Polls

    def watch(self, session: int, query: WatchInvalidations, answer: PollCallback) -> None:
        """Register a mount's long poll for cache invalidations, and process its acknowledgement of earlier ones.

        `answer` is called exactly once.
        """
        # The numbers of another leader's invalidations mean nothing here.
        received = query.number if query.term == self._term else 0
        open_list, has_gap = self._hold_open_files(session, query)
        # Both branches renew all holds of the mount, so the first also covers its unfinished invalidations.
        if query.late:
            self._hold(session, query.late)
        elif received and query.unfinished:
            # An invalidation stops waiting when the mount's holds run out, so renew them without adding any inode.
            self._hold(session, inos=())
        holder = self._holders.get(session)
        if holder is not None and received:
            self._acknowledge(holder, query)
        # A mount has only one poll here, so an earlier one that is still open is answered first.
        self._answer_poll(session)
        timeout = _UNFINISHED_POLL_TIMEOUT if query.unfinished else POLL_TIMEOUT
        timer = asyncio.get_running_loop().call_later(timeout, self._answer_poll, session)
        self._polls[session] = _Poll(answer, timer, received, open_list, has_gap)
        has_invalidations = holder is not None and any(number > received for number in holder.invalidations)
        if has_gap or has_invalidations or session in self._recalls:
            self._answer_poll(session)

    def _hold_open_files(self, session: int, query: WatchInvalidations) -> tuple[int, bool]:
        """Renew or replace a mount's list of open files. Return the list's number, and whether there was a gap.

        A mount sends the list (`open_inos`) only when it has changed. Otherwise it repeats the number that the last
        reply has given to the list (`open_list`). The number 0 in a reply means that this leader has no valid list.
        """
        if not query.open_list and query.open_inos is None:
            return 0, False
        holder = self._hold(session, inos=())
        files = holder.open
        is_held = self._now() < files.until
        is_known_list = query.term == self._term and files.number != 0 and query.open_list == files.number
        # There is no gap only if the hold on the files has never run out, and the mount names this leader's valid list.
        has_gap = not (is_held and is_known_list)
        if query.open_inos is not None:
            # A poll that names another list than the one held may be a delayed duplicate. It must not remove the files
            # of the newer list, so the two are merged.
            files.inos = files.inos.union(query.open_inos) if has_gap and is_held else frozenset(query.open_inos)
            self._last_open_list += 1
            files.number = self._last_open_list
        elif has_gap:
            # The mount must send its list again.
            return 0, True
        files.until = holder.until
        return files.number, has_gap

    def _acknowledge(self, holder: _Holder, query: WatchInvalidations) -> None:
        """Finish the invalidations up to `query.number`, except those of inodes that the mount is still working on."""
        blocked_inos = set(query.unfinished)
        for invalidation in list(holder.invalidations.values()):
            change = invalidation.change
            # A change lists the inodes whose attributes are stale (`inos`), and those whose names are (`names`).
            is_blocked = not blocked_inos.isdisjoint(change.inos) or not blocked_inos.isdisjoint(change.names)
            if is_blocked:
                # Later invalidations of any of its inodes must wait as well, so that the kernel sees changes in order.
                blocked_inos.update(change.inos)
                self._extend_wait(holder, invalidation)
            elif invalidation.number <= query.number:
                self._finish(holder, invalidation.number, "acknowledged")

    def _extend_wait(self, holder: _Holder, invalidation: _Invalidation) -> None:
        """Wait for an invalidation until the mount's renewed holds run out, but not beyond its deadline."""
        invalidation.timer.cancel()
        invalidation.timer = self._expire_at(min(holder.until, invalidation.deadline), holder, invalidation.number)

    # ---- Holds and invalidations

    def _hold(self, session: int, inos: Collection[int]) -> _Holder:
        """Record that a mount may cache these inodes for the next HOLD_SECONDS, and return its record."""
        holder = self._holders.get(session)
        if holder is None:
            holder = self._holders[session] = _Holder()
            asyncio.get_running_loop().call_later(HOLD_SECONDS, self._age, session)
        holder.until = self._now() + HOLD_SECONDS
        holder.cached.add(inos, holder.until)
        return holder

    def _age(self, session: int) -> None:
        """Every HOLD_SECONDS, forget a mount's old inodes, or the whole mount if it holds nothing any more."""
        holder = self._holders[session]
        if self._now() < holder.until or holder.invalidations:
            holder.cached.age(self._now())
            asyncio.get_running_loop().call_later(HOLD_SECONDS, self._age, session)
        else:
            del self._holders[session]

    def _notify(self, session: int, holder: _Holder, change: Change, sender: int) -> _Invalidation:
        """Send a holder an invalidation, which ends by itself when the holder's cache has expired."""
        self._last_number += 1
        number = self._last_number
        timer = self._expire_at(holder.until, holder, number)
        invalidation = _Invalidation(
            number, change, sender, deadline=self._now() + MAX_WAIT_SECONDS, timer=timer, waiting=[]
        )
        holder.add(invalidation)
        self._answer_poll(session)
        return invalidation

    def _expire_at(self, time: float, holder: _Holder, number: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(time - self._now(), self._finish, holder, number, "expired")

    def _finish(self, holder: _Holder, number: int, outcome: str) -> None:
        """Stop waiting for one of a holder's invalidations."""
        invalidation = holder.pop(number)
        invalidation.timer.cancel()
        self._counts[outcome] += 1
        if outcome == "expired":
            # The mount may have missed the change. This makes the reply to its next poll report a gap.
            holder.open.number = 0
        for callback in invalidation.waiting:
            callback()

    def _answer_poll(self, session: int) -> None:
        """End a mount's long poll, if it has one, with the invalidations that it has not received."""
        if session not in self._polls:
            return
        answer, timer, received, open_list, has_gap = self._polls.pop(session)
        timer.cancel()
        reply = InvalidationsReply(term=self._term, open_list=open_list, has_gap=has_gap)
        reply.recalled = self.take_recalls(session)
        holder = self._holders.get(session)
        for invalidation in holder.invalidations.values() if holder is not None else ():
            if invalidation.number <= received:
                continue
            reply.attributes += invalidation.change.inos
            reply.names += invalidation.change.names
            reply.ranges += invalidation.change.ranges
            reply.number = invalidation.number
            if len(reply.attributes) >= _MAX_INODES_PER_POLL:
                break
        answer(reply)
