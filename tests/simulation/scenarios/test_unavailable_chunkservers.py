"""Test the block client against chunkservers that are reachable but reply that they are unavailable."""

import asyncio

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.errors import DeadlineExceeded
from curve_storage.units import BLOCK_SIZE
from tests.simulation.cluster.administrator import Administrator, run_scenario


def test_write_backs_off_and_keeps_its_deadline() -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "....")
        volume = await BlockVolume.open(admin.connection, path="/v", timeout=0.5)
        await admin.until("every copyset has a leader", lambda: admin.world.copysets().healthy == 2)
        await volume.write(0, bytes(BLOCK_SIZE))
        for machine in admin.world.chunkservers:
            server = machine.server.daemon.server
            server.routes = {}
            server.not_ready = "starting"
        with pytest.raises(DeadlineExceeded):
            await asyncio.wait_for(volume.write(0, bytes(BLOCK_SIZE)), 2)
        assert volume._calls.retries < 20

    run_scenario(scenario)
