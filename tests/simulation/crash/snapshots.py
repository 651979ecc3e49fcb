"""The crash sweep with volume snapshots, clones, merging, flattening and a disk that has no space for layers.

The model keeps a complete copy of the blocks for every snapshot, so it shares no logic with the product's layers.
"""

import itertools
import random
from dataclasses import dataclass, field, replace
from typing import Any

from crc32c import crc32c

from curve_storage.block.chunkserver.changed_blocks import chunk_changes
from curve_storage.block.chunkserver.copyset import layer_commands
from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT, is_layer
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.block_bitmap import to_mask
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.snapshot_service import survey
from curve_storage.block.chunkserver.space.compaction import read_move
from curve_storage.errors import NotRestored
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.snapshots import PIECE_TAG_BYTES, CloneRequest, CutRequest, RetireRequest, VolumeRequest
from tests.simulation.crash import crash_sweep
from tests.simulation.crash.member import GROUP, MEMBERS, NODE, Loss, Member, SweepOs
from tests.simulation.crash.model import SPAN, Command, State, Volume, content
from tests.simulation.runtime.disk import Disk

_HEADER_BACKUP_AT = 1024


@dataclass
class LayerCommand(Command):
    """A command for snapshots or clones. `request` is None if it must not change any view."""

    request: Any = None


def encoded(request: layer_commands.Command) -> LayerCommand:
    return LayerCommand(*layer_commands.encode(request), request=request)


@dataclass
class SnapshotState(State):
    """The expected state, including the state at each (volume, snapshot).

    Attributes:
        changed: The sequence number at which each chunk's contents last changed.
        touched: The sequence number of the last command for each chunk, even if it changed nothing.
        announced: The highest sequence number of each volume that came from a cut.
    """

    sn: dict[int, int] = field(default_factory=lambda: {5: 0, 6: 0})
    announced: dict[int, int] = field(default_factory=lambda: {5: 0, 6: 0})
    snapshots: dict[tuple[int, int], SnapshotState] = field(default_factory=dict)
    changed: dict[int, int] = field(default_factory=dict)
    touched: dict[int, int] = field(default_factory=dict)

    def chunk(self, chunk: int) -> list[int]:
        return [self.blocks.get((chunk, block), 0) for block in range(SPAN)]

    def live(self, volume: int) -> list[int]:
        return sorted(snapshot for owner, snapshot in self.snapshots if owner == volume)

    def after(self, command: Command) -> tuple[Any, str]:
        if isinstance(command, LayerCommand):
            return self._after_request(command.request), "apply"
        if (meta := command.meta) is None:
            return super().after(command)
        volume = self.volumes.get(meta.volume, Volume())
        if meta.epoch < volume.fence or (meta.epoch, meta.generation) < volume.writer:
            return self, "fenced"
        if meta.sn < self.sn[meta.volume] or meta.sn > self.sn[meta.volume] > self.announced[meta.volume]:
            return self, "stale"
        state, verdict = State.after(self._at(meta.volume, meta.sn), command)
        return self._noting(state, meta.chunk, meta.sn), verdict

    def _at(self, volume: int, sn: int) -> SnapshotState:
        if sn == self.sn[volume]:
            return self
        return replace(self, sn={**self.sn, volume: sn}, snapshots={**self.snapshots, (volume, sn - 1): self})

    def _noting(self, state: Any, chunk: int, sn: int) -> Any:
        changed = {chunk: sn} if state.chunk(chunk) != self.chunk(chunk) else {}
        return replace(state, changed=self.changed | changed, touched={**self.touched, chunk: sn})

    def _with_chunk(self, volume: int, chunk: int, numbers: list[int]) -> Any:
        blocks = self.blocks | {(chunk, block): number for block, number in enumerate(numbers)}
        return self._noting(replace(self, blocks=blocks), chunk, self.sn[volume])

    def _after_request(self, request: Any) -> Any:
        match request:
            case CutRequest(volume=volume, live=live):
                state = self._at(volume, request.sn)
                kept = {key: each for key, each in state.snapshots.items() if key[0] != volume or key[1] in live}
                return replace(state, snapshots=kept, announced={**self.announced, volume: request.sn})
            case CloneRequest(ranges=[(chunk, 1, source)]):
                numbers = self.snapshots[request.source_volume, request.snapshot].chunk(source)
                return self._with_chunk(request.volume, chunk, numbers)
            case RetireRequest(chunks=[chunk]):
                return self._with_chunk(request.volume, chunk, [0] * SPAN)
        return self


class SnapshotWorkload(crash_sweep.Workload):
    """Adds the commands of the MDS and of a compacting leader to the clients' commands."""

    def __init__(self, rng: random.Random, os: SweepOs) -> None:
        super().__init__(rng, os)
        self.states[0, 0] = SnapshotState()
        self.clients.chunks = {5: [80, 81], 6: [96, 97]}
        self._owners = {80: 5, 81: 5, 96: 6, 97: 6}
        # Clients keep using a clone even if a new leader has dropped its command, so its chunk is allocated in advance.
        self._spare = {volume: list(range(volume * 100, volume * 100 + 50)) for volume in (5, 6)}
        for volume, chunks in self._spare.items():
            self.clients.allocated[volume] += chunks
        self._clone_targets = self._spare
        self._numbers = itertools.count(1000)
        self._queued: list[Command] = []

    def command(self, before: Any) -> Command:
        rng = self.rng
        if self._queued and rng.random() < 0.6:
            return self._queued.pop(0)
        kind = rng.random()
        volume = rng.choice((5, 5, 6))
        sn = before.sn[volume]
        live = before.live(volume)
        if kind < 0.13:
            sn += rng.randint(1, 3)
            return encoded(CutRequest(GROUP, volume, next(self._numbers), sn, [*live, sn - 1]))
        if kind < 0.23 and live:
            live.remove(rng.choice(live))
            return encoded(CutRequest(GROUP, volume, next(self._numbers), sn, live))
        if kind < 0.29 and before.snapshots:
            return self._clone(volume, sn, *rng.choice(sorted(before.snapshots)))
        if kind < 0.32:
            return encoded(VolumeRequest(GROUP, volume))
        # Now and then a writer learns of a snapshot from another copyset, before the cut arrives here.
        self.clients.sn = {**before.sn, volume: sn + (rng.random() < 0.05)}
        return self.clients.command()

    def _clone(self, volume: int, sn: int, source_volume: int, snapshot: int) -> Command:
        """Replace one of the volume's chunks by a clone, as a rollback does."""
        chunk = self._clone_targets[volume].pop(0)
        source = self.rng.choice(self.clients.chunks[source_volume])
        self._owners[chunk] = volume
        self._queued.append(encoded(RetireRequest(GROUP, volume, [self.clients.chunks[volume].pop(0)])))
        self.clients.chunks[volume].append(chunk)
        return encoded(CloneRequest(GROUP, volume, sn, source_volume, snapshot, [(chunk, 1, source)]))

    async def step(self) -> None:
        if self.rng.random() < 0.15:
            _set_full(self.member, self.rng.random() < 0.5)
        if not self._queued:
            with self.at(self.peer):
                await self._compact(self.committed_source())
        await super().step()

    async def _compact(self, leader: Copyset) -> None:
        """Queue what a leader would propose. Other commands may overtake it, or it may be proposed twice."""
        for volume, cuts in leader.layers.volumes.items():
            if cuts.older_chunks is None and self.rng.random() < 0.2:
                self._queued.append(encoded(survey(leader, volume)))
        if moves := [move for chunk in leader.layers.candidates if (move := leader.layers.next_move(chunk))]:
            no_peers: Any = None
            try:
                move, data = await read_move(leader, self.rng.choice(moves), no_peers, lambda *_: None, max_blocks=6)
            except NotRestored:
                # A leader skips such a chunk until the restore has reached it.
                return
            self._queued.append(LayerCommand(layer_commands.move_header(move), bytes(data)))

    async def install(self) -> None:
        _set_full(self.member, False)
        await super().install()

    def before_replay(self, member: Member, rng: random.Random) -> None:
        _set_full(member, rng.random() < 0.2)

    async def verify(self, member: Member, disk: Disk, state: Any, rng: random.Random) -> None:
        copyset = member.machine
        self._compare(copyset, state)
        _set_full(member, False)
        await copyset.checkpoint()
        # No view may depend on a header, even if its backup is corrupt too.
        for file in filter(is_layer, copyset.chunks.with_files()):
            stored: Any = disk.get(copyset.path / chunk_file_name(file))
            if rng.random() < 0.1:
                stored.flip(rng.randrange(512), 0)
                stored.flip(_HEADER_BACKUP_AT, 0)
        copyset.load()
        await _lose_and_repair_blocks(copyset, rng)
        self._compare(copyset, state)
        used = {layer.file for stack in copyset.layers.stacks.values() for layer in stack.layers if layer.stored}
        if (found := set(filter(is_layer, copyset.chunks.with_files()))) != used:
            raise Loss(f"the layer files {sorted(found ^ used)} are missing or have no owner")

    def _compare(self, copyset: Copyset, state: SnapshotState) -> None:
        if copyset.chunks.missing_chunks:
            raise Loss(f"chunks {sorted(copyset.chunks.missing_chunks)} have no file")
        crash_sweep.compare_writers(copyset, state)
        files = {file: _read_file(copyset, file) for file in {*copyset.chunks.ids(), *copyset.deferred.chunks()}}
        for chunk in state.touched:
            volume = self._owners[chunk]
            _compare_view(copyset, files, chunk, volume, PRESENT, state)
            for base, snapshot in itertools.pairwise([None, *state.live(volume)]):
                assert snapshot is not None
                then = state.snapshots[volume, snapshot]
                _compare_view(copyset, files, chunk, volume, snapshot, then)
                found = chunk_changes(copyset, chunk, volume, base, snapshot)
                if not then.changed.get(chunk, 0) <= found.version <= then.touched.get(chunk, 0):
                    raise Loss(f"chunk {chunk} has the wrong version {found.version} in snapshot {snapshot}")
                # All blocks lie in the first piece.
                tag = copyset.layers.piece_tags(chunk, volume, snapshot)[:PIECE_TAG_BYTES]
                if tag and not then.changed.get(chunk, 0) <= int.from_bytes(tag[:4], "little") <= snapshot:
                    raise Loss(f"chunk {chunk} has the outdated tag {tag.hex()} in snapshot {snapshot}")
                earlier = [0] * SPAN if base is None else state.snapshots[volume, base].chunk(chunk)
                changed = sum(1 << block for block, number in enumerate(then.chunk(chunk)) if number != earlier[block])
                if changed & ~to_mask(found.changed):
                    raise Loss(f"chunk {chunk} has unreported changes between the snapshots {base} and {snapshot}")


def _set_full(member: Member, full: bool) -> None:
    """Deny or allow the growth of layers, while the WAL and checkpoints keep their space."""
    member.pool.reserve_for_layer = lambda length: not full  # type: ignore[method-assign]


def _read_file(copyset: Copyset, file: int) -> list[bytes]:
    """Return the blocks of a file, including deferred writes.

    Bad blocks count as zeros, because a torn header leaves the blocks that were never written in that state.
    """
    data = bytearray(SPAN * BLOCK_SIZE)
    bad = []
    if (opened := copyset.chunks.get(file)) is not None:
        data = opened.read_blocking(0, len(data))
        bad = opened.find_bad_blocks(0, data)
    data, bad = copyset.deferred.overlay(file, 0, data, bad)
    return [content(0) if at in bad else bytes(data[at * BLOCK_SIZE : (at + 1) * BLOCK_SIZE]) for at in range(SPAN)]


class _Twin:
    """A peer that serves single blocks, as the replica had them when the peer was created."""

    def __init__(self, copyset: Copyset) -> None:
        self._files = {file: _read_file(copyset, file) for file in copyset.chunks.ids()}

    async def fetch(self, member_id: int, request: FetchRequest) -> tuple[bytes, bytes]:
        data = self._files.get(request.chunk, [content(0)] * SPAN)[request.offset // BLOCK_SIZE]
        return (0 if data == content(0) else crc32c(data)).to_bytes(4, "little"), data


async def _lose_and_repair_blocks(copyset: Copyset, rng: random.Random) -> None:
    repairer = Repairer(NODE, _Twin(copyset))
    copyset.on_membership(MEMBERS)
    for file in copyset.chunks.with_files():
        opened = copyset.chunks.get(file)
        blocks = [rng.randrange(SPAN)]
        assert opened is not None
        opened.mark_bad(blocks)
        await repairer.repair(copyset, file, blocks)


def _compare_view(
    copyset: Copyset, files: dict[int, list[bytes]], chunk: int, volume: int, view: int, state: SnapshotState
) -> None:
    blocks = (1 << SPAN) - 1
    layers = copyset.layers
    places = layers.locate(chunk, volume, view, blocks) if volume in layers.volumes else [(chunk, blocks)]
    for block, number in enumerate(state.chunk(chunk)):
        found = next((files[file][block] for file, mask in places if mask >> block & 1 and file in files), content(0))
        if found != content(number):
            raise Loss(f"block {block} of chunk {chunk} holds something else in view {view}")


def sweep(seed: int, steps: int = 70, every: int = 23) -> int:
    """Run `crash_sweep.sweep` with snapshots."""
    return crash_sweep.sweep(seed, steps, every, SnapshotWorkload)
