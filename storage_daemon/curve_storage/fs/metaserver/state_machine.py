"""One replica of a copyset of partitions, as the state machine of its raft group.

Its directory holds `db`, the engine. A command in the log: header = format u8, the leader's time of day in milliseconds
u64, the request's HEAD; payload = the request. Each command is one batch, with its index.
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
"""Of commands, and of keys and values."""
_STAMP: Final = Struct("<BQ")
_PACE: Final = CheckpointPace(after_bytes=8 * MiB, after_seconds=60.0)
"""Commands are small: so a restart replays some 60,000 at most."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the replicas of one daemon share. io: threads for what waits for the disk."""

    cache: Cache
    io: Executor


def header(head: bytes, wall: float) -> bytes:
    """Of a command's log entry. wall: seconds since 1970."""
    return _STAMP.pack(FORMAT, max(0, int(wall * 1000))) + head


def create(path: Path, cache: Cache) -> None:
    """An empty database, durably."""
    engine = Engine(path, cache, create=True)
    try:
        engine.write({keys.FORMAT: bytes((FORMAT,)), keys.APPLIED: bytes(8)})
        engine.flush()
    finally:
        engine.close()


def execute(stored: Keys, header: bytes, payload: memoryview, where: str) -> commands.Outcome:
    """Of a command's log entry. Raises NewerVersion, and what `stored` raises."""
    _check_format(header[0], where)
    try:
        command = decode_command(payload)
    except msgspec.ValidationError as error:  # the leader has understood it
        raise NewerVersion(f"a command that is not known here: {error}", todo="Run a newer version") from error
    head = Head._make(HEAD.unpack_from(header, _STAMP.size))
    return commands.execute(stored, head, _STAMP.unpack_from(header)[1], command)


class Machine:
    """Implements consensus.api.StateMachine. Raises Corruption, NewerVersion, StoreReadOnly, DiskFailed."""

    def __init__(self, path: Path, around: Surroundings) -> None:
        self.path = path
        self._where = str(path)
        self.busy = asyncio.Lock()
        """Held while a thread works on the engine or its directory."""
        self.damage: Corruption | None = None
        """Met outside of a command: the next one takes the replica out of service."""
        self._around = around
        self._ended = False
        self._open()

    def _open(self) -> None:
        self.engine = engine = Engine(self.path / raft_snapshot.DATABASE, self._around.cache)
        try:
            form, applied = engine.get(keys.FORMAT), engine.get(keys.APPLIED)
            if form is None or applied is None:
                raise Corruption("its database is empty", where=str(self.path), todo="The replica must be rebuilt")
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
        """The engine has all that was applied. Raises StoreReadOnly while its disk is full, DiskFailed."""
        self.engine.make_writable()
        if self._backlog is not None:
            self._backlog.store()
            self._backlog = None

    def answer(self, head: Head, query: Query) -> Reply:
        try:
            if isinstance(query, Export):
                self.catch_up()
                return self.exports.answer(head, query)
            return queries.answer(self._backlog or self.engine, head, query)
        except Corruption as error:
            self.damage = error
            raise

    def settle(self) -> None:
        """Nothing is put off."""

    def on_role(self, leader: bool, term: int) -> None:
        """A leader keeps nothing of its own."""

    def on_membership(self, membership: Membership) -> None:
        """Nothing here depends on the members."""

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
        """The received replica, whose database is closed, takes this one's place."""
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
            except (OSError, CurveError) as error:  # it may count already: only a start knows
                raise data_lost(error if isinstance(error, OSError) else OSError(0, str(error)), self.path) from error
            self.damage = None

    def close(self) -> None:
        """Not while `busy` is held by another."""
        self._ended, self._backlog = True, None
        self.engine.close()


def _check_format(found: int, where: str) -> None:
    if found != FORMAT:
        raise NewerVersion(f"format {found} of metadata is not known here", where=where, todo="Run a newer version")
