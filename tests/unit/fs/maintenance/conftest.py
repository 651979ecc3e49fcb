"""A maintenance session on the in-process file system of the `world` fixture."""

from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_storage.client.token_bucket import TokenBucket
from curve_storage.fs.maintenance import garbage, policy
from curve_storage.fs.maintenance.compactor import Chunk, Compactor, load_chunk
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata import consistency, traversal
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_reply
from curve_storage.fs.protocol.requests.privileged import AdminCommand
from curve_storage.fs.protocol.requests.sessions import RenewMaintenance
from curve_storage.fs.worker.chunk_scanner import ChunkScanner
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.objectstore.api import MARKER_NAME
from tests.unit.fs.conftest import FILESYSTEM


class Maintenance:
    """The real compactor and garbage collector, with shortcuts for the first chunk of the world's file."""

    def __init__(self, world: Any, session_id: int) -> None:
        self.world = world
        self.metadata = world.mount(session_id).files.metadata
        fetch_history = AsyncMock(return_value=FILESYSTEM.history)
        self.session = MaintenanceSession(FILESYSTEM, self.metadata, world.stores(), fetch_history)
        self.compactor = Compactor(self.session, TokenBucket(0, 0.0))

    def another(self) -> Maintenance:
        return Maintenance(self.world, self.metadata.session + 1)

    def scanner(self) -> ChunkScanner:
        """Return a scanner for which every chunk is idle."""
        return ChunkScanner(self.session, self.compactor, WorkerConfig(mds=["unused:1"], idle_seconds=0), ROOT_INO)

    async def do(self, command: Command) -> Any:
        if isinstance(command, AdminCommand):
            return decode_reply(command, self.world.apply(RequestHeader(1, 1, 0), command))
        return await self.metadata.execute(ROOT_INO, command)

    async def ask(self, query: Query) -> Any:
        return await self.metadata.query(ROOT_INO, query)

    async def chunk(self) -> Chunk:
        chunk = await load_chunk(self.metadata, self.world.node, 0)
        assert chunk is not None
        return chunk

    async def compact(self, threshold: int = policy.DEFAULT_THRESHOLD) -> None:
        await self.compactor.compact_tree((await self.chunk()).inode, threshold)

    async def collect(self, *, early: bool = True) -> int:
        return await garbage.collect(self.session, early=early)

    def objects(self) -> dict[str, int]:
        """Return the size of each object in the store, by name."""
        return {f"{path.parent.name}/{path.name}": path.stat().st_size for path in self.world.store.glob("*/*")}

    def problems(self) -> list[traversal.Problem]:
        partitions = [Partition(self.world.engine, 1, each.number) for each in self.world.filesystem.partitions]
        return [problem for each in partitions for problem in consistency.find_problems(each)]


@pytest.fixture
async def worker(world: Any) -> AsyncIterator[Maintenance]:
    """Provide a maintenance session, and check the metadata and its space counters after the test."""
    (world.store / MARKER_NAME).write_bytes(world.stores().marker(0))
    made = Maintenance(world, 1000)
    await made.do(RenewMaintenance())
    yield made
    assert made.problems() == []
