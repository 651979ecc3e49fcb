"""Compare system calls with the local file system, for every file type, as root, the owner and another user."""

import errno
import itertools
import os
import stat
import time
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest

from tests.integration.fs.test_posix import as_user

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
OWNER = 65534
STRANGER = 65533
SECOND_GROUP = 65000
KINDS = {
    "file": stat.S_IFREG, "directory": stat.S_IFDIR, "fifo": stat.S_IFIFO, "socket": stat.S_IFSOCK,
    "block": stat.S_IFBLK, "character": stat.S_IFCHR, "link": stat.S_IFLNK,
}  # fmt: skip
NAMES = ("it", "other", "new", "n" * 255, "sticky", "sticky/it", "sticky/new", ".")
_CLOCK_REALTIME_COARSE = 5


def make(kind: int, name: str, mode: int = 0o6777) -> None:
    if kind == stat.S_IFDIR:
        os.mkdir(name, mode)
    elif kind == stat.S_IFLNK:
        os.symlink("nowhere", name)
    else:
        os.mknod(name, kind | mode, os.makedev(4095, 70000))


def remove(kind: int, name: str) -> None:
    (os.rmdir if kind == stat.S_IFDIR else os.unlink)(name)


def write(flags: int, data: bytes = b"x", offset: int = 0, *, unlinked: bool = False) -> object:
    """Write to the test file and return its mode, link count, size and the byte at `offset`."""
    file = os.open("it", os.O_RDWR | flags)
    try:
        if unlinked:
            os.unlink("it")
        os.pwrite(file, data, offset)
        seen = os.fstat(file)
        return seen.st_mode, seen.st_nlink, seen.st_size, os.pread(file, 1, offset)
    finally:
        os.close(file)


def set_times(seconds: int) -> object:
    os.utime("it", ns=(seconds * 10**9 + 1, seconds * 10**9 + 2), follow_symlinks=False)
    return os.lstat("it").st_atime_ns, os.lstat("it").st_mtime_ns


CALLS_FOR_ALL_TYPES: dict[str, Callable[[int], object]] = {
    "make": lambda kind: make(kind, "new"),
    "make in a setgid directory": lambda kind: make(kind, "sticky/new"),
    "make what exists": lambda kind: make(kind, "it"),
    "longest name": lambda _: os.rename("it", "n" * 255),
    "too long a name": lambda kind: make(kind, "n" * 256),
    "chmod": lambda _: os.chmod("it", 0o3711),
    "give away": lambda _: os.lchown("it", STRANGER, STRANGER),
    "change the group": lambda _: os.lchown("it", -1, SECOND_GROUP),
    "change neither": lambda _: os.lchown("other", -1, -1),
    "link": lambda _: os.link("it", "new", follow_symlinks=False),
    "remove one of two names": lambda _: (os.link("it", "new", follow_symlinks=False), os.unlink("it")),
    "rename over": lambda _: os.rename("it", "other"),
    "rename into sticky": lambda _: os.rename("it", "sticky/it"),
    "rename out of sticky": lambda _: os.rename("sticky/it", "new"),
    "rename over a full directory": lambda _: os.rename("it", "sticky"),
    "remove in sticky": lambda kind: remove(kind, "sticky/it"),
    "touch": lambda _: os.utime("it", follow_symlinks=False),
    "after 2106": lambda _: set_times(1 << 32),
}
CALLS_FOR_REGULAR_FILES: dict[str, Callable[[int], object]] = {
    "write": lambda _: write(0),
    "append": lambda _: write(os.O_APPEND),
    "write in step": lambda _: write(os.O_SYNC),
    "write beyond 4 GiB": lambda _: write(0, offset=(1 << 32) + 1),
    "write without a name": lambda _: write(0, unlinked=True),
    "open and cut": lambda _: write(os.O_TRUNC, b""),
    "truncate": lambda _: os.truncate("it", 1 << 40),
    "after 2038": lambda _: set_times(1 << 31),
    "before 1970": lambda _: set_times(-1000),
    "longest target": lambda _: os.symlink("t" * 4095, "new"),
    "longest path": lambda _: os.rename("it", "./" * 2046 + "new"),
    "too long a path": lambda _: os.rename("it", "./" * 2047 + "new"),
}


def prepare(kind: int) -> None:
    os.mkdir("sticky")
    os.chown("sticky", 0, 123)
    os.chmod("sticky", 0o3777)
    os.chmod(".", 0o777)
    for name, mode in (("it", 0o6777), ("other", 0o644), ("sticky/it", 0o777)):
        make(kind, name)
        os.lchown(name, OWNER, OWNER)
        if kind != stat.S_IFLNK:
            os.chmod(name, mode)


def stat_all() -> dict[str, os.stat_result]:
    return {name: os.lstat(name) for name in NAMES if os.path.lexists(name)}


def outcome(directory: Path, kind: int, call: Callable[[int], object], user: int) -> dict[str, Any]:
    directory.mkdir()
    with chdir(directory):
        prepare(kind)
        before = {each.st_ino: each for each in stat_all().values()}
        now = time.time_ns()
        # File timestamps come from the coarse clock, so wait for it to advance.
        while time.clock_gettime_ns(_CLOCK_REALTIME_COARSE) <= now:
            time.sleep(0.001)
        with as_user(user, SECOND_GROUP):
            try:
                found = {"result": call(kind)}
            except OSError as error:
                found = {"result": errno.errorcode[error.errno or 0]}
        for name, seen in stat_all().items():
            old = before.get(seen.st_ino)
            size = not stat.S_ISDIR(seen.st_mode) and seen.st_size
            changed = old and (seen.st_mtime_ns != old.st_mtime_ns, seen.st_ctime_ns != old.st_ctime_ns)
            found[name] = (oct(seen.st_mode), seen.st_uid, seen.st_gid, seen.st_nlink, seen.st_rdev, size, changed)
    return found


@pytest.mark.parametrize("kind", KINDS)
def test_results_attributes_and_timestamps_match_local_file_system(here: Path, tmp_path: Path, kind: str) -> None:
    calls = CALLS_FOR_ALL_TYPES | (CALLS_FOR_REGULAR_FILES if kind == "file" else {})
    differences = []
    for (name, call), user in itertools.product(calls.items(), (0, OWNER, STRANGER)):
        ours, local = (outcome(place / f"{name} {user}", KINDS[kind], call, user) for place in (here, tmp_path))
        differences += [
            f"{name} by {user}: {part} is {ours.get(part)}, not {local.get(part)}"
            for part in ("result", *NAMES)
            if ours.get(part) != local.get(part)
        ]
    assert not differences, "\n".join(differences)
