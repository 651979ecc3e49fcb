"""Test that one mount at a time gets the locks of SQLite in WAL mode and of LMDB, and that other locks are shared."""

import asyncio
import fcntl
import os
import stat
from typing import Any

import pytest

from curve_storage.fs.client import local_locks
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.directories import CreateInode, Rename
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.locks import ListLocks
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, EvictSession
from curve_storage.fuse import abi
from tests.unit.fs.client.test_write_delegations import stored

SQLITE = pytest.param(b"app.db-shm", 128, id="SQLite")
LMDB = [pytest.param(b"lock.mdb", 0, id="LMDB"), pytest.param(b"app-lock", 0, id="LMDB without a directory")]


async def create_file(world: Any, name: bytes, size: int = 8192) -> int:
    """Create a file under a temporary name and then rename it, as rsync does."""
    metadata = world.mount(next(world.numbers) + 100).files.metadata
    ino = (await metadata.execute(ROOT_INO, CreateInode(ROOT_INO, b"new", stat.S_IFREG, 0, 0, 0, 1))).inode.ino
    await metadata.execute(ino, SetAttributes(ino, 1, size=size))
    await metadata.execute(ROOT_INO, Rename(ROOT_INO, b"new", ROOT_INO, name, 1, False, False))
    return int(ino)


class Process:
    """A process that has a file open, and sends the kernel's lock requests."""

    def __init__(self, world: Any, mount: Any, ino: int) -> None:
        self.mount = mount
        self._ino = ino
        self._owner = next(world.numbers)
        self._handle = 0

    async def _request(self, kind: int, start: int, last: int) -> memoryview:
        self._handle = self._handle or (await self.mount.files.open(self._owner, self._ino, os.O_RDWR))[0]
        return memoryview(abi.LK_IN.pack(self._handle, self._owner, start, last, kind, 1, 0, 0))

    async def lock(self, kind: int, start: int, last: int | None = None, *, wait: bool = False) -> bool:
        body = await self._request(kind, start, start if last is None else last)
        try:
            await self.mount.requests.locks.setlk(self._ino, body, wait)
        except BlockingIOError:
            return False
        return True

    async def conflicting_kind(self, byte: int) -> int:
        reply = await self.mount.requests.locks.getlk(self._ino, await self._request(fcntl.F_WRLCK, byte, byte))
        return int(abi.LK_OUT.unpack(reply)[2])

    async def open_database(self, byte: int) -> bool:
        is_first = await self.lock(fcntl.F_WRLCK, byte)
        return await self.lock(fcntl.F_RDLCK, byte, wait=not is_first)

    async def close(self) -> None:
        await self.mount.locking.on_close(self._ino, self._owner)


@pytest.mark.parametrize(("name", "byte"), [SQLITE, *LMDB])
async def test_database_is_refused_to_another_mount_until_its_last_user_has_closed_it(
    world: Any, name: bytes, byte: int
) -> None:
    ino = await create_file(world, name)
    here = world.mount(1)
    users = [Process(world, here, ino), Process(world, here, ino)]
    other = Process(world, world.mount(2), ino)
    reported: list[int] = []
    other.mount.requests.locks.on_database_refused = reported.append
    for user in users:
        assert await user.open_database(byte)
    for user in users:
        assert not await other.lock(fcntl.F_RDLCK, byte, wait=True)
        assert await other.conflicting_kind(byte) == fcntl.F_WRLCK
        await user.close()
    assert await other.open_database(byte)
    assert reported == [ino] * 4


async def test_database_lock_is_recognized_when_it_has_merged_with_a_neighbour(world: Any) -> None:
    ino = await create_file(world, b"app.db-shm")
    first = Process(world, world.mount(1), ino)
    assert await first.open_database(128) and await first.lock(fcntl.F_RDLCK, 127)
    assert not await Process(world, world.mount(2), ino).lock(fcntl.F_RDLCK, 128)


@pytest.mark.parametrize(
    ("name", "size", "start", "last"),
    [
        (b"records", 8192, 128, 128),
        (b"records", 8192, 0, 0),
        (b"app.db", 8192, 0x40000002, 0x400001FF),
        (b"app.db-shm", 8192, 0, MAX_INT64),
        (b"package-lock", 8192, 0, MAX_INT64),
        (b"job-lock", 6, 0, 0),
    ],
)
async def test_other_shared_locks_work_between_mounts(
    world: Any, name: bytes, size: int, start: int, last: int
) -> None:
    ino = await create_file(world, name, size)
    for session in (1, 2):
        assert await Process(world, world.mount(session), ino).lock(fcntl.F_RDLCK, start, last)


@pytest.mark.parametrize("how", ["close", "unlock", "close in the next data process"])
async def test_other_files_are_committed_before_a_database_lock_is_released(world: Any, how: str) -> None:
    ino = await create_file(world, b"app.db-shm")
    user = Process(world, world.mount(1), ino)
    assert await user.open_database(128)
    await user.mount.open()
    await user.mount.write(b"commit")
    assert await user.lock(fcntl.F_WRLCK, 120) and await user.lock(fcntl.F_UNLCK, 120)
    assert stored(world).size == 0, "the end of each transaction must stay cheap"
    if how == "close in the next data process":
        user.mount.files.stop()
        user.mount = world.mount(1, generation=2)
    await (user.lock(fcntl.F_UNLCK, 0, MAX_INT64) if how == "unlock" else user.close())
    assert stored(world).size == len(b"commit")


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_delegated", [False, True])
async def test_silent_mount_keeps_a_database_until_it_is_fenced(
    world: Any, is_delegated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_locks, "LOCAL_SECONDS", 600.0)
    monkeypatch.setattr(local_locks, "MIN_REQUESTS", 1 if is_delegated else 16)
    ino = await create_file(world, b"app.db-shm")
    silent = Process(world, world.mount(1), ino)
    other = Process(world, world.mount(2), ino)
    assert await silent.lock(fcntl.F_RDLCK, 123) and await silent.open_database(128)
    await asyncio.sleep(1)
    assert (silent.mount.files.files[ino].delegation.locks is not None) == is_delegated
    del world.mounts[1]
    for _ in range(2):
        world.wait(int(3 * SESSION_TTL))
        assert not await other.lock(fcntl.F_WRLCK, 123)
        assert not await other.open_database(128)
    world.apply(RequestHeader(1, 1, 0), EvictSession(1))
    await asyncio.sleep(1)
    assert await other.open_database(128)
    for each in (silent, other):
        each.mount.files.stop()


async def test_list_of_locks_says_whether_the_holder_of_a_database_has_expired(world: Any) -> None:
    ino = await create_file(world, b"app.db-shm")
    metadata = world.mount(2).files.metadata

    async def find_holder() -> tuple[int, bool]:
        reply = await metadata.query(ino, ListLocks(ino))
        return reply.database_holder, reply.holder_expired

    assert await find_holder() == (0, False)
    assert await Process(world, world.mount(1), ino).open_database(128)
    assert await find_holder() == (1, False)
    world.wait(int(3 * SESSION_TTL))
    assert await find_holder() == (1, True)


async def test_lmdb_cannot_skip_its_recovery_if_the_holder_fails_between_its_two_requests(world: Any) -> None:
    ino = await create_file(world, b"lock.mdb")
    other = Process(world, world.mount(2), ino)
    assert await Process(world, world.mount(1), ino).open_database(0)
    assert not await other.lock(fcntl.F_WRLCK, 0)
    world.apply(RequestHeader(1, 1, 0), EvictSession(1))
    assert not await other.lock(fcntl.F_RDLCK, 0, wait=True)
    assert await other.open_database(0)


PENDING, SHARED_FIRST, SHARED_LAST = (0x4000_0000 + offset for offset in (0, 2, 511))
"""The bytes that SQLite locks in the database itself."""


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_delegated", [False, True])
async def test_silent_mount_keeps_its_exclusive_lock_on_an_sqlite_database_until_it_is_fenced(
    world: Any, is_delegated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `locking_mode=EXCLUSIVE`, SQLite goes on writing to its `-wal` file, and never asks for a lock again."""
    monkeypatch.setattr(local_locks, "LOCAL_SECONDS", 600.0)
    monkeypatch.setattr(local_locks, "MIN_REQUESTS", 1 if is_delegated else 16)
    ino = await create_file(world, b"app.db")
    silent = Process(world, world.mount(1), ino)
    other = Process(world, world.mount(2), ino)
    reported: list[int] = []
    other.mount.requests.locks.on_database_refused = reported.append
    assert await silent.lock(fcntl.F_RDLCK, SHARED_FIRST, SHARED_LAST)
    assert await silent.lock(fcntl.F_WRLCK, PENDING, SHARED_LAST)
    await asyncio.sleep(1)
    assert (silent.mount.files.files[ino].delegation.locks is not None) == is_delegated
    del world.mounts[1]
    world.wait(int(LEASE_TTL) + 1)
    assert not await other.lock(fcntl.F_RDLCK, PENDING) and not reported
    for _ in range(2):
        world.wait(int(3 * SESSION_TTL))
        assert not await other.lock(fcntl.F_WRLCK, 0, MAX_INT64)
        reported.clear()
        assert not await other.lock(fcntl.F_RDLCK, PENDING)
        assert reported == [ino]
    world.apply(RequestHeader(1, 1, 0), EvictSession(1))
    await asyncio.sleep(1)
    assert await other.lock(fcntl.F_RDLCK, PENDING)
    for each in (silent, other):
        each.mount.files.stop()


async def test_silent_reader_of_an_sqlite_database_keeps_out_only_writers_until_it_is_fenced(world: Any) -> None:
    """In WAL mode, a program that writes has no more than this shared lock on the database itself."""
    ino = await create_file(world, b"app.db")
    silent = Process(world, world.mount(1), ino)
    other = Process(world, world.mount(2), ino)
    reported: list[int] = []
    other.mount.requests.locks.on_database_refused = reported.append
    assert await silent.lock(fcntl.F_RDLCK, SHARED_FIRST, SHARED_LAST)
    world.wait(int(3 * SESSION_TTL))
    assert await other.lock(fcntl.F_RDLCK, SHARED_FIRST, SHARED_LAST) and not reported
    assert not await other.lock(fcntl.F_WRLCK, PENDING, SHARED_LAST) and reported == [ino]
    world.apply(RequestHeader(1, 1, 0), EvictSession(1))
    assert await other.lock(fcntl.F_WRLCK, PENDING, SHARED_LAST)
