"""Track which contents each 4 KiB block may legally have, given the acknowledged writes.

Each block's content encodes its target, position and version, so torn, misplaced and stale blocks are all detected.
While a write is in flight, both the old and the new version are legal. Once a version has been read, only that version
is. This module performs no I/O.
"""

import random
import struct
import threading
from dataclasses import dataclass

from curve_storage.errors import Corruption
from curve_storage.units import BLOCK_SIZE

_HEAD = struct.Struct("<QQQQ")
_REPEAT = BLOCK_SIZE // _HEAD.size
_MASK = 2**64 - 1
LARGE_BLOCKS = 64
"""The size of a write to unwritten space. It is large enough to bypass the WAL."""
_REQUESTS_PER_LARGE_WRITE = 50


def content(salt: int, block: int, version: int) -> bytes:
    """Return the data of one version of a block. Version 0 means never written, and is all zeros."""
    if version == 0:
        return bytes(BLOCK_SIZE)
    return _HEAD.pack(salt, block, version, (block * 2654435761 ^ version * 40503 ^ salt) & _MASK) * _REPEAT


@dataclass(frozen=True)
class Span:
    """A range of adjacent blocks, with the version to write to them, or None for a read."""

    first: int
    count: int
    version: int | None

    @property
    def blocks(self) -> range:
        return range(self.first, self.first + self.count)


@dataclass(frozen=True)
class PointInTime:
    """The legal contents of a snapshot that was taken while writes continued.

    Attributes:
        spans: The reads that cover all tested blocks.
        oldest: The version of each written block that had been acknowledged when the snapshot was requested.
        newest: The last version that had been issued when the snapshot was complete.
    """

    salt: int
    spans: list[Span]
    oldest: dict[int, int]
    newest: int

    def check(self, span: Span, data: bytes, where: str) -> None:
        """Raise Corruption if a block that was read from a copy of the snapshot has illegal content."""
        for index, block in enumerate(span.blocks):
            found = data[index * BLOCK_SIZE : (index + 1) * BLOCK_SIZE]
            oldest = self.oldest.get(block, 0)
            version = _HEAD.unpack_from(found)[2]
            if not oldest <= version <= self.newest or found != content(self.salt, block, version):
                what = f"block {block} holds {_describe(found)}, not a version from {oldest} to {self.newest}"
                raise Corruption(what, where=where)


def _describe(found: bytes) -> str:
    salt, place, version, _ = _HEAD.unpack_from(found)
    if not any(found):
        return "zeros"
    if found == content(salt, place, version):
        return f"version {version} of block {place}"
    return f"a torn block ({found[:32].hex()})"


class Shadow:
    """A thread-safe model of a target's contents, which hands each block to one worker at a time.

    `areas` lists the tested ranges as (first block, number of blocks). Some requests are large writes that fill the
    blocks in `unwritten` from their start. The filled part becomes another area.
    """

    def __init__(self, areas: list[tuple[int, int]], seed: int, where: str, unwritten: range = range(0)) -> None:
        self.areas = list(areas)
        self._unwritten = unwritten
        self._filled = 0
        self.salt = seed & _MASK
        self.where = where
        # The number of acknowledged writes.
        self.writes = 0
        self._rng = random.Random(seed)
        self._lock = threading.Lock()
        self._acknowledged: dict[int, int] = {}
        self._possible: dict[int, set[int]] = {}
        self._busy: set[int] = set()
        self._next = 1

    def take(self) -> Span:
        """Choose a random read or write, and reserve its blocks until `acknowledge` or `check` is called."""
        with self._lock:
            large = self._take_unwritten()
            blocks = large or self._choose_blocks()
            start = blocks.start
            length = len(blocks)
            self._busy.update(blocks)
            if not large and self._rng.random() < 0.25:
                return Span(start, length, None)
            version = self._next
            self._next += 1
            for block in blocks:
                self._possible.setdefault(block, set()).add(version)
            return Span(start, length, version)

    def _take_unwritten(self) -> range | None:
        blocks = self._unwritten[self._filled : self._filled + LARGE_BLOCKS]
        if not blocks or self._rng.randrange(_REQUESTS_PER_LARGE_WRITE):
            return None
        if self._filled:
            self.areas.pop()
        self._filled += len(blocks)
        self.areas.append((self._unwritten.start, self._filled))
        return blocks

    def _choose_blocks(self) -> range:
        while True:
            first, count = self._rng.choice(self.areas)
            if first == self._unwritten.start and self._filled and self._rng.random() < 0.5:
                # A lagging replica may still need the latest large writes, so overwriting them is a special case.
                recent = min(count, 4 * LARGE_BLOCKS)
                first = first + count - recent
                count = recent
            length = min(self._rng.choice((1, 1, 1, 1, 2, 4, 16)), count)
            start = first + self._rng.randrange(count - length + 1)
            if self._busy.isdisjoint(blocks := range(start, start + length)):
                return blocks

    def data(self, span: Span) -> bytes:
        assert span.version is not None
        return b"".join(content(self.salt, block, span.version) for block in span.blocks)

    def acknowledge(self, span: Span) -> None:
        assert span.version is not None
        with self._lock:
            self.writes += 1
            for block in span.blocks:
                self._acknowledged[block] = span.version
                self._possible.pop(block, None)
            self._busy.difference_update(span.blocks)

    def check(self, span: Span, data: bytes | memoryview) -> None:
        """Verify the data of a read and release its blocks. Raise Corruption if a block has illegal content."""
        with self._lock:
            try:
                for index, block in enumerate(span.blocks):
                    found = bytes(data[index * BLOCK_SIZE : (index + 1) * BLOCK_SIZE])
                    self._check(block, found)
            finally:
                self._busy.difference_update(span.blocks)

    def _check(self, block: int, found: bytes) -> None:
        allowed = {self._acknowledged.get(block, 0)} | self._possible.get(block, set())
        for version in allowed:
            if found == content(self.salt, block, version):
                self._acknowledged[block] = version
                self._possible.pop(block, None)
                return
        versions = " or ".join(map(str, sorted(allowed)))
        raise Corruption(f"block {block} holds {_describe(found)}, not version {versions}", where=self.where)

    def spans(self) -> list[Span]:
        """Return the reads that cover all tested blocks."""
        with self._lock:
            return [
                Span(start, min(LARGE_BLOCKS, first + count - start), None)
                for first, count in self.areas
                for start in range(first, first + count, LARGE_BLOCKS)
            ]

    def acknowledged(self) -> dict[int, int]:
        """Return the last acknowledged version of each written block."""
        with self._lock:
            return dict(self._acknowledged)

    def point_since(self, acknowledged: dict[int, int]) -> PointInTime:
        """Return the legal contents of a snapshot that was taken between a call of `acknowledged` and now."""
        return PointInTime(self.salt, self.spans(), acknowledged, self._next - 1)
