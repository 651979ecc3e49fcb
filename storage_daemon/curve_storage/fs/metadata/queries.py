"""Answer read-only queries from the leader's applied state. The size and cost of every reply are bounded."""

from __future__ import annotations

import errno
from typing import assert_never

from curve_storage.errors import Fenced
from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import attributes, directories, gc, locks, quotas, slices
from curve_storage.fs.metadata.partition import Keys, Occupied, Partition, ended_by, missing, refuse
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.requests import PAGE, Head, Listed, Reply
from curve_storage.units import MiB

_REPLY = MiB
"""The size in bytes after which no further item is added to a reply."""


def answer(stored: Keys, head: Head, query: r.Query) -> Reply:
    """Answer a client's query. Errors of `stored` are propagated.

    Raises:
        InvalidArgument: The partition does not exist.
        Fenced: The mount's session has ended.
    """
    partition = Partition(stored, head.filesystem, head.partition, passes=head.session)
    if not partition.exists or partition.state.dropped:
        raise missing(head)
    if head.session and sessions.load(partition, head.session).left:
        raise Fenced(
            "the mount has ended or was released", where=f"mount {head.session:x}", todo="Mount the file system again"
        )
    return answer_in(partition, query)


def answer_in(partition: Partition, query: r.Query) -> Reply:
    """Answer a query from an open partition. An errno or a lease conflict is returned in the reply."""
    try:
        return _answer(partition, query)
    except (OSError, Occupied) as error:
        return ended_by(error)


def _answer(partition: Partition, query: r.Query) -> Reply:
    match query:
        case r.Lookup():
            if not partition.inode(query.parent).links:
                # The directory was removed, and its name may now refer to another one.
                refuse(errno.ESTALE)
            entry = directories.find(partition, query.parent, query.name)
            return Reply(errno.ENOENT) if entry is None else Reply(inode=partition.inode(entry.node))
        case r.GetInode():
            return Reply(inode=partition.inode(query.node))
        case r.GetRecords():
            return _records(partition, query)
        case r.List():
            return _list(partition, query)
        case r.GetXattr():
            return _xattr(partition, query)
        case r.NextChunk():
            partition.find(query.node)
            start = keys.key(keys.RECORD, query.node)
            found = partition.scan(keys.key(keys.RECORD, query.node, query.chunk), keys.behind(start), 1)
            return Reply(number=keys.numbers(found[0][0], 2)[1]) if found else refuse(errno.ENXIO)
        case r.GetEntry():
            found_entry = directories.find(partition, query.parent, query.name)
            return Reply() if found_entry is None else Reply(nodes=[found_entry.node], number=found_entry.position)
        case r.GetEntries():
            start = keys.key(keys.ENTRY, query.parent)
            found = partition.scan(start + query.after + b"\0", keys.behind(start), PAGE)
            return Reply(pairs=[(key[len(start) :], entry) for key, entry in found], more=len(found) == PAGE)
        case r.Recall() | r.Watch():
            return Reply(more=query.lease in partition.state.leases)
        case r.GetLock():
            return Reply(lock=locks.in_the_way(partition, query.node, query.lock))
        case r.ListLocks():
            return Reply(locks=locks.held(partition, query.node))
        case r.GetUsage():
            return Reply(usage=quotas.room(partition, query.node) if query.node else partition.state.usage)
        case r.GetTree():
            return Reply(trees=[quotas.named(partition, query.name)])
        case r.ListTrees():
            return Reply(trees=quotas.listed(partition, query.after))
        case r.GetChores():
            if query.backlog:
                return Reply(backlog=gc.backlog(partition))
            nameless = [node for node in query.held if (inode := partition.peek(node)) and not inode.links]
            return Reply(
                nodes=nameless,
                garbage=gc.garbage(partition),
                more=gc.has_work(partition),
                number=partition.state.keep,
            )
        case r.Export():
            # Exports need a snapshot of the database, so `fs.metaserver.exports` answers them.
            refuse(errno.EINVAL)
        case _:
            assert_never(query)


def _xattr(partition: Partition, query: r.GetXattr) -> Reply:
    inode = partition.inode(query.node)
    if query.name is None:
        return Reply(data=b"".join([name + b"\0" for name in attributes.xattr_names(partition, inode)]))
    value = attributes.xattr(partition, inode, query.name)
    return Reply(errno.ENODATA) if value is None else Reply(data=value)


def _list(partition: Partition, query: r.List) -> Reply:
    reply, size = Reply(inode=partition.inode(query.node)), 0
    start, end = keys.key(keys.POSITION, query.node, query.after + 1), keys.key(keys.POSITION, query.node + 1)
    for key, value in partition.scan(start, end, query.limit):
        inode = partition.inode(int.from_bytes(value[:8]))
        reply.entries.append(Listed(value[8:], keys.numbers(key, 2)[1], inode))
        if (size := size + len(inode.target)) > _REPLY:
            break
    return reply


def _records(partition: Partition, query: r.GetRecords) -> Reply:
    reply, size = Reply(inode=partition.inode(query.node)), 0
    start = keys.key(keys.RECORD, query.node, query.chunk, query.after + 1)
    for key, value in partition.scan(start, keys.key(keys.RECORD, query.node, query.chunk + 1), PAGE):
        reply.records.append((keys.numbers(key, 3)[2], slices.decode_record(value)))
        if (size := size + len(value)) > _REPLY:
            break
    reply.more = size > _REPLY or len(reply.records) == PAGE
    return reply
