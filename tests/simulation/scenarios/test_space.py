"""Test the accounting of space with the real MDS, chunkservers and client."""

from __future__ import annotations

import asyncio

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario


def test_purged_volume_keeps_only_what_its_snapshot_needs() -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "a...")
        await admin.snapshot("/v@s")
        await admin.write("/v", "bbbb")
        await admin.delete("/v", keep_snapshots=True)
        await admin.until("one chunk is left on each disk", lambda: len(admin.chunk_files()) == 3)
        await admin.world.term().meter.measure_all()
        assert admin.world.term().context.provisioned_bytes("default") == CHUNK_SIZE
        await admin.clone("/v@s", "/c")
        await admin.expect({"/v@s": "a...", "/c": "a..."})
        await admin.world.term().meter.measure_all()
        assert admin.world.term().context.provisioned_bytes("default") == 2 * GiB
        await admin.check_nothing_leaks()

    run_scenario(scenario)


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
