"""Test that a restore outlasts the deletion of its backup, and a bucket that wrongly reports objects as missing."""

import asyncio
from functools import partial

import pytest

from curve_storage.errors import CurveError, NotFound, Unavailable
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.steps.background_copy import BackgroundCopy
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios.test_instant_restore import begin
from tests.simulation.scenarios.test_snapshot_operations import simulated

pytestmark = pytest.mark.timeout(600)


@simulated
async def test_instant_restore_outlasts_the_deletion_of_its_backup_by_another_cluster(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        task = await begin(service, backup)
        await service.delete_as_another_cluster(backup)
        await service.collect()
    # Like a restart of the service, this makes the task open its backup again.
    await service.runner.redirect(task.id)
    await service.finish(task.id)
    await admin.expect({"/new": "abcd"})
    await service.collect()
    assert not service.names("pack") and not service.names("restore")


async def restore_during_false_answers(listing: str, seconds: float, admin: Administrator) -> None:
    """Answer every download with "not found" for a while, during an ordinary restore and a read of an instant one."""

    async def find_nothing(name: str, offset: int, length: int) -> bytes:
        raise NotFound("there is no such object", where=name)

    async def list_nothing(after: str, directory: str = "") -> list[tuple[str, int]]:
        if listing == "fails":
            raise Unavailable("the store cannot be used: 404 page not found")
        return []

    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    backup = await service.back_up("/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackgroundCopy, "copy_all", lambda *_: asyncio.Event().wait())
        await begin(service, backup)
        # Only reads restore this volume, because its background copy starts now and never does anything.
        await asyncio.sleep(1)
    ordinary = await service.manager.restore(backup, TargetVolume(path="/ordinary"), allow_loss=True)
    with pytest.MonkeyPatch.context() as fault:
        fault.setattr(service.store, "get", find_nothing)
        if listing != "works":
            fault.setattr(service.store, "listing", list_nothing)
        reading = asyncio.create_task(admin.read("/new"))
        await asyncio.sleep(seconds)
        if listing != "is empty":
            service.manager.context.repository.known.invalidate_all()
            with pytest.raises(CurveError) as raised:
                await service.manager.catalog.find(backup)
            assert raised.value.retryable
        assert not reading.done() and not service.runner.get(ordinary.id).ended
    assert await reading == "abcd"
    await service.finish(ordinary.id)
    await admin.expect({"/ordinary": "abcd"})
    assert not service.names("damaged")


@pytest.mark.parametrize(("listing", "seconds"), [("is empty", 20), ("works", 45), ("fails", 45)])
def test_false_reports_of_missing_objects_only_delay_restores(listing: str, seconds: float) -> None:
    run_scenario(partial(restore_during_false_answers, listing, seconds))


CHECKS = {
    "deletion": test_instant_restore_outlasts_the_deletion_of_its_backup_by_another_cluster,
    "empty": partial(test_false_reports_of_missing_objects_only_delay_restores, "is empty", 20),
    "listed": partial(test_false_reports_of_missing_objects_only_delay_restores, "works", 45),
}
