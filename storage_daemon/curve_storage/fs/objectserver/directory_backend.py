"""A directory as the place of one object server's objects: those of a file system lie in `<data>/<its id>`."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from curve_storage.errors import ConfigError, InUse, NotLeader
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.objectstore.protocol import Ask


class Disk:
    """Implements service.Place."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._stores: dict[int, DirectoryStore] = {}

    def lock(self) -> int:
        """A descriptor, which the caller closes. The directory is not made here: its disk may just not be mounted.
        Raises ConfigError, InUse."""
        where = str(self._data)
        try:
            descriptor = os.open(self._data, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise ConfigError(
                f"`data` is no directory: {error.strerror}", where=where, todo="Make it, or mount its disk"
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            raise InUse(
                f"it cannot be locked: {error.strerror}", where=where, todo="End the object server that uses it"
            ) from error
        return descriptor

    @asynccontextmanager
    async def folder(self, ask: Ask) -> AsyncIterator[ObjectStore]:
        if ask.holder:
            raise NotLeader("this is not the object server that was meant", where=ask.holder)
        if ask.filesystem not in self._stores:
            self._stores[ask.filesystem] = DirectoryStore(self._data / str(ask.filesystem))
        yield self._stores[ask.filesystem]

    def space(self) -> tuple[int, int] | None:
        try:
            usage = shutil.disk_usage(self._data)
        except OSError:
            return None
        return usage.total, usage.free

    def trouble(self) -> str | None:
        """A full disk is none: reading and deleting go on."""
        try:
            self._data.stat()
        except OSError as error:
            return f"{self._data}: {error.strerror}"
        return None
