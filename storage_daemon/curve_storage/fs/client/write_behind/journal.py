"""The journal of one lease: a local file in which the mount's changes survive a crash of its data process.

Each entry consists of a length (u32), a CRC32C (u32, both little-endian) and a `JournalEntry` as MessagePack. It is
written before the kernel gets its reply. The file is never synced; fsync waits for the metaservers instead.

The entries up to the first corrupt one are valid. Each checksum is seeded with the mount, the lease and the entry's
offset, so stale data from another file or position is never accepted.

A lease is a mount's temporary, exclusive right to change certain inodes locally and to send the changes later. The
mount's next data process reads the journal for two purposes: it sends the changes that the metaservers lack, and it
answers the requests that the kernel resends with the recorded replies.
"""

import errno
import os
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec
from crc32c import crc32c

from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.leases import JournaledCommand
from curve_storage.telemetry import logs

_HEADER: Final = Struct("<II")

_log = logs.get("files")


class JournalEntry(msgspec.Struct, array_like=True):
    """One journaled command, with its FUSE request ID, its encoded reply and the inodes that it changed."""

    request_id: int
    command: JournaledCommand
    reply: bytes
    inos: list[int]


_decode: Final = msgspec.msgpack.Decoder(JournalEntry).decode


class Journal:
    """An append-only journal file at `<mount>/journals/<name>`, `size` bytes long. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size = 0
        self._file = -1
        # The last three parts of the path identify the mount and the lease.
        self._seed: int = crc32c("/".join(path.parts[-3:]).encode())

    def _checksum(self, body: bytes | memoryview, at: int) -> int:
        return int(crc32c(body, (self._seed + at) & 0xFFFFFFFF))

    def append(self, entry: JournalEntry) -> None:
        """Append an entry. If it is only partly written, the next entry overwrites it."""
        if self._file < 0:
            self._file = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        body = encode(entry)
        data = _HEADER.pack(len(body), self._checksum(body, self.size)) + body
        if os.pwrite(self._file, data, self.size) != len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))
        self.size += len(data)

    def read(self) -> list[JournalEntry]:
        """Return the valid entries that an earlier process has written. A torn last entry was never acknowledged."""
        data = memoryview(self.path.read_bytes())
        at = 0
        entries = list[JournalEntry]()
        while at + _HEADER.size <= len(data):
            length, checksum = _HEADER.unpack_from(data, at)
            body = data[at + _HEADER.size : at + _HEADER.size + length]
            # No entry is empty, so a length of 0 means a range of zeros instead of a header.
            if not length or len(body) < length or self._checksum(body, at) != checksum:
                _log.warning(
                    "a write-behind journal has a truncated or corrupt entry; the rest of the journal is not sent",
                    path=str(self.path), lines=len(entries), bytes_left=len(data) - at,
                )  # fmt: skip
                break
            entries.append(_decode(body))
            at += _HEADER.size + length
        return entries

    def truncate(self, count: int) -> None:
        """Remove all entries after the first `count`, because the metaserver has rejected them."""
        data = self.path.read_bytes()
        size = 0
        for _ in range(count):
            if size + _HEADER.size <= len(data):
                size += _HEADER.size + _HEADER.unpack_from(data, size)[0]
        if self._file < 0:
            self._file = os.open(self.path, os.O_WRONLY | os.O_CLOEXEC)
        self.size = min(size, len(data))
        os.ftruncate(self._file, self.size)

    def close(self) -> None:
        file = self._file
        self._file = -1
        if file >= 0:
            os.close(file)

    def remove(self) -> None:
        self.close()
        self.path.unlink(missing_ok=True)
