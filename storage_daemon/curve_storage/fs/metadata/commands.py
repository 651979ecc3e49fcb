"""Execute a committed command, producing its reply and the keys that it changes.

The result is the same on every replica, because it depends only on the stored keys and on the Raft log entry.

A command comes from an administrator or from a session, which is a mount or a maintenance worker. An administrator's
commands are idempotent. A session's commands are not, so their replies are cached for retries (see `sessions`).

A command runs on a `Partition`, which buffers its changes, so a failed one is undone by dropping that object. The
partition's clock counts milliseconds, and only commands advance it.

Two kinds of lease can block a command, whose sender then waits for the lease to end and tries again:

- A *write lease* lets one mount change some inodes locally, and send the changes later as batches of its *journal*. A
  conflict is raised as soon as the command reads such an inode. A journal that arrives after its lease has expired is
  still applied, unless a command has touched one of its inodes since. If it must first wait for a read lease, the write
  lease is *reinstated* to keep other mounts away meanwhile. See `ops.leases`.
- A *read lease* lets mounts cache inodes. It blocks only changes, so it is checked after the command has run, when
  those are known. See `ops.read_leases`.

A blocked command's reply describes the lease in `leased`, where `shared` means that it is a read lease. An *orphan* is
an object that no file refers to, and that no session may still commit. The maintenance worker deletes those.
"""

from __future__ import annotations

import errno
from collections.abc import Collection
from typing import NamedTuple, assert_never

from msgspec.structs import replace

from curve_storage.errors import CurveError
from curve_storage.fs.metadata import dump_import, keys, sessions
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metadata.ops import (
    compaction,
    content,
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
    snapshot_catalog,
    snapshot_pages,
    store_shortage,
    store_space,
    stores,
    trash,
    unlinked_inodes,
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
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.compaction import Compact, ForgetChangedChunks
from curve_storage.fs.protocol.requests.directories import CreateInode, EntryReply, Link, Remove, Rename
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, CollectGarbage, OpenUnlinked
from curve_storage.fs.protocol.requests.leases import (
    AcquireLease,
    InvalidateInodes,
    ReleaseLeases,
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.locks import CloseLocks, DelegateLocks, RecallLocks, ReturnLocks, SetLock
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

_CONTINUATION_ERRNOS = (errno.EINPROGRESS, errno.ERANGE)
"""Errors after which the client continues with another command under the same request ID, so they are not cached.

EINPROGRESS means that a large truncation or allocation is partly done, and ERANGE that an append must be split again.
"""


class CommandOutcome(NamedTuple):
    """The effect of one command.

    Attributes:
        result: The encoded reply, or the error that the client gets instead.
        changes: The new value of each changed key, or None if the key is deleted.
        ranges: Key ranges to delete before the changes are applied.
        stale_names: The inodes whose names other mounts must stop caching.
        ended_leases: The quota directories in which the command has ended a lease.
        is_duplicate: Whether the result is the cached reply to an earlier attempt.
        is_leased: Whether the command is a batch of a live write lease. No other mount has cached its inodes, so the
            reply need not wait for any cache to be invalidated.
    """

    result: bytes | CurveError
    changes: dict[bytes, bytes | None]
    ranges: tuple[KeyRange, ...] = ()
    stale_names: Collection[int] = ()
    ended_leases: Collection[int] = ()
    is_duplicate: bool = False
    is_leased: bool = False


def execute(stored: KeyReader, header: RequestHeader, wall: int, command: Command) -> CommandOutcome:
    """Execute a command against the stored keys, without modifying them.

    `wall` is the leader's wall-clock time in milliseconds. Errors of `stored` are propagated.
    """
    # No write lease is bypassed: even the sender's own blocks the command, because its journal must be applied first.
    partition = Partition(stored, header.filesystem, header.partition, bypass_session=BYPASS_NO_LEASES)
    if isinstance(command, DropPartition):
        partition.state = PartitionState(dropped=True)
        # The range is deleted before the changes are applied, so the new state is the only key that remains.
        all_keys = (partition.prefix, keys.prefix_end(partition.prefix))
        return CommandOutcome(encode(Reply()), partition.changes(), ranges=(all_keys,))
    # An import fills a partition from a dump of the metadata, in place of formatting it. It returns only the keys that
    # it has put. `changes()` would add `partition.state`, and so overwrite the state that comes from the dump.
    if isinstance(command, ImportPage):
        return CommandOutcome(encode(Reply(dump_import.import_page(partition, command))), partition.keys)
    # Formatting must not report success for the target of an import. Even if this partition has been imported
    # completely, others may be missing.
    if isinstance(command, FormatPartition) and partition.get(keys.IMPORT) is not None:
        return CommandOutcome(encode(Reply(errno.EEXIST)), {})
    if isinstance(command, FormatPartition) and not partition.exists:
        _format(partition, wall, command)
    elif not partition.exists or partition.state.dropped:
        return CommandOutcome(missing_partition_error(header), {})

    partition.tick(wall)
    if header.session:
        return _run_for_session(stored, partition, header, wall, command)
    return _run_for_administrator(stored, partition, wall, command)


def _format(partition: Partition, wall: int, command: FormatPartition) -> None:
    """Give a new partition its state, its quota and its root directory."""
    partition.state = PartitionState(retention_ms=command.retention * 1000, wall=wall, encrypted=command.encrypted)
    partition.state.trash_retention_ms = command.trash_retention * 1000
    quotas.set_quota(partition, SetQuota(command.max_bytes, command.max_files))
    directories.create_root(partition, command.time)


def _live_write_leases(partition: Partition) -> set[int]:
    """Return the IDs of the write leases that have never expired.

    No reader can have cached their inodes, so changes under them need no check for read leases. `Partition.tick` has
    already removed the expired leases. A reinstated lease was expired for a while, so readers may have its inodes.

    Call this before the command runs, because the command may end a lease.
    """
    return {lease_id for lease_id, lease in partition.state.leases.items() if not lease.reinstated}


def _run_for_administrator(stored: KeyReader, partition: Partition, wall: int, command: Command) -> CommandOutcome:
    """Run an administrator's command, and discard its changes if it fails."""
    write_leases = _live_write_leases(partition)
    try:
        reply = _execute_admin_command(partition, command)
        read_leases.check_changes(stored, partition, write_leases)
        return CommandOutcome(encode(reply), partition.changes(), stale_names=partition.stale_names)
    except (OSError, LeaseConflictError) as error:
        reply = error_reply(command, error)
    # A command that a lease has blocked still advances the clock by which that lease expires.
    changes = _roll_back(stored, partition, wall, reply).changes() if reply.leased else {}
    return CommandOutcome(encode(reply), changes)


def _run_for_session(
    stored: KeyReader, partition: Partition, header: RequestHeader, wall: int, command: Command
) -> CommandOutcome:
    """Run a session's command exactly once. If it fails, its changes are discarded, but its arrival is recorded."""
    write_leases = _live_write_leases(partition)
    session = sessions.load(partition, header.session)
    # Refuse the command of an ended session or a replaced data process, and a late duplicate of an answered one.
    if (refusal := session.rejection(header)) is not None:
        return CommandOutcome(refusal, {})
    # This marks the mount as overdue if its previous command was too long ago (see below).
    was_silent = session.check_silence(partition.state, command)
    # If the command is a retry, this is its cached reply.
    result = session.on_command(header, partition.state.clock)
    is_duplicate = result is not None

    if result is None:
        # A mount becomes overdue when it was out of contact for so long that its unsent writes are too old to apply.
        # With `resume`, it declares that it has discarded them. If this very command ends another long silence, the
        # declaration does not cover the writes of that time, and the mount stays overdue.
        if isinstance(command, RenewSession) and command.resume and not was_silent:
            session.overdue = False
        # Read leases are checked after the command has modified the session, so keep a copy for the rollback.
        unchanged_session = replace(session, journals=dict(session.journals))
        try:
            reply = _execute_mount_command(stored, partition, session, header.session, command)
            read_leases.check_changes(stored, partition, write_leases)
        except (OSError, LeaseConflictError) as error:
            reply = error_reply(command, error)
            partition = _roll_back(stored, partition, wall, reply)
            session = unchanged_session
            # A read lease blocks this journal, which means that its write lease has expired. If another mount touched
            # one of its inodes during the wait, the journal would be rejected. Reinstating the lease prevents that.
            if isinstance(command, ReplayJournal) and reply.leased is not None and reply.leased.shared:
                leases.reinstate(partition, header.session, command.lease, reply.leased.ino)
        result = encode(reply)
        # A reply is normally cached under the ID of the kernel's FUSE request, by which the mount's next data process
        # finds it after a crash. A conflict or a continuation is followed by another command with that ID, which must
        # run. A conflict is therefore cached under the command's own sequence number, as is any reply without such an
        # ID.
        if reply.leased is not None:
            session.cache_conflict(header, result)
        elif reply.errno not in _CONTINUATION_ERRNOS or not header.request_id:
            session.cache_reply(header, result)

    sessions.store(partition, header.session, session)
    return CommandOutcome(
        result,
        partition.changes(),
        stale_names=partition.stale_names,
        ended_leases=partition.ended_leases,
        is_duplicate=is_duplicate,
        is_leased=isinstance(command, ReplayJournal) and command.lease in write_leases,
    )


def _roll_back(stored: KeyReader, failed: Partition, wall: int, reply: Reply) -> Partition:
    """Return the partition without the changes of a failed command.

    A conflict with a read lease is recorded in it. That stops the lease from being renewed, so that a retry succeeds.
    """
    # The command does not run on this object, so it needs no `bypass_session` to make write leases block it.
    partition = Partition(stored, failed.filesystem, failed.number)
    partition.tick(wall)
    if reply.leased is not None and reply.leased.shared:
        read_leases.record_contention(stored, partition, failed)
    return partition


def _execute_admin_command(partition: Partition, command: Command) -> Reply:
    """Execute an administrator's command. Raises OSError or LeaseConflictError."""
    if not isinstance(command, AdminCommand):
        fail(errno.EINVAL)
    match command:
        case FormatPartition():
            # `execute` has just formatted the partition, or this is a retry.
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
            session = sessions.load(partition, command.session)
            reply = _end_session(partition, session, command.session)
            sessions.store(partition, command.session, session)
            return reply
        case SetStores():
            return stores.set_table(partition, command)
        case SetKeyRecord():
            # A record begins with its version, so the greater one is the newer one.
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
            # `execute` handles these itself, because they need no existing partition.
            fail(errno.EINVAL)
        case _:
            assert_never(command)


def _end_session(partition: Partition, session: sessions.MountSession, session_id: int) -> Reply:
    """Mark a session as permanently ended, and release its quota reservations and write leases."""
    session.ended = True
    session.replies = {}
    partition.delete(keys.key(keys.OPEN_SESSION, session_id))
    reservations.release_all(partition, session_id)
    return leases.release_leases(partition, session)


def _execute_maintenance_command(
    partition: Partition, session: sessions.MountSession, session_id: int, command: MaintenanceCommand
) -> Reply:
    """Execute a command of a maintenance session. Raises OSError or LeaseConflictError."""
    if isinstance(command, SnapshotCommand):
        return _execute_snapshot_command(partition, session_id, command)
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


def _execute_snapshot_command(partition: Partition, session_id: int, command: SnapshotCommand) -> Reply:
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


def _execute_mount_command(
    stored: KeyReader, partition: Partition, session: sessions.MountSession, session_id: int, command: Command
) -> Reply:
    """Execute the command of a mount or of a maintenance session. Raises OSError or LeaseConflictError."""
    if isinstance(command, (RenewSession, RenewMaintenance)):
        session.oldest_object = max(session.oldest_object, command.oldest_object)
    elif isinstance(command, (Write, Append, Compact)):
        # The session has since promised to commit no object with a number below `oldest_object`. It has therefore given
        # up on this command, and the objects may have been deleted as orphans.
        added = command.added if isinstance(command, Compact) else command.slices
        if any(each.objects and each.objects.number < session.oldest_object for each in added):
            fail(errno.ESTALE)
    if isinstance(command, MaintenanceCommand):
        return _execute_maintenance_command(partition, session, session_id, command)
    # The keys of `session.journals` are the IDs of the leases that the mount has not released, including expired ones.
    # All of them must block its command. Otherwise the command could touch an inode of an expired lease, and the
    # journal would then be rejected, which loses its changes.
    #
    # `InvalidateInodes` is exempt. The mount sends it when a journal has been rejected already, and releases that lease
    # only afterwards.
    if not isinstance(command, InvalidateInodes):
        # The values only name the holder in the conflict that is raised.
        partition.unreturned = dict.fromkeys(session.journals, InodeLease(session_id, 0))
    # A snapshot of several partitions briefly freezes them all, so that it sees them at the same instant.
    if partition.state.captures and command.traits.changes is not Changes.NOTHING:
        snapshot_pages.check_not_frozen(partition)
    # The mount was out of contact for so long that its staged writes are too old to be applied.
    if session.overdue and isinstance(command, Write):
        fail(errno.ETIME)
    # A mount whose lock on the file was revoked must not overwrite the data of the next lock holder.
    if journaled.changes_content(command):
        locks.check_not_revoked(partition, command.ino, session_id)  # type: ignore[union-attr]
    # The mount has reserved quota for this write in advance, so the growth is taken from that reservation.
    if isinstance(command, Write) and command.reserved:
        partition.reserving_session = session_id
    match command:
        case CreateInode() | Write() | Remove() | SetAttributes() | Rename() | Link() | Allocate() | SetXattr():
            return journaled.apply(partition, command)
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
            return content.set_write_error(partition, command)
        case ReplayJournal():
            return leases.replay_journal(stored, partition, session, command)
        case AcquireLease():
            return leases.acquire_lease(partition, session, session_id, command)
        case ReleaseLeases():
            # A new data process sends this after it has recovered the journals of its predecessors. Those are fenced,
            # so their remaining objects can never be committed, and may be deleted as orphans.
            session.oldest_generation = session.generation
            read_leases.release(partition, session_id)
            return leases.release_leases(partition, session)
        case AcquireReadLease():
            return read_leases.acquire(partition, session_id, command)
        case ReleaseReadLease():
            return read_leases.release(partition, session_id, command.lease)
        case InvalidateInodes():
            return leases.invalidate_inodes(partition, command)
        case SetLock():
            return locks.set_lock(partition, command, session_id)
        case CloseLocks():
            return locks.close_locks(partition, command, session_id)
        case DelegateLocks():
            return locks.delegate(partition, command.ino, session_id)
        case ReturnLocks():
            return locks.end_delegation(partition, command, session_id)
        case RecallLocks():
            return locks.recall(partition, command.ino, session_id)
        case RequestSpace():
            return store_shortage.request_space(partition, session_id, command)
        case RefuseGrowth():
            # The leader proposes this in place of a command for which a metaserver's disk has no room.
            fail(errno.ENOSPC)
        case RenewSession():
            # Only the mount's registration and its periodic renewals set `limit`, the time that it may be out of
            # contact. The others are sent for a single purpose, and leave the list of open sessions alone.
            if command.limit:
                sessions.register_mount(partition, session_id, command)
            # Keep the deleted files that the mount still has open. `peek` tests that without recalling a lease.
            for ino in command.open_inos:
                if (inode := partition.peek(ino)) is not None and not inode.links:
                    unlinked_inodes.retain_open(partition, partition.inode(ino), session_id)
            return RenewReply(overdue=session.overdue, stores=stores.newer_than(partition, command.stores_version))
        case OpenUnlinked():
            if (inode := partition.peek(command.ino)) is not None and not inode.links:
                unlinked_inodes.retain_open(partition, partition.inode(command.ino), session_id)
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
            if isinstance(command, AdminCommand):
                fail(errno.EINVAL)
            assert_never(command)
