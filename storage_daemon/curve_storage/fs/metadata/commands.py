"""Execute a committed command, producing its reply and the keys that it changes.

The result is the same on every replica, because it depends only on the stored keys and on the Raft log entry.
"""

from __future__ import annotations

import errno
from typing import NamedTuple, assert_never

from msgspec.structs import replace

from curve_storage.errors import CurveError
from curve_storage.fs.metadata import dump_import, keys, sessions
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metadata.ops import (
    compaction,
    directories,
    gc,
    journaled,
    leases,
    locks,
    quotas,
    read_leases,
    referrals,
    reservations,
    restores,
    slices,
    snapshot_catalog,
    snapshot_pages,
    space,
    stores,
    trash,
)
from curve_storage.fs.metadata.partition import (
    BYPASS_NO_LEASES,
    KeyReader,
    LeaseConflictError,
    Partition,
    error_reply,
    fail,
    missing_partition_error,
)
from curve_storage.fs.metadata.state import InodeLease, PartitionState
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.requests import Reply, RequestHeader, encode

_CONTINUATION_ERRNOS = (errno.EINPROGRESS, errno.ERANGE)
"""Errors after which the client continues with another command under the same request ID, so they are not cached."""


class CommandOutcome(NamedTuple):
    """The effect of one command.

    Attributes:
        result: The encoded reply, or the error that the client gets instead.
        changes: The new value of each changed key, or None if the key is deleted.
        ranges: Key ranges to delete before the changes are applied.
    """

    result: bytes | CurveError
    changes: dict[bytes, bytes | None]
    ranges: tuple[KeyRange, ...] = ()


def execute(stored: KeyReader, header: RequestHeader, wall: int, command: r.Command) -> CommandOutcome:
    """Execute a command against the stored keys, without modifying them.

    `wall` is the leader's wall-clock time in milliseconds. Errors of `stored` are propagated.
    """
    partition = Partition(stored, header.filesystem, header.partition, bypass_session=BYPASS_NO_LEASES)
    if isinstance(command, r.DropPartition):
        partition.state = PartitionState(dropped=True)
        return CommandOutcome(
            encode(Reply()), partition.changes(), ((partition.prefix, keys.prefix_end(partition.prefix)),)
        )
    if isinstance(command, r.ImportPage):
        return CommandOutcome(encode(Reply(dump_import.import_page(partition, command))), partition.keys)
    # Even if this partition has been imported completely, others may be missing.
    if isinstance(command, r.FormatPartition) and partition.get(keys.IMPORT) is not None:
        return CommandOutcome(encode(Reply(errno.EEXIST)), {})
    if isinstance(command, r.FormatPartition) and not partition.exists:
        partition.state = PartitionState(retention_ms=command.retention * 1000, wall=wall)
        partition.state.trash_retention_ms = command.trash_retention * 1000
        quotas.set_quota(partition, r.SetQuota(command.max_bytes, command.max_files))
        directories.create_root(partition, command.time)
    elif not partition.exists or partition.state.dropped:
        return CommandOutcome(missing_partition_error(header), {})
    partition.tick(wall)
    write_leases = {lease_id for lease_id, lease in partition.state.leases.items() if not lease.reinstated}
    if not header.session:
        try:
            reply = _execute_admin_command(partition, command)
            read_leases.check_changes(stored, partition, write_leases)
            return CommandOutcome(encode(reply), partition.changes())
        except (OSError, LeaseConflictError) as error:
            reply = error_reply(command, error)
        changes = _roll_back(stored, partition, wall, reply).changes() if reply.leased else {}
        return CommandOutcome(encode(reply), changes)
    session = sessions.load(partition, header.session)
    if (refusal := session.rejection(header)) is not None:
        return CommandOutcome(refusal, {})
    silent = session.check_silence(partition.state, command)
    result = session.on_command(header, partition.state.clock)
    if result is None:
        if isinstance(command, r.RenewSession) and command.resume and not silent:
            session.overdue = False
        # Read leases are checked after the command has modified the session, so keep a copy for the rollback.
        unchanged_session = replace(session, journals=dict(session.journals))
        try:
            reply = _execute_mount_command(stored, partition, session, header.session, command)
            read_leases.check_changes(stored, partition, write_leases)
        except (OSError, LeaseConflictError) as error:
            reply = error_reply(command, error)
            partition, session = _roll_back(stored, partition, wall, reply), unchanged_session
            # Only the journal of an expired lease can conflict with a read lease.
            if isinstance(command, r.ReplayJournal) and reply.leased is not None and reply.leased.shared:
                leases.reinstate(partition, header.session, command.lease, reply.leased.ino)
        result = encode(reply)
        if reply.leased is not None:
            session.cache_conflict(header, result)
        elif reply.errno not in _CONTINUATION_ERRNOS or not header.request_id:
            session.cache_reply(header, result)
    sessions.store(partition, header.session, session)
    return CommandOutcome(result, partition.changes())


def _roll_back(stored: KeyReader, failed: Partition, wall: int, reply: Reply) -> Partition:
    """Return the partition without the changes of a failed command. It records a conflict with a read lease."""
    partition = Partition(stored, failed.filesystem, failed.number)
    partition.tick(wall)
    if reply.leased is not None and reply.leased.shared:
        read_leases.record_contention(stored, partition, failed)
    return partition


def _execute_admin_command(partition: Partition, command: r.Command) -> Reply:
    """Execute an administrator's command. Raises OSError or LeaseConflictError."""
    match command:
        case r.FormatPartition():
            return r.UsageReply(usage=partition.state.usage)
        case r.SetQuota():
            return quotas.set_quota(partition, command)
        case r.CreateQuotaDirectory():
            return quotas.create(partition, command)
        case r.DeleteQuotaDirectory():
            return quotas.delete(partition, command)
        case r.AddReferral():
            return r.EntryReply(entry=referrals.add(partition, command))
        case r.AcceptName():
            return referrals.accept(partition, command)
        case r.RevokeName():
            return referrals.revoke(partition, command)
        case r.RemoveReferral():
            return referrals.remove(partition, command)
        case r.ReportPartitions():
            return space.report_partitions(partition, command)
        case r.EvictSession():
            session = sessions.load(partition, command.session)
            reply = _end_session(partition, session, command.session)
            sessions.store(partition, command.session, session)
            return reply
        case r.SetStores():
            return stores.set_table(partition, command)
        case r.HoldGarbage():
            return space.hold_garbage(partition, command)
        case r.SetTrashRetention():
            partition.state.trash_retention_ms = command.seconds * 1000
            return Reply()
        case r.PurgeTrash():
            return trash.purge(partition, command.ids)
        case r.DeleteSnapshot():
            return snapshot_catalog.delete(partition, command)
    fail(errno.EINVAL)


def _end_session(partition: Partition, session: sessions.MountSession, session_id: int) -> Reply:
    session.ended, session.replies = True, {}
    if session.journals:
        session.on_journal_rejected(partition.state.clock)
    partition.delete(keys.key(keys.OPEN_SESSION, session_id))
    reservations.release_all(partition, session_id)
    return leases.release_leases(partition, session)


def _execute_maintenance_command(
    partition: Partition, session: sessions.MountSession, session_id: int, command: r.MaintenanceCommand
) -> Reply:
    """Execute a command of a maintenance session. Raises OSError or LeaseConflictError."""
    if isinstance(command, r.SnapshotCommand):
        return _execute_snapshot_command(partition, session_id, command)
    match command:
        case r.RenewMaintenance():
            session.is_maintenance = True
            sessions.register_maintenance(partition, session_id, command.stores_version)
            return r.RenewReply(stores=stores.newer_than(partition, command.stores_version))
        case r.ReportStore():
            return space.report_store(partition, command)
        case r.CollectGarbage():
            return gc.collect(partition, command)
        case r.Compact():
            return compaction.compact(partition, command)
        case r.ForgetChangedChunks():
            return compaction.forget_changed(partition, command)
        case r.RecordOrphanScan():
            return space.record_orphan_scan(partition)
        case r.RestoreTrash():
            return trash.restore(partition, command)
        case r.ExpireTrash():
            return trash.expire(partition)
        case _:
            assert_never(command)


def _execute_snapshot_command(partition: Partition, session_id: int, command: r.SnapshotCommand) -> Reply:
    match command:
        case r.BeginSnapshot():
            return snapshot_catalog.begin(partition, session_id, command)
        case r.CommitSnapshot():
            return snapshot_catalog.commit(partition, session_id, command)
        case r.PinSnapshot():
            return snapshot_catalog.pin(partition, session_id, command)
        case r.UnpinSnapshot():
            return snapshot_catalog.unpin(partition, session_id, command)
        case r.ForgetSnapshot():
            return snapshot_catalog.forget(partition, command)
        case r.BeginCapture():
            return snapshot_pages.begin(partition, command)
        case r.QuiesceWriters():
            return snapshot_pages.quiesce(partition, command)
        case r.ResumeWriters():
            return snapshot_pages.resume(partition, command)
        case r.AddSnapshotPage():
            return snapshot_pages.add_page(partition, command)
        case r.EndCapture():
            return snapshot_pages.end(partition, command)
        case r.BeginRestore():
            return restores.begin(partition, session_id, command)
        case r.AddRestoredItems():
            return restores.add_items(partition, command)
        case r.FinishRestore():
            return restores.finish(partition, command)
        case r.AbortRestore():
            return restores.abort(partition, command)
        case _:
            assert_never(command)


def _execute_mount_command(
    stored: KeyReader, partition: Partition, session: sessions.MountSession, session_id: int, command: r.Command
) -> Reply:
    """Execute the command of a mount or of a maintenance session. Raises OSError or LeaseConflictError."""
    if isinstance(command, r.MaintenanceCommand):
        return _execute_maintenance_command(partition, session, session_id, command)
    # Make the command wait for the mount's own outstanding journals. If it overtook the journal of an expired lease,
    # that journal would be rejected.
    if not isinstance(command, r.InvalidateInodes):
        partition.unreturned = dict.fromkeys(session.journals, InodeLease(session_id, 0))
    if partition.state.captures and isinstance(command, r.JournaledCommand | r.Append | r.LateWrite):
        snapshot_pages.check_not_frozen(partition)
    if session.overdue and isinstance(command, (r.Write, r.LateWrite)):
        fail(errno.ETIME)
    if journaled.changes_content(command):
        locks.check_not_revoked(partition, command.ino, session_id)  # type: ignore[union-attr]
    if isinstance(command, r.Write) and command.reserved:
        partition.reserving_session = session_id
    match command:
        case (
            r.CreateInode()
            | r.Write()
            | r.Remove()
            | r.SetAttributes()
            | r.Rename()
            | r.Link()
            | r.Allocate()
            | r.SetXattr()
        ):
            return journaled.apply(partition, command)
        case r.Append():
            return slices.append(partition, command)
        case r.LateWrite():
            locks.check_late_write(partition, command.write.ino, session_id)
            return slices.late_write(partition, command)
        case r.ReserveQuota():
            return reservations.reserve(partition, session_id, command)
        case r.RecallReservations():
            return reservations.recall(partition, command)
        case r.SetWriteError():
            # If the mount has lost its lock, the file belongs to the new lock holder, who must not get this error.
            if command.errno:
                locks.check_not_revoked(partition, command.ino, session_id)
            return slices.set_write_error(partition, command)
        case r.ReplayJournal():
            return leases.replay_journal(stored, partition, session, command)
        case r.AcquireLease():
            return leases.acquire_lease(partition, session, session_id, command)
        case r.ReleaseLeases():
            # Earlier data processes are fenced, and their journals are forgotten here. Nothing else refers to their
            # uncommitted objects.
            session.oldest_generation = session.generation
            read_leases.release(partition, session_id)
            return leases.release_leases(partition, session)
        case r.AcquireReadLease():
            return read_leases.acquire(partition, session_id, command)
        case r.ReleaseReadLease():
            return read_leases.release(partition, session_id, command.lease)
        case r.InvalidateInodes():
            return leases.invalidate_inodes(partition, command)
        case r.SetLock():
            return locks.set_lock(partition, command, session_id)
        case r.CloseLocks():
            return locks.close_locks(partition, command, session_id)
        case r.RequestSpace():
            return space.request_space(partition)
        case r.RenewSession():
            if command.limit:
                stores.check_mount_level(partition, command.level)
                sessions.register_mount(partition, session_id, command)
            for ino in command.open_inos:
                if (inode := partition.peek(ino)) is not None and not inode.links:
                    gc.retain_open(partition, partition.inode(ino))
            return r.RenewReply(overdue=session.overdue, stores=stores.newer_than(partition, command.stores_version))
        case r.OpenUnlinked():
            if (inode := partition.peek(command.ino)) is not None and not inode.links:
                gc.retain_open(partition, partition.inode(command.ino))
            return Reply()
        case r.CloseUnlinked():
            if (inode := partition.peek(command.ino)) is not None and inode.open_unlinked:
                slices.uncharge_unlinked(partition, partition.inode(command.ino))
            return Reply()
        case r.EndSession():
            # The read leases of an evicted mount must expire instead, because it may still be using them.
            read_leases.release(partition, session_id)
            return _end_session(partition, session, session_id)
        case (
            r.FormatPartition()
            | r.DropPartition()
            | r.SetQuota()
            | r.CreateQuotaDirectory()
            | r.DeleteQuotaDirectory()
            | r.AddReferral()
            | r.AcceptName()
            | r.RevokeName()
            | r.RemoveReferral()
            | r.ReportPartitions()
            | r.ImportPage()
            | r.EvictSession()
            | r.SetStores()
            | r.HoldGarbage()
            | r.SetTrashRetention()
            | r.PurgeTrash()
            | r.DeleteSnapshot()
        ):
            fail(errno.EINVAL)
        case _:
            assert_never(command)
