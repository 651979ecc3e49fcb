"""What the notes of one writer (`program`) say: whether anything was lost, and how long it had to wait. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, order=True)
class Note:
    """at: seconds of the machine's clock. word: found (the newest record at a start), acknowledged (after a round of
    `seconds`, whose slowest step took `text`), ended (in order, when its pod was told to), failed (`text`)."""

    at: float
    word: str
    number: int
    seconds: float = 0.0
    text: str = ""


@dataclass(frozen=True)
class Wait:
    """moved: its pod ended in order at `begin`, and its successor's first write was acknowledged at `end`. Otherwise a
    stall: a step of I/O, or all from the last sign of a pod that died until that first write."""

    begin: float
    end: float
    moved: bool = False


def parse(texts: Iterable[str]) -> list[Note]:
    """Of all nodes that the writer was on, in the order of time. A line without its end is still being written."""
    lines = (line.split(" ", 4) for text in texts for line in text.split("\n")[:-1])
    return sorted(Note(float(at), word, int(number), float(seconds), text) for at, word, number, seconds, text in lines)


def losses(notes: Sequence[Note]) -> list[str]:
    """A sentence for each error that the writer has met, and each acknowledged write that was not there later."""
    found, acknowledged = [], 0
    for note in notes:
        if note.word == "failed":
            found.append(f"after record {acknowledged}: {note.text}")
        elif note.word == "found" and note.number < acknowledged:
            found.append(f"an acknowledged write is missing: record {note.number} is the newest, not {acknowledged}")
        elif note.word == "acknowledged":
            acknowledged = note.number
    return found


def waits(notes: Sequence[Note], *, rounds: bool = False) -> list[Wait]:
    """rounds: all steps of a write and its reads count as one."""
    found: list[Wait] = []
    before: Note | None = None
    started = False
    for note in notes:
        if note.word == "found":
            started = True
        elif note.word == "acknowledged":
            if started and before is not None:
                found.append(Wait(before.at, note.at, moved=before.word == "ended"))
            found.append(Wait(note.at - (note.seconds if rounds else float(note.text)), note.at))
            before, started = note, False
        elif note.word == "ended" and not started:
            before = note
    return found


def longest(all_waits: Iterable[Wait], begin: float, end: float, *, moved: bool = False) -> float:
    """Seconds of the longest stall, or move, that has ended in that time."""
    return max(
        (each.end - each.begin for each in all_waits if each.moved == moved and begin < each.end <= end), default=0.0
    )
