"""Keep the slices that files remove while a snapshot of them is being taken.

A *slice* is the record of one written range of a file. A snapshot keeps a slice's data with a reference, called a
*hold* (see `sharing`). Taking the snapshot, its *capture*, pauses the writers only to fix its point in time, and then
adds the holds page by page. A file may therefore remove a slice that the snapshot needs but does not hold yet.

Such a slice gets a temporary hold until the capture ends, unless it is known to be newer than the snapshot. A *marker*
records which of the two applies. Its key is CAPTURED, the snapshot's ID and the slice's key in `sharing`.
"""

from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import sharing
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import Inode, Slice

_HELD: Final = b""
"""The value of the marker of a slice that has a temporary hold."""
NOT_HELD: Final = b"\1"
"""The value of the marker of a slice that is newer than the snapshot."""


def mark_newer(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> None:
    """Record that a file's new slice does not belong to the captures whose point in time has passed.

    Otherwise a writer that overwrites its files would fill the store while a large snapshot is being taken.
    """
    for snapshot_id, capture in partition.state.captures.items():
        # Only after the writers have been resumed is a new slice certain to be later than the point in time.
        if capture.is_resumed and capture.covers(inode.quota_dir):
            marker = _prefix(snapshot_id) + sharing.key_of_slice(inode.ino, seq, file_slice)
            # An existing marker may stand for a temporary hold, which the end of the capture must still drop.
            if partition.get(marker) is None:
                partition.put(marker, NOT_HELD)


def hold_before_removal(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> None:
    """Add a temporary hold on a slice that its file is about to remove, for each capture that may need it."""
    shared_key = sharing.key_of_slice(inode.ino, seq, file_slice)
    for snapshot_id, capture in partition.state.captures.items():
        marker = _prefix(snapshot_id) + shared_key
        if capture.covers(inode.quota_dir) and partition.get(marker) is None:
            partition.put(marker, _HELD)
            sharing.hold(partition, inode.quota_dir, shared_key, file_slice)


def release(partition: Partition, snapshot_id: int, limit: int) -> bool:
    """Remove up to `limit` markers of an ended capture with their holds. Return False if there were none."""
    prefix = _prefix(snapshot_id)
    found = partition.scan_prefix(prefix, limit)
    for marker, value in found:
        if value != NOT_HELD:
            sharing.release(partition, marker.removeprefix(prefix))
        partition.delete(marker)
    return bool(found)


def _prefix(snapshot_id: int) -> bytes:
    return keys.key(keys.CAPTURED, snapshot_id)
