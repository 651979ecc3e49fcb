"""In-memory disks, and the replacement for `Path` through which the daemons use them.

Killing a process keeps everything it wrote. Power loss keeps what was synced. Each unsynced write survives completely,
as a prefix, in some sectors or not at all. Of the unsynced directory changes a prefix survives, as in a journaling file
system: syncing a directory makes all changes up to its last one durable. Bits can be flipped silently.
"""

import errno
import itertools
import os as real_os
import random
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import PurePosixPath
from typing import Any

from tests.simulation.runtime.file import PAGE as PAGE
from tests.simulation.runtime.file import File as File
from tests.simulation.runtime.loop import RUNNING, Killed, Process

_LARGE = 1 << 20
MOUNTS: dict[str, Disk] = {}
"""The disk of each machine, by machine name. The first component of a simulated path is that name."""


class Directory:
    def __init__(self) -> None:
        self.names: dict[str, File | Directory] = {}
        self.durable: dict[str, File | Directory] = {}


_Change = tuple[Directory, str, "File | Directory | None"]


FIRST_HANDLE = 1 << 40
_numbers = itertools.count(FIRST_HANDLE)
"""The source of file descriptors.

They never collide with real ones or with those of an earlier run, whose objects may still be garbage collected and
close them.
"""


def close(fd: int, real: Callable[[int], None] = real_os.close) -> None:
    """Close a real file descriptor and ignore a simulated one. Replaces `os.close` from the first simulation on."""
    if fd < FIRST_HANDLE:
        real(fd)


class Disk:
    """One machine's disk, which only its current process may use."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.root = Directory()
        self.handles: dict[int, File | Directory] = {}
        self._journal: list[list[_Change]] = []
        self.capacity = 1 << 42
        """The capacity in bytes that `statvfs` reports. It is not enforced."""
        self.room: int | None = None
        """If set, the file system is full, and growing a file beyond this many bytes fails with ENOSPC."""
        self.refuses = 0
        """The number of upcoming writebacks that partly fail with EIO."""
        self.refuses_large = False
        """Whether only chunk files fail.

        Otherwise most errors hit the WAL and small files, which are written more often.
        """
        self.errors = 0
        """The number of writebacks that have failed."""
        self._heard: dict[int, int] = {}
        MOUNTS[process.name] = self
        process.on_kill += [self.handles.clear, self._heard.clear]

    def check(self) -> None:
        """Count a step before a disk operation, and raise Killed if the process dies here."""
        process = self.process
        if RUNNING.process is not process or process.loop is None:
            raise Killed
        process.step()

    def grow(self, file: File, size: int) -> None:
        """Raise ENOSPC if the file cannot grow to `size`."""
        if self.room is not None and size > max(file.size + -file.size % PAGE, self.room):
            raise OSError(errno.ENOSPC, "No space left on device")

    def write_out(self, fd: int, file: File, rng: random.Random, *, sync: bool) -> None:
        """Write a file back, durably if `sync` is set. Raise EIO for a failure not yet reported on this descriptor."""
        if self.refuses and file.unsynced and (file.size >= _LARGE or not self.refuses_large):
            self.refuses -= 1
            self.errors += 1
            file.fail(rng)
        elif sync:
            file.sync()
        if file.errors > self._heard.get(fd, 0):
            self._heard[fd] = file.errors
            file.told = True
            raise OSError(errno.EIO, "Input/output error")

    # --- names -------------------------------------------------------------------------------------------------------

    def find(self, path: PurePosixPath) -> File | Directory | None:
        found: File | Directory | None = self.root
        for name in path.parts[2:]:
            if not isinstance(found, Directory):
                return None
            found = found.names.get(name)
        return found

    def place(self, path: PurePosixPath) -> tuple[Directory, str]:
        parent = self.find(path.parent)
        if not isinstance(parent, Directory):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return parent, path.name

    def get(self, path: PurePosixPath) -> File | Directory:
        found = self.find(path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return found

    def change(self, *changes: _Change) -> None:
        for directory, name, item in changes:
            if item is None:
                directory.names.pop(name, None)
            else:
                directory.names[name] = item
        self._journal.append(list(changes))

    def sync_directory(self, directory: Directory) -> None:
        last = max((at for at, entry in enumerate(self._journal) if any(c[0] is directory for c in entry)), default=-1)
        self._commit(last + 1)

    def age(self, rng: random.Random) -> None:
        """Simulate background writeback: persist some files, and all but the last few directory changes."""
        self._commit(max(0, len(self._journal) - rng.choice((0, 0, 1, 3, 10))))
        for _, file in sorted(self.files(self.root), key=lambda pair: pair[0]):
            if rng.random() < 0.5:
                file.sync()

    def _commit(self, count: int) -> None:
        for entry in self._journal[:count]:
            for directory, name, item in entry:
                if item is None:
                    directory.durable.pop(name, None)
                else:
                    directory.durable[name] = item
        del self._journal[:count]

    def lose_power(self, rng: random.Random) -> None:
        for _, file in sorted(self.files(self.root), key=lambda pair: pair[0]):
            file.lose_power(rng)
        kept = rng.randrange(len(self._journal) + 1) if self._journal else 0
        before = {id(file) for _, file in self.files(self.root)}
        self._commit(kept)
        self._journal.clear()
        self._forget(self.root)
        for _, file in sorted(self.files(self.root), key=lambda pair: pair[0]):
            # The power loss has undone this file's removal, so its unsynced writes have not been handled yet.
            if id(file) not in before:
                file.lose_power(rng)

    def _forget(self, directory: Directory) -> None:
        directory.names = dict(directory.durable)
        for item in directory.names.values():
            if isinstance(item, Directory):
                self._forget(item)

    def files(self, directory: Directory, prefix: str = "") -> Iterator[tuple[str, File]]:
        for name, item in directory.names.items():
            if isinstance(item, Directory):
                yield from self.files(item, f"{prefix}{name}/")
            else:
                yield prefix + name, item

    def wipe(self) -> None:
        """Discard the disk's contents, as if it had been replaced with an empty one."""
        self.room = None
        self.root = Directory()
        self._journal.clear()
        self.handles.clear()

    def handle(self, item: File | Directory) -> int:
        number = next(_numbers)
        self.handles[number] = item
        if isinstance(item, File) and item.errors:
            self._heard[number] = item.errors - (not item.told)
        return number


def disk_at(path: Any) -> Disk:
    return MOUNTS[path.parts[1]]


class SimPath(PurePosixPath):
    """A path on a simulated disk."""

    __slots__ = ()

    def __truediv__(self, name: Any) -> SimPath:
        return _joined(str(self), name)

    @property
    def parent(self) -> SimPath:
        return _joined(str(self).rpartition("/")[0] or "/", "")

    def _disk(self) -> Disk:
        disk = disk_at(self)
        disk.check()
        return disk

    def exists(self) -> bool:
        return self._disk().find(self) is not None

    def is_dir(self) -> bool:
        return isinstance(self._disk().find(self), Directory)

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        disk = self._disk()
        found = disk.find(self)
        if found is not None:
            if exist_ok and isinstance(found, Directory):
                return
            raise FileExistsError(errno.EEXIST, "File exists", str(self))
        if parents and disk.find(self.parent) is None:
            self.parent.mkdir(mode, True, True)
        disk.change((*disk.place(self), Directory()))

    def rmdir(self) -> None:
        disk = self._disk()
        found = disk.get(self)
        if isinstance(found, Directory) and found.names:
            raise OSError(errno.ENOTEMPTY, "Directory not empty", str(self))
        disk.change((*disk.place(self), None))

    def iterdir(self) -> Iterator[SimPath]:
        found = self._disk().get(self)
        assert isinstance(found, Directory)
        yield from [self / name for name in found.names]

    def glob(self, pattern: str) -> list[SimPath]:
        return [path for path in self.iterdir() if path.match(pattern)]

    def read_bytes(self) -> bytes:
        found = self._disk().get(self)
        assert isinstance(found, File)
        return found.read(0, found.size)

    def touch(self) -> None:
        with self.open("r+b"):
            pass

    def write_bytes(self, data: bytes) -> None:
        with self.open("wb") as file:
            file.write(data)

    def read_text(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return self.read_bytes().decode(encoding, errors)

    def stat(self) -> Any:
        found = self._disk().get(self)
        size = found.size if isinstance(found, File) else 0
        return real_os.stat_result((0, 0, 0, 0, 0, 0, size, 0, 0, 0), {"st_blocks": size // 512})

    def unlink(self, missing_ok: bool = False) -> None:
        disk = self._disk()
        if disk.find(self) is None:
            if missing_ok:
                return
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(self))
        disk.change((*disk.place(self), None))

    def rename(self, target: SimPath) -> None:
        disk = self._disk()
        disk.change((*disk.place(self), None), (*disk.place(target), disk.get(self)))

    def absolute(self) -> SimPath:
        return self

    def open(self, mode: str = "r") -> _Writer:
        assert mode in ("w", "wb", "r+b")
        disk = self._disk()
        found = disk.find(self)
        if not isinstance(found, File):
            found = File()
            disk.change((*disk.place(self), found))
        if mode != "r+b":
            found.truncate()
        return _Writer(disk, found)


@lru_cache(maxsize=4096)
def _joined(folder: str, name: Any) -> SimPath:
    """Join two paths, with a cache because the same few are built repeatedly."""
    return SimPath(folder, name)


class _Writer:
    def __init__(self, disk: Disk, file: File) -> None:
        self._disk = disk
        self._file = file
        self._fd = disk.handle(file)
        self._position = 0

    def write(self, data: str | bytes) -> None:
        self._disk.check()
        raw = data.encode() if isinstance(data, str) else bytes(data)
        self._disk.grow(self._file, self._position + len(raw))
        self._file.write(self._position, raw)
        self._position += len(raw)

    def flush(self) -> None:
        pass

    def fileno(self) -> int:
        return self._fd

    def __enter__(self) -> _Writer:
        return self

    def __exit__(self, *_: object) -> None:
        self._disk.handles.pop(self._fd, None)
