"""When each chunk of a copyset has last changed: by it a member that lacks log entries receives only what it lacks.

Kept in `changes` beside the checkpoint's `meta`, in sealed msgpack: versions before it leave the file as it is, and one
that does not belong to `meta` (they have run meanwhile, or a crash came between the two) says nothing. Then the history
begins anew at the checkpoint, and members that are behind it receive everything.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.errors import Corruption
from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system.atomic_file import seal, unseal
from curve_storage.units import BLOCK_SIZE

FILE = "changes"
NEXT = "changes.next"
_MAGIC = b"CURVECHG"
_VERSION = 1
_FORGOTTEN = 60
"""Checkpoints after the last copy: with a load an hour, and without one there is nothing to remember."""
_PARTS = 8


class ChangedBlocks:
    """Which blocks have changed, noted anew from the start of each copy of the replica on: the next copy for the same
    member sends no more than these. In memory only."""

    __slots__ = ("_newest", "_parts", "age", "copies")

    def __init__(self) -> None:
        self._newest: dict[int, int] = {}
        """Chunk → its blocks, as bits of a number."""
        self._parts: list[tuple[int, dict[int, int]]] = []
        """Changes after a log index, and up to that of the next part."""
        self.copies = 0
        """Under way."""
        self.age = 0

    def begin(self, applied: int) -> None:
        if not self._parts or self._parts[-1][0] < applied:
            self._newest = {}
            self._parts = [*self._parts[1 - _PARTS :], (applied, self._newest)]

    def note(self, chunk: int, offset: int, length: int) -> None:
        first, end = offset // BLOCK_SIZE, -(-(offset + length) // BLOCK_SIZE)
        self._newest[chunk] = self._newest.get(chunk, 0) | (1 << end) - (1 << first)

    def knows(self, after: int) -> bool:
        """Whether all changes after this log index are noted."""
        return bool(self._parts) and self._parts[0][0] <= after

    def runs(self, chunk: int, after: int, first: int, count: int) -> list[tuple[int, int]]:
        """(first block, count) of the stretches among `count` blocks that have changed after the log index `after`, or
        a little earlier."""
        bits = 0
        for since, blocks in reversed(self._parts):
            bits |= blocks.get(chunk, 0)
            if since <= after:
                break
        found, bits = [], bits >> first & (1 << count) - 1
        while bits:
            skipped = (bits & -bits).bit_length() - 1
            bits >>= skipped
            changed = (~bits & bits + 1).bit_length() - 1
            bits >>= changed
            found.append((first + skipped, changed))
            first += skipped + changed
        return found


@dataclass(slots=True)
class ChangeIndex:
    """since: nothing is known of changes up to this log index. last: chunk → log index, not below that of its last
    change; chunks that are not named have not changed after `since`. recent: during copies and a while after."""

    since: int = 0
    last: dict[int, int] = field(default_factory=dict)
    recent: ChangedBlocks | None = None

    def copy(self) -> ChangeIndex:
        return ChangeIndex(self.since, dict(self.last))

    def changed(self, chunk: int, index: int, offset: int, length: int) -> None:
        """index: that of the log entry, or a little more."""
        self.last[chunk] = index
        if self.recent is not None:
            self.recent.note(chunk, offset, length)

    def forget(self, chunks: Iterable[int]) -> None:
        """They are deleted. Blocks that a new chunk of the number has are new, too."""
        for chunk in chunks:
            self.last.pop(chunk, None)

    def copying(self, applied: int) -> None:
        """A copy of the state at log index `applied` begins."""
        if self.recent is None:
            self.recent = ChangedBlocks()
        self.recent.begin(applied)
        self.recent.copies += 1

    def checkpointed(self, *, learners: bool = False) -> None:
        """learners: there are some, and their next copy may wait for hours behind others."""
        if self.recent is not None and not self.recent.copies and not learners:
            self.recent.age += 1
            if self.recent.age > _FORGOTTEN:
                self.recent = None

    def unchanged(self, chunks: Iterable[int], after: int) -> set[int]:
        """Those of the chunks that are as they were when the log index `after` was applied."""
        if after < self.since:
            return set()
        last = self.last
        return {chunk for chunk in chunks if last.get(chunk, 0) <= after}

    def encode(self, group: int, index: int, term: int) -> bytes:
        """group, index, term: of the `meta` that this belongs to."""
        body = {
            "version": _VERSION,
            "of": [group, index, term],
            "since": self.since,
            "chunks": array("Q", self.last.keys()).tobytes(),
            "indexes": array("Q", self.last.values()).tobytes(),
        }
        return seal(_MAGIC, msgspec.msgpack.encode(body))


def decode(data: bytes, group: int, index: int, term: int, *, where: str) -> ChangeIndex:
    """Raises Corruption, also when it belongs to another state."""
    body = unseal(_MAGIC, data, where=where)
    try:
        state: dict[str, Any] = msgspec.msgpack.decode(body)
        if state["version"] != _VERSION or state["of"] != [group, index, term]:
            raise Corruption("it belongs to another state", where=where)
        chunks, indexes = array("Q"), array("Q")
        chunks.frombytes(state["chunks"])
        indexes.frombytes(state["indexes"])
        return ChangeIndex(state["since"], dict(zip(chunks, indexes, strict=True)))
    except (KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
        raise Corruption(f"not readable: {error}", where=where) from error


def load(directory: Path, group: int, index: int, term: int) -> ChangeIndex:
    """What is known of the checkpoint with this `meta`."""
    for name in (FILE, NEXT):
        with suppress(Corruption, OSError):
            return decode((directory / name).read_bytes(), group, index, term, where=str(directory / name))
    return ChangeIndex(since=index)


def prepare(directory: Path, data: bytes) -> bool:
    """Ahead of the `meta` that it belongs to, which makes the name durable. Until `settle` the old one stays beside it.
    False: there is no space for it, and the checkpoint goes without. Raises OSError."""
    path = directory / NEXT
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            view = memoryview(data)
            while view:
                view = view[os.write(descriptor, view) :]
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        with suppress(FileNotFoundError):
            os.unlink(path)
        return False
    return True


def settle(directory: Path) -> None:
    """After the `meta`. Raises OSError."""
    os.rename(directory / NEXT, directory / FILE)
