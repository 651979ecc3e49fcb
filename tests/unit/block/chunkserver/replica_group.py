"""Three in-process replicas of one copyset. Replica 1 is the one under test."""

import itertools
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from curve_storage.block.chunkserver.config import ScrubConfig
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.integrity.scrub import Scrubber
from curve_storage.block.chunkserver.space.deferred_drain import DeferredWriteDrainer
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Buffer, Membership
from curve_storage.errors import Corruption, NoSpace, Unavailable
from curve_storage.units import BLOCK_SIZE

CRC_BYTES = 4


def block(number: int) -> bytes:
    return number.to_bytes(4, "little") * (BLOCK_SIZE // 4)


class LocalReplicas:
    """Serves block fetches from in-process replicas, with the same replies as the data port."""

    def __init__(self) -> None:
        self.machines: dict[int, Copyset] = {}
        self.down: set[int] = set()
        self.asked: list[tuple[int, int, int]] = []
        self.before: Callable[[], None] = lambda: None

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        self.asked.append((node, request.offset, request.length))
        if node in self.down:
            raise Unavailable("connection refused")
        self.before()
        machine = self.machines[node]
        await verified_read.ensure_durable(machine, request)
        if machine.applied < request.applied:
            raise Unavailable("this replica is behind")
        if request.chunk in machine.deferred:
            raise Unavailable("no space for it yet")
        if request.chunk in machine.chunks.missing_chunks:
            raise Corruption("its content is missing here too")
        chunk = machine.chunks.get(request.chunk)
        count = request.length // BLOCK_SIZE
        if chunk is None:
            return bytes(CRC_BYTES * count), b""
        data = chunk.read_blocking(request.offset, request.length)
        if chunk.find_bad_blocks(request.offset, data):
            raise Corruption("bad here too")
        return chunk.entries(request.offset // BLOCK_SIZE, count), data


class Group:
    """Three replicas of one copyset; 1 is the one under test."""

    def __init__(self, root: Path, parts: SimpleNamespace, files: int = 6) -> None:
        self.parts = parts
        self.replicas = LocalReplicas()
        self.disks = {node: parts.Disk(root / str(node), files=files if node == 1 else 6) for node in (1, 2, 3)}
        self.machines = {node: disk.create() for node, disk in self.disks.items()}
        for node, machine in self.machines.items():
            machine.on_membership(Membership(voters=(1, 2, 3)))
            self.replicas.machines[node] = machine
        self.repairer = Repairer(1, self.replicas, sleep=self.sleep)
        self.slept = 0
        self.while_sleeping: Callable[[], None] = lambda: None
        self.seq = 0

    async def sleep(self, seconds: float) -> None:
        self.slept += 1
        self.while_sleeping()

    @property
    def mine(self) -> Copyset:
        return self.machines[1]

    def apply(self, command: tuple[bytes, bytes], nodes: tuple[int, ...] = (1, 2, 3)) -> None:
        for node in nodes:
            machine = self.machines[node]
            assert machine.apply(machine.applied + 1, 1, command[0], memoryview(command[1])) is None
            machine.flush_applied()

    def write(self, chunk: int, first: int, *values: int, nodes: tuple[int, ...] = (1, 2, 3)) -> tuple[bytes, bytes]:
        self.seq += 1
        command = self.parts.write(chunk, first * BLOCK_SIZE, b"".join(map(block, values)), self.seq)
        self.apply(command, nodes)
        return command

    def rot(self, chunk: int, number: int, node: int = 1) -> None:
        """Flip one bit of a block on a replica's disk."""
        opened = self.machines[node].chunks.get(chunk)
        assert opened is not None
        position = DATA_START + number * BLOCK_SIZE + 1000
        (old,) = os.pread(opened.fd, 1, position)
        os.pwrite(opened.fd, bytes([old ^ 4]), position)

    def use_up(self, node: int) -> None:
        """Exhaust the chunk pool and the file system of a replica's disk."""
        disk = self.disks[node]
        disk.file_system_full = True
        disk.settle()
        with suppress(NoSpace):
            for number in itertools.count():
                disk.pool.take(disk.root / f"taken_{number}")

    async def run_out_of_space(self) -> None:
        """Write chunks 1 to 3. Replica 1 has no space for chunk 3 and relies on its peers for that data."""
        self.disks[1].file_system_full = True
        for chunk in (1, 2, 3):
            self.write(chunk, 0, chunk, chunk + 10)
        assert self.mine.deferred.chunks() == [3]
        await self.relief().drain_copyset(self.mine)
        assert not self.mine.has_deferred_writes

    def relief(self, node: int = 1, **keys: Any) -> DeferredWriteDrainer:
        copysets: Any = SimpleNamespace(by_group={self.parts.GROUP: self.machines[node]})
        repairer = Repairer(node, self.replicas, sleep=self.sleep)
        return DeferredWriteDrainer(copysets, repairer, self.disks[node].monitor, ManualClock(), **keys)

    def read(self, chunk: int, first: int, count: int) -> Awaitable[Any]:
        return verified_read.read(self.mine, chunk, first * BLOCK_SIZE, count * BLOCK_SIZE, self.repairer)

    def scrubber(self, clock: ManualClock, **config: float) -> Scrubber:
        return Scrubber(
            SimpleNamespace(by_group={self.parts.GROUP: self.mine}),  # type: ignore[arg-type]
            self.repairer,
            self.disks[1].monitor,
            ScrubConfig(**config),  # type: ignore[arg-type]
            clock,
            sleep=self.sleep,
        )
