"""Divide the trash between tenants, and choose whose trash gives way when the store or a metaserver is short of space.

A *tenant* is usually a namespace. A tenth of the object store is divided equally between the tenants that have trash.
A tenant's trash within that *share* is protected: it is purged early only for that tenant's own writes, and only if
nothing else can be freed.

For example, in a store of 1,000 GiB in which four tenants have trash, each share is 25 GiB. A tenant with 60 GiB of
trash has an *excess* of 35 GiB, which may be *purged*, that is, deleted permanently, to make room for anyone.

A tenant's single files are purged first, and then its whole quota directories, oldest first. Its trash can be spread
over several partitions, which report their parts to each other.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import other_partitions, tenant_trash, trash_entries
from curve_storage.fs.metadata.ops.tenant_trash import LocalTrash, tenant_of
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import METADATA_BYTES_PER_FILE, QuotaDirectory, TenantTrash, TrashEntry
from curve_storage.model.snapshot_space import trash_share
from curve_storage.units import GiB

METASERVER_SHARE: Final = GiB
"""The bytes that a tenant's deleted quota directories may keep on a metaserver whose disk is nearly full."""
_MAX_REPORTED_TENANTS: Final = 64


class Excess(NamedTuple):
    """The part of one tenant's trash that may be purged.

    Attributes:
        local: The tenant's trash in this partition, or None if another partition must purge first.
    """

    bytes: int
    local: LocalTrash | None


class _NextToPurge(NamedTuple):
    """The entry of a tenant's trash that goes first: its deletion time, or 0 for files, and its partition's number."""

    time: int
    partition: int


def report(partition: Partition) -> dict[str, TenantTrash]:
    """Return the size of the trash of the tenants with the largest trash, to be reported to the other partitions."""
    largest = heapq.nlargest(
        _MAX_REPORTED_TENANTS, tenant_trash.measure(partition).items(), key=lambda each: each[1].bytes
    )
    return {tenant: trash.summary for tenant, trash in largest}


def find_excess(partition: Partition, store_size: int, unprotected: Collection[str]) -> list[Excess]:
    """Return how much of each tenant's trash may be purged when the store is short of space, largest trash first.

    Each tenant keeps the trash within its share, except for those in `unprotected`.
    """
    local = tenant_trash.measure(partition)
    reports = {number: each.trash for number, each in other_partitions.load(partition).items()}
    reports[partition.number] = {tenant: trash.summary for tenant, trash in local.items()}
    sizes: Counter[str] = Counter()
    next_to_purge: dict[str, _NextToPurge] = {}
    for number, tenants in reports.items():
        for tenant, trash in tenants.items():
            sizes[tenant] += trash.bytes
            candidate = _NextToPurge(trash.oldest, number)
            next_to_purge[tenant] = min(next_to_purge.get(tenant, candidate), candidate)
    share = trash_share(store_size, len(sizes))
    found = []
    for tenant in sorted(sizes, key=lambda tenant: (-sizes[tenant], next_to_purge[tenant], tenant)):
        protected = 0 if tenant in unprotected else share
        if sizes[tenant] > protected:
            # All partitions see the same shortage, so only one of them may purge for it.
            is_our_turn = next_to_purge[tenant].partition == partition.number
            found.append(Excess(sizes[tenant] - protected, local[tenant] if is_our_turn else None))
    return found


def metaserver_bytes(partition: Partition, quota_dir: QuotaDirectory) -> int:
    """Estimate the bytes that a quota directory takes on a metaserver, including deleted files not yet removed."""
    usage = partition.space(quota_dir.ino)
    # `deleted.files` counts the deleted inodes, and `trash_entries` their names. One inode can have several.
    files = quota_dir.usage.files + max(quota_dir.deleted.files, usage.trash_entries)
    # `small` is the data of small files, which is stored on the metaservers.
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
