"""Run random system calls on a mount and on a local directory, and compare results, errors and trees.

Usage: load.py SEED MOUNT OTHER_MOUNT LOCAL

The program runs until its standard input is closed and prints "." for every call. It periodically switches to the other
mount while no file is open, and checks that the tree there is identical. The last line gives the number of calls and
the duration of the slowest in seconds.
"""

import ctypes
import errno
import hashlib
import mmap
import os
import random
import select
import stat
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from curve_storage.fs.protocol.model import CHUNK_SIZE, INLINE_LIMIT, OBJECT_SIZE

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
NAMES = ("a", "b", "c", "d", "a/a", "a/b", "b/a", "b/b", "a/a/a")
Call = Callable[[Path, list[int]], Any]


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def rename2(old: Path, new: Path, flags: int) -> None:
    checked(_libc.renameat2(-100, bytes(old), -100, bytes(new), flags))


def fallocate(file: int, mode: int, offset: int, length: int) -> None:
    checked(_libc.fallocate(file, mode, offset, length))


def content(path: Path) -> str:
    """Return a hash of all regions of the file that the random calls can write."""
    with path.open("rb") as file:
        parts = [
            os.pread(file.fileno(), 1 << 20, start) for start in (0, OBJECT_SIZE - (1 << 19), CHUNK_SIZE - (1 << 19))
        ]
    return hashlib.sha1(b"".join(parts)).hexdigest()


def tree(root: Path) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for entry in os.scandir(root):
        path = Path(entry.path)
        info = entry.stat(follow_symlinks=False)
        if stat.S_ISLNK(info.st_mode):
            what: Any = os.readlink(path)
        else:
            what = tree(path) if stat.S_ISDIR(info.st_mode) else (info.st_size, content(path))
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        found[entry.name] = (oct(info.st_mode), info.st_nlink, what, attributes)
    return found


def tree_after_others(root: Path) -> dict[str, Any]:
    """Read the tree, retrying on ESTALE.

    While any rename is in progress on this mount, the kernel cannot follow a directory that another mount has moved.
    """
    deadline = time.monotonic() + 60
    while True:
        try:
            return tree(root)
        except OSError as error:
            if error.errno != errno.ESTALE or time.monotonic() > deadline:
                raise


def mapped(file: int, offset: int, data: bytes) -> None:
    if offset + len(data) <= os.fstat(file).st_size:
        with mmap.mmap(file, 0) as memory:
            memory[offset : offset + len(data)] = data


def on_names(rng: random.Random) -> tuple[str, Call]:
    one = rng.choice(NAMES)
    two = rng.choice(NAMES)
    flags = rng.choice((0, 0, 1, 2))
    value = rng.randbytes(8)
    calls: dict[str, Call] = {
        "mkdir": lambda root, _: os.mkdir(root / one),
        "rmdir": lambda root, _: os.rmdir(root / one),
        "unlink": lambda root, _: os.unlink(root / one),
        "create": lambda root, _: os.close(os.open(root / one, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o640)),
        "rename": lambda root, _: rename2(root / one, root / two, flags),
        "link": lambda root, _: os.link(root / one, root / two, follow_symlinks=False),
        "symlink": lambda root, _: os.symlink("/nowhere/at/all", root / one),
        "setxattr": lambda root, _: os.setxattr(root / one, "user.x", value, flags),
        "removexattr": lambda root, _: os.removexattr(root / one, "user.x"),
        "list": lambda root, _: sorted(os.listdir(root / one)),
    }
    name = rng.choice(list(calls))
    return f"{name} {one} {two} {flags}", calls[name]


def on_contents(rng: random.Random, count: int) -> tuple[str, Call]:
    n = rng.randrange(count)
    mode = rng.choice((0, 1, 3, 16))
    offset = max(
        0,
        rng.choice((0, 0, INLINE_LIMIT, OBJECT_SIZE, CHUNK_SIZE))
        + rng.randint(-100_000, 100_000) // rng.choice((1, 50)),
    )
    data = rng.randbytes(rng.choice((1, 100, 4096, 20_000, 200_000)))
    calls: dict[str, Call] = {
        "write": lambda _, files: os.pwrite(files[n], data, offset),
        "write again": lambda _, files: os.pwrite(files[n], data, offset),
        "read": lambda _, files: hashlib.sha1(os.pread(files[n], len(data), offset)).hexdigest(),
        "truncate": lambda _, files: os.ftruncate(files[n], offset),
        "fallocate": lambda _, files: fallocate(files[n], mode, offset, len(data)),
        "map": lambda _, files: mapped(files[n], offset, data),
        "fsync": lambda _, files: os.fsync(files[n]),
        "forget": lambda _, files: os.posix_fadvise(files[n], 0, 0, os.POSIX_FADV_DONTNEED),
        "size": lambda _, files: os.fstat(files[n]).st_size,
    }
    name = rng.choice(list(calls))
    return f"{name} {n} {offset} {len(data)} {mode}", calls[name]


def draw(rng: random.Random, count: int) -> tuple[str, Call]:
    """Return a random call and its description, given that `count` files are open."""
    chance = rng.random()
    if chance < 0.1 and count < 3:
        name = rng.choice(NAMES)
        more = rng.choice((0, 0, 0, os.O_TRUNC, os.O_APPEND, os.O_DSYNC))
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | more
        return f"open {name} {more}", lambda root, files: files.append(os.open(root / name, flags, 0o600))
    if chance < 0.15 and count:
        return "close", lambda _, files: os.close(files.pop(0))
    return on_contents(rng, count) if count and chance < 0.7 else on_names(rng)


def outcome(call: Call, root: Path, files: list[int]) -> Any:
    try:
        return call(root, files)
    except OSError as error:
        return f"errno {error.errno}"


def main() -> None:
    rng, (mount, other, local) = random.Random(sys.argv[1]), map(Path, sys.argv[2:5])
    mount.mkdir()
    local.mkdir()
    ours: list[int] = []
    theirs: list[int] = []
    done: list[str] = []
    longest = 0.0
    stay = 300
    while not select.select([sys.stdin], [], [], 0)[0]:
        what, call = draw(rng, len(ours))
        done.append(what)
        began = time.monotonic()
        got = outcome(call, mount, ours)
        longest = max(longest, time.monotonic() - began)
        expected = outcome(call, local, theirs)
        assert got == expected, f"data differ: {got!r}, not {expected!r}, after {done[-15:]}"
        print(".", end="", flush=True)
        if len(done) > stay and not ours:
            mount, other, stay = other, mount, len(done) + 300
            assert tree_after_others(mount) == tree(local), f"data differ in the other mount, after {done[-15:]}"
    for file in ours:
        os.close(file)
    assert tree(mount) == tree_after_others(other) == tree(local), "data differ at the end"
    print(f"\n{len(done)} {longest:.2f}")


if __name__ == "__main__":
    main()
