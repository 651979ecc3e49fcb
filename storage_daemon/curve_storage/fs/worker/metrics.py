"""The Prometheus metrics of the maintenance worker. Each has the label `filesystem`.

The *state* of stored data is the reason for which it is kept:

    live      Applications can read it.
    hidden    It is overwritten or truncated, and awaits compaction.
    pending   It awaits garbage collection.
    trash     Its file can be restored from the trash.
    held      Only snapshots (`usage.held`) or clones (`usage.lent`) still refer to it.

The *claim* gauges describe one quota directory each, and have labels that name its PVC. In them, "held" is the whole
cost of the directory's snapshots, and "allocated" is all other data and metadata that is stored for it.

A store's *phase* is open, draining (its objects are being copied to another store), moved (all are copied) or removed.
"""

import os

from curve_storage.aio.pacing import cooperatively
from curve_storage.fs.admin.stores import StoreStatus
from curve_storage.fs.protocol.model import PartitionTotals, QuotaDirectory, SpaceUsage
from curve_storage.fs.protocol.requests.space import SpaceReply
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.model.snapshot_space import limit_of
from curve_storage.telemetry import claims, metrics
from curve_storage.telemetry.scraped import printable

_LABEL = "filesystem"

COMPACTIONS = metrics.counter("curve_fs_compactions_total", "Compactions, by result", (_LABEL, "result"))
REWRITTEN = metrics.counter("curve_fs_rewritten_bytes_total", "Bytes that compaction has rewritten", (_LABEL,))
DELETED = metrics.counter("curve_fs_deleted_bytes_total", "Bytes deleted from the object store", (_LABEL, "kind"))
PURGED = metrics.counter("curve_fs_purged_trash_entries_total", "Purged trash entries", (_LABEL, "reason"))
MOVED = metrics.counter("curve_fs_moved_bytes_total", "Bytes moved to another store", (_LABEL, "reason"))
FAILURES = metrics.counter("curve_fs_maintenance_failures_total", "Failed maintenance steps", (_LABEL, "task"))
SNAPSHOTS = metrics.gauge("curve_fs_snapshots", "Snapshots of the file system and its quota directories", (_LABEL,))
_DATA = metrics.gauge("curve_fs_data_bytes", "Stored file data, by the reason it is kept", (_LABEL, "state"))
_PARTITION_FILES = metrics.gauge("curve_fs_partition_files", "Files in a metadata partition", (_LABEL, "partition"))
_INLINE = metrics.gauge("curve_fs_inline_bytes", "Small writes that are held on the metaservers", (_LABEL,))
_CAPACITY = metrics.gauge("curve_fs_store_capacity_bytes", "Size of the object store, if it is known", (_LABEL,))
_FREE = metrics.gauge("curve_fs_store_free_bytes", "Free space in the object store, if it is known", (_LABEL,))
_USE = metrics.gauge("curve_fs_store_used_ratio", "Used part of the size to which the stores can grow", (_LABEL,))
_STORES = metrics.gauge("curve_fs_stores", "Object stores, by phase", (_LABEL, "phase"))
_STORE_UP = metrics.gauge("curve_fs_store_up", "Whether the worker can reach a store", (_LABEL, "store"))
_STORE_USED = metrics.gauge("curve_fs_store_used_bytes", "Used space of a store, if it is known", (_LABEL, "store"))
_THROTTLED = metrics.gauge("curve_fs_throttled_directories", "Quota directories whose writes have to wait", (_LABEL,))

_CLAIM = (_LABEL, "directory", *claims.METRIC_LABELS)
_CLAIM_GAUGES = (
    metrics.gauge("curve_fs_claim_used_bytes", "Bytes that count towards a directory's quota", _CLAIM),
    metrics.gauge("curve_fs_claim_quota_bytes", "A quota directory's limit on bytes, or 0 for none", _CLAIM),
    metrics.gauge("curve_fs_claim_used_inodes", "Files and directories in a quota directory", _CLAIM),
    metrics.gauge("curve_fs_claim_quota_inodes", "A quota directory's limit on inodes, or 0 for none", _CLAIM),
    metrics.gauge("curve_fs_claim_allocated_bytes", "Bytes stored for a quota directory, apart from held ones", _CLAIM),
    metrics.gauge("curve_fs_claim_held_bytes", "Bytes that only the snapshots of a quota directory keep", _CLAIM),
    metrics.gauge(
        "curve_fs_claim_held_limit_bytes", "Held bytes at which snapshots are refused, or 0 for none", _CLAIM
    ),
)


def record_space(filesystem: str, space: SpaceReply) -> None:
    """Update the gauges for a file system's space usage and for the capacity of its object store."""
    usage = space.usage
    states = {
        "live": usage.live,
        "hidden": usage.hidden,
        "pending": usage.pending,
        "trash": usage.trash,
        "held": usage.held + usage.lent,
    }
    for state, size in states.items():
        _DATA.labels(filesystem, state).set(size)
    _INLINE.labels(filesystem).set(usage.inline)
    _THROTTLED.labels(filesystem).set(sum(each.throttled for each in space.directories))
    if space.free is not None:
        _CAPACITY.labels(filesystem).set(space.capacity)
        _FREE.labels(filesystem).set(space.free)
        # `capacity` is the present size of the stores, and `limit` the size to which they can grow.
        largest_size = max(space.limit, space.capacity, 1)
        _USE.labels(filesystem).set((space.capacity - space.free) / largest_size)


def record_partition(filesystem: str, number: int, totals: PartitionTotals) -> None:
    """Update the gauge for the number of files in one partition."""
    _PARTITION_FILES.labels(filesystem, str(number)).set(totals.files)


async def record_directories(
    filesystem: str, previous: list[QuotaDirectory], current: list[QuotaDirectory], space: SpaceReply
) -> None:
    """Update the usage and limit gauges of a partition's quota directories, and remove those of vanished ones."""

    def labels_of(directory: QuotaDirectory) -> tuple[str, ...]:
        return filesystem, printable(os.fsdecode(directory.name)), *claims.claim_of(directory.labels)

    stored = {each.quota_dir: each.usage for each in space.directories}
    removed = {labels_of(each) async for each in cooperatively(previous)}
    async for directory in cooperatively(current):
        labels = labels_of(directory)
        usage = directory.usage
        removed.discard(labels)
        kept = stored.get(directory.ino) or SpaceUsage()
        # These are in the order of _CLAIM_GAUGES.
        values = (
            usage.bytes,
            usage.max_bytes,
            usage.files,
            usage.max_files,
            kept.allocated_bytes(files=usage.files),
            kept.held_bytes,
            limit_of(usage.max_bytes, directory.labels),
        )
        for gauge, value in zip(_CLAIM_GAUGES, values, strict=True):
            gauge.labels(*labels).set(value)
    async for labels in cooperatively(removed):
        for gauge in _CLAIM_GAUGES:
            gauge.remove(*labels)


def record_stores(filesystem: str, table: StoreTable, statuses: dict[int, StoreStatus]) -> None:
    """Update the gauges of a file system's stores."""
    for phase in StorePhase:
        _STORES.labels(filesystem, phase.value).set(len(table.in_phase(phase)))
    for metric in (_STORE_UP, _STORE_USED):
        metric.remove_by_labels({_LABEL: filesystem})
    for store_id, status in statuses.items():
        _STORE_UP.labels(filesystem, str(store_id)).set(not status.error)
        if status.space is not None:
            _STORE_USED.labels(filesystem, str(store_id)).set(status.space.total - status.space.free)


def forget(filesystem: str) -> None:
    """Remove the series of a file system that this worker no longer maintains."""
    for metric in (
        COMPACTIONS,
        REWRITTEN,
        DELETED,
        PURGED,
        FAILURES,
        SNAPSHOTS,
        _DATA,
        _INLINE,
        _CAPACITY,
        _FREE,
        _USE,
        _THROTTLED,
        _PARTITION_FILES,
        MOVED,
        _STORES,
        _STORE_UP,
        _STORE_USED,
        *_CLAIM_GAUGES,
    ):
        metric.remove_by_labels({_LABEL: filesystem})
