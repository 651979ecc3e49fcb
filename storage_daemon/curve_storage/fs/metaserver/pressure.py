"""Keep the quota directories with the most metadata from filling a metaserver, which would stop all the others.

A disk's *pressure* is 0 until it is nearly full, and rises to 100 as the rest is used. Under pressure, each quota
directory has a limit on the bytes that it takes on the metaserver (`directory_limit`). A directory above that limit:

- cannot get new files, attributes or snapshots (`find_exceeding`),
- can still write to its existing files, unless the records of those writes alone exceed the limit (`is_fragmented`),
- is exempt if it is the only one on the metaserver (`has_neighbours`).

The leader of a copyset applies these rules before it proposes a command.
"""

from collections.abc import Iterable
from typing import Final

from curve_storage.errors import CurveError, Internal
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops.trash_shares import metaserver_bytes
from curve_storage.fs.metadata.partition import KeyReader, Partition, decode_quota_dir
from curve_storage.fs.metaserver.inventory import iter_prefixes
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

_MAX_EXAMINED: Final = 64
"""The most quota directories of a partition that `has_neighbours` reads. With that many, it assumes a neighbour."""


def directory_limit(used: int, pressure: int) -> int:
    """Return the bytes beyond which a quota directory may not grow on a nearly full metaserver that stores `used`.

    The limit falls from half of the stored bytes to nothing, so the largest directories are stopped first, and any
    number of them together leave space for the smaller ones.

    For example, if the metaserver stores 100 GiB, the limit is 45 GiB at a pressure of 10, and 10 GiB at 80.
    """
    return used * (100 - pressure) // 200


def when_full(command: Command) -> WhenFull:
    """Return what happens to a command while a disk is full: it runs, waits, fails or (a lease) is not granted."""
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

    Each write adds a slice, so many small writes can fill a metaserver without creating any file.
    """
    bytes_in_slice_records = partition.space(quota_dir).slice_records
    return bytes_in_slice_records > limit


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
            if len(found) == _MAX_EXAMINED:
                return True
            # A partition's key prefix begins with the ID of its file system.
            in_other_filesystem = int.from_bytes(prefix[:4]) != filesystem
            directories = (decode_quota_dir(value) for _, value in found)
            # A directory is not attached while it is in the trash or is being restored.
            if any(each.is_attached and (in_other_filesystem or each.ino != quota_dir) for each in directories):
                return True
    return False


def _growing_directory(partition: Partition, request: GrowingRequest) -> int:
    """Return the inode number of the quota directory to which a request adds metadata, or 0 if there is none."""
    # The commands that run even on a full disk are not restricted.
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
