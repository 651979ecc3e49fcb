"""What a stage's writes go on top of. Only by that can they be stored when their mount is lost, see `salvage`."""

from __future__ import annotations

import hashlib
from struct import Struct
from typing import Final, NamedTuple

from curve_storage.fs.protocol.model import Inode

_FORM: Final = Struct("<QQQqqQQIII")
_UNKNOWN: Final = -1


class Basis(NamedTuple):
    """session, node, number, time (of its first write): which stage. version, origin, mode, uid, gid: of the file
    before it, as in `Inode`, when that is known. follows: the `tag` of the stage that was before it when it began; 0:
    none."""

    session: int
    node: int
    number: int
    time: int
    version: int = _UNKNOWN
    origin: int = 0
    follows: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0

    @property
    def known(self) -> bool:
        return self.version != _UNKNOWN

    def on(self, inode: Inode | None) -> Basis:
        if inode is None:
            return self
        return self._replace(version=inode.version, origin=inode.origin, mode=inode.mode, uid=inode.uid, gid=inode.gid)

    def gives(self, inode: Inode, commands: int) -> bool:
        """Whether that content is this one after so many commands of the mount, with nobody else's between."""
        return self.known and inode.version == self.version + commands

    def tag(self, written: int) -> int:
        """Of its stage, when that has so many bytes of data."""
        return int.from_bytes(hashlib.blake2b(f"{self.number} {self.time} {written}".encode(), digest_size=8).digest())

    def pack(self) -> bytes:
        return _FORM.pack(*self)

    @classmethod
    def unpack(cls, data: bytes) -> Basis:
        return cls(*_FORM.unpack(data))
