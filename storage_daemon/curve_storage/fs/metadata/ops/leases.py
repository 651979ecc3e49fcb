"""Leases, which give one mount exclusive access to some inodes so that it can change them locally.

A lease covers inodes of one quota directory. The holder records its changes in a journal and sends them in batches.
Each inode stores the ID of its lease, so removing the lease from the partition's state releases all of its inodes in
one step.

A request that touches an inode of a live lease gets a `LeaseConflict` and waits. The holder is notified (see
`fs.metaserver.lease_recall`), sends the rest of its journal and releases the lease. A lease that is not renewed expires
on the partition's clock.

A journal is *late* if it arrives after its lease has expired. It is still applied, with two exceptions in which the
whole batch is rejected:

- A command has touched one of its inodes since, which clears the inode's lease ID. The holder's own commands cannot
  cause this, because they wait for the journal.
- The holder was out of contact beyond its time limit (`MountSession.check_silence`).

Another mount may have taken a read lease on the inodes after the expiry. The late journal must then wait for its end.
The expired lease is *reinstated* for that time, so that no command touches the inodes.

Each lease is granted a share of every quota that others cannot use, so a journal is never rejected for lack of space.

The *partition's clock* counts milliseconds, and only commands advance it. A *session* is the record of one mount. A
*read lease* lets mounts cache inodes, and blocks changes of them (see `read_leases`). Two records give a lease's state:

    State        In `PartitionState.leases`   In `MountSession.journals`   Other mounts
    live         yes                          yes                          wait
    expired      no                           yes                          proceed, and may get the journal rejected
    reinstated   yes, as `reinstated`         yes                          wait
    released     no                           no                           proceed
"""

from __future__ import annotations

import errno
from typing import Final

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import attributes, journaled, read_leases
from curve_storage.fs.metadata.ops.journaled import LeasedPartition
from curve_storage.fs.metadata.partition import MAX_TICK_MS, KeyReader, LeaseConflictError, Partition, fail
from curve_storage.fs.metadata.sessions import MountSession
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64, ROOT_INO, Inode, SpaceUsage
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.leases import (
    INO_RANGE_SIZE,
    MAX_UNSENT_ENTRIES,
    AcquireLease,
    AcquireReply,
    InvalidateInodes,
    JournaledCommand,
    LeaseAhead,
    LeasedEntry,
    LeaseGrant,
    ReplayJournal,
    ReplayReply,
)
from curve_storage.fs.protocol.requests.read_leases import read_range_of
from curve_storage.units import KiB, MiB

MAX_LEASES: Final = 256
"""The maximum number of live leases in one partition."""
_SHARE_BYTES: Final = 256 * MiB
"""The largest unused share of a byte quota that a lease is granted."""
_SHARE_FILES: Final = 4 * MAX_UNSENT_ENTRIES
"""The largest unused share of a quota on the number of files that a lease is granted."""
_MAX_XATTR_LIST_SIZE: Final = 256
"""An inode whose list of extended attribute names has more bytes than this is not leased."""
_MAX_XATTR_VALUE_BYTES: Final = 16 * KiB
"""An inode whose extended attribute values have more bytes than this is not leased."""
_RESEND_GRACE_MS: Final = 2 * MAX_TICK_MS
"""The minimum milliseconds by which a reinstated write lease outlasts the read lease that blocks its journal.

The mount resends the journal during this time. A leader election can use up MAX_TICK_MS of it.
"""
_INVALIDATION_INCREMENT: Final = 1 << 20
"""What `invalidate_inodes` adds to an inode's version counters. It exceeds what one journal can add to them."""
_INODE_KEY_LENGTH: Final = 17
"""The length in bytes of the part of a key that holds the partition prefix, the kind and the inode number."""


def acquire_lease(partition: Partition, session: MountSession, session_id: int, request: AcquireLease) -> AcquireReply:
    """Add an inode to the calling mount's lease for its quota directory, creating the lease if necessary.

    Returns:
        The inode, its extended attributes and the grant. The reply is empty if the inode cannot be leased, for example
            because it is unlinked or locked, or because the partition has MAX_LEASES leases.

    Raises:
        OSError: EBUSY if another mount holds the inode, EAGAIN if this mount does, ESTALE if it does not exist.
        LeaseConflictError: The mount must first finish the journal of an expired lease.
    """
    # The mount was out of contact beyond its time limit, and has not yet discarded its unsent writes. They are too old
    # to be applied, and must not get in through a new journal.
    if session.overdue:
        return AcquireReply()
    try:
        inode = partition.inode(request.ino)
    except LeaseConflictError as occupied:
        fail(errno.EAGAIN if occupied.leased.session == session_id else errno.EBUSY)
    xattrs = _read_xattrs(partition, inode)
    if (
        xattrs is None
        or not inode.links
        or partition.is_in_deleted_quota_dir(inode)
        or partition.get(keys.key(keys.LOCKS, inode.ino))
    ):
        return AcquireReply()
    quota_dir = partition.get_quota_dir(inode.quota_dir)
    # A lease would let the directory grow. It must not if it is in the trash, or has too many deleted files that await
    # garbage collection. Nor is it leased while a restore is filling it.
    if quota_dir is not None and (not quota_dir.is_attached or partition.has_too_much_deleted(quota_dir)):
        return AcquireReply()
    state = partition.state
    # A capture is a snapshot that is being taken. It needs a moment at which no mount has unsent changes.
    for capture in state.captures.values():
        if capture.covers(inode.quota_dir) and state.clock < capture.no_leases_until:
            return AcquireReply()
    # Use the lease that the mount already has in this quota directory, or else create one.
    inode.lease = 0
    for lease_id, lease in state.leases.items():
        if lease.session == session_id and lease.quota_dir == inode.quota_dir and not lease.reinstated:
            inode.lease = lease_id
    if not inode.lease:
        _require_no_late_journal(partition, session, session_id)
        if len(state.leases) >= MAX_LEASES:
            return AcquireReply()
        state.last_lease_id += 1
        inode.lease = state.last_lease_id
        state.leases[inode.lease] = InodeLease(session_id, inode.quota_dir)
        session.journals[inode.lease] = 0
    partition.mark_changed(inode)
    ahead = [] if request.ahead is None else _lease_ahead(partition, inode, request.ahead)
    # `partition.inodes` has the inodes that this request has changed, which are those that it has leased. The holder
    # can rename them without asking, so other mounts must drop their cached names now. The root and quota directories
    # are exempt, because they cannot be renamed.
    partition.stale_names.update(partition.inodes.keys() - {ROOT_INO, inode.quota_dir})
    grant = _renew(partition, inode.lease, request.need_inos)
    return AcquireReply(inode=inode, xattrs=xattrs, grant=grant, ahead=ahead)


def _require_no_late_journal(partition: Partition, session: MountSession, session_id: int) -> None:
    """Raise LeaseConflictError if a mount has not finished the journal of an expired lease.

    The journal of a new lease could overtake that one. This check leaves a mount at most one open journal in each quota
    directory, so its journals can be applied in any order.
    """
    for lease_id in session.journals:
        lease = partition.state.leases.get(lease_id)
        if lease is None or lease.reinstated:
            # A conflict with its own session makes the mount finish that journal, and then repeat the request.
            raise LeaseConflictError(lease_id, InodeLease(session_id, 0))


def _lease_ahead(partition: Partition, leased: Inode, request: LeaseAhead) -> list[LeasedEntry]:
    """Add the files and directories in some ranges of entries to the lease of the inode `leased`, and return them.

    The mount does not need these inodes yet, so those that others use are skipped, as are those with extended
    attributes. Skipped entries count towards the limit.
    """
    # An expired lease counts too while its journal is outstanding, because taking its inodes would lose that journal.
    in_use = set(partition.state.leases)
    for session_id in sessions.list_open(partition):
        in_use.update(sessions.load(partition, session_id).journals)
    read_ranges = read_leases.leased_ranges(partition, leased.quota_dir)

    def is_available(inode: Inode) -> bool:
        return (
            inode.quota_dir == leased.quota_dir
            and inode.ino not in partition.inodes
            and inode.lease not in in_use
            and read_range_of(inode.ino) not in read_ranges
            and not inode.xattr_list_size
            and not partition.get(keys.key(keys.LOCKS, inode.ino))
        )

    added = []
    remaining = request.limit
    for entries in request.ranges:
        directory = partition.inodes.get(entries.directory) or partition.peek(entries.directory)
        if directory is None or directory.lease != leased.lease:
            continue
        pending = _scan_positions(partition, directory.ino, entries.start, remaining)
        while pending and remaining:
            key, value = pending.pop(0)
            remaining -= 1
            inode = partition.peek(int.from_bytes(value[:8]))
            if inode is None:
                continue
            is_wanted = inode.is_file or (inode.is_directory and entries.recursive)
            if is_wanted and is_available(inode):
                inode.lease = leased.lease
                partition.mark_changed(inode)
                parent, position = keys.unpack(key, 2)
                added.append(LeasedEntry(parent, value[8:], position, inode))
                if inode.entries:
                    # Go depth first: a subdirectory's entries come before the rest of its parent's.
                    pending = _scan_positions(partition, inode.ino, 0, remaining) + pending
    return added


def _scan_positions(partition: Partition, directory: int, start: int, limit: int) -> list[Pair]:
    """Return up to `limit` POSITION keys of a directory with their values, from the position `start`."""
    if not limit:
        return []
    return partition.scan(keys.key(keys.POSITION, directory, start), keys.key(keys.POSITION, directory + 1), limit)


def _read_xattrs(partition: Partition, inode: Inode) -> dict[bytes, bytes] | None:
    """Return all extended attributes of an inode, or None if they are too large for a lease."""
    if inode.xattr_list_size > _MAX_XATTR_LIST_SIZE:
        return None
    found = {
        name: attributes.get_xattr(partition, inode, name) or b"" for name in attributes.list_xattrs(partition, inode)
    }
    return found if sum(map(len, found.values())) <= _MAX_XATTR_VALUE_BYTES else None


def _renew(partition: Partition, lease_id: int, need_inos: bool) -> LeaseGrant:
    """Renew a lease, and top up the quota set aside for it to a quarter of what is free. That share never shrinks.

    With `need_inos`, the returned grant also contains a new range of inode numbers.
    """
    state = partition.state
    lease = state.leases[lease_id]
    # A quarter of these amounts is granted below, so starting from them caps the share.
    free_bytes = 4 * _SHARE_BYTES
    free_files = 4 * _SHARE_FILES
    lease.last_seen = state.clock
    quota_dir = partition.get_quota_dir(lease.quota_dir)
    # The limits of both the file system, which has the number 0, and the quota directory apply.
    quotas = [(state.usage, 0)]
    if quota_dir:
        quotas.append((quota_dir.usage, quota_dir.ino))
    for usage, within in quotas:
        others = [each for each in partition.leases_in(within).values() if each is not lease]
        if usage.max_bytes:
            promised = sum(each.bytes - each.used_bytes for each in others)
            promised += sum(each.bytes for each in partition.reservations_in(within))
            free_bytes = min(free_bytes, usage.max_bytes - usage.bytes - promised)
        if usage.max_files:
            free_files = min(
                free_files, usage.max_files - usage.files - sum(each.files - each.used_files for each in others)
            )
    lease.bytes = max(lease.bytes, lease.used_bytes + free_bytes // 4)
    lease.files = max(lease.files, lease.used_files + free_files // 4)
    grant = LeaseGrant(lease_id, lease.bytes, lease.files)
    # The mount numbers the files that it creates locally. It gets no range if the partition's numbers have run out.
    if need_inos and state.ino_counter + INO_RANGE_SIZE < 1 << INO_BITS:
        grant.first_ino = (partition.number << INO_BITS) | (state.ino_counter + 1)
        state.ino_counter += INO_RANGE_SIZE
    return grant


def replay_journal(
    stored: KeyReader, partition: Partition, session: MountSession, request: ReplayJournal
) -> ReplayReply:
    """Apply a batch of journal entries atomically, skipping those that were applied before.

    If any entry cannot be applied, none is, the lease ends and the reply has ESTALE.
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
        size, files = _apply(stored, partition, request.lease, changes)
    except OSError:
        # End the lease now, because the mount's following `InvalidateInodes` would otherwise wait for it. The journal
        # stays open in the session until the mount then closes it with an empty last batch.
        _end(partition, request.lease)
        return ReplayReply(errno.ESTALE)
    applied += len(changes)
    session.journals[request.lease] = applied
    if request.last:
        del session.journals[request.lease]
        _end(partition, request.lease)
    # Only a live lease is renewed. The reply for any other has no grant, so the mount makes no further changes.
    if (lease := partition.state.leases.get(request.lease)) is None or lease.reinstated:
        if lease is not None and changes:
            # Keep other mounts waiting until the journal's remaining batches have arrived.
            lease.last_seen = max(lease.last_seen, partition.state.clock)
        return ReplayReply(applied=applied, journal_open=not request.last)
    lease.used_bytes += size
    lease.used_files += files
    if partition.has_too_much_deleted(partition.get_quota_dir(lease.quota_dir)):
        # Without a grant, the mount ends the lease.
        return ReplayReply(applied=applied, journal_open=True)
    return ReplayReply(applied=applied, journal_open=True, grant=_renew(partition, request.lease, request.need_inos))


def reinstate(partition: Partition, session_id: int, lease_id: int, ino: int) -> None:
    """Restore an expired write lease, so that other mounts cannot access its inodes until its journal is applied.

    Call this when a read lease on `ino` has blocked the journal. Otherwise a command that accessed one of the inodes
    during that wait would cause the journal to be rejected. The holder cannot make new changes under the restored
    lease. This does nothing if the partition already has MAX_LEASES other leases.
    """
    if lease_id not in partition.state.leases and len(partition.state.leases) >= MAX_LEASES:
        return
    inode = partition.peek(ino)
    assert inode is not None
    # A renewal time in the future makes this lease outlast the read lease.
    last_seen = partition.state.clock + _RESEND_GRACE_MS
    partition.state.leases[lease_id] = InodeLease(session_id, inode.quota_dir, last_seen, reinstated=True)


def _apply(stored: KeyReader, partition: Partition, lease: int, changes: list[JournaledCommand]) -> tuple[int, int]:
    """Apply journal entries and return the bytes and files that they have added to the quota usage."""
    overlay = _BatchOverlay(stored)
    size = 0
    files = 0
    # An inode whose usage has changed. It identifies the quota directory, which is the same for all inodes of a lease.
    charged = None
    highest_granted_ino = partition.number << INO_BITS | partition.state.ino_counter
    # All entries add to this dictionary, so that the space counters are updated once for the whole batch.
    space_changes: dict[int, SpaceUsage] = {}
    for command in changes:
        step = LeasedPartition(overlay, partition.filesystem, partition.number, partition.state, lease)
        step.space_changes = space_changes
        step.stale_names = partition.stale_names
        # The mount has chosen the inode number, so check that the partition has handed it out and that it is unused.
        if isinstance(command, CreateInode) and (
            not partition.number << INO_BITS < command.ino <= highest_granted_ino or step.peek(command.ino) is not None
        ):
            fail(errno.EINVAL)
        if journaled.apply(step, command).errno:
            fail(errno.EINVAL)
        step.store_inodes()
        overlay.update(step.keys)
        size += step.added_bytes
        files += step.added_files
        charged = step.charged or charged
    # Copy the entries' keys first. They could otherwise overwrite the record that `charge_quota` updates.
    partition.keys.update(overlay.changes)
    if charged is not None:
        # The lease's share has covered this growth, and the mount has acknowledged it, so the limits are not checked.
        partition.charge_quota(charged, size, files, checked=False)
    partition.apply_space_changes(space_changes)
    return size, files


def _end(partition: Partition, lease_id: int) -> None:
    if (lease := partition.state.leases.pop(lease_id, None)) is not None:
        # The holder's kernel may still cache these inodes, so the leader must send it invalidations from now on.
        partition.ended_leases.add(lease.quota_dir)


def release_leases(partition: Partition, session: MountSession) -> Reply:
    """Release all leases of a session and forget its journals."""
    for lease in session.journals:
        _end(partition, lease)
    session.journals = {}
    return Reply()


def invalidate_inodes(partition: Partition, request: InvalidateInodes) -> Reply:
    """Advance the counters of these inodes beyond any value that the mount's rejected journal has assigned.

    The mount then treats the metaserver's copies as newer than the ones that it has cached.
    """
    for ino in request.inos:
        if (inode := partition.find(ino)) is not None:
            partition.mark_changed(inode)
            inode.change += _INVALIDATION_INCREMENT
            inode.version += _INVALIDATION_INCREMENT
            inode.truncations += _INVALIDATION_INCREMENT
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
