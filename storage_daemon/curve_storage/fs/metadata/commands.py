"""Execute a committed command as one transaction, producing its reply and the keys that it changes.

The result is the same on every replica, because it depends only on the stored keys and on the Raft log entry. The
command runs on a `Partition`, which buffers its changes, so a failed one is undone by dropping that object.

A command comes from an administrator or from a *session*, which is a mount or a maintenance worker. An administrator's
commands are idempotent. A session's commands are not, so their replies are cached for retries.

Two kinds of lease can block a command. Its reply then describes the lease in `leased`, and the sender waits for the
lease to end and tries again. Leases expire on the partition's clock, which only commands advance.

- A *write lease* lets one mount change some inodes locally, and send the changes later as batches of its journal. It
  blocks a command as soon as that reads such an inode.
- A *read lease* lets mounts cache inodes. It blocks only changes, so it is checked after the command has run, when
  those are known.
"""

import errno
from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from curve_storage.errors import CurveError
from curve_storage.fs.metadata import dispatch, dump_import, keys, sessions
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metadata.ops import (
    directories,
    journal_replay,
    quotas,
    read_leases,
)
from curve_storage.fs.metadata.partition import (
    BYPASS_NO_LEASES,
    KeyReader,
    LeaseConflictError,
    Partition,
    error_reply,
    missing_partition_error,
)
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.requests.base import Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.leases import (
    ReplayJournal,
)
from curve_storage.fs.protocol.requests.partitions import DropPartition, FormatPartition, ImportPage
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.sessions import (
    RenewSession,
)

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
        stale_names: The inodes that other mounts must look up again.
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
    # Every write lease blocks the command. Even the sender's own does, because its journal must be applied first.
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
    partition.state.ino_counter += command.skipped_inos


def _exclusive_leases(partition: Partition) -> set[int]:
    """Return the IDs of the write leases whose inodes no other mount can have cached. Call it before the command runs.

    `Partition.tick` has removed the expired leases. A `reinstated` one has been put back after its expiry, so others
    may have read its inodes in between.
    """
    return {lease_id for lease_id, lease in partition.state.leases.items() if not lease.reinstated}


def _is_blocked_by_read_lease(reply: Reply) -> bool:
    return reply.leased is not None and reply.leased.shared


def _run_for_administrator(stored: KeyReader, partition: Partition, wall: int, command: Command) -> CommandOutcome:
    """Run an administrator's command, and discard its changes if it fails."""
    exclusive_leases = _exclusive_leases(partition)
    try:
        reply = dispatch.run_admin_command(partition, command)
        read_leases.check_changes(stored, partition, exclusive_leases)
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
    exclusive_leases = _exclusive_leases(partition)
    session = sessions.load(partition, header.session)
    # Refuse the command of an ended session or a replaced data process, and a late duplicate of an answered one.
    if (refusal := session.rejection(header)) is not None:
        return CommandOutcome(refusal, {})
    was_silent = session.check_silence(partition.state, command)
    cached_reply = session.on_command(header, partition.state.clock)

    if cached_reply is not None:
        result = cached_reply
    else:
        _end_overdue_state(session, command, was_silent=was_silent)
        # Keep a copy, so that a failure undoes the command's changes to the session too.
        session_before = replace(session, journals=dict(session.journals))
        try:
            reply = dispatch.run_session_command(stored, partition, session, header.session, command)
            read_leases.check_changes(stored, partition, exclusive_leases)
        except (OSError, LeaseConflictError) as error:
            reply = error_reply(command, error)
            partition = _roll_back(stored, partition, wall, reply)
            session = session_before
            _protect_late_journal(partition, header.session, command, reply)
        result = encode(reply)
        _cache_reply(session, header, reply, result)

    sessions.store(partition, header.session, session)
    return CommandOutcome(
        result,
        partition.changes(),
        stale_names=partition.stale_names,
        ended_leases=partition.ended_leases,
        is_duplicate=cached_reply is not None,
        is_leased=isinstance(command, ReplayJournal) and command.lease in exclusive_leases,
    )


def _end_overdue_state(session: sessions.MountSession, command: Command, *, was_silent: bool) -> None:
    """Accept a mount's writes again if it declares, with `resume`, that it has discarded its old ones.

    `check_silence` marks a mount as *overdue* when it was out of contact for so long that its unsent writes are too old
    to apply. If it `was_silent` again just before this command, the declaration does not cover the newer writes.
    """
    if isinstance(command, RenewSession) and command.resume and not was_silent:
        session.overdue = False


def _protect_late_journal(partition: Partition, session_id: int, command: Command, reply: Reply) -> None:
    """Reinstate an expired write lease whose journal must wait for a read lease.

    A journal that arrives after its lease has expired is still applied, unless a command has touched one of its inodes
    since. The reinstated lease keeps such commands away during the wait.
    """
    if isinstance(command, ReplayJournal) and reply.leased is not None and _is_blocked_by_read_lease(reply):
        journal_replay.reinstate(partition, session_id, command.lease, reply.leased.ino)


def _cache_reply(session: sessions.MountSession, header: RequestHeader, reply: Reply, encoded: bytes) -> None:
    """Store a reply in the session, so that a retry of the command gets it instead of running again.

    A reply is normally cached under `request_id`, the ID of the kernel's FUSE request, by which even the mount's next
    data process finds it after a crash. But after a lease conflict or a continuation, the mount sends another command
    with that ID, which must run.
    """
    is_continued = reply.errno in _CONTINUATION_ERRNOS and header.request_id != 0
    if reply.leased is not None:
        # This uses the command's own sequence number instead of the ID.
        session.cache_conflict(header, encoded)
    elif not is_continued:
        session.cache_reply(header, encoded)


def _roll_back(stored: KeyReader, failed: Partition, wall: int, reply: Reply) -> Partition:
    """Return the partition without the changes of a failed command.

    A conflict with a read lease is recorded in it. That stops the lease from being renewed, so that a retry succeeds.
    """
    # The command does not run on this object, so it needs no `bypass_session` to make write leases block it.
    partition = Partition(stored, failed.filesystem, failed.number)
    partition.tick(wall)
    if _is_blocked_by_read_lease(reply):
        read_leases.record_contention(stored, partition, failed)
    return partition
