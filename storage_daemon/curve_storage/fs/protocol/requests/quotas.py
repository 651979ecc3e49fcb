"""Requests for quotas and quota directories.

In `traits`, `when_full` says whether a command runs or waits while the metaserver's disk is full. A query is
`privileged` if it needs an administrator's token. Its other traits say which caches of a mount may keep the reply.
"""

from curve_storage.fs.protocol.model import Number, QuotaDirectory, QuotaUsage, Time, Uint32
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, PartitionNumber, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
)


class UsageReply(Reply):
    """The usage and limits of a file system or a quota directory, and the object store's free space.

    Attributes:
        store_free: The bytes that the store accepts if it grows to its limit, or None if its size is unknown.
        store_free_now: The same at its present size.
    """

    usage: QuotaUsage | None = None
    store_free: int | None = None
    store_free_now: int | None = None


class QuotaDirectoryReply(Reply):
    """The reply to `GetQuotaDirectory`: the directory's name, inode number, usage and limits."""

    quota_dir: QuotaDirectory | None = None


class ListQuotaDirectoriesReply(Reply):
    """One page of quota directories. An empty page marks the end."""

    quota_dirs: list[QuotaDirectory] = []


class SetQuota(BaseCommand[UsageReply], tag=3):
    """Set the limits of the named quota directory, or of the whole file system. None leaves a limit unchanged."""

    max_bytes: Number | None
    max_files: Number | None
    quota_dir: bytes | None = None
    labels: dict[str, str] | None = None
    """Labels to add to the quota directory or to change. Its others stay, because several clients write labels."""

    traits = administrator_traits(when_full=WhenFull.RUN)


class CreateQuotaDirectory(BaseCommand[UsageReply], tag=18):
    """Create a quota directory, unless it exists. Fails with EEXIST if something else has that name.

    Partition 0, which holds the root directory, chooses the one of the `candidates` that has the fewest quota
    directories. If that is itself, it creates the directory. Otherwise it only adds a referral and replies with that.
    The client then sends `AcceptName` to the chosen partition, and repeats this command there. Without `AcceptName`,
    that partition fails with EREMOTE, so that no name exists in two partitions.
    """

    name: bytes
    mode: Uint32
    time: Time
    max_bytes: Number
    max_files: Number
    uid: Uint32 = 0
    gid: Uint32 = 0
    candidates: list[PartitionNumber] = []

    traits = administrator_traits(when_full=WhenFull.WAIT)


class DeleteQuotaDirectory(BaseCommand[Reply], tag=19):
    """Remove a quota directory's name and quota. It goes to the trash, or its contents are deleted.

    The directory is identified by its inode number and by how often it has been restored from the trash (`restores`),
    so that a delayed duplicate cannot delete a newer or restored one of that name.
    """

    ino: Number
    time: Time
    to_trash: bool = False
    restores: Number = 0

    traits = administrator_traits(when_full=WhenFull.RUN)


class GetUsage(BaseQuery[UsageReply], tag=71):
    """Return the usage of the file system or, if `ino` is set, the usage and effective limits for that inode."""

    ino: Number = 0

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class GetQuotaDirectory(BaseQuery[QuotaDirectoryReply], tag=73):
    """Return a quota directory by its name."""

    name: bytes

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class ListQuotaDirectories(BaseQuery[ListQuotaDirectoriesReply], tag=74):
    """Return one page of the quota directories whose inode number is greater than `after`.

    With `removed`, return those that have been permanently deleted, but whose data still takes space.
    """

    after: Number = 0
    removed: bool = False

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
