"""The replacement for the `os` module in simulated processes, backed by the simulated disks."""

import errno
import os as real_os
import random
from collections.abc import Callable, Sequence
from typing import Any

from curve_storage.system import syscalls
from tests.simulation.runtime.disk import MOUNTS, PAGE, Directory, Disk, File, close, disk_at
from tests.simulation.runtime.loop import RUNNING, Killed


def _disk_of(fd: int) -> Disk:
    process = RUNNING.process
    if process is None or process.loop is None:
        raise Killed
    return MOUNTS[process.name]


class SimOs:
    """The functions of `os` that the chunkserver and the WAL use, applied to the running process's simulated disk."""

    SIMULATED = (
        "urandom", "open", "close", "pread", "preadv", "pwrite", "write", "pwritev", "fsync", "fdatasync",
        "posix_fallocate", "posix_fadvise", "rename", "replace", "link", "unlink", "listdir", "statvfs",
    )  # fmt: skip
    MISSING = ("chmod", "ftruncate", "makedirs", "mkdir", "read", "remove", "rmdir", "symlink", "truncate")
    """Functions that are not simulated. They are made to fail, because they would affect the real machine."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def __getattr__(self, name: str) -> Any:
        """Forward constants and harmless functions to the real `os` module."""
        if name.isupper() or name in ("strerror", "getpid"):
            return getattr(real_os, name)
        raise AttributeError(f"os.{name} is not simulated")

    def replace_real(self, put: Callable[[Any, str, Any], None]) -> None:
        """Patch the real `os` module, which compiled code also uses. Nothing else runs in this process meanwhile."""
        # This patch is never undone, because file objects may be garbage-collected after the simulation has ended.
        real_os.close = close
        for name in self.SIMULATED:
            put(real_os, name, getattr(self, name))
        for name in self.MISSING:
            put(real_os, name, self.missing)
        leave = real_os._exit
        put(real_os, "_exit", lambda status: self.missing() if RUNNING.process else leave(status))

    def missing(self, *_: Any, **__: Any) -> Any:
        raise AssertionError("this function of `os` is not simulated")

    def _file(self, fd: int) -> File:
        disk = _disk_of(fd)
        disk.check()
        found = disk.handles.get(fd)
        if not isinstance(found, File):
            raise OSError(errno.EBADF, "Bad file descriptor")
        return found

    def urandom(self, size: int) -> bytes:
        return self._rng.randbytes(size)

    # --- files -------------------------------------------------------------------------------------------------------

    def open(self, path: Any, flags: int, mode: int = 0o777) -> int:
        disk = disk_at(path)
        disk.check()
        found = disk.find(path)
        if found is None:
            if not flags & real_os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
            found = File()
            disk.change((*disk.place(path), found))
        elif flags & real_os.O_EXCL:
            raise FileExistsError(errno.EEXIST, "File exists", str(path))
        elif flags & real_os.O_TRUNC and isinstance(found, File):
            found.truncate()
        return disk.handle(found)

    def close(self, fd: int) -> None:
        process = RUNNING.process
        if process is not None and process.name in MOUNTS:
            MOUNTS[process.name].handles.pop(fd, None)

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        return self._file(fd).read(offset, length)

    def preadv(self, fd: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
        file = self._file(fd)
        if flags & syscalls.RWF_NOWAIT and self._rng.random() < 0.1:
            raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")
        done = 0
        for buffer in buffers:
            view = memoryview(buffer).cast("B")
            data = file.read(offset + done, len(view))
            view[: len(data)] = data
            done += len(data)
            if len(data) < len(view):
                break
        return done

    def pwrite(self, fd: int, data: Any, offset: int) -> int:
        file = self._file(fd)
        _disk_of(fd).grow(file, offset + len(data))
        data = bytes(data)
        file.write(offset, data)
        return len(data)

    def write(self, fd: int, data: Any) -> int:
        """Append to the file. The product uses this only to fill a new file from its beginning."""
        file = self._file(fd)
        data = bytes(data)
        _disk_of(fd).grow(file, file.size + len(data))
        file.write(file.size, data)
        return len(data)

    def pwritev(self, fd: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:
        done = self.pwrite(fd, b"".join(buffers), offset)
        if flags & syscalls.RWF_DSYNC:
            self.fsync(fd)
        return done

    def fsync(self, fd: int) -> None:
        disk = _disk_of(fd)
        disk.check()
        found = disk.handles.get(fd)
        if isinstance(found, Directory):
            disk.sync_directory(found)
        elif found is not None:
            disk.write_out(fd, found, self._rng, sync=True)
        else:
            raise OSError(errno.EBADF, "Bad file descriptor")
        if disk.process.hangs and not disk.process.threaded:
            # An fsync on the event loop's thread blocks the whole process until the disk responds again.
            disk.process.paused_until = float("inf")

    fdatasync = fsync

    def sync_file_range(self, fd: int, offset: int, length: int, flags: int) -> int:
        """Write the whole file back without making it durable. Errors are reported once, as by the system call."""
        disk = _disk_of(fd)
        found = disk.handles.get(fd)
        assert isinstance(found, File)
        try:
            disk.write_out(fd, found, self._rng, sync=False)
        except OSError:
            return -1
        return 0

    def posix_fallocate(self, fd: int, offset: int, length: int) -> None:
        file = self._file(fd)
        _disk_of(fd).grow(file, offset + length)
        file.size = max(file.size, offset + length)

    def posix_fadvise(self, fd: int, offset: int, length: int, advice: int) -> None:
        disk = _disk_of(fd)
        if disk.errors and advice == real_os.POSIX_FADV_DONTNEED:
            self._file(fd).forget_cached()

    # --- names -------------------------------------------------------------------------------------------------------

    def rename(self, source: Any, target: Any) -> None:
        disk = disk_at(source)
        disk.check()
        item = disk.get(source)
        existing = disk.find(target)
        if isinstance(existing, Directory) and existing.names:
            raise OSError(errno.ENOTEMPTY, "Directory not empty", str(target))
        disk.change((*disk.place(source), None), (*disk.place(target), item))

    replace = rename

    def link(self, source: Any, target: Any) -> None:
        disk = disk_at(source)
        disk.check()
        disk.change((*disk.place(target), disk.get(source)))

    def unlink(self, path: Any) -> None:
        disk = disk_at(path)
        disk.check()
        disk.get(path)
        disk.change((*disk.place(path), None))

    def listdir(self, path: Any) -> list[str]:
        disk = disk_at(path)
        disk.check()
        found = disk.get(path)
        if not isinstance(found, Directory):
            raise NotADirectoryError(errno.ENOTDIR, "Not a directory", str(path))
        return list(found.names)

    def statvfs(self, path: Any) -> Any:
        disk = disk_at(path)
        blocks = disk.capacity // PAGE
        free = max(0, disk.capacity - sum(file.size for _, file in disk.files(disk.root))) // PAGE
        if disk.room is not None:
            free = min(free, disk.room // PAGE)
        return real_os.statvfs_result((PAGE, PAGE, blocks, free, free, blocks, blocks, blocks, 0, 255))
