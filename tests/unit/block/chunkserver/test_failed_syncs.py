"""Tests for syncs that fail or cannot run. The kernel reports a failure only once, so none may go unnoticed."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.block.chunkserver.integrity.repair import FetchRequest
from curve_storage.block.chunkserver.integrity.verified_read import ensure_durable
from curve_storage.consensus.entry import COMMAND, NOOP, LogEntry
from curve_storage.errors import CurveError, DiskFailed, StoreReadOnly
from curve_storage.replica_server.disk.errors import is_disk_fault
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.replica_pair import copied, written
from tests.unit.block.chunkserver.single_replica import Replica, block
from tests.unit.block.chunkserver.test_open_files import record_syncs
from tests.unit.block.chunkserver.test_state_machine import apply, content


def fail_one_sync(patch: pytest.MonkeyPatch, path: Path, code: int, *, after: int = 0) -> None:
    """Make one fsync of `path` fail with the errno `code`, after `after` successful ones."""
    outcomes = [*[0] * after, code]
    fsync = os.fsync

    def failing(descriptor: int) -> None:
        if outcomes and os.readlink(f"/proc/self/fd/{descriptor}") == str(path) and outcomes.pop(0):
            raise OSError(code, os.strerror(code))
        fsync(descriptor)

    patch.setattr(os, "fsync", failing)


@pytest.mark.parametrize("after", [0, 1])
async def test_no_checkpoint_succeeds_after_a_sync_of_the_directory_has_run_out_of_space(
    after: int, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(parts, tmp_path)
    replica.write(1, 0, 1)
    fail_one_sync(monkeypatch, replica.machine.path, errno.ENOSPC, after=after)
    for _ in range(2):
        with pytest.raises(DiskFailed):
            await replica.machine.checkpoint()
    assert replica.machine.durable_index() == 0
    # The chunkserver restarts, but the disk is not reported as broken.
    assert not is_disk_fault(replica.disk.failures[0])


async def test_raft_snapshot_is_not_reported_as_installed_after_the_sync_of_its_rename_has_run_out_of_space(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b")
    source.write(1, 0, 1)
    fail_one_sync(monkeypatch, target.machine.path.parent, errno.ENOSPC, after=1)
    with pytest.raises(DiskFailed):
        await copied(source, target)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_chunkserver_stops_and_erases_no_file_if_the_early_replacement_of_a_chunk_cannot_be_synced(
    code: int, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure, the chunk's name could refer to the old file, which would then read as zeros."""
    source = Replica(parts, tmp_path / "a")
    target = Replica(parts, tmp_path / "b", files=3)
    for chunk in (1, 2):
        written(source, target, chunk, 0, chunk)
    await target.machine.checkpoint()
    later = [source.write(chunk, 1, 7) for chunk in (1, 2)]
    old_file = target.machine.chunks.get(1)
    fail_one_sync(monkeypatch, target.machine.path, code)
    with pytest.raises(CurveError):
        await copied(source, target)
    target.disk.settle()
    assert not old_file.head_on_disk_differs()
    assert target.disk.failures
    target.apply(later[0])
    with pytest.raises(DiskFailed):
        await target.machine.checkpoint()


def test_pool_does_not_erase_a_file_after_the_sync_of_its_move_has_run_out_of_space(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(parts, tmp_path)
    replica.write(1, 0, 1)
    replica.delete(1)
    fail_one_sync(monkeypatch, tmp_path / "pool" / "dirty", errno.ENOSPC)
    failed = threading.Event()
    pool = ChunkPool(tmp_path / "pool", replica.disk.config, lambda _: failed.set())
    replica.disk.pool.released.recycle_batch()
    pool.scan(0)
    pool.start()
    assert failed.wait(5)
    pool.stop()


async def test_sync_error_is_seen_although_the_process_can_start_no_more_threads(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sync that stayed in the queue would run later, and consume the error that the next checkpoint needs."""
    errors = [OSError(errno.EIO, "lost")]

    def fail_once(_: int) -> None:
        if errors:
            raise errors.pop()

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    replica = Replica(parts, tmp_path)
    replica.machine.context.threads = threads = DiskThreads()
    replica.write(1, 0, 1)
    monkeypatch.setattr(os, "fdatasync", fail_once)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        await asyncio.gather(replica.machine.checkpoint(), return_exceptions=True)
    await asyncio.gather(replica.machine.checkpoint(), return_exceptions=True)
    threads.shutdown()
    assert not errors and replica.disk.load().durable_index() == 0


async def test_blocks_that_a_killed_process_had_fetched_are_synced_before_a_peer_drops_its_copy(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(parts, tmp_path)
    replica.write(1, 0, 1)
    file = replica.machine.chunks.get(1)
    file.mark_bad([0])
    await replica.machine.checkpoint()
    replica.machine.install(1, 0, [1], block(1), [0])
    # The process is killed during the next checkpoint, before the sync.
    file.flush()
    restarted = replica.disk.load()
    await restarted.open_chunk(1)
    synced = record_syncs(monkeypatch)
    await ensure_durable(restarted, FetchRequest(restarted.group, 1, 0, BLOCK_SIZE, 0, durable=True))
    assert str(file.path) in synced


async def test_names_of_a_checkpoint_are_synced_before_a_restarted_replica_relies_on_it(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The previous process may have been killed right after a rename, and the WAL now discards older entries."""
    disk = parts.Disk(tmp_path)
    host = parts.FakeHost()
    host.add_group(parts.GROUP, disk.create())
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(Path(f"/proc/self/fd/{descriptor}").readlink()))
    await disk.copysets.load(host)
    assert {disk.path(), disk.path().parent} <= set(synced)


async def apply_like_raft(machine: Copyset, log: list[tuple[bytes, bytes]]) -> None:
    for command in log:
        entries = [LogEntry(machine.applied + 1, 1, COMMAND, *command)]
        if not machine.prefetcher.count_ready(entries):
            _, work = machine.prefetcher.prefetch(entries)
            await work
        apply(machine, command)


async def test_entries_wait_instead_of_exhausting_the_descriptors_while_no_header_can_be_written(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full copy-on-write file system, even an overwrite needs space."""

    def no_space(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    disk = parts.Disk(tmp_path, files=24, open_limit=4)
    machine = disk.create()
    before = len(os.listdir("/proc/self/fd"))
    # Nothing takes early checkpoints here, so each entry waits for a descriptor until it times out. Skip that time.
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda _: sleep(0))
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", no_space)
        writes = [parts.write(chunk, 0, block(chunk), chunk) for chunk in range(1, 21)]
        applying = asyncio.ensure_future(apply_like_raft(machine, writes))
        for _ in range(10_000):
            await sleep(0)
        assert machine.chunks.must_wait_for_checkpoint and not applying.done()
        with pytest.raises(StoreReadOnly):
            await machine.checkpoint()
        assert len(os.listdir("/proc/self/fd")) - before <= 9
    await machine.checkpoint()
    await asyncio.wait_for(applying, 10)
    await machine.checkpoint()
    restarted = disk.load()
    assert all(content(restarted, chunk, 0, BLOCK_SIZE) == block(chunk) for chunk in range(1, 21))


async def test_entries_that_need_no_further_descriptor_are_applied_while_no_header_can_be_written(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new leader serves no read before its first entry is applied, and deleting a volume is the way to free space."""

    def no_space(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    machine = parts.Disk(tmp_path, files=24, open_limit=4).create()
    monkeypatch.setattr(os, "pwritev", no_space)
    chunks = []
    while not machine.chunks.must_wait_for_checkpoint:
        chunks.append(len(chunks) + 1)
        apply(machine, parts.write(chunks[-1], 0, block(1), chunks[-1]))
    assert machine.prefetcher.count_ready([LogEntry(machine.applied + 1, 2, NOOP, b"")]) == 1
    deletion = commands.delete_volume(5, chunks)
    await asyncio.wait_for(apply_like_raft(machine, [deletion]), 1)
    assert not machine.chunks.must_wait_for_checkpoint


@pytest.mark.virtual_time
async def test_deletion_is_applied_although_an_earlier_write_waits_for_a_checkpoint_that_cannot_succeed(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    machine = parts.Disk(tmp_path, files=24, open_limit=4).create()
    monkeypatch.setattr(os, "pwritev", no_space)
    chunk = 1
    while not machine.chunks.must_wait_for_checkpoint:
        apply(machine, parts.write(chunk, 0, block(1), chunk))
        chunk += 1
    log = [parts.write(chunk, 0, block(1), chunk), commands.delete_volume(5, range(1, chunk + 1))]
    await asyncio.wait_for(apply_like_raft(machine, log), 60)
    assert not machine.chunks.ids()


@pytest.mark.medium
@pytest.mark.virtual_time
async def test_entries_that_stop_waiting_for_a_checkpoint_do_not_use_up_the_descriptors(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit of open files may be a third of the process's descriptors."""

    def no_space(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    disk = parts.Disk(tmp_path, files=24, open_limit=6)
    machine = disk.create()
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", no_space)
        *writes, last = [parts.write(chunk, 0, block(chunk), chunk) for chunk in range(1, 19)]
        for write in writes:
            apply(machine, write)
        applying = asyncio.ensure_future(apply_like_raft(machine, [last]))
        await asyncio.wait([applying], timeout=40)
        assert len(disk.files) < 3 * disk.open_limit
    await machine.checkpoint()
    await asyncio.wait_for(applying, 60)
    assert all(content(machine, chunk, 0, BLOCK_SIZE) == block(chunk) for chunk in range(1, 19))


async def test_repair_of_a_corrupt_block_by_a_killed_process_is_synced_before_a_peer_relies_on_it(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(parts, tmp_path)
    replica.write(1, 0, 1)
    file = replica.machine.chunks.get(1)
    file.mark_bad([0])
    await replica.machine.checkpoint()
    replica.machine.install(1, 0, [1], block(1), [0])
    # The process is killed between writing the checksums and syncing them.
    file.flush()
    restarted = replica.disk.load()
    await restarted.open_chunk(1)
    synced = record_syncs(monkeypatch)
    request = FetchRequest(restarted.group, 1, 0, BLOCK_SIZE, 0, durable=True)
    await ensure_durable(restarted, request)
    assert not restarted.chunks.get(1).bad
    assert str(file.path) in synced
    synced.clear()
    await ensure_durable(restarted, request)
    assert not synced
