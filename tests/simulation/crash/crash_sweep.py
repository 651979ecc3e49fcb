"""Cut a chunkserver's power at every disk operation and verify what it recovers.

The replica under test follows a leader that this module plays, on an in-memory disk. The disk is copied before each
write, sync and directory change. Each copy loses power in several ways and is recovered by the product's code. It must
contain every entry that the replica reported as durable, match the model's state after the last entry, and have no
missing or corrupt chunks. Finally bits are flipped, and no read may return wrong data.
"""

import asyncio
import copy
import itertools
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import external_payloads
from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk import writeback
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.payloads import EXTERNAL
from curve_storage.consensus.raft.messages import APPEND, Message
from curve_storage.errors import Fenced, NoSpace
from curve_storage.units import BLOCK_SIZE
from tests.simulation.crash.member import GROUP, MEMBERS, NODE, Loss, Machine, Member, SweepOs, mounted
from tests.simulation.crash.model import SPAN, Clients, Command, State, content
from tests.simulation.runtime.disk import MOUNTS, Disk, File
from tests.simulation.runtime.loop import RUNNING

CRASH_VARIANTS = 3
MIN_EXTERNAL_BYTES = 3 * BLOCK_SIZE
"""Writes of this size bypass the WAL where they can, as large ones do in the product."""
external_payloads_written: Counter[str] = Counter()
"""How many writes have bypassed the WAL in the sweeps of this process, by the name of the workload."""


@dataclass
class Point:
    """A copy of the disk before one operation, with the last (index, term) that the replica had acknowledged."""

    root: Any
    journal: Any
    acknowledged: tuple[int, int]


class Workload:
    """Drives a replica with seeded random actions, and copies its disk before each disk operation."""

    def __init__(self, rng: random.Random, os: SweepOs) -> None:
        self.rng = rng
        self.os = os
        self.points: list[Point] = []
        self.states: dict[tuple[int, int], State] = {(0, 0): State()}
        self.verdicts: dict[tuple[int, int], str] = {}
        # The leader's log, starting at index 1.
        self.entries: list[LogEntry] = []
        self.commit = 0
        self.sent = 0
        self.term = 1
        self.clients = Clients(rng, GROUP)
        self.machine = Machine("m")
        self.disk = mounted(self.machine)
        self.peer = Machine("peer")
        mounted(self.peer)

    def _copy(self) -> None:
        if RUNNING.process is self.machine:
            root, journal = copy.deepcopy((self.disk.root, self.disk._journal))
            self.points.append(Point(root, journal, self.member.acknowledged))

    @contextmanager
    def at(self, machine: Machine) -> Iterator[None]:
        before, RUNNING.process = RUNNING.process, machine  # type: ignore[assignment]
        try:
            yield
        finally:
            RUNNING.process = before

    async def run(self, steps: int) -> None:
        with self.at(self.peer):
            self.source = Member("peer", 1)
            await self.source.begin()
            self.source.copysets.create(GROUP, MEMBERS, self.source)  # type: ignore[arg-type]
        with self.at(self.machine):
            self.member = Member("m", 2)
            await self.member.begin()
            self.member.copysets.create(GROUP, MEMBERS, self.member)  # type: ignore[arg-type]
            self.member.turn()
            self.member.judge = self._judge
            self.os.before = self._copy  # type: ignore[method-assign]
            for _ in range(steps):
                await self.step()
            self._copy()
            self.os.before = lambda: None  # type: ignore[method-assign]

    async def step(self) -> None:
        action = self.rng.random()
        if action < 0.66:
            self.append()
        elif action < 0.82:
            await self.checkpoint()
        elif action < 0.9:
            self.member.pool.step()
        elif action < 0.95:
            self.another_leader()
        else:
            await self.install()

    def before_replay(self, member: Member, rng: random.Random) -> None:
        """Prepare a recovered replica before it replays its log."""

    async def verify(self, member: Member, disk: Disk, state: State, rng: random.Random) -> None:
        """Compare a recovered replica with the model, before and after a checkpoint."""
        compare(member.machine, state)
        await member.machine.checkpoint()
        compare(member.machine, state)
        check_corruption_is_detected(disk, member.machine, state, rng)

    def _judge(self, index: int, term: int, result: Any) -> None:
        expect(self.verdicts.get((index, term), "apply"), result, index)

    # --- the leader ------------------------------

    def command(self, before: State) -> Command:
        return self.clients.command()

    def committed_source(self) -> Copyset:
        """Return the peer's replica after it has applied all committed entries. Call this on the peer's machine."""
        source = self.source.machine
        for entry in self.entries[source.applied : self.commit]:
            source.apply(entry.index, entry.term, entry.header, memoryview(entry.payload))
            source.flush_applied()
        return source

    def more(self, count: int) -> None:
        for _ in range(count):
            index = len(self.entries) + 1
            before = self.states[self.position(index - 1)]
            command = self.command(before) if index > 1 else self.clients.allocation()
            state, verdict = before.after(command)
            self.entries.append(LogEntry(index, self.term, COMMAND, command.header, command.payload))
            self.states[index, self.term] = state
            self.verdicts[index, self.term] = verdict

    def position(self, index: int) -> tuple[int, int]:
        return (index, self.entries[index - 1].term if index else 0)

    def send(self, first: int, last: int) -> None:
        previous = self.position(first - 1)
        self.member.now += 0.01
        message = Message(
            APPEND, GROUP, 1 if self.term % 2 else 3, NODE, self.term, *previous, self.commit,
            int(self.member.now * 1e9), entries=self.entries[first - 1 : last],
        )  # fmt: skip
        self.member.engine.step(message, self.member.now)
        self.member.turn()
        self.sent = last

    def append(self) -> None:
        if self.member.engine.groups[GROUP].installing:
            return
        self.more(self.rng.randrange(1, 4))
        self.commit = self.rng.randrange(self.commit, min(self.sent, self.member.acknowledged[0]) + 1)
        self.send(self.sent + 1, len(self.entries))
        if self.rng.random() < 0.2:
            self.release()

    def another_leader(self) -> None:
        """Switch to a new leader that overwrites some uncommitted entries."""
        self.term += 1
        keep = self.rng.randrange(self.commit, len(self.entries) + 1)
        del self.entries[keep:]
        self.sent = keep
        if self.member.acknowledged[0] > keep:
            self.member.acknowledged = self.position(keep)
        self.more(self.rng.randrange(1, 3))
        self.send(keep + 1, len(self.entries))

    async def checkpoint(self) -> None:
        member = self.member
        if self.rng.random() < 0.7:
            member.io.ahead = self.append
        index = await member.machine.checkpoint()
        member.io.ahead = None
        member.engine.checkpointed(member.engine.groups[GROUP], index)
        self.release()

    def release(self) -> None:
        """Recycle released WAL segments, as the Raft host does after every checkpoint."""
        for file in self.member.engine.reclaim_segments():
            self.member.log.pool.recycle(file)

    async def install(self) -> None:
        """Install a Raft snapshot from a replica that has applied all entries."""
        self.more(self.rng.randrange(2, 8))
        index, term = self.position(len(self.entries))
        self.commit = index
        member = self.member
        # Refill the file pool first. Otherwise chunks could hold the effects of entries that a crash then removes.
        while member.pool.step():
            pass
        sink = await member.machine.restore()
        with self.at(self.peer):
            snapshot_ = await self.committed_source().snapshot()
            # In one case of four, send everything, as to a replica that holds nothing useful.
            if len(self.entries) % 4:
                snapshot_.exclude_existing(sink.held)
            pieces = [SnapshotPiece(each.name, each.offset, bytes(each.data)) async for each in snapshot_.pieces()]
        engine = member.engine
        group = member.engine.groups[GROUP]
        for piece in pieces:
            try:
                await sink.piece(piece)
            # Deleted files become available again only after the pool's worker has cleaned them.
            except NoSpace:
                while member.pool.step():
                    pass
                await sink.piece(piece)
        ends: list[str] = []
        if not engine.begin_install(group, index, term, MEMBERS, lambda: ends.append("begun")):
            raise Loss("the snapshot is not wanted")
        member.turn()
        await sink.commit(index)
        engine.finish_install(group, index, term, MEMBERS, member.now, lambda: ends.append("finished"))
        member.turn()
        if ends != ["begun", "finished"]:
            raise Loss(f"the installation did not end: {ends}")
        self.sent = index
        member.acknowledged = (index, term)


def expect(verdict: str, result: Any, index: int) -> None:
    refused = result is not None
    if refused != (verdict in ("fenced", "stale")) or (verdict == "fenced") != isinstance(result, Fenced):
        raise Loss(f"command {index} must be {verdict}, its answer is {result!r}")


# --- recovery --------------------------------------------------------------------------------------------------------


async def recover(point: Point, workload: Workload, rng: random.Random, all_kept: bool) -> None:
    """Recover a replica from a copy of its disk and verify it. Unless `all_kept` is set, the disk first loses power."""
    machine = Machine("m")
    disk = mounted(machine)
    disk.root, disk._journal = copy.deepcopy((point.root, point.journal))
    if not all_kept:
        disk.lose_power(rng)
    with workload.at(machine):
        member = Member("m", rng.getrandbits(32))
        await member.begin()
        log = member.log.groups[GROUP]
        if member.log.stalled and member.machine.applied > log.last_index:
            # The record that completes an interrupted snapshot installation is waiting for a free WAL segment.
            member.turn()
        index, term = point.acknowledged
        if log.last_index < index or (index > log.base_index and log.term_at(index) != term):
            raise Loss(f"entry {index}@{term} was reported durable; the log ends at {log.last_index}@{log.last_term}")
        copyset_ = member.machine
        workload.before_replay(member, rng)
        first = copyset_.applied + 1
        if first <= log.last_index:
            entries = log.read(first, log.last_index, 1 << 40)
            await check_resending(copyset_, entries)
            for entry in entries:
                payload = b"" if entry.kind == EXTERNAL else entry.payload
                result = copyset_.apply(entry.index, entry.term, entry.header, memoryview(payload))
                copyset_.flush_applied()
                expect(workload.verdicts[entry.index, entry.term], result, entry.index)
        await workload.verify(member, disk, workload.states[log.last_index, log.last_term], rng)


async def check_resending(copyset_: Copyset, entries: list[LogEntry]) -> None:
    """Require that a leader would find each external payload intact, unless a later entry explains the difference."""
    store = copyset_.payloads
    for position, entry in enumerate(entries):
        if entry.kind == EXTERNAL:
            *_, missing = await store.load(entry)
            for later in entries[position + 1 :]:
                missing &= ~store.may_destroy(later, entry)
            if missing:
                raise Loss(f"the external payload of entry {entry.index} is incomplete")


def compare(copyset_: Copyset, state: State) -> None:
    if copyset_.chunks.missing_chunks:
        raise Loss(f"chunks {sorted(copyset_.chunks.missing_chunks)} have no file")
    for chunk in sorted({*copyset_.chunks.ids(), *(chunk for chunk, _ in state.blocks)}):
        bad = differing(copyset_, state, chunk)
        if bad:
            raise Loss(f"chunk {chunk}: {bad}")
    compare_writers(copyset_, state)


def compare_writers(copyset_: Copyset, state: State) -> None:
    table = copyset_.writers.dump()
    for number, volume in state.volumes.items():
        epoch, generation, low, applied = table["writers"].get(number, [0, 0, 0, []])
        found = (table["fences"].get(number, 0), (epoch, generation), low, frozenset(applied))
        if found != (volume.fence, volume.writer, volume.low, volume.applied):
            raise Loss(f"the writer of volume {number} is {found}, expected {volume}")


def differing(copyset_: Copyset, state: State, chunk: int, *, may_be_bad: bool = False) -> str:
    """Describe how a chunk differs from the model, or return an empty string if it matches."""
    file = copyset_.chunks.get(chunk)
    data = bytearray(SPAN * BLOCK_SIZE)
    bad = []
    if file is not None:
        data = file.read_blocking(0, SPAN * BLOCK_SIZE)
        bad = file.find_bad_blocks(0, data)
    # The simulated disk tears even single sectors, and so can destroy a header together with its backup. Blocks that
    # were never written must then be fetched from a peer.
    lost = [block for block in bad if (chunk, block) in state.blocks]
    if lost and not may_be_bad:
        return f"blocks {lost} are bad"
    for block in range(SPAN):
        expected = content(state.blocks.get((chunk, block), 0))
        if block not in bad and data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE] != expected:
            return f"block {block} holds something else"
    return ""


def check_corruption_is_detected(disk: Disk, copyset_: Copyset, state: State, rng: random.Random) -> None:
    """Corrupt a bit of a chunk or a sector of its checksum table. Reads must be correct or report the corruption."""
    if not state.blocks:
        return
    chunk, block = rng.choice(sorted(state.blocks))
    copyset_.chunks.close_all()
    file = disk.get(copyset_.path / chunk_file_name(chunk))
    assert isinstance(file, File)
    place = DATA_START + block * BLOCK_SIZE if rng.random() < 0.5 else 0
    if rng.random() < 0.3:
        for pages in (file.pages, file.durable):
            table = pages.get(1, bytes(4096))
            pages[1] = bytes(512) + table[512:]
    else:
        file.flip(place + rng.randrange(BLOCK_SIZE if place else 4096 + 4 * SPAN), rng.randrange(8))
    wrong = differing(copyset_, state, chunk, may_be_bad=True)
    if wrong:
        raise Loss(f"after a bit or a sector has changed, chunk {chunk}: {wrong}, and nothing noticed")


@contextmanager
def on_simulated_disks(os: SweepOs) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        os.replace_real(patch.setattr)
        # Simulated file descriptors must not be passed to the real kernel.
        patch.setattr(writeback, "_write_back", lambda *_: None)
        patch.setattr(external_payloads, "MIN_BYTES", MIN_EXTERNAL_BYTES)
        try:
            yield
        finally:
            RUNNING.process = None
            MOUNTS.pop("m", None)
            MOUNTS.pop("peer", None)


def sweep(seed: int, steps: int = 60, every: int = 1, kind: type[Workload] = Workload) -> int:
    """Simulate several crashes at every `every`-th disk operation, and return the number of recoveries.

    Raises:
        Loss: A recovery lost or corrupted data.
    """
    rng = random.Random(seed)
    os = SweepOs(random.Random(seed))
    done = 0

    async def main() -> None:
        nonlocal done
        workload = kind(rng, os)
        await workload.run(steps)
        external_payloads_written[kind.__name__] += workload.member.placed
        for number, point in itertools.islice(enumerate(workload.points), seed % every, None, every):
            for fate in range(CRASH_VARIANTS):
                try:
                    await recover(point, workload, random.Random(seed << 32 | number << 4 | fate), fate == 0)
                except Exception as error:
                    raise Loss(
                        f"seed {seed}, operation {number} of {len(workload.points)}, fate {fate}: "
                        f"{type(error).__name__}: {error}"
                    ) from error
                done += 1

    with on_simulated_disks(os):
        asyncio.run(main())
    return done
