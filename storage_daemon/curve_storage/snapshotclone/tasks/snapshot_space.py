"""Find out whether a snapshot takes space that applications need.

A snapshot keeps the data that applications overwrite or delete, so it grows for as long as it exists. The service
deletes its own snapshots, which are those of backups, copies and replications, before they can block writes. This
module has the thresholds and measurements for that: first for volumes, and then for quota directories.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import NotFound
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
    if is_store_full:
        return _is_written(directory) or _has_data_only_in_snapshots(directory)
    # `refused` means that the metaservers already refuse the directory's writes.
    return _is_written(directory) and (directory.refused or 0 < quota < _count_charged_bytes(directory))


def _count_shared_bytes(directory: DirectorySpace) -> int:
    """Return the bytes that the directory's files share with its snapshots and clones, or borrow from its source."""
    return directory.usage.shared + directory.usage.borrowed


def _is_written(directory: DirectorySpace) -> bool:
    """Return whether the directory has data that was written since its snapshot, which that of an idle one has not."""
    usage = directory.usage
    # The files refer to bytes that are readable, overwritten, in the trash, or deleted but not yet collected.
    referenced = usage.live + usage.hidden + usage.trash + usage.unlinked
    return referenced > _count_shared_bytes(directory)


def _has_data_only_in_snapshots(directory: DirectorySpace) -> bool:
    # `held_bytes` is the space that only snapshots take, including their own metadata.
    return bool(directory.usage.held_bytes > directory.usage.snapshot_metadata)


def _count_charged_bytes(directory: DirectorySpace) -> int:
    """Predict the bytes that the metaservers will compare with the quota once the store is nearly full.

    For example, a directory has 8 GiB of files and a snapshot. An application overwrites 3 GiB. The snapshot keeps the
    old data, so the directory is charged 11 GiB, which exceeds a quota of 10 GiB.
    """
    usage = directory.usage
    # What a clone borrows is charged to its source.
    readable = usage.live - usage.borrowed
    only_in_snapshots = usage.held
    # Overwritten data and trash could be freed, except for the part that snapshots share.
    kept_by_snapshots = min(usage.hidden + usage.trash, _count_shared_bytes(directory))
    return readable + only_in_snapshots + kept_by_snapshots
