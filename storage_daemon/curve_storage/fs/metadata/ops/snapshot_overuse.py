"""Keep a quota directory that exceeds its quota because of its snapshots out of the last 15% of the object store.

A quota counts only the data that applications can read. Snapshots keep overwritten and deleted data in addition, and
no space is set aside for that. In a nearly full store, such a directory would take the space that the quotas of the
others have promised to them.

For example, a directory has a quota of 10 GiB, 8 GiB of files, and snapshots that keep another 5 GiB. It occupies
13 GiB, so its writes are restricted while the store is nearly full. They fail if the store will stay so. If the
maintenance worker can free enough, they at most have to wait for that.

The store's *room* is its free space plus the bytes by which it can still grow.

Each byte of a directory's files is in one counter of `SpaceUsage`: `live` (readable), `hidden` (overwritten), `trash`
or `unlinked`. `shared` and `borrowed` overlap those four: they mark data that others refer to, and data that another
directory owns. `held` is separate: it has left the files, and snapshots keep it.
"""

from enum import Enum, auto
from functools import cached_property

from curve_storage.fs.metadata.ops import (
    reclaimable,
    store_space,
    successors,
)
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    SpaceUsage,
)


class Restriction(Enum):
    """How the writes of a quota directory are restricted because of its snapshots."""

    NONE = auto()
    THROTTLED = auto()
    """They must leave some room in the store, and otherwise wait until the worker has freed more."""
    REFUSED = auto()
    """They fail with ENOSPC."""


class OveruseCheck:
    """Finds the restrictions of a partition's quota directories during one request. `room` is None if unknown."""

    def __init__(self, partition: Partition, room: int | None) -> None:
        self._partition = partition
        self._room = room
        self._nearly_full_below = store_space.load(partition).room_when_nearly_full

    def restriction_of(self, ino: int, usage: SpaceUsage) -> Restriction:
        """Return the restriction of the quota directory with this inode number and space usage."""
        if self._room is None or self._room >= self._nearly_full_below or not self._exceeds_quota(ino, usage):
            return Restriction.NONE
        # Collecting a deleted file (`unlinked`) frees nothing if a snapshot refers to its data (`shared`). The overlap
        # of the two is not recorded, so assume the largest possible one.
        kept_by_snapshots = min(usage.unlinked, usage.shared)
        future_room = self._room + self._freeable_bytes - kept_by_snapshots
        return Restriction.REFUSED if future_room < self._nearly_full_below else Restriction.THROTTLED

    @cached_property
    def _freeable_bytes(self) -> int:
        """The most that the worker can free. Adding this up reads every quota directory."""
        return reclaimable.recoverable_bytes(self._partition) + reclaimable.bytes_in_deleted_quota_dirs(self._partition)

    def _exceeds_quota(self, ino: int, usage: SpaceUsage) -> bool:
        """Return whether a quota directory has snapshots, and occupies more than its quota with them."""
        if (quota_dir := self._partition.get_quota_dir(ino)) is None:
            return False
        # A clone of a deleted directory also answers for what the snapshots of that directory keep.
        inherited = successors.inherited_bytes(self._partition, quota_dir)
        # Data that is shared only with clones needs no limit, because it fits into the quotas of those.
        has_snapshots = usage.snapshot_metadata > 0 or inherited > 0
        if not has_snapshots:
            return False
        # A clone's `borrowed` data is stored for its source.
        own_files = usage.live - usage.borrowed
        only_in_snapshots = usage.held + inherited
        # Overwritten data (`hidden`) and trash cannot be freed if they lie in slices that others refer to. Deleted
        # files are left out: the worker collects them soon, and what snapshots keep of them then counts as `held`.
        unfreeable = min(usage.hidden + usage.trash, usage.shared + usage.borrowed)
        return 0 < quota_dir.usage.max_bytes < own_files + only_in_snapshots + unfreeable
