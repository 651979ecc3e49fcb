"""A directory tree with the kinds of file and attribute that a backup must preserve."""

import hashlib
import os
import stat
import struct
from pathlib import Path
from typing import Any

from curve_storage.units import KiB, MiB

_ACL_ENTRIES = ((0x01, 7, -1), (0x02, 5, 1234), (0x04, 5, -1), (0x10, 5, -1), (0x20, 0, -1))
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in _ACL_ENTRIES)


def populate(top: Path, large_bytes: int = 41 * MiB) -> None:
    (nested := top / "a/b").mkdir(parents=True)
    os.setxattr(nested, "system.posix_acl_default", ACL)
    for number in range(200):
        (nested / str(number)).write_bytes(os.urandom(number * 200))
    (large := top / "large").write_bytes(os.urandom(large_bytes))
    with (top / "sparse").open("wb", buffering=0) as sparse:
        for offset in (0, 50 * KiB, 64 * MiB - 9):
            os.pwrite(sparse.fileno(), os.urandom(100 * KiB), offset)
            os.fsync(sparse.fileno())
        sparse.truncate(64 * MiB + 5)
        sparse.truncate(65 * MiB)
    os.link(large, nested / "link")
    os.symlink("../nowhere", top / os.fsdecode(b"not-utf-8-\xff"))
    os.mkfifo(top / "fifo")
    for path in (top, large):
        os.chown(path, 1234, 5678)
        os.chmod(path, 0o6751)
        os.setxattr(path, "user.note", b"\0binary")
        os.utime(path, ns=(123_456_789, 987_654_321))


def describe(top: Path, *, access_times: bool = True) -> dict[Path, tuple[Any, ...]]:
    found = {}
    first_names = {}
    for path in sorted([top, *top.rglob("*")]):
        name = path.relative_to(top)
        info = path.lstat()
        if stat.S_ISLNK(info.st_mode):
            content: Any = os.readlink(path)
        else:
            digest = stat.S_ISREG(info.st_mode) and hashlib.sha256(path.read_bytes()).hexdigest()
            content = digest, {each: os.getxattr(path, each) for each in os.listxattr(path)}
        accessed = info.st_atime_ns if access_times else None
        attributes = info.st_mode, info.st_uid, info.st_gid, info.st_nlink, accessed, info.st_mtime_ns
        found[name] = *attributes, first_names.setdefault(info.st_ino, name), content
    return found
