"""Keep track of the free space of the object store, which all partitions of a file system share.

A command cannot ask the store, so each partition keeps a `StoreState` with what others have told it. The maintenance
worker periodically reports the store's size (`report_store`) and the usage of the other partitions
(`report_partitions`). Between reports, the partition estimates the free space from the change in its own usage.

Some stores grow when they fill. The *free* bytes are those at the store's present size, and its *room* adds the bytes
by which it can still grow. A store of 100 GiB that holds 90 GiB and may grow to 150 GiB has 10 GiB free, and 60 GiB of
room.

The estimate can be wrong. So when the store refuses to accept an object, it counts as full for the next ten seconds,
whatever the estimate says.

The partition needs to know how much has been freed since the last report, and since the store refused an object. For
each event it keeps a *baseline*, which starts as the partition's usage at that moment:

    Baseline          Baseline minus present usage                Used to
    usage             The bytes freed since the store's report.   Estimate the free bytes.
    usage_when_full   The bytes freed since the store refused.    Stop purging trash (see `store_shortage`).

Raising a baseline by 2 GiB therefore has the same effect as if this partition had freed 2 GiB.

Times are milliseconds on the partition's clock, which only commands advance.
"""

from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import other_partitions
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    MAX_INT64,
)
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.space import (
    HoldGarbage,
    ReportPartitions,
    ReportStore,
)
from curve_storage.units import GiB

NEARLY_FULL_PERCENT: Final = 85
AMPLE_FREE_BYTES: Final = 4 * GiB
"""While this many bytes are free, a nearly full store does not delete trash or unlinked files early."""
REFUSAL_MS: Final = 10_000
"""The time for which the store counts as full after it has refused an object."""
_MAX_HOLDS: Final = 64
"""The most periods in `StoreState.holds`. A further one extends the last instead."""


class StoreState(msgspec.Struct, array_like=True):
    """What a partition knows about its object store. Sizes are in bytes.

    Attributes:
        capacity, free, limit: The store's size, free space and maximum size at the last report, or 0 if unknown.
        usage: A baseline. It starts as the bytes that the partition stored at that report.
        reported_at: The time of that report, or None if there has been none.
        reported_wall: The leader's wall-clock time at that report.
        full_until: The time until which the store counts as full because it has refused an object.
        usage_when_full: A baseline. It starts as the partition's usage at the first of a series of refusals.
        last_orphan_scan: The time at which the worker last deleted the objects that no metadata refers to.
        holds: The start and end times of the periods that `hold_garbage` has recorded.
        refused_until: For each tenant (usually a namespace) whose object was refused, the time until which that counts.
        can_free, can_free_until: The last answer to whether the worker can free space, and until when it is reused.
    """

    capacity: int = 0
    free: int = 0
    limit: int = 0
    usage: int = 0
    reported_at: int | None = None
    reported_wall: int = 0
    full_until: int = 0
    usage_when_full: int = 0
    last_orphan_scan: int = 0
    holds: list[tuple[int, int]] = []
    refused_until: dict[str, int] = {}
    can_free: bool = False
    can_free_until: int = 0

    @property
    def can_grow(self) -> bool:
        return self.limit > self.capacity

    @property
    def room_when_nearly_full(self) -> int:
        """The room below which the store is nearly full: 15% of its maximum size."""
        return self.limit * (100 - NEARLY_FULL_PERCENT) // 100

    @property
    def reserve(self) -> int:
        """The room that the worker tries to keep, if necessary by purging trash early."""
        return min(AMPLE_FREE_BYTES, self.room_when_nearly_full)


_decode: Final = msgspec.msgpack.Decoder(StoreState).decode


def load(partition: Partition) -> StoreState:
    """Return what the partition knows about its object store."""
    found = partition.get(keys.STORE)
    return StoreState() if found is None else _decode(found)


def update(partition: Partition, **fields: object) -> Reply:
    """Change some fields of the stored `StoreState`, and return an empty reply."""
    partition.put(keys.STORE, encode(msgspec.structs.replace(load(partition), **fields)))
    return Reply()


def free_bytes(partition: Partition) -> int | None:
    """Estimate the store's free bytes from the last report and the changes since. Return None if they are unknown.

    For example, if 10 GiB were free when the partition used 50 GiB, and it now uses 53 GiB, then 7 GiB are free.
    """
    store = load(partition)
    if not store.capacity:
        return None
    return max(0, min(store.capacity, store.free + store.usage - partition.space().total))


def room(partition: Partition) -> int | None:
    """Estimate the bytes that the store accepts if it grows to its limit. Return None if they are unknown."""
    store = load(partition)
    free = free_bytes(partition)
    return None if free is None else free + store.limit - store.capacity


def has_just_refused(partition: Partition) -> bool:
    """Return whether the store has refused an object of any partition within the last REFUSAL_MS."""
    return partition.state.clock < load(partition).full_until


def is_nearly_full(partition: Partition) -> bool:
    """Return whether the store has just refused an object, or is nearly full even if it grows to its limit."""
    if has_just_refused(partition):
        return True
    store = load(partition)
    free = free_bytes(partition)
    return free is not None and 100 * (store.capacity - free) >= NEARLY_FULL_PERCENT * store.limit


def record_refusal(partition: Partition) -> None:
    """Treat the store as full for REFUSAL_MS, because it has just refused an object."""
    # A repeated refusal keeps the usage of the first one. Otherwise each retry would purge more trash in a store where
    # deleting frees nothing, such as a versioned bucket.
    usage_when_full = load(partition).usage_when_full if has_just_refused(partition) else partition.space().total
    update(partition, full_until=partition.state.clock + REFUSAL_MS, usage_when_full=usage_when_full)


def report_store(partition: Partition, request: ReportStore) -> Reply:
    """Record the size and the free space of the object store.

    The worker reads the partition's usage (`request.usage`), then measures the store, and then sends this report. It is
    unknown whether the measurement includes a change of the usage in between, so the higher usage becomes the baseline.
    If it fell from 50 to 48 GiB, those 2 GiB count as free. Too low an estimate would purge trash needlessly.
    """
    return update(
        partition,
        capacity=request.capacity,
        free=request.free,
        limit=max(request.limit, request.capacity),
        usage=max(request.usage, partition.space().total),
        reported_at=partition.state.clock,
        reported_wall=partition.state.wall,
    )


def report_partitions(partition: Partition, request: ReportPartitions) -> Reply:
    """Record what the other partitions use, and whether the store has refused one of their objects.

    What they have freed counts as free at once, although the store's last report does not show it. Otherwise this
    partition would purge its trash for a shortage that has ended.

    If their total has changed by 2 GiB since their last report, the baselines change like this:

        They have                                  usage   usage_when_full
        shrunk                                     +2      +2
        grown, before the store counted as full    0       0                 The store's next report shows the growth.
        grown, while the store counted as full     0       -2                They took what was freed since the refusal.
    """
    before = other_partitions.load(partition)
    was_full = has_just_refused(partition)
    growth = sum(each.stored - before[number].stored for number, each in request.totals.items() if number in before)
    freed = max(0, -growth)
    other_partitions.record(partition, request.totals)
    if any(each.refused_tenants for each in request.totals.values()):
        record_refusal(partition)
    store = load(partition)
    taken_while_full = max(0, growth) if was_full else 0
    usage_when_full = store.usage_when_full + freed - taken_while_full
    # The limits keep the stored numbers within 64 bits.
    return update(
        partition,
        usage=min(MAX_INT64, store.usage + freed),
        usage_when_full=max(-MAX_INT64, min(MAX_INT64, usage_when_full)),
    )


def record_orphan_scan(partition: Partition) -> Reply:
    """Record the present time as that of the last collection of orphaned objects."""
    return update(partition, last_orphan_scan=partition.state.clock)


def hold_garbage(partition: Partition, request: HoldGarbage) -> Reply:
    """Postpone the deletion of the objects that become unreferenced from now on.

    A *dump*, an exported copy of the metadata, requests this because it is usable only while its objects exist.
    """
    now = partition.state.clock
    holds = [(start, end) for start, end in load(partition).holds if end > now]
    start = now
    end = now + request.seconds * 1000
    if len(holds) >= _MAX_HOLDS:
        # Extend the last period instead of adding one.
        start, last_end = holds.pop()
        end = max(end, last_end)
    return update(partition, holds=[*holds, (start, end)])


def held_since(partition: Partition) -> int:
    """Return the time since which unreferenced objects are being kept for a metadata dump, or else MAX_INT64."""
    return min((start for start, end in load(partition).holds if end > partition.state.clock), default=MAX_INT64)
