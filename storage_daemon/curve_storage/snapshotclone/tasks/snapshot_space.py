"""Find out whether a snapshot takes space that applications need.

A snapshot keeps the data that applications overwrite or delete, so it grows for as long as it exists. The service
deletes its own snapshots, which are those of backups, copies and replications, before they can block writes. This
module has the thresholds and measurements for that: first for volumes, and then for quota directories.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import NotFound
from curve_storage.fs.protocol.model import SpaceUsage
from curve_storage.fs.protocol.requests.space import DirectorySpace
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.steps.context import TermContext

NEARLY_FULL_DISK = 0.9
"""The used fraction of a disk above which work that is stuck must free its snapshot."""
_WATCHED_DISK = 0.8
"""The MDS reports no volume as at risk of having its writes blocked while all disks are emptier than this."""
NEARLY_FULL_STORE = 0.85
"""The same as NEARLY_FULL_DISK, for a file system's object store."""
WATCHED_STORE = 0.83
"""The used fraction of an object store above which the space of its directories is examined.

From NEARLY_FULL_STORE on, the metaservers refuse the writes of a directory that exceeds its quota together with its
snapshots. This lower value leaves time to free the snapshot before that.
"""
FULL = 0.98
"""The used fraction above which even work that makes progress must free its snapshot."""


@dataclass(frozen=True)
class ShortDisk:
    """The fullest disk that stores part of a volume, when that disk is short of space.

    `used` is a fraction. `is_volume_at_risk` means that the MDS will soon block the volume's writes.
    """

    id: int
    used: float
    is_volume_at_risk: bool


async def find_short_disks(context: TermContext, volumes: Sequence[int]) -> dict[int, ShortDisk]:
    """Return the fullest disk of each of these volumes that has a disk with little free space."""
    if not volumes:
        return {}
    listed = (await context.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())).chunkservers
    disks = [each for each in listed if _used_fraction(each) > _WATCHED_DISK]
    if not disks:
        return {}
    placement = await context.mds.topology.GetPlacement(mds_pb2.Empty())
    # A replica set stands for all copysets with the same members. Both a disk and a volume are described by a bitmap
    # of the sets that they are part of or use, so a disk stores part of a volume if the two bitmaps overlap.
    sets_of_disk = defaultdict[int, int](int)
    async for position, replica_set in cooperatively(enumerate(placement.replica_sets)):
        for member in replica_set.members:
            sets_of_disk[member] |= 1 << position
    at_risk = set(placement.volumes_at_risk)
    found = {}
    disks.sort(key=_used_fraction, reverse=True)
    async for volume in cooperatively(volumes):
        sets_of_volume = int.from_bytes(placement.volumes.get(volume, b""), "little")
        if (disk := next((each for each in disks if sets_of_disk[each.id] & sets_of_volume), None)) is not None:
            found[volume] = ShortDisk(disk.id, _used_fraction(disk), volume in at_risk)
    return found


async def takes_space(context: TermContext, volume_id: int, *, is_full: bool) -> bool:
    """Return whether a snapshot of a volume can be in the way of writes.

    It can if the volume is open, because it then grows. On a full disk (`is_full`), it also can if the volume's
    snapshots already hold space of their own. Otherwise, deleting it would gain nothing.
    """
    try:
        volume = await context.get_volume(mds_pb2.VolumeRef(id=volume_id))
    except NotFound:
        return False
    return bool(volume.open_sessions or (is_full and volume.space.held))


def _used_fraction(disk: mds_pb2.ChunkServer) -> float:
    if disk.online != mds_pb2.ONLINE_STATE_ONLINE or not disk.capacity:
        return 0.0
    return 1.0 if disk.disk == mds_pb2.DISK_STATE_FULL else disk.used / disk.capacity


def blocks_directory(directory: DirectorySpace, *, quota: int, is_store_full: bool) -> bool:
    """Return whether a snapshot can cost a quota directory its writes. `quota` is in bytes, or 0 if it has none."""
    usage = directory.usage
    if is_store_full:
        return _is_written(usage) or _has_data_only_in_snapshots(usage)
    # The snapshot of an idle directory does not grow, and there are no writes to block.
    if not _is_written(usage):
        return False
    # `refused` means that the metaservers already refuse the directory's writes.
    return directory.refused or 0 < quota < _count_charged_bytes(usage)


# A directory's counters divide the data of its files in two independent ways: by its use (columns), and by who else
# refers to it (rows). Only the totals of the columns and of the two lower rows are known.
#
#                                  Readable   Overwritten   In the trash   Deleted     Total
#   Nobody else                       .            .              .           .
#   Its snapshots or clones           .            .              .           .        shared
#   The source of this clone          .            .              .           .        borrowed
#   Total                           live        hidden          trash      unlinked
#
# `held` lies outside the table. It is the data that snapshots refer to, and the files no longer do.


def _count_common_bytes(usage: SpaceUsage) -> int:
    """Return the bytes of the files that something else refers to as well, which are the two lower rows."""
    return usage.shared + usage.borrowed


def _is_written(usage: SpaceUsage) -> bool:
    """Return whether the top row has any data. A snapshot shares everything, so such data was written after it."""
    all_rows = usage.live + usage.hidden + usage.trash + usage.unlinked
    return all_rows > _count_common_bytes(usage)


def _has_data_only_in_snapshots(usage: SpaceUsage) -> bool:
    # Despite its name, `held_bytes` is more than `held`. It is the whole cost of the snapshots: `held`, an estimate of
    # the shared data that is no longer readable, and the snapshots' own metadata.
    data_bytes = usage.held_bytes - usage.snapshot_metadata
    return data_bytes > 0


def _count_charged_bytes(usage: SpaceUsage) -> int:
    """Predict the bytes that the metaservers will compare with the quota once the store is nearly full.

    For example, a directory has 8 GiB of files and a snapshot, and an application overwrites 3 GiB. Then `live` is 8,
    `hidden` 3 and `shared` 8. The charge is 8 + min(3, 8) = 11 GiB. When compaction has moved the old data from
    `hidden` to `held`, the charge is still 8 + 3 GiB.
    """
    # What a clone borrows is charged to its source.
    readable = usage.live - usage.borrowed
    # Overwritten data and trash could be freed, except where those columns cross the lower rows. The size of that
    # overlap is unknown, but is at most the smaller of the two totals.
    cannot_be_freed = min(usage.hidden + usage.trash, _count_common_bytes(usage))
    return readable + cannot_be_freed + usage.held
