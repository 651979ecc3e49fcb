"""Test backups of volumes whose data has yet to arrive from another backup, after snapshots, clones and rollbacks."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.steps.background_copy import BackgroundCopy
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.units import BLOCK_SIZE, MiB
from tests.simulation.cluster.administrator import Administrator, run_to_end
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.runtime.patches import simulated
from tests.simulation.scenarios.test_instant_restore import begin

pytestmark = pytest.mark.timeout(600)
SIZE = MiB
"""A backup must read all that is unrestored, so the volumes are small. They also end within their only chunk."""


async def write(admin: Administrator, path: str, contents: str) -> None:
    """Write the first block of each piece, unless its character is a dot."""
    volume = await admin.open(path)
    for number, character in enumerate(contents):
        if character != ".":
            await volume.write(number * PIECE_BYTES, character.encode() * BLOCK_SIZE)
    await volume.close()


async def check_backup(admin: Administrator, service: BackupService, backup: str, contents: str) -> None:
    path = f"/from-{backup}"
    await service.restore(backup, path)
    volume = await admin.open(path, read_only=True)
    expected = b"".join((each.strip(".").encode() * BLOCK_SIZE).ljust(PIECE_BYTES, b"\0") for each in contents)
    assert bytes(await volume.read(0, SIZE)) == expected, f"the backup lacks {contents}"
    await volume.close()
    await admin.delete(path)


async def back_up_every_view(first: str, admin: Administrator) -> None:
    service = await BackupService.start(admin)
    request = mds_pb2.CreateVolumeRequest(path="/v", size=SIZE, encrypted=True)
    await admin.call(admin.mds.namespace.CreateVolume, request)
    await write(admin, "/v", "abc.")
    source = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        task = await begin(service, source)
        await write(admin, "/new", "w...")
        early = await admin.snapshot("/new@early")
        await write(admin, "/new", ".x..")
        await admin.clone("/new", "/copy")
        await write(admin, "/copy", "...y")
        await admin.rollback("/new@early")
        await write(admin, "/new", "..z.")
        await service.delete_as_another_cluster(source)
        await service.collect()
        async with aclosing(await admin.reader("/new@early")) as reader:
            assert all(offset + length <= SIZE for offset, length in [each async for each in reader.extents()])
        # Only the first of these backups finds unrestored blocks.
        views = {"rollback": ("/new", 0, "wbz."), "clone": ("/copy", 0, "wxcy"), "early": ("/new", early.sn, "wbc.")}
        backups = {}
        for name in sorted(views, key=lambda name: name != first):
            path, sn, contents = views[name]
            backups[(await service.finish(await service.start_backup(path, name, sn))).id] = contents
    await service.runner.redirect(task.id)
    await service.finish(task.id)
    await write(admin, "/new", "...n")
    backups[await service.back_up("/new", "after the restore")] = "wbzn"
    await service.collect()
    for backup, contents in backups.items():
        await check_backup(admin, service, backup, contents)
    await admin.check_nothing_leaks()


def run_with_small_volumes(script: Callable[[Administrator], Coroutine[Any, Any, None]]) -> None:
    world = World(5)
    world.storm = False
    world.mds_settings = {"min_volume_size": SIZE, "volume_granularity": SIZE}
    world.rotate_key()
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(Administrator(world, script), simulated(world))


@pytest.mark.parametrize("first", ["rollback", "clone", "early"])
def test_backup_of_each_view_has_the_data_that_has_yet_to_arrive(first: str) -> None:
    run_with_small_volumes(lambda admin: back_up_every_view(first, admin))


async def back_up_unrestored_holes(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.call(admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/v", size=SIZE))
    await write(admin, "/v", "a...")
    source = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        task = await begin(service, source)
        await write(admin, "/new", "..w.")
        rate_limit = Mock(take=Mock(return_value=0.0))
        patch.setattr(service.manager.context, "rate_limit", rate_limit)
        backup = await service.back_up("/new")
        assert sum(call.args[0] for call in rate_limit.take.call_args_list) == 2 * PIECE_BYTES
    await service.runner.redirect(task.id)
    await service.finish(task.id)
    await check_backup(admin, service, backup, "a.w.")


def test_rate_limit_counts_only_the_data_of_a_volume_that_is_being_restored() -> None:
    run_with_small_volumes(back_up_unrestored_holes)
