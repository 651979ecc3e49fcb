"""Test write errors on a real file system: syncs must report them, and cached data must not be trusted."""

import asyncio
import contextlib
import gc
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.copyset import commands, state_machine
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.raft_snapshot_sink import CopysetSink
from curve_storage.block.chunkserver.copyset.raft_snapshot_source import CopysetSource
from curve_storage.block.chunkserver.copyset.registry import create_directory
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, CopysetContext
from curve_storage.block.chunkserver.disk import writeback
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import HardState, LogEntry
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.entrypoint import EXIT_DISK
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire.messages import ChunkMeta
from testkit.disks.faulty_disk import Disk

GROUP = 7


@pytest.fixture
def failing(tmp_path: Path, real: SimpleNamespace) -> Iterator[Disk]:
    if not real.root:
        pytest.fail("this test mounts a file system: run it as root", pytrace=False)
    disk = Disk("disk", tmp_path, 1 << 30, 1)
    disk.create()
    try:
        yield disk
    finally:
        # File descriptors are closed only when their last reference is dropped.
        gc.collect()
        problems = disk.remove()
    assert problems == []


@pytest.mark.parametrize(("blocks", "recovers_before_sync"), [(1, False), (64, True)])
async def test_checkpoint_fails_after_transient_write_error(
    failing: Disk, monkeypatch: pytest.MonkeyPatch, blocks: int, recovers_before_sync: bool
) -> None:
    """Otherwise the log would be truncated, losing this replica's only copy of acknowledged data.

    A file with many dirty blocks is written back before its sync, which then no longer reports the error.
    """
    failures: list[CurveError] = []
    root = failing.data / "cs"
    pool = ChunkPool(root / "pool", ChunkFilesConfig(size=3 * 17 * MiB, first_batch=3, ready=1), failures.append)
    pool.scan(0)
    while pool.step():
        pass
    with ThreadPoolExecutor(1) as io:
        around = CopysetContext(
            pool,
            OpenFiles(16),
            io,
            DiskMonitor(root, pool, failures.append),
            lambda error: failures.append(error),
            CopysetSource,
            CopysetSink,
        )
        path = root / "copyset"
        create_directory(path, GROUP)
        copyset = Copyset(path, GROUP, around)
        copyset.allocations.add([(1, 5)])
        meta = ChunkMeta(GROUP, 1, 5, 1, 1, 0, blocks * BLOCK_SIZE, 0, 1, 1)
        copyset.apply(1, 1, commands.WRITE_PREFIX + meta.pack(), memoryview(b"a" * blocks * BLOCK_SIZE))
        copyset.flush_applied()

        fdatasync = os.fdatasync

        def sync_healthy_disk(descriptor: int) -> None:
            failing.send_command("ok")
            fdatasync(descriptor)

        async def failing_for_a_moment(*arguments: Any) -> None:
            failing.send_command("eio 1.0 write")
            try:
                await writeback.sync_files(*arguments)
            finally:
                failing.send_command("ok")

        monkeypatch.setattr(state_machine, "sync_files", failing_for_a_moment)
        if recovers_before_sync:
            monkeypatch.setattr(os, "fdatasync", sync_healthy_disk)
        with pytest.raises(DiskFailed):
            await copyset.checkpoint()
        assert copyset.durable_index() == 0
        assert [error.code for error in failures] == ["disk_failed"]
        copyset.chunks.close_all()


def test_log_reopened_after_failed_sync_ignores_page_cache(failing: Disk) -> None:
    """After a restart the entry is still in the page cache, but it is not durable and must not be acknowledged."""
    config = LogConfig(segment_size=4 * MiB, max_size=16 * MiB)

    closing = contextlib.ExitStack()

    def opened() -> SharedLog:
        log = SharedLog(RealDisk(failing.data / "log"), config)
        closing.callback(log.close)
        log.open()
        return log

    def sync(log: SharedLog) -> None:
        batch = log.take_batch()
        assert batch is not None
        batch.write()
        log.finish(batch)

    with closing:
        log = opened()
        group = log.create_group(GROUP, Membership(voters=(1, 2, 3)))
        log.save(group, HardState(3, 0), [LogEntry(1, 3, 0, b"h", b"x" * 8000)], None)
        sync(log)
        log.save(group, None, [LogEntry(2, 3, 0, b"h", os.urandom(8000))], None)
        failing.send_command("eio 1.0 write")
        with pytest.raises(DiskFailed):
            sync(log)
        failing.send_command("ok")
        log.close()
        again = opened()
        assert again.groups[GROUP].last_index == 1 and not again.groups[GROUP].corrupt
        again.save(again.groups[GROUP], None, [LogEntry(2, 3, 0, b"h", b"y" * 8000)], None)
        sync(again)
        again.close()
        failing.drop_page_cache()
        third = opened()
        assert third.groups[GROUP].last_index == 2 and not third.damage


async def test_chunkserver_reports_disk_failure_to_mds_before_exiting(failing: Disk, cluster: Any, block: Any) -> None:
    """Otherwise it would be restarted, treated as healthy and fail again in an endless loop."""
    await cluster.mds.start()
    process = cluster.add("cs1", data=str(failing.data / "cs"))
    heard: list[Any] = []
    # Retry, because the half second allowed for the report may be too short on a busy machine.
    for _ in range(3):
        process.start()
        group = await cluster.copyset(1, [1])
        client = cluster.client(group)
        await client.write(1, 0, block(1))
        failing.send_command("eio 1.0 write")
        write = asyncio.create_task(client.write(1, 1, block(2)))
        assert await process.wait() == EXIT_DISK
        write.cancel()
        await asyncio.gather(write, return_exceptions=True)
        failing.send_command("ok")
        heard.append(cluster.mds.beats[1])
        if heard[-1].disk == mds_pb2.DISK_STATE_ERROR:
            break
        cluster.mds.reports.clear()
    assert heard[-1].disk == mds_pb2.DISK_STATE_ERROR, heard
    # The error is EIO, or EROFS if the file system's journal hit the failure first.
    said = heard[-1].failure
    assert said.at_ms and said.message and f"curve-chunkserver: {said.message}" in process.text()
