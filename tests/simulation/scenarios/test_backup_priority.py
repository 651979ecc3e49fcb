"""Test that production outranks its backup, with the real MDS, chunkservers and client."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import PermissionDenied, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.tasks import Task
from curve_storage.snapshotclone.steps import context
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.snapshotclone.tasks.supervisor import Stall, Supervisor
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios.test_snapshot_operations import simulated

pytestmark = pytest.mark.timeout(600)
CHUNKS = 37
"""Each disk has 40 chunks, and is full with 38."""


@asynccontextmanager
async def supervised(admin: Administrator, **settings: Any) -> AsyncIterator[BackupService]:
    service = await BackupService.start(admin)
    tasks = TaskSet()
    term = service.manager.context
    term.config = term.config.model_copy(update=settings)
    tasks.spawn(Supervisor(term, service.runner).run())
    try:
        yield service
    finally:
        await tasks.cancel_and_wait()


async def overwrite(volume: BlockVolume, letter: bytes) -> None:
    for chunk in range(CHUNKS):
        await volume.write(chunk * CHUNK_SIZE, letter * BLOCK_SIZE)


@pytest.mark.parametrize("fault", ["full bucket", "slow backup"])
def test_backup_gives_way_when_its_disks_run_short(fault: str) -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/db", size=GiB))
        volume = await BlockVolume.open(admin.connection, path="/db", timeout=45)
        async with closing(volume), supervised(admin) as service:
            await overwrite(volume, b"a")
            if fault == "full bucket":
                service.store.full = True
            else:
                service.manager.context.rate_limit = TokenBucket(1, admin.process.monotonic())
            backup = await service.start_backup("/db")
            if fault == "slow backup":
                await asyncio.sleep(30)
                assert not service.runner.get(backup).ended, "a working backup may use disks that are only nearly full"
                await volume.write(CHUNKS * CHUNK_SIZE, b"b" * BLOCK_SIZE)
            error = (await service.finish(backup, check=False)).error
            assert error and "to free its snapshot" in error.what and await admin.snapshots() == []
            await overwrite(volume, b"c")

    run_scenario(scenario)


@pytest.mark.parametrize(("neighbour_chunks", "is_early"), [(4, True), (7, False)])
def test_backup_gives_way_when_its_snapshot_takes_promised_space(neighbour_chunks: int, is_early: bool) -> None:
    """The disks are between 85% and 90% full, or already past the 90% at which the MDS blocks writes."""

    async def scenario(admin: Administrator) -> None:
        for path in ("/db", "/neighbour"):
            await admin.call(admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path=path, size=GiB))
        volume = await admin.open("/db")
        neighbour = await admin.open("/neighbour")
        for device, chunks in ((volume, CHUNKS_PER_SEGMENT), (neighbour, neighbour_chunks)):
            for chunk in range(chunks):
                await device.write(chunk * CHUNK_SIZE, b"a" * BLOCK_SIZE)
        async with supervised(admin) as service:
            service.manager.context.rate_limit = TokenBucket(1, admin.process.monotonic())
            backup = await service.start_backup("/db")
            other = await service.start_backup("/neighbour", "other")
            await asyncio.sleep(40)
            assert not service.runner.get(backup).ended, "a snapshot that holds nothing may stay"
            await volume.write(0, b"b" * BLOCK_SIZE)
            was_blocked = False
            for _ in range(60):
                await asyncio.sleep(1)
                was_blocked |= bool(admin.world.term().meter.reserve.volumes)
            error = service.runner.get(backup).error
            assert error and "to free its snapshot" in error.what
            assert was_blocked != is_early
            assert not service.runner.get(other).ended, "the neighbour stays within its size"
            await asyncio.wait_for(volume.write(CHUNK_SIZE, b"c" * BLOCK_SIZE), 5)

    run_scenario(scenario, pool_files=80)


@asynccontextmanager
async def closing(volume: BlockVolume) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await volume.close()


@simulated
async def test_idle_volume_is_backed_up_from_full_disks(admin: Administrator) -> None:
    await admin.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/db", size=GiB))
    volume = await BlockVolume.open(admin.connection, path="/db", timeout=45)
    async with closing(volume):
        for chunk in range(CHUNKS + 1):
            await volume.write(chunk * CHUNK_SIZE, b"a" * BLOCK_SIZE)
    async with supervised(admin) as service:
        service.manager.context.rate_limit = TokenBucket(CHUNKS * PIECE_BYTES / 60, admin.process.monotonic())
        await service.back_up("/db")


@simulated
async def test_all_backups_fail_at_their_deadline_despite_a_wrong_clock(admin: Administrator) -> None:
    """There are more of them than may upload at a time."""
    await admin.create("/v", "a...")
    async with supervised(admin, task_deadline=90) as service:
        service.store.full = True
        backups = [await service.start_backup("/v", str(number)) for number in range(context.MAX_UPLOADS + 3)]
        clock = service.manager.context.clock
        for wall in (4e9, 0.0):
            clock.wall = lambda wall=wall: wall
            await asyncio.sleep(30)
            assert not any(service.runner.get(each).ended for each in backups)
        del clock.wall
        await asyncio.sleep(60)
        errors = [service.runner.get(each).error for each in backups]
        assert all(each and "no progress" in each.what for each in errors)
        assert "waiting after this error" in errors[0].what and await admin.snapshots() == []


@pytest.mark.parametrize("refusal", [PermissionDenied, Unavailable])
def test_refused_clean_up_ends_and_leaves_the_backup_complete(refusal: Any) -> None:
    async def refuse(*_: Any) -> None:
        raise refusal("not now")

    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "a...")
        async with supervised(admin, task_deadline=30) as service:
            service.manager.context.delete_snapshot = refuse
            backup = await service.back_up("/v")
            await service.runner.expire(0)
            assert len(await admin.snapshots()) == 1
            del service.manager.context.delete_snapshot
            await service.runner.expire(0)
            assert (service.runner.list_tasks(), await admin.snapshots()) == ([], [])
            await service.restore(backup, "/restored")
            await admin.expect({"/restored": "a..."})

    run_scenario(scenario)


def test_repeated_work_is_no_progress_and_queuing_is_no_stall() -> None:
    def advance(stall: Stall, *done: int, is_waiting: bool) -> float:
        for each in done:
            task = Task(id="", kind="backup", source=None, step="upload", done_bytes=each)
            stall.update(task, is_waiting=is_waiting, others_move=True)
        return stall.seconds

    assert advance(Stall(), 0, 0, 0, 0, is_waiting=False) == 0
    assert advance(stall := Stall(), 7, 0, 3, 7, is_waiting=True) == 15
    assert advance(stall, 8, is_waiting=False) == 0
