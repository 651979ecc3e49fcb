"""Provides the fake cluster fixture for block client tests."""

from collections.abc import AsyncIterator

import pytest_asyncio

from tests.unit.block.client.fake_cluster import FakeCluster


@pytest_asyncio.fixture
async def fake() -> AsyncIterator[FakeCluster]:
    cluster = FakeCluster()
    await cluster.start()
    yield cluster
    await cluster.stop()
