"""Read, write and list the backups in an object store.

An object store cannot fence a deposed instance, so the layout makes its late requests harmless. A data object's name
contains its checksum, so a late upload writes the same bytes. The name also contains the ID of the uploading backup,
so it is never used again after it has become garbage, and a late deletion cannot hit a newer backup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import TypeVar

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import Corruption, NewerVersion, NotFound, Unavailable
from curve_storage.objectstore.api import ObjectStore
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.format import BackupHeader, StoredChunk
from curve_storage.units import GiB

T = TypeVar("T")
PREFIX = "volume-backups"
"""The directory below the configured location that holds all objects."""
DAMAGED_SUFFIX = ".damaged"
"""The suffix of a marker next to a data object that later backups must not reuse."""
_INDEX = "index/"
_DELETING = "deleting/"
_MAX_INDEX_BYTES = GiB
_DELETE_BATCH = 500


class Repository:
    """The backups in one store. Every method raises Unavailable if a request fails or exceeds `timeout` seconds."""

    def __init__(self, store: ObjectStore, timeout: float) -> None:
        self._store = store
        self._timeout = timeout
        self._prepared = False
        self._headers: dict[str, BackupHeader] = {}
        self.where = store.where

    async def list_ids(self) -> set[str]:
        """Return the IDs of all backups that have an index."""
        ids = await self._list_ids(_INDEX)
        self._headers = {key: header for key, header in self._headers.items() if key in ids}
        return ids

    async def list_deleting(self) -> set[str]:
        """Return the IDs of the backups that any cluster has begun to delete."""
        return await self._list_ids(_DELETING)

    async def list_objects(self, backup_id: str) -> dict[str, int]:
        """Return the names and sizes of the data objects and damage markers of all backups of the same volume."""
        return await self._list(format.data_prefix(backup_id))

    async def read_header(self, backup_id: str) -> BackupHeader:
        """Return a backup's description, from a cache if possible. Raise NotFound, Corruption or NewerVersion."""
        if backup_id not in self._headers:
            self._headers[backup_id] = (await self._read_index(backup_id, format.MAX_HEADER_BYTES))[0]
        return self._headers[backup_id]

    async def read_chunks(self, backup_id: str) -> list[StoredChunk]:
        """Return a backup's chunks in order. Raise NotFound, Corruption or NewerVersion."""
        _, data = await self._read_index(backup_id, _MAX_INDEX_BYTES)
        with self._naming(_INDEX + backup_id):
            return await asyncio.to_thread(format.decode_chunks, data)

    async def write_index(self, header: BackupHeader, chunks: Sequence[StoredChunk]) -> None:
        self._headers.pop(header.id, None)
        index = await asyncio.to_thread(format.encode_index, header, chunks)
        await self._limited(self._store.put(_INDEX + header.id, index))

    async def read_data(self, backup_id: str, chunk: StoredChunk) -> bytes:
        """Return a chunk's verified content. Raise Corruption, naming the object, if it is missing or damaged."""
        name = format.object_name(backup_id, chunk)
        with self._naming(name):
            try:
                encoded = bytes(await self._limited(self._store.get(name, 0, chunk.length)))
            except NotFound:
                raise Corruption("it is missing") from None
            return await asyncio.to_thread(format.decode_chunk, encoded, chunk.digest)

    async def write_data(self, backup_id: str, chunk: StoredChunk, encoded: bytes) -> None:
        await self._limited(self._store.put(format.object_name(backup_id, chunk), encoded))

    async def mark_damaged(self, backup_id: str, chunk: StoredChunk) -> None:
        await self._limited(self._store.put(format.object_name(backup_id, chunk) + DAMAGED_SUFFIX, b""))

    async def mark_deleting(self, backup_id: str) -> None:
        await self._limited(self._store.put(_DELETING + backup_id, b""))

    async def delete(self, backup_id: str, objects: list[str]) -> None:
        """Delete the given data objects, then the backup's index, and then its deletion marker."""
        batches = (objects[start : start + _DELETE_BATCH] for start in range(0, len(objects), _DELETE_BATCH))
        for batch in chain(batches, [[_INDEX + backup_id], [_DELETING + backup_id]]):
            await self._limited(self._store.delete(batch))

    async def _read_index(self, backup_id: str, length: int) -> tuple[BackupHeader, bytes]:
        await self._prepare()
        with self._naming(_INDEX + backup_id):
            data = bytes(await self._limited(self._store.get(_INDEX + backup_id, 0, length)))
            header = format.decode_header(data)
            if header.id != backup_id:
                raise Corruption(f"it belongs to backup {header.id}")
        return header, data

    async def _list_ids(self, prefix: str) -> set[str]:
        names = (name.removeprefix(prefix) for name in await self._list(prefix))
        return {name async for name in cooperatively(names) if format.is_id(name)}

    async def _list(self, prefix: str) -> dict[str, int]:
        await self._prepare()
        found: dict[str, int] = {}
        after = prefix
        while after.startswith(prefix) and (page := await self._limited(self._store.listing(after))):
            found.update((name, size) for name, size in page if name.startswith(prefix))
            after = page[-1][0]
        return found

    async def _prepare(self) -> None:
        # This happens only once, because a directory that disappears later is an outage and not an empty store.
        if not self._prepared:
            await self._limited(self._store.prepare())
            self._prepared = True

    async def _limited(self, request: Awaitable[T]) -> T:
        return await within(self._timeout, request, self.where)

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        """Add the object's name to errors about its content."""
        where = f"{self.where}/{name}"
        try:
            yield
        except Corruption as error:
            raise Corruption(
                f"cannot use this backup object: {error.what}",
                where=where,
                todo=error.todo or "Recover the object from a copy of the store, or use another backup",
            ) from error
        except NewerVersion as error:
            raise NewerVersion(error.what, where=where, todo=error.todo) from error


async def within(seconds: float, request: Awaitable[T], where: str) -> T:
    """Return the result of a request to the store at `where`, or raise Unavailable after `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            return await request
    except TimeoutError:
        raise Unavailable(
            f"the backup store did not respond within {seconds:g} s",
            where=where,
            todo="Check the store and the connection to it",
        ) from None
