"""Tests for how often the dashboard collects the cluster's state."""

import asyncio

import pytest

from curve_storage.dashboard import monitor as module
from curve_storage.diagnosis.model import ClusterState


async def test_collections_pause_without_viewers_and_a_viewer_gets_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(module, "WATCHED_FOR_SECONDS", 0.0)
    monkeypatch.setattr(module, "RESUME_WAIT_SECONDS", 30.0)

    async def collect() -> ClusterState:
        return ClusterState(time=monitor.state.time + 1)

    monitor = module.Monitor(collect)
    running = asyncio.create_task(monitor.run())
    try:
        async with asyncio.timeout(30):
            while not monitor._is_paused:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.1)
            assert monitor.state.time == 1
            monkeypatch.setattr(module, "WATCHED_FOR_SECONDS", 30.0)
            await monitor.note_viewer()
            assert monitor.state.time == 2
            await monitor.wait_for_update()
    finally:
        running.cancel()
