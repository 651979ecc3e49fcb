"""Fixtures that run the real client against real metadata logic and a directory store, without kernel or network."""

import asyncio
import itertools
import os
import stat
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client.sequence import SequenceAllocator
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cache.cached_file import CacheOwner
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta import client as partitions
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.client.write_behind.client import WriteBehindClient
from curve_storage.fs.metadata import commands, queries
from curve_storage.fs.metadata.ops.locks import locks_in_force
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.exports import ExportViews
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.metaserver.lease_recall import LeaseRecalls
from curve_storage.fs.metaserver.lock_queues import LockQueues
from curve_storage.fs.mount.fuse_ops import FilesystemOperations
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64, ROOT_INO, FileLock
from curve_storage.fs.protocol.requests.base import META_READ, REQUEST_HEADER, Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_command, decode_query, decode_reply
from curve_storage.fs.protocol.requests.delegations import RecallDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.locks import SetLock, TakeLocks, WatchLocks
from curve_storage.fs.protocol.requests.partitions import ExportPage, FormatPartition
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.snapshots import ReadView
from curve_storage.fuse.request import Request
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import MiB
from tests.support.lease_client import Client, Link, recover

FILESYSTEM = pb.Filesystem(id=1, name="test")
Hook = Callable[[Command], Awaitable[None]]


async def _nothing(_: Command) -> None:
    await asyncio.sleep(0)


class Calls:
    """A fake GroupCaller. The hooks `before` and `after` run before a command is applied and before its reply."""

    def __init__(self, world: World, generation: int) -> None:
        self.fatal_error: CurveError | None = None
        self.before: Hook = _nothing
        self.after: Hook = _nothing
        self.queries: list[Query] = []
        self.next_key = itertools.count(1).__next__
        self._world = world
        self._generation = generation

    def deadline(self) -> None: ...

    async def pause(self, key: int, delay: float, *_: Any) -> None:
        await asyncio.sleep(delay)

    def fail_all(self, error: CurveError) -> None:
        self.fatal_error = error

    async def call(self, kind: int, group: int, pack: Any, payload: bytes, *, length: int) -> Any:
        head = RequestHeader._make(REQUEST_HEADER.unpack(pack(self._generation, None)))
        if kind == META_READ:
            return SimpleNamespace(payload=encode(await self._answer(head, decode_query(payload))))
        command = decode_command(payload)
        await self.before(command)
        result = self._world.apply(head, command)
        await self.after(command)
        return SimpleNamespace(payload=result)

    async def _answer(self, head: RequestHeader, query: Query) -> Reply:
        self.queries.append(query)
        if not isinstance(query, WatchLocks):
            return self._world.query(head, query)
        answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._world.lock_queues.watch(head.session, query, lambda reply: answered.done() or answered.set_result(reply))
        return await answered


class Mount:
    """One data process of a mount."""

    def __init__(self, world: World, session: int, generation: int) -> None:
        self.calls = Calls(world, generation)
        partitions: Any = RemoteMetadataClient.__new__(RemoteMetadataClient)
        partitions.session = session
        partitions.calls = self.calls
        partitions.settled = lambda: self.files.settled
        partitions._grant = SimpleNamespace(filesystem=world.filesystem, where="test")
        partitions._grant.update_store_table = lambda table: self.files.objects.stores.update(table)
        partitions._groups = {0: 1}
        partitions._stall = SimpleNamespace(done=lambda _: None)
        partitions._sequences = defaultdict(SequenceAllocator)
        partitions.registration = None
        partitions._used = {ROOT_INO}
        directory = world.folder / f"mount{session}"
        clock = SystemClock()
        partitions.clock = clock
        directory.mkdir(exist_ok=True)
        objects = SliceStore(world.stores(), partitions, StallMonitor(clock, "test"), generation)
        cache = (
            DiskCache(directory / "cache", CacheLimits(world.cache_size, 0), CacheOwner("one", session))
            if world.cache_size
            else None
        )
        self.files = Filesystem(partitions, objects, directory, clock, cache)
        self.files.kernel = SimpleNamespace(
            invalidate_attributes=lambda _: None,
            invalidate_pages=lambda _: None,
            invalidate_range=lambda *_: None,
            extend_size=lambda *_: None,
        )
        self.requests = FilesystemOperations(self.files)
        self.locking = self.requests._locks
        self._world = world

    async def open(self, flags: int = os.O_RDWR) -> int:
        return (await self.files.open(next(self._world.numbers), self._world.node, flags))[0]

    async def write(self, data: bytes, offset: int = 0, flags: int = 0, handle: int = 0) -> None:
        unique = next(self._world.numbers)
        await asyncio.create_task(self.files.write(unique, self._world.node, offset, memoryview(data), flags, handle))

    async def read(self, flags: int = 0) -> bytes:
        return bytes(await self.files.read(self._world.node, 0, MiB, flags))

    async def flush(self) -> None:
        await self.files.flush(self._world.node)

    async def sync(self, handle: int) -> None:
        await asyncio.create_task(self.files.sync(self._world.node, handle))

    async def lock(self, handle: int, *, exclusive: bool = True) -> None:
        await self.locking.acquire(self._world.node, handle, FileLock(0, handle, 0, MAX_INT64, exclusive, True))

    async def release(self, handle: int) -> None:
        await self.requests.release(Request(0, False, 0, 0, 0), self._world.node, handle)


class World:
    """A file system with one file, whose inode number is `node`. `cache_size` applies to mounts created later."""

    cache_size = 0

    def __init__(self, directory: Path) -> None:
        self.folder = directory
        self.store = directory / "store"
        self.store.mkdir()
        self.engine = KvStore(directory / "db", shared_cache(MiB), create=True)
        self.exports = ExportViews(self.engine)
        self.numbers = itertools.count(1)
        self.change_leader()
        self.mounts: dict[int, Mount] = {}
        """The newest data process of each mount, which gets the recalls of its delegations."""
        self._wall = 0
        self.filesystem = pb.Filesystem(id=1, name="test")
        self.add_partition()
        create = CreateInode(ROOT_INO, b"file", stat.S_IFREG, 0, 0, 0, 1)
        self.node = decode_reply(create, self.apply(RequestHeader(1, 1, 0, 99), create)).inode.ino

    def add_partition(self) -> int:
        """Add a partition, and return the inode number that stands for it."""
        number = len(self.filesystem.partitions)
        self.filesystem.partitions.add(number=number, pool_id=1, copyset_id=number + 1)
        self.apply(RequestHeader(1, 1, number), FormatPartition(1, 600))
        return number << INO_BITS | ROOT_INO

    def change_leader(self) -> None:
        """Forget the lock waiters of partition 0, as a new leader does."""
        self.lock_queues = LockQueues(SystemClock(), lambda ino: locks_in_force(Partition(self.engine, 1, 0), ino))

    def apply(self, head: RequestHeader, command: Command) -> bytes:
        if isinstance(command, SetLock | TakeLocks):
            command = self.lock_queues.add_waiters(head.session, command)
        outcome = commands.execute(self.engine, head, self._wall, command)
        self.engine.write(outcome.changes, outcome.ranges)
        self.lock_queues.on_applied(command)
        if isinstance(outcome.result, CurveError):
            raise outcome.result
        return outcome.result

    def query(self, head: RequestHeader, query: Query) -> Reply:
        if isinstance(query, ExportPage):
            return self.exports.handle(head, query)
        if isinstance(query, ReadView):
            return self.exports.read(head, query)
        reply = queries.execute(self.engine, head, query)
        if isinstance(query, RecallDelegation) and reply.still_held and query.holder in self.mounts:
            self.mounts[query.holder].files.on_recalled(query.ino)
        return reply

    def wait(self, seconds: int) -> None:
        """Advance the metaserver's clock while no mount sends heartbeats."""
        for _ in range(seconds):
            self._wall += 1000
            for each in self.filesystem.partitions:
                self.apply(RequestHeader(1, 1, each.number), SetQuota(None, None))

    def stores(self) -> StoreSet:
        """Return new clients for the file system's stores, each of which is a directory."""
        return StoreSet(FILESYSTEM, lambda location: DirectoryStore(Path(location or self.store)))

    def mount(self, session: int, generation: int = 1) -> Mount:
        self.mounts[session] = Mount(self, session, generation)
        return self.mounts[session]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    made = World(tmp_path)
    yield made
    made.engine.close()


@pytest.fixture
async def mount(world: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[..., Any]]:
    recalls = LeaseRecalls()
    made = []
    clock = SystemClock()
    monkeypatch.setattr(partitions, "CopysetClient", lambda _c, grant, *_, **__: Link(world, recalls, grant.generation))

    async def one(
        session: int, generation: int = 1, *, take_leases: bool = True, settled: bool = True, recovered: bool = True
    ) -> Client:
        grant: Any = SimpleNamespace(filesystem=world.filesystem, where="test", generation=generation)
        remote = RemoteMetadataClient(
            SimpleNamespace(clock=clock), grant, StallMonitor(clock, "test"), session=session, timeout=None
        )
        remote.settled = lambda: settled
        made.append(WriteBehindClient(remote))
        (directory := world.folder / f"mount{session}").mkdir(exist_ok=True)
        await made[-1].execute(ROOT_INO, RenewSession())
        if recovered:
            await recover(made[-1], directory, take_leases=take_leases)
        return Client(made[-1], world)

    yield one
    for each in made:
        each.stop()
    await asyncio.sleep(0)
