"""Requests that create, remove, rename, look up and list names.

A *command* changes the metadata, and a *query* only reads it. Their `traits` say how they are treated:

- `under_lease`: JOURNAL lets a mount with a write lease apply the command locally, and send it later.
- `when_full`: whether the command runs, or fails with ENOSPC, while a metaserver's disk is full.
- `local_copy` and `read_cache`: whether a mount answers the query itself under a write lease, or under a read lease.
- `kernel_caches`: whether the kernel may cache the reply, so that the mount must be told of later changes.
- `privileged`: whether the query needs an administrator's token.
- `sender`: who may send the command. WRITING_MOUNT excludes read-only mounts.
- `changes`: what the command changes. A mount acquires write leases for the commands that change NAMES.

A *write lease* is one mount's exclusive right to change certain inodes locally, and its *journal* lists those changes.
A *read lease* lets mounts cache inodes. The holder of a file's *delegation* may delay its writes to that file. A
*referral* is an entry of the root directory that stands for a quota directory in another partition.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import DirEntry, Inode, Number, Time, Uint32
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

INODES_PER_LISTING_GROUP: Final = 256
"""How many consecutive inode numbers one `GetListings` query examines, starting at a multiple of this number."""


class ListedEntry(msgspec.Struct, array_like=True):
    """One entry of a directory listing, with its inode. For a referral, only the inode's number is set."""

    name: bytes
    position: int
    inode: Inode


class UnlinkReply(Reply):
    """The inodes that have lost their last link, so that a mount that has them open can report that."""

    unlinked: list[int] = []


class ListReply(InodeReply):
    """A directory's inode and one page of its entries. `is_last` means that no entry follows them."""

    entries: list[ListedEntry] = []
    is_last: bool = False


class ListingsReply(Reply):
    """The complete listings of some directories."""

    listings: list[ListReply] = []


class EntryReply(Reply):
    """A directory entry, or None if the name does not exist."""

    entry: DirEntry | None = None


class EntriesReply(Reply):
    """One page of a directory's names, each with its encoded `DirEntry`."""

    entries: list[tuple[bytes, bytes]] = []
    has_more: bool = False


class CreateInode(BaseCommand[InodeReply], tag=6):
    """Create an inode of any type.

    Attributes:
        name: The name in `parent`, or None for an unnamed file (O_TMPFILE).
        or_open: Return an existing regular file instead of EEXIST, if the caller is root, or owns the file and may read
            and write it. Other cases need the kernel's permission check.
        ino: In a journal, the inode number that the mount has assigned.
        delegate_to: The sender's session ID if it wants the delegation of the new file, otherwise 0.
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
    delegate_to: Number = 0

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NAMES,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.FAIL,
        kernel_caches=True,
    )


class Link(BaseCommand[InodeReply], tag=7):
    """Create a hard link, as link(2) does."""

    ino: Number
    parent: Number
    name: bytes
    time: Time

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NAMES,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.FAIL,
        kernel_caches=True,
    )


class Remove(BaseCommand[UnlinkReply], tag=8):
    """Remove a name, as unlink(2) does, or as rmdir(2) does if `directory` is set."""

    parent: Number
    name: bytes
    directory: bool
    time: Time

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NAMES,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class Rename(BaseCommand[UnlinkReply], tag=9):
    """Move or exchange a name, as renameat2(2) does."""

    parent: Number
    name: bytes
    new_parent: Number
    new_name: bytes
    time: Time
    no_replace: bool = False
    exchange: bool = False

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NAMES,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class Lookup(BaseQuery[InodeReply], tag=64):
    """Return the inode that a name in a directory refers to."""

    parent: Number
    name: bytes

    traits = QueryTraits(privileged=False, local_copy=True, read_cache=True, kernel_caches=True)


class ListDirectory(BaseQuery[ListReply], tag=66):
    """Return up to `limit` directory entries whose position is greater than `after`, with their inodes."""

    ino: Number
    after: Number
    limit: Annotated[int, Meta(gt=0, le=MAX_PAGE_ITEMS)]

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=True, kernel_caches=True)


class GetListings(BaseQuery[ListingsReply], tag=95):
    """Return the listings of the directories whose inode numbers are close to `ino`, for a mount to cache.

    They are those in the same quota directory and the same group of INODES_PER_LISTING_GROUP numbers. The reply has up
    to MAX_PAGE_ITEMS entries and 1 MiB of symbolic link targets in total. It leaves out the directories that do not
    fit, and those that could be listed only by recalling a write lease.
    """

    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetEntry(BaseQuery[EntryReply], tag=90):
    """Return the directory entry for a name, without reading its inode."""

    parent: Number
    name: bytes

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetEntries(BaseQuery[EntriesReply], tag=93):
    """Return one page of a directory's encoded entries, in byte order of the names, starting after `after`."""

    parent: Number
    after: bytes = b""

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
