"""Test the limit on a namespace's backups with real volumes and directories. Its unit tests cover the rules."""

import pytest

from curve_storage.errors import FailedPrecondition
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.telemetry.claims import NAMESPACE_LABEL
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.fs.backups import CLAIM, FilesAdministrator
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.scenarios import test_directory_backups, test_snapshot_operations

pytestmark = pytest.mark.timeout(600)


async def check_limit(service: BackupService, **source: object) -> None:
    async def back_up(name: str, **options: bool) -> str:
        request = pb.CreateBackupRequest(name=name, labels={NAMESPACE_LABEL: "shop"}, **source, **options)
        return (await service.finish((await service.manager.create_backup(request)).id)).id

    context = service.manager.context
    await back_up("first")
    second = await back_up("second")
    context.config = context.config.model_copy(update={"namespace_limit": 1e-9})
    with pytest.raises(FailedPrecondition, match="only one a day"):
        await back_up("third")
    assert (await service.manager.catalog.find(second)).state == pb.STATE_DONE
    await back_up("final", ignore_limit=True)
    await service.manager.namespace_limit.check()
    assert len(list(service.manager.namespace_limit.samples())) == 2


@test_snapshot_operations.simulated
async def test_backups_of_a_volume_are_limited(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.create("/v", "abcd")
    await check_limit(service, volume=mds_pb2.VolumeRef(path="/v"))


@test_directory_backups.simulated
async def test_backups_of_a_directory_are_limited(admin: FilesAdministrator) -> None:
    await check_limit(admin.service, directory=f"{FILESYSTEM}/{CLAIM}")
