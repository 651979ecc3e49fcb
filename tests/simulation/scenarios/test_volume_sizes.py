"""Test volumes that end within a chunk and a segment, on each path that their data can take."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import OutOfRange, PoolFull
from curve_storage.proto import mds_pb2, replications_pb2
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, MiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.two_sites import sites

pytestmark = pytest.mark.timeout(600)
SOURCE = "/source"
RESULT = "/result"
SMALL = 10 * MiB
LARGE = GiB + 21 * MiB
Move = Callable[[Administrator, int], Awaitable[None]]


def block(character: str) -> bytes:
    return bytes(BLOCK_SIZE) if character == "." else character.encode() * BLOCK_SIZE


async def create(admin: Administrator, path: str, size: int) -> None:
    """Create a volume whose last block is "z"."""
    request = mds_pb2.CreateVolumeRequest(path=path, size=size, encrypted=bool(admin.world.master_keys))
    await admin.call(admin.mds.namespace.CreateVolume, request)
    await write_last(admin, path, "z")


async def write_last(admin: Administrator, path: str, character: str) -> None:
    device = await admin.open(path)
    await device.write(device.size - BLOCK_SIZE, block(character))
    await device.close()


async def extend(admin: Administrator, path: str, size: int) -> None:
    await admin.call(
        admin.mds.namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume=VolumeRef(path=path), size=size)
    )


async def expect(admin: Administrator, path: str, size: int, blocks_before: dict[int, str]) -> None:
    """Check a volume's size, and the blocks that end at the given offsets."""
    device = await admin.open(path, read_only=True)
    assert device.size == size
    for end, character in blocks_before.items():
        assert bytes(await device.read(end - BLOCK_SIZE, BLOCK_SIZE)) == block(character), end
    with pytest.raises(OutOfRange):
        await device.read(size, BLOCK_SIZE)
    await device.close()


# ---- Each of these creates a volume, and takes its data to RESULT.


async def clone(admin: Administrator, size: int) -> None:
    await create(admin, SOURCE, size)
    await admin.clone(SOURCE, RESULT)


async def flatten(admin: Administrator, size: int) -> None:
    await clone(admin, size)
    await admin.flatten(RESULT)


async def trim_and_roll_back(admin: Administrator, size: int) -> None:
    await create(admin, RESULT, size)
    await admin.snapshot(f"{RESULT}@before")
    device = await admin.open(RESULT)
    await device.discard(0, size)
    await device.close()
    await expect(admin, RESULT, size, {size: "."})
    await admin.rollback(f"{RESULT}@before")


async def recover_from_trash(admin: Administrator, size: int) -> None:
    await create(admin, SOURCE, size)
    source = VolumeRef(path=SOURCE)
    await admin.call(admin.mds.namespace.DeleteVolume, mds_pb2.DeleteVolumeRequest(volume=source))
    await admin.call(admin.mds.namespace.RecoverVolume, mds_pb2.RecoverVolumeRequest(volume=source, target_path=RESULT))


async def copy(admin: Administrator, size: int) -> None:
    await create(admin, SOURCE, size)
    service = await BackupService.start(admin)
    await service.finish((await service.manager.copy(VolumeRef(path=SOURCE), 0, TargetVolume(path=RESULT))).id)


async def restore_backup(admin: Administrator, size: int, *, instant: bool = False) -> None:
    await create(admin, SOURCE, size)
    await write_last(admin, SOURCE, "y")
    service = await BackupService.start(admin)
    await service.back_up(SOURCE, "full")
    await write_last(admin, SOURCE, "z")
    backup = await service.back_up(SOURCE, "incremental")
    await service.finish((await service.manager.restore(backup, TargetVolume(path=RESULT), instant=instant)).id)


async def restore_backup_instantly(admin: Administrator, size: int) -> None:
    await restore_backup(admin, size, instant=True)


async def restore_metadata_from_before_an_expansion(admin: Administrator, size: int) -> None:
    await create(admin, RESULT, size - MiB)
    backup = admin.back_up_metadata()
    await extend(admin, RESULT, size)
    await write_last(admin, RESULT, "z")
    await admin.restore_metadata(backup)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "encrypted"), [(SMALL, False), (LARGE, True)])
@pytest.mark.parametrize(
    "move_data",
    [
        clone,
        flatten,
        trim_and_roll_back,
        recover_from_trash,
        copy,
        restore_backup,
        restore_backup_instantly,
        restore_metadata_from_before_an_expansion,
    ],
)
def test_size_and_last_block_follow_the_data(move_data: Move, size: int, encrypted: bool) -> None:
    async def scenario(admin: Administrator) -> None:
        await move_data(admin, size)
        await expect(admin, RESULT, size, {size: "z"})
        first = await admin.snapshot(f"{RESULT}@first")
        assert sum((await admin.extents(f"{RESULT}@first"))[-1]) == size
        # The volume grows within its last chunk, and then into the next.
        for larger in (size + MiB, size + MiB + CHUNK_SIZE):
            await extend(admin, RESULT, larger)
            await expect(admin, RESULT, larger, {size: "z", larger: "."})
            await write_last(admin, RESULT, "n")
        await admin.snapshot(f"{RESULT}@second")
        changes = await admin.extents(f"{RESULT}@second", first.sn)
        assert changes == [(size + MiB - BLOCK_SIZE, BLOCK_SIZE), (larger - BLOCK_SIZE, BLOCK_SIZE)]
        await admin.rollback(f"{RESULT}@first")
        await expect(admin, RESULT, larger, {size: "z", size + MiB: ".", larger: "."})
        await admin.check_nothing_leaks()

    run_scenario(scenario, encrypted=encrypted)


def test_changes_since_a_snapshot_end_with_the_volume() -> None:
    async def scenario(admin: Administrator) -> None:
        await restore_backup_instantly(admin, SMALL)
        first = await admin.snapshot(f"{RESULT}@first")
        await write_last(admin, RESULT, "y")
        await admin.rollback(f"{RESULT}@first")
        await admin.snapshot(f"{RESULT}@second")
        async with aclosing(await admin.reader(f"{RESULT}@second")) as reader:
            for changes in (reader.chunks(), reader.chunks(first.sn), reader.estimate_chunks()):
                assert all([sum(change.extents()[-1]) <= SMALL async for change in changes])

    run_scenario(scenario)


@pytest.mark.slow
def test_standby_volume_follows_the_size_of_the_primary() -> None:
    with sites() as (primary, standby):
        primary.do(create(primary.admin, SOURCE, SMALL))
        standby.apply(replications_pb2.ROLE_STANDBY, interval_seconds=2)
        primary.apply(replications_pb2.ROLE_PRIMARY, "source", interval_seconds=2)
        standby.until(lambda: standby.status().last_point.snapshot)
        primary.do(extend(primary.admin, SOURCE, SMALL + MiB))
        primary.do(write_last(primary.admin, SOURCE, "n"))
        primary.demote()
        standby.promote()
        standby.do(expect(standby.admin, standby.path("source"), SMALL + MiB, {SMALL: "z", SMALL + MiB: "n"}))


@pytest.mark.slow
def test_small_volumes_are_charged_the_chunks_that_they_can_fill() -> None:
    async def scenario(admin: Administrator) -> None:
        context = admin.world.term().context
        context.config = context.config.model_copy(update={"over_provisioning": 1})
        space = admin.world.term().space
        await admin.until("the disks have reported their size", lambda: space.unprovisioned_bytes("default"))
        chunks = space.unprovisioned_bytes("default") // CHUNK_SIZE
        for number in range(chunks):
            await create(admin, f"/v{number}", MiB)
        (pool,) = admin.tables.pools
        assert space.provisioned_bytes("default") == admin.tables.allocated_in(pool) == chunks * CHUNK_SIZE
        assert {admin.tables.allocated_on(each) for each in admin.tables.chunkservers} == {chunks * CHUNK_SIZE}
        with pytest.raises(PoolFull):
            await create(admin, "/more", MiB)
        await extend(admin, "/v0", CHUNK_SIZE)
        with pytest.raises(PoolFull):
            await extend(admin, "/v0", CHUNK_SIZE + MiB)
        await admin.delete("/v1")
        await admin.until("the space is free", lambda: space.unprovisioned_bytes("default") >= CHUNK_SIZE)
        await extend(admin, "/v0", CHUNK_SIZE + MiB)
        assert {admin.tables.allocated_on(each) for each in admin.tables.chunkservers} == {chunks * CHUNK_SIZE}
        await admin.delete_everything()
        assert not any(admin.tables.unwritable_chunks_in.values()) and not admin.tables.allocated_in(pool)

    run_scenario(scenario, pool_files=12)


def test_claim_gets_its_size_or_that_of_the_smallest_file_system() -> None:
    async def scenario(admin: Administrator) -> None:
        controller = ControllerService(BlockBackend(admin.mds, "driver"), FixedNodes({}))
        cases = [
            ({"block": {}}, {}, 1, MiB),
            ({"mount": {}}, {}, MiB, 8 * MiB),
            ({"mount": {}}, {}, 10 * MiB, 10 * MiB),
            ({"mount": {"fs_type": "ext4"}}, {}, 500_000_000, 477 * MiB),
            ({"mount": {"fs_type": "xfs"}}, {}, 10 * MiB, 300 * MiB),
            ({"mount": {}}, {"fsType": "xfs"}, 10 * MiB, 300 * MiB),
        ]
        for number, (access, parameters, requested, expected) in enumerate(cases):
            request = csi.CreateVolumeRequest(
                name=f"pvc-{number}",
                capacity_range={"required_bytes": requested},
                volume_capabilities=[{**access, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
                parameters=parameters,
            )
            volume = (await controller.CreateVolume(request, None)).volume
            assert volume.capacity_bytes == expected
            expansion = csi.ControllerExpandVolumeRequest(
                volume_id=volume.volume_id, capacity_range={"required_bytes": expected + 1}
            )
            assert (await controller.ControllerExpandVolume(expansion, None)).capacity_bytes == expected + MiB

    run_scenario(scenario)
