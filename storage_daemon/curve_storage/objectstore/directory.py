"""Objects as files of a directory: for one machine, or for one that all nodes have mounted.

Not obstore's own kind for this: that one does not sync what it writes.
"""

from __future__ import annotations

import asyncio
import errno
import heapq
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from curve_storage.errors import Corruption, NoSpace, NotFound, Unavailable
from curve_storage.objectstore.api import MARK

T = TypeVar("T")
PAGE = 10_000
"""Names in a listing: for each one whole folders are read."""
_DAMAGED = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)
"""A bad sector, and what ext4 and XFS say of their own damaged structures."""


class DirectoryStore:
    """Implements api.ObjectStore. Only `prepare` makes `root`: without it the disk may just not be mounted."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.where = str(root)
        self._folders: set[str] = set()

    async def prepare(self) -> None:
        def make() -> None:
            self._root.mkdir(mode=0o700, exist_ok=True)
            _sync(self._root.parent)

        await self._run(make)

    async def put(self, name: str, data: bytes | memoryview) -> None:
        await self._run(lambda: self._put(f"{self._root}/{name}", memoryview(data)))

    def _put(self, path: str, data: memoryview) -> None:
        """With few system calls: after each, this thread takes the interpreter from the one that serves."""
        folder, new = os.path.dirname(path), False
        if folder != self.where and folder not in self._folders:
            Path(folder).mkdir(mode=0o700, exist_ok=True)
            _sync(self._root)
            self._folders.add(folder)
        try:
            try:
                file, new = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666), True
            except FileExistsError:  # not emptied first: this may be a late repetition of one that was acknowledged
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
            self._folders.discard(folder)
            if new:
                with suppress(OSError):
                    os.unlink(path)
            raise
        _sync(folder)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        def read() -> bytes:
            try:
                with open(self._root / name, "rb") as file:
                    file.seek(offset)
                    return file.read(length)
            except FileNotFoundError:
                self._root.stat()
                raise NotFound("there is no such object", where=str(self._root / name)) from None
            except OSError as error:
                if error.errno not in _DAMAGED or name == MARK:
                    raise
                with open(self._root / MARK, "rb") as mark:  # else the whole disk is away, and may come back
                    os.posix_fadvise(mark.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    mark.read(1)
                raise Corruption(
                    f"the disk cannot read an object: {error.strerror}",
                    where=str(self._root / name),
                    todo="Restore it in the store",
                ) from error

        return await self._run(read)

    async def delete(self, names: list[str]) -> None:
        def unlink() -> None:
            for name in names:
                (self._root / name).unlink(missing_ok=True)
            self._root.stat()

        await self._run(unlink)

    async def listing(self, after: str) -> list[tuple[str, int]]:
        def page() -> list[tuple[str, int]]:
            found: list[tuple[str, int]] = []
            for name in self._names(after):
                with suppress(FileNotFoundError):  # deleted meanwhile
                    found.append((name, (self._root / name).stat().st_size))
                if len(found) == PAGE:
                    break
            return found

        return await self._run(page)

    def _names(self, after: str) -> Iterator[str]:
        with os.scandir(self._root) as entries:
            tops = sorted(entry.name + "/" * entry.is_dir() for entry in entries)
        for top in tops:
            if not top.endswith("/"):
                yield from [top] * (top > after)
                continue
            while top > after or after.startswith(top):
                with os.scandir(self._root / top) as entries:
                    names = heapq.nsmallest(PAGE, (name for one in entries if (name := top + one.name) > after))
                yield from names
                if len(names) < PAGE:
                    break
                after = names[-1]

    async def clear(self) -> None:
        def remove() -> None:
            self._root.parent.stat()
            if self._root.exists():
                shutil.rmtree(self._root)

        await self._run(remove)

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.to_thread(work)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoSpace("the store is full", where=self.where, todo="Free space on its disk") from error
            raise Unavailable(
                f"the store cannot be used: {error.strerror}",
                where=str(error.filename or self.where),
                todo="Check that this directory is there on this machine, and can be written to",
            ) from error


def _sync(folder: Path | str) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
