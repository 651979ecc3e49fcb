"""Share the free space of the object store between quota directories.

Quotas count only live data. Overwritten and deleted data also occupies the store, and is *reclaimable* until the
maintenance worker has freed it. This module keeps one directory's reclaimable data from filling the store.

The store's *free* bytes are those at its present size. Its *room* adds the bytes by which it can still grow. Each quota
directory has an *allowance* of reclaimable data, which is a quarter of the room. At the allowance, its writes wait.
Well before, the worker frees the data without the usual delays. The allowance shrinks as the store fills, so any number
of directories together leave free space for the others.

Deleted files are freed only after every mount has reported which of them it still has open. So that a mount that is out
of contact does not stop writes at once, they count towards the allowance only beyond the directory's quota, or beyond
the store's room if that is less. The part that counts is their *excess*.

Snapshots reserve no space. A directory that exceeds its quota because of its snapshots therefore cannot write to the
last 15% of the store.

`SpaceUsage` divides the bytes of a partition or quota directory by the reason for which they are kept:

- `live` data can be read by applications, and `trash` can be restored.
- `hidden` data has been overwritten or truncated, and is freed by compaction.
- `pending` data belongs to deleted files (`unlinked`) and removed slices, and is freed by garbage collection.
- `held` data is no longer in any of the directory's files, but snapshots refer to it.

Hidden and pending data are *reclaimable*. Space that is *recoverable* also includes the trash that may be purged early
(see `trash_shares`).

A *slice* is the record of one written range of a file. One that snapshots or clones refer to as well is charged to a
single directory. It counts as `shared` there, and as `borrowed` in a clone, in addition to being live, hidden and so
on. A slice is *inline* if its data is on the metaservers. That of small files stays there (`small`), and that of small
writes to larger files is there only until compaction moves it to the store (`inline`).

A *tenant* is usually a namespace, and its *share* is the part of its trash that is protected from the demands of
others. Times are on the partition's clock, which only commands advance. All partitions use the same store, and each
knows the others' `totals` only from the last `report_partitions`.

This code cannot ask the store. It relies on the worker's periodic reports (`report_store`, `report_partitions`), and on
mounts that report a refused upload (`request_space`). From these it makes three decisions:

- `write_budget`: how much a mount may write to a quota directory.
- `describe`: in which directories the worker must free space urgently.
- `trash_to_purge`: whose trash must go. The worker aims for a *reserve* of room, which is 15% of the store's maximum
  size, but at most AMPLE_FREE_BYTES.
"""

from __future__ import annotations

import errno
from collections.abc import Collection
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import other_partitions, successors, trash_entries, trash_shares
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.protocol.model import (
    DELETED_BYTES_ALLOWANCE,
    MAX_INT64,
    OBJECT_SIZE,
    TOLERATED_HIDDEN_PERCENT,
    PartitionTotals,
    SpaceUsage,
)
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, Reply, encode
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.requests.space import (
    DirectorySpace,
    GetSpace,
    HoldGarbage,
    ReportPartitions,
    ReportStore,
    RequestSpace,
    RequestSpaceReply,
    SpaceReply,
    WriteBudgetReply,
)
from curve_storage.units import GiB, MiB

NEARLY_FULL_PERCENT: Final = 85
MAX_INLINE_BYTES: Final = 256 * MiB
"""The limit for temporarily inline data in one partition. Beyond it, every write is stored as an object."""
MAX_DIRECTORY_INLINE_BYTES: Final = 64 * MiB
"""The same limit for one quota directory."""
MIN_SMALL_FILE_BYTES: Final = GiB
"""The bytes of small files that a quota directory may keep on the metaservers, however small its quota is.

See `small_file_limit`. Further small files are stored as objects.
"""
_QUOTA_PER_SMALL_FILE_BYTE: Final = 16
_MAX_EXCESS_DELETED: Final = DELETED_BYTES_ALLOWANCE * 3 // 4
"""Writes wait at this many bytes of deleted files beyond the quota, before `Partition.charge_quota` refuses them."""
_UNKNOWN_STORE_ALLOWANCE: Final = 16 * GiB
"""In a store of unknown size, a directory may have this many overwritten bytes more than its files contain."""
_MIN_ALLOWANCE: Final = MiB
_MAX_BUDGET: Final = 512 * MiB
"""The most bytes that a mount may write on the strength of one reply of `write_budget`."""
_MAX_INLINE_BUDGET: Final = MiB
_FULL_MS: Final = 10_000
"""The time for which the store counts as nearly full after it has refused an object."""
_CAN_FREE_MS: Final = 1000
"""The time for which `_make_room` reuses its answer."""
_FULL_SHORTFALL: Final = 32 * MiB
"""The bytes that must be freed after the store has refused an object."""
AMPLE_FREE_BYTES: Final = 4 * GiB
"""While this many bytes are free, a nearly full store keeps its trash and its retention period."""
_MAX_HOLDS: Final = 64
"""The most periods in `StoreState.holds`. A further one extends the last instead."""
_MAX_REFUSED_TENANTS: Final = 64
# Stands for an unknown tenant. In `StoreState.refused_until`, it is also set for every refusal, whoever wrote.
_NO_TENANT: Final = ""


class StoreState(msgspec.Struct, array_like=True):
    """What a partition knows about its object store. Sizes are in bytes, and times are on the partition's clock.

    Attributes:
        capacity, free, limit: The store's size, free space and maximum size, as a worker last reported them.
        usage: The partition's `SpaceUsage.total` at that report, plus what other partitions have freed since.
        reported_at: The time of that report, or None if there has been none.
        reported_wall: The leader's wall-clock time at that report.
        last_orphan_scan: The time at which the worker last collected the objects that no metadata refers to.
        full_until: The time until which the store counts as nearly full because it has refused an object.
        usage_when_full: The partition's `SpaceUsage.total` at the first of those refusals, adjusted likewise.
        holds: The start and end times of the periods in which unreferenced objects are kept for a metadata dump.
        refused_until: Like `full_until`, but only for refusals of this partition's own objects. Its keys are
            `_NO_TENANT`, for any such refusal, and the tenants whose protected shares of the trash may be purged.
        can_free, can_free_until: Whether space could be freed at the last check, and until when that is reused.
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


_decode: Final = msgspec.msgpack.Decoder(StoreState).decode


def _load(partition: Partition) -> StoreState:
    found = partition.get(keys.STORE)
    return StoreState() if found is None else _decode(found)


def _update(partition: Partition, **fields: object) -> Reply:
    partition.put(keys.STORE, encode(msgspec.structs.replace(_load(partition), **fields)))
    return Reply()


def report_store(partition: Partition, request: ReportStore) -> Reply:
    """Record the size and the free space of the object store."""
    return _update(
        partition,
        capacity=request.capacity,
        free=request.free,
        limit=max(request.limit, request.capacity),
        # `request.usage` is from just before the measurement. Taking the higher figure makes `free_bytes` count the
        # garbage that was collected since as free, or the trash would be purged for it.
        usage=max(request.usage, partition.space().total),
        reported_at=partition.state.clock,
        reported_wall=partition.state.wall,
    )


def record_orphan_scan(partition: Partition) -> Reply:
    """Record the present time as that of the last collection of orphaned objects."""
    return _update(partition, last_orphan_scan=partition.state.clock)


def hold_garbage(partition: Partition, request: HoldGarbage) -> Reply:
    """Postpone the deletion of objects that become unreferenced from now on, so that a metadata dump stays usable."""
    now = partition.state.clock
    holds = [(start, end) for start, end in _load(partition).holds if end > now]
    start, end = holds.pop() if len(holds) >= _MAX_HOLDS else (now, now)
    return _update(partition, holds=[*holds, (start, max(end, now + request.seconds * 1000))])


def held_since(partition: Partition) -> int:
    """Return the time since which unreferenced objects are being kept for a metadata dump, or else MAX_INT64."""
    return min((start for start, end in _load(partition).holds if end > partition.state.clock), default=MAX_INT64)


def free_bytes(partition: Partition) -> int | None:
    """Estimate the store's free bytes from the last report and the changes since. Return None if they are unknown.

    For example, if 10 GiB were free when the partition used 50 GiB, and it now uses 53 GiB, then 7 GiB are free.
    """
    store = _load(partition)
    if not store.capacity:
        return None
    return max(0, min(store.capacity, store.free + store.usage - partition.space().total))


def room(partition: Partition) -> int | None:
    """Estimate the bytes that the store accepts if it grows to its limit. Return None if they are unknown."""
    store = _load(partition)
    free = free_bytes(partition)
    return None if free is None else free + store.limit - store.capacity


def is_nearly_full(partition: Partition) -> bool:
    """Return whether the store has just refused an object, or is nearly full even if it grows to its limit."""
    store = _load(partition)
    free = free_bytes(partition)
    if partition.state.clock < store.full_until:
        return True
    return free is not None and 100 * (store.capacity - free) >= NEARLY_FULL_PERCENT * store.limit


def _room_when_nearly_full(store: StoreState) -> int:
    return store.limit * (100 - NEARLY_FULL_PERCENT) // 100


def _shortfall(partition: Partition, *, with_reserve: bool) -> int:
    """Return the bytes by which the store will still be too full after compaction and garbage collection.

    With `with_reserve`, the store is too full unless it has some room to spare. Otherwise it is too full only after it
    has refused an object.
    """
    # A deleted quota directory is being removed. Its contents count as live until then, so the shortfall would be
    # overestimated, and trash would be purged needlessly.
    if partition.scan_prefix(keys.DELETED_DIR, 1):
        return 0
    store = _load(partition)
    store_room = room(partition)
    reserve = min(AMPLE_FREE_BYTES, _room_when_nearly_full(store))
    needed = reserve - store_room if with_reserve and store_room is not None else 0
    usage = partition.space()
    reclaimable_elsewhere = sum(each.reclaimable for each in other_partitions.load(partition).values())
    # The store has just refused an object, and cannot grow. Whatever the estimate of its room says, it needs
    # _FULL_SHORTFALL bytes, less what has been freed since the first refusal.
    if partition.state.clock < store.full_until and store.limit == store.capacity:
        freed = max(0, store.usage_when_full - usage.total)
        # Compaction needs free space itself, so it does not count here.
        return max(0, max(needed, _FULL_SHORTFALL - freed) - usage.pending - reclaimable_elsewhere)
    return max(0, needed - _reclaimable(usage) - reclaimable_elsewhere)


def _total_usage(partition: Partition) -> SpaceUsage:
    """Return the partition's usage, in which the files of deleted quota directories count as trash."""
    usage = partition.space()
    for entry in trash_entries.oldest(partition, keys.TRASHED_QUOTA_DIR):
        live = partition.space(entry.ino).live
        usage.add(SpaceUsage(live=-live, trash=live, trash_entries=1))
    return usage


def _reclaimable(usage: SpaceUsage) -> int:
    """Return the bytes that compaction and garbage collection will free."""
    # The hidden bytes may lie in shared slices, which compaction leaves alone. It also leaves a small percentage of
    # hidden data, for which a rewrite is not worthwhile.
    hidden = usage.hidden - usage.shared - usage.borrowed
    return usage.pending + max(0, hidden - (usage.live + usage.trash) * TOLERATED_HIDDEN_PERCENT // 100)


def _worth_waiting_for(usage: SpaceUsage, free: int | None) -> int:
    """Return the reclaimable bytes, without the hidden ones if the store has no room to compact them.

    Compaction writes a new object, of up to OBJECT_SIZE bytes, before the old ones can be deleted.
    """
    return usage.pending if free is not None and free < OBJECT_SIZE else _reclaimable(usage)


def _allowance(usage: SpaceUsage, free: int | None) -> int:
    """Return the reclaimable bytes that a quota directory may have if `free` bytes are available.

    To limit writes, `_writable` passes the store's room. To start freeing early, `describe` passes only its free bytes.
    """
    if free is None:
        return usage.live + usage.trash + _UNKNOWN_STORE_ALLOWANCE
    return max(_MIN_ALLOWANCE, free // 4)


def _excess_deleted(partition: Partition, ino: int, usage: SpaceUsage, store_room: int | None) -> int:
    """Return the bytes of a quota directory's deleted files that count towards its allowance."""
    if not usage.unlinked:
        return 0
    tolerated = min(_quota_of(partition, ino) or MAX_INT64, MAX_INT64 if store_room is None else store_room)
    return max(0, usage.unlinked - tolerated)


def _quota_of(partition: Partition, ino: int) -> int:
    quota_dir = partition.get_quota_dir(ino)
    return 0 if quota_dir is None else quota_dir.usage.max_bytes


def _writable(usage: SpaceUsage, excess_deleted: int, free: int | None, store_room: int | None) -> int:
    """Return the bytes that a quota directory has left of its allowance. Its writes wait unless that is positive.

    For example, 40 GiB of room give an allowance of 10 GiB. A directory with a quota of 20 GiB, 23 GiB of deleted files
    and 4 GiB of other reclaimable data has a backlog of 3 + 4 GiB, and may write another 3 GiB.
    """
    # The reclaimable bytes include all deleted files, but only their excess counts here.
    backlog = _worth_waiting_for(usage, free) - usage.unlinked + excess_deleted
    return min(_allowance(usage, store_room) - backlog, _MAX_EXCESS_DELETED - excess_deleted)


def waits_for_deleted_files(partition: Partition, quota_dir: int) -> bool:
    """Return whether writes to a quota directory may be waiting for the space of its deleted files to be freed.

    That is so if the store has just refused an object, or if deleted files use up the directory's allowance.
    """
    if partition.state.clock < _load(partition).full_until:
        return True
    usage = partition.space(quota_dir)
    store_room = room(partition)
    excess_deleted = _excess_deleted(partition, quota_dir, usage, store_room)
    return excess_deleted > 0 and _writable(usage, excess_deleted, free_bytes(partition), store_room) <= 0


def small_file_limit(quota: int) -> int:
    """Return how many bytes of small files a directory with this quota may store inline on the metaservers.

    A `quota` of 0 means that the directory has no quota.
    """
    return max(MIN_SMALL_FILE_BYTES, (quota or MAX_INT64) // _QUOTA_PER_SMALL_FILE_BYTE)


def _takes_promised_space(partition: Partition, ino: int, usage: SpaceUsage, store_room: int) -> bool:
    """Return whether the store is nearly full, and a quota directory takes more than its quota because of snapshots.

    Such a directory would use space that the quotas of the others have promised to them. `inherited` is what snapshots
    keep of a deleted directory of which this one is a clone (see `successors`).
    """
    if store_room >= _room_when_nearly_full(_load(partition)) or (quota_dir := partition.get_quota_dir(ino)) is None:
        return False
    inherited = successors.inherited_bytes(partition, quota_dir)
    # A directory without snapshot metadata has no snapshots. What it shares only with clones fits into the sizes of
    # those.
    if not (usage.snapshot_metadata or inherited):
        return False
    # Overwritten data and trash cannot be freed if they lie in shared slices. Deleted files do not count: the worker
    # collects them before they take much of the free space, and their data then moves to `held` if a snapshot refers to
    # it.
    unfreeable = min(usage.hidden + usage.trash, usage.shared + usage.borrowed)
    occupied = usage.live - usage.borrowed + usage.held + inherited + unfreeable
    return 0 < quota_dir.usage.max_bytes < occupied


def _missing_room(partition: Partition, store_room: int) -> int:
    """Return the bytes that the store would lack for 15% of room if all recoverable space were freed, or at most 0.

    This decides whether writes are refused. `_shortfall` decides whether trash is purged, and aims only for the
    reserve. In a store of 100 GiB, the two goals are 15 GiB and 4 GiB of room.
    """
    recoverable = recoverable_bytes(partition) + _bytes_in_deleted_quota_dirs(partition)
    return _room_when_nearly_full(_load(partition)) - store_room - recoverable


def _stays_nearly_full(usage: SpaceUsage, missing_room: int) -> bool:
    """Return whether the store stays nearly full after the worker has freed all that it can.

    `_missing_room` assumes that collecting a deleted file frees its bytes, which is wrong if a snapshot refers to them.
    The overlap is not recorded, so this takes the worst case: as many of the directory's deleted bytes as are shared.
    """
    return missing_room + min(usage.unlinked, usage.shared) > 0


def write_budget(partition: Partition, quota_dir: int) -> WriteBudgetReply:
    """Return how much a mount may write to a quota directory before it asks again.

    Replies with ENOSPC if the directory exceeds its quota because of snapshots, and the store will stay nearly full.
    """
    usage = partition.space(quota_dir)
    free = free_bytes(partition)
    store_room = room(partition)
    writable = _writable(usage, _excess_deleted(partition, quota_dir, usage, store_room), free, store_room)
    small_files = usage.small < small_file_limit(_quota_of(partition, quota_dir))
    if store_room is not None and _takes_promised_space(partition, quota_dir, usage, store_room):
        if _stays_nearly_full(usage, _missing_room(partition, store_room)):
            return WriteBudgetReply(errno.ENOSPC, small_files=small_files)
        # The worker frees space until this reserve is free. The directory's writes wait once half of it is used.
        reserve = min(AMPLE_FREE_BYTES, _room_when_nearly_full(_load(partition)))
        writable = min(writable, store_room - reserve // 2)
    # Inline data moves to the store later, so the store must have room for it too.
    inline_limit = MAX_INLINE_BYTES if free is None else min(MAX_INLINE_BYTES, free)
    inline_room = min(MAX_DIRECTORY_INLINE_BYTES - usage.inline, inline_limit - partition.space().inline)
    return WriteBudgetReply(
        bytes=max(0, min(writable, _MAX_BUDGET)),
        # Budgets are not recorded, so each mount gets only a small part of what is left.
        inline_bytes=max(0, min(inline_room // 16, _MAX_INLINE_BUDGET)),
        reclaimable=_reclaimable(usage),
        small_files=small_files,
    )


def request_space(partition: Partition, session: int, request: RequestSpace) -> RequestSpaceReply:
    """Record that the store has refused an object, and reply whether waiting for free space is worthwhile.

    It is if the store can grow, or if a worker has reported recently and has something to free.
    """
    store = _load(partition)
    now = partition.state.clock
    _mark_full(partition)
    # This entry reaches the other partitions through `totals`, and makes them treat the store as full too.
    _mark_refused(partition, _NO_TENANT)
    if store.limit > store.capacity:
        # The store will grow by itself.
        return RequestSpaceReply(expected=True)
    has_worker = store.reported_at is not None and now - store.reported_at <= SESSION_TTL * 1000
    has_garbage = bool(partition.space().pending or partition.scan_prefix(keys.DELETED_DIR, 1))
    can_free = has_garbage or _make_room(partition, _tenant_of_file(partition, session, request.ino))
    return RequestSpaceReply(expected=has_worker and can_free)


def _tenant_of_file(partition: Partition, session: int, ino: int) -> str:
    """Return the tenant whose file a session is writing, or _NO_TENANT if that cannot be determined."""
    if (inode := partition.peek(ino)) is not None:
        inos = [inode.quota_dir]
    else:
        # The creation of the file is still in the journal of one of the mount's leases, or is part of a restore.
        inos = [each.quota_dir for each in partition.state.leases.values() if each.session == session]
    return trash_shares.tenant_of(inos[0], partition.get_quota_dir(inos[0])) if len(set(inos)) == 1 else _NO_TENANT


def _make_room(partition: Partition, tenant: str) -> bool:
    """Return whether the worker can free space for a tenant's refused object. This frees nothing itself.

    As a last resort, it marks the tenant as refused, which lets `trash_to_purge` choose the tenant's protected trash.
    """
    store = _load(partition)
    now = partition.state.clock
    # Every refused upload asks, and adding up the trash reads every quota directory, so the last answer is reused. A
    # negative one is not reused for a tenant that is not yet marked as refused, because its own trash may help.
    if now < store.can_free_until and (store.can_free or tenant in _refused_tenants(partition)):
        return store.can_free
    # If nothing else can be freed, the tenant's own protected trash is all that remains.
    if not (can_free := recoverable_bytes(partition) > 0):
        can_free = bool(_excess_trash(partition, [tenant]))
        # Marking the tenant allows its protected trash to be purged, so do that only if the store still seems full. The
        # worker may have freed space since the refusal. If it has not, the store's next report shows that.
        if (free_bytes(partition) or 0) < OBJECT_SIZE:
            _mark_refused(partition, tenant)
    _update(partition, can_free=can_free, can_free_until=now + _CAN_FREE_MS)
    return can_free


def _mark_refused(partition: Partition, tenant: str) -> None:
    """Record that the store has just refused an object of this tenant, and drop the expired records."""
    earlier = _load(partition).refused_until
    kept = {each: earlier[each] for each in _refused_tenants(partition)[:_MAX_REFUSED_TENANTS]}
    _update(partition, refused_until=kept | {tenant: partition.state.clock + _FULL_MS})


def _refused_tenants(partition: Partition) -> list[str]:
    return [tenant for tenant, until in _load(partition).refused_until.items() if partition.state.clock < until]


def _excess_trash(partition: Partition, refused: Collection[str] = ()) -> list[trash_shares.Excess]:
    """Return the trash of all partitions beyond the shares, and all trash of the `refused` tenants."""
    others = other_partitions.load(partition).values()
    # A store of unknown size is short of space only when it is full.
    size = _load(partition).limit or partition.space().total + sum(each.stored for each in others)
    return trash_shares.find_excess(partition, size, refused)


def trash_to_purge(partition: Partition) -> trash_shares.Excess | None:
    """Return which tenant's trash to purge next because the object store is short of space, and how many bytes.

    Returns None if there is no shortage, or no trash that may be purged.
    """
    # Trash beyond the shares is purged to restore the reserve. Protected trash is purged only for refused writes.
    if not (needed := _shortfall(partition, with_reserve=True)):
        return None
    if not (excess := _excess_trash(partition)):
        others = other_partitions.load(partition).values()
        refused = {*_refused_tenants(partition), *(tenant for each in others for tenant in each.refused_tenants)}
        # All trash is within the shares. A share gives way to its own tenant's refused writes, but not to a reserve
        # that another tenant could then use up.
        needed = _shortfall(partition, with_reserve=False)
        excess = _excess_trash(partition, refused) if needed else []
    if not excess:
        return None
    largest = excess[0]
    return largest._replace(bytes=min(needed, largest.bytes))


def recoverable_bytes(partition: Partition) -> int:
    """Return the bytes that the maintenance worker can free in all partitions.

    This excludes the trash that is within each tenant's protected share of the store.
    """
    elsewhere = sum(each.reclaimable for each in other_partitions.load(partition).values())
    trash = sum(each.bytes for each in _excess_trash(partition))
    return _worth_waiting_for(partition.space(), free_bytes(partition)) + elsewhere + trash


def _mark_full(partition: Partition) -> None:
    """Treat the store as nearly full for _FULL_MS, because it has just refused an object."""
    store = _load(partition)
    now = partition.state.clock
    # Retries must not purge more and more trash in a store where deleting frees nothing, such as a versioned bucket.
    usage_when_full = store.usage_when_full if now < store.full_until else partition.space().total
    _update(partition, full_until=now + _FULL_MS, usage_when_full=usage_when_full)


def report_partitions(partition: Partition, request: ReportPartitions) -> Reply:
    """Record what the other partitions use, and start to free space if the store has refused one of their objects."""
    before = other_partitions.load(partition)
    was_full = partition.state.clock < _load(partition).full_until
    freed = sum(before[number].stored - each.stored for number, each in request.totals.items() if number in before)
    other_partitions.record(partition, request.totals)
    if any(each.refused_tenants for each in request.totals.values()):
        _mark_full(partition)
    # The store's last report may not show yet what the others have freed. It must count as free nevertheless, or this
    # partition would purge its trash for a shortage that has ended.
    store = _load(partition)
    # Progress is measured as a baseline minus this partition's own usage, so raising a baseline by 1 GiB counts 1 GiB
    # as freed. `usage` is the baseline of `free_bytes`, and `usage_when_full` that of `_shortfall`. `freed` is negative
    # if the others have grown. That lowers only `usage_when_full`, and only if the store was already full.
    usage_when_full = store.usage_when_full + (freed if was_full else max(0, freed))
    return _update(
        partition,
        usage=min(MAX_INT64, store.usage + max(0, freed)),
        usage_when_full=max(-MAX_INT64, min(MAX_INT64, usage_when_full)),
    )


def _bytes_in_deleted_quota_dirs(partition: Partition) -> int:
    """Return the bytes that count as live only because garbage collection has not reached them yet."""
    if not partition.scan_prefix(keys.DELETED_DIR, 1):
        return 0
    return sum(
        decode_space(value).live
        for key, value in partition.scan(keys.key(keys.SPACE, 1), keys.prefix_end(keys.SPACE))
        if partition.get_quota_dir(keys.first_number(key)) is None
    )


def totals(partition: Partition, *, with_trash: bool) -> PartitionTotals:
    """Return this partition's quota usage, stored and reclaimable bytes and trash, for the other partitions."""
    own = other_partitions.own_usage(partition)
    usage = partition.space()
    return PartitionTotals(
        bytes=own.bytes,
        files=own.files,
        reclaimable=_worth_waiting_for(usage, free_bytes(partition)) + _bytes_in_deleted_quota_dirs(partition),
        trash=trash_shares.report(partition) if with_trash else {},
        refused_tenants=_refused_tenants(partition),
        stored=usage.total,
    )


def describe(partition: Partition, query: GetSpace, *, trash_due: bool) -> SpaceReply:
    """Return the space usage of the partition, and of one page of its quota directories."""
    store = _load(partition)
    free = free_bytes(partition)
    now = partition.state.clock
    store_room = room(partition)
    found = partition.scan(keys.key(keys.SPACE, query.first), keys.prefix_end(keys.SPACE), MAX_PAGE_ITEMS)
    directories = []
    missing_room: int | None = None
    for key, value in found:
        (ino,) = keys.unpack(key, 1)
        usage = decode_space(value)
        excess_deleted = _excess_deleted(partition, ino, usage, store_room)
        # Urgency begins at half of the allowance, or with any reclaimable data after a refused upload. It is based on
        # the free bytes and not on the room, because the store never shrinks and so should not grow for garbage.
        is_urgent = _reclaimable(usage) > (0 if now < store.full_until else _allowance(usage, free) // 2)
        throttled = _writable(usage, excess_deleted, free, store_room) <= 0
        is_urgent = is_urgent or throttled or excess_deleted > _MAX_EXCESS_DELETED // 2
        refused = False
        if store_room is not None and _takes_promised_space(partition, ino, usage, store_room):
            missing_room = _missing_room(partition, store_room) if missing_room is None else missing_room
            refused = _stays_nearly_full(usage, missing_room)
        directories.append(DirectorySpace(ino, usage, is_urgent, throttled, refused))
    return SpaceReply(
        # The total is expensive to compute, so only the first page has it.
        usage=SpaceUsage() if query.first else _total_usage(partition),
        capacity=store.capacity,
        limit=store.limit,
        free=free,
        nearly_full=is_nearly_full(partition),
        reported_wall=store.reported_wall,
        orphan_scan_age_ms=now - store.last_orphan_scan,
        trash_due=trash_due,
        directories=directories,
        has_more=len(found) == MAX_PAGE_ITEMS,
    )
