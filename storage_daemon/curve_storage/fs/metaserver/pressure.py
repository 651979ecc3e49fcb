"""Keep the quota directories with the most metadata from filling a metaserver, which would stop all the others.

The leader of a copyset applies these rules before it proposes a command. Its followers report how full their disks are
in the *notice*, a number that each of their Raft frames carries.

*Pressure* is 0 until a disk is nearly full, and rises to 100 as the rest is used. A disk *lacks headroom* if it is the
node's boot disk, and more metadata would bring the kubelet close to evicting pods.

Under pressure, a request is refused if it would make a quota directory grow (`find_exceeding`) that is already above
`directory_limit`, unless that directory is the only one (`has_neighbours`). Writes to its existing files are refused
only if it `is_fragmented`. While a disk is full or lacks headroom, `when_full` applies to all directories instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from curve_storage.errors import CurveError, Internal
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops.trash_shares import metaserver_bytes
from curve_storage.fs.metadata.partition import KeyReader, Partition, decode_quota_dir
from curve_storage.fs.metaserver.inventory import iter_prefixes
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.protocol.model import QuotaDirectory
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import CreateInode, Link
from curve_storage.fs.protocol.requests.leases import AcquireLease, WatchLease
from curve_storage.fs.protocol.requests.partitions import FormatPartition, ImportPage
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory
from curve_storage.fs.protocol.requests.read_leases import AcquireReadLease
from curve_storage.fs.protocol.requests.referrals import AddReferral
from curve_storage.fs.protocol.requests.restores import AddRestoredItems
from curve_storage.fs.protocol.requests.snapshots import AddSnapshotPage, BeginSnapshot
from curve_storage.fs.protocol.requests.space import GetWriteBudget
from curve_storage.fs.protocol.requests.traits import WhenFull

GrowingRequest = Command | GetWriteBudget | WatchLease
"""The requests that can add metadata, or that permit a mount to do so."""

LACKS_HEADROOM: Final = 1
"""The notice of a disk that lacks headroom. All other notices are even. See `notice_of`."""
_MAX_EXAMINED: Final = 64
"""`has_neighbours` is true if a partition has this many quota directories, even if they are in the trash."""


def notice_of(store: MetaStore) -> int:
    """Return the number with which a metaserver tells the others, in its Raft messages, how full its disk is.

    A follower cannot refuse a log entry, so the leader must keep it from filling a boot disk, which the node needs too.
    Any other follower just pauses when no space at all is left, and the rest of the copyset continues without it.

        Disk                                            Notice           Effect on the leader
        A boot disk that lacks headroom                 LACKS_HEADROOM   It acts as if its own disk were full.
        A boot disk that is not full                    2 * pressure     It limits the largest quota directories.
        A boot disk that is full, but has headroom      0                None, as for a disk of its own.
        A disk of the metaserver's own                  0                None.

    `store.full` does not mean that no space is left: it is already set when the free space falls below the reserve.
    """
    if store.lacks_headroom:
        return LACKS_HEADROOM
    return store.pressure << 1 if store.is_node_disk and not store.full else 0


def highest(store: MetaStore, notices: Iterable[int]) -> int:
    """Return how close to full the fullest disk is, from 0 to 100, among this one and those of other metaservers.

    `notices` are the numbers that the others have reported (see `notice_of`), and the scale is `MetaStore.pressure`.
    """
    return max([store.pressure, *(each >> 1 for each in notices)])


def directory_limit(used: int, pressure: int) -> int:
    """Return the bytes beyond which a quota directory may not grow on a nearly full metaserver that stores `used`.

    The limit falls from half of the stored bytes to nothing, so the largest directories are stopped first, and any
    number of them together leave space for the smaller ones.

    For example, if the metaserver stores 100 GiB, the limit is 45 GiB at a pressure of 10, and 10 GiB at 80.
    """
    return used * (100 - pressure) // 200


def when_full(command: Command) -> WhenFull:
    """Return what happens to a command while a disk is full: it runs, waits, fails or is declined."""
    # SetXattr without a value removes the attribute, which frees space.
    is_removal = isinstance(command, SetXattr) and command.value is None
    return WhenFull.RUN if is_removal else command.traits.when_full


def find_exceeding(partition: Partition, request: GrowingRequest, limit: int) -> QuotaDirectory | None:
    """Return the quota directory to which a request would add metadata, if it already exceeds `limit` bytes."""
    quota_dir = partition.get_quota_dir(_growing_directory(partition, request))
    if quota_dir is None:
        return None
    size = metaserver_bytes(partition, quota_dir) + partition.space(quota_dir.ino).snapshot_metadata
    return quota_dir if size > limit else None


def is_fragmented(partition: Partition, quota_dir: int, limit: int) -> bool:
    """Return whether the metadata that locates a quota directory's written data takes more than `limit` bytes.

    Each write adds a slice record, so many small writes can fill a metaserver without creating any file. The counter
    `slice_records` is the size of those records in bytes.
    """
    return partition.space(quota_dir).slice_records > limit


def has_neighbours(stores: Iterable[KeyReader], filesystem: int, quota_dir: int) -> bool:
    """Return whether the replicas of a metaserver have any existing quota directory other than this one.

    A replica that cannot be read, for example because it is being replaced, is assumed to have one.

    The limit exists to protect other directories, so one that has the metaserver to itself is not limited.
    """
    try:
        return _find_neighbour(stores, filesystem, quota_dir)
    except CurveError:
        return True


def _find_neighbour(stores: Iterable[KeyReader], filesystem: int, quota_dir: int) -> bool:
    """Return whether the stores have any other quota directory in use, or too many to examine."""
    for store in stores:
        for prefix in iter_prefixes(store):
            found = store.scan(prefix + keys.QUOTA_DIR, prefix + keys.prefix_end(keys.QUOTA_DIR), _MAX_EXAMINED)
            # A partition's key prefix begins with the ID of its file system. In another one, the same inode number is a
            # different directory, and 0 matches none.
            own = quota_dir if int.from_bytes(prefix[:4]) == filesystem else 0
            directories = (decode_quota_dir(value) for _, value in found)
            if len(found) == _MAX_EXAMINED or any(each.is_attached and each.ino != own for each in directories):
                return True
    return False


def _growing_directory(partition: Partition, request: GrowingRequest) -> int:
    """Return the inode number of the quota directory to which a request adds metadata, or 0 if there is none."""
    if isinstance(request, BaseCommand) and when_full(request) is WhenFull.RUN:
        return 0
    match request:
        # A mount asks for a write budget, the amount that it may write, before it adds data to files.
        case GetWriteBudget() | AddSnapshotPage():
            return request.quota_dir
        # This is the poll of a mount with a write lease, under which it can add files without asking.
        case WatchLease():
            lease = partition.state.leases.get(request.lease)
            return 0 if lease is None else lease.quota_dir
        case CreateInode() | Link():
            inode = partition.peek(request.parent)
        case SetXattr() | AcquireLease() | AddRestoredItems():
            inode = partition.peek(request.ino)
        case FormatPartition() | ImportPage() | CreateQuotaDirectory() | AddReferral():
            # Their quota directories do not exist yet.
            return 0
        case BeginSnapshot() | AcquireReadLease():
            # Their records belong to the partition.
            return 0
        case _:
            raise Internal(f"it is not known which quota directory grows by the command {type(request).__name__}")
    return 0 if inode is None else inode.quota_dir
