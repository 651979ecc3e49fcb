"""Requests for read leases, and the ranges of inode numbers that they cover.

The `traits` say that even a read-only mount may send these commands, that they change no file, and that the mount first
gives up a write lease on an inode that they concern. DECLINE means an empty reply while a metaserver's disk is full. A
release has `kernel_caches` because the mount has answered its kernel under the lease, and must now be told of changes.
"""

from typing import Annotated, Final

from msgspec import Meta

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseCommand, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    Sender,
    UnderLease,
    WhenFull,
)

READ_RANGE_BITS: Final = 10
"""A read lease covers inode numbers in aligned ranges of two to the power of this many."""
MAX_READ_LEASES_PER_MOUNT: Final = 16
"""The maximum number of read leases that one mount holds at a time."""
MAX_READ_RANGES: Final = 64
"""The maximum number of ranges in one read lease."""


def read_range_of(ino: int) -> int:
    """Return the number by which read leases refer to the range of inode numbers that contains `ino`."""
    return ino >> READ_RANGE_BITS


class ReadLeaseReply(Reply):
    """The ID of a read lease and all ranges that it covers. The ID is 0 if it was refused or could not be renewed."""

    lease: int = 0
    ranges: list[int] = []


class AcquireReadLease(BaseCommand[ReadLeaseReply], tag=45):
    """Renew a read lease or, if `lease` is 0, create one, and add `ranges` to it. See `fs.metadata.ops.read_leases`."""

    quota_dir: Number
    lease: Number
    ranges: Annotated[list[Number], Meta(max_length=MAX_READ_RANGES)]

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.DECLINE,
        kernel_caches=False,
    )


class ReleaseReadLease(BaseCommand[Reply], tag=46):
    """Release a read lease of the mount, if it still exists."""

    lease: Number

    traits = CommandTraits(
        sender=Sender.ANY_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=True,
    )
