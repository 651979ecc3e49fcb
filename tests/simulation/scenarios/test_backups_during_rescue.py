"""Test backups and restores across a rescue in which the survivor has missed writes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.snapshotclone.state.tasks import TargetVolume
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios.test_encryption import replace_key
from tests.simulation.scenarios.test_rescue import Rescuer, run

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]


class Gate:
    """Delays the calls of a method, except for the first `free` ones, until `opened` is set."""

    def __init__(self, patch: pytest.MonkeyPatch, owner: type, name: str, free: int = 0) -> None:
        self.opened = asyncio.Event()
        self.reached = asyncio.Event()
        method = getattr(owner, name)

        async def delayed(*arguments: Any) -> Any:
            nonlocal free
            if (free := free - 1) < 0:
                self.reached.set()
                await self.opened.wait()
            return await method(*arguments)

        patch.setattr(owner, name, delayed)


def test_incremental_backup_after_a_rescue_equals_its_volume() -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        await service.back_up("/v", "first")
        backups = []

        async def missed() -> None:
            await site.write("/v", "wxyz")
            backups.append(await service.back_up("/v", "missed"))

        await site.rescue_after(missed)
        await site.accept("/v")
        await site.write("/v", "...q")
        await service.restore(await service.back_up("/v", "after"), "/after")
        await service.restore(backups[0], "/missed")
        await site.expect({"/v": "abcq", "/after": "abcq", "/missed": "wxyz"})

    run(scenario)


def test_backup_fails_if_its_snapshot_is_rescued_while_it_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, SnapshotReader, "read", free=1)
        tasks = []

        async def missed() -> None:
            await site.write("/v", "wxyz")
            tasks.append(await service.start_backup("/v"))
            await gate.reached.wait()
            await asyncio.sleep(1)

        await site.rescue_after(missed)
        await site.accept("/v")
        gate.opened.set()
        if not (error := (await service.finish(tasks[0], check=False)).error):
            await service.restore(tasks[0], "/restored")
            await site.expect({"/restored": "wxyz"})
        assert "rescue" in str(error)
        await service.restore(await service.back_up("/v", "again"), "/again")
        await site.expect({"/again": "abcd"})

    run(scenario)


def test_backup_waits_until_the_survivor_has_the_clone_that_it_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        gate = Gate(monkeypatch, VolumeRescue, "_repair")
        rescuing = asyncio.ensure_future(site.rescue_after(lambda: site.clone("/v", "/twin")))
        await gate.reached.wait()
        task = await service.start_backup("/twin")
        await asyncio.sleep(5)
        gate.opened.set()
        await rescuing
        await service.restore((await service.finish(task)).id, "/restored")
        await site.expect({"/twin": "abcd", "/restored": "abcd"})

    run(scenario)


@pytest.mark.parametrize("instant", [False, True])
def test_running_restore_repeats_what_the_survivor_has_missed(instant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        service = await BackupService.start(site)
        await site.create("/v", "abcd")
        backup = await service.back_up("/v")
        gate = Gate(monkeypatch, RestoreWriter, "list_unrestored", free=1)
        tasks = []

        async def missed() -> None:
            tasks.append(await service.manager.restore(backup, TargetVolume(path="/restored"), instant=instant))
            await gate.reached.wait()

        await site.rescue_after(missed)
        gate.opened.set()
        await service.finish(tasks[0].id)
        await site.expect({"/restored": "abcd"})

    run(scenario)


def test_key_rotation_that_the_survivor_has_missed_outlasts_a_restore_of_the_metadata() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.clone("/v", "/twin")
        metadata = site.back_up_metadata()
        await site.rescue_after(lambda: replace_key(site))
        await site.accept("/v")
        await site.restore_metadata(metadata)
        await site.expect({"/v": "abcd", "/twin": "abcd"})

    run(scenario)
