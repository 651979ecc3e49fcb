"""Map the chunks of volumes with snapshots, and of clones, to the files that hold their blocks.

A snapshot freezes a chunk's files, and later writes go to a sparse *layer* file on top of them (see `layer_stack`).
Each snapshot raises the volume's sequence number, `sn`. Suppose that a chunk is written and snapshot 5 is taken. At
`sn` 6, blocks 2 and 3 are overwritten, and then block 3 is discarded. The chunk's *stack* is now:

    Position   File                            birth   owned   data   stored
    1          a sparse layer                  6       2, 3    2      2, 3
    0          the *base*, its ordinary file   0       all     all    not counted

A layer overrides those below for its `owned` blocks. Of these, it reads `data` from its file, and the rest are zeros.
`stored` blocks take space in the file. Such sets are *masks*: integers in which bit `b` stands for block `b`. The file
ID of the base is the chunk's ID.

A *view* is a snapshot's number or PRESENT, and sees the layers born at or before it. View 5 sees only the base. Once
snapshot 5 is deleted, nothing separates the two layers, and they form a *tier*. Writes go to the lowest layer of the
top tier, and *merging* moves the tier's other blocks down into it.

A cloned chunk reads the blocks that it does not own from its *origin*. If snapshot 5 of volume A is cloned while volume
B has `sn` 9, then `origin.snapshot` is 5 and `origin.sn` is 9. *Flattening* copies those blocks into the clone's base.

A *cut* is the command with which the MDS raises a volume's `sn` and lists the snapshots that should exist. `VolumeCuts`
holds the result: `sn`, and those snapshots in `live`.

For incremental backups, a stack also records when its contents have changed (see `piece_versions`):

- A chunk's *version* is the `sn` at its last change. `versions` has that of each snapshot, and the present one.
- A *stamp* is the random ID of the cut that has made a version final. It distinguishes equal versions from before and
  after the disks were reverted to an earlier state.
- A *piece* is 256 KiB of a chunk, and its *tag* is made of a version and its stamp. Equal tags mean equal contents.
- A piece is *recent* from a change until `settle` gives it a tag, because the present version has no stamp yet.

The table is replicated state, and performs no I/O. It translates each command into writes, discards and deletions of
files, which are the same on every replica. Volumes that never had a snapshot and are not clones do not appear in it.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import msgspec

from curve_storage.block.chunkserver.copyset.layer_moves import Move, plan_move
from curve_storage.block.chunkserver.copyset.layer_stack import (
    NEW_LAYER,
    PRESENT,
    Layer,
    LayerStack,
    Origin,
    decode_stack,
    is_layer,
)
from curve_storage.block.chunkserver.copyset.piece_versions import ALL_PIECES, PieceVersions, make_tag
from curve_storage.block.chunkserver.copyset.volume_cuts import VolumeCuts, decode_volumes, snapshot_gone_error
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, extents, mask_of
from curve_storage.consensus.api import Buffer
from curve_storage.errors import CurveError
from curve_storage.wire.snapshots import CloneRequest, CutRequest


class ChunkFiles(Protocol):
    """The file operations that `LayerTable` needs to apply Raft commands to volumes with snapshots and to clones."""

    def write_file(self, file: int, volume: int, sn: int, offset: int, data: Buffer) -> None: ...
    def discard_in_file(self, file: int, volume: int, sn: int, offset: int, length: int) -> None: ...
    def delete_files(self, files: Sequence[int]) -> None: ...


class LayerTable:
    """Tracks a copyset's snapshots and clones, and the files (layers) that hold the blocks of their chunks.

    Attributes:
        volumes: The volumes whose requests must go through this table.
        stacks: The layers of each chunk of those volumes that was cloned, or changed after the volume's first snapshot.
        candidates: The chunks that may have blocks to move, as an ordered set. It is not replicated.
        size: The bytes in all layer files.
        file_count: The number of layer files.
        dependent_chunks: The number of cloned chunks that still read from their source.
    """

    def __init__(self) -> None:
        self.volumes: dict[int, VolumeCuts] = {}
        self.stacks: dict[int, LayerStack] = {}
        self.candidates: dict[int, None] = {}
        self.size = 0
        self.file_count = 0
        self.dependent_chunks = 0
        self._by_volume: dict[int, dict[int, LayerStack]] = {}
        # The ID of the newest layer file. These IDs count up from NEW_LAYER, which is itself no file. The counter is
        # part of the replicated state, so that all replicas choose the same IDs.
        self._last_file = NEW_LAYER
        # For each source chunk, the snapshot from which each dependent chunk was cloned.
        self._clones: dict[int, dict[int, int]] = {}

    # ---- Queries

    def stack(self, chunk: int, volume: int) -> LayerStack:
        """Return the files (layers) of a chunk whose volume has had snapshots or is a clone.

        A chunk that has no entry in the table has at most its ordinary chunk file.
        """
        stack = self.stacks.get(chunk)
        if stack is None:
            stack = LayerStack(chunk, volume)
            older = self.volumes[volume].older_chunks
            # `older` lists the chunks that were written before the first snapshot, and so have a base. Until the leader
            # has listed them it is None, and any chunk may have one.
            if older is None or chunk in older:
                stack.layers.append(Layer(chunk, 0, ALL_BLOCKS))
        return stack

    def stacks_of(self, volume: int) -> list[LayerStack]:
        return list(self._by_volume.get(volume, {}).values())

    def has_view(self, volume: int, view: int) -> bool:
        """Return whether the table tracks the volume, and `view` is PRESENT or one of its existing snapshots."""
        cuts = self.volumes.get(volume)
        return cuts is not None and (view == PRESENT or view in cuts.live)

    def has_dependents(self, volume: int) -> bool:
        """Return whether another volume was cloned from this one and still reads some of its chunks."""
        # A rollback clones a volume from its own snapshot, which does not count.
        return volume in self.volumes and any(
            stack.origin is not None and stack.origin.volume == volume and stack.volume != volume
            for stack in self.stacks.values()
        )

    def has_clones(self, chunk: int) -> bool:
        return chunk in self._clones

    def is_flattening(self, chunk: int) -> bool:
        """Return whether a cloned chunk is marked to get its own copy of the blocks that it shares with its source."""
        stack = self.stacks.get(chunk)
        return stack is not None and stack.origin is not None and stack.origin.flatten

    def locate(self, chunk: int, volume: int, view: int, blocks: int) -> list[tuple[int, int]]:
        """Return the (file, mask) pairs that hold a chunk's `blocks` as of the snapshot `view`, or now for PRESENT.

        All other blocks are zeros.
        """
        found = []
        while True:
            stack = self.stack(chunk, volume)
            # The newest layer that the view sees and that owns a block decides it. `blocks` keeps the undecided ones.
            for layer in reversed(stack.layers):
                if layer.birth <= view and (decided := blocks & layer.owned):
                    if data := decided & layer.data:
                        found.append((layer.file, data))
                    blocks ^= decided
                    if not blocks:
                        return found
            origin = stack.origin
            # A snapshot that was taken before the chunk was cloned does not see the origin.
            if origin is None or view < origin.sn:
                return found
            # Look for the remaining blocks in the snapshot from which the chunk was cloned.
            chunk = origin.chunk
            volume = origin.volume
            view = origin.snapshot

    def may_differ(self, volume: int, *, chunk: int, view: int, base_chunk: int, base: int) -> int:
        """Return the blocks that may differ between a chunk in the snapshot `view` and one in the older one, `base`.

        Here `base` is a snapshot's number, and not a chunk's ordinary file.

        The two chunks are the same unless the volume was rolled back in between. The comparison then follows the
        chunk's origins to `base_chunk`. If they do not lead there, as after flattening, every block may differ.
        """
        blocks = 0
        while chunk != base_chunk:
            stack = self.stack(chunk, volume)
            origin = stack.origin
            if origin is None or origin.volume != volume or view < origin.sn:
                return ALL_BLOCKS
            # No layer is born before its chunk is cloned, so these are all that the view sees.
            blocks |= stack.owned_between(-1, view)
            chunk = origin.chunk
            view = origin.snapshot
        stack = self.stack(chunk, volume)
        # A rollback may have returned to a snapshot before the base.
        older, newer = min(base, view), max(base, view)
        # Cloning gives a chunk its contents without any layer.
        if stack.origin is not None and stack.origin.sn > older:
            return ALL_BLOCKS
        return blocks | stack.owned_between(older, newer)

    def blocks_in_files(self, chunk: int, volume: int, view: int) -> int:
        """Return the mask of the blocks that a view reads from files. In an ordinary file, they may be unwritten."""
        blocks = 0
        for _, mask in self.locate(chunk, volume, view, ALL_BLOCKS):
            blocks |= mask
        return blocks

    def piece_tags(self, chunk: int, volume: int, snapshot: int) -> bytes:
        """Return the tags that identify the contents of a chunk's pieces in a snapshot, or nothing if unknown."""
        stack = self.stack(chunk, volume)
        cuts = self.volumes[volume]
        version = stack.version(snapshot)
        stamp = cuts.stamp_of(version)
        if not stamp:
            return b""
        return stack.pieces.list_tags(snapshot, make_tag(version, stamp), make_tag(0, cuts.stamp_of(0)))

    def destination(self, chunk: int, volume: int, offset: int, length: int) -> int:
        """Return the ID of the file to which a write to a range of a chunk would go now.

        This tells whether the write needs space. The result is NEW_LAYER if it would create a layer file or make one
        grow. The base is preallocated, so it never grows.
        """
        stack = self.stack(chunk, volume)
        position = stack.writable(self._retained(stack))
        # A negative position means that there is no layer, or that a snapshot has frozen the top one.
        if position < 0:
            return chunk if self._is_empty(stack) else NEW_LAYER
        layer = stack.layers[position]
        if layer.file == chunk:
            return chunk
        blocks = mask_of(offset, length)
        return layer.file if blocks & layer.stored == blocks else NEW_LAYER

    def writable_file(self, chunk: int, volume: int) -> int:
        """Return the ID of the existing file that takes a chunk's writes, or NEW_LAYER if a write would add one."""
        stack = self.stack(chunk, volume)
        position = stack.writable(self._retained(stack))
        return stack.layers[position].file if position >= 0 else NEW_LAYER

    def changes_base(self, chunk: int, volume: int) -> bool:
        """Return whether a write or a discard would now change the existing base of a chunk."""
        return volume not in self.volumes or self.writable_file(chunk, volume) == chunk

    def sn_of(self, volume: int) -> int:
        """Return the snapshot sequence number that a volume's writes must carry, which is 0 before its first cut."""
        cuts = self.volumes.get(volume)
        return 0 if cuts is None else cuts.sn

    def writes_to_base(self, chunk: int, volume: int) -> bool:
        """Return whether all writes to a chunk go to its base, until the volume's next snapshot.

        That holds if the chunk is empty, or if no remaining snapshot sees its base. Writes and discards do not change
        the answer. For a cloned chunk it would depend on other chunks, so the result is False until the clone ends.
        """
        if volume not in self.volumes:
            return True
        stack = self.stack(chunk, volume)
        if stack.origin is not None:
            return False
        if not stack.layers:
            # The first write creates the base, which is born at the present sequence number.
            return self.last_snapshot(stack) < self.sn_of(volume)
        base = stack.layers[0]
        return base.file == chunk and self.last_snapshot(stack) < base.birth

    def next_move(self, chunk: int) -> Move | None:
        """Return the blocks that the leader should propose next to merge or flatten a chunk, or None."""
        stack = self.stacks.get(chunk)
        return None if stack is None else plan_move(stack, self._retained(stack))

    def last_snapshot(self, stack: LayerStack) -> int:
        """Return the newest snapshot whose data a chunk must preserve, or -1. Later layers belong to no snapshot."""
        snapshots = self._retained(stack)
        return snapshots[-1] if snapshots else -1

    def _retained(self, stack: LayerStack) -> list[int]:
        """Return the snapshots of a chunk that must be preserved, including deleted ones that clones still read."""
        live = self.volumes[stack.volume].live
        clones = self._clones.get(stack.chunk)
        return sorted({*live, *clones.values()}) if clones else live

    def _is_empty(self, stack: LayerStack) -> bool:
        """Return whether a chunk has no layer and reads no data from an origin, so its first write creates the base."""
        return not stack.layers and not self.locate(stack.chunk, stack.volume, PRESENT, ALL_BLOCKS)

    # ---- Commands that change only the table

    def track(self, volume: int) -> VolumeCuts:
        """Return the copyset's record of a volume's snapshots, adding an empty one if there is none."""
        cuts = self.volumes.get(volume)
        if cuts is None:
            cuts = self.volumes[volume] = VolumeCuts()
        return cuts

    def cut(self, request: CutRequest) -> CurveError | None:
        """Create and delete a volume's snapshots to match the request's list. Return the error if that is refused."""
        cuts = self.track(request.volume)
        before = set(cuts.live)
        refusal = cuts.cut(request)
        # Drop the stamps of the versions that no chunk has any more.
        cuts.keep_stamps({sn for stack in self.stacks_of(request.volume) for sn in stack.versions})
        # The deletion of a snapshot may have left layers to merge.
        if before.difference(cuts.live):
            for stack in self.stacks_of(request.volume):
                self._add_candidate(stack)
        return refusal

    def clone(self, request: CloneRequest, pairs: Iterable[tuple[int, int]]) -> CurveError | None:
        """Clone each (chunk, source chunk) that is not cloned yet, or return the reason for refusing to."""
        new = [pair for pair in pairs if pair[0] not in self.stacks]
        # A repeated request succeeds even if the snapshot has been deleted since.
        if new and not self.has_view(request.source_volume, request.snapshot):
            return snapshot_gone_error(request.source_volume, request.snapshot)
        self.track(request.volume).raise_sn(request.sn)
        for chunk, source in new:
            stack = LayerStack(chunk, request.volume)
            stack.origin = Origin(
                chunk=source, volume=request.source_volume, snapshot=request.snapshot, sn=request.sn, flatten=False
            )
            stack.versions = [request.sn]
            stack.pieces.record(request.sn, ALL_BLOCKS)
            self._add(stack)
        return None

    def add_base(self, chunk: int, volume: int) -> None:
        """Give a new chunk a base that all views see, because a restore will write to it."""
        if chunk not in self.stacks:
            stack = LayerStack(chunk, volume)
            stack.layers.append(Layer(chunk, 0, ALL_BLOCKS))
            self._add(stack)

    def flatten(self, volume: int) -> None:
        """Mark the volume's cloned chunks, so that the leader copies their sources' blocks into them."""
        for stack in self.stacks_of(volume):
            if stack.origin is not None:
                stack.origin = stack.origin._replace(flatten=True)
                # Every change of a stack must clear its cached encoding for checkpoints.
                stack.encoded = b""
                self._add_candidate(stack)

    # ---- Commands that change files

    def write(self, files: ChunkFiles, chunk: int, volume: int, offset: int, data: Buffer) -> None:
        """Write to a chunk's current contents, adding a file (layer) if a snapshot or clone shares the others."""
        file = self.record_write(files, chunk, volume, mask_of(offset, len(data)))
        files.write_file(file, volume, self.volumes[volume].sn, offset, data)

    def record_write(self, files: ChunkFiles, chunk: int, volume: int, blocks: int) -> int:
        """Change the table as for a write of `blocks`, and return the file in which the caller must store them."""
        stack = self.stack(chunk, volume)
        position = self._prepare_change(stack, blocks)
        file = stack.layers[position].file
        self._assign(files, stack, position, blocks, data=blocks)
        return file

    def discard(self, files: ChunkFiles, chunk: int, volume: int, blocks: int) -> None:
        """Make blocks read as zeros in a chunk's current contents, without changing its snapshots.

        This never needs space. A layer file keeps the space of discarded blocks until it is emptied or merged.
        """
        stack = self.stack(chunk, volume)
        # Blocks that no file holds are zeros already. A clone takes ownership of them nevertheless, because its
        # dependency on the origin ends once it owns every block.
        held = self.blocks_in_files(chunk, volume, PRESENT) & blocks
        if stack.origin is not None or held:
            position = self._prepare_change(stack, held)
            self._assign(files, stack, position, blocks, data=0)
            self._add_candidate(stack)

    def merges_into_base(self, move: Move) -> int:
        """Return the blocks that applying a MOVE command would merge into the chunk's base."""
        stack = self.stacks.get(move.chunk)
        if stack is not None:
            for position, layer in enumerate(stack.layers):
                if layer.file == move.source:
                    target = stack.layers[stack.tier_start(position, self._retained(stack))]
                    return move.blocks & layer.owned if target.file == move.chunk else 0
        return 0

    def move(self, files: ChunkFiles, move: Move, payload: memoryview) -> None:
        """Apply a MOVE command, which copies blocks between a chunk's files to merge its layers or flatten a clone.

        The payload holds the blocks of `move.data` in order. The contents of the chunk and its snapshots do not change.

        The payload cannot be outdated, because the source is never written: it is either a snapshot's data, or a layer
        above the lowest of its tier. A write since the leader's read has taken its blocks from the source, and those
        are skipped here.
        """
        stack = self.stacks.get(move.chunk)
        if stack is None:
            return
        # `source` is the file ID of the layer to merge, or 0 if the blocks come from the origin. The move is skipped if
        # that layer or origin has gone since the leader planned it.
        if move.source:
            file_ids = [layer.file for layer in stack.layers]
            if move.source in file_ids:
                self._merge(files, stack, file_ids.index(move.source), move, payload)
        elif stack.origin is not None:
            self._fill_base(files, stack, stack.origin, move, payload)

    def _merge(self, files: ChunkFiles, stack: LayerStack, position: int, move: Move, payload: memoryview) -> None:
        """Move blocks from the layer at `position` to the lowest layer of its tier."""
        lowest = stack.tier_start(position, self._retained(stack))
        target = stack.layers[lowest]
        blocks = move.blocks & stack.layers[position].owned
        self._take_from(files, stack, stack.layers[lowest + 1 : position + 1], blocks)
        self._give_to(files, stack, target, blocks, data=blocks & move.data)
        _write_moved_blocks(files, stack.volume, target, blocks, move, payload)

    def _fill_base(self, files: ChunkFiles, stack: LayerStack, origin: Origin, move: Move, payload: memoryview) -> None:
        """Give the base of a cloned chunk the blocks of its origin that it does not own yet."""
        if not any(layer.file == stack.chunk for layer in stack.layers):
            # The base goes below all layers, and is born when the chunk was cloned. Exactly the views that saw the
            # origin therefore see it.
            stack.layers.insert(0, Layer(stack.chunk, origin.sn))
        base = stack.layers[0]
        blocks = move.blocks & ~base.owned
        self._give_to(files, stack, base, blocks, data=blocks & move.data)
        _write_moved_blocks(files, stack.volume, base, blocks, move, payload)

    def delete_volume(self, files: ChunkFiles, volume: int) -> None:
        """Delete the snapshots and the chunk and layer files of a volume from which no clone reads any more."""
        if self.volumes.pop(volume, None) is not None:
            for stack in self.stacks_of(volume):
                self._detach(stack)
                for layer in stack.layers:
                    self._update(files, layer, 0, 0)
                files.delete_files((stack.chunk,))
                del self.stacks[stack.chunk]
                self.candidates.pop(stack.chunk, None)
            self._by_volume.pop(volume, None)

    def _prepare_change(self, stack: LayerStack, blocks: int) -> int:
        """Record a change of `blocks` in the present view, and return the position of its layer, which may be new."""
        cuts = self.volumes[stack.volume]
        sn = cuts.sn
        snapshots = self._retained(stack)
        if stack.chunk not in self.stacks:
            self._add(stack)
        previous = stack.versions[-1] if stack.versions else 0
        # At the first change after a snapshot, the pieces that changed before it get their tag. The stamp is missing if
        # a write with the new `sn` has arrived before the cut. The pieces then stay recent.
        if previous != sn and (stamp := cuts.stamp_of(previous)):
            stack.pieces.settle(make_tag(previous, stamp))
        stack.pieces.record(sn, blocks)
        stack.record_change(sn, snapshots)
        position = stack.writable(snapshots)
        if position >= 0:
            return position
        if self._is_empty(stack):
            # There is nothing to preserve, so create the base. Otherwise a sparse layer is added, even for a clone
            # without any, because the blocks that it does not own must still come from below.
            stack.layers.append(Layer(stack.chunk, sn, ALL_BLOCKS))
        else:
            self._last_file += 1
            stack.layers.append(Layer(self._last_file, sn))
        return len(stack.layers) - 1

    def _assign(self, files: ChunkFiles, stack: LayerStack, position: int, blocks: int, data: int) -> None:
        """Make the layer at `position` decide the present contents of `blocks`. See `_give_to` for `data`."""
        target = stack.layers[position]
        # The higher layers of the tier would otherwise hide the new contents with older ones.
        self._take_from(files, stack, stack.layers[position + 1 :], blocks)
        self._give_to(files, stack, target, blocks, data)

    def _take_from(self, files: ChunkFiles, stack: LayerStack, layers: list[Layer], blocks: int) -> None:
        """Make `layers` give up `blocks`, and remove each layer that then owns nothing."""
        for layer in layers:
            self._update(files, layer, layer.owned & ~blocks, layer.data & ~blocks)
            if not layer.owned:
                stack.layers.remove(layer)

    def _give_to(self, files: ChunkFiles, stack: LayerStack, target: Layer, blocks: int, data: int) -> None:
        """Make `target` own `blocks`. The caller writes those in `data` to its file, and the others become zeros."""
        stack.encoded = b""
        zeros = blocks ^ data
        owned = target.owned | blocks
        if target.file != stack.chunk:
            self._update(files, target, owned, (target.data | blocks) ^ zeros)
            return
        # The target is the base. Its file records itself which blocks are zeros, so `data` includes all that it owns,
        # and zeros are discarded in the file. `stored` is 0, because only the space of sparse files is counted.
        target.assign(owned, owned, 0)
        for offset, length in extents(zeros):
            files.discard_in_file(target.file, stack.volume, target.birth, offset, length)
        # A base that owns every block hides the origin completely.
        if owned == ALL_BLOCKS:
            self._detach(stack)
        # The discard of all blocks has deleted the base's file, so the chunk is empty again.
        if zeros == ALL_BLOCKS and len(stack.layers) == 1:
            stack.layers.clear()
            # No view has data that tags could describe, and a chunk that a rollback has replaced stays in the table.
            stack.pieces = PieceVersions(recent=ALL_PIECES)

    def _update(self, files: ChunkFiles, layer: Layer, owned: int, data: int) -> None:
        """Set the masks of a layer file, and delete the file if no data is left in it. This does nothing to a base."""
        if is_layer(layer.file):
            before = layer.size
            # A block keeps its space until the whole file is deleted, so `stored` only grows until then.
            layer.assign(owned, data, layer.stored | data if data else 0)
            self.size += layer.size - before
            self.file_count += int(data != 0) - int(before != 0)
            if before and not data:
                files.delete_files((layer.file,))

    def _add(self, stack: LayerStack) -> None:
        self.stacks[stack.chunk] = stack
        self._by_volume.setdefault(stack.volume, {})[stack.chunk] = stack
        if stack.origin is not None:
            self.dependent_chunks += 1
            self._clones.setdefault(stack.origin.chunk, {})[stack.chunk] = stack.origin.snapshot

    def _detach(self, stack: LayerStack) -> None:
        """End a chunk's dependency on its origin, whose layers may then be merged."""
        origin = stack.origin
        stack.origin = None
        if origin is not None:
            self.dependent_chunks -= 1
            del self._clones[origin.chunk][stack.chunk]
            if not self._clones[origin.chunk]:
                del self._clones[origin.chunk]
            if origin.chunk in self.stacks:
                self._add_candidate(self.stacks[origin.chunk])

    def _add_candidate(self, stack: LayerStack) -> None:
        """Add a chunk to `candidates` if it may have layers to merge or an origin to flatten."""
        if len(stack.layers) > 1 or stack.origin is not None:
            self.candidates[stack.chunk] = None

    # ---- Checkpoints

    def dump(self) -> dict[str, Any]:
        """Return the copyset's snapshots, clones and layers for a checkpoint. It is empty if there never were any."""
        if not self.volumes and self._last_file == NEW_LAYER:
            return {}
        return {
            "volumes": msgspec.msgpack.encode(self.volumes),
            "stacks": [stack.encode() for stack in self.stacks.values()],
            "pieces": [(s.pieces.recent, s.pieces.recent_since, s.pieces.tags) for s in self.stacks.values()],
            "last_file": self._last_file,
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Replace the copyset's snapshots, clones and layers with those that `dump` saved in a checkpoint."""
        self.volumes = decode_volumes(state["volumes"]) if state else {}
        self._last_file = state.get("last_file", NEW_LAYER)
        self.stacks = {}
        self.candidates = {}
        self._clones = {}
        self._by_volume = {}
        self.dependent_chunks = 0
        pieces = state.get("pieces")
        for position, encoded in enumerate(state.get("stacks", ())):
            stack = decode_stack(encoded)
            # Without a record, any piece may have changed with the chunk.
            stack.pieces = PieceVersions(*pieces[position]) if pieces else PieceVersions(recent=ALL_PIECES)
            self._add(stack)
            self._add_candidate(stack)
        sizes = [layer.size for each in self.stacks.values() for layer in each.layers if layer.stored]
        self.size = sum(sizes)
        self.file_count = len(sizes)


def _write_moved_blocks(
    files: ChunkFiles, volume: int, target: Layer, blocks: int, move: Move, payload: memoryview
) -> None:
    # The payload has every run of `move.data`, but only the parts that are still in `blocks` are written.
    for offset, length in extents(move.data):
        for start, size in extents(mask_of(offset, length) & blocks):
            data = payload[start - offset : start - offset + size]
            files.write_file(target.file, volume, target.birth, start, data)
        payload = payload[length:]
