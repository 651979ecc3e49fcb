"""Find lost writes and I/O stalls in the log of one `writer`. This module performs no I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, order=True)
class LogEntry:
    """One entry of a writer's log, recorded at wall-clock time `at`.

    `word` is one of:
    - found: The writer started, and `number` is the newest record on disk.
    - acknowledged: An iteration completed in `seconds`, and `text` is the duration of its slowest step.
    - ended: The writer shut down gracefully.
    - failed: The writer hit the error in `text`.
    """

    at: float
    word: str
    number: int
    seconds: float = 0.0
    text: str = ""


@dataclass(frozen=True)
class Wait:
    """A period in which a writer made no progress.

    If `moved` is true, it lasts from a pod's graceful shutdown to its successor's first acknowledged write. Otherwise
    it is a stall: one I/O step, or the time from a crashed pod's last entry to its successor's first write.
    """

    begin: float
    end: float
    moved: bool = False


def parse(texts: Iterable[str]) -> list[LogEntry]:
    """Merge a writer's logs from all nodes in time order, ignoring an incomplete last line in each."""
    lines = (line.split(" ", 4) for text in texts for line in text.split("\n")[:-1])
    return sorted(
        LogEntry(float(at), word, int(number), float(seconds), text) for at, word, number, seconds, text in lines
    )


def losses(notes: Sequence[LogEntry]) -> list[str]:
    """Return a message for each error that the writer logged and each acknowledged write that was later missing."""
    found = []
    acknowledged = 0
    for note in notes:
        if note.word == "failed":
            found.append(f"after record {acknowledged}: {note.text}")
        elif note.word == "found" and note.number < acknowledged:
            found.append(f"an acknowledged write is missing: record {note.number} is the newest, not {acknowledged}")
        elif note.word == "acknowledged":
            acknowledged = note.number
    return found


def waits(notes: Sequence[LogEntry], *, rounds: bool = False) -> list[Wait]:
    """Return the waits in a log. With `rounds`, a write and its verifying reads count as a single wait."""
    found: list[Wait] = []
    before: LogEntry | None = None
    started = False
    for note in notes:
        if note.word == "found":
            started = True
        elif note.word == "acknowledged":
            if started and before is not None:
                found.append(Wait(before.at, note.at, moved=before.word == "ended"))
            found.append(Wait(note.at - (note.seconds if rounds else float(note.text)), note.at))
            before = note
            started = False
        elif note.word == "ended" and not started:
            before = note
    return found


def longest(all_waits: Iterable[Wait], begin: float, end: float, *, moved: bool = False) -> float:
    """Return the duration of the longest stall (or pod move, if `moved`) that ended between `begin` and `end`."""
    return max(
        (each.end - each.begin for each in all_waits if each.moved == moved and begin < each.end <= end), default=0.0
    )
