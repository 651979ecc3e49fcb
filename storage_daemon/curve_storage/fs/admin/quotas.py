"""Manage quota directories: top-level directories whose own quota is enforced exactly across all mounts.

These functions need no mount and are safe to repeat. Limits are in bytes of data and in numbers of files and
directories, including the quota directory itself; 0 means unlimited. All functions raise NotFound if the file system
does not exist, InvalidArgument for an invalid name or limit, and CurveError if the cluster is unavailable.

A quota directory lives in one partition of the file system. If that is not partition 0, which holds the root directory,
the root has a *referral*, an entry that assigns the name to that partition (see `referrals`). A request goes to the
partition of the inode number that is passed with it, and `partition_inos` has one such number for each partition.
"""

import errno
import os
from typing import Final

from msgspec.structs import replace

from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, InvalidArgument, NoSpace, NotFound
from curve_storage.fs.admin import partitions, referrals
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import MAX_INT64, MAX_NAME_LENGTH, ROOT_INO, QuotaDirectory, QuotaUsage
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    GetQuotaDirectory,
    ListQuotaDirectories,
    SetQuota,
    UsageReply,
)
from curve_storage.untrusted import shell_word

_ABSENT: Final = (errno.ENOENT,)


async def create(
    cluster: Cluster,
    filesystem: str,
    name: str,
    *,
    max_bytes: int,
    max_files: int = 0,
    mode: int = 0o777,
    uid: int = 0,
    gid: int = 0,
    partition: int | None = None,
) -> QuotaUsage:
    """Create a quota directory with this mode, owner and group. An existing one is left unchanged.

    It goes to `partition` or, by default, to the available partition that has the fewest quota directories.

    Raises:
        AlreadyExists: Something other than a quota directory has this name.
        NoSpace: The file system has reached its limit on the number of files.
    """
    check_limits(max_bytes, max_files)
    command = CreateQuotaDirectory(encode_name(name), mode & 0o7777, _now(cluster), max_bytes, max_files, uid, gid)
    async with admin_access(cluster, filesystem) as (_, metadata):
        if partition is not None and not 0 <= partition < len(metadata.partition_inos):
            raise InvalidArgument(
                f"cannot create the quota directory: there is no partition {partition}",
                where=f"{filesystem}/{name}",
                todo=f"See `curve fs partitions {shell_word(filesystem)}`",
            )
        candidates = await partitions.rank_available(metadata) if partition is None else [partition]
        reply = await create_in(metadata, command, candidates)
    where = f"{filesystem}/{name}"
    if reply.errno == errno.EEXIST:
        raise AlreadyExists(
            "cannot create the quota directory: an ordinary file or directory has this name",
            where=where,
            todo="Rename it, create the quota directory, and move the contents into it",
        )
    if reply.usage is None:
        raise NoSpace(
            "cannot create the quota directory: the file system has reached its limit on the number of files",
            where=where,
            todo=f"See `curve fs quota {shell_word(filesystem)}`",
        )
    return reply.usage


async def create_in(metadata: MetadataClient, command: CreateQuotaDirectory, candidates: list[int]) -> UsageReply:
    """Create a quota directory in one of these partitions, unless it exists. The reply may have EEXIST or ENOSPC."""
    expected = (errno.EEXIST, errno.ENOSPC, errno.EREMOTE)
    while True:
        # Partition 0 either creates the directory itself, or replies with a referral to the partition that must.
        reply = await metadata.execute(ROOT_INO, replace(command, candidates=candidates), expected=expected)
        # That partition fails with EREMOTE unless it has accepted the name first.
        if reply.referral and await referrals.assign_name(metadata, command.name, reply.referral):
            reply = await metadata.execute(reply.referral, command, expected=expected)
        # A referral or EREMOTE at this point means that the name's assignment has changed, so start again.
        if not reply.referral and reply.errno != errno.EREMOTE:
            return reply


async def usage(cluster: Cluster, filesystem: str, name: str) -> QuotaUsage:
    """Return the usage and limits of a quota directory. Raises NotFound if it does not exist."""
    async with admin_access(cluster, filesystem) as (_, metadata):
        return (await get(metadata, filesystem, name)).usage


async def get(metadata: MetadataClient, filesystem: str, name: str) -> QuotaDirectory:
    """Return a quota directory. Raises NotFound if it does not exist."""
    found = (await metadata.query(ROOT_INO, GetQuotaDirectory(encode_name(name)), expected=_ABSENT)).quota_dir
    if found is None:
        raise _not_found_error(filesystem, name)
    return found


async def set_quota(
    cluster: Cluster, filesystem: str, name: str, *, max_bytes: int | None, max_files: int | None = None
) -> QuotaUsage:
    """Change a quota directory's limits, even to less than it uses. None leaves a limit unchanged. Raises NotFound."""
    check_limits(max_bytes or 0, max_files or 0)
    async with admin_access(cluster, filesystem) as (_, metadata):
        found = await get(metadata, filesystem, name)
        reply = await metadata.execute(found.ino, SetQuota(max_bytes, max_files, encode_name(name)), expected=_ABSENT)
    if reply.usage is None:
        raise _not_found_error(filesystem, name)
    return reply.usage


async def set_labels(metadata: MetadataClient, directory: QuotaDirectory, labels: dict[str, str]) -> None:
    """Add or replace labels of a quota directory. Does nothing if it already has them, or has been deleted."""
    if not labels.items() <= directory.labels.items():
        await metadata.execute(directory.ino, SetQuota(None, None, directory.name, labels), expected=_ABSENT)


async def delete(cluster: Cluster, filesystem: str, name: str, *, to_trash: bool = True) -> None:
    """Delete a quota directory, even while it is in use. Does nothing if it does not exist.

    Its name and its share of the file system's quota are freed immediately. With `to_trash`, it can be restored for a
    day. The maintenance worker then removes its contents.
    """
    async with admin_access(cluster, filesystem) as (_, metadata):
        quota_dir = (await metadata.query(ROOT_INO, GetQuotaDirectory(encode_name(name)), expected=_ABSENT)).quota_dir
        # `restores` counts its restores from the trash, so that a delayed duplicate cannot delete it again after one.
        if quota_dir is not None:
            await metadata.execute(
                quota_dir.ino, DeleteQuotaDirectory(quota_dir.ino, _now(cluster), to_trash, quota_dir.restores)
            )
        # Do this even if the directory is gone, because an interrupted call may have left its referral behind.
        await referrals.release_name(metadata, encode_name(name))


async def list_directories(metadata: MetadataClient) -> list[QuotaDirectory]:
    """Return all quota directories outside the trash, sorted by inode number."""
    return [each for ino in metadata.partition_inos for each in await list_partition(metadata, ino)]


async def list_partition(metadata: MetadataClient, ino: int) -> list[QuotaDirectory]:
    """Return the quota directories in the partition of `ino` that are neither in the trash nor being restored."""
    return [each for each in await list_records(metadata, ino) if each.is_attached]


async def list_records(metadata: MetadataClient, ino: int, *, removed: bool = False) -> list[QuotaDirectory]:
    """Return all quota directories in the partition of `ino`, including those in the trash or being restored.

    With `removed`, return instead those that were permanently deleted, but whose data still takes space.
    """
    found: list[QuotaDirectory] = []
    after = 0
    while page := (await metadata.query(ino, ListQuotaDirectories(after, removed))).quota_dirs:
        found += page
        after = page[-1].ino
    return found


async def usages(cluster: Cluster, filesystem: str) -> dict[str, QuotaUsage]:
    """Return the usage of every quota directory, sorted by name."""
    async with admin_access(cluster, filesystem) as (_, metadata):
        found = await list_directories(metadata)
    return {
        os.fsdecode(quota_dir.name): quota_dir.usage
        for quota_dir in sorted(found, key=lambda quota_dir: quota_dir.name)
    }


def encode_name(name: str) -> bytes:
    """Validate and encode the name of a quota directory."""
    encoded = os.fsencode(name)
    if encoded in (b"", b".", b"..") or b"/" in encoded or b"\0" in encoded or len(encoded) > MAX_NAME_LENGTH:
        raise InvalidArgument(
            f"{name!r} is not a valid name for a quota directory",
            todo=f"Name a directory directly below the root, with at most {MAX_NAME_LENGTH} bytes",
        )
    return encoded


def check_limits(*limits: int) -> None:
    """Raise InvalidArgument if a limit is out of range."""
    for limit in limits:
        if not 0 <= limit <= MAX_INT64:
            raise InvalidArgument(
                f"{limit} is not a valid quota limit", todo=f"Use 0 for unlimited, or a number up to {MAX_INT64}"
            )


def _now(cluster: Cluster) -> int:
    return int(cluster.clock.wall() * 1e9)


def _not_found_error(filesystem: str, name: str) -> NotFound:
    return NotFound(
        "the quota directory does not exist",
        where=f"{filesystem}/{name}",
        todo=f"See `curve fs usage {shell_word(filesystem)}`",
    )
