"""Answer read-only queries from the leader's applied state. The size and cost of every reply are bounded.

A mount also runs `execute_in` on its local copy of the inodes for which it holds a *write lease*, the exclusive right
to change them locally. The metaserver's copy of such an inode may be out of date. `Partition.inode` and
`Partition.find` therefore raise a conflict, after which the client recalls the lease and asks again, whereas
`Partition.peek` ignores it. The reply reports such a conflict in `leased`. A reply with an inode also causes a conflict
if another mount has the file's *delegation*, the right to acknowledge writes before it sends them.

A *slice* is the record of one written range of a file, within a *chunk* of 64 MiB. A *referral* is an entry of the root
directory whose inode is in another partition, where the client repeats its request.
"""

import errno
from typing import assert_never

from curve_storage.errors import Fenced
from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import (
    attributes,
    compaction,
    delegations,
    directories,
    exclusive_access,
    garbage_slices,
    gc,
    locks,
    quotas,
    read_leases,
    referrals,
    restores,
    sharing,
    slices,
    snapshot_catalog,
    snapshot_pages,
    snapshot_space,
    space_reports,
    store_space,
    stores,
    trash,
    write_budgets,
    write_errors,
)
from curve_storage.fs.metadata.partition import (
    BYPASS_ALL_LEASES,
    KeyReader,
    LeaseConflictError,
    Partition,
    decode_inode,
    error_reply,
    fail,
    missing_partition_error,
)
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_JOURNALED_DATA, ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, PeekInode, XattrReply
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, InodeReply, Reply, RequestHeader
from curve_storage.fs.protocol.requests.codec import Query
from curve_storage.fs.protocol.requests.compaction import ListChangedChunks
from curve_storage.fs.protocol.requests.delegations import RecallDelegation
from curve_storage.fs.protocol.requests.directories import (
    INODES_PER_LISTING_GROUP,
    EntriesReply,
    EntryReply,
    GetEntries,
    GetEntry,
    GetListings,
    ListDirectory,
    ListedEntry,
    ListingsReply,
    ListReply,
    Lookup,
    UnlinkReply,
)
from curve_storage.fs.protocol.requests.exclusive_access import ExclusiveHolderReply, GetExclusiveHolder
from curve_storage.fs.protocol.requests.gc import (
    DeletionBacklogReply,
    FindUnlinked,
    GcWorkReply,
    GetDeletionBacklog,
    GetGcWork,
)
from curve_storage.fs.protocol.requests.invalidations import InvalidationsReply, WatchInvalidations
from curve_storage.fs.protocol.requests.leases import RecallLease, RecallReply, WatchLease, WatchReply
from curve_storage.fs.protocol.requests.locks import GetLock, ListLocks, LockReply, LockTurnsReply, WatchLocks
from curve_storage.fs.protocol.requests.partitions import DescribePartition, ExportPage, PartitionReply
from curve_storage.fs.protocol.requests.quotas import (
    GetQuotaDirectory,
    GetUsage,
    ListQuotaDirectories,
    ListQuotaDirectoriesReply,
    QuotaDirectoryReply,
    UsageReply,
)
from curve_storage.fs.protocol.requests.referrals import ChoiceReply, ChoosePartition, ListReferrals
from curve_storage.fs.protocol.requests.restores import ListAbandonedRestores
from curve_storage.fs.protocol.requests.sessions import ListSessions, SessionInfo, SessionsReply
from curve_storage.fs.protocol.requests.slices import (
    FILES_PER_GROUP,
    GetSlices,
    GetSmallFiles,
    HasWriteErrors,
    NextChunk,
    NextChunkReply,
    SlicesReply,
    SmallFilesReply,
    WriteErrorsReply,
)
from curve_storage.fs.protocol.requests.snapshots import (
    GetSnapshot,
    GetSnapshotPage,
    GetSnapshotSpace,
    ListSnapshots,
    ReadView,
    SnapshotReply,
)
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget
from curve_storage.fs.protocol.requests.stores import GetStores, ListUnchangedFiles, StoresReply
from curve_storage.fs.protocol.requests.trash import ListTrash
from curve_storage.units import MiB

_MAX_REPLY_BYTES = MiB
"""The size in bytes after which no further item is added to a reply."""
_MAX_SLICES_OF_SMALL_FILE = 8


def execute(stored: KeyReader, header: RequestHeader, query: Query) -> Reply:
    """Answer a client's query. Errors of `stored` are propagated.

    Raises:
        InvalidArgument: The partition does not exist.
        Fenced: The mount's session has ended.
    """
    # A mount's own leases cause no conflict. A client without a session (0) conflicts with all of them.
    partition = Partition(stored, header.filesystem, header.partition, bypass_session=header.session)
    if not partition.exists or partition.state.dropped:
        raise missing_partition_error(header)
    if not header.session:
        return execute_in(partition, query)
    session = sessions.load(partition, header.session)
    if session.ended:
        raise Fenced(
            "the mount has ended or was released", where=f"mount {header.session:x}", todo="Mount the file system again"
        )
    reply = execute_in(partition, query)
    # With `no_recall`, the sender accepts the committed state. It has the file open, and the holder of the lease or the
    # delegation may be waiting for it, so it must not wait for that holder in turn.
    if isinstance(query, (GetInode, GetSlices)) and query.no_recall:
        return reply if reply.leased is None else _execute_despite_lease(stored, header, query)
    # Maintenance works on the committed content, and need not recall a delegation.
    if not (session.is_maintenance or isinstance(query, PeekInode)):
        try:
            delegations.check_reply(reply, header.session)
        except LeaseConflictError as error:
            return error_reply(query, error)
    return reply


def _execute_despite_lease(stored: KeyReader, header: RequestHeader, query: Query) -> Reply:
    """Answer a query from the committed state of an inode, although another mount has leased that inode."""
    reply = execute_in(Partition(stored, header.filesystem, header.partition, bypass_session=BYPASS_ALL_LEASES), query)
    if isinstance(reply, InodeReply):
        reply.is_leased_elsewhere = True
    return reply


def execute_in(partition: Partition, query: Query) -> Reply:
    """Answer a query from an open partition. An errno or a lease conflict is returned in the reply."""
    try:
        return _dispatch(partition, query)
    except (OSError, LeaseConflictError) as error:
        return error_reply(query, error)


def _dispatch(partition: Partition, query: Query) -> Reply:
    match query:
        case Lookup():
            if not partition.inode(query.parent).links:
                # The directory was removed, and its name may now refer to another one.
                fail(errno.ESTALE)
            entry = directories.find_entry(partition, query.parent, query.name)
            if entry is not None and partition.is_referral(entry.ino):
                return InodeReply(referral=entry.ino)
            return InodeReply(errno.ENOENT) if entry is None else InodeReply(inode=partition.inode(entry.ino))
        case GetInode():
            return InodeReply(inode=partition.inode(query.ino))
        case GetSlices():
            return _get_slices(partition, query)
        case ListDirectory():
            return _list_directory(partition, query)
        case GetXattr():
            return _get_xattr(partition, query)
        case GetSmallFiles():
            return _get_small_files(partition, query.ino)
        case GetListings():
            return _get_listings(partition, query.ino)
        case NextChunk():
            # This raises LeaseConflictError if another mount may have unsent changes of the file.
            partition.find(query.ino)
            start = keys.key(keys.SLICE, query.ino)
            found = partition.scan(keys.key(keys.SLICE, query.ino, query.chunk), keys.prefix_end(start), 1)
            if not found:
                fail(errno.ENXIO)
            slice_key, _ = found[0]
            return NextChunkReply(chunk=keys.chunk_of(slice_key))
        case GetEntry():
            return EntryReply(entry=directories.find_entry(partition, query.parent, query.name))
        case GetEntries():
            start = keys.key(keys.ENTRY, query.parent)
            # Appending a zero byte gives the smallest name after `query.after`.
            found = partition.scan(start + query.after + b"\0", keys.prefix_end(start), MAX_PAGE_ITEMS)
            entries = [(key[len(start) :], encoded) for key, encoded in found]
            return EntriesReply(entries=entries, has_more=len(found) == MAX_PAGE_ITEMS)
        case RecallLease():
            is_held = query.lease in partition.state.leases or read_leases.is_held(partition, query.lease)
            return RecallReply(still_held=is_held)
        case RecallDelegation():
            return delegations.describe(partition, query)
        case WatchLease():
            # Recalls are not replicated, so the metaserver's service answers this query once it has been validated.
            return WatchReply()
        # As with `WatchLease`, these only validate the query, and the service sends the real reply.
        case WatchInvalidations():
            return InvalidationsReply()
        case WatchLocks():
            return LockTurnsReply()
        case GetLock():
            return LockReply(lock=locks.find_conflict(partition, query.ino, query.lock))
        case ListLocks():
            return locks.list_locks(partition, query.ino)
        case GetUsage():
            return UsageReply(
                usage=quotas.effective_usage(partition, query.ino) if query.ino else partition.state.usage,
                store_free=store_space.room(partition),
                store_free_now=store_space.free_bytes(partition),
            )
        case DescribePartition():
            return _describe_partition(partition, query.with_trash)
        case ChoosePartition():
            return ChoiceReply(partition=referrals.choose_partition(partition, query.candidates))
        case ListReferrals():
            return referrals.list_page(partition, query)
        case GetQuotaDirectory():
            if referral := referrals.find(partition, query.name):
                return QuotaDirectoryReply(referral=referral)
            return QuotaDirectoryReply(quota_dir=quotas.get_by_name(partition, query.name))
        case ListQuotaDirectories():
            return ListQuotaDirectoriesReply(quota_dirs=quotas.list_page(partition, query))
        case FindUnlinked():
            return UnlinkReply(
                unlinked=[ino for ino in query.inos if (inode := partition.peek(ino)) and not inode.links]
            )
        case GetGcWork():
            return GcWorkReply(
                garbage=garbage_slices.find_due(partition, early=query.early),
                inodes_due=gc.has_work(partition, query),
            )
        case GetWriteBudget():
            return write_budgets.write_budget(partition, query.quota_dir)
        case GetSpace():
            # Only the first page, which has `first` 0, reports this, because its cost grows with the quota directories.
            trash_due = not query.first and bool(trash.find_due(partition, query.disk_nearly_full).entries)
            return space_reports.describe(partition, query, trash_due=trash_due)
        case ListChangedChunks():
            return compaction.list_changed(partition, query)
        case PeekInode():
            return _peek_inode(partition, query.ino)
        case HasWriteErrors():
            return WriteErrorsReply(found=write_errors.may_exist_in(partition, query.quota_dir))
        case ListTrash():
            return trash.list_page(partition, query)
        case ListSessions():
            return _list_sessions(partition)
        case GetExclusiveHolder():
            return ExclusiveHolderReply(holder=exclusive_access.find_holder(partition, query.ino))
        case GetStores():
            return StoresReply(stores=stores.load(partition))
        case ListUnchangedFiles():
            return stores.list_unchanged(partition, query)
        case GetDeletionBacklog():
            return DeletionBacklogReply(backlog=garbage_slices.backlog(partition))
        case GetSnapshot():
            return SnapshotReply(snapshot=snapshot_catalog.find(partition, query.name))
        case ListSnapshots():
            return snapshot_catalog.list_page(partition, query)
        case GetSnapshotPage():
            return snapshot_pages.get_page(partition, query)
        case GetSnapshotSpace():
            return snapshot_space.describe(partition, query.quota_dir)
        case ListAbandonedRestores():
            return restores.list_abandoned(partition)
        case ExportPage() | ReadView():
            # Exports need a snapshot of the database, so `fs.metaserver.exports` answers them.
            fail(errno.EINVAL)
        case _:
            assert_never(query)


def _describe_partition(partition: Partition, with_trash: bool) -> PartitionReply:
    state = partition.state
    return PartitionReply(
        totals=space_reports.totals(partition, with_trash=with_trash),
        retention_seconds=state.retention_ms // 1000,
        trash_retention_seconds=state.trash_retention_ms // 1000,
        max_bytes=state.usage.max_bytes,
        max_files=state.usage.max_files,
    )


def _peek_inode(partition: Partition, ino: int) -> InodeReply:
    """Return an inode without recalling its lease. The ID of a lease that has ended is reported as 0."""
    inode = partition.peek(ino)
    if inode is not None and inode.lease not in partition.state.leases:
        inode.lease = 0
    return InodeReply(inode=inode)


def _list_sessions(partition: Partition) -> SessionsReply:
    return SessionsReply(
        sessions=[
            SessionInfo(
                session,
                sessions.is_alive(partition, session),
                entry.stores_version,
                sessions.load(partition, session).is_maintenance,
            )
            for session, entry in sessions.list_open(partition).items()
        ]
    )


def _get_xattr(partition: Partition, query: GetXattr) -> XattrReply:
    inode = partition.inode(query.ino)
    if query.name is None:
        return XattrReply(data=b"".join([name + b"\0" for name in attributes.list_xattrs(partition, inode)]))
    value = attributes.get_xattr(partition, inode, query.name)
    return XattrReply(errno.ENODATA) if value is None else XattrReply(data=value)


def _list_directory(partition: Partition, query: ListDirectory) -> ListReply:
    reply = ListReply(inode=partition.inode(query.ino))
    size = 0
    # POSITION keys hold the entries in the order of the listing. `query.after` is the last position already listed.
    start = keys.key(keys.POSITION, query.ino, query.after + 1)
    end = keys.key(keys.POSITION, query.ino + 1)
    for key, value in partition.scan(start, end, query.limit):
        ino, name = keys.listed_entry(value)
        # The inode of a referral is in another partition, so the client gets only its number.
        inode = Inode(ino, 0, 0, 0, 0, 0, 0, 0) if partition.is_referral(ino) else partition.inode(ino)
        reply.entries.append(ListedEntry(name, keys.position_of(key), inode))
        # `query.limit` bounds the number of entries, but the `target` of a symbolic link can make each one large.
        size += len(inode.target)
        if size > _MAX_REPLY_BYTES:
            return reply
    reply.is_last = len(reply.entries) < query.limit
    return reply


def _get_listings(partition: Partition, wanted: int) -> ListingsReply:
    """Return the complete listings of the directories whose inode numbers are near `wanted`. See `GetListings`."""
    reply = ListingsReply()
    anchor = partition.peek(wanted)
    if anchor is None:
        return reply
    first = wanted - wanted % INODES_PER_LISTING_GROUP
    remaining = MAX_PAGE_ITEMS
    target_bytes = 0
    start = keys.key(keys.INODE, first)
    end = keys.key(keys.INODE, first + INODES_PER_LISTING_GROUP)
    for _, value in partition.scan(start, end):
        inode = decode_inode(value)
        if not inode.is_directory or not inode.links or inode.ino == ROOT_INO:
            continue
        if inode.quota_dir != anchor.quota_dir or inode.entries > remaining:
            continue
        # The entries count against the limit even if they are left out below, which bounds the query's work.
        remaining -= inode.entries
        try:
            # Asking for one more entry than there are makes the reply set `is_last`.
            listing = _list_directory(partition, ListDirectory(inode.ino, 0, inode.entries + 1))
        # The mount only prefetches these listings, which is no reason to recall a lease.
        except LeaseConflictError:
            continue
        target_bytes += sum([len(each.inode.target) for each in listing.entries])
        if target_bytes > _MAX_REPLY_BYTES:
            break
        reply.listings.append(listing)
    return reply


def _get_small_files(partition: Partition, wanted: int) -> SmallFilesReply:
    """Return the inodes and slices of the small files whose inode numbers are near `wanted`, for a mount to cache."""
    reply = SmallFilesReply()
    first = wanted - wanted % FILES_PER_GROUP
    quota_dir = partition.inode(wanted).quota_dir
    for ino in range(first, first + FILES_PER_GROUP):
        inode = partition.peek(ino)
        if inode is None or inode.quota_dir != quota_dir or not inode.links or inode.lease in partition.state.leases:
            continue
        # These limits bound the reply. `last_slice_seq` bounds the number of slices without reading them.
        if inode.is_file and inode.size <= MAX_JOURNALED_DATA and inode.last_slice_seq <= _MAX_SLICES_OF_SMALL_FILE:
            file = _get_slices(partition, GetSlices(ino, 0))
            if sum([each.inline_bytes for _, each in file.slices]) <= INLINE_LIMIT:
                reply.files.append(file)
    return reply


def _get_slices(partition: Partition, query: GetSlices) -> SlicesReply:
    inode = partition.inode(query.ino)
    reply = SlicesReply(inode=inode, layout=compaction.chunk_layout(partition, inode, query.chunk))
    size = 0
    start = keys.key(keys.SLICE, query.ino, query.chunk, query.after + 1)
    for key, value in partition.scan(start, keys.key(keys.SLICE, query.ino, query.chunk + 1), MAX_PAGE_ITEMS):
        reply.slices.append((keys.seq_of(key), slices.decode_slice(value)))
        size += len(value)
        if size > _MAX_REPLY_BYTES:
            break
    # Also tell which slices have objects that a snapshot or a clone refers to.
    if query.find_shared:
        reply.shared = [seq for seq, each in reply.slices if sharing.is_shared(partition, query.ino, each)]
    reply.has_more = size > _MAX_REPLY_BYTES or len(reply.slices) == MAX_PAGE_ITEMS
    return reply
