"""Checkers for files with several writers: close-to-open consistency of pages and sizes, appends, and locks."""

import errno
import itertools
from dataclasses import dataclass, field
from struct import Struct

from curve_storage.fs.protocol.model import CHUNK_SIZE
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from tests.simulation.fs.history import NEVER, Call, FileHistory
from tests.simulation.fs.kernel import PAGE

PLACES = (*range(0, 7 * PAGE, PAGE), CHUNK_SIZE - PAGE, CHUNK_SIZE)
"""The offsets of the pages in use. They cover inline data, data in objects, and both sides of a chunk boundary."""
_MARK = Struct("<II")


def marked(number: int, size: int) -> bytes:
    """Return data that identifies the write `number`. `size` must be a multiple of 8."""
    return _MARK.pack(number, size) * (size // _MARK.size)


def marks(data: bytes) -> list[int] | None:
    """Return the numbers of the writes that make up the data, or None if it is malformed."""
    found = []
    at = 0
    while at + _MARK.size <= len(data):
        number, size = _MARK.unpack_from(data, at)
        size = size or PAGE
        if size > len(data) or data[at : at + size] != (marked(number, size) if number else bytes(PAGE)):
            return None
        found.append(number)
        at += size
    return found if at == len(data) else None


Facts = dict[tuple[str, int], int]
"""What a change establishes, or an observation finds, about the pages of a file.

("data", offset) maps to the number of the write, or to 0 for zeros. ("within", offset) maps to whether the file is long
enough to contain that page.
"""


@dataclass(eq=False)
class Change:
    """A modification of a file.

    Attributes:
        sent: The moment after which every open must observe the change.
        by: The call that gave this guarantee.
        seen: The moment at which another mount first observed the change.
    """

    call: Call
    facts: Facts
    sent: float = NEVER
    by: Call | None = None
    seen: float = NEVER


@dataclass(eq=False)
class Observation:
    """An observation of a file, which must include all changes sent before `since`, the moment of its open or lock."""

    call: Call
    facts: Facts
    since: int


@dataclass(eq=False)
class Hold:
    """A lock requested by `call`. `span` is None for flock(2).

    Its holder relies on it until `ending`, and it is certainly released at `ended`.
    """

    call: Call
    span: range | None
    exclusive: bool
    ending: float = NEVER
    ended: float = NEVER
    writes: list[Change] = field(default_factory=list)

    def meets(self, other: Hold) -> bool:
        """Return whether the two locks conflict."""
        mine = self.span
        theirs = other.span
        if mine is None or theirs is None:
            return mine is theirs and (self.exclusive or other.exclusive)
        return mine.start < theirs.stop and theirs.start < mine.stop and (self.exclusive or other.exclusive)


class SharedFile:
    """The history of a file that starts empty. `check` raises if it violates close-to-open consistency."""

    def __init__(self, history: FileHistory) -> None:
        self.history = history
        empty = {(kind, place): 0 for kind in ("data", "within") for place in PLACES}
        self.changes = [Change(Call(0, "create", (), -1, 0), empty, sent=0)]
        self.looks: list[Observation] = []
        self.holds: list[Hold] = []

    def sent(self, by: Call, changes: list[Change]) -> None:
        """Record that the successful call `by` guarantees the visibility of changes completed before it began."""
        for change in changes:
            if change.by is None and change.call.succeeded and (change.call is by or change.call.done < by.begun):
                change.sent = by.done
                change.by = by

    def unlocked(self, by: Call, changes: list[Change]) -> None:
        """Record an unlock, which guarantees as much as a close.

        After an outage of the mount it guarantees nothing, because only close reports lost changes.
        """
        if not any(self.history.silent(by.mount)):
            self.sent(by, changes)

    def check(self) -> None:
        for look, change in itertools.product(self.looks, self.changes):
            shown = any(
                key[0] == "data" and value and change.facts.get(key) == value for key, value in look.facts.items()
            )
            if shown and look.call.mount != change.call.mount:
                change.seen = min(change.seen, look.call.done)
        for look in self.looks:
            for key, value in look.facts.items():
                self._check_look(look, key, value)
        self._check_locks()

    def _may_be_lost(self, change: Change, look: Observation) -> bool:
        if change.seen < look.call.begun:
            return False
        # An unsent change is lost with its lock or lease, and close reports the loss.
        if change.by is None:
            return any(each.start < look.call.done for each in self.history.silent(change.call.mount))
        return change.by.kind not in ("sync", "synced write") and bool(self.history.losses(change.by))

    def _check_look(self, look: Observation, key: tuple[str, int], value: int) -> None:
        mount = look.call.mount
        changes = [each for each in self.changes if key in each.facts and each.call.begun < look.call.done]
        owed = [
            each
            for each in changes
            if each.call.succeeded
            and (each.sent < look.since or (each.call.mount == mount and each.call.done < look.call.begun))
            and not self._may_be_lost(each, look)
        ]
        newer = None
        for change in (each for each in changes if each.facts[key] == value):
            there = change.sent if change.call.mount == mount else min(change.sent, change.seen)
            # A change that has returned never overwrites a later one, even if it is sent after an outage.
            over = min(there, change.call.done) if change.call.succeeded else there
            newer = next((each for each in owed if each.call.begun > over), None)
            if newer is None:
                return
        why = "which nobody has written" if newer is None else f"although this has come since: {newer.call}"
        raise look.call.broken(f"{key[0]} at {key[1]} is {value}, {why}; seen by")

    def _check_locks(self) -> None:
        history = self.history
        for hold in self.holds:
            call = hold.call
            others = [other for other in self.holds if other is not hold and other.meets(hold)]
            locked = [(other.call.begun, other.ended) for other in others]
            locked += history.unknown_locks(call)
            if call.error == errno.EAGAIN and not any(start < call.done and call.begun < end for start, end in locked):
                raise call.broken("a lock is refused that nobody has")
            for other in others if call.succeeded else ():
                if not (other.call.succeeded and other.call.done < call.done < other.ending):
                    continue
                # After an outage of its mount, the lock may have been lost before the reply arrived.
                late = history.silent(call.mount, SESSION_TTL)
                silent = history.silent(other.call.mount, SESSION_TTL)
                if any(each.start < call.done and call.begun < each.end for each in late):
                    continue
                if not any(each.start < call.done and other.call.begun < each.end for each in silent):
                    raise call.broken(f"two have a lock, {other.call} and")
                history.world.counts["locks lost"] += 1
                for change in other.writes:
                    if change.call.begun > call.done and min(change.sent, change.seen) != NEVER:
                        raise change.call.broken("a write takes effect after its lock was lost")


class Log:
    """The history of an append-only file. Each append's argument is its number, and a read returns those numbers."""

    def __init__(self, history: FileHistory) -> None:
        self.history = history
        self.appends: list[Call] = []
        self.reads: list[Call] = []
        self.closed: dict[Call, float] = {}
        """For each append, the moment at which the successful close of its handle made it durable."""

    def _is_at_risk(self, append: Call) -> bool:
        """Return whether `append` may be lost or reordered, because its mount had an outage before the close."""
        closed = self.closed.get(append, NEVER)
        return any(append.begun < each.end and each.start < closed for each in self.history.silent(append.mount))

    def check(self) -> None:
        """Raise LinearizabilityError if an append is missing, duplicated or out of order, or if two reads disagree."""
        appends = {call.arguments[0]: call for call in self.appends}
        at_risk = {number for number, call in appends.items() if self._is_at_risk(call)}
        # A mount sees its own appends even if they are lost later.
        reads = [
            call
            for call in self.reads
            if call.succeeded
            and not any(appends[each].mount == call.mount for each in at_risk & {*(call.result or ())})
        ]
        longest = max((call.result or [] for call in reads), key=len, default=[])
        for read in reads:
            found = read.result
            if found is None or not appends.keys() >= set(found):
                raise read.broken("a log has what nobody has appended")
            if len(set(found)) < len(found):
                raise read.broken("an append was done twice")
            if found != longest[: len(found)]:
                raise read.broken(f"a log that is {longest} at another time")
            for number, call in appends.items():
                if call.succeeded and call.done < read.begun and number not in found and number not in at_risk:
                    raise read.broken(f"append {number} is missing")
            for earlier, later in itertools.pairwise(found):
                if later not in at_risk and appends[later].succeeded and appends[later].done < appends[earlier].begun:
                    raise read.broken(f"append {later} is behind one that began after it")
