"""The requests that clients send to a metadata partition, and their replies.

Commands change state and go through the Raft log. Queries only read, and are answered by the leader. In both cases the
frame's meta section is a packed `RequestHeader`, and its payload is the request as a MessagePack array that starts with
the request's tag. Tags are never reused with another meaning.

Each request type names its reply type, which is the payload of the response. POSIX errors are returned in the reply's
`errno` field, not as error frames.
"""

from __future__ import annotations

from struct import Struct
from typing import Annotated, Any, Final, Generic, NamedTuple, TypeVar, get_args

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import (
    MAX_PARTITIONS,
    DirEntry,
    FileLock,
    Inode,
    Number,
    PartitionTotals,
    QuotaDirectory,
    QuotaUsage,
    Slice,
    SpaceUsage,
    Time,
    TrashEntry,
    Uint32,
)
from curve_storage.fs.protocol.snapshots import Snapshot, TreeItem
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.units import MiB
from curve_storage.wire import frame

META_OP: Final = 64
META_READ: Final = 65
SCOPE: Final = "filesystem"
"""The scope of the access tokens that authorize these requests."""
MAX_SLICES_PER_COMMAND: Final = 128
"""The maximum number of slices in one command."""
MAX_PAGE_ITEMS: Final = 1000
"""The maximum number of items in one request or reply."""
SESSION_TTL: Final = 30.0
"""Seconds without a command after which other mounts may take over a session's locks."""
DEFAULT_LATE_WRITE_LIMIT: Final = 3600.0
"""The default for the seconds without contact after which a mount's unsynced writes are no longer applied."""
MAX_LEASE_AHEAD: Final = 128
"""The maximum number of further inodes that one `AcquireLease` command leases."""
LEASE_TTL: Final = 15.0
"""Seconds without renewal after which a lease expires."""
LEASE_VALID_SECONDS: Final = LEASE_TTL / 3
"""Seconds for which a mount relies on a lease, counted from when it sent the last acknowledged renewal.

The rest of LEASE_TTL is a safety margin for a leader whose clock jumps.
"""
READ_RANGE_BITS: Final = 10
"""A read lease covers inode numbers in aligned ranges of two to the power of this many."""
MAX_READ_LEASES_PER_MOUNT: Final = 16
"""The maximum number of read leases that one mount holds at a time."""
MAX_READ_RANGES: Final = 64
"""The maximum number of ranges in one read lease."""
FILES_PER_GROUP: Final = 32
"""The size of the aligned group of inode numbers that one `GetSmallFiles` query examines."""
INODES_PER_LISTING_GROUP: Final = 256
"""The size of the aligned group of inode numbers that one `GetListings` query examines."""
MAX_UNSENT_ENTRIES: Final = 512
"""The maximum number of journal entries that a lease may have unsent.

The metaserver applies them in one command, which blocks all others.
"""
INO_RANGE_SIZE: Final = 4096
"""How many inode numbers are granted to a mount at a time."""
MAX_COMPACTED_SLICES: Final = 16384
"""The maximum number of slices that one `Compact` command removes."""
MOUNT_LEVEL: Final = 2
"""The level of the formats that this version's mounts understand.

Mounts of level 0 cannot read compacted files, and those of level 1 know only the first store of a file system.
"""

frame.declare(META_OP, payload=MiB)
frame.declare(META_READ, payload=4 * MiB)


class RequestHeader(NamedTuple):
    """Routing and deduplication fields of a request. See `fs.metadata.sessions`.

    Attributes:
        group: The Raft group ID of the partition's copyset.
        session: The mount's ID, or 0 for an administrator, whose commands are all idempotent.
        generation: The generation of the mount's data process, which grows with every restart.
        number: The sequence number of this command within that process.
        low: The lowest sequence number whose reply the process may still need.
        request_id: The ID of the FUSE request that the command serves, or 0. If the kernel resends that request to the
            next data process, the process gets the same reply.
        settled: Whether all requests that an earlier data process had received have been dealt with.
    """

    group: int
    filesystem: int
    partition: int
    session: int = 0
    generation: int = 0
    number: int = 0
    low: int = 0
    request_id: int = 0
    settled: bool = False

    def pack(self) -> bytes:
        return REQUEST_HEADER.pack(*self)


REQUEST_HEADER: Final = Struct("<QIIQIQQQ?")

PartitionNumber = Annotated[int, Meta(ge=0, lt=MAX_PARTITIONS)]
InoList = Annotated[list[Number], Meta(max_length=MAX_PAGE_ITEMS)]


def read_range_of(ino: int) -> int:
    """Return the number by which read leases refer to the range of inode numbers that contains `ino`."""
    return ino >> READ_RANGE_BITS


# ---- Replies


class LeaseGrant(msgspec.Struct, array_like=True):
    """The quota and the inode numbers that a mount may use under a lease without asking the metaserver.

    Attributes:
        bytes: How many bytes all changes under the lease together may add to the quota usage.
        files: The same allowance for the number of files.
        first_ino: The first of INO_RANGE_SIZE inode numbers that the mount may assign, or 0 if none were granted.
    """

    lease: int
    bytes: int = 0
    files: int = 0
    first_ino: int = 0


class LeaseConflict(msgspec.Struct, array_like=True):
    """Describes the lease that blocked a request. Nothing was changed; retry when the lease has ended.

    `ino` is the leased inode, or 0 if the request needs the lease's share of a quota. If `lease` is 0, quota
    reservations blocked the request, and `ino` is their quota directory. See `RecallReservations`. `shared` is set
    for a read lease.
    """

    lease: int
    session: int
    ino: int
    shared: bool = False


class ListedEntry(msgspec.Struct, array_like=True):
    """One entry of a directory listing, with its inode. For a referral, only the inode's number is set."""

    name: bytes
    position: int
    inode: Inode


class GarbageSlice(msgspec.Struct, array_like=True):
    """A removed slice whose objects are due for deletion, with the metadata key that records it."""

    key: bytes
    ino: int
    file_slice: Slice


class DeletionBacklog(msgspec.Struct, frozen=True):
    """The unreferenced objects that the object store has refused to delete: their number, bytes and age.

    The age is the time since the earliest refusal.
    """

    objects: int = 0
    size: int = 0
    age_seconds: int = 0


class ChangedChunk(msgspec.Struct, array_like=True, frozen=True):
    """A chunk that has changed since the maintenance worker last found nothing to compact in it.

    Attributes:
        version: The file's content version at the chunk's last change.
        idle_ms: The milliseconds since that change, on the partition's clock.
    """

    quota_dir: Number
    ino: Number
    chunk: Number
    version: Number
    idle_ms: int = 0


class DirectorySpace(msgspec.Struct, array_like=True):
    """The space usage of one quota directory or, if `quota_dir` is 0, of the files outside all of them.

    Attributes:
        urgent: Whether its hidden and pending bytes must be freed now, before its writes have to wait.
        throttled: Whether its writes wait until those bytes have been freed.
    """

    quota_dir: int
    usage: SpaceUsage
    urgent: bool
    throttled: bool


class SessionInfo(msgspec.Struct, array_like=True):
    """A session that has not ended. It is `alive` if it has sent a command within SESSION_TTL."""

    session: int
    alive: bool
    level: int
    stores_version: int = 0


class Reply(msgspec.Struct, omit_defaults=True):
    """The base class of all replies, and the reply to a command that has no result.

    Replies are encoded by field name, and all fields have defaults. A failed request's reply therefore decodes as the
    reply type of any request.

    Attributes:
        errno: The POSIX error with which the request failed, or 0.
        leased: Set if a lease or a quota reservation blocked the request.
        referral: An inode number of the partition that is responsible for the requested name, if that is another one.
            See `fs.metadata.ops.referrals`.
    """

    errno: int = 0
    leased: LeaseConflict | None = None
    referral: int = 0


class InodeReply(Reply):
    """The inode that a request has found or changed."""

    inode: Inode | None = None


class UnlinkReply(Reply):
    """The inodes that have lost their last link, so that a mount that has them open can report that."""

    unlinked: list[int] = []


class UsageReply(Reply):
    """The usage and limits of a file system or a quota directory, and the object store's free bytes if known."""

    usage: QuotaUsage | None = None
    store_free: int | None = None


class RenewReply(Reply):
    """The reply to `RenewSession` and `RenewMaintenance`.

    `overdue` means that the mount has been out of contact for too long, so its staged writes will not be applied.
    `stores` is set if the partition's store table is newer than the session has acknowledged.
    """

    overdue: bool = False
    stores: StoreTable | None = None


class StoresReply(Reply):
    """The partition's store table."""

    stores: StoreTable = StoreTable()


class UnchangedFilesReply(Reply):
    """The files that one page of inodes contains. `next_after` is 0 on the last page."""

    inos: list[int] = []
    next_after: int = 0


class ReserveReply(Reply):
    """The bytes of quota now reserved for the mount, and whether the mount is asked to release them.

    `reserved_bytes` is MAX_INT64 if there is no quota.
    """

    reserved_bytes: int = 0
    recalled: bool = False


class LeasedEntry(msgspec.Struct, array_like=True):
    """A leased inode, with its name and position in a directory of the same lease."""

    directory: int
    name: bytes
    position: int
    inode: Inode


class AcquireReply(InodeReply):
    """A leased inode with its extended attributes. `grant` is None if the inode cannot be leased.

    `ahead` has the inodes that were leased with it. They have no extended attributes.
    """

    xattrs: dict[bytes, bytes] = {}
    grant: LeaseGrant | None = None
    ahead: list[LeasedEntry] = []


class ReplayReply(Reply):
    """The state of a lease after a batch of its journal was applied.

    Attributes:
        applied: The total number of the journal's entries that have been applied.
        journal_open: Whether the metaserver still expects entries. False once the lease has been released.
        grant: The renewed allowances, or None if the lease has expired or was released.
    """

    applied: int = 0
    journal_open: bool = False
    grant: LeaseGrant | None = None


class ReadLeaseReply(Reply):
    """The ID of a read lease and all ranges that it covers. The ID is 0 if it was refused or could not be renewed."""

    lease: int = 0
    ranges: list[int] = []


class ListReply(InodeReply):
    """A directory's inode and one page of its entries. `is_last` means that no entry follows them."""

    entries: list[ListedEntry] = []
    is_last: bool = False


class ListingsReply(Reply):
    """The complete listings of some directories."""

    listings: list[ListReply] = []


class XattrReply(Reply):
    """The value of an extended attribute, or the list of names."""

    data: bytes = b""


class SlicesReply(InodeReply):
    """A file's inode and one page of a chunk's slices, each with its sequence number.

    `layout` changes when this chunk is compacted. Pages with different values must not be combined. `shared`
    has the sequence numbers of the slices that snapshots or clones refer to, if the query has asked for them.
    """

    slices: list[tuple[int, Slice]] = []
    has_more: bool = False
    layout: int = 0
    shared: list[int] = []


class SmallFilesReply(Reply):
    """The inodes and all slices of some small files."""

    files: list[SlicesReply] = []


class NextChunkReply(Reply):
    """The index of the next chunk that has slices."""

    chunk: int = 0


class LockReply(Reply):
    """The reply to `GetLock`: a lock that conflicts with the requested one, or None."""

    lock: FileLock | None = None


class ListLocksReply(Reply):
    """The locks that live sessions hold on a file."""

    locks: list[FileLock] = []


class GcWorkReply(Reply):
    """The pending garbage collection work of a partition.

    Attributes:
        garbage: A batch of slices whose objects may be deleted now.
        inodes_due: Whether a `CollectGarbage` command would find inodes to remove.
    """

    garbage: list[GarbageSlice] = []
    inodes_due: bool = False


class WriteBudgetReply(Reply):
    """How much a mount may write to a quota directory before it asks again.

    Attributes:
        bytes: The bytes of writes. If it is 0, writes must wait for the maintenance worker.
        inline_bytes: How many of them may be stored inline.
        reclaimable: The bytes that the worker has yet to free in the directory.
    """

    bytes: int = 0
    inline_bytes: int = 0
    reclaimable: int = 0


class RequestSpaceReply(Reply):
    """Whether a full object store is expected to get free space without an administrator's help."""

    expected: bool = False


class SpaceReply(Reply):
    """The space usage of a partition, the state of its object store, and one page of its quota directories.

    Attributes:
        capacity, limit: The store's size and the size to which it can grow, in bytes. Both are 0 if they are unknown.
        free: The store's free bytes, or None if they are unknown.
        nearly_full: Whether the store has just refused an object, or is nearly full even if it grows to its limit.
        reported_wall: The leader's wall-clock time at a worker's last `ReportStore`, in milliseconds.
        orphan_scan_age_ms: The time since orphaned objects were last collected.
        trash_due: Whether an `ExpireTrash` command would find entries to purge.
    """

    usage: SpaceUsage = msgspec.field(default_factory=SpaceUsage)
    capacity: int = 0
    limit: int = 0
    free: int | None = None
    nearly_full: bool = False
    reported_wall: int = 0
    orphan_scan_age_ms: int = 0
    trash_due: bool = False
    directories: list[DirectorySpace] = []
    has_more: bool = False


class ChangedChunksReply(Reply):
    """One page of changed chunks, and the key after which the next page starts, which is empty at the end."""

    chunks: list[ChangedChunk] = []
    next_after: bytes = b""


class TrashReply(Reply):
    """One page of the trash, oldest first. An empty page marks the end.

    Attributes:
        retention_seconds: How long removed files are kept, or 0 if they bypass the trash.
        last_id: The ID of the newest entry that the trash has ever had, or 0.
    """

    entries: list[TrashEntry] = []
    retention_seconds: int = 0
    last_id: int = 0


class ExpireTrashReply(Reply):
    """The number of purged trash entries, and whether they were purged before their time because space was short."""

    purged: int = 0
    early: bool = False


class SessionsReply(Reply):
    """The sessions that have not ended."""

    sessions: list[SessionInfo] = []


class DeletionBacklogReply(Reply):
    """A summary of the unreferenced objects that the object store has refused to delete."""

    backlog: DeletionBacklog = DeletionBacklog()


class QuotaDirectoryReply(Reply):
    """The reply to `GetQuotaDirectory`: the directory's name, inode number, usage and limits."""

    quota_dir: QuotaDirectory | None = None


class ListQuotaDirectoriesReply(Reply):
    """One page of quota directories. An empty page marks the end."""

    quota_dirs: list[QuotaDirectory] = []


class ExportReply(Reply):
    """One page of a partition's keys and values. An empty page marks the end."""

    pairs: list[tuple[bytes, bytes]] = []


class EntryReply(Reply):
    """A directory entry, or None if the name does not exist."""

    entry: DirEntry | None = None


class EntriesReply(Reply):
    """One page of a directory's names, each with its encoded `DirEntry`."""

    entries: list[tuple[bytes, bytes]] = []
    has_more: bool = False


class PartitionReply(Reply):
    """What one partition contains, and its copy of the file system's settings."""

    totals: PartitionTotals = PartitionTotals()
    retention_seconds: int = 0
    trash_retention_seconds: int = 0
    max_bytes: int = 0
    max_files: int = 0


class ReferralsReply(Reply):
    """One page of the root directory's referrals with their names. An empty page marks the end."""

    referrals: list[tuple[bytes, DirEntry]] = []


class ChoiceReply(Reply):
    """The number of the partition for a new quota directory."""

    partition: int = 0


class RecallReply(Reply):
    """The reply to `RecallLease`: whether the mount that was asked to release the lease still holds it."""

    still_held: bool = False


class WatchReply(Reply):
    """The reply to a lease holder's long poll, which says whether another client needs the lease.

    `recalled_ino` is the inode that it needs, 0 if it is no particular one, or None if the lease is not needed.
    """

    recalled_ino: int | None = None


class SnapshotReply(Reply):
    """A snapshot, or None if it does not exist."""

    snapshot: Snapshot | None = None


class SnapshotsReply(Reply):
    """One page of snapshots, and the value of `after` for the next one. An empty page marks the end."""

    snapshots: list[Snapshot] = []
    next_after: bytes = b""


class SnapshotPageReply(Reply):
    """The encoded items of one page of a snapshot."""

    items: bytes = b""


class RestoresReply(Reply):
    """The inode numbers of quota directories that are being restored."""

    inos: list[int] = []


class ViewReply(Reply):
    """Keys and values from a view, and the index of the last Raft log entry that the view includes."""

    pairs: list[tuple[bytes, bytes]] = []
    has_more: bool = False
    applied: int = 0


ReplyT = TypeVar("ReplyT", bound=Reply)


# ---- Requests


class Request(msgspec.Struct, Generic[ReplyT], array_like=True):
    """The base class of all requests. The type argument is the request's reply type."""


class BaseCommand(Request[ReplyT]):
    """A request that changes state and goes through the Raft log."""


class BaseQuery(Request[ReplyT]):
    """A request that only reads, and is answered by the leader."""


# ---- Administrator commands


class FormatPartition(BaseCommand[UsageReply], tag=1):
    """Create the partition and its root directory.

    Attributes:
        retention: Seconds for which inodes and objects are kept after the last reference to them is removed.
        trash_retention, max_bytes, max_files: The initial values for `SetTrashRetention` and `SetQuota`.
    """

    time: Time
    retention: Uint32
    trash_retention: Uint32 = 0
    max_bytes: Number = 0
    max_files: Number = 0


class DropPartition(BaseCommand[Reply], tag=2):
    """Delete the partition permanently."""


class SetQuota(BaseCommand[UsageReply], tag=3):
    """Set the limits of the named quota directory, or of the whole file system. None leaves a limit unchanged."""

    max_bytes: Number | None
    max_files: Number | None
    quota_dir: bytes | None = None
    labels: dict[str, str] | None = None
    """If given, these replace the labels of the quota directory."""


class CreateQuotaDirectory(BaseCommand[UsageReply], tag=18):
    """Create a quota directory, unless it exists. Fails with EEXIST if something else has that name.

    Partition 0 chooses among the partition numbers in `candidates`. If it chooses another partition, it only replies
    with a referral. The other partitions fail with EREMOTE unless they have accepted the name.
    """

    name: bytes
    mode: Uint32
    time: Time
    max_bytes: Number
    max_files: Number
    uid: Uint32 = 0
    gid: Uint32 = 0
    candidates: list[PartitionNumber] = []


class DeleteQuotaDirectory(BaseCommand[Reply], tag=19):
    """Remove a quota directory's name and quota. It goes to the trash, or its contents are deleted.

    The directory is identified by its inode number and `QuotaDirectory.restores`, so that a delayed duplicate cannot
    delete a newer or restored one of that name.
    """

    ino: Number
    time: Time
    to_trash: bool = False
    restores: Number = 0


class AddReferral(BaseCommand[EntryReply], tag=130):
    """Refer a name in the root directory to another partition, unless the name exists. Reply with its entry."""

    name: bytes
    partition: PartitionNumber
    time: Time


class AcceptName(BaseCommand[Reply], tag=131):
    """Let a partition use the name of a referral. Fails with ESTALE if the `DirEntry.ticket` may have been revoked."""

    name: bytes
    ticket: Number


class RevokeName(BaseCommand[Reply], tag=132):
    """Undo `AcceptName` and prevent its repetition. Fails with EEXIST if a quota directory has the name."""

    name: bytes
    ticket: Number


class RemoveReferral(BaseCommand[Reply], tag=133):
    """Remove a referral whose ticket has been revoked, if it still exists."""

    name: bytes
    ticket: Number
    time: Time


class ReportPartitions(BaseCommand[Reply], tag=134):
    """Tell a partition the totals of the other partitions that can be reached, by their numbers."""

    totals: dict[PartitionNumber, PartitionTotals]


class EvictSession(BaseCommand[Reply], tag=34):
    """End a mount's session on behalf of an administrator, which releases its locks, leases and reservations."""

    session: Number


class OpenUnlinked(BaseCommand[Reply], tag=36):
    """Report that the mount has this unlinked file open, so that it counts towards the quotas."""

    ino: Number


class CloseUnlinked(BaseCommand[Reply], tag=35):
    """Report that the mount has closed this unlinked file, which frees its quota. See `Inode.open_unlinked`."""

    ino: Number


class ImportPage(BaseCommand[Reply], tag=20):
    """Import one page of a dump into a new partition. Used instead of `FormatPartition`.

    Fails with EEXIST if the partition already exists or belongs to another import.

    Attributes:
        attempt: A random ID that is the same for all pages of one import.
        pairs: Keys, without their partition prefix, and values.
    """

    attempt: Number
    pairs: list[tuple[bytes, bytes]]


class SetStores(BaseCommand[Reply], tag=150):
    """Replace partition 0's store table with its next version, or update the copy in another partition.

    Fails with ESTALE if partition 0's table has changed in another way, and with EPROTO if a mount is too old.
    """

    stores: StoreTable


class HoldGarbage(BaseCommand[Reply], tag=37):
    """Keep all objects that files refer to now for `seconds`, unless space runs short, so that a dump stays usable."""

    seconds: Uint32


class SetTrashRetention(BaseCommand[Reply], tag=30):
    """Set the seconds for which removed files stay in the trash, including those already there. 0 turns that off."""

    seconds: Uint32


class PurgeTrash(BaseCommand[Reply], tag=31):
    """Permanently delete trash entries. IDs that do not exist are ignored."""

    ids: Annotated[list[Number], Meta(max_length=MAX_PAGE_ITEMS)]


# ---- Maintenance commands. They need a session, like a mount's commands, and an administrator's token.


class RenewMaintenance(BaseCommand[RenewReply], tag=48):
    """Start a maintenance session or keep it alive. `stores_version` is as in `RenewSession`."""

    stores_version: Number = 0


class ReportStore(BaseCommand[Reply], tag=49):
    """Record that a worker is active, and the object store's `StoreSpace`. All sizes are 0 if unknown.

    `usage` is the partition's `SpaceUsage.total` from just before the store was measured.
    """

    capacity: Number = 0
    free: Number = 0
    limit: Number = 0
    usage: Number = 0


class CollectGarbage(BaseCommand[Reply], tag=17):
    """Run one step of garbage collection.

    Attributes:
        deleted: The keys of garbage slices whose objects have been deleted.
        postponed: The keys of garbage slices whose objects the object store refused to delete.
        early: Do not wait for the end of the retention period. See `fs.metadata.ops.gc`.
    """

    deleted: Annotated[list[bytes], Meta(max_length=MAX_PAGE_ITEMS)] = []
    postponed: Annotated[list[bytes], Meta(max_length=MAX_PAGE_ITEMS)] = []
    early: bool = False


class Compact(BaseCommand[Reply], tag=50):
    """Replace slices of one chunk with others that yield the same content. See `fs.metadata.ops.compaction`.

    Fails with ESTALE if the file was truncated or deleted or the chunk was compacted in the meantime, with EBUSY if the
    file is leased, and with EPROTO if a mount is too old.

    Attributes:
        truncations, layout: `Inode.truncations` and `SlicesReply.layout` at the time when the slices were read.
        removed: The sequence numbers of the replaced slices, in ascending order.
        added: The new slices, which take the highest of those numbers in the same order.
    """

    ino: Number
    chunk: Number
    truncations: Number
    layout: Number
    removed: Annotated[list[Number], Meta(min_length=1, max_length=MAX_COMPACTED_SLICES)]
    added: list[Slice]


class ForgetChangedChunks(BaseCommand[Reply], tag=51):
    """Remove chunks that need no compaction from the list of changed chunks, unless they have changed again."""

    chunks: Annotated[list[ChangedChunk], Meta(max_length=MAX_PAGE_ITEMS)]


class RestoreTrash(BaseCommand[Reply], tag=53):
    """Give the inode of a trash entry a name again.

    Fails with ESTALE if the entry no longer exists, and otherwise as link(2) does.

    Attributes:
        mtime: The modification time to give a directory, or None to leave it.
        keep_parent_mtime: Leave the parent's modification time, because the parent has just been restored too.
    """

    id: Number
    parent: Number
    name: bytes
    time: Time
    mtime: Time | None = None
    keep_parent_mtime: bool = False


class ExpireTrash(BaseCommand[ExpireTrashReply], tag=54):
    """Purge one batch of the trash entries that have expired or whose space is needed."""


class RecordOrphanScan(BaseCommand[Reply], tag=52):
    """Record that orphaned objects have just been collected, so that the schedule survives a restart of the worker."""


# ---- Snapshots and restores. These requests need an administrator's token. See `fs.snapshots`.


class DeleteSnapshot(BaseCommand[Reply], tag=100):
    """Delete a snapshot. The ID keeps a delayed duplicate from deleting a newer one of that name."""

    name: str
    id: Number


class BeginSnapshot(BaseCommand[Reply], tag=101):
    """Record, in partition 0, an unnamed snapshot that the session is about to take."""

    snapshot: Snapshot


class CommitSnapshot(BaseCommand[SnapshotReply], tag=102):
    """Give a complete snapshot its name. If the name is taken, the reply has the other snapshot."""

    snapshot: Snapshot


class PinSnapshot(BaseCommand[SnapshotReply], tag=103):
    """Keep a snapshot until the session unpins it or ends, even if it is deleted."""

    name: str


class UnpinSnapshot(BaseCommand[Reply], tag=104):
    """Undo one `PinSnapshot`, or abandon a snapshot that was begun and has no name."""

    name: str
    id: Number


class ForgetSnapshot(BaseCommand[Reply], tag=105):
    """Remove the record of an abandoned snapshot, after all partitions have dropped it."""

    id: Number


class BeginCapture(BaseCommand[Reply], tag=106):
    """Prepare a partition for a snapshot of a quota directory or, with 0, of everything. See `state.Capture`."""

    id: Number
    quota_dir: Number


class QuiesceWriters(BaseCommand[Reply], tag=107):
    """Wait until the source of a capture has no leases. With `freeze`, then briefly delay all changes of files."""

    id: Number
    freeze: bool = False


class ResumeWriters(BaseCommand[Reply], tag=108):
    """Allow leases and changes in the source of a capture again. Its view must not be opened after this."""

    id: Number


class AddSnapshotPage(BaseCommand[Reply], tag=109):
    """Store items from a view that was opened during the capture. Fails with ESTALE if the capture has ended."""

    id: Number
    page: Number
    quota_dir: Number
    items: list[TreeItem]


class EndCapture(BaseCommand[Reply], tag=110):
    """End a capture and, with `drop`, remove the pages too. Repeat the command while it returns EINPROGRESS."""

    id: Number
    drop: bool


class BeginRestore(BaseCommand[RestoresReply], tag=111):
    """Start to build a quota directory that will have this many inodes, and return its inode number."""

    inodes: Number


class AddRestoredItems(BaseCommand[Reply], tag=112):
    """Add items to the directory `ino`. With `borrow`, their objects are those of a snapshot in the same partition.

    Fails with ENOSPC, with EINVAL for invalid items, with ESTALE if the restore or the snapshot is gone, and with
    EPROTO if a mount is too old to read borrowed objects.
    """

    ino: Number
    items: list[TreeItem]
    borrow: bool


class FinishRestore(BaseCommand[Reply], tag=113):
    """Attach a complete directory to the root. Fails with EEXIST if the name is taken."""

    ino: Number
    name: bytes
    time: Time
    max_bytes: Number
    max_files: Number
    origin: str


class AbortRestore(BaseCommand[Reply], tag=114):
    """Delete the directory of a restore, unless the restore has finished."""

    ino: Number


class GetSnapshot(BaseQuery[SnapshotReply], tag=115):
    """Return a snapshot by its name."""

    name: str


class ListSnapshots(BaseQuery[SnapshotsReply], tag=116):
    """Return one page of the named snapshots, or of the unnamed ones."""

    after: bytes = b""
    unnamed: bool = False


class GetSnapshotPage(BaseQuery[SnapshotPageReply], tag=117):
    """Return one page of a snapshot. Fails with ESTALE if it does not exist."""

    id: Number
    page: Number


class ListAbandonedRestores(BaseQuery[RestoresReply], tag=118):
    """Return the unfinished restores whose sessions have ended."""


class ReadView(BaseQuery[ViewReply], tag=119):
    """Return the first pairs in sorted key ranges of a point-in-time view, which `ExportPage` closes.

    Fails with ESTALE if the view does not exist and `create` is not set, and with EBUSY if too many views are open.
    """

    view: Number
    ranges: Annotated[list[tuple[bytes, bytes]], Meta(max_length=MAX_PAGE_ITEMS)]
    create: bool = False


SnapshotCommand = (
    BeginSnapshot | CommitSnapshot | PinSnapshot | UnpinSnapshot | ForgetSnapshot | BeginCapture | QuiesceWriters
    | ResumeWriters | AddSnapshotPage | EndCapture | BeginRestore | AddRestoredItems | FinishRestore | AbortRestore
)  # fmt: skip
SnapshotQuery = GetSnapshot | ListSnapshots | GetSnapshotPage | ListAbandonedRestores | ReadView


# ---- Mount commands


class RenewSession(BaseCommand[RenewReply], tag=4):
    """Keep the mount's session alive. The reply says whether the mount was out of contact for too long (overdue).

    Attributes:
        open_inos: The unlinked files that the mount still has open.
        limit: Milliseconds without contact after which the mount is overdue. 0 leaves the limit unchanged.
        resume: Declares that an overdue mount has given up its staged writes and may write again.
        level: The mount's MOUNT_LEVEL. It is ignored unless `limit` is set.
        open_files_reported: Declares that the mount has reported all its open, unlinked files since it last set this.
        stores_version: Declares that the mount uses at least this version of the store table, also for all uploads
            that are in progress. It is ignored unless `limit` is set.
    """

    open_inos: InoList = []
    limit: Number = 0
    resume: bool = False
    level: Uint32 = 0
    open_files_reported: bool = False
    stores_version: Number = 0


class EndSession(BaseCommand[Reply], tag=5):
    """End the mount's session, which releases its locks, leases and quota reservations."""


class CreateInode(BaseCommand[InodeReply], tag=6):
    """Create an inode of any type.

    Attributes:
        name: The name in `parent`, or None for an unnamed file (O_TMPFILE).
        or_open: Return an existing regular file instead of EEXIST, if the caller is root, or owns the file and may read
            and write it. Other cases need the kernel's permission check.
        ino: In a journal, the inode number that the mount has assigned.
    """

    parent: Number
    name: bytes | None
    mode: Uint32
    umask: Uint32
    uid: Uint32
    gid: Uint32
    time: Time
    device: Uint32 = 0
    target: bytes = b""
    or_open: bool = False
    ino: Number = 0


class Link(BaseCommand[InodeReply], tag=7):
    """Create a hard link, as link(2) does."""

    ino: Number
    parent: Number
    name: bytes
    time: Time


class Remove(BaseCommand[UnlinkReply], tag=8):
    """Remove a name, as unlink(2) does, or as rmdir(2) does if `directory` is set."""

    parent: Number
    name: bytes
    directory: bool
    time: Time


class Rename(BaseCommand[UnlinkReply], tag=9):
    """Move or exchange a name, as renameat2(2) does."""

    parent: Number
    name: bytes
    new_parent: Number
    new_name: bytes
    time: Time
    no_replace: bool = False
    exchange: bool = False


class SetAttributes(BaseCommand[InodeReply], tag=10):
    """Change an inode's attributes. A field that is None is left unchanged.

    A large file is truncated in several steps: repeat the command while it returns EINPROGRESS. `drop_setid` clears
    setuid and setgid as described in `Inode.mode_without_setid`.
    """

    ino: Number
    time: Time
    mode: Uint32 | None = None
    uid: Uint32 | None = None
    gid: Uint32 | None = None
    size: Number | None = None
    atime: Time | None = None
    mtime: Time | None = None
    drop_setid: bool = False


class SetXattr(BaseCommand[InodeReply], tag=11):
    """Set an extended attribute, or remove it if `value` is None.

    `flags` are those of setxattr(2). `drop_setgid` is set when a user outside the file's group sets an ACL.
    """

    ino: Number
    name: bytes
    value: bytes | None
    time: Time
    flags: Uint32 = 0
    drop_setgid: bool = False


class Write(BaseCommand[InodeReply], tag=12):
    """Add slices, whose objects have already been uploaded, to a file.

    `time` is the time of the last write. If `reserved` is set, the command uses the mount's quota reservation.
    """

    ino: Number
    slices: Annotated[list[Slice], Meta(max_length=MAX_SLICES_PER_COMMAND)]
    time: Time
    reserved: bool = False


class LateWrite(BaseCommand[InodeReply], tag=25):
    """Apply a `Write` that was recovered from a crashed mount, if the file has not changed since.

    Fails with ESTALE unless the version, mode and owner match and the file has no capabilities, which the kernel would
    have removed before a write. Fails with EBUSY if another mount holds a lock on the file.
    """

    write: Write
    version: Number
    version_lease: Number
    mode: Uint32
    uid: Uint32
    gid: Uint32


class Append(BaseCommand[InodeReply], tag=13):
    """Add slices consecutively at the end of the file, ignoring their offsets.

    Fails with ERANGE if a slice would cross a chunk boundary there. The reply then contains the inode with the current
    size.
    """

    ino: Number
    slices: Annotated[list[Slice], Meta(min_length=1, max_length=2)]
    time: Time


class Allocate(BaseCommand[InodeReply], tag=14):
    """Perform fallocate(2), without reserving space. Repeat the command while it returns EINPROGRESS."""

    ino: Number
    offset: Number
    length: Number
    clear: bool
    keep_size: bool
    time: Time


class SetLock(BaseCommand[InodeReply], tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it."""

    ino: Number
    lock: FileLock
    release: bool = False


class CloseLocks(BaseCommand[Reply], tag=16):
    """Release all locks of these owners on a file. `last` means that the mount no longer has the file open."""

    ino: Number
    owners: list[int]
    last: bool


class RequestSpace(BaseCommand[RequestSpaceReply], tag=29):
    """Report that the object store is full, so that the maintenance worker frees what it can without delay."""


class ReserveQuota(BaseCommand[ReserveReply], tag=26):
    """Set quota aside for the mount's uncommitted writes, replacing its previous reservation in that directory.

    See `fs.metadata.ops.reservations`.

    Attributes:
        quota_dir: The inode number of the quota directory, or 0 for files outside all quota directories.
        staged: The bytes that the mount's staged writes need.
        wanted: The bytes that the mount needs in addition.
    """

    quota_dir: Number
    staged: Number
    wanted: Number


class RecallReservations(BaseCommand[Reply], tag=27):
    """Ask all mounts to release the quota that they have reserved in a quota directory, or anywhere if it is 0."""

    quota_dir: Number


class SetWriteError(BaseCommand[InodeReply], tag=28):
    """Set `Inode.write_error` after writes were dropped, or clear it with 0 after fsync has reported it."""

    ino: Number
    errno: Uint32


# ---- Lease commands


class EntryRange(msgspec.Struct, array_like=True):
    """The entries of a directory from the position `start`, in the order of listings.

    With `recursive`, each subdirectory is followed by its own entries. Otherwise subdirectories are left out.
    """

    directory: Number
    start: Number
    recursive: bool = False


class LeaseAhead(msgspec.Struct, array_like=True):
    """The first `limit` entries of some ranges, which a mount expects to remove soon."""

    ranges: Annotated[list[EntryRange], Meta(max_length=2)]
    limit: Annotated[int, Meta(gt=0, le=MAX_LEASE_AHEAD)]


class AcquireLease(BaseCommand[AcquireReply], tag=40):
    """Give the mount exclusive access to an inode, so that it can change the inode locally.

    The inode is added to the mount's lease for its quota directory. `need_inos` also requests new inode numbers.
    `ahead` also requests further inodes, if they are available and their directories belong to that lease.
    """

    ino: Number
    need_inos: bool = False
    ahead: LeaseAhead | None = None


class ReleaseInode(BaseCommand[Reply], tag=41):
    """Remove an inode from the lease. This request occurs only in journals."""

    ino: Number


JournaledCommand = CreateInode | Link | Remove | Rename | SetAttributes | SetXattr | Write | Allocate | ReleaseInode


class ReplayJournal(BaseCommand[ReplayReply], tag=42):
    """Apply the journal entries of a lease, starting at index `first`, and renew the lease.

    `last` releases the lease afterwards. `need_inos` requests a new range of inode numbers.
    """

    lease: Number
    first: Number
    changes: Annotated[list[JournaledCommand], Meta(max_length=MAX_UNSENT_ENTRIES)]
    last: bool = False
    need_inos: bool = False


class InvalidateInodes(BaseCommand[Reply], tag=43):
    """Advance the version counters of inodes whose journaled changes were rejected, to invalidate cached copies."""

    inos: InoList


class ReleaseLeases(BaseCommand[Reply], tag=44):
    """Release all write and read leases of the mount."""


class AcquireReadLease(BaseCommand[ReadLeaseReply], tag=45):
    """Renew a read lease or, if `lease` is 0, create one, and add `ranges` to it. See `fs.metadata.ops.read_leases`."""

    quota_dir: Number
    lease: Number
    ranges: Annotated[list[Number], Meta(max_length=MAX_READ_RANGES)]


class ReleaseReadLease(BaseCommand[Reply], tag=46):
    """Release a read lease of the mount, if it still exists."""

    lease: Number


# ---- Queries


class Lookup(BaseQuery[InodeReply], tag=64):
    """Return the inode that a name in a directory refers to."""

    parent: Number
    name: bytes


class GetInode(BaseQuery[InodeReply], tag=65):
    """Return an inode by its number."""

    ino: Number


class ListDirectory(BaseQuery[ListReply], tag=66):
    """Return up to `limit` directory entries whose position is greater than `after`, with their inodes."""

    ino: Number
    after: Number
    limit: Annotated[int, Meta(gt=0, le=MAX_PAGE_ITEMS)]


class GetXattr(BaseQuery[XattrReply], tag=67):
    """Return an extended attribute's value or, if `name` is None, all names, each terminated by a zero byte."""

    ino: Number
    name: bytes | None


class GetSlices(BaseQuery[SlicesReply], tag=68):
    """Return one page of a chunk's slices with sequence numbers greater than `after`, oldest first."""

    ino: Number
    chunk: Number
    after: Number = 0
    find_shared: bool = False


class GetSmallFiles(BaseQuery[SmallFilesReply], tag=94):
    """Return the small files that are in the same group of FILES_PER_GROUP numbers and quota directory as `ino`.

    Files under a write lease are left out, and their lease is not recalled.
    """

    ino: Number


class GetListings(BaseQuery[ListingsReply], tag=95):
    """List the directories that are in the same group of INODES_PER_LISTING_GROUP numbers and quota directory as `ino`.

    The reply has up to MAX_PAGE_ITEMS entries and 1 MiB of symbolic link targets in total. It leaves out the
    directories that do not fit, and those that could be listed only by recalling a write lease.
    """

    ino: Number


class NextChunk(BaseQuery[NextChunkReply], tag=69):
    """Return the first chunk at or after `chunk` that has slices. Fails with ENXIO if there is none."""

    ino: Number
    chunk: Number


class GetLock(BaseQuery[LockReply], tag=70):
    """Return a lock that conflicts with the given one, if there is any."""

    ino: Number
    lock: FileLock


class ListLocks(BaseQuery[ListLocksReply], tag=80):
    """Return all locks that are held on a file."""

    ino: Number


class GetUsage(BaseQuery[UsageReply], tag=71):
    """Return the usage of the file system or, if `ino` is set, the usage and effective limits for that inode."""

    ino: Number = 0


class GetGcWork(BaseQuery[GcWorkReply], tag=72):
    """Return the garbage collection work that is due. `early` is as in `CollectGarbage`."""

    early: bool = False


class FindUnlinked(BaseQuery[UnlinkReply], tag=77):
    """Return those of the given inodes that have no links."""

    inos: InoList


class GetWriteBudget(BaseQuery[WriteBudgetReply], tag=78):
    """Return how much a mount may write to a quota directory, or outside all of them if `quota_dir` is 0."""

    quota_dir: Number


class GetSpace(BaseQuery[SpaceReply], tag=79):
    """Return the space usage, with one page of the quota directories whose inode number is at least `first`."""

    first: Number = 0


class ListChangedChunks(BaseQuery[ChangedChunksReply], tag=81):
    """Return one page of the chunks that may need compaction, in one quota directory or, with None, in all files."""

    quota_dir: Number | None = None
    after: bytes = b""


class PeekInode(BaseQuery[InodeReply], tag=82):
    """Return an inode as it is stored, without recalling its lease. The reply has no inode if it does not exist."""

    ino: Number


class ListTrash(BaseQuery[TrashReply], tag=84):
    """Return one page of the trash entries whose ID is greater than `after`."""

    after: Number = 0


class ListSessions(BaseQuery[SessionsReply], tag=83):
    """Return the mounts and maintenance sessions that have not ended."""


class GetStores(BaseQuery[StoresReply], tag=151):
    """Return the partition's store table."""


class ListUnchangedFiles(BaseQuery[UnchangedFilesReply], tag=152):
    """Examine one page of the inodes above `after`, and return the files that are not leased and match the limits."""

    modified_before: Time
    min_bytes: Number
    after: Number = 0


class GetDeletionBacklog(BaseQuery[DeletionBacklogReply], tag=76):
    """Return the number, size and age of the unreferenced objects that the object store has refused to delete."""


class GetQuotaDirectory(BaseQuery[QuotaDirectoryReply], tag=73):
    """Return a quota directory by its name."""

    name: bytes


class ListQuotaDirectories(BaseQuery[ListQuotaDirectoriesReply], tag=74):
    """Return one page of the quota directories whose inode number is greater than `after`."""

    after: Number = 0


class DescribePartition(BaseQuery[PartitionReply], tag=140):
    """Return the totals and the settings of a partition."""


class ListReferrals(BaseQuery[ReferralsReply], tag=141):
    """Return one page of the referrals to a partition whose position is greater than `after`."""

    partition: PartitionNumber
    after: Number = 0


class ChoosePartition(BaseQuery[ChoiceReply], tag=142):
    """Ask partition 0 which of these partitions `CreateQuotaDirectory` would choose."""

    candidates: list[PartitionNumber]


class ExportPage(BaseQuery[ExportReply], tag=75):
    """Return the next page of a point-in-time view of the partition's keys. For administrators only.

    The first request with a new `view` ID creates the view. Keys are returned without their partition prefix, starting
    after `after`, and an empty page marks the end. `after=None` closes the view. Fails with ESTALE if the view has
    expired, and with EBUSY if too many views are open.
    """

    view: Number
    after: bytes | None = b""


class GetEntry(BaseQuery[EntryReply], tag=90):
    """Return the directory entry for a name, without reading its inode."""

    parent: Number
    name: bytes


class GetEntries(BaseQuery[EntriesReply], tag=93):
    """Return one page of a directory's encoded entries, in byte order of the names, starting after `after`."""

    parent: Number
    after: bytes = b""


class RecallLease(BaseQuery[RecallReply], tag=91):
    """Ask the holder of a lease to release it because `ino` is needed. The reply says whether it is still held."""

    lease: Number
    ino: Number


class WatchLease(BaseQuery[WatchReply], tag=92):
    """Wait briefly for another client to ask for a lease's release. Its holder sends this long poll repeatedly."""

    lease: Number


PartitionCommand = AddReferral | AcceptName | RevokeName | RemoveReferral | ReportPartitions
AdminCommand = (
    FormatPartition | DropPartition | SetQuota | CreateQuotaDirectory | DeleteQuotaDirectory | ImportPage | EvictSession
    | HoldGarbage | SetTrashRetention | PurgeTrash | DeleteSnapshot | PartitionCommand | SetStores
)  # fmt: skip
MaintenanceCommand = (
    RenewMaintenance | ReportStore | CollectGarbage | Compact | ForgetChangedChunks | RecordOrphanScan | RestoreTrash
    | ExpireTrash | SnapshotCommand
)  # fmt: skip
Command = (
    AdminCommand | RenewSession | EndSession | CreateInode | Link | Remove | Rename | SetAttributes | SetXattr | Write
    | Append | Allocate | SetLock | CloseLocks | RequestSpace | AcquireLease | ReplayJournal | InvalidateInodes
    | ReleaseLeases | LateWrite | ReserveQuota | RecallReservations | SetWriteError | OpenUnlinked | CloseUnlinked
    | AcquireReadLease | ReleaseReadLease | MaintenanceCommand
)  # fmt: skip
Query = (
    Lookup | GetInode | ListDirectory | GetXattr | GetSlices | NextChunk | GetLock | GetUsage | GetGcWork
    | GetQuotaDirectory | ListQuotaDirectories | ExportPage | GetEntry | GetEntries | RecallLease | WatchLease
    | ListLocks | GetDeletionBacklog | FindUnlinked | GetWriteBudget | GetSpace | ListChangedChunks | PeekInode
    | ListSessions | ListTrash | SnapshotQuery | DescribePartition | ListReferrals | GetStores | ListUnchangedFiles
    | ChoosePartition | GetSmallFiles | GetListings
)  # fmt: skip

encode: Final = msgspec.msgpack.Encoder().encode
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode

_REPLY_TYPES: Final[dict[type, Any]] = {
    request: get_args(request.__orig_bases__[0])[0] for request in (*get_args(Command), *get_args(Query), ReleaseInode)
}
_REPLY_DECODERS: Final = {request: msgspec.msgpack.Decoder(reply) for request, reply in _REPLY_TYPES.items()}


def reply_type(request: Request[ReplyT]) -> type[ReplyT]:
    """Return the class of the reply to a request."""
    found: type[ReplyT] = _REPLY_TYPES[type(request)]
    return found


def decode_reply(request: Request[ReplyT], payload: bytes | memoryview) -> ReplyT:
    """Decode the reply to a request."""
    reply: ReplyT = _REPLY_DECODERS[type(request)].decode(payload)
    return reply
