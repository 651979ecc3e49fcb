"""Grant, renew and end write leases, which let one mount change certain inodes locally and keep others away.

This runs on the metaserver, in a *partition*: the part of a file system's metadata that one copyset holds. A *quota
directory* is a directory directly below the root that has its own quota.

A lease covers inodes of one quota directory. The holder records its changes in a journal and sends them in batches (see
`journal_replay`). Each lease has a *share* of every quota set aside, so that those changes cannot fail. Each inode
stores the ID of its lease, so removing the lease from the partition's state releases all of its inodes in one step.

A request that touches a leased inode gets a `LeaseConflict` and waits. The holder is notified, sends the rest of its
journal and releases the lease.

A lease that is not renewed *expires*, on the partition's clock, which only commands advance. Its journal can still
arrive *late*, so the mount's *session* record lists the lease in `journals` until the mount releases it. Other
mounts no longer wait, but a command that touches one of the inodes clears its lease ID, and the journal then fails.

If a late journal has to wait for a read lease that another mount has taken since, `journal_replay` puts its lease back
as `reinstated`. That keeps other mounts away from the inodes during the wait, but allows the holder no new changes.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import keys, promises
from curve_storage.fs.metadata.ops import attributes, lease_ahead
from curve_storage.fs.metadata.partition import LeaseConflictError, Partition, fail
from curve_storage.fs.metadata.sessions import MountSession
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, Inode
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.leases import (
    INO_RANGE_SIZE,
    MAX_UNSENT_ENTRIES,
    AcquireLease,
    AcquireReply,
    LeaseGrant,
)
from curve_storage.units import MiB

MAX_LEASES: Final = 256
"""The maximum number of live leases in one partition."""
_SHARE_BYTES: Final = 256 * MiB
"""The largest unused share of a byte quota that a lease is granted."""
_SHARE_FILES: Final = 4 * MAX_UNSENT_ENTRIES
"""The largest unused share of a quota on the number of files that a lease is granted."""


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
    # Loading an inode raises LeaseConflictError if a live lease already covers it.
    try:
        inode = partition.inode(request.ino)
    except LeaseConflictError as occupied:
        fail(errno.EAGAIN if occupied.leased.session == session_id else errno.EBUSY)
    # The holder needs a copy of all extended attributes, so an inode with large ones is not leased.
    xattrs = attributes.read_small_xattrs(partition, inode)
    if xattrs is None or not _may_be_leased(partition, inode):
        return AcquireReply()
    inode.lease = _find_lease(partition, session_id, inode.quota_dir)
    if not inode.lease:
        _require_no_late_journal(partition, session, session_id)
        if len(partition.state.leases) >= MAX_LEASES:
            return AcquireReply()
        inode.lease = _create_lease(partition, session, session_id, inode.quota_dir)
    partition.mark_changed(inode)
    # A mount that walks a tree, as for `rm -r`, asks to lease the inode's neighbors too, which it will change next.
    ahead = [] if request.ahead is None else lease_ahead.lease_neighbors(partition, inode, request.ahead)
    # `partition.inodes` has the inodes that this request has changed, which are those that it has leased. The holder
    # can rename them without asking, so other mounts must drop their cached names now. The root and quota directories
    # are exempt, because they cannot be renamed.
    partition.stale_names.update(partition.inodes.keys() - {ROOT_INO, inode.quota_dir})
    grant = renew(partition, inode.lease, request.need_inos)
    return AcquireReply(inode=inode, xattrs=xattrs, grant=grant, ahead=ahead)


def _may_be_leased(partition: Partition, inode: Inode) -> bool:
    """Return whether the state of an inode and of its quota directory allows a lease."""
    if not inode.links or partition.is_in_deleted_quota_dir(inode) or partition.get(keys.key(keys.LOCKS, inode.ino)):
        return False
    quota_dir = partition.get_quota_dir(inode.quota_dir)
    # A lease would let the directory grow. It must not if it is in the trash, or has too many deleted files that await
    # garbage collection. Nor is it leased while a restore is filling it.
    if quota_dir is not None and (not quota_dir.is_attached or partition.has_too_much_deleted(quota_dir)):
        return False
    # A capture is a snapshot that is being taken. It needs a moment at which no mount has unsent changes.
    for capture in partition.state.captures.values():
        if capture.covers(inode.quota_dir) and partition.state.clock < capture.no_leases_until:
            return False
    return True


def _find_lease(partition: Partition, session_id: int, quota_dir: int) -> int:
    """Return the ID of the lease under which a mount may make changes in a quota directory, or 0 if it has none."""
    # There is at most one, because `acquire_lease` creates a lease only if it finds none.
    found = 0
    for lease_id, lease in partition.state.leases.items():
        if lease.session == session_id and lease.quota_dir == quota_dir and not lease.reinstated:
            found = lease_id
    return found


def _create_lease(partition: Partition, session: MountSession, session_id: int, quota_dir: int) -> int:
    """Add a lease with an empty journal, and return its ID."""
    partition.state.last_lease_id += 1
    lease_id = partition.state.last_lease_id
    partition.state.leases[lease_id] = InodeLease(session_id, quota_dir)
    # The value counts the entries of the lease's journal that have been applied.
    session.journals[lease_id] = 0
    return lease_id


def _require_no_late_journal(partition: Partition, session: MountSession, session_id: int) -> None:
    """Raise LeaseConflictError if a mount has not finished the journal of an expired lease.

    Without this check, a mount could have two journals in one quota directory, and the newer changes could be applied
    before the older ones. With it, the mount's open journals all belong to different quota directories. They share no
    inode, so their order does not matter.
    """
    for lease_id in session.journals:
        lease = partition.state.leases.get(lease_id)
        if lease is None or lease.reinstated:
            # A conflict with its own session makes the mount finish that journal, and then repeat the request. The
            # error reports only the session of the lease, so the quota directory does not matter.
            raise LeaseConflictError(lease_id, InodeLease(session_id, quota_dir=0))


def renew(partition: Partition, lease_id: int, need_inos: bool) -> LeaseGrant:
    """Renew a lease, and top up the quota set aside for it to a quarter of what is free. That share never shrinks.

    With `need_inos`, the returned grant also contains a new range of inode numbers.
    """
    state = partition.state
    lease = state.leases[lease_id]
    lease.last_seen = state.clock
    quota_dir = partition.get_quota_dir(lease.quota_dir)
    free_bytes = promises.unpromised_bytes(state, quota_dir, except_lease=lease_id)
    free_files = promises.unpromised_files(state, quota_dir, except_lease=lease_id)
    lease.bytes = max(lease.bytes, lease.used_bytes + min(_SHARE_BYTES, free_bytes // 4))
    lease.files = max(lease.files, lease.used_files + min(_SHARE_FILES, free_files // 4))
    grant = LeaseGrant(lease_id, lease.bytes, lease.files)
    # The mount numbers the files that it creates locally. It gets no range if the partition's numbers have run out.
    if need_inos and state.ino_counter + INO_RANGE_SIZE < 1 << INO_BITS:
        grant.first_ino = (partition.number << INO_BITS) | (state.ino_counter + 1)
        state.ino_counter += INO_RANGE_SIZE
    return grant


def end(partition: Partition, lease_id: int) -> None:
    """End a lease, if it is live, so that other mounts can use its inodes."""
    if (lease := partition.state.leases.pop(lease_id, None)) is not None:
        # The holder's kernel may still cache these inodes, so the leader must send it invalidations from now on.
        partition.ended_leases.add(lease.quota_dir)


def release_leases(partition: Partition, session: MountSession) -> Reply:
    """Release all leases of a session and forget its journals."""
    for lease in session.journals:
        end(partition, lease)
    session.journals = {}
    return Reply()
