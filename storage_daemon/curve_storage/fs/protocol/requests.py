"""The requests that clients send to a metadata partition, and their replies.

Commands change state and go through the Raft log. Queries only read, and are answered by the leader. In both cases the
frame's meta section is a packed `RequestHeader`, and its payload is the request as a MessagePack array that starts with
the request's tag. Tags are never reused with another meaning.

The payload of the response is a `Reply`. POSIX errors are returned in its `errno` field, not as error frames.
"""

from __future__ import annotations

from struct import Struct
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import Inode, Lock, Number, Record, Time, Tree, Usage, Word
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


class Request(msgspec.Struct, array_like=True):
    """The base class of all commands and queries."""

    pass


# ---- Administrator commands


class Format(Request, tag=1):
    """Create the partition and its root directory.

    Attributes:
        retention: Seconds for which inodes and objects are kept after the last reference to them is removed.
    """

    time: Time
    keep: Word


class Drop(Request, tag=2):
    """Delete the partition permanently."""


class SetQuota(Request, tag=3):
    """Set the limits of the named quota directory, or of the whole file system. None leaves a limit unchanged."""

    most_bytes: Number | None
    most_files: Number | None
    tree: bytes | None = None


class MakeTree(Request, tag=18):
    """Create a quota directory, unless it exists. Fails with EEXIST if something else has that name."""

    name: bytes
    mode: Word
    time: Time
    most_bytes: Number
    most_files: Number


class DeleteTree(Request, tag=19):
    """Remove a quota directory's name and quota. Garbage collection deletes its contents later.

    The directory is identified by its inode number, so that a delayed duplicate cannot delete a newer one of that name.
    """

    node: Number
    time: Time


class Evict(Request, tag=34):
    """End a mount's session as `Leave` does, on behalf of an administrator."""

    session: Number


class OpenUnlinked(Request, tag=36):
    """Report that the mount has this unlinked file open, so that it counts towards the quotas."""

    node: Number


class CloseUnlinked(Request, tag=35):
    """Report that the mount has closed this unlinked file, which frees its quota. See `Inode.open_unlinked`."""

    node: Number


class Load(Request, tag=20):
    """Import one page of a dump into a new partition. Used instead of `FormatPartition`.

    Fails with EEXIST if the partition already exists or belongs to another import.

    Attributes:
        attempt: A random ID that is the same for all pages of one import.
        pairs: Keys, without their partition prefix, and values.
    """

    attempt: Number
    pairs: list[tuple[bytes, bytes]]


# ---- Mount commands


class Renew(Request, tag=4):
    """Renew the mount's session. The reply says whether the mount is overdue.

    Attributes:
        open_inos: The unlinked files that the mount still has open.
        limit: Milliseconds without contact after which the mount is overdue. 0 leaves the limit unchanged.
        resume: Declares that an overdue mount has set its staged writes aside and may write again.
    """

    held: Nodes = []
    limit: Number = 0
    resume: bool = False


class Leave(Request, tag=5):
    """End the mount's session, which releases its locks, leases and quota reservations."""


class Make(Request, tag=6):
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


class Link(Request, tag=7):
    """Create a hard link, as link(2) does."""

    node: Number
    parent: Number
    name: bytes
    time: Time


class Remove(Request, tag=8):
    """Remove a name, as unlink(2) does, or as rmdir(2) does if `directory` is set."""

    parent: Number
    name: bytes
    directory: bool
    time: Time


class Rename(Request, tag=9):
    """Move or exchange a name, as renameat2(2) does."""

    parent: Number
    name: bytes
    new_parent: Number
    new_name: bytes
    time: Time
    no_replace: bool = False
    exchange: bool = False


class SetAttributes(Request, tag=10):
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


class SetXattr(Request, tag=11):
    """Set an extended attribute, or remove it if `value` is None.

    `flags` are those of setxattr(2). `drop_setgid` is set when a user outside the file's group sets an ACL.
    """

    node: Number
    name: bytes
    value: bytes | None
    time: Time
    flags: Word = 0
    drop_setgid: bool = False


class Write(Request, tag=12):
    """Add slices, whose objects have already been uploaded, to a file.

    `time` is the time of the last write. If `reserved` is set, the command uses the mount's quota reservation.
    """

    node: Number
    records: Annotated[list[Record], Meta(max_length=MOST_RECORDS)]
    time: Time
    reserved: bool = False


class LateWrite(Request, tag=25):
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


class Append(Request, tag=13):
    """Add slices consecutively at the end of the file, ignoring their offsets.

    Fails with ERANGE if a slice would cross a chunk boundary there, or is inline and would end beyond INLINE_LIMIT. The
    reply then contains the inode with the current size.
    """

    node: Number
    records: Annotated[list[Record], Meta(min_length=1, max_length=2)]
    time: Time


class Allocate(Request, tag=14):
    """Perform fallocate(2), without reserving space. Repeat the command while it returns EINPROGRESS."""

    node: Number
    offset: Number
    length: Number
    clear: bool
    keep_size: bool
    time: Time


class SetLock(Request, tag=15):
    """Acquire a lock, or unlock its range if `release` is set. Fails with EAGAIN if another owner holds it."""

    node: Number
    lock: Lock
    release: bool = False


class CloseLocks(Request, tag=16):
    """Release all locks of these owners on a file. `last` means that the mount no longer has the file open."""

    node: Number
    owners: list[int]
    last: bool


class Sweep(Request, tag=17):
    """Run one step of garbage collection. Administrators may send this command too.

    Attributes:
        deleted: The keys of garbage slices whose objects have been deleted.
        postponed: The keys of garbage slices whose objects the object store refused to delete.
    """

    deleted: Annotated[list[bytes], Meta(max_length=PAGE)] = []
    postponed: Annotated[list[bytes], Meta(max_length=PAGE)] = []


class Reserve(Request, tag=26):
    """Replace the mount's quota reservation in a quota directory. See `fs.metadata.ops.reservations`.

    Attributes:
        quota_dir: The inode number of the quota directory, or 0 for files outside all quota directories.
        staged: The bytes that the mount's staged writes need.
        wanted: The bytes that the mount needs in addition.
    """

    tree: Number
    staged: Number
    wanted: Number


class RecallReservations(Request, tag=27):
    """Ask all mounts to release their reservations in a quota directory, or with 0 in the whole file system."""

    tree: Number


class SetWriteError(Request, tag=28):
    """Set `Inode.write_error` after writes were dropped, or clear it with 0 after fsync has reported it."""

    node: Number
    errno: Word


# ---- Lease commands


class Acquire(Request, tag=40):
    """Add an inode to the mount's lease for its quota directory. `need_inos` also requests new inode numbers."""

    node: Number
    numbers: bool = False


class Yield(Request, tag=41):
    """Remove an inode from the lease. This request occurs only in journals."""

    node: Number


Journaled = Make | Link | Remove | Rename | SetAttributes | SetXattr | Write | Allocate | Yield


class Replay(Request, tag=42):
    """Apply the journal entries of a lease, starting at index `first`, and renew the lease.

    `last` releases the lease afterwards. `need_inos` requests a new range of inode numbers.
    """

    lease: Number
    first: Number
    changes: Annotated[list[Journaled], Meta(max_length=MOST_CHANGES)]
    last: bool = False
    numbers: bool = False


class Disown(Request, tag=43):
    """Advance the version counters of inodes whose journaled changes were rejected, to invalidate cached copies."""

    nodes: Nodes


class GiveBack(Request, tag=44):
    """Release all leases of the mount."""


# ---- Queries


class Lookup(Request, tag=64):
    """Return the inode that a name in a directory refers to."""

    parent: Number
    name: bytes


class GetInode(Request, tag=65):
    """Return an inode by its number."""

    node: Number


class List(Request, tag=66):
    """Return up to `limit` directory entries whose position is greater than `after`, with their inodes."""

    node: Number
    after: Number
    limit: Annotated[int, Meta(gt=0, le=PAGE)]


class GetXattr(Request, tag=67):
    """Return an extended attribute's value or, if `name` is None, all names, each terminated by a zero byte."""

    node: Number
    name: bytes | None


class GetRecords(Request, tag=68):
    """Return one page of a chunk's slices with sequence numbers greater than `after`, oldest first."""

    node: Number
    chunk: Number
    after: Number = 0


class NextChunk(Request, tag=69):
    """Return the first chunk at or after `chunk` that has slices. Fails with ENXIO if there is none."""

    node: Number
    chunk: Number


class GetLock(Request, tag=70):
    """Return a lock that conflicts with the given one, if there is any."""

    node: Number
    lock: Lock


class ListLocks(Request, tag=80):
    """Return all locks that are held on a file."""

    node: Number


class GetUsage(Request, tag=71):
    """Return the usage of the file system or, if `ino` is set, the usage and effective limits for that inode."""

    node: Number = 0


class GetChores(Request, tag=72):
    """Return the pending garbage collection work, and which of the files in `open_inos` are unlinked."""

    held: Nodes = []
    backlog: bool = False


class GetTree(Request, tag=73):
    """Return a quota directory by its name."""

    name: bytes


class ListTrees(Request, tag=74):
    """Return one page of the quota directories whose inode number is greater than `after`."""

    after: Number = 0


class Export(Request, tag=75):
    """Return the next page of a point-in-time view of the partition's keys. For administrators only.

    The first request with a new `view` ID creates the view. Keys are returned without their partition prefix, starting
    after `after`, and an empty page marks the end. `after=None` closes the view. Fails with ESTALE if the view has
    expired, and with EBUSY if too many views are open.
    """

    view: Number
    after: bytes | None = b""


class GetEntry(Request, tag=90):
    """Return the directory entry for a name, without reading its inode."""

    parent: Number
    name: bytes


class GetEntries(Request, tag=93):
    """Return one page of a directory's encoded entries, in byte order of the names, starting after `after`."""

    parent: Number
    after: bytes = b""


class Recall(Request, tag=91):
    """Ask the holder of a lease to release it because `ino` is needed. The reply says whether it is still held."""

    lease: Number
    node: Number


class Watch(Request, tag=92):
    """Wait briefly for a recall of a lease. The holder sends this long poll repeatedly."""

    lease: Number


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
    errno: int = 0
    inode: Inode | None = None
    number: int = 0
    more: bool = False
    data: bytes = b""
    entries: list[Listed] = []
    records: list[tuple[int, Record]] = []
    """Each with its order."""
    nodes: list[int] = []
    garbage: list[Garbage] = []
    backlog: Backlog | None = None
    lock: Lock | None = None
    locks: list[Lock] = []
    usage: Usage | None = None
    trees: list[Tree] = []
    xattrs: dict[bytes, bytes] = {}
    grant: Grant | None = None
    leased: Leased | None = None
    pairs: list[tuple[bytes, bytes]] = []


Administration = Format | Drop | SetQuota | MakeTree | DeleteTree | Load | Evict
Command = (
    Administration | Renew | Leave | Make | Link | Remove | Rename | SetAttributes | SetXattr | Write | Append
    | Allocate | SetLock | CloseLocks | Sweep | Acquire | Replay | Disown | GiveBack | LateWrite
    | Reserve | RecallReservations | SetWriteError | OpenUnlinked | CloseUnlinked
)  # fmt: skip
Query = (
    Lookup | GetInode | List | GetXattr | GetRecords | NextChunk | GetLock | GetUsage | GetChores | GetTree | ListTrees
    | Export | GetEntry | GetEntries | Recall | Watch | ListLocks
)  # fmt: skip

encode: Final = msgspec.msgpack.Encoder().encode
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode
decode_reply: Final = msgspec.msgpack.Decoder(Reply).decode
