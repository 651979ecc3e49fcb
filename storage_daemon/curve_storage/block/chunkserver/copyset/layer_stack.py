"""The layers of one chunk, which hold its contents as of each snapshot. This module performs no I/O.

Every write carries its volume's snapshot sequence number, `sn`. Snapshot `s` contains the writes with `sn <= s`, and
taking it raises the volume's number above `s`. Lists of snapshots are in ascending order.

A snapshot freezes a chunk's files, and later writes go to a new layer on top of them, which is *born* at the current
`sn`. A *view* is a snapshot number or PRESENT. It sees the layers that were born at or before it, and the highest of
them that owns a block decides that block. Blocks that no layer owns come from the chunk's *origin*, the chunk that it
was cloned from, if it has one, and are zeros otherwise.

Layers that no snapshot separates form a *tier*, which happens when a snapshot is deleted. Every view sees all of a tier
or none of it. Changes always go to the lowest layer of a tier, so the others only shrink until they are gone.
A background task moves their remaining blocks down. It also *flattens* clones: it copies the blocks that a chunk reads
from its origin into the chunk's own file, after which the chunk has no origin.

Sets of blocks are masks (see `block_bitmap`): integers in which bit `b` stands for block `b`.

For example, a chunk is written, snapshot 5 is taken, and block 2 is overwritten with the sequence number 6. The chunk
now has two layers: its ordinary file, which owns every block, and a layer born at 6, which owns block 2. View 5 sees
only the first. PRESENT reads block 2 from the second, and the rest from the first. When snapshot 5 is deleted, the two
form a tier, block 2 moves down, and the second layer disappears.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from curve_storage.block.chunkserver.copyset.piece_versions import PieceVersions
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap, to_mask
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.units import BLOCK_SIZE

PRESENT: Final = 1 << 32
"""The view of a chunk's current contents. It is greater than every snapshot number."""
NEW_LAYER: Final = 0xFFFE << 48
"""Layer files are numbered upwards from here. No file has this ID, so it can mean "a write needs new layer space"."""
_END_OF_LAYERS: Final = 0xFFFF << 48


def is_layer(file: int) -> bool:
    """Return whether a file ID is that of a sparse layer file, and not of an ordinary chunk file.

    The result is False for the ordinary file even while it is the lowest layer of a stack. The MDS never allocates the
    ID of a layer file to a chunk.
    """
    return NEW_LAYER <= file < _END_OF_LAYERS


class Layer:
    """One of the files in which a chunk with snapshots is stored, and the blocks whose contents it determines.

    Attributes:
        file: The ID of the file. The *base* is the ordinary chunk file, which has the chunk's own ID.
        birth: The volume's snapshot sequence number when the layer was created.
        owned: The blocks for which this layer overrides the older ones. A base owns all blocks, except while its clone
            is being flattened.
        data: The owned blocks that are read from the file. The others are zeros.
        stored: The blocks that take space in a layer file. It is 0 for a base, which is preallocated.
        size: The bytes that a layer file takes on the disk.
    """

    __slots__ = ("birth", "data", "file", "owned", "size", "stored")

    def __init__(self, file: int, birth: int, owned: int = 0) -> None:
        self.file = file
        self.birth = birth
        self.owned = self.data = owned
        self.stored = 0
        self.size = 0

    def assign(self, owned: int, data: int, stored: int) -> None:
        """Set the masks of the blocks that the layer overrides, has data for, and takes disk space for.

        Each mask is an integer of up to 512 bytes, and the three are usually equal. To save memory, the assignments
        reuse one object for equal values.
        """
        self.owned = ALL_BLOCKS if owned == ALL_BLOCKS else owned
        self.data = self.owned if data == owned else data
        self.stored = self.data if stored == data else stored
        # A file begins with DATA_START bytes of header and checksums. A layer that stores nothing has no file.
        self.size = DATA_START + stored.bit_count() * BLOCK_SIZE if stored else 0


class Origin(NamedTuple):
    """The chunk and snapshot that a chunk was cloned from, and the clone's own sequence number at that time.

    Views before `sn` do not see the origin. `flatten` is set once the chunk is to get its own copy of the blocks that
    it reads from that source.
    """

    chunk: int
    volume: int
    snapshot: int
    sn: int
    flatten: bool


class LayerStack:
    """The files (layers) that together hold a chunk's current contents and those of its snapshots, oldest first.

    Attributes:
        versions: The snapshot sequence numbers at which the chunk changed, keeping only the last change before each
            snapshot. Merging layers leaves them alone, so they identify the chunk's contents for incremental backups.
        pieces: The same for each piece of the chunk. It is not part of `encode`.
        encoded: The cached result of `encode`. Whoever changes the stack clears it.
    """

    __slots__ = ("chunk", "encoded", "layers", "origin", "pieces", "versions", "volume")

    def __init__(self, chunk: int, volume: int) -> None:
        self.chunk = chunk
        self.volume = volume
        self.layers: list[Layer] = []
        self.origin: Origin | None = None
        self.versions: list[int] = []
        self.pieces = PieceVersions()
        self.encoded = b""

    def tier_start(self, position: int, snapshots: Sequence[int]) -> int:
        """Return the position of the oldest layer that no remaining snapshot separates from the one at `position`.

        Such layers form a tier, and are merged into the oldest one.
        """
        layers = self.layers
        while position and not is_separated(layers[position - 1].birth, layers[position].birth, snapshots):
            position -= 1
        return position

    def writable(self, snapshots: Sequence[int]) -> int:
        """Return the position of the chunk's layer that takes writes, or -1 if no layer is newer than all snapshots."""
        if not self.layers or (snapshots and snapshots[-1] >= self.layers[-1].birth):
            return -1
        return self.tier_start(len(self.layers) - 1, snapshots)

    def owned_between(self, older: int, view: int) -> int:
        """Return the mask of the blocks owned by the layers that `view` sees, but the older snapshot does not."""
        blocks = 0
        for layer in self.layers:
            if older < layer.birth <= view:
                blocks |= layer.owned
        return blocks

    def record_change(self, sn: int, snapshots: Sequence[int]) -> None:
        """Record that the chunk's contents have changed while the volume's snapshot sequence number was `sn`."""
        if not self.versions or self.versions[-1] != sn:
            # Of the earlier versions, keep only those that a snapshot still has. For example, with the versions 3 and 6
            # and only snapshot 5, a change at 8 leaves 3 and 8. The version 0 needs no entry.
            self.versions = [*sorted({self.version(view) for view in snapshots} - {0}), sn]

    def version(self, view: int) -> int:
        """Return the snapshot sequence number that the volume had when this chunk last changed.

        Only changes that the snapshot with the number `view` contains count, or all of them if `view` is PRESENT.
        The result is 0 if `versions` has none, as for a chunk that has not changed since before its first snapshot.
        """
        position = bisect_left(self.versions, view + 1)
        return self.versions[position - 1] if position else 0

    def encode(self) -> bytes:
        """Serialize the list of the chunk's layers and their block masks for a checkpoint.

        Each mask is stored as its difference from the usual value, which is mostly empty.
        """
        if not self.encoded:
            layers = []
            for layer in self.layers:
                if is_layer(layer.file):
                    masks = [layer.owned, layer.data ^ layer.owned, layer.stored ^ layer.owned]
                else:
                    masks = [layer.owned ^ ALL_BLOCKS]
                layers.append((layer.file, layer.birth, [to_bitmap(mask).rstrip(b"\0") for mask in masks]))
            self.encoded = msgspec.msgpack.encode((self.chunk, self.volume, self.origin, self.versions, layers))
        return self.encoded


def decode_stack(encoded: bytes) -> LayerStack:
    """Parse the list of a chunk's layers and their block masks, which `LayerStack.encode` wrote for a checkpoint."""
    chunk, volume, origin, versions, layers = msgspec.msgpack.decode(encoded)
    stack = LayerStack(chunk, volume)
    stack.origin = Origin._make(origin) if origin else None
    stack.versions = versions
    stack.encoded = encoded
    for file, birth, bitmaps in layers:
        layer = Layer(file, birth)
        masks = [to_mask(bitmap) for bitmap in bitmaps]
        if is_layer(file):
            owned, data_difference, stored_difference = masks
            layer.assign(owned, data_difference ^ owned, stored_difference ^ owned)
        else:
            owned = masks[0] ^ ALL_BLOCKS
            layer.assign(owned, owned, 0)
        stack.layers.append(layer)
    return stack


def first_view(sn: int, snapshots: Sequence[int]) -> int:
    """Return the oldest snapshot that includes a change made at the sequence number `sn`, or PRESENT if none does.

    `snapshots` must be in ascending order.
    """
    position = bisect_left(snapshots, sn)
    return snapshots[position] if position < len(snapshots) else PRESENT


def is_separated(lower: int, upper: int, snapshots: Sequence[int]) -> bool:
    """Return whether a snapshot was taken between the creation of two layers of a chunk, and still exists.

    `lower` and `upper` are the snapshot sequence numbers at which the layers were created.
    """
    return first_view(lower, snapshots) < upper
