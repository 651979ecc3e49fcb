"""Run random operations on a randomly chosen mount and on a local directory, and compare every result.

Usage: random_compare.py SEED MOUNT MOUNT LOCAL

A mount may cache names and attributes for a second, so operations run under a file lock, which invalidates older cached
state. Operations that only open a file in the top directory also run without the lock (close-to-open consistency).
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import random
import signal
import stat
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

from curve_storage.fs.client.read_cache.policy import MIN_INODES
from tests.integration.fs.random_io import (
    PAGE,
    READ_MODES,
    assert_same,
    locked,
    opened,
    read_file,
    read_from,
    report,
    steps,
)

FILES = ("a", "b", "c", "d/a", "d/b", "e/a")
DIRECTORIES = ("d", "e")
SIZES = (1, 100, PAGE, 3 * PAGE + 1, 20_000, 70_000, 300_000, 1_100_000)
WRITE_MODES = ("buffered", "synced", "direct", "mmap", "append", "truncating", "exclusive", "killed")
MAX_HELD_FILES = 4

Operation = Callable[[Path, bool], object]
"""Takes the root directory and whether it is the local one, and returns what is compared."""


def write(path: Path, mode: str, offset: int, data: bytes) -> None:
    if mode == "killed":
        with opened(path, os.O_WRONLY | os.O_CREAT):
            pass
        if (child := os.fork()) == 0:
            try:
                os.pwrite(os.open(path, os.O_WRONLY), data, offset)
                os.kill(os.getpid(), signal.SIGKILL)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        return
    flags = {"direct": os.O_DIRECT, "append": os.O_APPEND, "truncating": os.O_TRUNC, "exclusive": os.O_EXCL}
    with opened(path, os.O_RDWR | os.O_CREAT | flags.get(mode, 0)) as descriptor:
        if mode == "mmap":
            os.ftruncate(descriptor, max(os.fstat(descriptor).st_size, offset + len(data)))
            with mmap.mmap(descriptor, offset + len(data)) as mapping:
                mapping[offset:] = data
                mapping.flush()
        elif mode == "append":
            assert os.writev(descriptor, [data[:50], data[50:]]) == len(data)
        else:
            assert os.pwrite(descriptor, data, offset) == len(data)
        if mode == "synced":
            os.fsync(descriptor)


def describe(path: Path) -> object:
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):
        return {name: describe(path / name) for name in sorted(os.listdir(path))}
    return status.st_mode, status.st_size, status.st_nlink


def draw(rng: random.Random) -> tuple[str, bool, Operation]:
    """Return the description of a random operation, whether it needs the lock, and the operation."""
    name, other = rng.sample(FILES, 2)
    directory, other_directory = rng.sample(DIRECTORIES, 2)
    offset, size = rng.choice((0, PAGE, rng.randrange(200_000))), rng.choice(SIZES)
    needs_lock = "/" in name or rng.random() < 0.5
    choice = rng.random()
    if choice < 0.3:
        mode, data = rng.choice(WRITE_MODES), rng.randbytes(size)

        def write_there(root: Path, local: bool) -> None:
            # Local file systems require aligned buffers for O_DIRECT.
            write(root / name, "buffered" if local and mode == "direct" else mode, offset, data)

        return f"write {name} {mode} {offset}+{size}", needs_lock, write_there
    if choice < 0.6:
        how = rng.choice(READ_MODES)
        return f"read {name} {how}", needs_lock, lambda root, local: read_file(root / name, "" if local else how)
    permissions = rng.choice((0o600, 0o644, 0o755))
    others: dict[str, Operation] = {
        f"rename {name} {other}": lambda root, _: os.rename(root / name, root / other),
        f"rename {other} {name}": lambda root, _: os.rename(root / other, root / name),
        f"link {name} {other}": lambda root, _: os.link(root / name, root / other),
        f"unlink {name}": lambda root, _: os.unlink(root / name),
        f"truncate {name} {offset}": lambda root, _: os.truncate(root / name, offset),
        f"chmod {name} {permissions:o}": lambda root, _: os.chmod(root / name, permissions),
        f"mkdir {directory}": lambda root, _: os.mkdir(root / directory),
        f"rmdir {directory}": lambda root, _: os.rmdir(root / directory),
        f"rename {directory} {other_directory}": lambda root, _: os.rename(root / directory, root / other_directory),
        f"stat {name}": lambda root, _: describe(root / name),
        "list everything": lambda root, _: describe(root),
    }
    description = rng.choice(list(others))
    return description, True, others[description]


def outcome(operation: Operation, root: Path, local: bool) -> object:
    try:
        return operation(root, local)
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def main(seed: int, mounts: list[Path], local: Path) -> None:
    rng = random.Random(seed)
    for root in (mounts[0], local):
        (root / "tree").mkdir()
    (mounts[0] / "many").mkdir()
    for number in range(MIN_INODES):
        (mounts[0] / "many" / str(number)).touch()
    held: list[tuple[int, int]] = []
    for _ in steps():
        side = rng.randrange(2)
        if rng.random() < 0.2:
            # The lease covers the tree too, because its inode numbers are close to those of these files.
            report(f"mount {side}: list enough files to request a read lease")
            assert_same(len(os.listdir(mounts[side] / "many")), MIN_INODES, "the unchanged directory")
        description, needs_lock, operation = draw(rng)
        report(f"mount {side}:", description, "(locked)" if needs_lock else "")
        with locked(mounts[side] / "tree.lock") if needs_lock else nullcontext():
            found = outcome(operation, mounts[side] / "tree", False)
        assert_same(found, outcome(operation, local / "tree", True), description)

        # Open files keep old inodes in a mount's cache, and must stay readable after their names have gone.
        name = rng.choice(FILES[:3])
        if rng.random() < 0.2 and (local / "tree" / name).exists():
            report(f"mount {side}: keep {name} open")
            held.append((os.open(mounts[side] / "tree" / name, os.O_RDONLY), os.open(local / "tree" / name, 0)))
        if len(held) > MAX_HELD_FILES:
            report("lock, read and close the file that has been open longest")
            shared, reference = held.pop(0)
            fcntl.flock(shared, fcntl.LOCK_SH)
            assert_same(read_from(shared, "buffered"), read_from(reference, "buffered"), "an open file")
            os.close(shared)
            os.close(reference)
    for mount in mounts:
        with locked(mount / "tree.lock"):
            assert_same(describe(mount / "tree"), describe(local / "tree"), mount)
            for name in FILES:
                if (local / "tree" / name).exists():
                    assert_same(read_file(mount / "tree" / name), read_file(local / "tree" / name), mount / name)


if __name__ == "__main__":
    main(int(sys.argv[1]), [Path(sys.argv[2]), Path(sys.argv[3])], Path(sys.argv[4]))
