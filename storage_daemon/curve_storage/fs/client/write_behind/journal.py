"""The changes that a mount has made under one lease, in a file named by the lease: there they outlive its data process.

Each line: length u32, CRC32C u32 (little-endian), a `Line` as MessagePack. It is written before the kernel is answered.
Nothing is synced: fsync waits for the metaservers. Of what a machine that has stopped left here, the lines up to the
first damage count. A checksum begins with mount, lease and place, so that no line counts anywhere else.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec
from crc32c import crc32c

from curve_storage.fs.protocol.requests import Journaled, Reply, encode
from curve_storage.telemetry import logs

_HEAD: Final = Struct("<II")

_log = logs.get("files")


class Line(msgspec.Struct, array_like=True):
    """unique: see `Head`. nodes: those that it has changed."""

    unique: int
    command: Journaled
    reply: Reply
    nodes: list[int]


_decode: Final = msgspec.msgpack.Decoder(Line).decode


class Journal:
    """path: `<mount>/journals/<name>`. size: bytes. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size = 0
        self._file = -1
        self._seed: int = crc32c("/".join(path.parts[-3:]).encode())

    def _checksum(self, body: bytes | memoryview, at: int) -> int:
        return int(crc32c(body, (self._seed + at) & 0xFFFFFFFF))

    def append(self, line: Line) -> None:
        """All of it or nothing: the next one overwrites a part."""
        if self._file < 0:
            self._file = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        body = encode(line)
        data = _HEAD.pack(len(body), self._checksum(body, self.size)) + body
        if os.pwrite(self._file, data, self.size) != len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))
        self.size += len(data)

    def read(self) -> list[Line]:
        """What a process before this one has written. A line that was cut short was never answered."""
        data, at, lines = memoryview(self.path.read_bytes()), 0, list[Line]()
        while at + _HEAD.size <= len(data):
            length, checksum = _HEAD.unpack_from(data, at)
            body = data[at + _HEAD.size : at + _HEAD.size + length]
            if not length or len(body) < length or self._checksum(body, at) != checksum:
                _log.warning(
                    "a journal ends in a line that is cut short or damaged; what is left of it is not sent",
                    path=str(self.path), lines=len(lines), bytes_left=len(data) - at,
                )  # fmt: skip
                break
            lines.append(_decode(body))
            at += _HEAD.size + length
        return lines

    def close(self) -> None:
        file, self._file = self._file, -1
        if file >= 0:
            os.close(file)

    def remove(self) -> None:
        self.close()
        self.path.unlink(missing_ok=True)
