"""Decide how much a mount may write to a quota directory before it asks again: its *write budget*.

A quota counts only the data that applications can read. Overwritten and deleted data also occupies the object store,
until the maintenance worker has freed it. This *backlog* must not fill the store, so each quota directory has an
*allowance* for it, and its writes wait when that is used up. The allowance is a quarter of the store's *room*, which is
the free space plus the bytes by which the store can still grow. It shrinks as the store fills, so any number of
directories together leave space for the others.

Deleted files are freed only after every mount has reported which of them it still has open. So that a mount that is out
of contact does not stop writes at once, only their *excess* counts as backlog: the bytes beyond the directory's quota,
or beyond the store's room if that is less.

For example, 40 GiB of room give an allowance of 10 GiB. A directory with a quota of 20 GiB, 23 GiB of deleted files and
4 GiB of overwritten data has a backlog of 3 + 4 GiB, and may write another 3 GiB.

The budget also limits *inline* data, which is stored on the metaservers instead of in the store. Small files stay
inline. Small writes to larger files are inline only temporarily, until the worker moves them to the store.
"""

import errno
from typing import Final

from curve_storage.fs.metadata.ops import (
    reclaimable,
    store_space,
)
from curve_storage.fs.metadata.ops.snapshot_overuse import OveruseCheck, Restriction
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    DELETED_BYTES_ALLOWANCE,
    MAX_INT64,
    SpaceUsage,
)
from curve_storage.fs.protocol.requests.space import (
    WriteBudgetReply,
)
from curve_storage.units import GiB, MiB

MAX_INLINE_BYTES: Final = 256 * MiB
"""The limit for temporarily inline data in one partition. Beyond it, every write is stored as an object."""
MAX_DIRECTORY_INLINE_BYTES: Final = 64 * MiB
"""The same limit for one quota directory."""
MIN_SMALL_FILE_BYTES: Final = GiB
"""The bytes of small files that a quota directory may keep on the metaservers, however small its quota is.

See `small_file_limit`. Further small files are stored as objects.
"""
_QUOTA_PER_SMALL_FILE_BYTE: Final = 16
_MAX_EXCESS_DELETED: Final = DELETED_BYTES_ALLOWANCE * 3 // 4
"""Writes wait at this excess of deleted files, however large the store is. At DELETED_BYTES_ALLOWANCE they fail."""
_UNKNOWN_STORE_ALLOWANCE: Final = 16 * GiB
"""In a store of unknown size, a directory may have this many overwritten bytes more than its files contain."""
_MIN_ALLOWANCE: Final = MiB
_MAX_BUDGET: Final = 512 * MiB
"""The most bytes that a mount may write on the strength of one reply of `write_budget`."""
_MAX_INLINE_BUDGET: Final = MiB


class Backlog:
    """The data of one quota directory that waits to be freed, compared with the directory's allowance.

    Args:
        ino, usage: The directory's inode number and space usage.
        free, room: The store's free bytes and its room, or None if they are unknown.
    """

    def __init__(
        self, partition: Partition, ino: int, usage: SpaceUsage, *, free: int | None, room: int | None
    ) -> None:
        self._usage = usage
        self._free = free
        self._room = room
        self.excess_deleted = 0
        # `unlinked` is the data of the deleted files.
        if usage.unlinked:
            tolerated = min(_quota_of(partition, ino) or MAX_INT64, MAX_INT64 if room is None else room)
            self.excess_deleted = max(0, usage.unlinked - tolerated)

    @property
    def writable_bytes(self) -> int:
        """The bytes that the directory has left of its allowance. Negative if it has exceeded that."""
        left_of_allowance = self._allowance(self._room) - self._counted_bytes()
        left_for_deleted_files = _MAX_EXCESS_DELETED - self.excess_deleted
        return min(left_of_allowance, left_for_deleted_files)

    def _counted_bytes(self) -> int:
        """Return the size of the backlog: what the worker can free now, but of the deleted files only their excess."""
        # Freeing overwritten data needs space for a new object, so that data is left out while the store has none.
        freeable_now = reclaimable.reclaimable_now(self._usage, self._free)
        return freeable_now - self._usage.unlinked + self.excess_deleted

    @property
    def is_throttled(self) -> bool:
        """Whether the directory's writes must wait for the worker."""
        return self.writable_bytes <= 0

    def is_urgent(self, *, store_is_full: bool) -> bool:
        """Return whether the worker must free the backlog without its usual delays, so that writes need not wait."""
        if self.is_throttled or self.excess_deleted > _MAX_EXCESS_DELETED // 2:
            return True
        # This counts on the free bytes and not on the room, because a store never shrinks, and so should not grow for
        # the sake of garbage.
        tolerated = 0 if store_is_full else self._allowance(self._free) // 2
        freeable_eventually = reclaimable.reclaimable_bytes(self._usage)
        return freeable_eventually > tolerated

    def _allowance(self, available: int | None) -> int:
        """Return the allowance if this many bytes are available in the store."""
        if available is None:
            # `live` is the data that applications can read, and `trash` that of the files which can be restored.
            return self._usage.live + self._usage.trash + _UNKNOWN_STORE_ALLOWANCE
        return max(_MIN_ALLOWANCE, available // 4)


def write_budget(partition: Partition, quota_dir: int) -> WriteBudgetReply:
    """Return how much a mount may write to a quota directory before it asks again.

    While the store is nearly full, a directory that exceeds its quota because of snapshots has a *restriction*:

    - REFUSED, if the store will stay nearly full even after the worker has freed all it can. The reply is ENOSPC.
    - THROTTLED otherwise. Its writes must leave some room for other directories, and wait for the worker to free more.
    """
    usage = partition.space(quota_dir)
    free = store_space.free_bytes(partition)
    room = store_space.room(partition)
    writable = Backlog(partition, quota_dir, usage, free=free, room=room).writable_bytes
    small_files = usage.small < small_file_limit(_quota_of(partition, quota_dir))
    restriction = OveruseCheck(partition, room).restriction_of(quota_dir, usage)
    if restriction is Restriction.REFUSED:
        return WriteBudgetReply(errno.ENOSPC, small_files=small_files)
    if restriction is Restriction.THROTTLED and room is not None:
        # The worker frees space until the store has its `reserve` of room. This directory may use only half of that.
        writable = min(writable, room - store_space.load(partition).reserve // 2)
    return WriteBudgetReply(
        bytes=max(0, min(writable, _MAX_BUDGET)),
        inline_bytes=_inline_budget(partition, usage, free),
        reclaimable=reclaimable.reclaimable_bytes(usage),
        small_files=small_files,
    )


def _inline_budget(partition: Partition, usage: SpaceUsage, free: int | None) -> int:
    """Return the bytes of temporarily inline data that a mount may add to the quota directory with this usage."""
    # The data moves to the store later, so the store must have space for it too.
    partition_limit = MAX_INLINE_BYTES if free is None else min(MAX_INLINE_BYTES, free)
    remaining = min(MAX_DIRECTORY_INLINE_BYTES - usage.inline, partition_limit - partition.space().inline)
    # Budgets are not recorded, so each mount gets only a small part of what remains.
    return max(0, min(remaining // 16, _MAX_INLINE_BUDGET))


def waits_for_deleted_files(partition: Partition, quota_dir: int) -> bool:
    """Return whether writes to a quota directory may be waiting for the space of its deleted files to be freed.

    That is so if the store has just refused an object, or if deleted files use up the directory's allowance.
    """
    if store_space.has_just_refused(partition):
        return True
    free = store_space.free_bytes(partition)
    backlog = Backlog(partition, quota_dir, partition.space(quota_dir), free=free, room=store_space.room(partition))
    return backlog.excess_deleted > 0 and backlog.is_throttled


def small_file_limit(quota: int) -> int:
    """Return how many bytes of small files a directory with this quota may store inline on the metaservers.

    A `quota` of 0 means that the directory has no quota.
    """
    return max(MIN_SMALL_FILE_BYTES, (quota or MAX_INT64) // _QUOTA_PER_SMALL_FILE_BYTE)


def _quota_of(partition: Partition, ino: int) -> int:
    quota_dir = partition.get_quota_dir(ino)
    return 0 if quota_dir is None else quota_dir.usage.max_bytes
