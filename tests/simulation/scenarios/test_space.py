"""Test the accounting of space with the real MDS, chunkservers and client."""

import asyncio

from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario


def test_purged_volume_keeps_only_what_its_snapshot_needs() -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "a...")
        await admin.snapshot("/v@s")
        await admin.write("/v", "bbbb")
        await admin.delete("/v", keep_snapshots=True)
        await admin.until("one chunk is left on each disk", lambda: len(admin.chunk_files()) == 3)
        await admin.world.term().meter.measure_all()
        assert admin.world.term().space.provisioned_bytes("default") == CHUNK_SIZE
        await admin.clone("/v@s", "/c")
        await admin.expect({"/v@s": "a...", "/c": "a..."})
        clone, deleted = (await admin.call(admin.mds.admin.GetStatus, mds_pb2.Empty())).volume_names
        assert clone == "/c" and deleted.startswith("/v (deleted, but")
        await admin.world.term().meter.measure_all()
        assert admin.world.term().space.provisioned_bytes("default") == 2 * GiB
        await admin.check_nothing_leaks()

    run_scenario(scenario)


def test_volume_whose_snapshot_takes_promised_space_waits_and_its_neighbour_does_not() -> None:
    async def scenario(admin: Administrator) -> None:
        for path in ("/v", "/neighbour"):
            await admin.call(admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path=path, size=GiB))
        device = await admin.open("/v")
        neighbour = await admin.open("/neighbour")
        for chunk in range(CHUNKS_PER_SEGMENT):
            await device.write(chunk * CHUNK_SIZE, b"a" * BLOCK_SIZE)
        await admin.snapshot("/v@s")
        await device.write(0, b"b" * BLOCK_SIZE)
        for chunk in range(7):
            await neighbour.write(chunk * CHUNK_SIZE, b"n" * BLOCK_SIZE)
        await admin.until("the reserve applies", lambda: admin.world.term().meter.reserve.volumes)
        await asyncio.sleep(2)
        waiting = asyncio.create_task(device.write(CHUNK_SIZE, b"c" * BLOCK_SIZE))
        async with asyncio.timeout(5):
            await device.write(0, b"d" * BLOCK_SIZE)
            for chunk in range(7, 12):
                await neighbour.write(chunk * CHUNK_SIZE, b"n" * BLOCK_SIZE)
        await asyncio.sleep(10)
        assert not waiting.done()
        status = await admin.call(admin.mds.admin.GetStatus, mds_pb2.Empty())
        assert any("the snapshots of /v take space" in reason.message for reason in status.reasons)
        await admin.delete("/v@s")
        await asyncio.wait_for(waiting, 45)
        assert bytes(await device.read(CHUNK_SIZE, BLOCK_SIZE)) == b"c" * BLOCK_SIZE

    run_scenario(scenario, pool_files=80)


def test_snapshot_that_a_writer_forges_is_removed() -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "a...")
        device = await admin.open("/v")
        device._session.sn = 1
        await device.write(0, b"b" * BLOCK_SIZE)
        await device.close()
        await asyncio.sleep(1)
        assert admin.count_layers() == 3
        await admin.until("the layers are merged", lambda: not admin.count_layers())
        await admin.snapshot("/v@s")
        await admin.write("/v", "c...")
        await admin.expect({"/v@s": "b...", "/v": "c..."})

    run_scenario(scenario)
