"""Requests for the garbage collection of unlinked inodes and unreferenced objects.

Opening a file needs no request, so a partition does not know who has an unlinked file open. Mounts report such files
periodically, and an inode is normally kept for the *retention period* after it was unlinked or last reported.

The `traits` declare who may send a request and how it is treated. All commands here run even on a full disk, and
`RELEASE_FIRST` makes a mount release its write lease before it sends one. Any mount may send the queries, whose replies
are never cached.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from curve_storage.fs.protocol.model import Number, Slice
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, InoList, Reply
from curve_storage.fs.protocol.requests.directories import UnlinkReply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
    maintenance_traits,
)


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


class GcWorkReply(Reply):
    """The pending garbage collection work of a partition.

    Attributes:
        garbage: A batch of slices whose objects may be deleted now.
        inodes_due: Whether a `CollectGarbage` command would find inodes to remove.
    """

    garbage: list[GarbageSlice] = []
    inodes_due: bool = False


class DeletionBacklogReply(Reply):
    """A summary of the unreferenced objects that the object store has refused to delete."""

    backlog: DeletionBacklog = DeletionBacklog()


class OpenUnlinked(BaseCommand[Reply], tag=36):
    """Report that the mount has this unlinked file open, so that it counts towards the quotas."""

    ino: Number

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class CloseUnlinked(BaseCommand[Reply], tag=35):
    """Report that the mount has closed this unlinked file, which frees its quota. See `Inode.open_unlinked`."""

    ino: Number

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class CollectGarbage(BaseCommand[Reply], tag=17):
    """Run one step of garbage collection.

    Attributes:
        deleted: The keys of garbage slices whose objects have been deleted.
        postponed: The keys of garbage slices whose objects the object store refused to delete.
        early: Space is short, so remove an inode as soon as every mount has sent a report without it.
        waiting: With `early`, the quota directories whose writers wait for space. In those, the reports of mounts that
            are out of contact are not waited for. See `fs.metadata.ops.unlinked_inodes`.
    """

    deleted: Annotated[list[bytes], Meta(max_length=MAX_PAGE_ITEMS)] = []
    postponed: Annotated[list[bytes], Meta(max_length=MAX_PAGE_ITEMS)] = []
    early: bool = False
    waiting: InoList = []

    traits = maintenance_traits(when_full=WhenFull.RUN)


class GetGcWork(BaseQuery[GcWorkReply], tag=72):
    """Return the garbage collection work that is due. The attributes are as in `CollectGarbage`."""

    early: bool = False
    waiting: InoList = []

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class FindUnlinked(BaseQuery[UnlinkReply], tag=77):
    """Return those of the given inodes that have no links."""

    inos: InoList

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetDeletionBacklog(BaseQuery[DeletionBacklogReply], tag=76):
    """Return the number, size and age of the unreferenced objects that the object store has refused to delete."""

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
