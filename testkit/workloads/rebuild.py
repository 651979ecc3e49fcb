"""Replace a member of one copyset under steady writes, with real files, logs and connections in one process."""

import asyncio
import random
import statistics
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.raft_snapshot_sink import CopysetSink
from curve_storage.block.chunkserver.copyset.raft_snapshot_source import CopysetSource
from curve_storage.block.chunkserver.copyset.registry import create_directory
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, CopysetContext
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.clock import SystemClock
from curve_storage.consensus.api import Membership, Role, SnapshotPiece
from curve_storage.consensus.config import ConsensusConfig, LogConfig
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.errors import CurveError
from curve_storage.units import KiB, MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.server import Server

GROUP = (1 << 32) | 1
_SPARE = 4
_RETRY = 0.01
_FILL = 64 * KiB


@dataclass(frozen=True, slots=True)
class Load:
    """The parameters of a run.

    Attributes:
        chunks: The number of chunks in the copyset.
        written: The bytes of data in each chunk.
        copy: The snapshot transfer rate in bytes per second.
        log: The size of the WAL in bytes.
        writes: The number of 16 KiB writes per second.
        hot: The number of chunks that receive those writes.
        alone: The seconds to measure without a rebuild.
        longest: The seconds after which the rebuild is considered stuck.
    """

    chunks: int = 24
    written: int = 4 * MiB
    copy: int = 8 * MiB
    log: int = 8 * MiB
    writes: int = 150
    hot: int = 2
    alone: float = 8.0
    longest: float = 120.0


@dataclass(slots=True)
class Result:
    """The measurements of a run.

    Attributes:
        seconds: The duration of the rebuild, or None if it did not finish.
        copies: The size in bytes of each snapshot that was sent.
        alone: The write latencies in seconds without a rebuild.
        during_rebuild: The write latencies in seconds during the rebuild.
    """

    seconds: float | None = None
    copies: list[int] = field(default_factory=list)
    alone: list[float] = field(default_factory=list)
    during_rebuild: list[float] = field(default_factory=list)


class _Source(CopysetSource):
    copies: list[int]

    async def pieces(self) -> AsyncIterator[SnapshotPiece]:
        self.copies.append(0)
        async for piece in super().pieces():
            self.copies[-1] += len(piece.data)
            yield piece


class _Replica(Copyset):
    copies: list[int]

    async def snapshot(self) -> CopysetSource:
        source = _Source(self, self.describe())
        source.copies = self.copies
        return source


class _Member:
    def __init__(self, number: int, root: Path, load: Load, group: _Group) -> None:
        self.number = number
        files = load.chunks + _SPARE
        pool = ChunkFilesConfig(size=files * (FILE_SIZE + MiB), first_batch=files, ready=2, reserve=0)
        (root / "trash").mkdir()
        self.pool = ChunkPool(root / "pool", pool, _failed)
        self.pool.scan(0)
        while self.pool.step():
            pass
        self.io = ThreadPoolExecutor(2)
        monitor = DiskMonitor(root, self.pool, _failed)
        around = CopysetContext(self.pool, OpenFiles(1024), self.io, monitor, _failed, CopysetSource, CopysetSink)
        create_directory(root / "replica", GROUP)
        self.machine = _Replica(root / "replica", GROUP, around)
        self.machine.copies = group.result.copies
        self.server = Server(verifier=None)
        self.channels = ChannelPool(token=None, client=f"member {number}")
        config = ConsensusConfig(
            log=LogConfig(segment_size=load.log // 8, max_size=load.log),
            checkpoint_bytes=load.log // 8,
            snapshot_bytes_per_second=load.copy,
            snapshot_piece=min(MiB, load.copy // 16),
        )
        self.host = RaftHost(
            number, root / "log", self.server, self.channels, group, clock=SystemClock(), rng=random.Random(number),
            config=config, on_fatal=_failed,
        )  # fmt: skip
        self.port = 0

    async def start(self, membership: Membership) -> None:
        await self.host.start()
        self.host.add_group(GROUP, self.machine, membership)
        self.port = await self.server.start("127.0.0.1", 0)

    async def stop(self) -> None:
        await self.host.stop()
        await self.server.stop()
        await self.channels.close()
        self.io.shutdown()


def _failed(error: CurveError) -> None:
    raise error


class _Group:
    """The members of the copyset and a client that writes to it. It implements `consensus.api.Addresses`."""

    def __init__(self, root: Path, load: Load) -> None:
        self.load = load
        self.result = Result()
        self.members: dict[int, _Member] = {}
        self._root = root
        self._seq = 0
        self._rng = random.Random(1)

    def address(self, node: int) -> str | None:
        found = self.members.get(node)
        return f"127.0.0.1:{found.port}" if found is not None and found.port else None

    async def add(self, number: int, membership: Membership) -> None:
        root = self._root / str(number)
        root.mkdir(parents=True)
        member = await asyncio.to_thread(_Member, number, root, self.load, self)
        self.members[number] = member
        await member.start(membership)

    async def leader(self) -> _Member:
        while True:
            for member in self.members.values():
                if member.host.status(GROUP).role is Role.LEADER:
                    return member
            await asyncio.sleep(_RETRY)

    async def write(self, chunk: int, offset: int, data: bytes) -> None:
        """Write through the current leader, retrying until the write is acknowledged."""
        self._seq += 1
        meta = ChunkMeta(GROUP, chunk, 1, 1, 1, offset, len(data), 0, self._seq, 1)
        await self.propose(commands.WRITE_PREFIX + meta.pack(), data)

    async def propose(self, header: bytes, payload: bytes) -> None:
        while True:
            try:
                if refusal := await (await self.leader()).host.propose(GROUP, header, payload):
                    raise refusal
                return
            except CurveError as error:
                if not error.retryable:
                    raise
            await asyncio.sleep(_RETRY)

    async def steady(self, latencies: list[float], until: asyncio.Event) -> None:
        """Issue writes at a fixed rate, and measure each one's latency from its scheduled start time."""
        data = bytes(16 * KiB)
        due = time.monotonic()
        under_way = set[asyncio.Task[None]]()

        async def one(due: float) -> None:
            chunk = self._rng.randrange(self.load.hot) + 1
            await self.write(chunk, self._rng.randrange(self.load.written // len(data)) * len(data), data)
            latencies.append(time.monotonic() - due)

        while not until.is_set():
            due += 1 / self.load.writes
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            task = asyncio.create_task(one(due))
            under_way.add(task)
            task.add_done_callback(under_way.discard)
        await asyncio.gather(*under_way)


async def measure(root: Path, load: Load) -> Result:
    """Run the benchmark in `root`, an empty directory on the disk to measure."""
    group = _Group(root, load)
    result = group.result
    try:
        for number in (1, 2, 3):
            await group.add(number, Membership(voters=(1, 2, 3)))
        await group.propose(*commands.allocate((chunk, 1) for chunk in range(1, load.chunks + 1)))
        for chunk in range(1, load.chunks + 1):
            for offset in range(0, load.written, _FILL):
                await group.write(chunk, offset, bytes([chunk]) * _FILL)
        await _during(group, result.alone, asyncio.sleep(load.alone))
        await group.add(4, Membership(voters=(1, 2, 3)))
        await _during(group, result.during_rebuild, _rebuild(group))
    finally:
        for member in group.members.values():
            await member.stop()
    return result


async def _during(group: _Group, latencies: list[float], work: object) -> None:
    done = asyncio.Event()
    writes = asyncio.create_task(group.steady(latencies, done))
    try:
        await work  # type: ignore[misc]
    finally:
        done.set()
        await writes


async def _rebuild(group: _Group) -> None:
    """Replace a follower with the fourth member, and record how long the membership change takes."""
    leader = await group.leader()
    gone = next(number for number in group.members if number not in (leader.number, 4))
    voters = tuple(number for number in group.members if number != gone)
    leader.host.change_members(GROUP, voters)
    started = time.monotonic()
    while time.monotonic() - started < group.load.longest:
        status = (await group.leader()).host.status(GROUP)
        if status.membership.voters == voters and not status.membership.outgoing:
            group.result.seconds = time.monotonic() - started
            return
        await asyncio.sleep(0.05)


def report(load: Load, result: Result) -> str:
    size = load.chunks * load.written
    copies = ", ".join(f"{100 * copy / size:.0f} %" for copy in result.copies)
    ended = f"{result.seconds:.1f} s" if result.seconds is not None else f"not ended after {load.longest:.0f} s"
    middle = [statistics.median(latencies) for latencies in (result.alone, result.during_rebuild)]
    slowest = [max(latencies) for latencies in (result.alone, result.during_rebuild)]
    return (
        f"rebuild beside {load.writes} writes/s: {ended}; at the pace of a copy the replica alone takes "
        f"{size / load.copy:.1f} s\n"
        f"copies sent, of the replica's size: {copies or 'none, the log had everything'}\n"
        f"latency of the writes, with the rebuild / without it: median {middle[1] / middle[0]:.2f}, "
        f"slowest {slowest[1] / slowest[0]:.2f}"
    )
