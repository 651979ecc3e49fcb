"""Test that every field of `VolumeProperties` follows a volume's data on each path that the data can take."""

from collections.abc import Awaitable, Callable

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import AlreadyExists, FailedPrecondition, InUse
from curve_storage.model import volume_properties
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.proto import mds_pb2, replications_pb2
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.two_sites import sites
from tests.support.volume_properties import without_defaults

pytestmark = pytest.mark.timeout(600)
PROPERTIES = without_defaults()
SOURCE = "/source"
RESULT = "/result"
CONTENTS = "a..."
RAW_DEVICE = csi.VolumeCapability(block={}, access_mode={"mode": "SINGLE_NODE_WRITER"})


async def create_source(admin: Administrator) -> None:
    request = mds_pb2.CreateVolumeRequest(path=SOURCE, size=2 * GiB, properties=PROPERTIES.to_parameters())
    await admin.call(admin.mds.namespace.CreateVolume, request)
    await admin.write(SOURCE, CONTENTS)


async def read_properties(admin: Administrator, path: str) -> VolumeProperties:
    """Return the properties that a node gets when it opens a volume."""
    device = await admin.open(path, read_only=True)
    properties = volume_properties.from_reply(device.properties)
    await device.close()
    return properties


# ---- Each of these creates SOURCE, and takes its data to RESULT.


async def clone(admin: Administrator) -> None:
    await create_source(admin)
    await admin.clone(SOURCE, RESULT)


async def clone_snapshot_and_flatten(admin: Administrator) -> None:
    await create_source(admin)
    await admin.snapshot(f"{SOURCE}@s")
    await admin.clone(f"{SOURCE}@s", RESULT)
    await admin.flatten(RESULT)


async def roll_back(admin: Administrator) -> None:
    await clone(admin)
    await admin.snapshot(f"{RESULT}@s")
    await admin.write(RESULT, "b...")
    await admin.rollback(f"{RESULT}@s")


async def recover_from_trash(admin: Administrator) -> None:
    await create_source(admin)
    source = VolumeRef(path=SOURCE)
    await admin.call(admin.mds.namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=source))
    await admin.call(admin.mds.namespace.RecoverVolume, mds_pb2.RecoverVolumeRequest(volume=source, target_path=RESULT))


async def copy(admin: Administrator) -> None:
    await create_source(admin)
    service = await BackupService.start(admin)
    task = await service.manager.copy(VolumeRef(path=SOURCE), 0, TargetVolume(path=RESULT))
    await service.finish(task.id)


async def copy_snapshot_of_deleted_volume(admin: Administrator) -> None:
    await create_source(admin)
    snapshot = await admin.snapshot(f"{SOURCE}@s")
    await admin.delete(SOURCE, keep_snapshots=True)
    service = await BackupService.start(admin)
    task = await service.manager.copy(VolumeRef(id=snapshot.volume_id), snapshot.sn, TargetVolume(path=RESULT))
    await service.finish(task.id)


async def restore_backup(admin: Administrator, *, instant: bool = False) -> None:
    await create_source(admin)
    service = await BackupService.start(admin)
    backup = await service.back_up(SOURCE)
    await admin.delete(SOURCE)
    # The properties must come from the bucket.
    service.manager.context.repository.known.invalidate_all()
    task = await service.manager.restore(backup, TargetVolume(path=RESULT), instant=instant)
    await service.finish(task.id)


async def restore_backup_instantly(admin: Administrator) -> None:
    await restore_backup(admin, instant=True)


async def restore_metadata_that_lacks_the_volume(admin: Administrator) -> None:
    backup = admin.back_up_metadata()
    await clone(admin)
    await admin.restore_metadata(backup)


@pytest.mark.parametrize(
    "move_data",
    [
        clone,
        clone_snapshot_and_flatten,
        roll_back,
        recover_from_trash,
        copy,
        copy_snapshot_of_deleted_volume,
        restore_backup,
        restore_backup_instantly,
        restore_metadata_that_lacks_the_volume,
    ],
)
def test_properties_follow_the_data(move_data: Callable[[Administrator], Awaitable[None]]) -> None:
    async def scenario(admin: Administrator) -> None:
        await move_data(admin)
        assert await admin.read(RESULT) == CONTENTS
        assert await read_properties(admin, RESULT) == PROPERTIES

    run_scenario(scenario)


def test_standby_volume_has_the_properties_of_the_primary() -> None:
    with sites() as (primary, standby):
        primary.do(create_source(primary.admin))
        standby.apply(replications_pb2.ROLE_STANDBY, interval_seconds=2)
        primary.apply(replications_pb2.ROLE_PRIMARY, "source", interval_seconds=2)
        standby.wait_for_point(source=CONTENTS)
        assert dict(standby.status().volumes[0].properties) == PROPERTIES.to_parameters()
        standby.promote(force=True)
        assert standby.do(read_properties(standby.admin, standby.path("source"))) == PROPERTIES


# ---- The CSI controller


def start_controller(admin: Administrator) -> ControllerService:
    return ControllerService(BlockBackend(admin.mds, "driver"), FixedNodes({}))


def creation(name: str, properties: VolumeProperties) -> csi.CreateVolumeRequest:
    """Return the request for a PVC whose StorageClass names every property."""
    parameters = properties.to_all_parameters()
    return csi.CreateVolumeRequest(name=name, volume_capabilities=[RAW_DEVICE], parameters=parameters)


def test_pvc_has_the_properties_of_its_class_and_a_clone_those_of_its_source() -> None:
    async def scenario(admin: Administrator) -> None:
        controller = start_controller(admin)
        source = (await controller.CreateVolume(creation("source", PROPERTIES), None)).volume
        request = creation("clone", volume_properties.DEFAULT)
        request.volume_content_source.volume.volume_id = source.volume_id
        cloned = (await controller.CreateVolume(request, None)).volume
        for volume in (source, cloned):
            assert await read_properties(admin, volume.volume_context["path"]) == PROPERTIES
            assert volume_properties.select(volume.volume_context) == PROPERTIES.to_parameters()

    run_scenario(scenario)


def test_repeated_creation_with_other_properties_is_refused() -> None:
    async def scenario(admin: Administrator) -> None:
        controller = start_controller(admin)
        await controller.CreateVolume(creation("pvc", PROPERTIES), None)
        with pytest.raises(AlreadyExists, match="sectorSize 512, not 4096"):
            await controller.CreateVolume(creation("pvc", volume_properties.DEFAULT), None)

    run_scenario(scenario)


def test_volume_that_lacks_the_properties_of_its_persistent_volume_is_not_attached() -> None:
    async def scenario(admin: Administrator) -> None:
        controller = start_controller(admin)
        volume = (await controller.CreateVolume(creation("pvc", volume_properties.DEFAULT), None)).volume
        request = csi.ControllerPublishVolumeRequest(
            volume_id=volume.volume_id,
            node_id="node",
            volume_capability=RAW_DEVICE,
            volume_context=PROPERTIES.to_parameters(),
        )
        with pytest.raises(FailedPrecondition, match="--property sectorSize=512"):
            await controller.ControllerPublishVolume(request, None)

    run_scenario(scenario)


# ---- Corrections


def test_properties_are_corrected_only_while_nothing_relies_on_them() -> None:
    async def scenario(admin: Administrator) -> None:
        update = admin.mds.namespace.UpdateVolume
        request = mds_pb2.UpdateVolumeRequest(volume=VolumeRef(path=SOURCE), properties=PROPERTIES.to_parameters())
        await admin.create(SOURCE, CONTENTS)

        await admin.snapshot(f"{SOURCE}@s")
        with pytest.raises(FailedPrecondition, match="its snapshots"):
            await admin.call(update, request)
        await admin.delete(f"{SOURCE}@s")

        device = await admin.open(SOURCE)
        with pytest.raises(InUse, match="open for writing"):
            await admin.call(update, request)
        await device.close()

        await admin.call(update, request)
        assert await read_properties(admin, SOURCE) == PROPERTIES

    run_scenario(scenario)
