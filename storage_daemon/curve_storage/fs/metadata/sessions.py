"""Exactly once: a mount's commands may arrive twice, late, and again from its next data process.

A process numbers its commands, and tells the lowest number whose answer it may still need. Answers are kept until then;
what comes with a lower number is a late copy. A successor knows no numbers, but the kernel gives it the unanswered
requests under their old names: so answers are found by that name, and those of earlier processes stay until the present
one says that no such request is left.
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
    generation: int
    number: int
    reply: bytes


class Session(msgspec.Struct, array_like=True):
    """seen: on the partition's clock. answers: by the kernel's name, else by the negative number. left: the mount has
    ended; this stays, so that no late command takes effect. journals: by lease, how many of its lines were applied;
    until it is given back, also when it has ended."""

    generation: int = 0
    low: int = 0
    seen: int = 0
    answers: dict[int, Answer] = {}
    left: bool = False
    journals: dict[int, int] = {}
    limit: int = 0
    """Milliseconds of silence after which the mount is overdue; 0 means never."""
    overdue: bool = False
    """The mount's staged writes are too old. They are refused with ETIME until it has set them aside."""
    last_late_lease: int = 0
    """The journals of leases up to this number are too old, and are always refused."""

    def check_silence(self, state: State, command: Command) -> bool:
        """Marks the mount as overdue if it has been silent for too long, and returns whether it has.

        Call this before `hear`. The partition's clock advances only while commands arrive, so an outage of the whole
        cluster does not count.
        """
        known = self.limit > 0
        if isinstance(command, Renew) and command.limit:
            self.limit = command.limit
        silent = known and state.clock - self.seen > self.limit
        if silent:
            self.overdue, self.last_late_lease = True, state.leased
        return silent

    def refusal(self, head: Head) -> CurveError | None:
        """Why the command must not be applied."""
        where = f"mount {head.session:x}"
        if head.generation < self.generation or self.left:
            return Fenced("another process serves this mount now, or it has ended", where=where)
        if head.generation == self.generation and head.number < self.low:
            return Aborted("this is a late copy of a command that was answered", where=where)
        return None

    def hear(self, head: Head, clock: int) -> bytes | None:
        """The reply that this command has had before."""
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
        """It has met a lease. It comes again with another number, and no copy of this one may take effect."""
        self.keep(head._replace(unique=0), reply)


_decode: Final = msgspec.msgpack.Decoder(Session).decode


def _name(head: Head) -> int:
    return head.unique or -head.number


def load(partition: Partition, session: int) -> Session:
    found = partition.get(keys.key(keys.SESSION, session))
    return Session() if found is None else _decode(found)


def store(partition: Partition, number: int, session: Session) -> None:
    partition.put(keys.key(keys.SESSION, number), encode(session))


def alive(partition: Partition, number: int) -> bool:
    session = load(partition, number)
    return not session.left and partition.state.clock - session.seen <= SESSION_TTL * 1000
