"""Buffer changes in memory while the database's disk is full. Their commands are already in the Raft log."""

from __future__ import annotations

from collections.abc import Sequence

from curve_storage.fs.metadata.keys import Range
from curve_storage.fs.metaserver.kv_store import Changes, Engine
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import LARGEST


class Backlog:
    """A `KeyReader` that overlays unwritten changes on the database, until the Raft group has been paused."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._changes: dict[bytes, bytes | None] = {}
        self._ranges: list[Range] = []

    def get(self, key: bytes) -> bytes | None:
        if key in self._changes:
            return self._changes[key]
        return None if _within(key, self._ranges) else self._engine.get(key)

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        mine = {key: value for key, value in self._changes.items() if start <= key < end}
        cut = any(first < end and start < last for first, last in self._ranges)
        stored = self._engine.scan(start, end, LARGEST if cut else limit + len(mine), backwards=backwards)
        found = {key: value for key, value in stored if not _within(key, self._ranges)} | mine
        return sorted(((key, value) for key, value in found.items() if value is not None), reverse=backwards)[:limit]

    def write(self, changes: Changes, ranges: Sequence[Range] = ()) -> None:
        if ranges:
            self._changes = {key: value for key, value in self._changes.items() if not _within(key, ranges)}
            self._ranges += ranges
        self._changes.update(changes)

    def store(self) -> None:
        """Write all buffered changes to the database atomically. Its errors are propagated."""
        self._engine.write(self._changes, self._ranges)


def _within(key: bytes, ranges: Sequence[Range]) -> bool:
    return any(start <= key < end for start, end in ranges)
