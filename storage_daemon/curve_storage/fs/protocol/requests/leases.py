"""Requests to acquire and release write leases, and to apply the changes that a mount journaled under them.

A *write lease* is one mount's exclusive right to change some inodes of one quota directory locally. The mount records
those changes in the lease's *journal*, and sends them later. A lease passes through these requests:

    AcquireLease    The mount adds an inode to its lease, which is created if necessary.
    ReplayJournal   The mount sends a batch of the journal. This also renews the lease or, with `last`, releases it.
    WatchLease      The mount polls to learn whether another client needs the lease.
    RecallLease     A client whose request the lease has blocked asks the mount to release it.

`tag` identifies a request on the wire. Its `traits` declare how mounts and metaservers treat it:

    sender, privileged       Who may send it. A privileged query needs an administrator's token.
    changes                  What it changes for an application. A replay only passes on earlier changes.
    under_lease              Whether a mount that has leased the inode journals the command or releases the inode.
    when_full                Whether it runs while a metaserver's disk is full. DECLINE gives an empty reply.
    local_copy, read_cache   Whether a mount answers the query itself under a write lease, or under a read lease.
    kernel_caches            Whether the kernel may cache what the request concerns.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import Inode, Number
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, InoList, Reply
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation, ReturnDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Remove, Rename
from curve_storage.fs.protocol.requests.slices import Allocate, Write
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

MAX_LEASE_AHEAD: Final = 128
"""The maximum number of further inodes that one `AcquireLease` command leases."""
MAX_LEASE_AHEAD_LEVELS: Final = 8
"""The maximum number of nested directories in which it looks for them."""
LEASE_TTL: Final = 15.0
"""Seconds without renewal after which a lease expires."""
LEASE_VALID_SECONDS: Final = LEASE_TTL / 3
"""Seconds for which a mount relies on a lease, counted from when it sent the last acknowledged renewal.

The rest of LEASE_TTL is a safety margin for a leader whose clock jumps.
"""
MAX_UNSENT_ENTRIES: Final = 512
"""The maximum number of journal entries that a lease may have unsent.

The metaserver applies them in one command, which blocks all others.
"""
INO_RANGE_SIZE: Final = 4096
"""How many inode numbers are granted to a mount at a time."""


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


class LeasedEntry(msgspec.Struct, array_like=True):
    """A directory entry whose inode has been leased in advance, with the inode's extended attributes."""

    directory: int
    name: bytes
    position: int
    inode: Inode
    xattrs: dict[bytes, bytes] = {}


class AcquireReply(InodeReply):
    """A leased inode with its extended attributes. `grant` is None if the inode cannot be leased.

    `ahead` has the inodes that were leased with it.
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


class RecallReply(Reply):
    """The reply to `RecallLease`: whether the mount that was asked to release the lease still holds it."""

    still_held: bool = False


class WatchReply(Reply):
    """The reply to a lease holder's long poll, which says whether another client needs the lease.

    `recalled_ino` is the inode that it needs, 0 if it is no particular one, or None if the lease is not needed.
    """

    recalled_ino: int | None = None


class EntryName(msgspec.Struct, array_like=True):
    """A name in a directory."""

    directory: Number
    name: bytes


class LeaseAhead(msgspec.Struct, array_like=True):
    """Up to `limit` inodes that a mount wants to lease in advance, because it expects to change them soon.

    They are the neighbors of the entries in `path`. See `fs.metadata.ops.lease_ahead`.

    Attributes:
        path: The entry that is being changed, followed by that of its directory, and so on upwards.
        recursive: Whether subdirectories and their contents are included.
    """

    path: Annotated[list[EntryName], Meta(max_length=MAX_LEASE_AHEAD_LEVELS)]
    limit: Annotated[int, Meta(gt=0, le=MAX_LEASE_AHEAD)]
    recursive: bool = False


class AcquireLease(BaseCommand[AcquireReply], tag=40):
    """Give the mount exclusive access to an inode, so that it can change the inode locally.

    The inode is added to the mount's lease for its quota directory. `need_inos` also requests new inode numbers.
    `ahead` also requests further inodes, if they are available.
    """

    ino: Number
    need_inos: bool = False
    ahead: LeaseAhead | None = None

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.DECLINE,
        kernel_caches=False,
    )


class ReleaseInode(BaseCommand[Reply], tag=41):
    """Remove an inode from the lease. This request occurs only in journals."""

    ino: Number

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


JournaledCommand = (
    CreateInode | Link | Remove | Rename | SetAttributes | SetXattr | Write | Allocate | ReleaseInode
    | AcquireDelegation | ReturnDelegation
)  # fmt: skip


class ReplayJournal(BaseCommand[ReplayReply], tag=42):
    """Apply the journal entries of a lease, starting at index `first`, and renew the lease.

    `last` releases the lease afterwards. `need_inos` requests a new range of inode numbers.
    """

    lease: Number
    first: Number
    changes: Annotated[list[JournaledCommand], Meta(max_length=MAX_UNSENT_ENTRIES)]
    last: bool = False
    need_inos: bool = False

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=True,
    )


class InvalidateInodes(BaseCommand[Reply], tag=43):
    """Advance the version counters of inodes whose journaled changes were rejected, to invalidate cached copies."""

    inos: InoList

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class ReleaseLeases(BaseCommand[Reply], tag=44):
    """Release all write and read leases of the mount."""

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=True,
    )


class RecallLease(BaseQuery[RecallReply], tag=91):
    """Ask the holder of a lease to release it because `ino` is needed. The reply says whether it is still held."""

    lease: Number
    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class WatchLease(BaseQuery[WatchReply], tag=92):
    """Wait briefly for another client to ask for a lease's release. Its holder sends this long poll repeatedly."""

    lease: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
