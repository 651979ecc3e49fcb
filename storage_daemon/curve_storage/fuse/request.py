"""What every operation is told of its request."""

from __future__ import annotations


class Request:
    """Who asks, and by which number: the kernel's own for the request, the same when it is repeated after a crash.
    Numbers are names only, without an order. flags, write_flags: of reads and writes; the first as of open(2)."""

    __slots__ = ("flags", "gid", "pid", "repeated", "uid", "unique", "write_flags")

    def __init__(
        self, unique: int, repeated: bool, uid: int, gid: int, pid: int, flags: int = 0, write_flags: int = 0
    ) -> None:
        self.unique = unique
        self.repeated = repeated
        self.uid = uid
        self.gid = gid
        self.pid = pid
        self.flags = flags
        self.write_flags = write_flags
