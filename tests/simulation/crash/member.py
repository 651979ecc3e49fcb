"""One copyset replica on a simulated disk, without network or event loop, for the crash sweep to drive."""

import random
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from typing import Any

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.raft_snapshot_sink import CopysetSink
from curve_storage.block.chunkserver.copyset.raft_snapshot_source import CopysetSource
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, CopysetContext
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig, RaftConfig
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.raft.messages import APPEND_REPLY
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.units import KiB, MiB
from tests.simulation.crash.model import CHUNKS
from tests.simulation.runtime.disk import Disk, SimPath
from tests.simulation.runtime.operating_system import SimOs

GROUP = (1 << 32) | 7
MEMBERS = Membership(voters=(1, 2, 3))
NODE = 2
FILES = 2 * CHUNKS * 3
LOG = LogConfig(segment_size=64 * KiB, max_size=64 * KiB * 4)
"""A WAL with so few segments that unused ones are released quickly."""


class Loss(AssertionError):
    """Acknowledged data was lost or corrupted."""


class SweepOs(SimOs):
    """A simulated `os` that calls `before` ahead of every write, sync, rename and link."""

    before: Callable[[], None] = staticmethod(lambda: None)

    def pwrite(self, fd: int, data: Any, offset: int) -> int:
        self.before()
        return super().pwrite(fd, data, offset)

    def write(self, fd: int, data: Any) -> int:
        self.before()
        return super().write(fd, data)

    def fsync(self, fd: int) -> None:
        self.before()
        super().fsync(fd)

    fdatasync = fsync

    def rename(self, source: Any, target: Any) -> None:
        self.before()
        super().rename(source, target)

    def link(self, source: Any, target: Any) -> None:
        self.before()
        super().link(source, target)


class Machine:
    """A stand-in for the process that owns a simulated disk. It never crashes on its own."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.loop = self
        self.on_kill: list[Callable[[], None]] = []
        self.hangs = False

    def step(self) -> None:
        pass


def mounted(machine: Machine) -> Disk:
    return Disk(machine)  # type: ignore[arg-type]


class Inline(Executor):
    """An executor that runs work inline. `ahead` runs once beforehand, simulating concurrent event loop activity."""

    ahead: Callable[[], None] | None = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        ahead = self.ahead
        self.ahead = None
        try:
            if ahead is not None:
                ahead()
            future.set_result(fn(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)
        return future


class Member:
    """One incarnation of a chunkserver on a machine's disk."""

    def __init__(self, name: str, seed: int) -> None:
        self.acknowledged = (0, 0)
        self.judge: Callable[[int, int, Any], None] = lambda index, term, result: None
        """Called with the index, term and result of each applied command."""
        self.answers: dict[int, Any] = {}
        self.placed = 0
        """The number of external payloads that were written."""
        self.now = 1.0
        self.io = Inline()
        data = SimPath(f"/{name}/data")
        data.mkdir(parents=True, exist_ok=True)
        self.pool = ChunkPool(
            data / "pool", ChunkFilesConfig(size=FILES * 17 * MiB, first_batch=FILES, ready=2, reserve=0), self.failed
        )
        # With the lower limit, dirty files must be synced and closed between checkpoints.
        files = OpenFiles(2 if seed % 2 else 6)
        around = CopysetContext(self.pool, files, self.io, self, self.failed, CopysetSource, CopysetSink)  # type: ignore[arg-type]
        self.copysets = BlockCopysets(data, around, trash_retention=300)
        self.pool.scan(self.copysets.count_chunk_files())
        while self.pool.step():
            pass
        salts = random.Random(seed)
        self.log = SharedLog(RealDisk(data / "log"), LOG, lambda: salts.getrandbits(32))
        self.log.open()
        config = RaftConfig(hibernate_after=0.0)
        self.engine = MultiRaftEngine(NODE, self.log, config, random.Random(seed), self)  # type: ignore[arg-type]

    async def begin(self) -> None:
        if self.log.damage:
            raise Loss(f"the log is damaged: {self.log.damage}")
        await self.copysets.load(self)  # type: ignore[arg-type]
        if self.copysets.damaged:
            raise Loss(f"the replica is damaged: {self.copysets.damaged}")

    # --- callbacks: the Raft host for Copysets, Waiter and DiskSpace ------------------------------

    def known_groups(self) -> list[int]:
        return sorted(self.log.groups)

    def may_have_lost_groups(self) -> bool:
        return self.log.may_have_lost_groups

    def add_group(self, group: int, machine: Any, membership: Membership | None = None) -> None:
        found = self.engine.add_group(group, Watched(machine, self), membership, self.now)  # type: ignore[arg-type]
        if found.raft is None:
            raise Loss(f"the replica's log is corrupt: {found.log.corrupt}")

    async def remove_group(self, group: int) -> None:
        raise Loss(f"group {group} is given up: {self.copysets.damaged}")

    def done(self, *_: Any) -> None: ...

    members_changed = snapshot_needed = done

    def prefetch(self, group: Group, work: Coroutine[Any, Any, None]) -> None:
        """Skip the work, because `turn` cannot wait. Applying the entries then opens their files itself."""
        work.close()
        self.engine.finish_prefetch(group)

    def hold_until_loaded(self, group: Any, messages: list[Any]) -> list[Any]:
        """Hold nothing back, because a follower sends no entries."""
        return messages

    def failed(self, *error: Any) -> None:
        raise Loss(f"the disk failed: {error}")

    def exhausted(self, reason: str) -> Any:
        raise Loss(reason)

    @property
    def machine(self) -> Copyset:
        return self.copysets.by_group[GROUP]

    # --- event loop ------------------------------

    def turn(self) -> None:
        """Flush the engine and sync the WAL until idle, recording what the member acknowledges to the leader."""
        while True:
            while not self.engine.flush(self.now):
                pass
            for messages in self.engine.outgoing.values():
                for message in messages:
                    if message.kind == APPEND_REPLY and not message.reject:
                        self.reported(message.index)
            self.engine.outgoing.clear()
            if self.log.pool.needs_more_files():
                self.log.pool.prepare()
            # Grow the WAL beyond its limit, as the Raft host does when a checkpoint frees nothing.
            if self.log.stalled and not self.log.pool.free:
                self.log.pool.prepare(beyond_limit=True)
            if self.log.stalled:
                self.log.resume()
            batch = self.engine.take_batch()
            if batch is None:
                return
            batch.write()
            self.placed += len(batch.payloads)
            self.engine.batch_done(batch)

    def reported(self, index: int) -> None:
        raft = self.engine.raft_of(GROUP)
        if (term := raft.log.term(index)) is not None and index > self.acknowledged[0]:
            self.acknowledged = (index, term)


class Watched:
    """A state machine wrapper that passes each command's result to the member for checking."""

    def __init__(self, machine: Copyset, member: Member) -> None:
        self._machine = machine
        self._member = member

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        result = self._machine.apply(index, term, header, payload)
        self._member.judge(index, term, result)
        return result
