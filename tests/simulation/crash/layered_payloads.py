"""The crash sweep with writes that bypass the WAL, on volumes that have snapshots and clones and are being restored."""

import random
from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.snapshots import CloneRequest, CutRequest, RetireRequest
from tests.simulation.crash import crash_sweep
from tests.simulation.crash.member import GROUP, MEMBERS, Machine, Member, SweepOs, mounted
from tests.simulation.crash.model import SPAN, Command
from tests.simulation.crash.snapshots import SnapshotState, SnapshotWorkload, encoded

_RANGE = 3 * BLOCK_SIZE
_RANGES = 3
"""The workload uses few ranges of each chunk, so that its commands often meet."""
_MAX_CHUNKS = 14
"""The workload stops adding empty chunks at this number, because the disk has few files."""
_EMPTY_CHUNKS = [(5, 500), (5, 501), (5, 503), (6, 600)]
"""The (volume, chunk) pairs that are restored as zeros first. Only an empty chunk bypasses the WAL beside snapshots."""
_CLONE_TARGETS = {5: range(550, 600), 6: range(650, 700)}
"""The IDs of the chunks that each volume uses for clones. As in the product, they do not wait for a backup's data."""
placed: Counter[str] = Counter()
"""How many payloads of each kind have bypassed the WAL in the sweeps of this process."""


@dataclass
class Fill(Command):
    """Data from a backup for the range in `meta`."""


@dataclass
class RestoreState(SnapshotState):
    """The expected state during a restore, whose data also appears in the snapshots and clones that wait for it.

    Attributes:
        restored: The (chunk, block) pairs that no longer wait for data from the backup.
        sources: The chunk whose data each cloned chunk waits for.
    """

    restored: frozenset[tuple[int, int]] = frozenset()
    sources: dict[int, int] = field(default_factory=dict)

    def after(self, command: Command) -> tuple[Any, str]:
        meta = command.meta
        if meta is None:
            return super().after(command)
        first = meta.offset // BLOCK_SIZE
        blocks = range(first, min(first + meta.length // BLOCK_SIZE, SPAN))
        if isinstance(command, Fill):
            if meta.chunk in _CLONE_TARGETS[meta.volume]:
                return self, "apply"
            numbers = dict(zip(blocks, command.numbers, strict=True))
            snapshots = {key: each._filled(meta.chunk, numbers) for key, each in self.snapshots.items()}
            return replace(self._filled(meta.chunk, numbers), snapshots=snapshots), "apply"
        state, verdict = super().after(command)
        if verdict == "apply":
            state = replace(state, restored=self.restored.union((meta.chunk, block) for block in blocks))
        return state, verdict

    def _filled(self, chunk: int, numbers: dict[int, int]) -> RestoreState:
        waiting = [each for each in {chunk, *self.sources} if self.sources.get(each, each) == chunk]
        new = {(each, block): number for each in waiting for block, number in numbers.items()}
        new = {at: number for at, number in new.items() if at not in self.restored}
        return replace(self, blocks=self.blocks | new, restored=self.restored.union(new))

    def _after_request(self, request: Any) -> Any:
        state = super()._after_request(request)
        match request:
            case CloneRequest(ranges=[(chunk, 1, source)]):
                origin: Any = self.snapshots[request.source_volume, request.snapshot]
                restored = {(chunk, block) for each, block in origin.restored if each == source}
                sources = state.sources | {chunk: origin.sources.get(source, source)}
                return replace(state, restored=state.restored | restored, sources=sources)
            case RetireRequest(chunks=[chunk]):
                return replace(state, restored=state.restored.union((chunk, block) for block in range(SPAN)))
        return state


def _fill_with_zeros(volume: int, chunk: int) -> Fill:
    meta = ChunkMeta(GROUP, chunk, volume, 0, 0, 0, CHUNK_SIZE, 0, 0, 0)
    return Fill(commands.fill(volume, chunk, 0, CHUNK_SIZE), b"", meta, [0] * SPAN)


def _initial_commands() -> list[Command]:
    """Return the commands that allocate the chunks for clones, and that fill `_EMPTY_CHUNKS` with zeros."""
    clones = [(chunk, volume) for volume, chunks in _CLONE_TARGETS.items() for chunk in chunks]
    return [Command(*commands.allocate(clones)), *(_fill_with_zeros(*each) for each in _EMPTY_CHUNKS)]


class LayeredPayloadWorkload(SnapshotWorkload):
    """Mixes large writes and fills, often to empty chunks, into the commands for snapshots."""

    def __init__(self, rng: random.Random, os: SweepOs) -> None:
        super().__init__(rng, os)
        self.states[0, 0] = RestoreState()
        self.clients.is_restoring = True
        self._clone_targets = {volume: list(chunks) for volume, chunks in _CLONE_TARGETS.items()}
        self._initial = _initial_commands()
        # The external entries as the replica would have sent them most recently, by (index, term).
        self._resent: dict[tuple[int, int], LogEntry] = {}

    def command(self, before: Any) -> Command:
        if len(self.entries) <= len(self._initial):
            return self._initial[len(self.entries) - 1]
        rng = self.rng
        kind = rng.random()
        volume = rng.choice((5, 5, 6))
        sn = before.sn[volume]
        if kind < (0.3 if self._queued else 0.15):
            return super().command(before)
        if kind > 0.88 and before.live(volume):
            # The last snapshot is deleted, as after a backup.
            return encoded(CutRequest(GROUP, volume, next(self._numbers), sn, []))
        meta = self._next_meta(volume, sn)
        action = rng.random()
        if action < 0.3:
            return self.make_fill(meta)
        if action < 0.38:
            # The writer has learned of a snapshot from another copyset.
            return self.clients.write(meta._replace(sn=sn + 1, length=rng.choice((BLOCK_SIZE, _RANGE))))
        if action < 0.46:
            return self.clients.write(meta._replace(length=BLOCK_SIZE))
        if action < 0.85:
            return self.clients.write(meta)
        return Command(commands.DISCARD_PREFIX + meta.pack(), b"", meta)

    def make_fill(self, meta: ChunkMeta) -> Fill:
        write = self.clients.write(meta)
        return Fill(
            commands.fill(meta.volume, meta.chunk, meta.offset, meta.length), write.payload, meta, write.numbers
        )

    def _next_meta(self, volume: int, sn: int) -> ChunkMeta:
        """Return the header of the volume's next request, which now and then moves on to an empty chunk."""
        clients = self.clients
        chunks = clients.chunks[volume]
        if self.rng.random() < 0.15 and len(self._owners) < _MAX_CHUNKS:
            chunks.append(self._spare[volume].pop(0))
            self._owners[chunks[-1]] = volume
        clients.seq[volume] += 1
        seq = clients.seq[volume]
        epoch, generation = clients.writer[volume]
        chunk = self.rng.choice(chunks[-3:])
        offset = self.rng.randrange(_RANGES) * _RANGE
        return ChunkMeta(GROUP, chunk, volume, epoch, generation, offset, _RANGE, sn, seq, max(1, seq - 3))

    async def step(self) -> None:
        if self.rng.random() < 0.35 and self.commit < self.sent:
            # A heartbeat commits everything, so that no unapplied command keeps the next payloads in the WAL.
            self.commit = self.sent
            self.send(self.sent + 1, self.sent)
        await super().step()
        await self.load_external_entries()

    async def load_external_entries(self) -> None:
        for entry in self.member.log.groups[GROUP].external_entries(0):
            header, payload, _ = await self.member.machine.payloads.load(entry)
            self._resent[entry.index, entry.term] = LogEntry(entry.index, entry.term, COMMAND, header, bytes(payload))

    def send(self, first: int, last: int) -> None:
        super().send(first, last)
        copyset = self.member.machine
        for entry in self.entries[first - 1 : last]:
            target = commands.parse_written_range(entry.header)
            if target is not None and copyset.payloads.checksums(target.chunk, entry.index, entry.term):
                if commands.operation(entry.header) == commands.FILL:
                    placed["fills"] += 1
                if target.volume in copyset.layers.volumes:
                    placed["beside snapshots" if copyset.layers.volumes[target.volume].live else "after snapshots"] += 1

    async def run(self, steps: int) -> None:
        await super().run(steps)
        await self.check_late_follower()

    async def check_late_follower(self) -> None:
        """Require that a new replica reaches the model's state from the commands that this one would send as leader."""
        entries = [self._resent.get((entry.index, entry.term), entry) for entry in self.entries]
        placed["incomplete"] += sum(
            sent.header != entry.header for sent, entry in zip(entries, self.entries, strict=True)
        )
        machine = Machine("peer")
        mounted(machine)
        with self.at(machine):
            follower = Member("peer", 3)
            await follower.begin()
            follower.copysets.create(GROUP, MEMBERS, follower)  # type: ignore[arg-type]
            for entry in entries:
                follower.machine.apply(entry.index, entry.term, entry.header, memoryview(entry.payload))
                follower.machine.flush_applied()
            self._compare(follower.machine, self.states[self.position(len(entries))])  # type: ignore[arg-type]


def sweep(seed: int, steps: int = 60, every: int = 17) -> int:
    """Run `crash_sweep.sweep` with this workload."""
    return crash_sweep.sweep(seed, steps, every, LayeredPayloadWorkload)
