"""Exchange free-space information between chunkservers, in a 16-bit notice that their frames carry.

A leader admits writes on behalf of all members. A write is acknowledged once it is in the Raft logs, but takes space in
a chunk file only when it is applied, which is too late for a follower to reject it. Each chunkserver therefore
advertises how many new chunks it can take, unless that is PLENTY or more. When it has too many deferred writes, it
advertises that it accepts only writes to chunks that have a file (EXISTING_FILES_ONLY), or none at all if its file
system rejects even those (NO_WRITES).

A *deferred write* is a committed write that a replica keeps in memory, because its disk has no space for it. A
chunkserver with too many of them is *backlogged*. The *pool* is its stock of preallocated chunk files, and is
*formatting* while it is still being filled. A *layer* is a sparse file with a chunk's writes after a snapshot. Unlike a
chunk file, it grows with each new block.

Two background tasks also write blocks. *Merging* moves a layer's blocks down into the file below it, once the snapshot
between them is deleted. *Flattening* copies the blocks that a clone shares with its source into the clone's own chunk
file, which may have to be taken from the pool first.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.space.notice import (
    EXISTING_FILES_ONLY,
    NO_WRITES,
    PLENTY,
    encode_free_files,
    free_files,
    is_backlogged,
    is_formatting,
)
from curve_storage.block.chunkserver.space.peer_chunks import PeerChunkCache
from curve_storage.errors import NoSpace, StoreReadOnly
from curve_storage.units import MiB

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset

_PLENTY_NOTICE: Final = 0
"""The notice of a chunkserver that is not backlogged and has at least PLENTY free files. It carries no count."""
_FLATTENING_SPARES_ONE_IN: Final = 10
"""Flattening waits while no more than one in this many chunk files of a pool is free."""
_MAX_SPARED_ON_PEERS: Final = PLENTY // 4
"""The most free files that flattening demands of a peer. It must be below PLENTY, where their counts end."""
_MAX_DEFERRED_BYTES: Final = 4 * MiB
"""If more bytes of committed writes than this wait for disk space, a chunkserver asks leaders to stop writing."""


class OfflineMembers:
    """Estimates the free space of members that are offline.

    Chunks that are created while a member is offline must still fit on its disk when it returns.

    Args:
        notices: The last notice of each offline chunkserver, by member ID.
        copysets: All copysets of this process.
    """

    def __init__(self, notices: Mapping[int, int], copysets: Mapping[int, Copyset]) -> None:
        self.notices = notices
        self._copysets = copysets
        self._baselines: dict[int, tuple[int, int]] = {}
        """For each offline member: its last free-space report, and how many chunks it shared with this process then."""

    def capacity(self, member_id: int) -> int:
        """Estimate how many new chunks an offline member can still take, up to PLENTY."""
        notice = self.notices[member_id]
        if notice == NO_WRITES:
            return 0
        files = free_files(notice)
        # A pool that is still formatting will have more files by the time that the member returns.
        if files is None or is_formatting(notice):
            return PLENTY
        # The member must eventually store whatever the local replicas of its copysets store. So subtract their growth,
        # in chunks, since the first call for this notice from the free files that it has reported.
        chunk_count = sum(one.footprint for one in self._copysets.values() if member_id in one.membership.members)
        baseline_notice, baseline_count = self._baselines.get(member_id, (0, 0))
        if baseline_notice != notice:
            baseline_count = chunk_count
            self._baselines[member_id] = (notice, baseline_count)
        # Deletions free no space on the member until it has applied them, so they never raise the estimate.
        created_since = max(0, chunk_count - baseline_count)
        return min(PLENTY, max(0, files - created_since))

    def prune_online(self) -> None:
        """Forget the free-space estimates of members that are back online, so that the next outage starts afresh."""
        for member_id in self._baselines.keys() - self.notices.keys():
            del self._baselines[member_id]


class SpaceNotices:
    """Reports this chunkserver's free space to its peers, and checks that every replica has space for a write.

    Args:
        notices: The current notice of each peer, by member ID. A peer that is absent counts as having plenty.
        with_deferred_writes: The local copysets whose writes wait for disk space. While this and `notices` are both
            empty, `check` can be skipped.
    """

    def __init__(
        self,
        pool: ChunkPool,
        notices: Mapping[int, int],
        with_deferred_writes: Collection[Copyset],
        peer_chunks: PeerChunkCache,
        offline: OfflineMembers,
    ) -> None:
        self._pool = pool
        self._notices = notices
        self._with_deferred_writes = with_deferred_writes
        self._peer_chunks = peer_chunks
        self._offline = offline
        self._blocked_volumes: frozenset[int] = frozenset()
        self._nearly_full: frozenset[int] = frozenset()

    def block(self, volumes: Iterable[int], nearly_full: Iterable[int]) -> None:
        """Deny these volumes more space on the nearly full chunkservers, until the next call. The MDS chooses both.

        They are the volumes whose snapshots take space that is promised to other volumes. Volumes are thin-provisioned,
        so the space that those have not written yet is free on the disks, and layers could use it up.
        """
        self._blocked_volumes = frozenset(volumes)
        self._nearly_full = frozenset(nearly_full)

    def check_growth(self, copyset: Copyset, volume: int) -> None:
        """Raise NoSpace if the volume may not take more space on one of the copyset's disks."""
        if volume in self._blocked_volumes and not self._nearly_full.isdisjoint(copyset.membership.members):
            raise NoSpace(
                "a disk is nearly full, and the volume's snapshots take space that is promised to other volumes",
                where=f"volume {volume}",
                todo="Delete some of its snapshots, or add chunkservers",
            )

    def local_notice(self) -> int:
        """Return the 16-bit summary of this chunkserver's free space that its Raft frames carry to its peers."""
        if self._with_deferred_writes and self._is_backlogged():
            return NO_WRITES if self._is_filesystem_full() else EXISTING_FILES_ONLY
        return encode_free_files(self._pool.available, formatting=self._pool.formatting)

    def _is_backlogged(self) -> bool:
        return sum(copyset.deferred.size for copyset in self._with_deferred_writes) > _MAX_DEFERRED_BYTES

    def _is_filesystem_full(self) -> bool:
        """Return whether writes wait for space even in preallocated chunk files, so the file system is full."""
        # A write that needs a new chunk file or goes to a layer shows only that the pool is used up.
        return any(
            not (copyset.chunks.lacks_file(chunk) or is_layer(chunk))
            for copyset in self._with_deferred_writes
            for chunk in copyset.deferred.chunks()
        )

    def check(self, copyset: Copyset, chunks: Collection[int]) -> None:
        """Raise StoreReadOnly if any replica of the copyset is too full to accept a write to one of `chunks`.

        A backlogged replica accepts a write only if it has the files of all the chunks and its file system is not full,
        because any other write would be deferred too.
        """
        if self._with_deferred_writes and self._is_backlogged() and not self._can_write_locally(copyset, chunks):
            raise _backlog_error("this chunkserver")
        for member_id in copyset.membership.members:
            notice = self._notices.get(member_id, _PLENTY_NOTICE)
            if not is_backlogged(notice):
                continue
            if notice != EXISTING_FILES_ONLY or not self._peer_has_files(member_id, copyset, chunks):
                raise _backlog_error(f"chunkserver {member_id}")

    def _can_write_locally(self, copyset: Copyset, chunks: Collection[int]) -> bool:
        return not self._is_filesystem_full() and not any(map(copyset.chunks.lacks_file, chunks))

    def _peer_has_files(self, member_id: int, copyset: Copyset, chunks: Collection[int]) -> bool:
        """Return whether a peer is known to have all these files.

        It is asked in the background about each one that is not known yet, so that the client's retry can succeed.
        """
        answers = [self._peer_chunks.has_file(member_id, copyset, chunk) for chunk in set(chunks)]
        return all(answers)

    def check_move(self, copyset: Copyset, file: int) -> None:
        """Raise StoreReadOnly or NoSpace if any replica is too full for blocks to be merged or flattened into `file`.

        Merging into a layer is allowed when the pool is used up, because it frees at least as much as it takes.
        Flattening leaves a part of each disk to the writes of clients.
        """
        self.check(copyset, (file,))
        # Only a chunk file that does not exist yet takes a file from the pool.
        if is_layer(file) or copyset.chunks.exists(file):
            return
        spare = self._pool.nominal_size // _FLATTENING_SPARES_ONE_IN if copyset.layers.is_flattening(file) else 0
        # The size of a peer's pool is unknown, so the local `spare` is applied to the peers too.
        spare_on_peers = min(spare, _MAX_SPARED_ON_PEERS)
        if not self._pool.accepts_new_chunk(1 + spare) or self.peer_capacity(copyset) <= spare_on_peers:
            raise NoSpace("a chunkserver of the copyset has no free chunk", where=copyset.path.name)

    def peer_full_error(self, copyset: Copyset) -> NoSpace:
        """Build the error for a write that needs more new chunks than a peer can take."""
        return NoSpace(
            f"another chunkserver of the copyset has space for only {self.peer_capacity(copyset)} new chunks",
            where=copyset.path.name,
            todo="Delete volumes, add chunkservers, or enlarge chunk_files.size there",
        )

    def peer_capacity(self, copyset: Copyset) -> int:
        """Return how many new chunks the fullest of the other members can take, up to PLENTY.

        The notice of an online peer that is backlogged has no count, and may read as plenty here. `check` is what
        rejects writes for such a peer.
        """
        capacity = PLENTY
        self._offline.prune_online()
        if self._notices or self._offline.notices:
            for member_id in copyset.membership.members:
                files = free_files(self._notices.get(member_id, _PLENTY_NOTICE))
                if files is not None:
                    capacity = min(capacity, files)
                if member_id in self._offline.notices:
                    capacity = min(capacity, self._offline.capacity(member_id))
        return capacity


def _backlog_error(where: str) -> StoreReadOnly:
    return StoreReadOnly(
        "new writes are rejected while acknowledged writes wait for space",
        where=where,
        todo="Delete volumes, add chunkservers, or enlarge chunk_files.size",
    )
