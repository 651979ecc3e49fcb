"""A copy of a replica for another member: one `CURVEFS` dump, from a frozen view while commands go on.

The receiver fills a database of its own for each attempt, and only a whole one becomes `<group>.ready`
(see `replica.exchange`).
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

from curve_storage.consensus.api import Piece
from curve_storage.errors import Aborted, Corruption, FailedPrecondition
from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver.kv_store import Engine, Frozen
from curve_storage.fs.protocol import dump_format
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, OLD, READY
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import KiB

DATABASE: Final = "db"
_NAME: Final = "curvefs.dump"
_TURN: Final = 128 * KiB
"""Bytes of keys and values in one turn of the event loop: a few milliseconds."""


def discard(path: Path) -> None:
    """Absent is fine. Raises OSError."""
    if path.exists():
        shutil.rmtree(path)


def make_ready(incoming: Path, target: Path) -> None:
    """Raises OSError."""
    discard(target.with_name(target.name + OLD))
    fsync_directory(incoming)
    os.rename(incoming, target.with_name(target.name + READY))
    fsync_directory(target.parent)


def gone(path: Path) -> Aborted:
    return Aborted("this copy is not wanted any more", where=str(path))


class Source:
    """Implements consensus.api.SnapshotSource. on_damage: told what keeps it from reading."""

    def __init__(self, frozen: Frozen, index: int, on_damage: Callable[[Corruption], None]) -> None:
        self.index = index
        self._frozen = frozen
        self._on_damage = on_damage
        self._count = 0

    async def count(self) -> None:
        """First: the dump begins with the number of its pairs."""
        try:
            while pairs := self._take():
                self._count += len(pairs)
                await asyncio.sleep(0)
        except BaseException:
            self.close()
            raise

    def leave_out(self, held: bytes) -> None:
        """Everything is sent."""

    async def pieces(self) -> AsyncIterator[Piece]:
        writer, offset = dump_format.Writer(), 0
        data = writer.begin(self._count)
        while pairs := self._take():
            data += writer.pairs(pairs)
            yield Piece(_NAME, offset, data)
            offset, data = offset + len(data), b""
        yield Piece(_NAME, offset, data + writer.end())

    def _take(self) -> list[dump_format.Pair]:
        try:
            return self._frozen.take(_TURN)
        except Corruption as error:
            self._on_damage(error)
            raise

    def close(self) -> None:
        self._frozen.close()


class Sink:
    """Implements consensus.api.SnapshotSink. install: given the directory of the whole copy."""

    held = b""

    def __init__(self, target: Path, cache: Cache, io: Executor, install: Callable[[Path], Awaitable[None]]) -> None:
        self._path = target.with_name(target.name + INCOMING)
        self._io = io
        self._install = install
        self._reader = dump_format.Reader(str(self._path))
        self._offset = 0
        self._aborted = False
        try:
            discard(self._path)
            self._path.mkdir()
        except OSError as error:
            raise disk_failed(error, self._path) from error
        self._engine = Engine(self._path / DATABASE, cache, create=True)

    async def piece(self, piece: Piece) -> None:
        """One that fails is not taken again: the copy begins anew."""
        if self._aborted or (piece.name, piece.offset) != (_NAME, self._offset):
            raise FailedPrecondition(f"{piece.name} at {piece.offset} is not what comes next", where=str(self._path))
        self._offset = -1
        self._engine.write(dict(self._reader.feed(bytes(piece.data))))
        self._offset = piece.offset + len(piece.data)

    async def commit(self, index: int) -> None:
        if self._aborted or self._offset < 0:
            raise gone(self._path)
        self._reader.finish()
        if self._engine.get(keys.APPLIED) != index.to_bytes(8):
            raise Corruption(f"the copy is not that of index {index}", where=str(self._path))
        await asyncio.get_running_loop().run_in_executor(self._io, self._engine.flush)
        self._engine.close()
        await self._install(self._path)

    def abort(self) -> None:
        if not self._aborted:
            self._aborted = True
            self._engine.close()
            shutil.rmtree(self._path, ignore_errors=True)
