"""Record when each piece of a chunk last changed, so that a backup reads only those pieces. This performs no I/O.

A *piece* is PIECE_SIZE bytes. A chunk's *version* is the volume's snapshot sequence number at its last change. Once a
snapshot has made it final, it has a random *stamp* (see `volume_cuts`). A *tag* consists of a version and the start of
its stamp, and means "the contents that this piece had at the end of that version". Equal tags of a piece therefore mean
equal contents, even if the snapshots in between have been deleted or the disks were reverted.

Only the last change of each piece is kept, so the record does not grow with time or with the number of snapshots. If a
snapshot precedes that change, the piece gets the tag of the whole chunk in that snapshot. That is always correct, and
only makes a backup read the piece. For the same reason, replicas need not have equal records.

For example, piece A is written before snapshot 5, piece B before snapshot 6, and A again before snapshot 7. Piece C is
not written. Their tags then have these versions:

    Snapshot   A   B   C
    5          5   5   0     B has changed later, so it gets the tag of the whole chunk.
    6          5   6   0
    7          7   6   0     A backup that is based on snapshot 6 reads only A.
"""

from typing import Final

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.snapshots import PIECE_SIZE, PIECE_TAG_BYTES

_PIECES: Final = CHUNK_SIZE // PIECE_SIZE
_BLOCKS_PER_PIECE: Final = PIECE_SIZE // BLOCK_SIZE
ALL_PIECES: Final = (1 << _PIECES) - 1
_NO_TAG: Final = bytes(PIECE_TAG_BYTES)


def make_tag(version: int, stamp: bytes) -> bytes:
    return version.to_bytes(4, "little") + stamp[: PIECE_TAG_BYTES - 4]


class PieceVersions:
    """The last change of each piece of one chunk.

    Attributes:
        recent: The mask of the pieces that have changed since their entry in `tags` was made. They get a new one only
            when the chunk changes after the next snapshot, because the present version has no stamp yet.
        recent_since: The sequence number of the oldest of those changes.
        tags: The tag of each piece, or zeros if it has not changed since the volume's first snapshot. It is empty if
            that holds for all.
    """

    __slots__ = ("recent", "recent_since", "tags")

    def __init__(self, recent: int = 0, recent_since: int = 0, tags: bytes = b"") -> None:
        self.recent = recent
        self.recent_since = recent_since
        self.tags = tags

    def record(self, sn: int, blocks: int) -> None:
        """Record a change of all pieces from the first to the last block of a mask."""
        if not blocks:
            return
        if not self.recent:
            self.recent_since = sn
        # `blocks & -blocks` is the lowest set bit. The last line sets the bits from `first` to `last`, inclusive.
        first = ((blocks & -blocks).bit_length() - 1) // _BLOCKS_PER_PIECE
        last = (blocks.bit_length() - 1) // _BLOCKS_PER_PIECE
        self.recent |= (2 << last) - (1 << first)

    def settle(self, tag: bytes) -> None:
        """Give the recently changed pieces the tag of the chunk's latest version."""
        if self.recent:
            self.tags = b"".join([tag if self.recent >> piece & 1 else self._get(piece) for piece in range(_PIECES)])
            self.recent = 0

    def list_tags(self, snapshot: int, chunk_tag: bytes, initial_tag: bytes) -> bytes:
        """Return the concatenated tags of the pieces in a snapshot.

        Args:
            chunk_tag: The tag of the chunk's version in that snapshot.
            initial_tag: The tag of the version 0.
        """
        # If the snapshot precedes all recent changes, `tags` still describes those pieces.
        recent = self.recent if self.recent_since <= snapshot else 0
        tags = []
        for piece in range(_PIECES):
            tag = self._get(piece)
            # Use the chunk's tag if the piece's own is out of date, or has a version from after the snapshot.
            if recent >> piece & 1 or int.from_bytes(tag[:4], "little") > snapshot:
                tags.append(chunk_tag)
            else:
                tags.append(initial_tag if tag == _NO_TAG else tag)
        return b"".join(tags)

    def _get(self, piece: int) -> bytes:
        return self.tags[piece * PIECE_TAG_BYTES : (piece + 1) * PIECE_TAG_BYTES] or _NO_TAG
