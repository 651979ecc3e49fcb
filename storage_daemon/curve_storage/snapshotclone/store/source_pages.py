"""The pages and pieces of a snapshot before they are read, and the hints that let a backup skip the unchanged ones.

A backup divides its source into *pieces* of data, and groups those into *pages* (see `format`). Each has an *identity*,
which changes whenever its content may have changed, and is known without reading it. For example, that of a volume's
piece contains the version at which it last changed.

With each piece, a backup stores its *digest*, the SHA-256 of its content, and a *hint* that ties the two together:

    hint = lookup (a short hash of the identity) + proof (a hash of the identity and the digest)

The next backup finds a stored piece by the lookup value of its own piece's identity. If it then computes the same hint,
it shares the stored piece instead of reading the source. This module performs no I/O.
"""

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from curve_storage.snapshotclone.store.format import Content

_LOOKUP_BYTES: Final = 8
_PROOF_BYTES: Final = 16


class SourcePiece[T](NamedTuple):
    """A piece of a snapshot that has not been read yet.

    Attributes:
        identity: Equal for two pieces only if their content is equal, whatever has happened to the cluster.
        origin: What the source needs to read it.
    """

    number: int
    size: int
    identity: bytes
    origin: T


class DamagedContent(NamedTuple):
    """What could be read of a piece that has bad blocks. `lost` is as in `format.Piece`."""

    data: bytes
    lost: bytes


class SourcePage[T](NamedTuple):
    """A group of consecutive pieces of the snapshot that is being backed up, before they are read.

    Two pages have the same `identity` only if all their pieces are equal, so an unchanged page need not be read.
    """

    content: Content
    # The page's position in a volume, or in a directory a hash of where it starts.
    key: int
    identity: bytes
    # What the page adds to the backup's progress. File metadata adds nothing.
    progress_bytes: int
    list_pieces: Callable[[], Awaitable[Sequence[SourcePiece[T]]]]


def lookup_of(identity: bytes) -> bytes:
    """Return the lookup value of a piece or page of the source."""
    return hashlib.sha256(b"lookup" + identity).digest()[:_LOOKUP_BYTES]


def lookup_in(hint: bytes) -> bytes:
    """Return the lookup value of a stored piece or page."""
    return hint[:_LOOKUP_BYTES]


def make_hint(identity: bytes, digest: bytes) -> bytes:
    """Return the hint which says that the source with this identity has the content with this digest."""
    return lookup_of(identity) + hashlib.sha256(b"proof" + identity + digest).digest()[:_PROOF_BYTES]
