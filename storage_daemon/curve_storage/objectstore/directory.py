"""An object store that keeps each object as a file, in a local directory or one that all nodes have mounted.

The local store of the obstore library is not used, because it does not fsync what it writes.

An object name has at most one slash, so the files are at most one directory below the root. A file is written in place,
so a reader can see a put that is half done. The *marker* is the object that identifies the file system to which the
store belongs.
"""

import asyncio
import errno
import heapq
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from curve_storage.errors import Corruption, NoSpace, NotFound, Unavailable
from curve_storage.objectstore.api import MARKER_NAME, StoreSpace
from curve_storage.system.atomic_file import fsync_directory

LISTING_PAGE_SIZE = 10_000
"""The number of names in one page of a listing. It is large because each page rescans whole directories."""
_CORRUPTION_ERRNOS = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""The errors for a bad sector, and those with which ext4 and XFS report damage to their own structures.

macOS, where the `curve` command must run too, lacks EUCLEAN.
"""


def disk_space(directory: Path) -> StoreSpace:
    """Return the space of the local file system that holds `directory`. Raises OSError."""
    disk = os.statvfs(directory)
    total = disk.f_blocks * disk.f_frsize
    # Each object needs an inode. File systems that allocate inodes on demand report a total of zero.
    out_of_inodes = disk.f_files and not disk.f_favail
    return StoreSpace(total, 0 if out_of_inodes else disk.f_bavail * disk.f_frsize, total)


class DirectoryStore:
    """Implements `ObjectStore` on a directory.

    Only `prepare` creates `root`. Other methods treat a missing `root` as an outage, since its disk may not be mounted.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.where = str(root)
        self._known_directories: set[str] = set()
        """The subdirectories that have been created and synced already, so that a put can skip those steps."""

    async def prepare(self) -> None:
        def create() -> None:
            self._root.mkdir(mode=0o700, exist_ok=True)
            fsync_directory(self._root.parent)

        await self._run(create)

    async def put(self, name: str, data: bytes | memoryview) -> None:
        await self._run(lambda: self._put(f"{self._root}/{name}", memoryview(data)))

    def _put(self, path: str, data: memoryview) -> None:
        """Write and sync one file, using few system calls because each one makes this thread compete for the GIL."""
        directory = os.path.dirname(path)
        new = False
        if directory != self.where and directory not in self._known_directories:
            Path(directory).mkdir(mode=0o700, exist_ok=True)
            fsync_directory(self._root)
            self._known_directories.add(directory)
        try:
            try:
                file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
                new = True
            # Do not truncate first: this may be a late retry of a put that was already acknowledged.
            except FileExistsError:
                file = os.open(path, os.O_WRONLY)
            try:
                done = 0
                while done < len(data):
                    done += os.write(file, data[done:])
                if not new:
                    os.ftruncate(file, done)
                os.fdatasync(file)
            finally:
                os.close(file)
        except OSError:
            # The directory may have been removed, so the next put creates it again. A file that existed before is kept,
            # because it may hold an acknowledged object.
            self._known_directories.discard(directory)
            if new:
                with suppress(OSError):
                    os.unlink(path)
            raise
        fsync_directory(directory)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        def read() -> bytes:
            try:
                with open(self._root / name, "rb") as file:
                    file.seek(offset)
                    return file.read(length)
            except FileNotFoundError:
                # This raises if the whole directory is missing, which is an outage and not a missing object.
                self._root.stat()
                raise NotFound("there is no such object", where=str(self._root / name)) from None
            except OSError as error:
                if error.errno not in _CORRUPTION_ERRNOS or name == MARKER_NAME:
                    raise
                # If the marker is unreadable too, the whole disk has failed and may recover, so the object is not
                # reported as corrupt.
                with open(self._root / MARKER_NAME, "rb") as mark:
                    # Drop the marker from the page cache, so that the read tests the disk.
                    os.posix_fadvise(mark.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    mark.read(1)
                raise Corruption(
                    f"the disk cannot read an object: {error.strerror}",
                    where=str(self._root / name),
                    todo="Restore the object's file from a backup",
                ) from error

        return await self._run(read)

    async def delete(self, names: list[str]) -> None:
        def unlink() -> None:
            for name in names:
                (self._root / name).unlink(missing_ok=True)
            # If the disk is not mounted, the objects only seemed to be gone.
            self._root.stat()

        await self._run(unlink)

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        def page() -> list[tuple[str, int]]:
            found: list[tuple[str, int]] = []
            for name in self._names(after, directory):
                # The object may have been deleted since the directory was read.
                with suppress(FileNotFoundError):
                    found.append((name, (self._root / name).stat().st_size))
                if len(found) == LISTING_PAGE_SIZE:
                    break
            return found

        return await self._run(page)

    def _names(self, after: str, directory: str) -> Iterator[str]:
        """Yield the object names that sort after `after`, in order. With `directory`, yield only those in it."""
        with os.scandir(self._root) as entries:
            selected = [entry for entry in entries if not directory or entry.name == directory]
            # With its slash, a subdirectory sorts exactly where the names of its objects do.
            top_level = sorted(f"{entry.name}/" if entry.is_dir() else entry.name for entry in selected)
        for name in top_level:
            if name.endswith("/"):
                if name > after or after.startswith(name):
                    yield from self._names_in(name, after)
            elif name > after:
                yield name

    def _names_in(self, subdirectory: str, after: str) -> Iterator[str]:
        """Yield the names after `after` in a subdirectory, which ends with a slash. Only one page is kept in memory."""
        while True:
            with os.scandir(self._root / subdirectory) as entries:
                names = (subdirectory + entry.name for entry in entries)
                page = heapq.nsmallest(LISTING_PAGE_SIZE, (name for name in names if name > after))
            yield from page
            if len(page) < LISTING_PAGE_SIZE:
                return
            after = page[-1]

    async def space(self) -> StoreSpace:
        return await self._run(lambda: disk_space(self._root))

    async def clear(self) -> None:
        def remove() -> None:
            # A missing root counts as cleared only if its parent exists, because the disk may not be mounted.
            self._root.parent.stat()
            if self._root.exists():
                shutil.rmtree(self._root)

        await self._run(remove)

    async def _run[T](self, work: Callable[[], T]) -> T:
        """Run blocking work in a thread, and translate OSError to NoSpace or Unavailable."""
        try:
            return await asyncio.to_thread(work)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoSpace("the store is full", where=self.where, todo="Free space on its disk") from error
            raise Unavailable(
                f"the store cannot be used: {error.strerror}",
                where=str(error.filename or self.where),
                todo="Check that this directory exists on this machine and is writable",
            ) from error
