"""Tests for write budgets, inline writes and early garbage collection."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest

from curve_storage.fs.client import write_budget
from curve_storage.fs.metadata.ops import space
from curve_storage.fs.mount import replies
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import INLINE_LIMIT, ROOT_INO, QuotaUsage
from curve_storage.fuse import abi
from curve_storage.units import KiB, MiB


async def test_directory_with_too_much_garbage_is_refused_until_it_is_collected(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.do(r.ReportStore(16 * MiB, 16 * MiB, 16 * MiB))
    await worker.do(r.CreateQuotaDirectory(b"neighbour", 0o777, 1, MiB, 0))
    neighbour = (await worker.ask(r.GetQuotaDirectory(b"neighbour"))).quota_dir.ino
    writer = world.mount(1)
    handle = await writer.open()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="No space"):
        patch.setattr(write_budget, "MAX_WAIT_SECONDS", 0)
        for offset in range(16):
            await writer.write(bytes(MiB), offset, os.O_DSYNC, handle)
    (directory,) = (await worker.ask(r.GetSpace())).directories
    assert directory.throttled and directory.usage.total == sum(worker.objects().values()) <= 6 * MiB
    assert (await worker.ask(r.GetWriteBudget(neighbour))).bytes > 2 * MiB

    waiting = asyncio.create_task(writer.write(b"x", 0, os.O_DSYNC, handle))
    await worker.compact()
    assert not waiting.done()
    await worker.collect()
    await waiting


async def test_small_synced_writes_need_no_object_until_they_are_compacted(world: Any, worker: Any) -> None:
    writer, line = world.mount(1), os.urandom(4 * KiB)
    handle = await writer.open()
    for number in range(5):
        await writer.write(line, flags=os.O_APPEND)
        await writer.write(line, (2 * number + 1) * len(line))
        await writer.sync(handle)
    assert worker.objects() == {}
    await worker.compact()
    assert len(worker.objects()) == 1 and (await worker.ask(r.GetSpace())).usage.inline == 0
    assert await world.mount(2).read() == 10 * line


@pytest.mark.parametrize("limit", ["MAX_INLINE_BYTES", "MAX_DIRECTORY_INLINE_BYTES"])
async def test_inline_limit_holds_while_no_worker_runs(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(space, limit, 512 * KiB)
    writers, data = [world.mount(1), world.mount(2)], os.urandom(INLINE_LIMIT)
    for writer in writers * 24:
        await writer.write(data, flags=os.O_APPEND)
    assert 0 < (await worker.ask(r.GetSpace())).usage.inline <= 512 * KiB
    assert await world.mount(3).read() == 48 * data


async def test_early_collection_waits_until_every_mount_has_reported_its_open_files(world: Any, worker: Any) -> None:
    mount = world.mount(1)

    async def report(*open_inos: int) -> None:
        world.wait(3)
        await mount.files.metadata.execute(ROOT_INO, r.RenewSession(list(open_inos)))
        await mount.files.metadata.execute(ROOT_INO, r.RenewSession(limit=3_600_000, open_files_reported=True))

    await report()
    await mount.write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(r.Remove(ROOT_INO, b"file", False, 1))
    world.wait(60)
    for _ in range(4):
        assert await worker.collect() == 0
        await report(world.node)
    await report()
    await report()
    assert await worker.collect() == MiB


async def test_objects_are_held_for_a_dump_beyond_the_retention_period(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    await writer.write(bytes(MiB), flags=os.O_DSYNC)
    await worker.do(r.HoldGarbage(700))
    await writer.write(bytes(MiB), flags=os.O_DSYNC)
    world.wait(699)
    assert await worker.collect(early=False) == 0
    world.wait(2)
    assert await worker.collect(early=False) == MiB


@pytest.mark.parametrize(("quota", "store_free", "size", "available"), [(9, 2, 9, 2), (9, 20, 9, 8), (0, 2, 3, 2)])
def test_df_shows_no_more_than_the_store_has(quota: int, store_free: int, size: int, available: int) -> None:
    blocks, _, usable, *_ = abi.STATFS_OUT.unpack(replies.statfs(QuotaUsage(MiB, 1, quota * MiB), store_free * MiB))
    assert (blocks * 4096, usable * 4096) == (size * MiB, available * MiB)
