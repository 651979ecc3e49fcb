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

from curve_storage.fs.protocol.model import Entry, Inode, Lock, Number, Record, Time, Tree, Usage, Word
from curve_storage.units import MiB
from curve_storage.wire import frame

META_OP: Final = 64
META_READ: Final = 65
SCOPE: Final = "filesystem"
"""The scope of the access tokens that authorize these requests."""
MOST_RECORDS: Final = 128
"""The maximum number of slices in one command."""
PAGE: Final = 1000
"""The maximum number of items in one request or reply."""
SESSION_TTL: Final = 30.0
"""Seconds without a command after which other mounts may take over a session's locks."""
LATE_LIMIT: Final = 3600.0
"""The default for the seconds without contact after which a mount's unsynced writes are no longer applied."""
LEASE_TTL: Final = 15.0
"""Seconds without renewal after which a lease expires."""
MOST_CHANGES: Final = 512
"""The maximum number of unsent journal entries. They are applied by one command, which blocks all others."""
NUMBERS: Final = 4096
"""How many inode numbers are granted to a mount at a time."""

frame.declare(META_OP, payload=MiB)
frame.declare(META_READ, payload=4 * MiB)


class Head(NamedTuple):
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
    unique: int = 0
    settled: bool = False

    def pack(self) -> bytes:
        return HEAD.pack(*self)


HEAD: Final = Struct("<QIIQIQQQ?")

Nodes = Annotated[list[Number], Meta(max_length=PAGE)]


# ---- Replies


class Grant(msgspec.Struct, array_like=True):
    """The allowances that come with a lease.

    Attributes:
        bytes: How many bytes all changes under the lease together may add to the quota usage.
        files: The same allowance for the number of files.
        first_ino: The first of INO_RANGE_SIZE inode numbers that the mount may assign, or 0 if none were granted.
    """

    lease: int
    bytes: int = 0
    files: int = 0
    numbers: int = 0


class Leased(msgspec.Struct, array_like=True):
    """Describes the lease that blocked a request. Nothing was changed; retry when the lease has ended.

    `ino` is the leased inode, or 0 if the request needs the lease's share of a quota. If `lease` is 0, quota
    reservations blocked the request, and `ino` is their quota directory. See `RecallReservations`.
    """

    lease: int
    session: int
    node: int


class Listed(msgspec.Struct, array_like=True):
    """One entry of a directory listing, with its inode."""

    name: bytes
    position: int
    inode: Inode


class Garbage(msgspec.Struct, array_like=True):
    """A removed slice whose objects are due for deletion, with the metadata key that records it."""

    key: bytes
    node: int
    record: Record


class Backlog(msgspec.Struct, frozen=True):
    """The garbage that the object store has refused to delete. The age is the time since the earliest refusal."""

    objects: int = 0
    size: int = 0
    age_seconds: int = 0


class Reply(msgspec.Struct, omit_defaults=True):
    """The base class of all replies, and the reply to a command that has no result.

    Replies are encoded by field name, and all fields have defaults. A failed request's reply therefore decodes as the
    reply type of any request.

    Attributes:
        errno: The POSIX error with which the request failed, or 0.
        leased: Set if a lease or a quota reservation blocked the request.
    """

    errno: int = 0
    leased: Leased | None = None


class InodeReply(Reply):
    """The inode that a request has found or changed."""

    inode: Inode | None = None


class UnlinkReply(Reply):
    """The inodes that have lost their last link, so that a mount that has them open can report that."""

    unlinked: list[int] = []


class UsageReply(Reply):
    """The usage and limits of a file system or a quota directory."""

    usage: Usage | None = None


class RenewReply(Reply):
    """Whether the mount has been out of contact for too long, and must set its staged writes aside."""

    overdue: bool = False


class ReserveReply(Reply):
    """The new size of a reservation, which is MAX_INT64 if there is no quota, and whether it has been recalled."""

    reserved_bytes: int = 0
    recalled: bool = False


class AcquireReply(InodeReply):
    """A leased inode with its extended attributes. `grant` is None if the inode cannot be leased."""

    xattrs: dict[bytes, bytes] = {}
    grant: Grant | None = None


class ReplayReply(Reply):
    """The state of a lease after a batch of its journal was applied.

    Attributes:
        applied: The total number of the journal's entries that have been applied.
        journal_open: Whether the metaserver still expects entries. False once the lease has been released.
        grant: The renewed allowances, or None if the lease has expired or was released.
    """

    applied: int = 0
    journal_open: bool = False
    grant: Grant | None = None


class ListReply(InodeReply):
    """A directory's inode and one page of its entries."""

    entries: list[Listed] = []


class XattrReply(Reply):
    """The value of an extended attribute, or the list of names."""

    data: bytes = b""


class SlicesReply(InodeReply):
    """A file's inode and one page of a chunk's slices, each with its sequence number."""

    records: list[tuple[int, Record]] = []
    has_more: bool = False


class NextChunkReply(Reply):
    """The index of the next chunk that has slices."""

    chunk: int = 0


class LockReply(Reply):
    """A conflicting lock, or None."""

    lock: Lock | None = None


class ListLocksReply(Reply):
    """The locks that live sessions hold on a file."""

    locks: list[Lock] = []


class GcWorkReply(Reply):
    """The pending garbage collection work of a partition.

    Attributes:
        unlinked: Those of the queried open files that have no links.
        garbage: A batch of slices whose objects may be deleted now.
        inodes_due: Whether a `CollectGarbage` command would find inodes to remove.
    """

    unlinked: list[int] = []
    garbage: list[Garbage] = []
    inodes_due: bool = False


class DeletionBacklogReply(Reply):
    """A summary of the garbage that could not be deleted."""

    backlog: Backlog = Backlog()


class QuotaDirectoryReply(Reply):
    """One quota directory."""

    tree: Tree | None = None


class ListQuotaDirectoriesReply(Reply):
    """One page of quota directories. An empty page marks the end."""

    trees: list[Tree] = []


class ExportReply(Reply):
    """One page of a partition's keys and values. An empty page marks the end."""

    pairs: list[tuple[bytes, bytes]] = []


class EntryReply(Reply):
    """A directory entry, or None if the name does not exist."""

    entry: Entry | None = None


class EntriesReply(Reply):
    """One page of a directory's names, each with its encoded `DirEntry`."""

    entries: list[tuple[bytes, bytes]] = []
    has_more: bool = False


class RecallReply(Reply):
    """Whether the recalled lease is still held."""

    still_held: bool = False


class WatchReply(Reply):
    """The inode for which the lease was recalled: 0 if it is no particular one, None if there was no recall."""

    recalled_ino: int | None = None


ReplyT = TypeVar("ReplyT", bound=Reply)


# ---- Requests


class Request(msgspec.Struct, Generic[ReplyT], array_like=True):
    """The base class of all requests. The type argument is the request's reply type."""


class BaseCommand(Request[ReplyT]):
    """A request that changes state and goes through the Raft log."""


class BaseQuery(Request[ReplyT]):
    """A request that only reads, and is answered by the leader."""


# ---- Administrator commands


class Format(BaseCommand[UsageReply], tag=1):
    """Create the partition and its root directory.

    Attributes:
        retention: Seconds for which inodes and objects are kept after the last reference to them is removed.
    """

    time: Time
    keep: Word


class Drop(BaseCommand[Reply], tag=2):
    """Delete the partition permanently."""


class SetQuota(BaseCommand[UsageReply], tag=3):
    """Set the limits of the named quota directory, or of the whole file system. None leaves a limit unchanged."""

    most_bytes: Number | None
    most_files: Number | None
    tree: bytes | None = None


class MakeTree(BaseCommand[UsageReply], tag=18):
    """Create a quota directory, unless it exists. Fails with EEXIST if something else has that name."""

    name: bytes
    mode: Word
    time: Time
    most_bytes: Number
    most_files: Number


class DeleteTree(BaseCommand[Reply], tag=19):
    """Remove a quota directory's name and quota. Garbage collection deletes its contents later.

    The directory is identified by its inode number, so that a delayed duplicate cannot delete a newer one of that name.
    """

    node: Number
    time: Time


class Evict(BaseCommand[Reply], tag=34):
    """End a mount's session as `Leave` does, on behalf of an administrator."""

    session: Number


class OpenUnlinked(BaseCommand[Reply], tag=36):
    """Report that the mount has this unlinked file open, so that it counts towards the quotas."""

    node: Number


class CloseUnlinked(BaseCommand[Reply], tag=35):
    """Report that the mount has closed this unlinked file, which frees its quota. See `Inode.open_unlinked`."""

    node: Number


class Load(BaseCommand[Reply], tag=20):
    """Import one page of a dump into a new partition. Used instead of `FormatPartition`.

    Fails with EEXIST if the partition already exists or belongs to another import.

    Attributes:
        attempt: A random ID that is the same for all pages of one import.
        pairs: Keys, without their partition prefix, and values.
    """

    attempt: Number
    pairs: list[tuple[bytes, bytes]]


# ---- Mount commands


class Renew(BaseCommand[RenewReply], tag=4):
    """Renew the mount's session. The reply says whether the mount is overdue.

    Attributes:
        open_inos: The unlinked files that the mount still has open.
        limit: Milliseconds without contact after which the mount is overdue. 0 leaves the limit unchanged.
        resume: Declares that an overdue mount has set its staged writes aside and may write again.
    """

    held: Nodes = []
    limit: Number = 0
    resume: bool = False


class Leave(BaseCommand[Reply], tag=5):
    """End the mount's session, which releases its locks, leases and quota reservations."""


class Make(BaseCommand[InodeReply], tag=6):
    """Create an inode of any type.

    Attributes:
        name: The name in `parent`, or None for an unnamed file (O_TMPFILE).
        or_open: Return an existing regular file instead of EEXIST, if the caller is root, or owns the file and may read
            and write it. Other cases need the kernel's permission check.
        ino: In a journal, the inode number that the mount has assigned.
    """

    parent: Number
    name: bytes | None
    mode: Word
    umask: Word
    uid: Word
    gid: Word
    time: Time
    device: Word = 0
    target: bytes = b""
    or_open: bool = False
    node: Number = 0


class Link(BaseCommand[InodeReply], tag=7):
    """Create a hard link, as link(2) does."""

    node: Number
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

    node: Number
    time: Time
    mode: Word | None = None
    uid: Word | None = None
    gid: Word | None = None
    size: Number | None = None
    atime: Time | None = None
    mtime: Time | None = None
    drop_setid: bool = False


class SetXattr(BaseCommand[InodeReply], tag=11):
    """Set an extended attribute, or remove it if `value` is None.

    `flags` are those of setxattr(2). `drop_setgid` is set when a user outside the file's group sets an ACL.
    """

    node: Number
    name: bytes
    value: bytes | None
    time: Time
    flags: Word = 0
    drop_setgid: bool = False


class Write(BaseCommand[InodeReply], tag=12):
    """Add slices, whose objects have already been uploaded, to a file.

    `time` is the time of the last write. If `reserved` is set, the command uses the mount's quota reservation.
    """

    node: Number
    records: Annotated[list[Record], Meta(max_length=MOST_RECORDS)]
    time: Time
    reserved: bool = False


class LateWrite(BaseCommand[InodeReply], tag=25):
    """Apply a `Write` that was recovered from a crashed mount, if the file has not changed since.

    Fails with ESTALE unless the version, mode and owner match and the file has no capabilities, which the kernel would
    have removed before a write. Fails with EBUSY if another mount holds a lock on the file.
    """

    write: Write
    version: Number
    origin: Number
    mode: Word
    uid: Word
    gid: Word


class Append(BaseCommand[InodeReply], tag=13):
    """Add slices consecutively at the end of the file, ignoring their offsets.

    Fails with ERANGE if a slice would cross a chunk boundary there, or is inline and would end beyond INLINE_LIMIT. The
    reply then contains the inode with the current size.
    """

    node: Number
    records: Annotated[list[Record], Meta(min_length=1, max_length=2)]
    time: Time


class Allocate(BaseCommand[InodeReply], tag=14):
    """Perform fallocate(2), without reserving space. Repeat the command while it returns EINPROGRESS."""

    node: Number
    offset: Number
    length: Number
    clear: bool
    keep_size: bool
    time: Time


class SetLock(BaseCommand[InodeReply], tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it."""

    node: Number
    lock: Lock
    release: bool = False


class CloseLocks(BaseCommand[Reply], tag=16):
    """Release all locks of these owners on a file. `last` means that the mount no longer has the file open."""

    node: Number
    owners: list[int]
    last: bool


class Sweep(BaseCommand[Reply], tag=17):
    """Run one step of garbage collection. Administrators may send this command too.

    Attributes:
        deleted: The keys of garbage slices whose objects have been deleted.
        postponed: The keys of garbage slices whose objects the object store refused to delete.
    """

    deleted: Annotated[list[bytes], Meta(max_length=PAGE)] = []
    postponed: Annotated[list[bytes], Meta(max_length=PAGE)] = []


class Reserve(BaseCommand[ReserveReply], tag=26):
    """Replace the mount's quota reservation in a quota directory. See `fs.metadata.ops.reservations`.

    Attributes:
        quota_dir: The inode number of the quota directory, or 0 for files outside all quota directories.
        staged: The bytes that the mount's staged writes need.
        wanted: The bytes that the mount needs in addition.
    """

    tree: Number
    staged: Number
    wanted: Number


class RecallReservations(BaseCommand[Reply], tag=27):
    """Ask all mounts to release their reservations in a quota directory, or with 0 in the whole file system."""

    tree: Number


class SetWriteError(BaseCommand[InodeReply], tag=28):
    """Set `Inode.write_error` after writes were dropped, or clear it with 0 after fsync has reported it."""

    node: Number
    errno: Word


# ---- Lease commands


class Acquire(BaseCommand[AcquireReply], tag=40):
    """Add an inode to the mount's lease for its quota directory. `need_inos` also requests new inode numbers."""

    node: Number
    numbers: bool = False


class Yield(BaseCommand[Reply], tag=41):
    """Remove an inode from the lease. This request occurs only in journals."""

    node: Number


Journaled = Make | Link | Remove | Rename | SetAttributes | SetXattr | Write | Allocate | Yield


class Replay(BaseCommand[ReplayReply], tag=42):
    """Apply the journal entries of a lease, starting at index `first`, and renew the lease.

    `last` releases the lease afterwards. `need_inos` requests a new range of inode numbers.
    """

    lease: Number
    first: Number
    changes: Annotated[list[Journaled], Meta(max_length=MOST_CHANGES)]
    last: bool = False
    numbers: bool = False


class Disown(BaseCommand[Reply], tag=43):
    """Advance the version counters of inodes whose journaled changes were rejected, to invalidate cached copies."""

    nodes: Nodes


class GiveBack(BaseCommand[Reply], tag=44):
    """Release all leases of the mount."""


# ---- Queries


class Lookup(BaseQuery[InodeReply], tag=64):
    """Return the inode that a name in a directory refers to."""

    parent: Number
    name: bytes


class GetInode(BaseQuery[InodeReply], tag=65):
    """Return an inode by its number."""

    node: Number


class List(BaseQuery[ListReply], tag=66):
    """Return up to `limit` directory entries whose position is greater than `after`, with their inodes."""

    node: Number
    after: Number
    limit: Annotated[int, Meta(gt=0, le=PAGE)]


class GetXattr(BaseQuery[XattrReply], tag=67):
    """Return an extended attribute's value or, if `name` is None, all names, each terminated by a zero byte."""

    node: Number
    name: bytes | None


class GetRecords(BaseQuery[SlicesReply], tag=68):
    """Return one page of a chunk's slices with sequence numbers greater than `after`, oldest first."""

    node: Number
    chunk: Number
    after: Number = 0


class NextChunk(BaseQuery[NextChunkReply], tag=69):
    """Return the first chunk at or after `chunk` that has slices. Fails with ENXIO if there is none."""

    node: Number
    chunk: Number


class GetLock(BaseQuery[LockReply], tag=70):
    """Return a lock that conflicts with the given one, if there is any."""

    node: Number
    lock: Lock


class ListLocks(BaseQuery[ListLocksReply], tag=80):
    """Return all locks that are held on a file."""

    node: Number


class GetUsage(BaseQuery[UsageReply], tag=71):
    """Return the usage of the file system or, if `ino` is set, the usage and effective limits for that inode."""

    node: Number = 0


class GetChores(BaseQuery[GcWorkReply], tag=72):
    """Return the pending garbage collection work, and which of the files in `open_inos` are unlinked."""

    held: Nodes = []


class GetDeletionBacklog(BaseQuery[DeletionBacklogReply], tag=76):
    """Return the amount and age of the garbage that the object store has refused to delete."""


class GetTree(BaseQuery[QuotaDirectoryReply], tag=73):
    """Return a quota directory by its name."""

    name: bytes


class ListTrees(BaseQuery[ListQuotaDirectoriesReply], tag=74):
    """Return one page of the quota directories whose inode number is greater than `after`."""

    after: Number = 0


class Export(BaseQuery[ExportReply], tag=75):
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


class Recall(BaseQuery[RecallReply], tag=91):
    """Ask the holder of a lease to release it because `ino` is needed. The reply says whether it is still held."""

    lease: Number
    node: Number


class Watch(BaseQuery[WatchReply], tag=92):
    """Wait briefly for a recall of a lease. The holder sends this long poll repeatedly."""

    lease: Number


Administration = Format | Drop | SetQuota | MakeTree | DeleteTree | Load | Evict
Command = (
    Administration | Renew | Leave | Make | Link | Remove | Rename | SetAttributes | SetXattr | Write | Append
    | Allocate | SetLock | CloseLocks | Sweep | Acquire | Replay | Disown | GiveBack | LateWrite
    | Reserve | RecallReservations | SetWriteError | OpenUnlinked | CloseUnlinked
)  # fmt: skip
Query = (
    Lookup | GetInode | List | GetXattr | GetRecords | NextChunk | GetLock | GetUsage | GetChores | GetTree | ListTrees
    | Export | GetEntry | GetEntries | Recall | Watch | ListLocks | GetDeletionBacklog
)  # fmt: skip

encode: Final = msgspec.msgpack.Encoder().encode
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode

_REPLY_TYPES: Final[dict[type, Any]] = {
    request: get_args(request.__orig_bases__[0])[0] for request in (*get_args(Command), *get_args(Query), Yield)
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
