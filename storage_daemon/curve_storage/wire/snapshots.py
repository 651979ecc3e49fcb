"""The data-plane messages for snapshots and clones of block volumes. Requests and replies are MessagePack.

Every write carries its volume's snapshot sequence number, `sn`. Snapshot `s` consists of the writes with `sn <= s`, so
taking it means raising the volume's number above `s` in every copyset. That step is called a cut. Both numbers fit in
32 bits. The MDS and the user documentation call `sn` the snapshot number. It is unrelated to `seq`, which numbers a
writer's requests.

A *layer* is a file with the blocks of a chunk that were written after a snapshot or a clone.

All requests go to the leader of the copyset `group`, and are idempotent. Replies are sent as the payload.
"""

from typing import Annotated

import msgspec

from curve_storage.units import KiB

MAX_CHANGED_CHUNKS = 64
"""The maximum number of chunks in one CHANGED_BLOCKS request."""
PIECE_SIZE = 256 * KiB
"""The part of a chunk whose changes are tracked separately for backups."""
PIECE_TAG_BYTES = 8

SequenceNumber = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class CutRequest(msgspec.Struct):
    """A request (a cut) that takes and deletes a volume's snapshots in a copyset, by listing all that should exist.

    It also sets the volume's snapshot sequence number.

    Attributes:
        version: Orders the cuts of a volume, starting at 1. A cut has no effect unless its version is the highest yet.
        sn: The number that writes must carry from now on. It is greater than every snapshot in `live`.
        hold_ms: For how long the volume's writes go unanswered, unless RELEASE arrives first.
        stamp: Random bytes, which the copyset's leader chooses when it proposes the cut. See `ChunkChanges`.
    """

    group: int
    volume: int
    version: int
    sn: SequenceNumber
    live: list[SequenceNumber]
    hold_ms: int = 0
    stamp: bytes = b""


class ReleaseRequest(msgspec.Struct):
    """A request to send the replies to a volume's writes that the snapshot command with this `version` has delayed."""

    group: int
    volume: int
    version: int


class CloneRequest(msgspec.Struct):
    """Allocates new chunks to `volume` that start with the contents of chunks in a snapshot of `source_volume`.

    Attributes:
        sn: The current sequence number of `volume`.
        ranges: The (first chunk, count, first source chunk) of each run of consecutive chunks in this copyset.
    """

    group: int
    volume: int
    sn: SequenceNumber
    source_volume: int
    snapshot: SequenceNumber
    ranges: list[tuple[int, int, int]]


class RetireRequest(msgspec.Struct):
    """A request to free the current data of chunks after a rollback or a purge. Snapshots and clones keep theirs."""

    group: int
    volume: int
    chunks: list[int]


class VolumeRequest(msgspec.Struct):
    """The header of a request to make a clone independent (FLATTEN), or to query its layers or a volume's disk usage.

    The reply to FLATTEN and LAYER_STATUS is a `LayerStatus`. USAGE returns a `VolumeUsage` by volume ID, for all
    volumes of the copyset if `volume` is 0.
    """

    group: int
    volume: int


class LayerStatus(msgspec.Struct):
    """How much a volume in a copyset still shares with its source, and the space that writes after snapshots take.

    Attributes:
        dependent_chunks: The cloned chunks that still read from their source. Flattening is complete at 0.
        layer_bytes: The bytes that each replica stores in layers, by the sequence number at which they were created.
    """

    dependent_chunks: int = 0
    layer_bytes: dict[int, int] = {}


class VolumeUsage(msgspec.Struct, array_like=True):
    """The disk usage of one volume, in bytes per replica. A partly written chunk counts with its full size.

    Attributes:
        stored: The size of its own chunk and layer files.
        allocated: The part of `stored` that its present contents would take without its snapshots.
        unshared: The part of `stored` that no snapshot or clone includes.
        shared: What its present contents read from the files of other volumes, by their IDs.
        unannounced_sn: A snapshot sequence number that a writer has used and that the MDS has not confirmed, or 0.
    """

    stored: int = 0
    allocated: int = 0
    unshared: int = 0
    shared: dict[int, int] = {}
    unannounced_sn: int = 0

    @property
    def held(self) -> int:
        """The bytes that only snapshots keep, including deleted ones that clones read or that are being merged."""
        return max(0, self.stored - self.allocated)

    def add(self, other: VolumeUsage) -> None:
        """Add the usage of the same volume in another copyset."""
        self.stored += other.stored
        self.allocated += other.allocated
        self.unshared += other.unshared
        for source, size in other.shared.items():
            self.shared[source] = self.shared.get(source, 0) + size
        self.unannounced_sn = max(self.unannounced_sn, other.unannounced_sn)


class ChangedBlocksRequest(msgspec.Struct):
    """Asks which blocks of some chunks differ between the snapshot `base` and the later `snapshot`.

    Without a base, every block that has data counts as changed. The reply is one `ChunkChanges` per chunk, in order.

    Attributes:
        base_chunks: The chunk that `base` has in the place of each of `chunks`, which is another one after a rollback.
            If they are given, the reply omits the chunks that have not changed.
        estimate: Count all blocks of an ordinary chunk file as data, so that no file has to be opened.
        with_tags: Include the tags of the pieces.
    """

    group: int
    volume: int
    snapshot: SequenceNumber
    chunks: Annotated[list[int], msgspec.Meta(max_length=MAX_CHANGED_CHUNKS)]
    base: SequenceNumber | None = None
    base_chunks: Annotated[list[int], msgspec.Meta(max_length=MAX_CHANGED_CHUNKS)] = []
    estimate: bool = False
    with_tags: bool = False


class ChunkChanges(msgspec.Struct, array_like=True):
    """Which blocks of one chunk have data in a snapshot, and which have changed since an older snapshot, the base.

    In the bitmaps, block `b` is bit `b & 7` of byte `b >> 3`. A bitmap has 512 bytes, or none if no bit is set. It may
    include too many blocks, but never too few.

    Attributes:
        version: The sequence number at which the chunk last changed or was cloned, which can be 0. A chunk has the same
            contents in all snapshots in which it has the same version.
        changed: The blocks that differ from the base, including discarded ones.
        allocated: Those of the changed blocks that have data. The others read as zeros.
        stamp: The random identifier of the snapshot command that made this version final, or empty if it is unknown.
            After the disks are reverted to an earlier state, a version can recur with other contents, but never with
            the same stamp.
        base_chunk: The chunk with which it was compared, or 0 from a chunkserver that ignores `base_chunks`.
        tags: PIECE_TAG_BYTES for each piece of the chunk, or nothing if they are unknown or were not requested. A piece
            has the same contents in all snapshots in which it has the same tag.
    """

    chunk: int
    version: int
    changed: bytes
    allocated: bytes
    stamp: bytes = b""
    base_chunk: int = 0
    tags: bytes = b""
