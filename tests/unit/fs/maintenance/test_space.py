"""Tests for write budgets, inline writes and early garbage collection."""

import asyncio
import errno
import os
import stat
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.errors import PermissionDenied
from curve_storage.fs.admin.lifecycle import MIN_RETENTION
from curve_storage.fs.client import write_budget
from curve_storage.fs.maintenance import garbage
from curve_storage.fs.metadata.ops import write_budgets
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.mount import replies
from curve_storage.fs.protocol import model
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INLINE_LIMIT,
    PIECE_SIZE,
    ROOT_INO,
    QuotaUsage,
    Slice,
    SliceObjects,
)
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.codec import Query
from curve_storage.fs.protocol.requests.directories import CreateInode, Remove
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, CollectGarbage, GetGcWork
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    GetQuotaDirectory,
    GetUsage,
)
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, RenewSession
from curve_storage.fs.protocol.requests.slices import GetSlices, Write
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget, HoldGarbage, ReportStore, RequestSpace
from curve_storage.fs.protocol.requests.trash import ExpireTrash, SetTrashRetention
from curve_storage.fuse import abi
from curve_storage.units import GiB, KiB, MiB


async def test_directory_with_too_much_garbage_is_refused_until_it_is_collected(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.do(ReportStore(16 * MiB, 16 * MiB, 16 * MiB))
    await worker.do(CreateQuotaDirectory(b"neighbour", 0o777, 1, MiB, 0))
    neighbour = (await worker.ask(GetQuotaDirectory(b"neighbour"))).quota_dir.ino
    writer = world.mount(1)
    handle = await writer.open()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="No space"):
        patch.setattr(write_budget, "MAX_WAIT_SECONDS", 0)
        for offset in range(16):
            await writer.write(bytes(MiB), offset, os.O_DSYNC, handle)
    (directory,) = (await worker.ask(GetSpace())).directories
    assert directory.throttled and directory.usage.total == sum(worker.objects().values()) <= 6 * MiB
    assert (await worker.ask(GetWriteBudget(neighbour))).bytes > 2 * MiB

    waiting = asyncio.create_task(writer.write(b"x", 0, os.O_DSYNC, handle))
    await worker.compact()
    assert not waiting.done()
    await worker.collect()
    await waiting


async def test_writes_do_not_wait_for_a_compaction_that_has_no_room(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    for offset in range(4):
        await writer.write(bytes(MiB), offset, os.O_DSYNC)
    await worker.do(ReportStore(4 * MiB, 0, 4 * MiB))
    budget = await worker.ask(GetWriteBudget(0))
    assert budget.bytes and not budget.inline_bytes and not (await worker.do(RequestSpace())).expected


async def test_small_synced_writes_need_no_object_until_they_are_compacted(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    line = os.urandom(4 * KiB)
    handle = await writer.open()
    for number in range(5):
        await writer.write(line, flags=os.O_APPEND)
        await writer.write(line, (2 * number + 1) * len(line))
        await writer.sync(handle)
    assert worker.objects() == {}
    await worker.compact()
    assert len(worker.objects()) == 1 and (await worker.ask(GetSpace())).usage.inline == 0
    assert await world.mount(2).read() == 10 * line


@pytest.mark.parametrize("limit", ["MAX_INLINE_BYTES", "MAX_DIRECTORY_INLINE_BYTES"])
async def test_inline_limit_holds_while_no_worker_runs(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(write_budgets, limit, 512 * KiB)
    writers = [world.mount(1), world.mount(2)]
    data = os.urandom(INLINE_LIMIT)
    for writer in writers * 24:
        await writer.write(data, flags=os.O_APPEND)
    assert 0 < (await worker.ask(GetSpace())).usage.inline <= 512 * KiB
    assert await world.mount(3).read() == 48 * data


async def test_early_collection_waits_until_every_mount_has_reported_its_open_files(world: Any, worker: Any) -> None:
    mount = world.mount(1)

    async def report(*open_inos: int) -> None:
        world.wait(3)
        await mount.files.metadata.execute(ROOT_INO, RenewSession(list(open_inos)))
        await mount.files.metadata.execute(ROOT_INO, RenewSession(limit=3_600_000, open_files_reported=True))

    await report()
    await mount.write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(Remove(ROOT_INO, b"file", False, 1))
    world.wait(60)
    for _ in range(4):
        assert await worker.collect() == 0
        await report(world.node)
    await report()
    await report()
    assert await worker.collect() == MiB


async def test_short_retention_keeps_unlinked_files_while_a_mount_restarts(world: Any, worker: Any) -> None:
    partition = Partition(world.engine, 1, 0)
    partition.state.retention_ms = MIN_RETENTION * 1000
    world.engine.write(partition.changes())
    mount = world.mount(1)
    await mount.files.metadata.execute(ROOT_INO, RenewSession(limit=3_600_000, open_files_reported=True))
    await mount.write(b"data", flags=os.O_DSYNC)
    await worker.do(Remove(ROOT_INO, b"file", False, 1))
    world.wait(int(SESSION_TTL) - 1)
    await worker.collect(early=False)
    assert await mount.read(os.O_DIRECT) == b"data"
    # A mount that never returns must not prevent the collection.
    world.wait(2)
    await worker.collect(early=False)
    assert Partition(world.engine, 1, 0).peek(world.node) is None


async def test_objects_are_held_for_a_dump_beyond_the_retention_period(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    await writer.write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(HoldGarbage(700))
    await writer.write(bytes(MiB), flags=os.O_DSYNC)
    world.wait(699)
    assert await worker.collect(early=False) == 0
    world.wait(2)
    assert await worker.collect(early=False) == MiB


@pytest.mark.parametrize(("quota", "store_free", "size", "available"), [(9, 2, 9, 2), (9, 20, 9, 8), (0, 2, 3, 2)])
def test_df_shows_no_more_than_the_store_has(quota: int, store_free: int, size: int, available: int) -> None:
    blocks, _, usable, *_ = abi.STATFS_OUT.unpack(replies.statfs(QuotaUsage(MiB, 1, quota * MiB), store_free * MiB))
    assert (blocks * 4096, usable * 4096) == (size * MiB, available * MiB)


async def test_df_counts_the_space_to_which_the_store_can_grow(worker: Any) -> None:
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 100 * GiB, 0))
    await worker.do(ReportStore(10 * GiB, 4 * GiB, 100 * GiB))
    reply = await worker.ask(GetUsage((await worker.ask(GetQuotaDirectory(b"claim"))).quota_dir.ino))
    assert abi.STATFS_OUT.unpack(replies.statfs(reply.usage, reply.store_free))[2] * 4096 == 94 * GiB


async def write_and_remove(worker: Any, claim: int, size: int = CHUNK_SIZE, name: bytes | None = b"dump") -> int:
    """Write a file without uploading its objects, remove it if it has a name, and return its inode number."""
    ino = (await worker.do(CreateInode(claim, name, stat.S_IFREG, 0, 0, 0, 1))).inode.ino
    await worker.do(Write(ino, [Slice(0, size, SliceObjects(1, ino, bytes(4 * size // PIECE_SIZE)))], 1))
    if name is not None:
        await worker.do(Remove(claim, name, False, 1))
    return ino


async def collect_early(worker: Any) -> None:
    await worker.do(CollectGarbage(early=True, waiting=garbage.find_waiting(await worker.ask(GetSpace()))))


@pytest.mark.parametrize("store", [ReportStore(256 * MiB, 256 * MiB), ReportStore(GiB, GiB, 100 * GiB), ReportStore()])
async def test_lost_node_never_makes_an_empty_claim_refuse_writes(world: Any, worker: Any, store: ReportStore) -> None:
    lost = world.mount(1).files.metadata
    healthy = world.mount(2).files.metadata
    report = RenewSession(limit=3_600_000, open_files_reported=True)
    for mount in (lost, healthy):
        await mount.execute(ROOT_INO, report)
    await worker.do(store)
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 100 * MiB, 0))
    claim = (await worker.ask(GetQuotaDirectory(b"claim"))).quota_dir.ino

    async def collect_after(seconds: int) -> int:
        """Return the bytes of deleted files that remain after an early collection."""
        for _ in range(seconds // 3):
            world.wait(3)
            await healthy.execute(ROOT_INO, report)
        await collect_early(worker)
        return (await worker.ask(GetSpace())).usage.unlinked

    await write_and_remove(worker, claim)
    assert (await worker.ask(GetWriteBudget(claim))).bytes >= 20 * MiB
    assert await collect_after(60) == CHUNK_SIZE, "the node may have the file open, and nobody needs the space"
    while (await worker.ask(GetWriteBudget(claim))).bytes:
        await write_and_remove(worker, claim)
    waiting = await worker.ask(GetSpace())
    assert waiting.directories[0].urgent
    assert await collect_after(0) == waiting.usage.unlinked - CHUNK_SIZE, "the other mount has not reported yet"
    await write_and_remove(worker, claim)
    assert await collect_after(9) < waiting.usage.unlinked / 2


async def test_busy_claim_takes_no_open_file_from_a_mount_that_is_out_of_contact(world: Any, worker: Any) -> None:
    silent = world.mount(1).files.metadata
    healthy = world.mount(2).files.metadata
    report = RenewSession(limit=3_600_000, open_files_reported=True)
    for mount in (silent, healthy):
        await mount.execute(ROOT_INO, report)
    await worker.do(ReportStore(256 * MiB, 256 * MiB))
    for name in (b"busy", b"neighbour"):
        await worker.do(CreateQuotaDirectory(name, 0o777, 1, 100 * MiB, 0))
    busy, neighbour = [(await worker.ask(GetQuotaDirectory(name))).quota_dir.ino for name in (b"busy", b"neighbour")]
    replaced = await write_and_remove(worker, neighbour, MiB)
    temporary = [await write_and_remove(worker, claim, MiB, None) for claim in (busy, neighbour)]
    closed = await write_and_remove(worker, busy, MiB, None)
    await healthy.execute(ROOT_INO, CloseUnlinked(closed))
    rotated = [await write_and_remove(worker, busy) for _ in range(3)]

    async def remaining_after(seconds: int) -> list[int]:
        for _ in range(seconds // 3):
            world.wait(3)
            await healthy.execute(ROOT_INO, report)
        await collect_early(worker)
        return [ino for ino in (replaced, *temporary, closed, *rotated) if (await worker.ask(PeekInode(ino))).inode]

    assert await remaining_after(24) == [replaced, *temporary, closed, *rotated]
    assert await remaining_after(12) == [replaced, *temporary]


async def test_file_that_a_silent_mount_has_open_is_kept_when_another_mount_closes_it(world: Any, worker: Any) -> None:
    silent = world.mount(1).files.metadata
    healthy = world.mount(2).files.metadata
    await worker.do(ReportStore(256 * MiB, 256 * MiB))
    await worker.do(CreateQuotaDirectory(b"busy", 0o777, 1, 100 * MiB, 0))
    busy = (await worker.ask(GetQuotaDirectory(b"busy"))).quota_dir.ino
    inos = shared, closed = [await write_and_remove(worker, busy, MiB) for _ in range(2)]
    for mount in (silent, healthy):
        await mount.execute(ROOT_INO, RenewSession(limit=3_600_000, open_files_reported=True, open_inos=inos))
    await silent.execute(ROOT_INO, CloseUnlinked(closed))
    for ino in inos:
        await healthy.execute(ROOT_INO, CloseUnlinked(ino))
    for _ in range(3):
        await write_and_remove(worker, busy)
    for _ in range(12):
        world.wait(3)
        await healthy.execute(ROOT_INO, RenewSession(limit=3_600_000, open_files_reported=True))
    await collect_early(worker)
    assert [ino for ino in inos if (await worker.ask(PeekInode(ino))).inode] == [shared]


async def test_removal_of_a_large_quota_directory_does_not_delay_its_neighbours(world: Any, worker: Any) -> None:
    await worker.do(CreateQuotaDirectory(b"large", 0o777, 1, 0, 0))
    large = (await worker.ask(GetQuotaDirectory(b"large"))).quota_dir.ino
    await worker.do(CreateInode(large, b"directory", stat.S_IFDIR, 0, 0, 0, 1))
    await worker.do(DeleteQuotaDirectory(large, 1, to_trash=False))
    await worker.do(Remove(ROOT_INO, b"file", False, 1))
    world.wait(3)
    await worker.do(CollectGarbage(early=True))
    assert (await worker.ask(GetGcWork())).inodes_due and (await worker.ask(PeekInode(world.node))).inode is None


async def test_deleting_files_does_not_block_writes_to_a_store_of_unknown_size(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budgets, "_UNKNOWN_STORE_ALLOWANCE", MiB // 2)
    await world.mount(1).write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(Remove(ROOT_INO, b"file", False, 1))
    assert (await worker.ask(GetWriteBudget(0))).bytes > 0


async def test_chunk_is_not_loaded_again_until_the_store_has_room_to_compact_it(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = world.mount(1)
    scanner = worker.scanner()
    for offset in range(2):
        await writer.write(bytes(MiB), offset, os.O_DSYNC)
    monkeypatch.setattr(world, "query", queries := Mock(wraps=world.query))
    for free in (KiB, KiB, KiB, 2 * MiB):
        await worker.do(ReportStore(16 * MiB, free, 16 * MiB))
        scanner.update_space(await worker.ask(GetSpace()))
        await scanner.scan(0)
    assert sum(isinstance(call.args[1], GetSlices) for call in queries.call_args_list) == 2
    assert (await worker.ask(GetSpace())).usage.hidden == 0


async def test_full_trash_does_not_block_the_replacement_of_a_large_file(
    worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "DELETED_BYTES_ALLOWANCE", 100)
    await worker.do(SetTrashRetention(100))
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 1000, 0))
    claim = (await worker.ask(GetQuotaDirectory(b"claim"))).quota_dir.ino

    async def rotate_backup() -> None:
        ino = (await worker.do(CreateInode(claim, b"backup", stat.S_IFREG, 0, 0, 0, 1))).inode.ino
        await worker.do(Write(ino, [Slice(0, 500, data=bytes(500))], 1))
        await worker.do(Remove(claim, b"backup", False, 1))
        await worker.do(ExpireTrash())

    for _ in range(5):
        await rotate_backup()
    # The three purged files alone now exceed the limit.
    with pytest.raises(OSError, match="No space"):
        await rotate_backup()


async def test_objects_of_a_purged_quota_directory_are_held_for_a_dump(world: Any, worker: Any) -> None:
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 0, 0))
    claim = (await worker.ask(GetQuotaDirectory(b"claim"))).quota_dir.ino
    world.node = (await worker.do(CreateInode(claim, b"file", stat.S_IFREG, 0, 0, 0, 1))).inode.ino
    await world.mount(1).write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(HoldGarbage(700))
    await worker.do(DeleteQuotaDirectory(claim, 1, to_trash=False))
    assert await worker.collect(early=False) == 0
    assert await worker.collect() == MiB


async def test_unreadable_chunks_do_not_keep_later_ones_from_being_compacted(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = world.mount(1)
    scanner = worker.scanner()
    get = worker.session.stores.client(0).get
    for chunk in range(3):
        denied = set(worker.objects())
        for offset in range(2):
            await writer.write(bytes(20 * KiB), chunk * CHUNK_SIZE + offset, os.O_DSYNC)

    async def get_unless_denied(name: str, offset: int, length: int) -> bytes:
        if name in denied:
            raise PermissionDenied("the object is archived")
        return await get(name, offset, length)

    monkeypatch.setattr(worker.session.stores.client(0), "get", get_unless_denied)
    for _ in range(3):
        with suppress(PermissionDenied):
            await scanner.scan()
    assert (await worker.chunk()).inode.layout == 1
    denied.clear()
    await scanner.scan()
    assert (await worker.chunk()).inode.layout == 3


async def test_waiting_write_times_out_although_the_garbage_keeps_growing(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = world.mount(1)
    waiting = world.mount(2).files.metadata
    for _ in range(3):
        await writer.write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(ReportStore(4 * MiB, MiB, 4 * MiB))
    query = waiting.query
    polls = 0

    async def query_after_more_garbage(ino: int, request: Query, **_: Any) -> Any:
        nonlocal polls
        polls += 1
        assert polls <= 2
        await writer.write(bytes(MiB), flags=os.O_DSYNC)
        return await query(ino, request)

    monkeypatch.setattr(waiting, "query", query_after_more_garbage)
    monkeypatch.setattr(waiting, "clock", Mock(monotonic=lambda: polls * write_budget.MAX_WAIT_SECONDS))
    with pytest.raises(OSError, match="No space"):
        await write_budget.WriteBudgets(waiting).take((await worker.chunk()).inode, 1, may_refuse=True)


async def test_paced_deletion_takes_small_steps_until_space_is_needed(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    step = garbage.PACED_DELETION_SIZE
    for _ in range(20):
        await writer.write(bytes(2 * INLINE_LIMIT), 0, os.O_DSYNC)
    object_counts = set()

    def is_paced() -> bool:
        object_counts.add(len(worker.objects()))
        return len(object_counts) < 3

    await garbage.collect_batch(worker.session, ROOT_INO, early=True, is_paced=is_paced)
    assert object_counts == {20, 20 - step, 20 - 2 * step} and len(worker.objects()) == 1


async def test_inline_write_replaces_the_previous_write_of_its_range(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    for number in range(20):
        await writer.write(bytes([number]) * 512, MiB, os.O_DSYNC)
    assert [each.data for _, each in (await worker.chunk()).slices] == [bytes([19]) * 512]


async def test_claim_does_not_wait_for_the_paced_deletion_of_other_objects(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "DELETED_BYTES_ALLOWANCE", 0)
    neighbour = world.mount(1)
    for _ in range(10):
        await neighbour.write(bytes(2 * INLINE_LIMIT), 0, os.O_DSYNC)
    await worker.do(CreateQuotaDirectory(b"claim", 0o777, 1, 1000, 0))
    claim = (await worker.ask(GetQuotaDirectory(b"claim"))).quota_dir.ino
    create = CreateInode(claim, b"file", stat.S_IFREG, 0, 0, 0, 1)
    for _ in range(2):
        await worker.do(Write((await worker.do(create)).inode.ino, [Slice(0, 600, data=bytes(600))], 1))
        await worker.do(Remove(claim, b"file", False, 1))
    world.wait(601)
    with pytest.raises(OSError, match="No space"):
        await worker.do(create)
    await garbage.collect_batch(worker.session, ROOT_INO, early=False, is_paced=lambda: True)
    await worker.do(create)
    assert len(worker.objects()) == 9


async def test_journaled_data_replaces_the_same_slices_as_its_uploaded_form(world: Any, worker: Any) -> None:
    size = 2 * INLINE_LIMIT
    for number in (*range(10), 0):
        await worker.do(Write(world.node, [Slice(number * size, size, data=bytes(size))], 1))
    assert len((await worker.chunk()).slices) == 10


async def test_full_metaserver_refuses_a_write_but_not_the_writeback_of_a_mapping(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount = world.mount(1)
    query = world.query
    handle = await mount.open()
    monkeypatch.setattr(
        world,
        "query",
        lambda head, sent: Reply(errno.ENOSPC) if isinstance(sent, GetWriteBudget) else query(head, sent),
    )
    with pytest.raises(OSError, match="No space"):
        await mount.write(b"refused", handle=handle)
    await mount.write(b"mapped")
    await mount.sync(handle)
    assert await world.mount(2).read() == b"mapped"
