"""Share the free space of the object store between quota directories.

Quotas count only live data. Overwritten and deleted data also occupies the store until the maintenance worker has freed
it. Each quota directory may have a quarter of the store's free space in such reclaimable data. At half of that
allowance the worker frees it without the usual delays, and at the full allowance the directory's writes wait. The
allowance shrinks as the store fills, so any number of directories together leave free space for the others.
"""

from __future__ import annotations

from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import MAX_INT64, TOLERATED_HIDDEN_PERCENT, SpaceUsage
from curve_storage.units import GiB, MiB

NEARLY_FULL_PERCENT: Final = 85
MAX_INLINE_BYTES: Final = 256 * MiB
"""The limit for temporarily inline data in one partition. Beyond it, every write is stored as an object."""
MAX_DIRECTORY_INLINE_BYTES: Final = 64 * MiB
"""The same limit for one quota directory."""
_UNKNOWN_STORE_ALLOWANCE: Final = 16 * GiB
"""In a store of unknown size, a directory may have this many reclaimable bytes more than it has live bytes."""
_MIN_ALLOWANCE: Final = MiB
_MAX_BUDGET: Final = 512 * MiB
_MAX_INLINE_BUDGET: Final = MiB
_FULL_MS: Final = 10_000
"""The time for which the store counts as nearly full after it has refused an object."""
_MAX_HOLDS: Final = 64


class StoreState(msgspec.Struct, array_like=True):
    """What a partition knows about its object store. Sizes are in bytes, and times are on the partition's clock.

    Attributes:
        capacity, free, limit: The values of the last `ReportStore`.
        usage: The partition's `SpaceUsage.total` at that report.
        reported_at: The time of that report, or None if there has been none.
        reported_wall: The leader's wall-clock time at that report.
        full_until: The time until which the store counts as nearly full because it has refused an object.
        holds: The start and end times of `HoldGarbage` commands.
    """

    capacity: int = 0
    free: int = 0
    limit: int = 0
    usage: int = 0
    reported_at: int | None = None
    reported_wall: int = 0
    full_until: int = 0
    last_orphan_scan: int = 0
    holds: list[tuple[int, int]] = []


_decode: Final = msgspec.msgpack.Decoder(StoreState).decode


def _load(partition: Partition) -> StoreState:
    found = partition.get(keys.STORE)
    return StoreState() if found is None else _decode(found)


def _update(partition: Partition, **fields: object) -> r.Reply:
    partition.put(keys.STORE, r.encode(msgspec.structs.replace(_load(partition), **fields)))
    return r.Reply()


def report_store(partition: Partition, request: r.ReportStore) -> r.Reply:
    """Record the size and the free space of the object store."""
    return _update(
        partition,
        capacity=request.capacity,
        free=request.free,
        limit=max(request.limit, request.capacity),
        usage=partition.space().total,
        reported_at=partition.state.clock,
        reported_wall=partition.state.wall,
    )


def record_orphan_scan(partition: Partition) -> r.Reply:
    """Record the present time as that of the last collection of orphaned objects."""
    return _update(partition, last_orphan_scan=partition.state.clock)


def hold_garbage(partition: Partition, request: r.HoldGarbage) -> r.Reply:
    """Postpone the deletion of the objects that become garbage from now on."""
    now = partition.state.clock
    holds = [hold for hold in _load(partition).holds if hold[1] > now]
    start, end = holds.pop() if len(holds) >= _MAX_HOLDS else (now, now)
    return _update(partition, holds=[*holds, (start, max(end, now + request.seconds * 1000))])


def held_since(partition: Partition) -> int:
    """Return the time from which garbage is held for a dump, or MAX_INT64 if none is."""
    return min((start for start, end in _load(partition).holds if end > partition.state.clock), default=MAX_INT64)


def free_bytes(partition: Partition) -> int | None:
    """Estimate the store's free bytes from the last report and the changes since. Return None if they are unknown."""
    store = _load(partition)
    if not store.capacity:
        return None
    return max(0, min(store.capacity, store.free + store.usage - partition.space().total))


def is_nearly_full(partition: Partition) -> bool:
    """Return whether the store has just refused an object, or is nearly full even if it grows to its limit."""
    store, free = _load(partition), free_bytes(partition)
    if partition.state.clock < store.full_until:
        return True
    return free is not None and 100 * (store.capacity - free) >= NEARLY_FULL_PERCENT * store.limit


def _reclaimable(usage: SpaceUsage) -> int:
    """Return the bytes that compaction and garbage collection will free."""
    return usage.pending + max(0, usage.hidden - usage.live * TOLERATED_HIDDEN_PERCENT // 100)


def _allowance(usage: SpaceUsage, free: int | None) -> int:
    """Return the reclaimable bytes at which a quota directory's writes have to wait."""
    return usage.live + _UNKNOWN_STORE_ALLOWANCE if free is None else max(_MIN_ALLOWANCE, free // 4)


def write_budget(partition: Partition, quota_dir: int) -> r.WriteBudgetReply:
    """Return how much a mount may write to a quota directory before it asks again."""
    usage = partition.space(quota_dir)
    room = _allowance(usage, free_bytes(partition)) - _reclaimable(usage)
    inline_room = min(MAX_DIRECTORY_INLINE_BYTES - usage.inline, MAX_INLINE_BYTES - partition.space().inline)
    return r.WriteBudgetReply(
        bytes=max(0, min(room, _MAX_BUDGET)),
        # Budgets are not recorded, so each mount gets only a small part of what is left.
        inline_bytes=max(0, min(inline_room // 16, _MAX_INLINE_BUDGET)),
        reclaimable=_reclaimable(usage),
    )


def request_space(partition: Partition) -> r.RequestSpaceReply:
    """Record that the store has refused an object, and reply whether waiting for free space is worthwhile."""
    store, usage, now = _load(partition), partition.space(), partition.state.clock
    _update(partition, full_until=now + _FULL_MS)
    has_worker = store.reported_at is not None and now - store.reported_at <= r.SESSION_TTL * 1000
    can_free = bool(_reclaimable(usage) or usage.trash or partition.scan_prefix(keys.DELETED_DIR, 1))
    return r.RequestSpaceReply(expected=store.limit > store.capacity or (has_worker and can_free))


def describe(partition: Partition, query: r.GetSpace) -> r.SpaceReply:
    """Return the space usage of the partition, and of one page of its quota directories."""
    store, free, now = _load(partition), free_bytes(partition), partition.state.clock
    found = partition.scan(keys.key(keys.SPACE, query.first), keys.prefix_end(keys.SPACE), r.MAX_PAGE_ITEMS)
    directories = []
    for key, value in found:
        usage = decode_space(value)
        reclaimable, allowance = _reclaimable(usage), _allowance(usage, free)
        urgent = reclaimable > (0 if now < store.full_until else allowance // 2)
        directories.append(r.DirectorySpace(keys.unpack(key, 1)[0], usage, urgent, reclaimable >= allowance))
    return r.SpaceReply(
        usage=partition.space(),
        capacity=store.capacity,
        limit=store.limit,
        free=free,
        nearly_full=is_nearly_full(partition),
        reported_wall=store.reported_wall,
        orphan_scan_age_ms=now - store.last_orphan_scan,
        directories=directories,
        has_more=len(found) == r.MAX_PAGE_ITEMS,
    )
