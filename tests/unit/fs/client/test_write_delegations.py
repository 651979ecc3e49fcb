"""A write is staged only under the file's delegation, which every other mount must recall before it uses the file."""

import asyncio
import errno
import os
import stat
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

from curve_storage.fs.client.meta import client
from curve_storage.fs.client.read_cache.inodes import is_leasable
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO, FileLock
from curve_storage.fs.protocol.requests.attributes import GetInode, PeekInode, SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation, ReturnDelegation, RevokeDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory, Lookup
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, LEASE_VALID_SECONDS, AcquireLease
from curve_storage.fs.protocol.requests.locks import SetLock
from curve_storage.fs.protocol.requests.partitions import ImportPage
from curve_storage.fs.protocol.requests.reservations import ReserveQuota
from curve_storage.fs.protocol.requests.sessions import EvictSession, RenewSession
from curve_storage.fs.protocol.requests.slices import GetSlices, Write
from curve_storage.fuse import abi
from curve_storage.fuse.request import Request

ADMINISTRATOR = RequestHeader(1, 1, 0)


def stored(world: Any, ino: int = 0) -> Any:
    return world.query(ADMINISTRATOR, PeekInode(ino or world.node)).inode


def record_commands(mount: Any) -> list[type]:
    """Return a list that receives the types of a mount's commands, except for quota reservations."""
    sent: list[type] = []

    async def record(command: Any) -> None:
        if not isinstance(command, ReserveQuota):
            sent.append(type(command))

    mount.calls.before = record
    return sent


@pytest.fixture
async def writer(world: Any) -> Any:
    """A mount with a staged write. `handle` is the handle through which it was made."""
    mount = world.mount(1)
    mount.handle = await mount.open()
    await mount.write(b"staged")
    assert (stored(world).size, stored(world).delegated_to) == (0, 1)
    return mount


@pytest.mark.parametrize("kind", ["lookup", "inode", "slices", "chmod", "open or create", "lease", "lock"])
async def test_request_of_another_mount_sees_staged_writes(world: Any, writer: Any, kind: str) -> None:
    ino = world.node
    metadata = world.mount(2).files.metadata
    queries = {"lookup": Lookup(ROOT_INO, b"file"), "inode": GetInode(ino), "slices": GetSlices(ino, 0)}
    commands = {
        "chmod": SetAttributes(ino, 1, mode=0o600),
        "open or create": CreateInode(ROOT_INO, b"file", stat.S_IFREG, 0, 0, 0, 1, or_open=True),
        "lease": AcquireLease(ino),
        "lock": SetLock(ino, FileLock(2, 1, 0, MAX_INT64, True, True)),
    }
    reply = await (metadata.query(ino, queries[kind]) if kind in queries else metadata.execute(ino, commands[kind]))
    assert (reply.inode.size, reply.inode.delegated_to) == (6, 0)


async def test_listing_leaves_the_delegation_and_its_entry_is_not_cached(world: Any, writer: Any) -> None:
    reader = world.mount(2)
    (entry,) = (await reader.files.metadata.query(ROOT_INO, ListDirectory(ROOT_INO, 0, 9))).entries
    cache = reader.requests._cache
    assert entry.inode.delegated_to == 1 and not is_leasable(entry.inode)
    assert cache.cache_attributes(entry.inode, cache.begin(Request(0, False, 0, 0, 100))) == 0


async def test_writes_are_synchronous_just_after_a_recall(world: Any, writer: Any) -> None:
    await world.mount(2).read()
    await writer.write(b"synchronous")
    assert (stored(world).size, stored(world).delegated_to) == (11, 0)


async def test_write_that_was_admitted_before_a_recall_is_not_staged_after_it(world: Any, writer: Any) -> None:
    admit = writer.files.admission.admit

    async def admit_slowly(*arguments: Any) -> bool:
        await world.mount(2).read()
        return await admit(*arguments)

    writer.files.admission.admit = admit_slowly
    await writer.write(b"synchronous")
    assert stored(world).size == 11


async def test_delegation_is_confirmed_before_it_can_have_been_revoked(
    world: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = record_commands(writer)
    await writer.write(b"second")
    assert not sent
    now = writer.files.clock.monotonic()
    monkeypatch.setattr(
        writer.files.metadata, "clock", type("Later", (), {"monotonic": lambda: now + LEASE_VALID_SECONDS})
    )
    await writer.write(b"third")
    assert sent == [AcquireDelegation]


async def test_small_file_costs_no_command_for_its_delegation(world: Any) -> None:
    mount = world.mount(1)
    sent = record_commands(mount)

    async def create(name: bytes, data: bytes) -> list[type]:
        sent.clear()
        body = abi.CREATE_IN.pack(os.O_WRONLY | os.O_CREAT, stat.S_IFREG, 0, 0) + name + b"\0"
        request = Request(next(world.numbers), False, 0, 0, 0)
        reply = await asyncio.create_task(mount.requests._create(request, ROOT_INO, memoryview(body)))
        world.node = abi.ENTRY_OUT_HEAD.unpack_from(reply)[0]
        handle = abi.OPEN_OUT.unpack(reply[-abi.OPEN_OUT.size :])[0]
        if data:
            await mount.write(data)
        await mount.files.close(world.node, handle)
        await mount.release(handle)
        assert (stored(world).size, stored(world).delegated_to) == (len(data), 0)
        return list(sent)

    assert await create(b"a", b"data") == await create(b"b", b"data") == [CreateInode, Write]
    assert await create(b"c", b"") == [CreateInode, ReturnDelegation]
    assert await create(b"d", b"") == [CreateInode]


@pytest.mark.parametrize("event", ["recall", "release"])
async def test_next_data_process_returns_the_delegation(world: Any, writer: Any, event: str) -> None:
    successor = world.mount(1, generation=2)
    await (world.mount(2).read() if event == "recall" else successor.release(writer.handle))
    assert (stored(world).size, stored(world).delegated_to) == (6, 0)


@pytest.mark.parametrize("cause", ["silence", "eviction", "no answer"])
async def test_delegation_is_revoked(world: Any, writer: Any, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    del world.mounts[1]
    other = world.mount(2)
    await other.files.metadata.execute(world.node, RevokeDelegation(world.node, 1))
    assert stored(world).delegated_to == 1
    if cause == "silence":
        world.wait(int(LEASE_TTL) + 1)
    elif cause == "eviction":
        world.apply(ADMINISTRATOR, EvictSession(1))
    else:
        monkeypatch.setattr(client, "MAX_RECALL_SECONDS", 0.01)
    assert await asyncio.wait_for(other.read(), 5) == b""
    if cause != "eviction":
        await writer.flush()
        assert await other.read(os.O_DIRECT) == b"staged"


async def test_mapped_pages_are_written_back_for_the_next_lock_holder(world: Any, writer: Any) -> None:
    written_back: list[int] = []
    writer.files.kernel.invalidate_pages = written_back.append

    async def lock_and_unlock(*, exclusive: bool) -> int:
        await writer.lock(writer.handle, exclusive=exclusive)
        written_back.clear()
        await writer.locking.unlock(world.node, FileLock(0, writer.handle, 0, MAX_INT64, False, True))
        return len(written_back)

    assert await lock_and_unlock(exclusive=True) == 0, "under the delegation, this is left to the recall"
    await world.mount(2).read()
    assert written_back == [world.node]
    assert await lock_and_unlock(exclusive=True) == 1
    assert await lock_and_unlock(exclusive=False) == 0


async def revoke(world: Any) -> Any:
    """Have another mount revoke the delegation of mount 1, and return that mount, which has the file open."""
    silent = world.mounts.pop(1)
    world.wait(int(LEASE_TTL) + 1)
    other = world.mount(2)
    other.handle = await other.open()
    world.mounts[1] = silent
    return other


@pytest.mark.parametrize("first_call", ["sync", "close", "read", "write", "sync in the next data process"])
@pytest.mark.parametrize("change", ["synced write", "staged write", "truncation"])
async def test_late_writes_are_refused_after_another_mount_has_changed_the_file(
    world: Any, writer: Any, change: str, first_call: str
) -> None:
    other = await revoke(world)
    expected = b"" if change == "truncation" else b"new"
    if change == "truncation":
        await other.files.flush_and_execute(0, SetAttributes(world.node, 1, size=0))
    else:
        await other.write(expected, flags=os.O_DSYNC if change == "synced write" else 0)
    if first_call == "read":
        assert (await writer.files.query_inode(world.node, GetInode(world.node))).size == len(expected)
        assert await writer.read() == expected
    elif first_call == "sync in the next data process":
        handle = writer.handle
        writer = world.mount(1, generation=2)
        writer.handle = handle
    elif first_call != "sync":
        # A new delegation must not make the old writes acceptable again.
        writer.files.files[world.node].delegation._valid_until = 0.0
        close = partial(writer.files.close, world.node, writer.handle)
        with pytest.raises(OSError) as raised:
            await (close() if first_call == "close" else writer.write(b"!", offset=9, handle=writer.handle))
        assert raised.value.errno == errno.EIO
    with pytest.raises(OSError, match="Input/output error"):
        await writer.sync(writer.handle)
    await other.sync(other.handle)
    assert await other.read(os.O_DIRECT) == expected
    await writer.write(b"again", handle=writer.handle)
    await writer.sync(writer.handle)
    assert await other.read(os.O_DIRECT) == b"again"


async def test_late_writes_are_committed_if_no_other_mount_has_changed_the_content(world: Any, writer: Any) -> None:
    other = await revoke(world)
    await other.files.flush_and_execute(0, SetAttributes(world.node, 1, mode=0o600))
    await other.files.metadata.execute(world.node, AcquireDelegation(world.node, 2))
    await writer.files.query_inode(world.node, GetInode(world.node))
    await writer.write(b"!", offset=6)
    await writer.sync(writer.handle)
    assert await other.read(os.O_DIRECT) == b"staged!"


@pytest.mark.parametrize("change", ["synced write", "staged write", "append", "truncation", "lock"])
async def test_change_waits_for_the_writes_of_a_slow_mount_that_is_in_contact(
    world: Any, writer: Any, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "MAX_RECALL_SECONDS", 0.01)
    may_commit = asyncio.Event()
    writer.calls.before = lambda _: may_commit.wait()
    other = world.mount(2)
    handle = await other.open()
    assert (stored(world).size, stored(world).revoked_from) == (0, 1)
    changes = {
        "synced write": (partial(other.write, b"S", flags=os.O_DSYNC), b"Staged"),
        "staged write": (partial(other.write, b"S"), b"Staged"),
        "append": (partial(other.write, b"!", flags=os.O_APPEND), b"staged!"),
        "truncation": (partial(other.files.flush_and_execute, 0, SetAttributes(world.node, 1, size=5)), b"stage"),
        "lock": (partial(other.lock, handle), b"staged"),
    }
    start, expected = changes[change]
    changing = asyncio.create_task(start())
    done, _ = await asyncio.wait([changing], timeout=0.05)
    may_commit.set()
    await changing
    await writer.sync(writer.handle)
    assert not done and await other.read() == expected


async def test_change_does_not_wait_for_a_former_holder_without_writes(world: Any, writer: Any) -> None:
    await writer.flush()
    other = await revoke(world)
    await writer.files.metadata.execute(world.node, RenewSession())
    await asyncio.wait_for(other.write(b"S", flags=os.O_DSYNC), 5)
    assert await other.read() == b"Staged"


async def test_late_writes_do_not_overtake_those_under_a_later_revoked_delegation(world: Any, writer: Any) -> None:
    other = await revoke(world)
    await other.write(b"new")
    del world.mounts[2]
    world.wait(int(LEASE_TTL) + 1)
    with pytest.raises(OSError):
        await writer.flush()
    await other.sync(other.handle)
    assert await other.read() == b"new"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_changed", [False, True])
async def test_mapped_page_of_an_earlier_lock_holder_overwrites_no_newer_data(
    world: Any, writer: Any, is_changed: bool, restarts: bool
) -> None:
    await writer.lock(writer.handle)
    await writer.locking.unlock(world.node, FileLock(0, writer.handle, 0, MAX_INT64, False, True))
    other = await revoke(world)
    if is_changed:
        await other.write(b"newest", flags=os.O_DSYNC)
    mount = world.mount(1, generation=2) if restarts else writer
    with pytest.raises(OSError) if is_changed else nullcontext():
        await mount.files.write_back(next(world.numbers), world.node, 0, memoryview(b"mapped"), 0)
        await mount.sync(writer.handle)
    await other.sync(other.handle)
    assert await other.read(os.O_DIRECT) == (b"newest" if is_changed else b"mapped")


async def test_close_keeps_the_delegation_while_a_mapping_has_pages_for_the_next_lock_holder(
    world: Any, writer: Any
) -> None:
    written_back: list[int] = []
    await writer.lock(writer.handle)
    writer.files.kernel.invalidate_pages = written_back.append
    await writer.locking.unlock(world.node, FileLock(0, writer.handle, 0, MAX_INT64, False, True))
    await writer.write(b"more")
    await writer.files.close(world.node, writer.handle)
    await world.mount(2).read()
    assert written_back == [world.node]


async def test_imported_file_is_not_delegated_to_a_mount_of_the_dumped_file_system(world: Any, writer: Any) -> None:
    dumped = Partition(world.engine, 1, 0)
    pairs = [*dumped.scan_prefix(keys.INODE), *dumped.scan_prefix(keys.STATE)]
    world.apply(RequestHeader(1, 2, 0), ImportPage(attempt=1, pairs=pairs))
    reply = world.query(RequestHeader(1, 2, 0, session=7), GetInode(world.node))
    assert reply.leased is None and not reply.inode.delegated_to


async def publish(world: Any, mount: Any, call: str) -> None:
    """Give the file the name `new`, with a rename or a link."""
    request = Request(next(world.numbers), False, 0, 0, 0)
    if call == "rename":
        await asyncio.create_task(mount.requests._move(request, ROOT_INO, ROOT_INO, [b"file", b"new"], 0))
    else:
        body = memoryview(abi.LINK_IN.pack(world.node) + b"new\0")
        await asyncio.create_task(mount.requests._link(request, ROOT_INO, body))


@pytest.mark.parametrize("call", ["rename", "link"])
async def test_mapped_pages_are_stored_before_a_file_gets_a_new_name(world: Any, writer: Any, call: str) -> None:
    await writer.flush()
    loop = asyncio.get_running_loop()

    def write_back(ino: int) -> None:
        asyncio.run_coroutine_threadsafe(writer.files.write_back(999, ino, 0, memoryview(b"mapped!"), 0), loop).result()

    writer.files.kernel.invalidate_pages = write_back
    await publish(world, writer, call)
    assert stored(world).size == len(b"mapped!")


@pytest.mark.parametrize("call", ["rename", "link"])
async def test_file_gets_no_new_name_before_its_writer_knows_of_dropped_writes(
    world: Any, writer: Any, call: str
) -> None:
    file = writer.files.files[world.node]
    async with file.flushing:
        await file.drop(OSError(errno.ENOSPC, "the store is full"))
    for _ in range(2):
        with pytest.raises(OSError, match="No space"):
            await publish(world, writer, call)
    with pytest.raises(OSError, match="No space"):
        await writer.sync(writer.handle)
    await publish(world, writer, call)
