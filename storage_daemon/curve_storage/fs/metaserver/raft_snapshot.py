"""Send and receive Raft snapshots of a replica, each as one `CURVEFS` dump of a point-in-time view.

The sender keeps applying commands meanwhile. The receiver fills a new database for each attempt, and renames only a
complete one to `<group>.ready`. See `replica_server.snapshot_install`.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from rocksdict import Cache

from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, Corruption, FailedPrecondition
from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import FrozenView, KvStore
from curve_storage.fs.protocol import dump_format
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, OLD, READY
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import KiB

DATABASE: Final = "db"
_NAME: Final = "curvefs.dump"
_BATCH_BYTES: Final = 128 * KiB
"""The bytes of keys and values to read in one iteration of the event loop, which takes a few milliseconds."""


def discard(path: Path) -> None:
    """Remove a directory tree if it exists. Raises OSError."""
    if path.exists():
        shutil.rmtree(path)


def make_ready(incoming: Path, target: Path) -> None:
    """Durably rename a received replica to `<group>.ready`, which commits its installation. Raises OSError."""
    discard(target.with_name(target.name + OLD))
    fsync_directory(incoming)
    os.rename(incoming, target.with_name(target.name + READY))
    fsync_directory(target.parent)


def aborted_error(path: Path) -> Aborted:
    return Aborted("the Raft snapshot is no longer needed", where=str(path))


class DumpSnapshotSource:
    """Reads a Raft snapshot. Implements `consensus.api.SnapshotSource` and reports corruption to `on_corruption`."""

    def __init__(self, frozen: FrozenView, index: int, on_corruption: Callable[[Corruption], None]) -> None:
        self.index = index
        self._frozen = frozen
        self._on_corruption = on_corruption
        self._count = 0

    async def count(self) -> None:
        """Count the snapshot's key-value pairs for the dump's header. Call this before `pieces`."""
        try:
            while pairs := self._take():
                self._count += len(pairs)
                await asyncio.sleep(0)
        except BaseException:
            self.close()
            raise

    def exclude_existing(self, held: bytes) -> None:
        """Ignore what the receiver already has, because the whole dump is always sent."""

    async def pieces(self) -> AsyncIterator[SnapshotPiece]:
        writer, offset = dump_format.DumpWriter(), 0
        data = writer.begin(self._count)
        while pairs := self._take():
            data += writer.pairs(pairs)
            yield SnapshotPiece(_NAME, offset, data)
            offset, data = offset + len(data), b""
        yield SnapshotPiece(_NAME, offset, data + writer.end())

    def _take(self) -> list[dump_format.Pair]:
        try:
            return self._frozen.next_batch(_BATCH_BYTES)
        except Corruption as error:
            self._on_corruption(error)
            raise

    def close(self) -> None:
        self._frozen.close()


class DumpSnapshotSink:
    """Receives a Raft snapshot. Implements `consensus.api.SnapshotSink`.

    `install` is called with the directory of the complete snapshot.
    """

    held = b""

    def __init__(self, target: Path, cache: Cache, io: Executor, install: Callable[[Path], Awaitable[None]]) -> None:
        self._path = target.with_name(target.name + INCOMING)
        self._io = io
        self._install = install
        self._reader = dump_format.DumpReader(str(self._path))
        self._offset = 0
        self._aborted = False
        try:
            discard(self._path)
            self._path.mkdir()
        except OSError as error:
            raise disk_failed(error, self._path) from error
        self._kv_store = KvStore(self._path / DATABASE, cache, create=True)

    async def piece(self, piece: SnapshotPiece) -> None:
        """Write the next piece of the Raft snapshot to the new database.

        After a failure all further pieces are refused, so that the transfer restarts.
        """
        if self._aborted or (piece.name, piece.offset) != (_NAME, self._offset):
            raise FailedPrecondition(
                f"Raft snapshot piece {piece.name} at offset {piece.offset} is out of order", where=str(self._path)
            )
        self._offset = -1
        self._kv_store.write(dict(self._reader.feed(bytes(piece.data))))
        self._offset = piece.offset + len(piece.data)

    async def commit(self, index: int) -> None:
        if self._aborted or self._offset < 0:
            raise aborted_error(self._path)
        self._reader.finish()
        if self._kv_store.get(keys.APPLIED) != index.to_bytes(8):
            raise Corruption(
                f"the received Raft snapshot does not have the expected index {index}", where=str(self._path)
            )
        await asyncio.get_running_loop().run_in_executor(self._io, self._kv_store.flush)
        self._kv_store.close()
        await self._install(self._path)

    def abort(self) -> None:
        if not self._aborted:
            self._aborted = True
            self._kv_store.close()
            shutil.rmtree(self._path, ignore_errors=True)
