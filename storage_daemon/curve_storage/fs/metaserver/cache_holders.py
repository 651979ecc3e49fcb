"""Delay the reply to a change until no other mount's kernel can use the old names and attributes.

A mount *holds* an inode for HOLD_SECONDS after the leader has sent it. When a command changes that inode, the leader
sends the holder an invalidation through a long poll, and replies once the holder has acknowledged it or its hold has
run out. A dead or frozen mount therefore delays a change by at most HOLD_SECONDS.

A live mount can need longer. A reply enters the kernel's cache only when the application thread that asked for it next
runs, which can take seconds on a busy node. The mount's polls report two kinds of inodes for this reason:

- *Unfinished*: the mount is still invalidating the inode, for example because it waits for such a thread. Changes of
  this inode keep waiting, for up to MAX_WAIT_SECONDS. Changes of other inodes are not delayed.
- *Late*: the kernel's timeout for the inode has started late, so the mount needs to hold it for another HOLD_SECONDS.

Nothing is replicated. A new leader assumes that the other mounts hold everything for its first HOLD_SECONDS. That
covers the replies of its predecessor: they are linearizable, so their requests were sent before it lost its leadership,
and a mount counts the time for which it may cache a reply from before it sent the request.

HOLD_SECONDS is the time for which a kernel may cache a reply, plus a margin. The kernel caches an inode's *attributes*
and the *names* that lead to it separately. Every change invalidates the attributes, but only some, such as a rename,
invalidate the names.

A mount with a *write lease* changes inodes locally, and answers its kernel without asking the leader. It lists those
changes in a *journal*, which it sends later in batches (`ReplayJournal`). When the lease ends, the leader does not know
what that kernel has cached, so the mount holds the lease's whole quota directory.

A mount is identified by its *session* number. It sets `header.cached` in a request if its kernel may cache the reply.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Final, cast

from curve_storage.clock import Clock
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metadata.partition import decode_inode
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

MAX_HELD_INODES: Final = 32768
"""A mount that receives more inodes than this within HOLD_SECONDS counts as holding all of them."""
_MAX_INODES_PER_POLL: Final = 16384
_UNFINISHED_POLL_TIMEOUT: Final = 0.02
"""Seconds that a poll lasts while invalidations are unfinished. The mount needs its next poll to acknowledge them."""

PollCallback = Callable[[InvalidationsReply], None]


class _Change:
    """The inodes that a command has changed, and those of them whose cached names are no longer valid."""

    def __init__(self, outcome: CommandOutcome) -> None:
        # A key has 8 bytes of partition prefix and the letter for its kind, followed here by the inode number.
        self._encoded = {
            int.from_bytes(key[9:]): value for key, value in outcome.changes.items() if key[8:9] == keys.INODE
        }
        self.inos = self._encoded.keys()
        self.names = outcome.stale_names

    @cached_property
    def quota_dirs(self) -> dict[int, int]:
        """Map each changed inode to its quota directory, except those that the command has created or deleted."""
        inodes = [decode_inode(value) for value in self._encoded.values() if value is not None]
        # `change` counts the commands that have changed an inode, including the one that created it. An inode that
        # this command has created is left out, because no other mount can have cached it under an earlier lease.
        return {inode.ino: inode.quota_dir for inode in inodes if inode.change > 1}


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
    change: _Change
    sender: int
    deadline: float
    timer: asyncio.TimerHandle
    waiting: list[Callable[[], None]]


class _Holder:
    """What one mount's kernel may have cached. Times are monotonic.

    The sets have two generations, which `age` replaces every HOLD_SECONDS. An inode therefore stays for between one and
    two such periods. That is cheaper than a time for each inode.

    Attributes:
        until: The time at which the last of the mount's holds runs out.
        everything_until: The time until which the mount holds all inodes, because it has too many to track.
        attributes, names: The inodes whose attributes and whose names it holds, with the newer generation first.
        invalidations: The invalidations that it has not acknowledged, by their numbers.
    """

    def __init__(self) -> None:
        self.until = self.everything_until = 0.0
        self.attributes: list[set[int]] = [set(), set()]
        self.names: list[set[int]] = [set(), set()]
        self.quota_dirs: dict[int, float] = {}
        """For each quota directory in which a lease has ended, the time until which all its inodes are held."""
        self.invalidated: set[int] = set()
        """The exceptions to `quota_dirs`: inodes whose attributes were invalidated after the last lease ended.

        `add` fills this. It is cleared when another lease ends, and when `quota_dirs` becomes empty.
        """
        self.invalidations: dict[int, _Invalidation] = {}
        self.unacknowledged: dict[int, int] = {}
        """For each inode in `invalidations`, the number of its last invalidation."""

    def age(self, now: float) -> None:
        """Drop the older generation of held inodes, and start a new one."""
        for generations in (self.attributes, self.names):
            generations[:] = set(), generations[0]
        self.quota_dirs = {quota_dir: until for quota_dir, until in self.quota_dirs.items() if now < until}
        if not self.quota_dirs:
            self.invalidated.clear()

    def is_affected(self, change: _Change, now: float) -> bool:
        """Return whether the mount's kernel may go on using cached data that a change has made stale.

        That includes inodes with an unacknowledged invalidation from an earlier change, which `add` has taken out of
        the held sets although the kernel may still have them. For example, if a directory is removed and created again,
        the second reply must also wait, because until then the kernel resolves the name to the old directory.
        """
        return now < self.until and (
            now < self.everything_until
            or not self.unacknowledged.keys().isdisjoint(change.inos)
            or any(not held.isdisjoint(change.inos) for held in self.attributes)
            or any(not held.isdisjoint(change.names) for held in self.names)
            or (bool(self.quota_dirs) and self._may_have_leased(change, now))
        )

    def _may_have_leased(self, change: _Change, now: float) -> bool:
        """Return whether the kernel may still have a changed inode from a lease that has just ended."""
        # Take each changed inode with its directory, and see whether that directory is still held. `invalidated` covers
        # only attributes, so it does not excuse an inode whose names have changed.
        return any(
            now < self.quota_dirs.get(quota_dir, 0.0) and (ino in change.names or ino not in self.invalidated)
            for ino, quota_dir in change.quota_dirs.items()
        )

    def add(self, invalidation: _Invalidation) -> None:
        """Record an invalidation that is being sent. Its inodes are tracked there from now on, instead of as held."""
        self.invalidations[invalidation.number] = invalidation
        self.unacknowledged.update(dict.fromkeys(invalidation.change.inos, invalidation.number))
        if self.quota_dirs:
            self.invalidated.update(invalidation.change.inos)
        for attributes, names in zip(self.attributes, self.names, strict=True):
            attributes.difference_update(invalidation.change.inos)
            names.difference_update(invalidation.change.names)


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
        self._polls: dict[int, tuple[PollCallback, asyncio.TimerHandle, int]] = {}
        """For each session, its long poll and the number of the last invalidation that it has received."""
        self._last_number = 0

    def on_answered(self, header: RequestHeader, request: object, reply: Reply) -> None:
        """Record that a mount may now cache the inodes in a reply, if the reply may reach its kernel."""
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
        change = _Change(outcome)
        now = self._now()
        session = header.session
        # The result is an encoded reply unless the command has failed with a CurveError.
        if header.cached and isinstance(outcome.result, bytes):
            # First record what the sender itself may have cached. It has answered its kernel from its leases without
            # asking. A batch of its journal can take single inodes out of a lease, so it holds those that the batch has
            # changed. If a lease has ended, it holds the whole quota directory.
            sender = self._hold(session, change.inos if isinstance(command, ReplayJournal) else ())
            for quota_dir in outcome.ended_leases:
                sender.quota_dirs[quota_dir] = sender.until
                # Under this lease, its kernel may have cached the inodes again that were invalidated earlier.
                sender.invalidated.clear()
            self.on_answered(header, command, decode_reply(cast("BaseCommand[Reply]", command), outcome.result))
        # A mount that has ended uses its cache no more, so nobody needs to wait for it.
        if isinstance(command, EndSession) and session in self._holders:
            self._holders[session].until = 0.0
            for number in list(self._holders[session].invalidations):
                self._finish(self._holders[session], number, "acknowledged")
        # A retry changes nothing, but the invalidations of its first attempt may be outstanding, and it must wait for
        # those. An administrator has no session by which retries are recognized, so each of its commands may be one.
        may_be_retry = outcome.is_duplicate or not session
        # No other mount has cached a leased inode, and a compaction changes nothing that a kernel caches.
        is_visible = bool(change.inos) and not (outcome.is_leased or isinstance(command, Compact))
        if not (is_visible or may_be_retry):
            send_reply()
            return
        # Count the acknowledgements that the reply waits for, plus one for the check at the end of this method.
        remaining = 1

        def count_down() -> None:
            nonlocal remaining
            remaining -= 1
            if not remaining:
                send_reply()

        for other, holder in self._holders.items():
            # The sender's own kernel is kept up to date by its mount.
            if other == session:
                continue
            awaited = [each for each in holder.invalidations.values() if each.sender == session] if may_be_retry else []
            if is_visible and holder.is_affected(change, now):
                awaited.append(self._notify(other, holder, change, session))
            for invalidation in awaited:
                remaining += 1
                invalidation.waiting.append(count_down)
        # A new leader does not know what the mounts cached under its predecessor, and waits until that has expired.
        if now < self._inherited_until and any(other != session for other in self._inherited):
            asyncio.get_running_loop().call_later(self._inherited_until - now, count_down)
        else:
            count_down()

    def watch(self, session: int, query: WatchInvalidations, answer: PollCallback) -> None:
        """Register a mount's long poll for cache invalidations, and process its acknowledgement of earlier ones.

        `answer` is called exactly once.
        """
        # The numbers of another leader's invalidations mean nothing here.
        received = query.number if query.term == self._term else 0
        # `_hold` holds the late inodes again, and always renews `holder.until`. An invalidation expires at that time,
        # so unfinished ones need the call even if no inode is late.
        if query.late or (received and query.unfinished):
            self._hold(session, query.late)
        holder = self._holders.get(session)
        if holder is not None and received:
            self._acknowledge(holder, query)
        # A mount has only one poll here, so an earlier one that is still open is answered first.
        self._answer_poll(session)
        timeout = _UNFINISHED_POLL_TIMEOUT if query.unfinished else POLL_TIMEOUT
        timer = asyncio.get_running_loop().call_later(timeout, self._answer_poll, session)
        self._polls[session] = answer, timer, received
        if holder is not None and any(number > received for number in holder.invalidations):
            self._answer_poll(session)

    def _acknowledge(self, holder: _Holder, query: WatchInvalidations) -> None:
        """Finish the invalidations that the holder has carried out, and extend the wait for the others."""
        blocked = set(query.unfinished)
        for invalidation in list(holder.invalidations.values()):
            if not (blocked.isdisjoint(invalidation.change.inos) and blocked.isdisjoint(invalidation.change.names)):
                # This one is unfinished. Later invalidations of any of its inodes must wait as well, because the kernel
                # may not see those changes before this one. See `_Holder.is_affected`.
                blocked.update(invalidation.change.inos)
                invalidation.timer.cancel()
                invalidation.timer = self._expire_at(
                    min(holder.until, invalidation.deadline), holder, invalidation.number
                )
            elif invalidation.number <= query.number:
                self._finish(holder, invalidation.number, "acknowledged")

    def _hold(self, session: int, inos: Collection[int]) -> _Holder:
        """Record that a mount may cache these inodes for the next HOLD_SECONDS, and return its record."""
        holder = self._holders.get(session)
        if holder is None:
            holder = self._holders[session] = _Holder()
            asyncio.get_running_loop().call_later(HOLD_SECONDS, self._age, session)
        holder.until = self._now() + HOLD_SECONDS
        if max(len(holder.attributes[0]), len(holder.names[0])) < MAX_HELD_INODES:
            holder.attributes[0].update(inos)
            holder.names[0].update(inos)
        else:
            holder.everything_until = holder.until
        return holder

    def _age(self, session: int) -> None:
        holder = self._holders[session]
        if self._now() < holder.until or holder.invalidations:
            holder.age(self._now())
            asyncio.get_running_loop().call_later(HOLD_SECONDS, self._age, session)
        else:
            del self._holders[session]

    def _notify(self, session: int, holder: _Holder, change: _Change, sender: int) -> _Invalidation:
        """Send a holder an invalidation, which ends by itself when the holder's cache has expired."""
        self._last_number += 1
        number = self._last_number
        timer = self._expire_at(holder.until, holder, number)
        invalidation = _Invalidation(number, change, sender, self._now() + MAX_WAIT_SECONDS, timer, [])
        holder.add(invalidation)
        self._answer_poll(session)
        return invalidation

    def _expire_at(self, time: float, holder: _Holder, number: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(time - self._now(), self._finish, holder, number, "expired")

    def _finish(self, holder: _Holder, number: int, outcome: str) -> None:
        """Stop waiting for one of a holder's invalidations."""
        invalidation = holder.invalidations.pop(number)
        invalidation.timer.cancel()
        self._counts[outcome] += 1
        for ino in invalidation.change.inos:
            if holder.unacknowledged.get(ino) == number:
                del holder.unacknowledged[ino]
        for callback in invalidation.waiting:
            callback()

    def _answer_poll(self, session: int) -> None:
        """End a mount's long poll, if it has one, with the invalidations that it has not received."""
        if session not in self._polls:
            return
        answer, timer, received = self._polls.pop(session)
        timer.cancel()
        reply = InvalidationsReply(term=self._term)
        for invalidation in self._holders[session].invalidations.values() if session in self._holders else ():
            if invalidation.number <= received:
                continue
            reply.attributes += invalidation.change.inos
            reply.names += invalidation.change.names
            reply.number = invalidation.number
            if len(reply.attributes) >= _MAX_INODES_PER_POLL:
                break
        answer(reply)
