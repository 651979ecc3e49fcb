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
        return ended_by(query, error)


def _answer(partition: Partition, query: r.Query) -> Reply:
    match query:
        case r.Lookup():
            if not partition.inode(query.parent).links:
                # The directory was removed, and its name may now refer to another one.
                refuse(errno.ESTALE)
            entry = directories.find(partition, query.parent, query.name)
            return r.InodeReply(errno.ENOENT) if entry is None else r.InodeReply(inode=partition.inode(entry.node))
        case r.GetInode():
            return r.InodeReply(inode=partition.inode(query.node))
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
            return r.NextChunkReply(chunk=keys.numbers(found[0][0], 2)[1]) if found else refuse(errno.ENXIO)
        case r.GetEntry():
            return r.EntryReply(entry=directories.find(partition, query.parent, query.name))
        case r.GetEntries():
            start = keys.key(keys.ENTRY, query.parent)
            found = partition.scan(start + query.after + b"\0", keys.behind(start), PAGE)
            entries = [(key[len(start) :], encoded) for key, encoded in found]
            return r.EntriesReply(entries=entries, has_more=len(found) == PAGE)
        case r.Recall():
            return r.RecallReply(still_held=query.lease in partition.state.leases)
        case r.Watch():
            # Recalls are not replicated, so the metaserver's service answers this query once it has been validated.
            return r.WatchReply()
        case r.GetLock():
            return r.LockReply(lock=locks.in_the_way(partition, query.node, query.lock))
        case r.ListLocks():
            return r.ListLocksReply(locks=locks.held(partition, query.node))
        case r.GetUsage():
            return r.UsageReply(usage=quotas.room(partition, query.node) if query.node else partition.state.usage)
        case r.GetTree():
            return r.QuotaDirectoryReply(tree=quotas.named(partition, query.name))
        case r.ListTrees():
            return r.ListQuotaDirectoriesReply(trees=quotas.listed(partition, query.after))
        case r.GetChores():
            unlinked = [node for node in query.held if (inode := partition.peek(node)) and not inode.links]
            return r.GcWorkReply(unlinked=unlinked, garbage=gc.garbage(partition), inodes_due=gc.has_work(partition))
        case r.GetDeletionBacklog():
            return r.DeletionBacklogReply(backlog=gc.backlog(partition))
        case r.Export():
            # Exports need a snapshot of the database, so `fs.metaserver.exports` answers them.
            refuse(errno.EINVAL)
        case _:
            assert_never(query)


def _xattr(partition: Partition, query: r.GetXattr) -> r.XattrReply:
    inode = partition.inode(query.node)
    if query.name is None:
        return r.XattrReply(data=b"".join([name + b"\0" for name in attributes.xattr_names(partition, inode)]))
    value = attributes.xattr(partition, inode, query.name)
    return r.XattrReply(errno.ENODATA) if value is None else r.XattrReply(data=value)


def _list(partition: Partition, query: r.List) -> r.ListReply:
    reply, size = r.ListReply(inode=partition.inode(query.node)), 0
    start, end = keys.key(keys.POSITION, query.node, query.after + 1), keys.key(keys.POSITION, query.node + 1)
    for key, value in partition.scan(start, end, query.limit):
        inode = partition.inode(int.from_bytes(value[:8]))
        reply.entries.append(Listed(value[8:], keys.numbers(key, 2)[1], inode))
        if (size := size + len(inode.target)) > _REPLY:
            break
    return reply


def _records(partition: Partition, query: r.GetRecords) -> r.SlicesReply:
    reply, size = r.SlicesReply(inode=partition.inode(query.node)), 0
    start = keys.key(keys.RECORD, query.node, query.chunk, query.after + 1)
    for key, value in partition.scan(start, keys.key(keys.RECORD, query.node, query.chunk + 1), PAGE):
        reply.records.append((keys.numbers(key, 3)[2], slices.decode_record(value)))
        if (size := size + len(value)) > _REPLY:
            break
    reply.has_more = size > _REPLY or len(reply.records) == PAGE
    return reply
