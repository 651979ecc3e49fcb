"""Tell the leader of a copyset how full the disks of its members are.

A follower cannot refuse a log entry, so the leader must refuse commands on its behalf. That matters only for a follower
on its node's boot disk, which the node needs too. One with a disk of its own just pauses when no space is left, and the
rest of the copyset continues without it.

Each metaserver describes its disk in the *notice*, a number that all its Raft messages carry:

    Disk                   Notice           Effect on the leader
    a full boot disk       BOOT_DISK_FULL   It acts as if its own disk were full.
    any other boot disk    2 * pressure     It acts as if its own disk had that pressure.
    any other disk         0                None.

A boot disk is *full* if its free space is below a reserve, or if more metadata would bring the kubelet close to
evicting pods. Its *pressure* is 0 until it is nearly full, and rises to 100 as the rest is used.
"""

from typing import Final

from curve_storage.consensus.api import ConsensusHost
from curve_storage.fs.metaserver.replica_store import MetaStore

BOOT_DISK_FULL: Final = 1
"""The only odd notice."""


def notice_of(store: MetaStore) -> int:
    """Return the notice that describes this metaserver's disk."""
    if not store.is_node_disk:
        return 0
    return BOOT_DISK_FULL if store.full else 2 * store.pressure


class MemberDisks:
    """The state of the fullest disk in each copyset, from this metaserver's own disk and the notices of the others."""

    def __init__(self, host: ConsensusHost, store: MetaStore) -> None:
        self._host = host
        self._store = store

    def is_full(self, group: int) -> bool:
        """Return whether this metaserver's disk, or the boot disk of another member, is full."""
        return self._store.full or BOOT_DISK_FULL in self._notices(group)

    def pressure(self, group: int) -> int:
        """Return the highest pressure among the members, from 0 to 100."""
        return max([self._store.pressure, *(notice // 2 for notice in self._notices(group))])

    def is_nearly_full(self, group: int) -> bool:
        """Return whether any member's disk is full or under pressure."""
        return self.is_full(group) or self.pressure(group) > 0

    def _notices(self, group: int) -> list[int]:
        notices = self._host.notices
        return [notices.get(member, 0) for member in self._host.status(group).membership.members] if notices else []
