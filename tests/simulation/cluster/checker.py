"""Record client operations and check that every block is linearizable and that fencing holds.

The unit of checking is a 4 KiB block, or a 512-byte sector in blocks that are written partially. Each write stores its
unique number and the unit's address in each unit, so a read identifies the write that it observed; zeros count as write
0. A write that was never answered may take effect at any later time, or never. A write of an older writer must not take
effect after a write of a newer writer, or after the volume was reattached.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from struct import Struct
from typing import Any

BLOCK = 4096
SECTOR = 512
_PATTERN = Struct("<QII")
_MAX_SEARCH_STATES = 20_000
MAX_UNCHECKED_SHARE = 0.1
"""The share of units that may have too many possible orders to be checked to the end."""

Writer = tuple[int, int]
"""A writer's identity: its epoch and the sequence number of its open call. A larger tuple is a newer writer."""
Unit = tuple[str, int, int]
"""The (volume, block, sector) whose history is checked on its own. Sector -1 means the whole block."""


@dataclass(eq=False, slots=True)
class Operation:
    """One read, write or discard by a client."""

    number: int
    what: str
    writer: Writer
    reading: bool
    units: tuple[Unit, ...]
    begun: int
    since: float
    """The simulated time at which the operation began. In contrast, `begun` and `done` are line numbers of the trace.
    """
    values: dict[Unit, int] = field(default_factory=dict)
    done: int = -1


def pattern(number: int, unit: Unit) -> bytes:
    size = BLOCK if unit[2] < 0 else SECTOR
    return _PATTERN.pack(number, unit[1], unit[2] & 0xFFFF) * (size // _PATTERN.size)


class LinearizabilityError(Exception):
    """A history that is not linearizable. `upto` is the trace line at which this becomes apparent."""

    def __init__(self, what: str, upto: int) -> None:
        super().__init__(what)
        self.upto = upto


class History:
    """The record of all client operations and fences in a run."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self.operations = 0
        self.acknowledged = 0
        self.reads = 0
        self.fences: dict[str, int] = {}
        """For each volume, the epoch of its last confirmed attachment."""
        self._fenced_at: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        self._events: dict[Unit, list[tuple[str, Any, int]]] = {}
        self._open: dict[int, Operation] = {}
        self._waits: list[tuple[float, float, Operation]] = []
        """The (end time, duration in seconds, operation) of each operation that took more than a second."""

    def _line(self) -> int:
        return len(self.world.trace)

    def _time(self) -> float:
        return float(self.world.scheduler.time)

    def longest_wait(self, since: float, counts: Callable[[Operation], bool] = lambda _: True) -> tuple[float, str]:
        """Return the longest wait in seconds after `since`, and a description of the operation that waited.

        Unanswered operations count only for a volume's current writer, because others may have been fenced. Only
        operations for which `counts` is true are considered.
        """
        now = self._time()
        waits = [(min(seconds, end - since), operation) for end, seconds, operation in self._waits if end > since]
        waits += [
            (now - max(since, operation.since), operation)
            for operation in self._open.values()
            if operation.writer[0] >= self.fences.get(operation.units[0][0], 0)
        ]
        longest = max((wait for wait in waits if counts(wait[1])), key=lambda wait: wait[0], default=None)
        return (0.0, "nothing") if longest is None else (longest[0], f"#{longest[1].number} {longest[1].what}")

    def begin(
        self, who: str, what: str, writer: Writer, units: Iterable[Unit], *, reading: bool = False, zeros: bool = False
    ) -> Operation:
        self.operations += 1
        operation = Operation(self.operations, what, writer, reading, tuple(units), self._line(), self._time())
        if not reading:
            operation.values = dict.fromkeys(operation.units, 0 if zeros else operation.number)
        self._open[operation.number] = operation
        self.world.events += 1
        self.world.note(who, f"#{operation.number} {what}")
        for unit in operation.units:
            self._events.setdefault(unit, []).append(("begin", operation, self._line()))
        return operation

    def end(self, who: str, operation: Operation) -> None:
        operation.done = self._line() + 1
        self._open.pop(operation.number, None)
        if (seconds := self._time() - operation.since) > 1.0:
            self._waits.append((self._time(), seconds, operation))
        self.world.note(who, f"#{operation.number} done")
        self.acknowledged += not operation.reading
        self.reads += operation.reading
        for unit in operation.units:
            self._events[unit].append(("end", operation, self._line()))
        if not operation.reading:
            volume = operation.units[0][0]
            fences = [line for epoch, line in self._fenced_at[volume] if epoch > operation.writer[0]]
            if fences and operation.begun > fences[0]:
                self.world.fail(f"a fenced writer's write was acknowledged: #{operation.number} {operation.what}")

    def refused(self, writer: Writer, volume: str) -> None:
        """Stop counting a writer's open operations as waiting, because they have failed."""
        mine = [one.number for one in self._open.values() if one.writer == writer and one.units[0][0] == volume]
        for number in mine:
            del self._open[number]

    def fence(self, volume: str, epoch: int) -> None:
        """Record a confirmed attachment, after which no write of an older epoch may take effect."""
        self.world.note("-", f"{volume} is attached at epoch {epoch}")
        if epoch > self.fences.get(volume, 0):
            self._fenced_at[volume].append((epoch, self._line()))
        self.fences[volume] = epoch
        for unit, events in self._events.items():
            if unit[0] == volume:
                events.append(("fence", epoch, self._line()))

    def decode(self, operation: Operation, data: bytes, first: int) -> None:
        """Record which writes a read observed. `data` starts at block `first`."""
        for unit in operation.units:
            start = (unit[1] - first) * BLOCK + max(0, unit[2]) * SECTOR
            size = BLOCK if unit[2] < 0 else SECTOR
            found = data[start : start + size]
            number, block, sector = _PATTERN.unpack_from(found)
            if found == bytes(size):
                operation.values[unit] = 0
                continue
            if found != found[: _PATTERN.size] * (size // _PATTERN.size):
                self.world.fail(f"a mixture was read by #{operation.number} {operation.what} in {unit}")
            elif (block, sector) != (unit[1], unit[2] & 0xFFFF):
                self.world.fail(f"#{operation.number} {operation.what} in {unit} got what belongs to {block}/{sector}")
            operation.values[unit] = number

    # --- the check ---------------------------------------------------------------------------------------------------

    def check(self) -> int:
        """Check all operations so far, and return the number of units that were checked to the end.

        Raises:
            LinearizabilityError: No order explains a unit, or the share of unchecked units exceeds MAX_UNCHECKED_SHARE.
        """
        unchecked = [unit for unit, events in sorted(self._events.items()) if not _check_unit(unit, events)]
        if len(unchecked) > MAX_UNCHECKED_SHARE * len(self._events):
            raise LinearizabilityError(
                f"{len(unchecked)} of {len(self._events)} units have too many possible orders to be checked, for "
                f"example {unchecked[0]}. Reduce the number of concurrent writes in the workload",
                self._line(),
            )
        for unit in unchecked:
            self.world.note("-", f"{unit} has too many possible orders and was not checked to the end")
        return len(self._events) - len(unchecked)


_Config = tuple[int, Writer, frozenset[int]]
"""A search state: the value, the newest writer that took effect, and the pending operations already applied."""


def _check_unit(unit: Unit, events: list[tuple[str, Any, int]]) -> bool:
    """Search for a linearization of one unit's events, and return False if there are too many orders to try.

    Raises:
        LinearizabilityError: No order explains the events.
    """
    seen = {op.values[unit] for kind, op, _ in events if kind == "end" and op.reading}
    pending: dict[int, tuple[bool, int, Writer]] = {}
    configs: set[_Config] = {(0, (0, 0), frozenset())}
    log: list[str] = []

    def absorb(config: _Config) -> _Config:
        value, newest, taken = config
        reads = [n for n, (reading, wanted, _) in pending.items() if reading and n not in taken and wanted == value]
        return (value, newest, taken | frozenset(reads)) if reads else config

    def reachable(start: set[_Config], target: int | None) -> set[_Config]:
        """Return the states reachable by applying pending operations; with `target`, stop once that one is applied."""
        found: set[_Config] = set()
        visited: set[_Config] = set()
        stack = [absorb(config) for config in start]
        while stack:
            config = stack.pop()
            if config in visited:
                continue
            visited.add(config)
            if len(visited) > _MAX_SEARCH_STATES:
                raise OverflowError
            _, newest, taken = config
            if target is None:
                found.add(config)
            elif target in taken:
                found.add(config)
                continue
            for number, (reading, new, writer) in pending.items():
                if not reading and number not in taken and writer >= newest:
                    stack.append(absorb((new, writer, taken | {number})))
        return found

    for kind, subject, line in events:
        if kind == "fence":
            configs = {(value, max(newest, (subject, 0)), taken) for value, newest, taken in reachable(configs, None)}
            log.append(f"fence {subject}")
            continue
        op: Operation = subject
        if kind == "begin":
            if op.reading and op.done < 0:
                continue
            value = op.values.get(unit, 0)
            if not op.reading and op.done < 0 and value and value not in seen:
                # No read observed this unanswered write, so it can be ignored.
                continue
            pending[op.number] = (op.reading, value, op.writer)
            log.append(f"#{op.number} {op.what} by {op.writer}{f' gets {value}' if op.reading else f' puts {value}'}")
            continue
        log.append(f"#{op.number} done")
        try:
            configs = {(value, newest, taken - {op.number}) for value, newest, taken in reachable(configs, op.number)}
        except OverflowError:
            # There are too many orders to try, so the rest of this unit stays unchecked.
            return False
        del pending[op.number]
        if not configs:
            raise LinearizabilityError(
                f"no order explains #{op.number} {op.what} in {unit} (value {op.values.get(unit)}):\n  "
                + "\n  ".join(log[-25:]),
                line,
            )
    return True
