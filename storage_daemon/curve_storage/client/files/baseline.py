"""What a backing file would hold had no program written to it since it was last stored: records, not bytes.

Its file is a sequence of steps, each its length and CRC32C (u32, little-endian) and MessagePack. A `Push` or `Pull` is
noted before it begins, so that a successor ends the very same one. When a step is damaged, or the disk has no room for
one, the file is emptied and stays so; a successor then takes every byte in which the backing file differs from the
store for written here. When the file has grown much, one with only the outcome takes its place.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from crc32c import crc32c

from curve_storage.client.files.cached_file import Stamp
from curve_storage.client.files.extents import Extents
from curve_storage.files.model import LARGEST, Record
from curve_storage.files.requests import Write, encode
from curve_storage.units import MiB

Parts = Extents[Record | None]
"""None: zeros."""
_SLACK: Final = MiB
"""Bytes that the file may have beyond twice what it had when it was last written anew."""


class Anew(msgspec.Struct, array_like=True, tag=1):
    """The backing file is empty."""

    stamp: Stamp


class Push(msgspec.Struct, array_like=True, tag=2):
    """Of what was written here. name: under which the metaservers do it once."""

    command: Write
    name: int


class Pull(msgspec.Struct, array_like=True, tag=3):
    """Of what has changed otherwise, into the backing file."""

    stamp: Stamp
    parts: list[tuple[int, int, Record | None]]


class Ended(msgspec.Struct, array_like=True, tag=4):
    """The step before. stamp: of the file after it; None: it was refused."""

    stamp: Stamp | None


class Marked(msgspec.Struct, array_like=True, tag=5):
    """While the backing file has this mtime, the file has that of its last write."""

    mtime: int


Step = Anew | Push | Pull | Ended | Marked
_decode: Final = msgspec.msgpack.Decoder(Step).decode


def differing(old: Parts, new: Parts) -> list[tuple[int, int, Record | None]]:
    """What has to cover `old` to make it `new`."""

    def shown(parts: Parts, at: int) -> Record | None:
        return next((record for _, _, record in parts.within(at, at + 1)), None)

    edges = sorted({edge for parts in (old, new) for *both, _ in parts.within(0, LARGEST) for edge in both})
    return [(low, high, now) for low, high in itertools.pairwise(edges) if (now := shown(new, low)) != shown(old, low)]


class Baseline:
    """stamp: all of that version is in `parts`, and later pushes; its size counts these. known: False when the file was
    emptied, until the next `Anew`. begun: the step that has not ended. steps: in the file; 0: it takes none."""

    _file = -1

    def __init__(self, path: Path, *, empty: Stamp | None = None) -> None:
        """empty: it begins so. Raises OSError."""
        self.parts: Parts = Extents()
        self.stamp = Stamp(0, 0, 0, 0)
        self.known = False
        self.begun: Push | Pull | None = None
        self.mark = self.steps = self._size = self._condensed = 0
        self._path = path
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if empty is not None:
            path.write_bytes(_framed(encode(Anew(empty))))
        data = path.read_bytes()
        while (end := self._size + 8 + int.from_bytes(data[self._size : self._size + 4], "little")) <= len(data):
            if _framed(step := data[self._size + 8 : end]) != data[self._size : end] or not step:
                self.known, self.begun, self.steps, self._size = False, None, 0, 0
                break
            self._take(_decode(step))
            self.steps, self._size = self.steps + 1, end
        if self._size < len(data):
            os.ftruncate(self._file, self._size)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if self._file >= 0:
            close(self._file)

    def note(self, step: Step) -> None:
        """Raises OSError only when the file cannot even be emptied."""
        if self.steps:
            data, written = _framed(encode(step)), 0
            with suppress(OSError):
                written = os.pwrite(self._file, data, self._size)
            if written == len(data):
                self.steps, self._size = self.steps + 1, self._size + written
            else:
                os.ftruncate(self._file, 0)
                self.steps = 0
        self._take(step)
        if self.steps and self.begun is None and self._size > 2 * self._condensed + _SLACK:
            with suppress(OSError):  # the long one is as good
                self._condense()

    def _condense(self) -> None:
        """`steps` goes on counting: it is part of the names of pushes."""
        stamp, fresh = self.stamp, self._path.with_suffix(".condensed")
        steps = Anew(stamp), Pull(stamp, self.parts.within(0, LARGEST)), Ended(stamp), Marked(self.mark)
        self._condensed = self._size
        try:
            size = fresh.write_bytes(b"".join(_framed(encode(step)) for step in steps))
            file = os.open(fresh, os.O_RDWR | os.O_CLOEXEC)
            try:
                fresh.rename(self._path)
                self._file, file, self._size, self._condensed = file, self._file, size, size
            finally:
                os.close(file)
        finally:
            fresh.unlink(missing_ok=True)

    def _take(self, step: Step) -> None:
        if isinstance(step, Anew):
            self.parts, self.stamp, self.known, self.begun = Extents(), step.stamp, True, None
        elif isinstance(step, Marked):
            self.mark = step.mtime
        elif not isinstance(step, Ended):
            self.begun = step
        else:
            begun, self.begun = self.begun, None
            if isinstance(begun, Pull):
                for part in begun.parts:
                    self.parts.cover(*part)
                self.stamp = begun.stamp
            elif begun is not None and step.stamp is not None:
                for record in begun.command.records:
                    self.parts.cover(record.offset, record.end, record)
                size = max([self.stamp.size, *(record.end for record in begun.command.records)])
                self.stamp = (step.stamp if step.stamp.version == self.stamp.version + 1 else self.stamp)._replace(
                    size=size
                )


def _framed(step: bytes) -> bytes:
    return len(step).to_bytes(4, "little") + int(crc32c(step)).to_bytes(4, "little") + step
