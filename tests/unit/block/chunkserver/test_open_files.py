"""Tests for the limit of open chunk files, and for opening and reading them without blocking the event loop."""

import asyncio
import errno
import os
import random
import resource
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import state_machine
from curve_storage.block.chunkserver.copyset.raft_snapshot_merge import ChunkMerger
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FileHandle
from curve_storage.block.chunkserver.disk.open_limit import ProcessLimits, open_file_limit, process_limits
from curve_storage.block.chunkserver.disk.threads import DiskThreads
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.block.chunkserver.integrity.repair import FetchRequest
from curve_storage.clock import SystemClock
from curve_storage.consensus.config import ConsensusConfig, LogConfig
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.errors import Aborted, Corruption, DiskFailed, InvalidArgument, StoreReadOnly, Unavailable
from curve_storage.units import BLOCK_SIZE, GiB, MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring
from tests.unit.block.chunkserver.data_port_node import Node, block, call, read, vector, write
from tests.unit.block.chunkserver.system_call_faults import miss_page_cache, refuse_writes
from tests.unit.block.chunkserver.test_state_machine import apply, content


@pytest.mark.parametrize(
    ("configured", "limits", "expected"),
    [
        (None, ProcessLimits(1 << 20, 190 * GiB, None), 104_857),
        (None, ProcessLimits(1 << 20, 190 * GiB, 304 * MiB), 4096),
        (None, ProcessLimits(resource.RLIM_INFINITY, 190 * GiB, 304 * MiB), 4096),
        (None, ProcessLimits(1024, 190 * GiB, None), 341),
        (9000, ProcessLimits(1 << 20, 190 * GiB, 304 * MiB), 9000),
        (9000, ProcessLimits(1024, 190 * GiB, None), 341),
    ],
)
def test_limit_fits_into_the_descriptors_and_the_memory(
    configured: int | None, limits: ProcessLimits, expected: int
) -> None:
    assert open_file_limit(configured, limits) == expected


def test_limits_of_this_process_are_found() -> None:
    limits = process_limits()
    assert limits.descriptors == resource.getrlimit(resource.RLIMIT_NOFILE)[0] and limits.machine_memory > 256 * MiB


def write_to_chunks(machine: Copyset, parts: SimpleNamespace, count: int) -> None:
    for chunk in range(1, count + 1):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))


async def test_dirty_files_ask_for_a_checkpoint_and_never_exhaust_the_descriptors(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    disk = parts.Disk(tmp_path / "data", files=24, open_limit=4)
    machine = disk.create()
    before = len(os.listdir("/proc/self/fd"))
    write_to_chunks(machine, parts, 20)
    assert len(os.listdir("/proc/self/fd")) - before <= 6
    assert machine.checkpoint_policy().after_seconds == 0
    await machine.checkpoint()
    assert machine.checkpoint_policy() is None
    restarted = disk.load()
    assert all(content(restarted, chunk, 0, BLOCK_SIZE) == block(chunk) for chunk in range(1, 21))


async def test_checkpoint_fails_after_an_early_sync_has_consumed_the_error(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [OSError(errno.EIO, "lost")]

    def fail_once(_: int) -> None:
        if errors:
            raise errors.pop()

    machine = parts.Disk(tmp_path / "data", files=12, open_limit=4).create()
    monkeypatch.setattr(os, "fdatasync", fail_once)
    write_to_chunks(machine, parts, 8)
    assert not errors
    with pytest.raises(DiskFailed):
        await machine.checkpoint()
    assert machine.durable_index() == 0


async def test_file_whose_early_sync_has_failed_never_returns_its_old_data(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the checksums in memory can reveal the lost write, and the kernel lets the second sync succeed."""
    machine = parts.Disk(tmp_path / "data", files=24, open_limit=4).create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()
    first = machine.chunks.get(1)
    on_disk = [os.pread(first.fd, DATA_START + BLOCK_SIZE, 0)]

    def lose_pages_once(descriptor: int) -> None:
        if descriptor == first.fd and on_disk:
            os.pwrite(descriptor, on_disk.pop(), 0)
            raise OSError(errno.EIO, "lost")

    monkeypatch.setattr(os, "fdatasync", lose_pages_once)
    for chunk in range(1, 21):
        apply(machine, parts.write(chunk, 0, block(77), 1 + chunk))
    assert not on_disk
    assert await machine.find_bad_blocks(1, 0, 1) == [0]


async def test_failed_checkpoint_leaves_no_unsynced_file_behind_although_others_are_closed_meanwhile(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = parts.Disk(tmp_path / "data", files=24, open_limit=4).create()
    chunks = machine.chunks
    write_to_chunks(machine, parts, 5)
    # A checkpoint has flushed these files, and others replace them before it fails for lack of space.
    taken = chunks.take_dirty()
    for file in taken:
        chunks.flush(file)
    for chunk in range(6, 18):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))
    assert not any(file.stale for file in taken)
    synced = record_syncs(monkeypatch)
    chunks.put_back_dirty(taken)
    await machine.checkpoint()
    assert synced >= {str(file.path) for file in taken}


def record_syncs(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return a set that receives the path of each file that is synced from now on."""
    synced: set[str] = set()
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: synced.add(os.readlink(f"/proc/self/fd/{descriptor}")))
    return synced


@pytest.mark.parametrize("is_written_again", [False, True])
async def test_file_whose_checkpoint_sync_fails_never_returns_its_old_data(
    is_written_again: bool, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint's thread has consumed the error, so an early sync of the same file succeeds."""
    machine = parts.Disk(tmp_path / "data", files=24, open_limit=4).create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()
    first = machine.chunks.get(1)
    on_disk = os.pread(first.fd, DATA_START + BLOCK_SIZE, 0)
    apply(machine, parts.write(1, 0, block(77), 2))

    async def lose_pages(*_: object) -> None:
        if is_written_again:
            apply(machine, parts.write(1, 8 * MiB, block(78), 3))
        for chunk in range(2, 21):
            apply(machine, parts.write(chunk, 0, block(chunk), 2 + chunk))
        os.pwrite(first.fd, on_disk, 0)
        raise OSError(errno.EIO, "lost")

    monkeypatch.setattr(state_machine, "sync_files", lose_pages)
    with pytest.raises(DiskFailed):
        await machine.checkpoint()
    assert await machine.find_bad_blocks(1, 0, 1) == [0]


async def test_files_that_had_to_stay_open_for_a_checkpoint_are_closed_or_counted_after_it(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data", files=24, open_limit=4)
    machine = disk.create()
    write_to_chunks(machine, parts, 4)

    async def write_meanwhile(*_: object) -> None:
        for chunk in range(5, 21):
            apply(machine, parts.write(chunk, 0, block(chunk), chunk))
        apply(machine, parts.write(1, 0, block(77), 21))

    with monkeypatch.context() as patch:
        patch.setattr(state_machine, "sync_files", write_meanwhile)
        await machine.checkpoint()
    assert sum(map(machine.chunks.is_open, range(1, 21))) == len(machine.context.files) <= 6
    await machine.checkpoint()
    assert content(disk.load(), 1, 0, BLOCK_SIZE) == block(77)


async def test_no_checkpoint_succeeds_after_one_whose_sync_has_failed(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer's fetch or a Raft snapshot can be waiting for the lock, and runs before the process has stopped."""
    errors = [OSError(errno.EIO, "lost")]

    def fail_once(_: int) -> None:
        if errors:
            raise errors.pop()

    disk = parts.Disk(tmp_path / "data")
    machine = disk.create()
    write_to_chunks(machine, parts, 1)
    monkeypatch.setattr(os, "fdatasync", fail_once)
    results = await asyncio.gather(machine.checkpoint(), machine.checkpoint(), return_exceptions=True)
    assert disk.load().durable_index() == 0
    assert all(isinstance(result, DiskFailed) for result in results)


async def test_files_of_a_cancelled_checkpoint_are_synced_by_the_next(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = parts.Disk(tmp_path / "data", files=24).create()
    write_to_chunks(machine, parts, 20)
    cancelled = asyncio.ensure_future(machine.checkpoint())
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    synced = record_syncs(monkeypatch)
    await machine.checkpoint()
    assert synced >= {str(machine.chunks.get(chunk).path) for chunk in range(1, 21)}


class HeldCall:
    """Replaces a blocking function. Its first call waits for `resume`, and then raises `error` if there is one."""

    def __init__(self, function: Callable[..., None], error: OSError | None = None) -> None:
        self.entered = threading.Event()
        self.resume = threading.Event()
        self._function = function
        self._error = error

    def __call__(self, *arguments: Any) -> None:
        if not self.entered.is_set():
            self.entered.set()
            self.resume.wait(30)
            if self._error is not None:
                raise self._error
        self._function(*arguments)


async def cancel_checkpoint_and_take_another(machine: Copyset, held: HeldCall, meanwhile: Callable[[], object]) -> None:
    """Stopping the server cancels the checkpoint for a peer's fetch while the Raft host still takes its own."""
    with ThreadPoolExecutor(2) as threads:
        machine.context.io = machine.context.threads.syncs = threads
        cancelled = asyncio.ensure_future(machine.checkpoint())
        assert await asyncio.to_thread(held.entered.wait, 30)
        meanwhile()
        second = asyncio.ensure_future(machine.checkpoint())
        cancelled.cancel()
        await asyncio.wait([second], timeout=0.5)
        held.resume.set()
        await asyncio.gather(cancelled, second, return_exceptions=True)
    assert cancelled.cancelled()


async def test_sync_error_of_a_cancelled_checkpoint_fails_the_next(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data")
    machine = disk.create()
    write_to_chunks(machine, parts, 1)
    held = HeldCall(os.fdatasync, OSError(errno.EIO, "lost"))
    monkeypatch.setattr(os, "fdatasync", held)
    await cancel_checkpoint_and_take_another(machine, held, lambda: None)
    assert disk.load().durable_index() == 0
    assert disk.failures


async def test_cancelled_checkpoint_does_not_replace_a_newer_one(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data")
    machine = disk.create()
    write_to_chunks(machine, parts, 1)
    held = HeldCall(state_machine.write_atomic)
    monkeypatch.setattr(state_machine, "write_atomic", held)
    await cancel_checkpoint_and_take_another(machine, held, lambda: apply(machine, parts.write(2, 0, block(2), 2)))
    assert disk.load().durable_index() == machine.durable_index() == 2


async def test_no_checkpoint_succeeds_after_a_failed_sync_of_the_directory(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data")
    machine = disk.create()
    write_to_chunks(machine, parts, 1)
    fail_once = HeldCall(state_machine.fsync_directory, OSError(errno.EIO, "lost"))
    fail_once.resume.set()
    monkeypatch.setattr(state_machine, "fsync_directory", fail_once)
    results = await asyncio.gather(machine.checkpoint(), machine.checkpoint(), return_exceptions=True)
    assert disk.load().durable_index() == 0
    assert all(isinstance(result, DiskFailed) for result in results)


async def test_files_of_a_checkpoint_that_gets_no_thread_are_synced_by_the_next(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a peer's fetch has asked for the checkpoint, the error fails only that request."""

    def refuse(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    with monkeypatch.context() as patch, pytest.raises(RuntimeError):
        patch.setattr(machine.context.threads.syncs, "submit", refuse)
        await machine.checkpoint()
    synced = record_syncs(monkeypatch)
    await machine.checkpoint()
    assert str(machine.chunks.get(1).path) in synced


async def test_deleted_dirty_files_keep_no_descriptors(tmp_path: Path, parts: SimpleNamespace) -> None:
    """The limit of open files does not count them, so nothing would bring the next checkpoint forward."""
    machine = parts.Disk(tmp_path / "data", files=24, open_limit=4).create()
    before = len(os.listdir("/proc/self/fd"))
    for chunk in range(1, 21):
        apply(machine, parts.write(chunk, 0, block(chunk), 2 * chunk))
        apply(machine, parts.delete(chunk, 2 * chunk + 1))
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_cancelled_open_keeps_no_descriptor(tmp_path: Path, parts: SimpleNamespace) -> None:
    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()
    machine.chunks.close(machine.chunks.get(1))
    before = len(os.listdir("/proc/self/fd"))
    is_cancelled = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        # The thread could otherwise open the file before the task waits for it, and leave nothing to cancel.
        thread.submit(is_cancelled.wait, 60)
        opening = asyncio.ensure_future(machine.chunks.prefetch(1, thread))
        await asyncio.sleep(0)
        opening.cancel()
        is_cancelled.set()
    await asyncio.wait([opening])
    # The task's exception refers to the frames that were cancelled.
    del opening
    await asyncio.sleep(0)
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_blocks_of_a_repair_that_runs_out_of_space_are_synced(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer drops its own copy of a block that this replica reports as durable."""
    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    file = machine.chunks.get(1)
    file.mark_bad([0, 1])
    await machine.checkpoint()
    refuse_writes(monkeypatch, lambda _, position: position == DATA_START + BLOCK_SIZE)
    with pytest.raises(StoreReadOnly):
        machine.install(1, 0, [1, 1], block(1) + block(2), [0, 1])
    assert file.bad == {1}
    synced = record_syncs(monkeypatch)
    await verified_read.ensure_durable(machine, FetchRequest(machine.group, 1, 0, BLOCK_SIZE, 0, durable=True))
    assert str(file.path) in synced


async def test_raft_snapshot_records_the_bad_blocks_of_a_file_that_is_closed_during_the_copy(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """Otherwise the next snapshot omits those blocks again."""
    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()
    file = machine.chunks.get(1)
    head = bytearray(file.encode_head())
    os.pwrite(file.fd, b"corrupt", DATA_START)
    (tmp_path / "received").touch()
    merger = ChunkMerger(machine, 1, FileHandle(tmp_path / "received"), head, lambda: machine.chunks.close(file))
    with pytest.raises(Aborted):
        await merger.fill()
    assert machine.chunks.with_bad_blocks() == [1]


async def test_read_whose_file_is_closed_again_and_again_reports_no_corruption(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()

    miss_page_cache(monkeypatch, on_miss=lambda: machine.chunks.close(machine.chunks.get(1)))
    with pytest.raises(Unavailable):
        await verified_read.read(machine, 1, 0, BLOCK_SIZE, repairer=None)


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_header_that_a_thread_has_read_is_dropped_if_the_file_changes_meanwhile(
    is_recreated: bool, tmp_path: Path, parts: SimpleNamespace
) -> None:
    machine = parts.Disk(tmp_path / "data").create()
    write_to_chunks(machine, parts, 1)
    await machine.checkpoint()
    machine.chunks.close(machine.chunks.get(1))
    with ThreadPoolExecutor(1) as thread:
        opening = asyncio.ensure_future(machine.chunks.prefetch(1, thread))
        await asyncio.sleep(0)
    # The thread has finished, but the event loop does not know yet.
    if is_recreated:
        apply(machine, parts.delete(1, 2))
    apply(machine, parts.write(1, 0, block(9), 3))
    await opening
    assert content(machine, 1, 0, BLOCK_SIZE) == block(9)


@pytest.fixture
async def real_node(tmp_path: Path, parts: SimpleNamespace) -> AsyncIterator[Node]:
    """A chunkserver with a real Raft host and real threads, whose chunks 1 to 12 have one block each."""
    host = RaftHost(
        1,
        tmp_path / "log",
        Server(verifier=None),
        ChannelPool(token=None, client="test"),
        SimpleNamespace(address=lambda _: None),
        clock=SystemClock(),
        rng=random.Random(1),
        config=ConsensusConfig(log=LogConfig(segment_size=MiB, max_size=8 * MiB)),
    )
    await host.start()
    parts.FakeHost = lambda _: host
    node = Node(tmp_path / "data", parts, 1, Keyring.generate(), files=16)
    node.disk.around.threads = threads = DiskThreads()
    await node.start()
    while not node.machine.leader:
        await asyncio.sleep(0.01)
    channel = node.client()
    for chunk in range(1, 13):
        await write(node, channel, chunk, 0, block(chunk))
    await node.machine.checkpoint()
    yield node
    await node.stop()
    await host.stop()
    threads.shutdown()


class SlowDisk:
    """Holds every read of a chunk file until `resume` is set. A read on the event loop is counted instead."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.resume = threading.Event()
        self.waiting: list[int] = []
        self.reads_on_the_loop = 0
        self._loop_thread = threading.get_ident()
        patch.setattr(os, "pread", self._slowly(os.pread))
        patch.setattr(os, "preadv", self._slowly(os.preadv))
        miss_page_cache(patch)

    def _slowly(self, system_call: Callable[..., Any]) -> Callable[..., Any]:
        def slow(descriptor: int, *arguments: Any) -> Any:
            if threading.get_ident() == self._loop_thread:
                self.reads_on_the_loop += 1
            else:
                self.waiting.append(descriptor)
                self.resume.wait(30)
            return system_call(descriptor, *arguments)

        return slow

    async def until_waiting(self, count: int) -> None:
        async with asyncio.timeout(20):
            while len(self.waiting) < count and not self.reads_on_the_loop:
                await asyncio.sleep(0.005)


@pytest.mark.parametrize("knows_owners", [True, False])
@pytest.mark.parametrize("kind", ["write", "batch", "large write", "discard", "read"])
async def test_event_loop_keeps_serving_while_a_request_waits_for_a_closed_file(
    kind: str, knows_owners: bool, real_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = real_node
    channel = node.client()
    chunks = node.machine.chunks
    for chunk in (1, 2):
        node.machine.owner(chunk)
        chunks.close(chunks.get(chunk))
    if not knows_owners:
        chunks._owners.clear()
    disk = SlowDisk(monkeypatch)
    requests = {
        "write": lambda: write(node, channel, 1, 0, block(77)),
        "batch": lambda: call(
            channel, MessageType.CHUNK_WRITEV, vector(node, [(1, 0, BLOCK_SIZE), (2, 0, BLOCK_SIZE)]), block(77) * 2
        ),
        "large write": lambda: write(node, channel, 1, MiB, block(77) * 64),
        "discard": lambda: call(channel, MessageType.CHUNK_DISCARD, node.meta(1, 0, BLOCK_SIZE)),
        "read": lambda: read(node, channel, 1, 0, BLOCK_SIZE),
    }
    request = asyncio.ensure_future(requests[kind]())
    try:
        await disk.until_waiting(1)
        # This block was never written, so its read needs no disk.
        assert await read(node, channel, 3, MiB, BLOCK_SIZE) == bytes(BLOCK_SIZE)
        with pytest.raises(InvalidArgument):
            await read(node, channel, 3, 1, BLOCK_SIZE)
        assert not request.done()
    finally:
        disk.resume.set()
    await request
    expected = {"write": block(77), "batch": block(77), "discard": bytes(BLOCK_SIZE)}.get(kind, block(1))
    assert await read(node, channel, 1, 0, BLOCK_SIZE) == expected
    assert disk.reads_on_the_loop == 0


async def test_many_reads_wait_for_the_disk_at_once_and_delay_no_checkpoint(
    real_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = real_node
    channel = node.client()
    disk = SlowDisk(monkeypatch)
    reads = asyncio.gather(*[read(node, channel, chunk, 0, BLOCK_SIZE) for chunk in range(1, 13)])
    try:
        await disk.until_waiting(12)
        await write(node, channel, 1, MiB, block(5))
        await node.machine.checkpoint()
        assert node.disk.around.threads.longest_read_seconds() > 0 and not reads.done()
    finally:
        disk.resume.set()
    assert await reads == [block(chunk) for chunk in range(1, 13)]
    assert node.disk.around.threads.longest_read_seconds() == 0


async def test_corrupt_block_is_found_without_a_read_on_the_event_loop(
    real_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = real_node
    os.pwrite(node.machine.chunks.get(1).fd, b"corrupt", DATA_START)
    disk = SlowDisk(monkeypatch)
    disk.resume.set()
    with pytest.raises(Corruption):
        await read(node, node.client(), 1, 0, BLOCK_SIZE)
    assert disk.reads_on_the_loop == 0


async def test_block_that_is_rewritten_while_a_thread_reads_it_is_not_taken_for_corrupt(
    real_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = real_node
    held = HeldCall(lambda: None)
    preadv = os.preadv

    def read_and_wait(*arguments: Any) -> int:
        count = preadv(*arguments)
        held()
        return count

    monkeypatch.setattr(os, "preadv", read_and_wait)
    miss_page_cache(monkeypatch)
    checking = asyncio.ensure_future(node.machine.find_bad_blocks(1, 0, 1))
    assert await asyncio.to_thread(held.entered.wait, 30)
    await write(node, node.client(), 1, 0, block(77))
    held.resume.set()
    assert await checking == []
