"""Pass each command to the operation that implements it, after the checks that depend on its sender.

`commands` calls this module on the metaservers, to apply a command to a *partition*, one part of a file system's
metadata. A command comes from an administrator or from a *session*, which is a mount or a maintenance worker. The
functions here raise OSError if the command fails, and LeaseConflictError if it must wait for a lease or a delegation.
The caller then discards the command's changes.

A mount can hold these rights:

    Write lease   It changes certain inodes locally, and sends the changes later as a *journal*.
    Read lease    It answers queries about certain inodes from memory.
    Delegation    It acknowledges writes to one file before it sends them. If the delegation is revoked, this *former
                  holder* may still have unsent writes.
    Reservation   Quota is set aside for the writes that it has acknowledged but not sent.

A session uploads objects first, and then *commits* them with a command that adds them to a file. An object that is not
committed, and no longer can be, is an *orphan*. The maintenance worker deletes those.
"""

import errno
from typing import Final, assert_never

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import (
    compaction,
    content,
    delegations,
    exclusive_access,
    gc,
    journal_replay,
    journaled,
    leases,
    locks,
    quotas,
    read_leases,
    referrals,
    reservations,
    restores,
    snapshot_catalog,
    snapshot_pages,
    store_shortage,
    store_space,
    stores,
    trash,
    unlinked_inodes,
    write_errors,
)
from curve_storage.fs.metadata.partition import (
    KeyReader,
    Partition,
    fail,
)
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.compaction import Compact, ForgetChangedChunks
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation, ReturnDelegation, RevokeDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode, EntryReply, Link, Remove, Rename
from curve_storage.fs.protocol.requests.exclusive_access import AcquireExclusiveAccess, ReleaseExclusiveAccess
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, CollectGarbage, OpenUnlinked
from curve_storage.fs.protocol.requests.leases import (
    AcquireLease,
    InvalidateInodes,
    ReleaseLeases,
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.locks import CloseLocks, ReturnLocks, SetLock, TakeLocks
from curve_storage.fs.protocol.requests.partitions import DropPartition, FormatPartition, ImportPage, SetKeyRecord
from curve_storage.fs.protocol.requests.privileged import AdminCommand, MaintenanceCommand, SnapshotCommand
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory, SetQuota, UsageReply
from curve_storage.fs.protocol.requests.read_leases import AcquireReadLease, ReleaseReadLease
from curve_storage.fs.protocol.requests.referrals import AcceptName, AddReferral, RemoveReferral, RevokeName
from curve_storage.fs.protocol.requests.reservations import RecallReservations, ReserveQuota
from curve_storage.fs.protocol.requests.restores import AbortRestore, AddRestoredItems, BeginRestore, FinishRestore
from curve_storage.fs.protocol.requests.sessions import (
    EndSession,
    EvictSession,
    RenewMaintenance,
    RenewReply,
    RenewSession,
    ResumeAfterRescue,
)
from curve_storage.fs.protocol.requests.slices import Allocate, Append, SetWriteError, Write
from curve_storage.fs.protocol.requests.snapshots import (
    AddSnapshotPage,
    BeginCapture,
    BeginSnapshot,
    CommitSnapshot,
    DeleteSnapshot,
    EndCapture,
    ForgetSnapshot,
    PinSnapshot,
    QuiesceWriters,
    ResumeWriters,
    UnpinSnapshot,
)
from curve_storage.fs.protocol.requests.space import (
    HoldGarbage,
    RecordOrphanScan,
    RefuseGrowth,
    ReportPartitions,
    ReportStore,
    RequestSpace,
)
from curve_storage.fs.protocol.requests.stores import SetStores
from curve_storage.fs.protocol.requests.traits import Changes
from curve_storage.fs.protocol.requests.trash import ExpireTrash, PurgeTrash, RestoreTrash, SetTrashRetention

_INOS_SKIPPED_BY_RESCUE: Final = 1 << 32
"""More inode numbers than a partition can have issued while one of its replicas was behind."""


def run_admin_command(partition: Partition, command: Command) -> Reply:
    """Execute an administrator's command."""
    if not isinstance(command, AdminCommand):
        fail(errno.EINVAL)
    match command:
        case FormatPartition():
            # `commands.execute` has just formatted the partition, or this is a retry.
            return UsageReply(usage=partition.state.usage)
        case SetQuota():
            return quotas.set_quota(partition, command)
        case CreateQuotaDirectory():
            return quotas.create(partition, command)
        case DeleteQuotaDirectory():
            return quotas.delete(partition, command)
        case AddReferral():
            return EntryReply(entry=referrals.add(partition, command))
        case AcceptName():
            return referrals.accept(partition, command)
        case RevokeName():
            return referrals.revoke(partition, command)
        case RemoveReferral():
            return referrals.remove(partition, command)
        case ReportPartitions():
            return store_space.report_partitions(partition, command)
        case EvictSession():
            return _evict_session(partition, command.session)
        case ResumeAfterRescue():
            # The copyset continues from one replica, which may lack acknowledged commands. No mount may go on with its
            # cached state, and no inode number that a lost command has issued may be issued again.
            for session_id in sorted({*sessions.list_open(partition), *command.mounts}):
                _evict_session(partition, session_id)
            partition.state.ino_counter += _INOS_SKIPPED_BY_RESCUE
            return Reply()
        case SetStores():
            return stores.set_table(partition, command)
        case SetKeyRecord():
            # This is a copy of the file system's encrypted data key. It begins with its version, so `max` is the newer.
            partition.put(keys.KEY_RECORD, max(command.record, partition.get(keys.KEY_RECORD) or b""))
            return Reply()
        case HoldGarbage():
            return store_space.hold_garbage(partition, command)
        case SetTrashRetention():
            partition.state.trash_retention_ms = command.seconds * 1000
            return Reply()
        case PurgeTrash():
            return trash.purge(partition, command.ids)
        case DeleteSnapshot():
            return snapshot_catalog.delete(partition, command)
        case DropPartition() | ImportPage():
            # `commands.execute` handles these itself, because they need no existing partition.
            fail(errno.EINVAL)
        case _:
            assert_never(command)


def run_session_command(
    stored: KeyReader, partition: Partition, session: sessions.MountSession, session_id: int, command: Command
) -> Reply:
    """Execute the command of a mount or of a maintenance session. `stored` has the keys from before the command."""
    _track_uncommitted_objects(session, command)
    if isinstance(command, MaintenanceCommand):
        return _run_maintenance_command(partition, session, session_id, command)
    partition.session = session_id
    _block_on_own_journals(partition, session, session_id, command)
    _check_may_change(partition, session, session_id, command)
    # The mount has reserved quota for this write in advance, so the growth is taken from that reservation.
    if isinstance(command, (Write, Append)) and command.reserved:
        partition.reserving_session = session_id
    reply = _run_mount_command(stored, partition, session, session_id, command)
    # Block the command if its reply has an inode that is delegated to another mount, whose writes may be missing. This
    # covers every command that depends on a file's content or size, because each of those returns the inode.
    delegations.check_reply(reply, session_id)
    return reply


def _track_uncommitted_objects(session: sessions.MountSession, command: Command) -> None:
    """Record a session's promise to commit no object with a number below `oldest_object`, and hold it to that."""
    if isinstance(command, (RenewSession, RenewMaintenance)):
        session.oldest_object = max(session.oldest_object, command.oldest_object)
    elif isinstance(command, (Write, Append, Compact)):
        # A command that breaks the promise was delayed, and its objects may have been deleted as orphans meanwhile.
        added = command.added if isinstance(command, Compact) else command.slices
        if any(each.objects and each.objects.number < session.oldest_object for each in added):
            fail(errno.ESTALE)


def _block_on_own_journals(
    partition: Partition, session: sessions.MountSession, session_id: int, command: Command
) -> None:
    """Make the mount's expired write leases block its command too, until it has sent their journals.

    If the command touched an inode of such a lease, the journal would be rejected, and its changes would be lost.
    """
    # The mount sends this command when a journal has been rejected already, and releases that lease only afterwards.
    if isinstance(command, InvalidateInodes):
        return
    # These include the live leases, which block the command anyway.
    unreleased_lease_ids = session.journals.keys()
    # The lease record serves only to name the holder in the conflict.
    partition.unreleased_leases = dict.fromkeys(unreleased_lease_ids, InodeLease(session_id, quota_dir=0))


def _check_may_change(partition: Partition, session: sessions.MountSession, session_id: int, command: Command) -> None:
    """Raise if a command would change something that this mount may not change now."""
    # While a snapshot of several partitions is being captured, they are briefly frozen, so that it sees them all at the
    # same instant.
    if partition.state.captures and command.traits.changes is not Changes.NOTHING:
        snapshot_pages.check_not_frozen(partition)
    # The mount was out of contact for so long that the writes which it has buffered are too old to be applied.
    # An append has been buffered only if it uses a reservation.
    if session.overdue and (isinstance(command, Write) or (isinstance(command, Append) and command.reserved)):
        fail(errno.ETIME)
    # A mount whose lock on the file was revoked must not overwrite the data of the next lock holder.
    if journaled.changes_content(command):
        locks.check_not_revoked(partition, command.ino, session_id)  # type: ignore[union-attr]
        delegations.check_former_holder(partition, command.ino, session_id)  # type: ignore[union-attr]
    # A mount takes a delegation or a lock in order to change the file, so it too waits for the former holder's writes.
    elif isinstance(command, AcquireDelegation) or (isinstance(command, SetLock) and not command.release):
        delegations.check_former_holder(partition, command.ino, session_id)


def _run_mount_command(
    stored: KeyReader, partition: Partition, session: sessions.MountSession, session_id: int, command: Command
) -> Reply:
    match command:
        case CreateInode() | Write() | Remove() | SetAttributes() | Rename() | Link() | Allocate() | SetXattr():
            return journaled.apply(partition, command)
        case AcquireDelegation() | ReturnDelegation():
            return journaled.apply(partition, command)
        case RevokeDelegation():
            return delegations.revoke(partition, command)
        case Append():
            return content.append(partition, command)
        case ReserveQuota():
            return reservations.reserve(partition, session_id, command)
        case RecallReservations():
            return reservations.recall(partition, command)
        case SetWriteError():
            # If the mount has lost its lock, the file belongs to the new lock holder, who must not get this error.
            if command.errno:
                locks.check_not_revoked(partition, command.ino, session_id)
            return write_errors.set_error(partition, command)
        case ReplayJournal():
            return journal_replay.replay_journal(stored, partition, session, command)
        case AcquireLease():
            return leases.acquire_lease(partition, session, session_id, command)
        case ReleaseLeases():
            # A new data process sends this after it has recovered the journals of its predecessors. Those are fenced,
            # so their remaining objects are orphans. The generation numbers the mount's data processes.
            session.oldest_generation = session.generation
            read_leases.release(partition, session_id)
            return leases.release_leases(partition, session)
        case AcquireReadLease():
            return read_leases.acquire(partition, session_id, command)
        case ReleaseReadLease():
            return read_leases.release(partition, session_id, command.lease)
        case InvalidateInodes():
            return journal_replay.invalidate_inodes(partition, command, session_id)
        case SetLock():
            return locks.set_lock(partition, command, session_id)
        case CloseLocks():
            return locks.close_locks(partition, command, session_id)
        case TakeLocks():
            return locks.take_locks(partition, command, session_id)
        case ReturnLocks():
            return locks.return_locks(partition, command, session_id)
        case RequestSpace():
            return store_shortage.request_space(partition, session_id, command)
        case RefuseGrowth():
            # The leader proposes this in place of a command for which a metaserver's disk has no room.
            fail(errno.ENOSPC)
        case AcquireExclusiveAccess():
            return exclusive_access.acquire(partition, command, session_id)
        case ReleaseExclusiveAccess():
            return exclusive_access.release(partition, command.ino, session_id)
        case RenewSession():
            return _renew_session(partition, session, session_id, command)
        case OpenUnlinked():
            _retain_if_unlinked(partition, session_id, command.ino)
            return Reply()
        case CloseUnlinked():
            if (inode := partition.peek(command.ino)) is not None and inode.open_unlinked:
                unlinked_inodes.record_close(partition, partition.inode(command.ino), session_id)
            return Reply()
        case EndSession():
            # This is not part of `_end_session`, which also serves evictions. An evicted mount may still be using its
            # read leases, so those must expire instead.
            read_leases.release(partition, session_id)
            return _end_session(partition, session, session_id)
        case _:
            if isinstance(command, (AdminCommand, MaintenanceCommand)):
                fail(errno.EINVAL)
            assert_never(command)


def _renew_session(
    partition: Partition, session: sessions.MountSession, session_id: int, command: RenewSession
) -> RenewReply:
    # Only the mount's registration and its periodic renewals set `limit`, the time that it may be out of contact. The
    # others are sent for a single purpose, and leave the list of open sessions alone.
    if command.limit:
        sessions.register_mount(partition, session_id, command)
    for ino in command.open_inos:
        _retain_if_unlinked(partition, session_id, ino)
    return RenewReply(overdue=session.overdue, stores=stores.newer_than(partition, command.stores_version))


def _retain_if_unlinked(partition: Partition, session_id: int, ino: int) -> None:
    """Postpone the removal of a file that a mount has open, if the file has been deleted."""
    # Unlike `inode`, `peek` does not conflict with a lease on the file.
    if (inode := partition.peek(ino)) is not None and not inode.links:
        unlinked_inodes.retain_open(partition, partition.inode(ino), session_id)


def _evict_session(partition: Partition, session_id: int) -> Reply:
    session = sessions.load(partition, session_id)
    reply = _end_session(partition, session, session_id)
    sessions.store(partition, session_id, session)
    return reply


def _end_session(partition: Partition, session: sessions.MountSession, session_id: int) -> Reply:
    """Mark a session as permanently ended, and release its quota reservations, write leases and exclusive access."""
    session.ended = True
    session.replies = {}
    partition.delete(keys.key(keys.OPEN_SESSION, session_id))
    reservations.release_all(partition, session_id)
    return leases.release_leases(partition, session)


def _run_maintenance_command(
    partition: Partition, session: sessions.MountSession, session_id: int, command: MaintenanceCommand
) -> Reply:
    """Execute a command of a maintenance session."""
    if isinstance(command, SnapshotCommand):
        return _run_snapshot_command(partition, session_id, command)
    match command:
        case RenewMaintenance():
            session.is_maintenance = True
            sessions.register_maintenance(partition, session_id, command.stores_version)
            return RenewReply(stores=stores.newer_than(partition, command.stores_version))
        case ReportStore():
            return store_space.report_store(partition, command)
        case CollectGarbage():
            return gc.collect(partition, command)
        case Compact():
            return compaction.compact(partition, command)
        case ForgetChangedChunks():
            return compaction.forget_changed(partition, command)
        case RecordOrphanScan():
            return store_space.record_orphan_scan(partition)
        case RestoreTrash():
            return trash.restore(partition, command)
        case ExpireTrash():
            return trash.expire(partition, command)
        case _:
            assert_never(command)


def _run_snapshot_command(partition: Partition, session_id: int, command: SnapshotCommand) -> Reply:
    match command:
        case BeginSnapshot():
            return snapshot_catalog.begin(partition, session_id, command)
        case CommitSnapshot():
            return snapshot_catalog.commit(partition, session_id, command)
        case PinSnapshot():
            return snapshot_catalog.pin(partition, session_id, command)
        case UnpinSnapshot():
            return snapshot_catalog.unpin(partition, session_id, command)
        case ForgetSnapshot():
            return snapshot_catalog.forget(partition, command)
        case BeginCapture():
            return snapshot_pages.begin(partition, command)
        case QuiesceWriters():
            return snapshot_pages.quiesce(partition, command)
        case ResumeWriters():
            return snapshot_pages.resume(partition, command)
        case AddSnapshotPage():
            return snapshot_pages.add_page(partition, command)
        case EndCapture():
            return snapshot_pages.end(partition, command)
        case BeginRestore():
            return restores.begin(partition, session_id, command)
        case AddRestoredItems():
            return restores.add_items(partition, command)
        case FinishRestore():
            return restores.finish(partition, command)
        case AbortRestore():
            return restores.abort(partition, command)
        case _:
            assert_never(command)
