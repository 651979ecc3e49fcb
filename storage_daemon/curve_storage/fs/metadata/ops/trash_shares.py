"""Divide the trash between tenants, and choose whose trash gives way when the store or a metaserver is short of space.

A tenant is a namespace. A quota directory that belongs to no PVC is a tenant of its own, and so are the files outside
all quota directories. A tenth of the store is divided equally between the tenants that have trash. A tenant's trash
within that share is purged early only for that tenant's own writes, and only if nothing else can be freed.

For example, in a store of 1,000 GiB in which four tenants have trash, each share is 25 GiB. A tenant with 60 GiB of
trash has an *excess* of 35 GiB, which may be *purged*, that is, deleted permanently, to make room for anyone.

The trash has two kinds of entries: single files and whole quota directories. A tenant's files are purged first, and
then its directories, oldest first. Its trash can be spread over several partitions, which report their parts to each
other.

Only data that purging would free counts as trash here. Data that a snapshot or a clone still needs does not. Each byte
has one *owner* among the quota directories, and three counters of a directory describe what it has in common with
others. No byte is in two counters of the same directory:

    Counter    Owner               In this directory's files   Who else refers to it
    shared     this directory      yes                         snapshots or clones
    lent       this directory      no longer                   only clones
    borrowed   another directory   yes                         perhaps the owner, snapshots or other clones
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import other_partitions, trash_entries
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol.model import METADATA_BYTES_PER_FILE, QuotaDirectory, SpaceUsage, TenantTrash, TrashEntry
from curve_storage.model.snapshot_space import trash_share
from curve_storage.telemetry import claims
from curve_storage.units import GiB

METASERVER_SHARE: Final = GiB
"""The bytes that a tenant's deleted quota directories may keep on a metaserver whose disk is nearly full."""
_MAX_REPORTED_TENANTS: Final = 64


@dataclass
class LocalTrash:
    """One tenant's trash in this partition.

    Attributes:
        with_files: The quota directories from which it has files.
        quota_dirs: Its deleted quota directories that have data, oldest first.
    """

    bytes: int = 0
    with_files: list[int] = field(default_factory=list)
    quota_dirs: list[TrashEntry] = field(default_factory=list)

    @property
    def summary(self) -> TenantTrash:
        """The size, and the deletion time of the entry to purge first. Files count as time 0, so that they go first."""
        return TenantTrash(self.bytes, 0 if self.with_files else self.quota_dirs[0].time)


class Excess(NamedTuple):
    """The part of one tenant's trash that may be purged.

    Attributes:
        local: The tenant's trash in this partition, or None if another partition must purge first.
    """

    bytes: int
    local: LocalTrash | None


def tenant_of(ino: int, quota_dir: QuotaDirectory | None) -> str:
    """Return the name of the tenant that owns the quota directory with this inode number and record."""
    if quota_dir is not None:
        namespace, _claim, _volume = claims.claim_of(quota_dir.labels)
        if namespace:
            return namespace
    # No namespace has a slash in its name.
    return f"/{ino}"


def _by_tenant(partition: Partition) -> dict[str, LocalTrash]:
    """Return each tenant's trash, without the data that is certain to remain when all trash is purged.

    The counters say how many bytes a directory shares, but not in which files or with whom. Wherever that matters, this
    assumes the case in which purging frees the most. Each size is therefore an upper bound.
    """
    found: defaultdict[str, LocalTrash] = defaultdict(LocalTrash)
    total = partition.space()
    deleted_dirs = [
        (entry, partition.space(entry.ino)) for entry in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR)
    ]
    usage_by_dir = _usage_by_quota_dir(partition) if total.trash else {}
    # Shared data can be freed after all if the clones that borrow it are in the trash too. It is not known from whom
    # they borrow, so each directory is treated as if all of `borrowed_by_trash` came from it.
    borrowed_by_trash = sum(usage.borrowed for _, usage in deleted_dirs)
    # A clone that still exists can have borrowed data in its removed files. If it borrows 50 bytes and has 10 bytes of
    # trash, that is at most 10.
    borrowed_by_trash += sum(min(usage.borrowed, usage.trash) for usage in usage_by_dir.values())

    # First count the removed files of each quota directory, and then the deleted quota directories.
    for ino, usage in usage_by_dir.items():
        if size := _freeable(usage.trash, usage, borrowed_by_trash):
            trash = found[tenant_of(ino, partition.get_quota_dir(ino))]
            trash.bytes += size
            trash.with_files.append(ino)
    for entry, usage in deleted_dirs:
        # `_freeable` deducts data that this directory owns. This deducts data that it borrows. Purging frees borrowed
        # data only if the owner has given it up, which makes it `lent`. If this clone borrows 50 bytes, and all owners
        # together have only 20 `lent` bytes, at least 30 remain.
        kept_by_source = max(0, usage.borrowed - total.lent)
        if size := max(0, _freeable(entry.size, usage, borrowed_by_trash) - kept_by_source):
            trash = found[tenant_of(entry.ino, partition.get_quota_dir(entry.ino))]
            trash.bytes += size
            trash.quota_dirs.append(msgspec.structs.replace(entry, size=size))
    return dict(found)


def _usage_by_quota_dir(partition: Partition) -> dict[int, SpaceUsage]:
    """Return the space usage of each quota directory. The number 0 stands for the files outside all of them."""
    pairs = partition.scan(keys.key(keys.SPACE, 0), keys.prefix_end(keys.SPACE))
    return {keys.first_number(key): decode_space(value) for key, value in pairs}


def _freeable(size: int, usage: SpaceUsage, borrowed_by_trash: int) -> int:
    """Return how many of `size` bytes in a quota directory's files may be in no snapshot or existing clone.

    For example, the files have 100 bytes, 80 are `shared`, and `borrowed_by_trash` is 30. At least 80 - 30 = 50 bytes
    then stay shared, so purging any of the files frees at most 100 - 50 = 50.
    """
    # The files refer to readable data (`live`), overwritten data (`hidden`) and deleted data (`trash`, `unlinked`).
    in_files = usage.live + usage.hidden + usage.trash + usage.unlinked
    stays_shared = max(0, usage.shared - borrowed_by_trash)
    return max(0, min(size, in_files - stays_shared))


def report(partition: Partition) -> dict[str, TenantTrash]:
    """Return the size of the trash of the tenants with the largest trash, to be reported to the other partitions."""
    largest = heapq.nlargest(_MAX_REPORTED_TENANTS, _by_tenant(partition).items(), key=lambda each: each[1].bytes)
    return {tenant: trash.summary for tenant, trash in largest}


def find_excess(partition: Partition, store_size: int, refused: Collection[str]) -> list[Excess]:
    """Return how much of each tenant's trash may be purged when the store is short of space, largest trash first.

    Each tenant keeps the trash within its share of the store, except for those in `refused`, whose objects the store
    has just refused.
    """
    local = _by_tenant(partition)
    reports = {number: each.trash for number, each in other_partitions.load(partition).items()}
    reports[partition.number] = {tenant: trash.summary for tenant, trash in local.items()}
    sizes: Counter[str] = Counter()
    # All partitions see the same shortage, so only the one with a tenant's least needed entry purges for it.
    # For each tenant, this has the time of that entry and the number of its partition.
    first: dict[str, tuple[int, int]] = {}
    for number, tenants in reports.items():
        for tenant, trash in tenants.items():
            sizes[tenant] += trash.bytes
            candidate = (trash.oldest, number)
            first[tenant] = min(first.get(tenant, candidate), candidate)
    share = trash_share(store_size, len(sizes))
    found = []
    for tenant in sorted(sizes, key=lambda tenant: (-sizes[tenant], first[tenant], tenant)):
        kept = 0 if tenant in refused else share
        if sizes[tenant] > kept:
            _, purging_partition = first[tenant]
            found.append(Excess(sizes[tenant] - kept, local[tenant] if purging_partition == partition.number else None))
    return found


def metaserver_bytes(partition: Partition, quota_dir: QuotaDirectory) -> int:
    """Estimate the bytes that a quota directory takes on a metaserver, including deleted files not yet removed."""
    usage = partition.space(quota_dir.ino)
    files = quota_dir.usage.files + max(quota_dir.deleted.files, usage.trash_entries)
    return usage.small + usage.metadata + usage.slice_records + files * METADATA_BYTES_PER_FILE


def find_excess_metadata(partition: Partition) -> TrashEntry | None:
    """Return the quota directory to purge from the trash when a metaserver is short of disk space, or None.

    It is the oldest one of the tenant whose trashed directories exceed METASERVER_SHARE bytes of metadata by the most.
    A tenant always keeps the one that it has deleted last.
    """
    sizes: Counter[str] = Counter()
    entries: defaultdict[str, list[TrashEntry]] = defaultdict(list)
    for entry in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR):
        if (quota_dir := partition.get_quota_dir(entry.ino)) is not None:
            tenant = tenant_of(entry.ino, quota_dir)
            sizes[tenant] += metaserver_bytes(partition, quota_dir)
            entries[tenant].append(entry)
    exceeding = (tenant for tenant, size in sizes.most_common() if size > METASERVER_SHARE)
    return next((entries[tenant][0] for tenant in exceeding if len(entries[tenant]) > 1), None)
