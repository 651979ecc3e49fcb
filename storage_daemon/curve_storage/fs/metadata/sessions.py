"""Execute each command of a mount exactly once.

A command may arrive twice, arrive late, or be sent again by the mount's next data process after a crash or an upgrade.
Each process numbers its commands and reports the lowest number whose reply it may still need. Replies are cached until
then, and a command with a lower number is rejected as a delayed duplicate.

A new process does not know its predecessor's numbers, but the kernel resends unanswered FUSE requests with their
original IDs. Replies are therefore cached by that request ID. The replies to earlier processes are kept until the
current process reports that no such request remains (`RequestHeader.settled`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from curve_storage.errors import Aborted, CurveError, Fenced
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metadata.state import State
from curve_storage.fs.protocol.requests import SESSION_TTL, Command, Head, Renew, encode


class Answer(msgspec.Struct, array_like=True):
    """An encoded reply, with the process generation and sequence number of the command that produced it."""

    generation: int
    number: int
    reply: bytes


class Session(msgspec.Struct, array_like=True):
    """The state that a partition keeps for one mount.

    Attributes:
        last_seen: The time of the mount's last command, on the partition's clock.
        replies: Cached replies by request ID or, for commands without one, by the negated sequence number.
        ended: Whether the mount has ended. The record is kept so that no delayed command takes effect.
        journals: The number of applied journal entries for each lease. It is kept until the mount releases the lease,
            even if the lease has expired.
    """

    generation: int = 0
    low: int = 0
    seen: int = 0
    answers: dict[int, Answer] = {}
    left: bool = False
    journals: dict[int, int] = {}
    limit: int = 0
    """Milliseconds without contact after which the mount is overdue; 0 means never."""
    overdue: bool = False
    """Whether the mount's staged writes are too old. They fail with ETIME until the mount has set them aside."""
    last_late_lease: int = 0
    """The journals of leases with IDs up to this one are too old, and are always rejected."""

    def check_silence(self, state: State, command: Command) -> bool:
        """Mark the mount as overdue if it has been out of contact for too long, and return whether it has.

        Call this before `on_command`. The partition's clock advances only while commands arrive, so an outage of the
        whole cluster does not count.
        """
        known = self.limit > 0
        if isinstance(command, Renew) and command.limit:
            self.limit = command.limit
        silent = known and state.clock - self.seen > self.limit
        if silent:
            self.overdue, self.last_late_lease = True, state.leased
        return silent

    def refusal(self, head: Head) -> CurveError | None:
        """Return an error if the command is from a fenced process or is a delayed duplicate, otherwise None."""
        where = f"mount {head.session:x}"
        if head.generation < self.generation or self.left:
            return Fenced("the mount has ended, or a newer data process has taken it over", where=where)
        if head.generation == self.generation and head.number < self.low:
            return Aborted("rejected a delayed duplicate of a command that was already answered", where=where)
        return None

    def hear(self, head: Head, clock: int) -> bytes | None:
        """Record a command's arrival, prune the reply cache, and return the cached reply if it is a duplicate."""
        self.low = max(self.low, head.low) if head.generation == self.generation else head.low
        self.generation, self.seen = head.generation, clock
        known, put_off = self.answers.get(_name(head)), self.answers.get(-head.number)
        self.answers = {
            name: answer
            for name, answer in self.answers.items()
            if (answer.number >= self.low if answer.generation == head.generation else name > 0 and not head.settled)
        }
        if put_off is not None and put_off.generation == head.generation:
            return put_off.reply
        if known is None or (not head.unique and known.generation != head.generation):
            return None
        self.keep(head, known.reply)
        return known.reply

    def keep(self, head: Head, reply: bytes) -> None:
        self.answers[_name(head)] = Answer(head.generation, head.number, reply)

    def put_off(self, head: Head, reply: bytes) -> None:
        """Cache a lease conflict under the command's sequence number only.

        The client retries with a new number and the same request ID. The retry must run, but a duplicate of this
        attempt must not.
        """
        self.keep(head._replace(unique=0), reply)


_decode: Final = msgspec.msgpack.Decoder(Session).decode


def _name(head: Head) -> int:
    return head.unique or -head.number


def load(partition: Partition, session: int) -> Session:
    """Return the stored session, or a new one if the mount is unknown."""
    found = partition.get(keys.key(keys.SESSION, session))
    return Session() if found is None else _decode(found)


def store(partition: Partition, number: int, session: Session) -> None:
    partition.put(keys.key(keys.SESSION, number), encode(session))


def alive(partition: Partition, number: int) -> bool:
    """Return whether a session has not ended and has sent a command within SESSION_TTL."""
    session = load(partition, number)
    return not session.left and partition.state.clock - session.seen <= SESSION_TTL * 1000
