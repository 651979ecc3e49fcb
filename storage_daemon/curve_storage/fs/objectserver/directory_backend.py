"""The object server backend that stores each file system's objects in the directory `<data>/<file system ID>`."""

import fcntl
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from curve_storage.errors import ConfigError, InUse, NotLeader
from curve_storage.objectstore.api import ObjectStore, StoreSpace
from curve_storage.objectstore.directory import DirectoryStore, disk_space
from curve_storage.objectstore.protocol import ObjectRequest


class DirectoryBackend:
    """Implements `service.StorageBackend` on a local directory that only one server may use."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._stores: dict[int, DirectoryStore] = {}

    def lock(self) -> int:
        """Lock the directory against other servers, and return the descriptor that holds the lock until it is closed.

        A missing directory is not created, because its disk may simply not be mounted.

        Raises:
            ConfigError: The directory cannot be opened.
            InUse: Another server holds the lock.
        """
        where = str(self._data)
        try:
            descriptor = os.open(self._data, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise ConfigError(
                f"cannot open the `data` directory: {error.strerror}",
                where=where,
                todo="Create the directory, or mount its disk",
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            raise InUse(
                f"the `data` directory cannot be locked: {error.strerror}",
                where=where,
                todo="Stop the other object server that uses it",
            ) from error
        return descriptor

    @asynccontextmanager
    async def store_for(self, object_request: ObjectRequest) -> AsyncIterator[ObjectStore]:
        # Object servers on a Curve volume redirect clients to the active one, which the request then names as `holder`.
        # A directory has no such redirects, so the request is meant for a server that had this address earlier.
        if object_request.holder:
            raise NotLeader(
                "the request is addressed to a different object server", where=object_request.holder.address
            )
        if object_request.filesystem not in self._stores:
            self._stores[object_request.filesystem] = DirectoryStore(self._data / str(object_request.filesystem))
        yield self._stores[object_request.filesystem]

    def space(self) -> StoreSpace | None:
        try:
            return disk_space(self._data)
        except OSError:
            return None

    def health_problem(self) -> str | None:
        """Return why the directory is inaccessible, or None.

        A full disk is healthy, since reads and deletes still work.
        """
        try:
            self._data.stat()
        except OSError as error:
            return f"{self._data}: {error.strerror}"
        return None
