"""Requests that report and share the free space of the object store.

The maintenance worker frees two kinds of data. *Hidden* bytes were overwritten or truncated, and wait for compaction.
*Pending* bytes wait for garbage collection. *Inline* data is stored in the metadata instead of the object store, and an
*orphaned* object is one that no metadata refers to. Each request's `traits` say who may send it and how it is handled.

`WhenFull.RUN` lets a command run even while a metaserver's disk is full. A *dump* is an export of the metadata by
`curve fs dump`, which refers to objects without copying them.
"""

import msgspec

from curve_storage.fs.protocol.model import Number, PartitionTotals, SpaceUsage, Uint32
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, PartitionNumber, Reply
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
    administrator_traits,
    maintenance_traits,
)


class DirectorySpace(msgspec.Struct, array_like=True):
    """The space usage of one quota directory or, if `quota_dir` is 0, of the files outside all of them.

    Attributes:
        urgent: Whether its hidden and pending bytes must be freed now, before its writes have to wait.
        throttled: Whether its writes wait until those bytes have been freed.
        refused: Whether its writes fail, because it exceeds its quota with its snapshots and the store is nearly full.
    """

    quota_dir: int
    usage: SpaceUsage
    urgent: bool
    throttled: bool
    refused: bool = False


class WriteBudgetReply(Reply):
    """How much a mount may write to a quota directory before it asks again.

    Attributes:
        bytes: How many bytes the mount may write. If it is 0, writes must wait for the maintenance worker.
        inline_bytes: How many of them may be stored inline.
        reclaimable: The bytes that the worker has yet to free in the directory.
        small_files: Whether the data of small files may be stored inline, where it stays. This is also set in a
            reply with ENOSPC, because the mount must still store accepted writes and the pages of memory mappings.
    """

    bytes: int = 0
    inline_bytes: int = 0
    reclaimable: int = 0
    small_files: bool = True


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


class ReportPartitions(BaseCommand[Reply], tag=134):
    """Tell a partition how much quota and store space each of the other reachable partitions uses."""

    totals: dict[PartitionNumber, PartitionTotals]

    traits = administrator_traits(when_full=WhenFull.RUN)


class HoldGarbage(BaseCommand[Reply], tag=37):
    """Keep all objects that files refer to now for `seconds`, unless space runs short, so that a dump stays usable."""

    seconds: Uint32

    traits = administrator_traits(when_full=WhenFull.RUN)


class ReportStore(BaseCommand[Reply], tag=49):
    """Record the object store's capacity, free space and size limit, and that a maintenance worker is active.

    All sizes are 0 if unknown. `usage` is the partition's `SpaceUsage.total` from just before the store was measured.
    """

    capacity: Number = 0
    free: Number = 0
    limit: Number = 0
    usage: Number = 0

    traits = maintenance_traits(when_full=WhenFull.RUN)


class RecordOrphanScan(BaseCommand[Reply], tag=52):
    """Record that orphaned objects have just been collected, so that the schedule survives a restart of the worker."""

    traits = maintenance_traits(when_full=WhenFull.RUN)


class RequestSpace(BaseCommand[RequestSpaceReply], tag=29):
    """Report that the store has refused an object of a file, so that the worker frees what it can without delay."""

    ino: Number = 0

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.KEEP_LEASE,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class RefuseGrowth(BaseCommand[Reply], tag=170):
    """Fail with ENOSPC. A leader that is short of disk space proposes it in place of a command that adds metadata.

    The refusal goes through the log so that the retry of a command that has already been applied gets its cached reply.
    """

    traits = CommandTraits(
        sender=Sender.WRITING_MOUNT,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=WhenFull.RUN,
        kernel_caches=False,
    )


class GetWriteBudget(BaseQuery[WriteBudgetReply], tag=78):
    """Return how much a mount may write to a quota directory, or outside all of them if `quota_dir` is 0.

    Fails with ENOSPC if a metaserver's disk is full, if the directory's slice records take too much of a nearly full
    one (see `fs.metaserver.pressure`), or if the directory is `DirectorySpace.refused`.
    """

    quota_dir: Number

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetSpace(BaseQuery[SpaceReply], tag=79):
    """Return the space usage, with one page of the quota directories whose inode number is at least `first`.

    Only the first page has `usage` and `trash_due`, whose cost grows with the number of quota directories.
    The leader fills in `disk_nearly_full`, which says whether a disk of the copyset is short of space.
    """

    first: Number = 0
    disk_nearly_full: bool = False

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
