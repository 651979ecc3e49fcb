"""Exchange free-space information between chunkservers, in a 16-bit notice that their frames carry.

A leader admits writes on behalf of all members, and a write is already acknowledged when a follower finds that it has
no space for it. Each chunkserver therefore advertises how many new chunks it can take. When it has too many deferred
writes, it also advertises that it accepts only writes to chunks that have a file, or no writes at all if its file
system rejects even those.

The bits of a notice are:

- 0 to 13: one more than the number of new chunks that can be created. 0 means plenty, and is also what older versions
  send.
- 14: preallocation is still in progress.
- 15: too many writes are deferred. The other bits are then 1 if writes to existing files are accepted, and 0 if none
  are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.space.peer_chunks import PlacedChunks
from curve_storage.errors import NoSpace, StoreReadOnly
from curve_storage.units import MiB

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset

_CROWDED: Final = 1 << 15
_PLACED_ONLY: Final = _CROWDED | 1
_FORMATTING: Final = 1 << 14
_FILES: Final = _FORMATTING - 1
PLENTY: Final = 1 << 12
"""A number of free chunks from which a chunkserver no longer reports the exact count."""
_MOST_DEFERRED: Final = 4 * MiB
"""The bytes of deferred writes, over all copysets, above which a chunkserver asks leaders to stop writing."""


class AbsentMembers:
    """Estimates the free space of members that are offline.

    Chunks that are created while a member is offline must still fit on its disk when it returns.

    Args:
        notices: The last notice of each offline chunkserver, by member ID.
        copysets: All copysets of this process.
    """

    def __init__(self, notices: Mapping[int, int], copysets: Mapping[int, Copyset]) -> None:
        self.notices = notices
        self._copysets = copysets
        self._then: dict[int, tuple[int, int]] = {}
        """For each offline member: its last notice, and how many chunks it shared with this process at that time."""

    def room(self, node: int) -> int:
        """Estimate how many new chunks an offline member can still take, up to PLENTY."""
        notice = self.notices[node]
        if notice == _CROWDED:
            return 0
        files = notice & _FILES
        if not files or notice & _FORMATTING:
            return PLENTY
        now = sum(len(one.chunks) for one in self._copysets.values() if node in one.membership.members)
        if self._then.get(node, (0, 0))[0] != notice:
            self._then[node] = (notice, now)
        # Deletions free no space on the member until it has applied them, so they never raise the estimate.
        return min(PLENTY, max(0, files - 1 - max(0, now - self._then[node][1])))

    def forget_present(self) -> None:
        """Drop the baselines of members that are back online, so that their next outage starts a new count."""
        for node in self._then.keys() - self.notices.keys():
            del self._then[node]


class SpaceNotices:
    """Builds this chunkserver's notice, and checks writes against the notices of its peers.

    Args:
        notices: The current notice of each peer, by member ID.
        with_deferred_writes: The local copysets that have deferred writes. While this and `notices` are both empty,
            `check` can be skipped.
    """

    def __init__(
        self,
        pool: ChunkPool,
        notices: Mapping[int, int],
        crowded: Collection[Copyset],
        placed: PlacedChunks,
        absent: AbsentMembers,
    ) -> None:
        self._pool = pool
        self._notices = notices
        self._crowded = crowded
        self._placed = placed
        self._absent = absent

    def own(self) -> int:
        """Return the notice that this chunkserver sends to its peers."""
        if self._crowded and self._overdue():
            return _CROWDED if self._refused() else _PLACED_ONLY
        room = self._pool.room
        if room >= PLENTY:
            return 0
        return 1 + max(0, room) | (_FORMATTING if self._pool.formatting else 0)

    def _overdue(self) -> bool:
        return sum(copyset.deferred.size for copyset in self._crowded) > _MOST_DEFERRED

    def _refused(self) -> bool:
        """Return whether writes are deferred even for chunks that have a file, which means the file system is full."""
        return any(
            not copyset.chunks.lacks_file(chunk) for copyset in self._crowded for chunk in copyset.deferred.chunks()
        )

    def check(self, copyset: Copyset, chunks: Iterable[int]) -> None:
        """Raise StoreReadOnly if any member of the copyset cannot accept a write to one of `chunks`."""
        if self._crowded and self._overdue():
            chunks = set(chunks)
            if self._refused() or any(map(copyset.chunks.lacks_file, chunks)):
                raise _waiting("this chunkserver")
        for node in copyset.membership.members:
            notice = self._notices.get(node, 0)
            if notice & _CROWDED:
                chunks = set(chunks)
                if notice != _PLACED_ONLY or not all([self._placed.has_file(node, copyset, chunk) for chunk in chunks]):
                    raise _waiting(f"chunkserver {node}")

    def no_room(self, copyset: Copyset) -> NoSpace:
        """Build the error for a write that needs more new chunks than a peer can take."""
        return NoSpace(
            f"another chunkserver of the copyset has space for only {self.room(copyset)} new chunks",
            where=copyset.path.name,
            todo="Delete volumes, add chunkservers, or enlarge pool.size there",
        )

    def room(self, copyset: Copyset) -> int:
        """Return how many new chunks the fullest of the other members can take, up to PLENTY."""
        room = PLENTY
        self._absent.forget_present()
        if self._notices or self._absent.notices:
            for node in copyset.membership.members:
                files = self._notices.get(node, 0) & _FILES
                if files and files <= room:
                    room = files - 1
                if node in self._absent.notices:
                    room = min(room, self._absent.room(node))
        return room


def _waiting(where: str) -> StoreReadOnly:
    return StoreReadOnly(
        "new writes are rejected while acknowledged writes wait for space",
        where=where,
        todo="Delete volumes, add chunkservers, or enlarge pool.size",
    )
