"""What chunkservers tell each other of their space, in the notice that every frame between them has room for.

A leader admits writes for all members of a copyset: when one of them finds that it has no space, the data are
acknowledged. So each says in time how many new chunks it has files for, and when too much waits for space already: then
it takes writes to chunks that have a file there, or none at all if its file system refuses even those.

Bits 0…13: 1 + the number of new chunks, 0 for plenty (and from versions that say nothing); bit 14: more files are being
made; bit 15: too much waits, with 1 in the others for what has a file, else no writes.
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
_MOST_DEFERRED: Final = 4 * MiB
"""Bytes of all copysets together."""


class AbsentMembers:
    """Disks do not become larger by a restart: what is created meanwhile must find room there afterwards.

    notices: what chunkservers said last that are silent now, by node. copysets: all of this process."""

    def __init__(self, notices: Mapping[int, int], copysets: Mapping[int, Copyset]) -> None:
        self.notices = notices
        self._copysets = copysets
        self._then: dict[int, tuple[int, int]] = {}
        """Node → its notice, and how many chunks it had in the copysets of this process."""

    def room(self, node: int) -> int:
        """How many new chunks it still has files for, as far as this process knows; PLENTY or less."""
        notice = self.notices[node]
        if notice == _CROWDED:
            return 0
        files = notice & _FILES
        if not files or notice & _FORMATTING:
            return PLENTY
        now = sum(len(one.chunks) for one in self._copysets.values() if node in one.membership.members)
        if self._then.get(node, (0, 0))[0] != notice:
            self._then[node] = (notice, now)
        # what is deleted meanwhile gives it no room before it has heard of that
        return min(PLENTY, max(0, files - 1 - max(0, now - self._then[node][1])))

    def forget_present(self) -> None:
        """Who was heard again counts anew when it goes once more."""
        for node in self._then.keys() - self.notices.keys():
            del self._then[node]


class SpaceNotices:
    """notices: what the others say, by node. crowded: the copysets of this process with deferred data. While both are
    empty, nobody needs to be asked."""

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
        if self._crowded and self._overdue():
            return _CROWDED if self._refused() else _PLACED_ONLY
        room = self._pool.room
        if room >= PLENTY:
            return 0
        return 1 + max(0, room) | (_FORMATTING if self._pool.formatting else 0)

    def _overdue(self) -> bool:
        return sum(copyset.deferred.size for copyset in self._crowded) > _MOST_DEFERRED

    def _refused(self) -> bool:
        """Whether data wait although their chunks have files."""
        return any(
            not copyset.chunks.lacks_file(chunk) for copyset in self._crowded for chunk in copyset.deferred.chunks()
        )

    def check(self, copyset: Copyset, chunks: Iterable[int]) -> None:
        """Raises StoreReadOnly when a member takes no writes to one of these chunks."""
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
        return NoSpace(
            f"another chunkserver of the copyset takes {self.room(copyset)} new chunks",
            where=copyset.path.name,
            todo="Delete volumes, add chunkservers, or enlarge pool.size there",
        )

    def room(self, copyset: Copyset) -> int:
        """How many new chunks the fullest of the other members takes; PLENTY or less."""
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
        "acknowledged writes wait for space, no more are taken",
        where=where,
        todo="Delete volumes, add chunkservers, or enlarge pool.size",
    )
