"""The records that describe a file system snapshot, and the items in which it stores a directory tree.

A tree is a sequence of items that rebuilds it when they are applied in order. Items refer to inodes by an index, which
counts the `TreeInode` items from 0 for the top directory, so they do not depend on inode numbers.
The items are stored on the metaservers in numbered batches, called *pages*.
"""

import hashlib
from typing import Annotated, Final

import msgspec

from curve_storage.fs.protocol.model import CHUNK_SIZE, Number, QuotaUsage, Ranges, Slice, Time, Uint32


class TreeInode(msgspec.Struct, array_like=True, tag=1):
    """An inode in a snapshot's directory tree, with its attributes and its first name.

    The top directory has the index 0, and its parent and name are ignored.
    """

    index: Number
    parent: Number
    name: bytes
    mode: Uint32
    uid: Uint32
    gid: Uint32
    atime: Time
    mtime: Time
    ctime: Time
    size: Number
    device: Uint32 = 0
    target: bytes = b""
    preallocated: Ranges = ()


class TreeLink(msgspec.Struct, array_like=True, tag=2):
    """An additional hard link to a file in a snapshot's directory tree."""

    index: Number
    parent: Number
    name: bytes


class TreeXattr(msgspec.Struct, array_like=True, tag=3):
    """An extended attribute or an access control list."""

    index: Number
    name: bytes
    value: bytes


class TreeSlice(msgspec.Struct, array_like=True, tag=4):
    """A written range of a file in a snapshot. Where it overlaps earlier slices of the file, it replaces them.

    `ino` is the inode number in the names of its objects. See `SliceObjects.name`.
    """

    index: Number
    ino: Number
    file_slice: Slice


class InlineReference(msgspec.Struct, array_like=True, tag=7):
    """Stands for a `TreeSlice` with inline data in a stored page, so that a snapshot does not copy that data.

    Attributes:
        seq: The slice's sequence number in the file `ino`.
        digest: A hash of its offset and data, because compaction reuses sequence numbers.
    """

    index: Number
    ino: Number
    offset: Number
    length: Annotated[int, msgspec.Meta(gt=0, le=CHUNK_SIZE)]
    seq: Number
    digest: Number

    @classmethod
    def to(cls, ino: int, seq: int, file_slice: Slice, index: int = 0) -> InlineReference:
        """Return the reference to an inline slice of a file."""
        digest = hashlib.sha256(file_slice.offset.to_bytes(8) + file_slice.data).digest()
        # A `Number` must fit into a signed 64-bit integer, so keep 63 bits of the hash.
        return cls(index, ino, file_slice.offset, file_slice.length, seq, int.from_bytes(digest[:8]) >> 1)


TreeItem = TreeInode | TreeLink | TreeXattr | TreeSlice
StoredItem = TreeItem | InlineReference
decode_items: Final = msgspec.msgpack.Decoder(list[TreeItem]).decode


class SnapshotTree(msgspec.Struct, array_like=True):
    """One directory tree of a snapshot.

    Attributes:
        name: The name of the quota directory, or empty for the files outside all quota directories.
        usage: The quota that a restored copy uses, and the limits that the quota directory had.
        inodes: The number of `TreeInode` items.
        object_bytes: The size of the objects that the tree refers to.
        partition, first_page, pages: Where the items are stored.
        claim: The PVC that the quota directory belonged to, as NAMESPACE/NAME, or empty.
    """

    name: bytes
    usage: QuotaUsage
    inodes: int = 0
    object_bytes: int = 0
    partition: int = 0
    first_page: int = 0
    pages: int = 0
    claim: str = ""


class Snapshot(msgspec.Struct, array_like=True):
    """A snapshot of a quota directory or of a whole file system.

    Attributes:
        id: A random number that identifies the snapshot's pages.
        source: The name that the quota directory had, or empty for the whole file system.
        time: When it was taken, in nanoseconds since the Unix epoch.
        partitions: The numbers of the partitions that store its pages.
        sessions: The maintenance sessions that are taking or reading it. It is kept while one of them lasts.
    """

    id: Number
    name: str
    source: bytes
    time: Time
    partitions: list[Uint32]
    trees: list[SnapshotTree] = []
    labels: dict[str, str] = {}
    sessions: list[Number] = []

    @property
    def size(self) -> int:
        """The bytes of quota that a restored copy uses."""
        return sum(tree.usage.bytes for tree in self.trees)

    @property
    def files(self) -> int:
        return sum(tree.usage.files for tree in self.trees)
