"""Report what occupies a file system's object store."""

import os
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import quotas
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import QuotaDirectory, SpaceUsage
from curve_storage.fs.protocol.requests.space import DirectorySpace, GetSpace, SpaceReply
from curve_storage.telemetry.claims import CLAIM_LABEL

_WORKER_TIMEOUT: Final = 60.0
"""Seconds after a worker's last report at which the file system counts as having none."""


@dataclass(frozen=True)
class SpaceReport:
    """The space usage of a file system, in bytes.

    Attributes:
        capacity, free, limit: The store's size, its free space, and the size to which it can grow. They are None for
            S3, and until a worker has reported them.
        nearly_full: Whether the store has just refused an object, or is nearly full even if it grows to its limit.
        worker_active: Whether a maintenance worker has reported to the metaservers within the last minute.
        directories: The usage of the quota directories that have data, by name.
        deleted: The deleted quota directories that still occupy space in the store, each with that space. They are in
            the trash, or have been *removed*, that is, deleted permanently.
        claims: The PVC that the labels of each quota directory name, or "", by the directory's name.
        held_bytes: The space that only snapshots need. It is an estimate, which is more accurate when it is made for
            each quota directory and added up, as here, than when it is made from `usage`.
    """

    usage: SpaceUsage
    capacity: int | None
    free: int | None
    limit: int | None
    nearly_full: bool
    worker_active: bool
    directories: dict[str, DirectorySpace]
    deleted: list[tuple[QuotaDirectory, SpaceUsage]] = field(default_factory=list)
    claims: dict[str, str] = field(default_factory=dict)
    held_bytes: int = 0


async def read_partition(metadata: MetadataClient, partition_ino: int) -> SpaceReply:
    """Return a partition's space usage with all of its quota directories. Raises CurveError."""
    space = page = await metadata.query(partition_ino, GetSpace())
    while page.has_more:
        page = await metadata.query(partition_ino, GetSpace(page.directories[-1].quota_dir + 1))
        space.directories += page.directories
    return space


def combine(partitions: list[SpaceReply]) -> SpaceReply:
    """Add up the space usage of several partitions. The state of the store is the most recently reported one."""
    usage = SpaceUsage()
    for each in partitions:
        usage.add(each.usage)
    return replace(
        max(partitions, key=lambda each: each.reported_wall),
        usage=usage,
        nearly_full=any(each.nearly_full for each in partitions),
        directories=[directory for each in partitions for directory in each.directories],
    )


async def report(cluster: Cluster, name: str) -> SpaceReport:
    """Return the space usage of a file system, without contacting its store. Raises NotFound or another CurveError."""
    async with admin_access(cluster, name) as (_, metadata):
        space = combine([await read_partition(metadata, each) for each in metadata.partition_inos])
        records: list[QuotaDirectory] = []
        removed: list[QuotaDirectory] = []
        for ino in metadata.partition_inos:
            records += await quotas.list_records(metadata, ino)
            removed += await quotas.list_records(metadata, ino, removed=True)
    # A record's own `usage` has its quota limits, and the bytes and files that count towards them. A removed record
    # still has the counts from the moment of its removal, although the files are gone, so clear them. The space that it
    # still occupies in the store is another figure, which comes from `space.directories`.
    for each in removed:
        each.usage.bytes = each.usage.files = 0
    # An attached quota directory is one that has a name in the root, so it is neither in the trash nor being restored.
    names = {each.ino: os.fsdecode(each.name) for each in records if each.is_attached}
    deleted = {each.ino: each for each in records if each.in_trash} | {each.ino: each for each in removed}
    return SpaceReport(
        usage=space.usage,
        capacity=space.capacity or None,
        free=space.free,
        limit=space.limit or None,
        nearly_full=space.nearly_full,
        worker_active=cluster.clock.wall() - space.reported_wall / 1000 < _WORKER_TIMEOUT,
        directories={names[each.quota_dir]: each for each in space.directories if each.quota_dir in names},
        deleted=[(deleted[each.quota_dir], each.usage) for each in space.directories if each.quota_dir in deleted],
        claims={names[each.ino]: each.labels.get(CLAIM_LABEL, "") for each in records if each.is_attached},
        held_bytes=sum(each.usage.held_bytes for each in space.directories),
    )
