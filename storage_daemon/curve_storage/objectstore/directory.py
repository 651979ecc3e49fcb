"""Objects as files of a directory: for one machine, or for one that all nodes have mounted.

Not obstore's own kind for this: that one does not sync what it writes.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from curve_storage.errors import NoSpace, NotFound, Unavailable

T = TypeVar("T")


class DirectoryStore:
    """Implements api.ObjectStore. Only `prepare` makes `root`: without it the disk may just not be mounted."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.where = str(root)
        self._folders: set[Path] = set()

    async def prepare(self) -> None:
        def make() -> None:
            self._root.mkdir(mode=0o700, exist_ok=True)
            _sync(self._root.parent)

        await self._run(make)

    async def put(self, name: str, data: bytes) -> None:
        await self._run(lambda: self._put(self._root / name, data))

    def _put(self, path: Path, data: bytes) -> None:
        if path.parent != self._root and path.parent not in self._folders:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            _sync(self._root)
            self._folders.add(path.parent)
        try:
            with open(path, "wb") as file:
                file.write(data)
                file.flush()
                os.fdatasync(file.fileno())
        except OSError:
            with suppress(OSError):
                path.unlink()
            raise
        _sync(path.parent)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        def read() -> bytes:
            try:
                with open(self._root / name, "rb") as file:
                    file.seek(offset)
                    return file.read(length)
            except FileNotFoundError:
                self._root.stat()
                raise NotFound("there is no such object", where=str(self._root / name)) from None

        return await self._run(read)

    async def delete(self, names: list[str]) -> None:
        def unlink() -> None:
            for name in names:
                (self._root / name).unlink(missing_ok=True)
            self._root.stat()

        await self._run(unlink)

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


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
