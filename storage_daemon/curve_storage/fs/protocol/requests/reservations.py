"""Requests that set quota aside for staged writes.

A *staged* write has been acknowledged, but is only on the node's disk. Both commands run even while a metaserver's disk
is full. A mount with a write lease sends `ReserveQuota` at once, but `RecallReservations` only after it has sent its
journal and released the inode. The `traits` of each command declare these rules. `Changes.NOTHING` means that it
changes no file, and `kernel_caches` says whether the kernel may cache an inode from its reply.
"""

from curve_storage.fs.protocol.model import Number
from curve_storage.fs.protocol.requests.base import BaseCommand, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    Sender,
    UnderLease,
    WhenFull,
)


class ReserveReply(Reply):
    """The bytes of quota now reserved for the mount, and whether the mount is asked to release them.

    `reserved_bytes` is MAX_INT64 if there is no quota.
    """

    reserved_bytes: int = 0
    recalled: bool = False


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

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class RecallReservations(BaseCommand[Reply], tag=27):
    """Ask all mounts to release the quota that they have reserved in a quota directory, or anywhere if it is 0."""

    quota_dir: Number

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )
