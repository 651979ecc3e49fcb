"""The Raft state machine of one replica of a metadata copyset.

The replica's directory contains its database, `db`. The header of a command's log entry consists of the format (u8),
the leader's wall-clock time in milliseconds (u64) and the packed `RequestHeader`. The payload is the encoded command.
Each command is written as one batch together with its log index.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec
from rocksdict import Cache

from curve_storage.consensus.api import CheckpointPace, Membership, SnapshotSink, SnapshotSource
from curve_storage.errors import Corruption, CurveError, NewerVersion, StoreReadOnly
from curve_storage.fs.metadata import commands, keys, queries
from curve_storage.fs.metadata.partition import Keys
from curve_storage.fs.metaserver import raft_snapshot
from curve_storage.fs.metaserver.deferred_writes import Backlog
from curve_storage.fs.metaserver.exports import Exports
from curve_storage.fs.metaserver.kv_store import Engine
from curve_storage.fs.protocol.requests import HEAD, Export, Head, Query, Reply, decode_command
from curve_storage.replica_server import snapshot_install
from curve_storage.replica_server.disk.errors import data_lost
from curve_storage.units import MiB

FORMAT: Final = 1
"""The format version of log entries, keys and values."""
_STAMP: Final = Struct("<BQ")
_PACE: Final = CheckpointPace(after_bytes=8 * MiB, after_seconds=60.0)
"""When to checkpoint. Commands are small, so a restart replays at most about 60,000 of them."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What all replicas of one daemon share: the block cache, and the threads for blocking disk I/O."""

    cache: Cache
    io: Executor


def header(head: bytes, wall: float) -> bytes:
    """Return the header of a command's log entry. `wall` is in seconds since the Unix epoch."""
    return _STAMP.pack(FORMAT, max(0, int(wall * 1000))) + head


def create(path: Path, cache: Cache) -> None:
    """Create an empty replica database and make it durable."""
    engine = Engine(path, cache, create=True)
    try:
        engine.write({keys.FORMAT: bytes((FORMAT,)), keys.APPLIED: bytes(8)})
        engine.flush()
    finally:
        engine.close()


def execute(stored: Keys, header: bytes, payload: memoryview, where: str) -> commands.Outcome:
    """Decode and execute a command's log entry. Raises NewerVersion, and propagates errors of `stored`."""
    _check_format(header[0], where)
    try:
        command = decode_command(payload)
    # The leader decoded this command before proposing it, so it must run a newer version.
    except msgspec.ValidationError as error:
        raise NewerVersion(
            f"the Raft log contains a command that this version does not support: {error}", todo="Run a newer version"
        ) from error
    head = Head._make(HEAD.unpack_from(header, _STAMP.size))
    return commands.execute(stored, head, _STAMP.unpack_from(header)[1], command)


class Machine:
    """One replica of a metadata copyset. Implements `consensus.api.StateMachine`.

    Methods raise Corruption, NewerVersion, StoreReadOnly or DiskFailed.
    """

    def __init__(self, path: Path, around: Surroundings) -> None:
        self.path = path
        self._where = str(path)
        self.busy = asyncio.Lock()
        """Held while a worker thread uses the database or its directory."""
        self.damage: Corruption | None = None
        """Corruption that was found outside `apply`.

        The next `apply` raises it, which takes the replica out of service.
        """
        self._around = around
        self._ended = False
        self._open()

    def _open(self) -> None:
        self.engine = engine = Engine(self.path / raft_snapshot.DATABASE, self._around.cache)
        try:
            form, applied = engine.get(keys.FORMAT), engine.get(keys.APPLIED)
            if form is None or applied is None:
                raise Corruption(
                    "the replica's database is empty", where=str(self.path), todo="The replica must be rebuilt"
                )
            _check_format(form[0], str(self.path))
        except CurveError:
            engine.close()
            raise
        self.applied = self._durable = int.from_bytes(applied)
        self.exports = Exports(engine)
        self._backlog: Backlog | None = None

    def durable_index(self) -> int:
        return self._durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> bytes | CurveError | None:
        if self.damage is not None:
            raise self.damage
        stored = self._backlog or self.engine
        outcome = execute(stored, header, payload, self._where) if header else commands.Outcome(b"", {})
        outcome.changes[keys.APPLIED] = index.to_bytes(8)
        try:
            stored.write(outcome.changes, outcome.ranges)
        except StoreReadOnly:
            self._backlog = Backlog(self.engine)
            self._backlog.write(outcome.changes, outcome.ranges)
        self.applied = index
        return outcome.result

    def catch_up(self) -> None:
        """Write any deferred changes to the database. Raises StoreReadOnly while the disk is full, or DiskFailed."""
        self.engine.make_writable()
        if self._backlog is not None:
            self._backlog.store()
            self._backlog = None

    def answer(self, head: Head, query: Query) -> Reply:
        """Answer a query from the applied state."""
        try:
            if isinstance(query, Export):
                self.catch_up()
                return self.exports.answer(head, query)
            return queries.answer(self._backlog or self.engine, head, query)
        except Corruption as error:
            self.damage = error
            raise

    def settle(self) -> None:
        """Do nothing, because `apply` leaves no work to finish at the end of a batch."""

    def on_role(self, leader: bool, term: int) -> None:
        """Do nothing, because the leader has no state of its own."""

    def on_membership(self, membership: Membership) -> None:
        """Do nothing, because the state does not depend on the membership."""

    def pace(self) -> CheckpointPace:
        return _PACE

    async def checkpoint(self) -> int:
        async with self.busy:
            index = self.applied
            if index > self._durable and not self._ended:
                try:
                    self.catch_up()
                    await asyncio.get_running_loop().run_in_executor(self._around.io, self.engine.flush)
                    self._durable = index
                except Corruption as error:
                    self.damage = error
        return self._durable

    async def snapshot(self) -> SnapshotSource:
        self.catch_up()
        source = raft_snapshot.Source(self.engine.freeze(), self.applied, self._damaged)
        await source.count()
        return source

    def _damaged(self, error: Corruption) -> None:
        self.damage = error

    async def restore(self) -> SnapshotSink:
        return raft_snapshot.Sink(self.path, self._around.cache, self._around.io, self._install)

    async def _install(self, incoming: Path) -> None:
        """Replace this replica with a received Raft snapshot, whose database must be closed."""
        loop, io = asyncio.get_running_loop(), self._around.io
        async with self.busy:
            if self._ended:
                raise raft_snapshot.gone(self.path)
            try:
                await loop.run_in_executor(io, raft_snapshot.make_ready, incoming, self.path)
                self.engine.close()
                self._backlog = None
                old = await snapshot_install.with_space(
                    self.path, lambda: loop.run_in_executor(io, snapshot_install.complete, self.path)
                )
                self._open()
                if old is not None:
                    await loop.run_in_executor(io, raft_snapshot.discard, old)
            # The new replica may already have replaced the old one on disk. Only a restart can determine that.
            except (OSError, CurveError) as error:
                raise data_lost(error if isinstance(error, OSError) else OSError(0, str(error)), self.path) from error
            self.damage = None

    def close(self) -> None:
        """Close the database. Must not be called while another task holds `busy`."""
        self._ended, self._backlog = True, None
        self.engine.close()


def _check_format(found: int, where: str) -> None:
    if found != FORMAT:
        raise NewerVersion(
            f"metadata format {found} is not supported by this version", where=where, todo="Run a newer version"
        )
