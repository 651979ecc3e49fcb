"""The Raft state machine of one replica of a metadata copyset.

The replica's directory contains its database, `db`. The header of a command's log entry consists of the format (u8),
the leader's wall-clock time in milliseconds (u64) and the packed `RequestHeader`. The payload is the encoded command.
Each command is written as one batch together with its log index.

The database has no write-ahead log of its own. A *checkpoint* flushes it to the disk, and after a restart Raft applies
the later commands again. While the disk is full, the changes of committed commands are *deferred*: they are kept in
memory, on top of the database. Commands and queries read through them, but whatever reads the database directly must
call `write_deferred` first.

`head` is always the `RequestHeader`, which names the file system, the partition and the sender's session.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec
from rocksdict import Cache

from curve_storage.clock import Clock, SystemClock
from curve_storage.consensus.api import CheckpointPolicy, Membership, SnapshotSink, SnapshotSource
from curve_storage.errors import Corruption, CurveError, NewerVersion, StoreReadOnly
from curve_storage.fs.metadata import commands, keys, queries, sessions
from curve_storage.fs.metadata.ops import locks
from curve_storage.fs.metadata.partition import KeyReader, Partition
from curve_storage.fs.metaserver import raft_snapshot
from curve_storage.fs.metaserver.cache_holders import CacheHolders
from curve_storage.fs.metaserver.deferred_writes import DeferredWrites
from curve_storage.fs.metaserver.exports import ExportViews
from curve_storage.fs.metaserver.kv_store import KvStore
from curve_storage.fs.metaserver.lock_queues import LockQueues
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.base import REQUEST_HEADER, Reply, RequestHeader
from curve_storage.fs.protocol.requests.codec import Query, decode_command
from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from curve_storage.fs.protocol.requests.partitions import ExportPage
from curve_storage.fs.protocol.requests.snapshots import ReadView
from curve_storage.replica_server import snapshot_install
from curve_storage.replica_server.disk.errors import data_lost
from curve_storage.units import MiB

FORMAT: Final = 1
"""The format version of log entries, keys and values."""
_ENTRY_PREFIX: Final = Struct("<BQ")
MAX_APPLY_ENTRIES: Final = 4
"""The most commands to apply in one batch. Even a command of a few bytes can remove hundreds of files."""
_PACE: Final = CheckpointPolicy(after_bytes=8 * MiB, after_seconds=60.0)
"""When to checkpoint. Commands are small, so a restart replays at most about 60,000 of them."""


@dataclass(frozen=True, slots=True)
class ReplicaContext:
    """What all replicas of one daemon share, such as the block cache and the threads for blocking disk I/O."""

    cache: Cache
    io: Executor
    clock: Clock = field(default_factory=SystemClock)
    invalidations: Counter[str] = field(default_factory=Counter)
    """The number of cache invalidations that were sent to mounts, by outcome: acknowledged or expired."""


def encode_header(head: bytes, wall: float) -> bytes:
    """Return the header of a command's log entry. `wall` is in seconds since the Unix epoch."""
    return _ENTRY_PREFIX.pack(FORMAT, max(0, int(wall * 1000))) + head


def create(path: Path, cache: Cache) -> None:
    """Create an empty replica database and make it durable."""
    kv_store = KvStore(path, cache, create=True)
    try:
        kv_store.write({keys.FORMAT: bytes((FORMAT,)), keys.APPLIED: bytes(8)})
        kv_store.flush()
    finally:
        kv_store.close()


def execute(stored: KeyReader, header: bytes, payload: memoryview, where: str) -> commands.CommandOutcome:
    """Decode and execute a command's log entry. Raises NewerVersion, and propagates errors of `stored`."""
    _check_format(header[0], where)
    try:
        command = decode_command(payload)
    # The leader decoded this command before proposing it, so it must run a newer version.
    except msgspec.ValidationError as error:
        raise NewerVersion(
            f"the Raft log contains a command that this version does not support: {error}", todo="Run a newer version"
        ) from error
    head = RequestHeader._make(REQUEST_HEADER.unpack_from(header, _ENTRY_PREFIX.size))
    _format, wall = _ENTRY_PREFIX.unpack_from(header)
    return commands.execute(stored, head, wall, command)


class MetadataStateMachine:
    """One replica of a metadata copyset. Implements `consensus.api.StateMachine`.

    Methods raise Corruption, NewerVersion, StoreReadOnly or DiskFailed.
    """

    def __init__(self, path: Path, context: ReplicaContext) -> None:
        self.path = path
        self._where = str(path)
        self.busy = asyncio.Lock()
        """Held while a worker thread uses the database or its directory."""
        self.corruption: Corruption | None = None
        """Corruption that was found outside `apply`.

        The next `apply` raises it, which takes the replica out of service.
        """
        self._context = context
        self._closed = False
        self._sources: list[raft_snapshot.ReplicaSource] = []
        # This call initializes the state that only a leader uses.
        self.on_role(False, 0)
        self._open()

    def _open(self) -> None:
        self.kv_store = kv_store = KvStore(self.path / raft_snapshot.DATABASE, self._context.cache)
        try:
            format_version = kv_store.get(keys.FORMAT)
            applied = kv_store.get(keys.APPLIED)
            if format_version is None or applied is None:
                raise Corruption(
                    "the replica's database is empty", where=str(self.path), todo="The replica must be rebuilt"
                )
            _check_format(format_version[0], str(self.path))
        except CurveError:
            kv_store.close()
            raise
        self.applied = self._durable = int.from_bytes(applied)
        self.exports = ExportViews(kv_store)
        self._deferred: DeferredWrites | None = None

    def durable_index(self) -> int:
        return self._durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> commands.CommandOutcome | CurveError:
        if self.corruption is not None:
            raise self.corruption
        stored = self._deferred or self.kv_store
        # An entry without a header is Raft's own, and only advances the index.
        outcome = execute(stored, header, payload, self._where) if header else commands.CommandOutcome(b"", {})
        outcome.changes[keys.APPLIED] = index.to_bytes(8)
        try:
            stored.write(outcome.changes, outcome.ranges)
        except StoreReadOnly:
            # The command is committed and cannot be refused. Keep its changes in memory until the disk has space.
            # Only the database raises this error, so there is no earlier `_deferred` that would be lost here.
            self._deferred = DeferredWrites(self.kv_store)
            self._deferred.write(outcome.changes, outcome.ranges)
        self.applied = index
        # A *source* sends a Raft snapshot. It reads the live database page by page, so it needs these changes too. One
        # that has buffered too many removes itself from the list, so iterating over the list would skip the next one.
        for source in tuple(self._sources):
            source.record(index, outcome.changes, outcome.ranges)
        return outcome.result if isinstance(outcome.result, CurveError) else outcome

    def write_deferred(self) -> None:
        """Write the changes that were buffered in memory while the disk was full to the database.

        Raises StoreReadOnly if the disk is still full, or DiskFailed.
        """
        self.kv_store.make_writable()
        if self._deferred is not None:
            self._deferred.flush()
            self._deferred = None

    def query(self, head: RequestHeader, query: Query) -> Reply:
        """Answer a query from the applied state."""
        try:
            # These two queries read frozen views of the database itself, for dumps and snapshots (see `exports`).
            if isinstance(query, ExportPage):
                self.write_deferred()
                return self.exports.handle(head, query)
            if isinstance(query, ReadView):
                self.write_deferred()
                return self.exports.read(head, query)
            return queries.execute(self._deferred or self.kv_store, head, query)
        except Corruption as error:
            self.corruption = error
            raise

    def flush_applied(self) -> None:
        """Do nothing, because `apply` leaves no work to finish at the end of a batch."""

    def on_role(self, leader: bool, term: int) -> None:
        """Forget what the mounts have cached and which locks they wait for. Another leader may have served them."""
        self._term = term
        # Until this time, mounts may still use what they have cached from the previous leader.
        self._inherited_until = self._context.clock.monotonic() + HOLD_SECONDS
        self._holders: dict[tuple[int, int], CacheHolders] = {}
        self._lock_queues: dict[tuple[int, int], LockQueues] = {}

    def cache_holders(self, head: RequestHeader) -> CacheHolders:
        """Return the leader's record of which mounts may have cached which inodes of an existing partition.

        The leader uses it to invalidate those caches before it replies to a change. It is not replicated.
        """
        key = (head.filesystem, head.partition)
        clock = self._context.clock
        if key not in self._holders:
            # A kernel uses a reply for at most HOLD_SECONDS. For that long after an election, every mount must
            # therefore be assumed to have cached everything from the previous leader.
            is_new = clock.monotonic() < self._inherited_until
            mounts = sessions.list_mounts(Partition(self._deferred or self.kv_store, *key)) if is_new else []
            counts = self._context.invalidations
            self._holders[key] = CacheHolders(clock, self._term, counts, mounts, self._inherited_until)
        return self._holders[key]

    def lock_queues(self, head: RequestHeader) -> LockQueues:
        """Return the leader's queues of the blocking lock requests in a partition. They are not replicated."""
        key = (head.filesystem, head.partition)
        if key not in self._lock_queues:
            self._lock_queues[key] = LockQueues(self._context.clock, partial(self._read_locks, head))
        return self._lock_queues[key]

    def _read_locks(self, head: RequestHeader, ino: int) -> list[FileLock]:
        return self.inspect(head, lambda partition: locks.locks_in_force(partition, ino))

    def inspect[T](self, head: RequestHeader, read: Callable[[Partition], T]) -> T:
        """Call `read` on the applied state of a partition, and return its result. The partition need not exist."""
        try:
            return read(Partition(self._deferred or self.kv_store, head.filesystem, head.partition))
        except Corruption as error:
            self.corruption = error
            raise

    def on_membership(self, membership: Membership) -> None:
        """Do nothing, because the state does not depend on the membership."""

    def checkpoint_policy(self) -> CheckpointPolicy:
        return _PACE

    async def checkpoint(self) -> int:
        async with self.busy:
            # Read the index before the flush. Commands that are applied while it runs may not be included.
            index = self.applied
            if index > self._durable and not self._closed:
                try:
                    self.write_deferred()
                    await asyncio.get_running_loop().run_in_executor(self._context.io, self.kv_store.flush)
                    self._durable = index
                except Corruption as error:
                    self.corruption = error
        return self._durable

    async def snapshot(self) -> SnapshotSource:
        self.write_deferred()
        return raft_snapshot.ReplicaSource(self.applied, partial(self._read_page, self.kv_store), self._sources)

    def _read_page(self, kv_store: KvStore, start: bytes, size: int) -> list[Pair]:
        """Return about `size` bytes of the applied pairs from `start` on. Raises Aborted if `kv_store` was replaced."""
        try:
            self.write_deferred()
            with closing(kv_store.create_view()) as view:
                view.seek(start)
                return view.next_batch(size)
        except Corruption as error:
            self.corruption = error
            raise

    async def restore(self) -> SnapshotSink:
        return raft_snapshot.ReplicaSink(self.path, self._context.cache, self._context.io, self._install)

    async def _install(self, incoming: Path) -> None:
        """Replace this replica with a received Raft snapshot, whose database must be closed."""
        loop = asyncio.get_running_loop()
        io = self._context.io
        async with self.busy:
            if self._closed:
                raise raft_snapshot.aborted_error(self.path)
            try:
                # `make_ready` commits the installation with a rename, after which a restart would finish it too.
                # `complete` swaps the directories, and returns where the old one now is.
                await loop.run_in_executor(io, raft_snapshot.make_ready, incoming, self.path)
                self.kv_store.close()
                self._deferred = None
                old = await snapshot_install.retry_until_space(
                    self.path, lambda: loop.run_in_executor(io, snapshot_install.complete, self.path)
                )
                self._open()
                if old is not None:
                    await loop.run_in_executor(io, raft_snapshot.discard, old)
            # The new replica may already have replaced the old one on disk. Only a restart can determine that.
            except (OSError, CurveError) as error:
                raise data_lost(error if isinstance(error, OSError) else OSError(0, str(error)), self.path) from error
            self.corruption = None

    def close(self) -> None:
        """Close the database. Must not be called while another task holds `busy`."""
        self._closed = True
        self._deferred = None
        self.kv_store.close()


def _check_format(found: int, where: str) -> None:
    if found != FORMAT:
        raise NewerVersion(
            f"metadata format {found} is not supported by this version", where=where, todo="Run a newer version"
        )
