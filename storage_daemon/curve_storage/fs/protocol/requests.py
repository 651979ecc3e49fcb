"""What a client asks of a partition: commands, which go through the log, and queries, which do not.

Meta of both: HEAD. Payload: the request, a MessagePack array that begins with its tag. The reply's payload is a
`Reply`; what POSIX calls an error is its `errno`, not an error frame. Tags are never given another meaning.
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
"""Of tokens."""
MOST_RECORDS: Final = 128
"""In one command."""
PAGE: Final = 1000
"""The most items in one request or reply."""
SESSION_TTL: Final = 30.0
"""Seconds of silence after which a session's locks go to whoever wants them."""
LATE_LIMIT: Final = 3600.0
"""The default for the seconds of silence after which a mount's unsynced writes are not applied."""
LEASE_TTL: Final = 15.0
"""Seconds of silence after which a lease ends."""
MOST_CHANGES: Final = 512
"""Of a journal that are not sent yet: they go in one command, and all others wait for it."""
NUMBERS: Final = 4096
"""Of nodes, given to a mount at a time."""

frame.declare(META_OP, payload=MiB)
frame.declare(META_READ, payload=4 * MiB)


class Head(NamedTuple):
    """session: the mount, 0 for an administrator, whose commands may all be repeated. generation: of its data process.
    number: of this command among that process's; low: the lowest whose answer may still be needed. unique: the kernel's
    name for the request that it serves, by which a successor is given the same answer; 0: none. settled: no request
    that an earlier process has read is still to come."""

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
    pass


# ---- commands of administrators


class Format(Request, tag=1):
    """Makes the partition, with the root. keep: seconds for which objects and files stay after nothing names them."""

    time: Time
    keep: Word


class Drop(Request, tag=2):
    """Removes the partition for good."""


class SetQuota(Request, tag=3):
    most_bytes: Number | None
    most_files: Number | None
    tree: bytes | None = None


class MakeTree(Request, tag=18):
    """One that exists stays as it is. EEXIST: something else has this name."""

    name: bytes
    mode: Word
    time: Time
    most_bytes: Number
    most_files: Number


class DeleteTree(Request, tag=19):
    """It loses its name and its quota; sweeps remove the rest. By number: a late copy meets no later one."""

    node: Number
    time: Time


class Evict(Request, tag=34):
    """End a mount's session as `Leave` does, on behalf of an administrator."""

    session: Number


class OpenUnlinked(Request, tag=36):
    """The mount has this unlinked file open, so it counts towards the quotas."""

    node: Number


class CloseUnlinked(Request, tag=35):
    """The mount has closed this unlinked file, so it no longer counts towards a quota. See `Inode.open_unlinked`."""

    node: Number


class Load(Request, tag=20):
    """In the place of `Format`: keys of a dump, without their prefix. attempt: the same for all pages. EEXIST: the
    partition is another attempt's."""

    attempt: Number
    pairs: list[tuple[bytes, bytes]]


# ---- commands of mounts


class Renew(Request, tag=4):
    """A sign of life. held: open files that have no name.

    `limit` is the number of milliseconds of silence after which the mount is overdue; 0 leaves it unchanged. `more` in
    the reply says that it is overdue. With `resume` the mount declares that it has set its staged writes aside.
    """

    held: Nodes = []
    limit: Number = 0
    resume: bool = False


class Leave(Request, tag=5):
    """The mount has ended."""


class Make(Request, tag=6):
    """A node of any type. name None: a file without one. or_open: a file of that name will do, where nobody has to be
    asked whether the caller may read and write it. node: in a journal, the number that the mount has given it."""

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
    node: Number
    parent: Number
    name: bytes
    time: Time


class Remove(Request, tag=8):
    parent: Number
    name: bytes
    directory: bool
    time: Time


class Rename(Request, tag=9):
    parent: Number
    name: bytes
    new_parent: Number
    new_name: bytes
    time: Time
    no_replace: bool = False
    exchange: bool = False


class SetAttributes(Request, tag=10):
    """None: stays as it is. drop_setid: setuid and setgid go, see `Inode.mode_without_setid`. EINPROGRESS: a large
    file is cut in steps, repeat it."""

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
    """value None: it is removed. flags: of setxattr(2). drop_setgid: an ACL set by somebody outside the file's
    group."""

    node: Number
    name: bytes
    value: bytes | None
    time: Time
    flags: Word = 0
    drop_setgid: bool = False


class Write(Request, tag=12):
    """The objects are in the store. time: of the last write. reserved: it uses the mount's quota reservation."""

    node: Number
    records: Annotated[list[Record], Meta(max_length=MOST_RECORDS)]
    time: Time
    reserved: bool = False


class LateWrite(Request, tag=25):
    """A `Write` of a mount whose programs are gone, for a file of this version, origin, mode and owner only, and
    without capabilities, which the kernel takes before a write: else ESTALE. EBUSY: another mount has a lock of it."""

    write: Write
    version: Number
    origin: Number
    mode: Word
    uid: Word
    gid: Word


class Append(Request, tag=13):
    """The records go to where the file ends, one behind the other, whatever their offsets say. ERANGE: they do not fit
    there, for one is inline or would reach into the next chunk; the reply's inode says where that is."""

    node: Number
    records: Annotated[list[Record], Meta(min_length=1, max_length=2)]
    time: Time


class Allocate(Request, tag=14):
    """fallocate(2); no space is set aside. EINPROGRESS: repeat it."""

    node: Number
    offset: Number
    length: Number
    clear: bool
    keep_size: bool
    time: Time


class SetLock(Request, tag=15):
    """EAGAIN: somebody else has it. release: the range is given up."""

    node: Number
    lock: Lock
    release: bool = False


class CloseLocks(Request, tag=16):
    """All locks of these owners go. last: the file is not open in this mount any more."""

    node: Number
    owners: list[int]
    last: bool


class Sweep(Request, tag=17):
    """A step of removing what nobody needs. deleted: keys of garbage whose objects are gone. postponed: keys of
    garbage whose objects the store refuses to delete. Also for administrators."""

    deleted: Annotated[list[bytes], Meta(max_length=PAGE)] = []
    postponed: Annotated[list[bytes], Meta(max_length=PAGE)] = []


class Reserve(Request, tag=26):
    """Replace the mount's quota reservation in a tree (0: outside all trees). See `metadata.reservations`.

    `staged` is the number of bytes that the mount's staged writes need, and `wanted` what it needs in addition. The
    reply's `number` is the new size of the reservation, or LARGEST if there is no quota. `more` means that the
    reservation was recalled.
    """

    tree: Number
    staged: Number
    wanted: Number


class RecallReservations(Request, tag=27):
    """Ask all mounts to release their reservations in a tree (0: in the whole file system)."""

    tree: Number


class SetWriteError(Request, tag=28):
    """Set `Inode.write_error` after writes were dropped, or clear it with 0 after fsync has reported it."""

    node: Number
    errno: Word


# ---- leases


class Acquire(Request, tag=40):
    """The node comes under the mount's lease in its tree. numbers: it needs some for new nodes."""

    node: Number
    numbers: bool = False


class Yield(Request, tag=41):
    """In a journal: the node is not under its lease any more."""

    node: Number


Journaled = Make | Link | Remove | Rename | SetAttributes | SetXattr | Write | Allocate | Yield


class Replay(Request, tag=42):
    """The changes of a journal from its line `first` on. last: the lease is given back. The reply's number: so many
    lines were applied in all; more: it was not given back; grant: it lives."""

    lease: Number
    first: Number
    changes: Annotated[list[Journaled], Meta(max_length=MOST_CHANGES)]
    last: bool = False
    numbers: bool = False


class Disown(Request, tag=43):
    """The mount's changes of these nodes were refused."""

    nodes: Nodes


class GiveBack(Request, tag=44):
    """All leases of the mount."""


# ---- queries


class Lookup(Request, tag=64):
    parent: Number
    name: bytes


class GetInode(Request, tag=65):
    node: Number


class List(Request, tag=66):
    """Entries behind the position `after`."""

    node: Number
    after: Number
    limit: Annotated[int, Meta(gt=0, le=PAGE)]


class GetXattr(Request, tag=67):
    """name None: all names, each ended by a zero byte."""

    node: Number
    name: bytes | None


class GetRecords(Request, tag=68):
    """Those of a chunk, the oldest first, from behind the order `after`; `more` when they are not all."""

    node: Number
    chunk: Number
    after: Number = 0


class NextChunk(Request, tag=69):
    """The first with records from this one on, as `number`; ENXIO without one."""

    node: Number
    chunk: Number


class GetLock(Request, tag=70):
    """One that is in the way of this one."""

    node: Number
    lock: Lock


class ListLocks(Request, tag=80):
    """Return all locks that are held on a file."""

    node: Number


class GetUsage(Request, tag=71):
    """Of the file system, or what there is room for at `node`."""

    node: Number = 0


class GetChores(Request, tag=72):
    """nodes: those of `held` that have no name; garbage: what may be deleted now; more: a `Sweep` has work;
    number: milliseconds for which a file without a name stays. With `backlog`, the reply has only that."""

    held: Nodes = []
    backlog: bool = False


class GetTree(Request, tag=73):
    name: bytes


class ListTrees(Request, tag=74):
    """Those with a higher number than `after`."""

    after: Number = 0


class Export(Request, tag=75):
    """For administrators: keys behind `after`, without their prefix, as they were when this view was first asked for;
    none at the end. after None: the view is not needed any more. ESTALE: it has ended. EBUSY: there are too many."""

    view: Number
    after: bytes | None = b""


class GetEntry(Request, tag=90):
    """nodes: its node, if there is one; number: its position."""

    parent: Number
    name: bytes


class GetEntries(Request, tag=93):
    """pairs: a page of names after this one in the order of their bytes, each with its encoded `Entry`. more: there may
    be further ones."""

    parent: Number
    after: bytes = b""


class Recall(Request, tag=91):
    """Its holder is told that it is wanted for this node. more: it still lives."""

    lease: Number
    node: Number


class Watch(Request, tag=92):
    """By the holder; answered late. more: it is wanted, for the node `number`."""

    lease: Number


class Grant(msgspec.Struct, array_like=True):
    """bytes, files: by so much all changes under the lease together may let its tree grow. numbers: the first of
    NUMBERS for new nodes; 0: none."""

    lease: int
    bytes: int = 0
    files: int = 0
    numbers: int = 0


class Leased(msgspec.Struct, array_like=True):
    """Nothing was done: ask again when this lease is over. node 0: it has a share of the quota.

    Lease 0 means that quota reservations are in the way. `node` then names their tree, see `RecallReservations`.
    """

    lease: int
    session: int
    node: int


class Listed(msgspec.Struct, array_like=True):
    name: bytes
    position: int
    inode: Inode


class Garbage(msgspec.Struct, array_like=True):
    key: bytes
    node: int
    record: Record


class Backlog(msgspec.Struct, frozen=True):
    """The garbage that the store has refused to delete. The age is the time since the earliest refusal."""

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
