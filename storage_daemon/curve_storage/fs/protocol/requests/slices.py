"""Requests that change file content and find its slices.

A *slice* is a written byte range of a file, with its data or the objects that hold it. Where slices overlap, the newest
one wins. A *chunk* is 64 MiB of a file here, and no slice spans two of them.

A mount that holds a file's *delegation* may acknowledge writes before the metaserver has committed them. They are
*staged* on the node's disk meanwhile, and a *reservation* sets quota aside for them. The delegation is *revoked* if the
mount is out of contact or does not return it in time. A *write lease* goes further: the mount changes the inode
locally, and sends the commands later from its *journal*. To *recall* a lease is to ask its holder to release it.

The `traits` of a request declare how mounts and metaservers treat it, such as who may send it and whether it still runs
on a full disk (`when_full`). Under a write lease, a mount either records a command in its journal, or releases the
lease before it sends the command (`under_lease`).

With `local_copy`, a mount answers a query itself under a write lease, and with `read_cache` under a read lease.
`kernel_caches` says whether its kernel may cache the reply. A `privileged` query needs an administrator's token.
"""

from typing import Annotated, Final

from msgspec import Meta

from curve_storage.fs.protocol.model import Number, Slice, Time, Uint32
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, InodeReply, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)

MAX_SLICES_PER_COMMAND: Final = 128
"""The maximum number of slices in one command."""
FILES_PER_GROUP: Final = 32
"""How many consecutive inode numbers one `GetSmallFiles` query examines, starting at a multiple of this number."""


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


class Write(BaseCommand[InodeReply], tag=12):
    """Add slices, whose objects have already been uploaded, to a file.

    `time` is the time of the last write. If `reserved` is set, the command uses the mount's quota reservation.
    `returned_by` is the sender's session ID if the command also returns the file's delegation, otherwise 0.

    `delayed` means that the mount has already acknowledged the data under the delegation. If that has been revoked and
    another mount has changed the file since, the command fails with CHANGED_SINCE_REVOCATION.
    """

    ino: Number
    slices: Annotated[list[Slice], Meta(max_length=MAX_SLICES_PER_COMMAND)]
    time: Time
    reserved: bool = False
    returned_by: Number = 0
    delayed: bool = False

    # The application already has its reply, so a full disk refuses writes earlier, in `GetWriteBudget`.
    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.CONTENT,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class Append(BaseCommand[InodeReply], tag=13):
    """Add slices consecutively at the end of the file, ignoring their offsets.

    The slices are those of one write, or of several staged ones. The mount splits the data in two if it expects a chunk
    boundary within it. `reserved` and `returned_by` are as in `Write`.

    Fails with ERANGE if a slice would cross a chunk boundary there. The reply then contains the inode with the current
    size.
    """

    ino: Number
    slices: Annotated[list[Slice], Meta(min_length=1, max_length=2)]
    time: Time
    reserved: bool = False
    returned_by: Number = 0

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.CONTENT,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class Allocate(BaseCommand[InodeReply], tag=14):
    """Perform fallocate(2). Repeat the command while it returns EINPROGRESS.

    Attributes:
        clear: Whether to zero the range.
        preallocate: Whether to charge the range to the quotas. Otherwise its preallocation ends, which needs `clear`.
    """

    ino: Number
    offset: Number
    length: Number
    clear: bool
    keep_size: bool
    time: Time
    preallocate: bool = False

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.CONTENT,
        under_lease=UnderLease.JOURNAL,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class SetWriteError(BaseCommand[InodeReply], tag=28):
    """Store in a file's inode the errno of dropped writes, or clear it with 0 after fsync has reported it.

    If the writes were `delayed`, the error is stored only if they would still have been accepted. See `Write`.
    """

    ino: Number
    errno: Uint32
    delayed: bool = False

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class WriteErrorsReply(Reply):
    """The reply to `HasWriteErrors`."""

    found: bool = False


class HasWriteErrors(BaseQuery[WriteErrorsReply], tag=85):
    """Return whether a file in a quota directory, or outside all of them for 0, may have `Inode.write_error`."""

    quota_dir: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetSlices(BaseQuery[SlicesReply], tag=68):
    """Return one page of a chunk's slices with sequence numbers greater than `after`, oldest first.

    With `no_recall`, the committed state is returned even if another mount has a write lease or the delegation.
    """

    ino: Number
    chunk: Number
    after: Number = 0
    find_shared: bool = False
    no_recall: bool = False

    # A small file is opened with this query, and the kernel then caches its pages.
    traits = QueryTraits(privileged=False, local_copy=True, read_cache=True, kernel_caches=True)


class GetSmallFiles(BaseQuery[SmallFilesReply], tag=94):
    """Return the inodes and slices of the small files whose inode numbers are close to `ino`, for a mount to cache.

    They are those in the same quota directory and the same group of FILES_PER_GROUP numbers. Files under a write lease
    are left out, and their lease is not recalled.
    """

    ino: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class NextChunk(BaseQuery[NextChunkReply], tag=69):
    """Return the first chunk at or after `chunk` that has slices. Fails with ENXIO if there is none."""

    ino: Number
    chunk: Number

    traits = QueryTraits(privileged=False, local_copy=True, read_cache=False, kernel_caches=False)
