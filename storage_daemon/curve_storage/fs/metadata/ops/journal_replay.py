"""Apply the journal that a mount has recorded under a write lease. It arrives in batches, which also renew the lease.

A *write lease* lets one mount change certain inodes in a local copy while other mounts wait. The mount records those
commands in its *journal*, and has already acknowledged them to applications when a metaserver applies them here. The
lease has a share of the quotas set aside, so a batch is never rejected for lack of space. A *read lease* lets a mount
answer queries about an inode from memory, so a change of that inode must wait until the read lease has ended.

A journal is *late* if it arrives after its lease has expired. It is still applied, with two exceptions:

- Another mount's command has touched one of its inodes since, which clears the lease ID in that inode.
- The mount was out of contact beyond its time limit, so its changes are too old.

Two records give a lease's state. The mount's *session* record counts the applied entries of each unfinished journal.

    State        In `PartitionState.leases`   In `MountSession.journals`   Other mounts
    live         yes                          yes                          wait
    expired      no                           yes                          proceed, and may get the journal rejected
    reinstated   yes, as `reinstated`         yes                          wait
    released     no                           no                           proceed

An expired lease is *reinstated* if its late journal has to wait for a read lease that another mount has taken since.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import delegations, journaled, leases
from curve_storage.fs.metadata.ops.journaled import LeasedPartition
from curve_storage.fs.metadata.partition import MAX_TICK_MS, KeyReader, Partition, fail
from curve_storage.fs.metadata.sessions import MountSession
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64, SpaceUsage
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.leases import (
    InvalidateInodes,
    JournaledCommand,
    ReplayJournal,
    ReplayReply,
)

_RESEND_GRACE_MS: Final = 2 * MAX_TICK_MS
"""The minimum milliseconds by which a reinstated write lease outlasts the read lease that blocks its journal.

The mount resends the journal during this time. A leader election can use up MAX_TICK_MS of it.
"""
_INVALIDATION_INCREMENT: Final = 1 << 20
"""What `invalidate_inodes` adds to an inode's version counters. It exceeds what one journal can add to them."""
_INODE_KEY_LENGTH: Final = 17
"""The length in bytes of the part of a key that holds the partition prefix, the kind and the inode number."""


def replay_journal(
    stored: KeyReader, partition: Partition, session: MountSession, request: ReplayJournal
) -> ReplayReply:
    """Apply a batch of journal entries atomically, skipping those that were applied before.

    If any entry cannot be applied, none is, the lease ends and the reply has ESTALE.

    `stored` reads the metaserver's keys as they were before this command. `partition` buffers the command's changes.
    """
    applied = session.journals.get(request.lease)
    if applied is None:
        # The lease has been released, so no more entries are expected.
        return ReplayReply()
    # `first` is the index in the journal of the batch's first entry. A resent batch can begin before `applied`.
    changes = request.changes[applied - request.first :]
    try:
        has_gap = request.first > applied
        # The lease was granted before the mount was last out of contact beyond its time limit. An empty batch is still
        # accepted, because the mount needs it to close the journal.
        is_too_old = request.lease <= session.last_late_lease
        if has_gap or (changes and is_too_old):
            fail(errno.ESTALE)
        added_bytes, added_files = _apply(stored, partition, request.lease, changes)
    except OSError:
        # End the lease now, because the mount's following `InvalidateInodes` would otherwise wait for it. The journal
        # stays open in the session until the mount then closes it with an empty last batch.
        leases.end(partition, request.lease)
        return ReplayReply(errno.ESTALE)
    applied += len(changes)
    session.journals[request.lease] = applied
    if request.last:
        del session.journals[request.lease]
        leases.end(partition, request.lease)
    lease = partition.state.leases.get(request.lease)
    # Only a live lease is renewed, by a `grant` in the reply. Without one, the mount makes no further changes and ends
    # the lease.
    reply = ReplayReply(applied=applied, journal_open=not request.last)
    if lease is None:
        return reply
    if lease.reinstated:
        if changes:
            # Keep other mounts waiting until the journal's remaining batches have arrived.
            lease.last_seen = max(lease.last_seen, partition.state.clock)
        return reply
    lease.used_bytes += added_bytes
    lease.used_files += added_files
    # Deleted files are outside the quota, so a directory with too many of them must wait until they are collected.
    may_grow = not partition.has_too_much_deleted(partition.get_quota_dir(lease.quota_dir))
    if may_grow:
        reply.grant = leases.renew(partition, request.lease, request.need_inos)
    return reply


def reinstate(partition: Partition, session_id: int, lease_id: int, ino: int) -> None:
    """Restore an expired write lease, so that other mounts cannot access its inodes until its journal is applied.

    Call this when a read lease on `ino` has blocked the journal. Otherwise a command that accessed one of the inodes
    during that wait would cause the journal to be rejected. The holder cannot make new changes under the restored
    lease. This does nothing if the partition already has the maximum number of leases.
    """
    if lease_id not in partition.state.leases and len(partition.state.leases) >= leases.MAX_LEASES:
        return
    inode = partition.peek(ino)
    assert inode is not None
    # Both kinds of lease expire equally long after their last renewal, `last_seen`. A time in the future therefore
    # makes this lease outlast the read lease.
    last_seen = partition.state.clock + _RESEND_GRACE_MS
    partition.state.leases[lease_id] = InodeLease(session_id, inode.quota_dir, last_seen, reinstated=True)


def _apply(stored: KeyReader, partition: Partition, lease: int, changes: list[JournaledCommand]) -> tuple[int, int]:
    """Apply journal entries and return the bytes and files that they have added to the quota usage."""
    overlay = _BatchOverlay(stored)
    added_bytes = 0
    added_files = 0
    # Any inode whose usage has changed. It stands for the quota directory, which all inodes of a lease share.
    charged_inode = None
    highest_granted_ino = partition.number << INO_BITS | partition.state.ino_counter
    # All entries add to this dictionary, so that the space counters are updated once for the whole batch.
    space_changes: dict[int, SpaceUsage] = {}
    for command in changes:
        # This view of the partition fails with ESTALE if the entry accesses an inode that the lease does not cover.
        step = LeasedPartition(
            overlay, partition.filesystem, partition.number, partition.state, lease, partition.session
        )
        step.space_changes = space_changes
        # The batch also has one set of the inodes whose names other mounts must stop caching.
        step.stale_names = partition.stale_names
        # The mount has chosen the inode number, so check that the partition has handed it out and that it is unused.
        if isinstance(command, CreateInode):
            was_granted = partition.number << INO_BITS < command.ino <= highest_granted_ino
            if not was_granted or step.peek(command.ino) is not None:
                fail(errno.EINVAL)
        if journaled.apply(step, command).errno:
            fail(errno.EINVAL)
        step.store_inodes()
        overlay.update(step.keys)
        added_bytes += step.added_bytes
        added_files += step.added_files
        charged_inode = step.charged_inode or charged_inode
    # Copy the entries' keys first. They could otherwise overwrite the record that `charge_quota` updates.
    partition.keys.update(overlay.changes)
    if charged_inode is not None:
        # The lease's share has covered this growth, and the mount has acknowledged it, so the limits are not checked.
        partition.charge_quota(charged_inode, added_bytes, added_files, checked=False)
    partition.apply_space_changes(space_changes)
    return added_bytes, added_files


def invalidate_inodes(partition: Partition, request: InvalidateInodes, session_id: int) -> Reply:
    """Advance the counters of these inodes beyond any value that the mount's rejected journal has assigned.

    The mount then treats the metaserver's copies as newer than the ones that it has cached.
    """
    for ino in request.inos:
        if (inode := partition.find(ino)) is not None:
            partition.mark_changed(inode)
            # These count all changes of the inode, those of its content, and its truncations.
            inode.change += _INVALIDATION_INCREMENT
            inode.version += _INVALIDATION_INCREMENT
            inode.truncations += _INVALIDATION_INCREMENT
            # A delegation lets a mount keep a file's acknowledged writes on its node. The mount may have given it up in
            # the rejected journal, and would not know that it still has it. End it here too.
            if inode.delegated_to == session_id:
                delegations.mark_revoked(inode)
    return Reply()


class _BatchOverlay:
    """A `KeyReader` that overlays the changes of a batch's earlier entries on the stored keys.

    Each entry must see the effects of the earlier ones, as it did on the mount, but `Partition.scan` does not see
    buffered changes. A scan here must stay within one kind of key and one inode. It sees only changes of slices (the
    records of a file's written ranges), because those are what journaled commands scan. A key consists of the partition
    prefix (8 bytes), the kind (1 byte), the inode number (8 bytes) and further fields.
    """

    def __init__(self, stored: KeyReader) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        self._stored = stored
        self._slice_keys_by_inode: dict[bytes, set[bytes]] = {}

    def update(self, changes: dict[bytes, bytes | None]) -> None:
        self.changes.update(changes)
        for key in changes:
            if key[8:9] == keys.SLICE:
                self._slice_keys_by_inode.setdefault(key[:_INODE_KEY_LENGTH], set()).add(key)

    def get(self, key: bytes) -> bytes | None:
        return self.changes[key] if key in self.changes else self._stored.get(key)

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        changed = [key for key in self._slice_keys_by_inode.get(start[:_INODE_KEY_LENGTH], ()) if start <= key < end]
        # Read more than `limit`, because each changed key may be the deletion of a stored one.
        found: dict[bytes, bytes | None] = dict(
            self._stored.scan(start, end, min(limit + len(changed), MAX_INT64), backwards=backwards)
        )
        found.update((key, self.changes[key]) for key in changed)
        return sorted(((key, value) for key, value in found.items() if value is not None), reverse=backwards)[:limit]
