"""Requests that create, describe, export, import and delete a whole partition.

`tag` identifies a request's type on the wire. `when_full` says whether a command runs or waits while a metaserver's
disk is full. Only administrators may send a `privileged` query. The other traits of a query concern the caches of
mounts, which these queries do not use. A *dump* is an exported copy of the metadata.
"""

from curve_storage.fs.protocol.model import Number, PartitionTotals, Time, Uint32
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.quotas import UsageReply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
)


class ExportReply(Reply):
    """One page of a partition's keys and values. An empty page marks the end."""

    pairs: list[tuple[bytes, bytes]] = []


class PartitionReply(Reply):
    """What one partition contains, and its copy of the file system's settings."""

    totals: PartitionTotals = PartitionTotals()
    retention_seconds: int = 0
    trash_retention_seconds: int = 0
    max_bytes: int = 0
    max_files: int = 0


class FormatPartition(BaseCommand[UsageReply], tag=1):
    """Create the partition and its root directory.

    Attributes:
        retention: Seconds for which inodes and objects are kept after the last reference to them is removed.
        trash_retention, max_bytes, max_files: The initial values for `SetTrashRetention` and `SetQuota`.
        encrypted: Whether to refuse slices that are not encrypted.
        skipped_inos: How many inode numbers to leave unused, because a lost partition may have issued them.
    """

    time: Time
    retention: Uint32
    trash_retention: Uint32 = 0
    max_bytes: Number = 0
    max_files: Number = 0
    encrypted: bool = False
    skipped_inos: Number = 0

    traits = administrator_traits(when_full=WhenFull.WAIT)


class SetKeyRecord(BaseCommand[Reply], tag=160):
    """Keep a copy of the file system's wrapped data key, for dumps and for a restore of etcd.

    A record begins with its version, so it is ignored unless it sorts after the stored one.
    """

    record: bytes

    traits = administrator_traits(when_full=WhenFull.RUN)


class DropPartition(BaseCommand[Reply], tag=2):
    """Delete the partition permanently."""

    traits = administrator_traits(when_full=WhenFull.RUN)


class ImportPage(BaseCommand[Reply], tag=20):
    """Import one page of a dump into a new partition. Used instead of `FormatPartition`.

    Fails with EEXIST if the partition already exists or belongs to another import.

    Attributes:
        attempt: A random ID that is the same for all pages of one import.
        pairs: Keys, without their partition prefix, and values.
    """

    attempt: Number
    pairs: list[tuple[bytes, bytes]]

    traits = administrator_traits(when_full=WhenFull.WAIT)


class DescribePartition(BaseQuery[PartitionReply], tag=140):
    """Return the totals and the settings of a partition.

    `PartitionTotals.trash` is filled only with `with_trash`, because that reads every quota directory.
    """

    with_trash: bool = False

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class ExportPage(BaseQuery[ExportReply], tag=75):
    """Return the next page of a point-in-time view of the partition's keys. For administrators only.

    The first request with a new `view` ID creates the view. Keys are returned without their partition prefix, starting
    after `after`, and an empty page marks the end. `after=None` closes the view. Fails with ESTALE if the view has
    expired, and with EBUSY if too many views are open.
    """

    view: Number
    after: bytes | None = b""

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)
