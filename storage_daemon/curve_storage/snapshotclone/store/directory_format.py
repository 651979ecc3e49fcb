"""The items that describe a directory tree in a backup, and their encoding. See docs/development/formats.md.

The backup of a directory has two streams of *pieces*, the units that backups store and share. Its metadata pieces list
the items: inodes, further names, extended attributes and extents. Its data pieces hold the bytes of all extents, in the
same order. No item refers to an inode number or an object, so a backup cannot name anything outside the directory that
it restores.

Instead, items refer to inodes by their *index*, which counts the inodes of the tree from 0 for the top directory.
"""

from array import array
from typing import Annotated, Any, Final

import msgspec

from curve_storage.errors import Corruption
from curve_storage.fs.metadata.ops.attributes import xattr_size
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    MAX_NAME_LENGTH,
    MAX_SYMLINK_LENGTH,
    MAX_XATTR_BYTES,
    MAX_XATTR_SIZE,
    OBJECT_SIZE,
    Number,
    QuotaUsage,
    Ranges,
    is_valid_preallocation,
    overlap,
)
from curve_storage.fs.protocol.snapshots import TreeInode, TreeLink, TreeXattr
from curve_storage.snapshotclone.store import format


class Extent(msgspec.Struct, array_like=True, tag=5):
    """A range of a file in a backup. Its content is the next `length` bytes of the backup's stream of file data."""

    index: Number
    offset: Number
    length: Annotated[int, msgspec.Meta(gt=0, le=OBJECT_SIZE)]


BackupItem = TreeInode | TreeLink | TreeXattr | Extent

# An item is stored as an array that begins with these fields. Only inodes and links have a parent.
_TAG_FIELD: Final = 0
_INDEX_FIELD: Final = 1
_PARENT_FIELD: Final = 2
_TAGS_WITH_PARENT: Final = (TreeInode.__struct_config__.tag, TreeLink.__struct_config__.tag)
_item_decoder: Final = msgspec.msgpack.Decoder(BackupItem)


class ItemEncoder:
    """Encodes the items of a backup, which it must be given in order.

    The index and the parent are stored as differences from those of the item before. A new file raises all later
    indexes by one, but leaves their differences unchanged, so the next backup can share the pieces that follow it.
    """

    def __init__(self) -> None:
        self._last_index = 0
        self._last_parent = 0

    def encode(self, item: BackupItem) -> bytes:
        fields = [item.__struct_config__.tag, *msgspec.structs.astuple(item)]
        fields[_INDEX_FIELD] = item.index - self._last_index
        self._last_index = item.index
        if isinstance(item, TreeInode | TreeLink):
            fields[_PARENT_FIELD] = item.parent - self._last_parent
            self._last_parent = item.parent
        return msgspec.msgpack.encode(fields)


class ItemDecoder:
    """Decodes the metadata pieces of a backup, which it must be given in order. It reverses `ItemEncoder`."""

    def __init__(self) -> None:
        self._last_index = 0
        self._last_parent = 0

    def decode(self, data: bytes) -> list[BackupItem]:
        """Return the items of the next piece. Raise Corruption if it is invalid."""
        try:
            return [self._decode_item(fields) for fields in format.decode(data, list[list[Any]])]
        # The fields may be missing or have any type until `_item_decoder` has checked them.
        except (msgspec.MsgspecError, LookupError, TypeError, OverflowError, RecursionError) as error:
            raise Corruption("a metadata piece has an invalid item") from error

    def _decode_item(self, fields: list[Any]) -> BackupItem:
        self._last_index += fields[_INDEX_FIELD]
        fields[_INDEX_FIELD] = self._last_index
        if fields[_TAG_FIELD] in _TAGS_WITH_PARENT:
            self._last_parent += fields[_PARENT_FIELD]
            fields[_PARENT_FIELD] = self._last_parent
        # A difference may be negative, so the types and ranges can be checked only now.
        item: BackupItem = _item_decoder.decode(msgspec.msgpack.encode(fields))
        return item


class TreeTotals:
    """Adds up what a backup's items really need, so that its description does not have to be trusted.

    It also checks their sizes and indexes. The metaserver checks names and file types when it applies them.

    The quota charges a file for its preallocated ranges and for its data outside them, but not for holes. For example,
    a file of 10 MiB with the first 4 MiB preallocated and an extent from 3 to 6 MiB is charged 4 + 2 MiB.

    Attributes:
        usage: The quota that the restored directory will use.
        data_bytes: The length of all extents.
    """

    def __init__(self) -> None:
        self.usage = QuotaUsage()
        self.data_bytes = 0
        # These two are arrays by the index of the inode, because a tree may have millions of files.
        self._uncharged_bytes = array("Q")
        """For each inode, the part of its size that does not count towards the quota yet."""
        self._xattr_bytes = array("I")
        self._last_preallocated: Ranges = ()
        """The preallocated ranges of the last inode, which precedes its extents directly."""

    @property
    def inodes(self) -> int:
        return len(self._uncharged_bytes)

    def add(self, item: BackupItem) -> None:
        """Count the next item. Raise Corruption if it is invalid."""
        if not self._is_valid(item):
            raise Corruption(f"an item of the type {type(item).__name__} for file {item.index} is invalid")
        match item:
            case TreeInode():
                self._add_inode(item)
            case TreeLink():
                self.usage.files += 1
            case TreeXattr():
                self._add_xattr(item)
            case Extent():
                self._add_extent(item)

    def _add_inode(self, inode: TreeInode) -> None:
        """Charge a file's preallocated ranges. The rest of its size is charged only where an extent has data."""
        preallocated_bytes = overlap(inode.preallocated)
        # Space can be preallocated beyond the end of a file.
        furthest_offset = max([inode.size, *(end for _, end in inode.preallocated)])
        self._uncharged_bytes.append(furthest_offset - preallocated_bytes)
        self._xattr_bytes.append(0)
        self._last_preallocated = inode.preallocated
        self.usage.bytes += preallocated_bytes
        self.usage.files += 1

    def _add_xattr(self, xattr: TreeXattr) -> None:
        size = xattr_size(xattr.name, xattr.value)
        self._xattr_bytes[xattr.index] += size
        self.usage.bytes += size

    def _add_extent(self, extent: Extent) -> None:
        """Charge the part of an extent that is not preallocated, but never more than its file's size in all."""
        is_of_last_inode = extent.index == self.inodes - 1
        preallocated = self._last_preallocated if is_of_last_inode else ()
        already_charged = overlap(preallocated, extent.offset, extent.offset + extent.length)
        charged = min(extent.length - already_charged, self._uncharged_bytes[extent.index])
        self._uncharged_bytes[extent.index] -= charged
        self.usage.bytes += charged
        self.data_bytes += extent.length

    def _is_valid(self, item: BackupItem) -> bool:
        if isinstance(item, TreeInode):
            return (
                item.index == self.inodes
                and self._is_valid_entry(item)
                and len(item.target) <= MAX_SYMLINK_LENGTH
                and is_valid_preallocation(item.preallocated)
            )
        # Every other item belongs to an inode that has come before it.
        if item.index >= self.inodes:
            return False
        match item:
            case TreeLink():
                return self._is_valid_entry(item)
            case TreeXattr():
                return self._is_valid_xattr(item)
            case Extent():
                # It becomes one slice, which cannot cross the end of a chunk.
                return item.offset % CHUNK_SIZE + item.length <= CHUNK_SIZE

    def _is_valid_entry(self, item: TreeInode | TreeLink) -> bool:
        """Return whether an item's name fits, and its parent has come before it. The top directory is its own."""
        has_known_parent = item.parent == 0 or item.parent < self.inodes
        return has_known_parent and len(item.name) <= MAX_NAME_LENGTH

    def _is_valid_xattr(self, xattr: TreeXattr) -> bool:
        total = self._xattr_bytes[xattr.index] + xattr_size(xattr.name, xattr.value)
        return len(xattr.name) <= MAX_NAME_LENGTH and len(xattr.value) <= MAX_XATTR_SIZE and total <= MAX_XATTR_BYTES
