"""In-process chunkserver components: a chunk pool without its thread, an inline executor and a fake Raft host."""

import asyncio
import errno
import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.copyset import checkpoint, commands
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.open_files import OpenFiles
from curve_storage.block.chunkserver.copyset.raft_snapshot_sink import CopysetSink
from curve_storage.block.chunkserver.copyset.raft_snapshot_source import CopysetSource
from curve_storage.block.chunkserver.copyset.registry import BlockCopysets, create_directory
from curve_storage.block.chunkserver.copyset.state_machine import Copyset, CopysetContext
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.monitor import DiskMonitor
from curve_storage.consensus.api import CompletionCallback, GroupStatus, Membership, Role
from curve_storage.consensus.host.context import future_callback
from curve_storage.errors import Aborted, CurveError, NotFound, NotLeader
from curve_storage.units import MiB
from curve_storage.wire.messages import ChunkMeta

GROUP = (1 << 32) | 7
ALLOCATIONS = [(chunk, 5) for chunk in range(100)]
"""The chunks that tests may write without allocating them, with their volume."""


class InlineExecutor(Executor):
    """Runs the work at once, in the calling thread."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)
        return future


class FakeHost:
    """A single-member `ConsensusHost` that commits immediately. Clear `leading` to make it a follower."""

    def __init__(self, node_id: int = 1) -> None:
        self.member_id = node_id
        self.notice: Callable[[], int] = lambda: 0
        self.notices: dict[int, int] = {}
        self.last_notices: dict[int, int] = {}
        self.leading = True
        self.leased = True
        self.leader_elsewhere = 0
        self.machines: dict[int, Any] = {}
        self.memberships: dict[int, Membership] = {}
        self.logs: dict[int, list[tuple[bytes, bytes]]] = {}
        self.changes: list[tuple[int, tuple[int, ...]]] = []
        self.transfers: list[tuple[int, int]] = []
        self.change_state: dict[int, str] = {}

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def known_groups(self) -> list[int]:
        return sorted(self.memberships)

    def may_have_lost_groups(self) -> bool:
        return False

    def add_group(self, group: int, machine: Any, membership: Membership | None = None) -> None:
        self.machines[group] = machine
        self.memberships.setdefault(group, membership or Membership(voters=(self.member_id,)))
        log = self.logs.setdefault(group, [])
        if hasattr(machine, "payloads"):
            machine.payloads.recover([])
        for index in range(machine.durable_index() + 1, len(log) + 1):
            machine.apply(index, 1, log[index - 1][0], memoryview(log[index - 1][1]))
            machine.flush_applied()
        machine.on_membership(self.memberships[group])
        machine.on_role(self.leading, 1)

    async def remove_group(self, group: int) -> None:
        self.machines.pop(group, None)
        self.memberships.pop(group, None)
        self.logs.pop(group, None)

    def propose(self, group: int, header: bytes, payload: Any = b"") -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        try:
            self.submit(group, header, payload, future_callback(future))
        except CurveError as error:
            future.set_exception(error)
        return future

    def submit(self, group: int, header: bytes, payload: Any, on_complete: CompletionCallback) -> None:
        if group not in self.machines:
            raise NotFound("no such group")
        if not self.leading:
            raise NotLeader("not the leader", leader=str(self.leader_elsewhere))
        log = self.logs[group]
        log.append((bytes(header), bytes(payload)))
        machine = self.machines[group]
        index = len(log)

        def commit() -> None:
            on_complete(machine.apply(index, 1, log[index - 1][0], memoryview(log[index - 1][1])), None)
            machine.flush_applied()

        asyncio.get_running_loop().call_soon(commit)

    def lease_valid(self, group: int) -> bool:
        return self.leading and self.leased

    def has_unapplied_commits(self, group: int) -> bool:
        return False

    def pending_commands(self, group: int, limit: int) -> list[bytes] | None:
        return [header for header, _ in self.logs[group][self.machines[group].applied :]]

    def is_intact(self, group: int) -> bool:
        return True

    def seconds_since_other_leader(self, group: int) -> float:
        return float("inf")

    async def read_barrier(self, group: int) -> None:
        if not self.leading:
            raise Aborted("leadership lost")
        self.machines[group].applied_term = 1  # A real leader has applied the first entry of its term by now.

    def status(self, group: int) -> GroupStatus:
        membership = self.memberships[group]
        return GroupStatus(
            group=group,
            role=Role.LEADER if self.leading else Role.FOLLOWER,
            term=1,
            leader=self.member_id if self.leading else self.leader_elsewhere,
            commit=len(self.logs[group]),
            applied=len(self.logs[group]),
            first_index=1,
            last_index=len(self.logs[group]),
            membership=membership,
            change=self.change_state.get(group, "none"),
        )

    def statuses(self) -> list[GroupStatus]:
        return [self.status(group) for group in sorted(self.machines)]

    take_changed_statuses = statuses

    def change_members(self, group: int, voters: tuple[int, ...]) -> None:
        self.changes.append((group, voters))

    def transfer_leader(self, group: int, to: int) -> None:
        self.transfers.append((group, to))


class Disk:
    """A data directory with its chunk pool, disk monitor and copysets."""

    def __init__(self, root: Path, files: int = 8, reserve: int = 0, open_limit: int = 64) -> None:
        self.root = root
        self.failures: list[Exception] = []
        self.open_limit = open_limit
        self.file_system_full = False
        """If true, allocating a chunk file outside the pool fails with ENOSPC."""
        self.config = ChunkFilesConfig(size=files * 17 * MiB, first_batch=files, ready=2, reserve=reserve)
        self.open()

    def open(self) -> None:
        self.pool = ChunkPool(self.root / "pool", self.config, self.failures.append)
        keep_margin = self.pool._space.check_margin

        def margin(fraction: float = 1.0, more: int = 0) -> None:
            if self.file_system_full:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            keep_margin(fraction, more)

        self.pool._space.check_margin = margin  # type: ignore[method-assign]
        self.monitor = DiskMonitor(self.root, self.pool, self.failures.append)
        self.files = OpenFiles(self.open_limit)
        self.around = CopysetContext(
            self.pool, self.files, InlineExecutor(), self.monitor, self.failures.append, CopysetSource, CopysetSink
        )
        self.copysets = BlockCopysets(self.root, self.around, trash_retention=300)
        self.pool.scan(self.copysets.count_chunk_files())
        self.settle()

    def settle(self) -> None:
        while self.pool.step():
            pass

    def path(self, group: int = GROUP) -> Path:
        return self.copysets.path(group)

    def create(self, group: int = GROUP) -> Copyset:
        """Create a copyset whose initial checkpoint has the `ALLOCATIONS`, so that its log need not contain them."""
        create_directory(self.path(group), group)
        table = AllocationTable()
        table.add(ALLOCATIONS)
        meta = checkpoint.CopysetMeta(group, allocations=table.dump())
        (self.path(group) / checkpoint.FILE).write_bytes(checkpoint.encode(meta))
        return Copyset(self.path(group), group, self.around)

    def load(self, group: int = GROUP) -> Copyset:
        copyset = Copyset(self.path(group), group, self.around)
        copyset.payloads.recover([])
        return copyset


def chunk_meta(
    chunk: int,
    offset: int,
    length: int,
    seq: int,
    *,
    epoch: int = 1,
    generation: int = 1,
    low: int = 1,
    volume: int = 5,
    sn: int = 0,
) -> ChunkMeta:
    return ChunkMeta(GROUP, chunk, volume, epoch, generation, offset, length, sn, seq, low)


def write_command(chunk: int, offset: int, data: bytes, seq: int, **keys: int) -> tuple[bytes, bytes]:
    return commands.WRITE_PREFIX + chunk_meta(chunk, offset, len(data), seq, **keys).pack(), data


def discard_command(chunk: int, offset: int, length: int, seq: int, **keys: int) -> tuple[bytes, bytes]:
    return commands.DISCARD_PREFIX + chunk_meta(chunk, offset, length, seq, **keys).pack(), b""


def delete_command(chunk: int, seq: int, **keys: int) -> tuple[bytes, bytes]:
    return commands.DELETE_PREFIX + chunk_meta(chunk, 0, 16 * MiB, seq, **keys).pack(), b""


@pytest.fixture(autouse=True)
def _no_leftovers(tmp_path: Path) -> Iterator[None]:
    """Delete the test's files, because preallocated chunk files would otherwise fill the disk."""
    yield
    shutil.rmtree(tmp_path, ignore_errors=True)


@pytest.fixture
def parts() -> SimpleNamespace:
    """Expose this module's helpers to test modules, which cannot import conftest."""
    return SimpleNamespace(
        GROUP=GROUP,
        ALLOCATIONS=ALLOCATIONS,
        Disk=Disk,
        FakeHost=FakeHost,
        InlineExecutor=InlineExecutor,
        chunk_meta=chunk_meta,
        write=write_command,
        discard=discard_command,
        delete=delete_command,
    )


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    made = Disk(tmp_path / "data")
    yield made
    assert not made.failures
