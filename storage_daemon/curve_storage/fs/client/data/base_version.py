"""Record which version of a file a staging file's writes are based on.

After a mount has crashed, its staged writes are applied only if the file still has that version. See
`fs.client.crash_recovery`.
"""

from __future__ import annotations

import hashlib
from struct import Struct
from typing import Final, NamedTuple

from curve_storage.fs.protocol.model import Inode

_LAYOUT: Final = Struct("<QQQqqQQIII")
_UNKNOWN: Final = -1


class BaseVersion(NamedTuple):
    """The identity of a staging file, and the state of the target file before its writes.

    Attributes:
        session, ino, number: Identify the staging file.
        time: The time of its first write.
        version, version_lease, mode, uid, gid: The fields of the `Inode` before the writes, if they are known.
        follows: The `tag` of the staging file that preceded this one when it was created, or 0.
    """

    session: int
    ino: int
    number: int
    time: int
    version: int = _UNKNOWN
    version_lease: int = 0
    follows: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0

    @property
    def is_known(self) -> bool:
        return self.version != _UNKNOWN

    def with_inode(self, inode: Inode | None) -> BaseVersion:
        """Return a copy whose version, mode and owner fields are taken from `inode`, or `self` if that is None."""
        if inode is None:
            return self
        return self._replace(
            version=inode.version, version_lease=inode.version_lease, mode=inode.mode, uid=inode.uid, gid=inode.gid
        )

    def leads_to(self, inode: Inode, commands: int) -> bool:
        """Return whether `inode` results from this version by exactly `commands` content changes and no others."""
        return self.is_known and inode.version == self.version + commands

    def tag(self, written: int) -> int:
        """Return a hash that identifies the staging file at the moment when it holds `written` bytes of data.

        The next staging file stores it in `follows`, so that crash recovery can detect missing writes in between.
        """
        return int.from_bytes(hashlib.blake2b(f"{self.number} {self.time} {written}".encode(), digest_size=8).digest())

    def pack(self) -> bytes:
        return _LAYOUT.pack(*self)

    @classmethod
    def unpack(cls, data: bytes) -> BaseVersion:
        return cls(*_LAYOUT.unpack(data))
