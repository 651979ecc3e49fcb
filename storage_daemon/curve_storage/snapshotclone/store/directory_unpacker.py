"""Turn the items and data of a directory's backup into what a restore sends to the metaservers, without I/O.

An *item* is an inode, a further name, an extended attribute or an *extent*, which is a range of a file in the backup. A
*slice* is such a range as the file system stores it: either *inline*, with its data in the metadata, or as an object.
"""

from typing import Final

import msgspec

from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import INLINE_LIMIT, OBJECT_SIZE, Slice, SliceObjects
from curve_storage.fs.protocol.snapshots import TreeItem, TreeSlice
from curve_storage.fs.snapshots.tree_reader import BYTES_PER_PAGE, ITEMS_PER_PAGE
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent

_DATA_BYTES_PER_PAGE: Final = 4 * OBJECT_SIZE
"""Limits the file data that a page keeps in memory."""


class PageBuilder:
    """Collects a backup's items in pages that each fit into one command of a restore. Extents become slices.

    These are pages of tree items as in `fs.snapshots`, and unrelated to the pages of pieces in `format`.

    Attributes:
        items: The current page.
        objects: The data of its slices that are not inline, by `SliceObjects.number`.
    """

    def __init__(self) -> None:
        # The inline data is counted for each file, and a file can continue on the next page.
        self._file_index = 0
        self._file_inline_bytes = 0
        self.start_page()

    def start_page(self) -> None:
        self.items: list[TreeItem] = []
        self.objects: list[bytes] = []
        self._item_bytes = 0
        self._data_bytes = 0

    @property
    def is_full(self) -> bool:
        return (
            len(self.items) >= ITEMS_PER_PAGE
            or self._item_bytes >= BYTES_PER_PAGE
            or self._data_bytes >= _DATA_BYTES_PER_PAGE
        )

    def add(self, item: BackupItem, data: bytes) -> None:
        """Add an item to the current page. `data` is the content of an extent, and empty for any other item."""
        tree_item = self._make_slice(item, data) if isinstance(item, Extent) else item
        self.items.append(tree_item)
        self._item_bytes += len(msgspec.msgpack.encode(tree_item))
        self._data_bytes += len(data)

    def _make_slice(self, extent: Extent, data: bytes) -> TreeSlice:
        """Return the slice for an extent. Its data is either inline, or is added to `objects`."""
        if self._reserve_inline(extent):
            file_slice = Slice(extent.offset, extent.length, data=data)
        else:
            # The object has no real name yet. The restore gets its data from `objects` by this number, and uploads it.
            objects = SliceObjects(0, len(self.objects), encode_checksums(data))
            file_slice = Slice(extent.offset, extent.length, objects)
            self.objects.append(data)
        # A backup has no inode numbers. The restore finds the file by its index.
        return TreeSlice(index=extent.index, ino=0, file_slice=file_slice)

    def _reserve_inline(self, extent: Extent) -> bool:
        """Return whether to store an extent inline, and count it if so. No file gets more than INLINE_LIMIT bytes."""
        # Only a later file starts a new count. A forged backup could otherwise alternate between two files.
        if extent.index > self._file_index:
            self._file_index = extent.index
            self._file_inline_bytes = 0
        is_near_start = extent.offset + extent.length <= INLINE_LIMIT
        has_room = self._file_inline_bytes + extent.length <= INLINE_LIMIT
        if not (is_near_start and has_room):
            return False
        self._file_inline_bytes += extent.length
        return True
