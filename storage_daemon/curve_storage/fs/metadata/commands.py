"""Execute a committed command, producing its reply and the keys that it changes.

The result is the same on every replica, because it depends only on the stored keys and on the Raft log entry.
"""

from __future__ import annotations

import errno
from typing import NamedTuple, assert_never

from curve_storage.errors import CurveError
from curve_storage.fs.metadata import dump_import, keys, sessions
from curve_storage.fs.metadata.keys import Range
from curve_storage.fs.metadata.ops import directories, gc, journaled, leases, locks, quotas, reservations, slices
from curve_storage.fs.metadata.partition import NOBODY, Keys, Occupied, Partition, ended_by, missing, refuse
from curve_storage.fs.metadata.state import Lease, State
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.requests import Head, Reply, encode

_ASK_AGAIN = (errno.EINPROGRESS, errno.ERANGE)
"""Errors after which the client continues with another command under the same request ID, so they are not cached."""


class Outcome(NamedTuple):
    """The effect of one command.

    Attributes:
        result: The encoded reply, or the error that the client gets instead.
        changes: The new value of each changed key, or None if the key is deleted.
        ranges: Key ranges to delete before the changes are applied.
    """

    result: bytes | CurveError
    changes: dict[bytes, bytes | None]
    ranges: tuple[Range, ...] = ()


def execute(stored: Keys, head: Head, wall: int, command: r.Command) -> Outcome:
    """Execute a command against the stored keys, without modifying them.

    `wall` is the leader's wall-clock time in milliseconds. Errors of `stored` are propagated.
    """
    partition = Partition(stored, head.filesystem, head.partition, passes=NOBODY)
    if isinstance(command, r.Drop):
        partition.state = State(dropped=True)
        return Outcome(encode(Reply()), partition.changes(), ((partition.prefix, keys.behind(partition.prefix)),))
    if isinstance(command, r.Load):
        return Outcome(encode(Reply(dump_import.load(partition, command))), partition.keys)
    if isinstance(command, r.Format) and not partition.exists:
        if partition.get(keys.LOADING) is not None:
            return Outcome(encode(Reply(errno.EEXIST)), {})
        partition.state = State(keep=command.keep * 1000, wall=wall)
        directories.make_root(partition, command.time)
    elif not partition.exists or partition.state.dropped:
        return Outcome(missing(head), {})
    partition.tick(wall)
    if not head.session:
        try:
            return Outcome(encode(_administer(partition, command)), partition.changes())
        except (OSError, Occupied) as error:
            return Outcome(encode(ended_by(command, error)), {})
    session = sessions.load(partition, head.session)
    if (refusal := session.refusal(head)) is not None:
        return Outcome(refusal, {})
    silent = session.check_silence(partition.state, command)
    result = session.hear(head, partition.state.clock)
    if result is None:
        if isinstance(command, r.Renew) and command.resume and not silent:
            session.overdue = False
        try:
            reply = _change(stored, partition, session, head.session, command)
        except (OSError, Occupied) as error:
            reply, partition = ended_by(command, error), Partition(stored, head.filesystem, head.partition)
            partition.tick(wall)
        result = encode(reply)
        if reply.leased is not None:
            session.put_off(head, result)
        elif reply.errno not in _ASK_AGAIN or not head.unique:
            session.keep(head, result)
    sessions.store(partition, head.session, session)
    return Outcome(result, partition.changes())


def _administer(partition: Partition, command: r.Command) -> Reply:
    """Execute an administrator's command. Raises OSError or LeaseConflictError."""
    match command:
        case r.Format():
            return r.UsageReply(usage=partition.state.usage)
        case r.SetQuota():
            return quotas.set_quota(partition, command)
        case r.MakeTree():
            return quotas.make(partition, command)
        case r.DeleteTree():
            return quotas.delete(partition, command)
        case r.Evict():
            session = sessions.load(partition, command.session)
            reply = _end_session(partition, session, command.session)
            sessions.store(partition, command.session, session)
            return reply
        case r.Sweep():
            return gc.sweep(partition, command)
    refuse(errno.EINVAL)


def _end_session(partition: Partition, session: sessions.Session, number: int) -> Reply:
    session.left, session.answers = True, {}
    reservations.release_all(partition, number)
    return leases.give_back(partition, session)


def _change(stored: Keys, partition: Partition, session: sessions.Session, number: int, command: r.Command) -> Reply:
    """Execute a mount's command. Raises OSError or LeaseConflictError."""
    # Make the command wait for the mount's own outstanding journals. If it overtook the journal of an expired lease,
    # that journal would be rejected.
    if not isinstance(command, r.Disown):
        partition.unreturned = dict.fromkeys(session.journals, Lease(number, 0))
    if session.overdue and isinstance(command, (r.Write, r.LateWrite)):
        refuse(errno.ETIME)
    if journaled.of_content(command):
        locks.refuse_loser(partition, command.node, number)  # type: ignore[union-attr]
    if isinstance(command, r.Write) and command.reserved:
        partition.spender = number
    match command:
        case (
            r.Make() | r.Write() | r.Remove() | r.SetAttributes() | r.Rename() | r.Link() | r.Allocate() | r.SetXattr()
        ):
            return journaled.change(partition, command)
        case r.Append():
            return slices.append(partition, command)
        case r.LateWrite():
            locks.refuse_late(partition, command.write.node, number)
            return slices.late_write(partition, command)
        case r.Reserve():
            return reservations.reserve(partition, number, command)
        case r.RecallReservations():
            return reservations.recall(partition, command)
        case r.SetWriteError():
            # If the mount has lost its lock, the file belongs to the new lock holder, who must not get this error.
            if command.errno:
                locks.refuse_loser(partition, command.node, number)
            return slices.set_write_error(partition, command)
        case r.Replay():
            return leases.replay(stored, partition, session, command)
        case r.Acquire():
            return leases.acquire(partition, session, number, command)
        case r.GiveBack():
            return leases.give_back(partition, session)
        case r.Disown():
            return leases.disown(partition, command)
        case r.SetLock():
            return locks.set_lock(partition, command, number)
        case r.CloseLocks():
            return locks.close_locks(partition, command, number)
        case r.Sweep():
            return gc.sweep(partition, command)
        case r.Renew():
            for node in command.held:
                if (inode := partition.peek(node)) is not None and not inode.links:
                    gc.hold_open(partition, partition.inode(node))
            return r.RenewReply(overdue=session.overdue)
        case r.OpenUnlinked():
            if (inode := partition.peek(command.node)) is not None and not inode.links:
                gc.hold_open(partition, partition.inode(command.node))
            return Reply()
        case r.CloseUnlinked():
            if (inode := partition.peek(command.node)) is not None and inode.open_unlinked:
                slices.uncharge_unlinked(partition, partition.inode(command.node))
            return Reply()
        case r.Leave():
            return _end_session(partition, session, number)
        case r.Format() | r.Drop() | r.SetQuota() | r.MakeTree() | r.DeleteTree() | r.Load() | r.Evict():
            refuse(errno.EINVAL)
        case _:
            assert_never(command)
