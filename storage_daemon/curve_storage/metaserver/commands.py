"""A committed command → its reply and the keys that change. The same on every replica: no clock, no chance, no I/O."""

from __future__ import annotations

import errno
from typing import NamedTuple, assert_never

from curve_storage.errors import CurveError, InvalidArgument
from curve_storage.files import requests as r
from curve_storage.files.requests import Head, Reply, encode
from curve_storage.metaserver import attributes, contents, keys, locks, names, sessions, sweep, trees
from curve_storage.metaserver.engine import Keys, Range
from curve_storage.metaserver.partition import Partition, State, refuse

_ASK_AGAIN = (errno.EINPROGRESS, errno.ERANGE)
"""The request goes on with another command, under the same name."""


class Outcome(NamedTuple):
    """result: an encoded Reply, or why there is none. ranges: deleted before the changes are made."""

    result: bytes | CurveError
    changes: dict[bytes, bytes | None]
    ranges: tuple[Range, ...] = ()


def execute(stored: Keys, head: Head, wall: int, command: r.Command) -> Outcome:
    """wall: the leader's time of day, milliseconds. Raises what `stored` raises."""
    partition = Partition(stored, head.filesystem, head.partition)
    if isinstance(command, r.Drop):
        partition.state = State(dropped=True)
        return Outcome(encode(Reply()), partition.changes(), ((partition.prefix, keys.behind(partition.prefix)),))
    if isinstance(command, r.Format) and not partition.exists:
        partition.state = State(keep=command.keep * 1000, wall=wall)
        names.make_root(partition, command.time)
    elif not partition.exists or partition.state.dropped:
        return Outcome(missing(head), {})
    partition.tick(wall)
    if not head.session:
        try:
            return Outcome(encode(_administer(partition, command)), partition.changes())
        except OSError as error:
            return Outcome(encode(Reply(error.errno or errno.EIO)), {})
    session = sessions.load(partition, head.session)
    if (refusal := session.refusal(head)) is not None:
        return Outcome(refusal, {})
    result = session.hear(head, partition.state.clock)
    if result is None:
        try:
            reply = _change(partition, session, head.session, command)
        except OSError as error:
            reply, partition = Reply(error.errno or errno.EIO), Partition(stored, head.filesystem, head.partition)
            partition.tick(wall)
        result = encode(reply)
        if reply.errno not in _ASK_AGAIN or not head.unique:
            session.keep(head, result)
    sessions.store(partition, head.session, session)
    return Outcome(result, partition.changes())


def missing(head: Head) -> InvalidArgument:
    """Not NotFound: that sends a client to other members, without end."""
    return InvalidArgument(
        f"partition {head.partition} is not in this copyset: it was deleted, or never made",
        where=f"file system {head.filesystem}",
        todo="See `curve fs list`",
    )


def _administer(partition: Partition, command: r.Command) -> Reply:
    """Raises OSError."""
    match command:
        case r.Format():
            return Reply(usage=partition.state.usage)
        case r.SetQuota():
            return trees.set_quota(partition, command)
        case r.MakeTree():
            return trees.make(partition, command)
        case r.DeleteTree():
            return trees.delete(partition, command)
        case r.Sweep():
            return sweep.sweep(partition, command)
    refuse(errno.EINVAL)


def _change(partition: Partition, session: sessions.Session, number: int, command: r.Command) -> Reply:
    """number: of the session. Raises OSError."""
    if isinstance(command, r.Write | r.Append | r.Allocate) or (
        isinstance(command, r.SetAttributes) and command.size is not None
    ):
        locks.refuse_loser(partition, command.node, number)
    match command:
        case r.Make():
            return names.make(partition, command)
        case r.Write():
            return contents.write(partition, command)
        case r.Remove():
            return names.remove(partition, command)
        case r.SetAttributes():
            return attributes.set_attributes(partition, command)
        case r.Rename():
            return names.rename(partition, command)
        case r.Link():
            return names.link(partition, command)
        case r.Append():
            return contents.append(partition, command)
        case r.Allocate():
            return contents.allocate(partition, command)
        case r.SetXattr():
            return attributes.set_xattr(partition, command)
        case r.SetLock():
            return locks.set_lock(partition, command, number)
        case r.CloseLocks():
            return locks.close_locks(partition, command, number)
        case r.Sweep():
            return sweep.sweep(partition, command)
        case r.Renew():
            for node in command.held:
                if (inode := partition.find(node)) is not None and not inode.links:
                    sweep.hold(partition, inode)
            return Reply()
        case r.Leave():
            session.left, session.answers = True, {}
            return Reply()
        case r.Format() | r.Drop() | r.SetQuota() | r.MakeTree() | r.DeleteTree():
            refuse(errno.EINVAL)
        case _:
            assert_never(command)
