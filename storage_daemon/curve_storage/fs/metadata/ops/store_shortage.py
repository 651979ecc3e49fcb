"""Decide what happens when the object store is short of space: whether a writer should wait, and whose trash must go.

The maintenance worker first frees the *reclaimable* data, which is overwritten or deleted and of no use to anyone. If
that is not enough, it purges trash early. Each *tenant*, usually a namespace, has a protected *share* of trash:

    Shortage                                     Trash that may be purged
    The store has less room than its reserve.    Any tenant's trash beyond its share.
    The store has refused a tenant's object.     The same. If nothing else can be freed, also that tenant's share.

A share never gives way to the reserve, because another tenant could then use up that space.

This module answers two questions. A mount whose object was refused asks `request_space` whether to wait. If only its
own tenant's share can help, that *exposes* the share for a few seconds, by listing the tenant in `refused_tenants`. The
worker then asks `trash_to_purge`.

The store's *room* is its free space plus the bytes by which it can still grow. The *reserve* is the room that the
worker aims for: 15% of the store's maximum size, but at most 4 GiB. Times are milliseconds on the partition's clock.
"""

from typing import Final

from curve_storage.fs.metadata.ops import (
    other_partitions,
    reclaimable,
    store_space,
    tenant_trash,
    trash_shares,
)
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    OBJECT_SIZE,
)
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.requests.space import (
    RequestSpace,
    RequestSpaceReply,
)
from curve_storage.units import MiB

_BYTES_TO_FREE_AFTER_REFUSAL: Final = 32 * MiB
_REUSE_ANSWER_MS: Final = 1000
"""The time for which `_can_free_space` reuses its answer."""
_MAX_REFUSED_TENANTS: Final = 64
_UNKNOWN_TENANT: Final = ""
"""The name of no real tenant. It has no trash, so recording a refusal for it exposes nobody's share."""


# ---- Whether a writer should wait


def request_space(partition: Partition, session: int, request: RequestSpace) -> RequestSpaceReply:
    """Record that the store has refused a mount's object, and reply whether waiting for free space is worthwhile.

    It is if the store can grow, or if a worker has reported recently and has something to free.
    """
    store = store_space.load(partition)
    store_space.record_refusal(partition)
    # The other partitions learn of the refusal only from a nonempty `refused_tenants`. The real tenant is not listed
    # yet, because that would expose its share.
    _record_refused_tenant(partition, _UNKNOWN_TENANT)
    if store.can_grow:
        return RequestSpaceReply(expected=True)
    has_worker = store.reported_at is not None and partition.state.clock - store.reported_at <= SESSION_TTL * 1000
    # `pending` is the deleted data that garbage collection will free.
    has_garbage = partition.space().pending != 0 or reclaimable.is_removing_quota_dir(partition)
    can_free = has_garbage or _can_free_space(partition, _tenant_of_file(partition, session, request.ino))
    return RequestSpaceReply(expected=has_worker and can_free)


def _tenant_of_file(partition: Partition, session: int, ino: int) -> str:
    """Return the tenant whose file a session is writing, or _UNKNOWN_TENANT."""
    if (inode := partition.peek(ino)) is not None:
        quota_dirs = {inode.quota_dir}
    else:
        # The creation of the file is still in the journal of one of the mount's leases, or is part of a restore.
        quota_dirs = {each.quota_dir for each in partition.state.leases.values() if each.session == session}
    if len(quota_dirs) != 1:
        return _UNKNOWN_TENANT
    (quota_dir,) = quota_dirs
    return tenant_trash.tenant_of(quota_dir, partition.get_quota_dir(quota_dir))


def _can_free_space(partition: Partition, tenant: str) -> bool:
    """Return whether the worker can free space for a tenant's refused object, if necessary from the tenant's share."""
    if (answer := _recent_answer(partition, tenant)) is not None:
        return answer
    # *Recoverable* is all that can be freed without touching a share.
    if reclaimable.recoverable_bytes(partition) > 0:
        can_free = True
    else:
        can_free = bool(reclaimable.purgeable_trash(partition, unprotected=[tenant]))
        # Even a tenant without trash is recorded, which lets `_recent_answer` repeat the "no" to it.
        _expose_share_if_full(partition, tenant)
    store_space.update(partition, can_free=can_free, can_free_until=partition.state.clock + _REUSE_ANSWER_MS)
    return can_free


def _recent_answer(partition: Partition, tenant: str) -> bool | None:
    """Return the last answer of `_can_free_space`, which all tenants share, or None if this one needs a new answer.

    Every refused upload asks, and a new answer reads every quota directory.
    """
    store = store_space.load(partition)
    if partition.state.clock >= store.can_free_until:
        return None
    if store.can_free:
        return True
    # The "no" may have been for another tenant. This one's share may still help, unless it is exposed already.
    return False if tenant in refused_tenants(partition) else None


def _expose_share_if_full(partition: Partition, tenant: str) -> None:
    """Allow a tenant's protected share to be purged, as the last resort."""
    # The worker may have freed space since the refusal, so expose the share only if the store still seems full. If that
    # estimate is wrong, the store's next report corrects it.
    free = store_space.free_bytes(partition)
    if free is None or free < OBJECT_SIZE:
        _record_refused_tenant(partition, tenant)


def _record_refused_tenant(partition: Partition, tenant: str) -> None:
    """Add a tenant to `refused_tenants` for a short time, and drop the expired records."""
    earlier = store_space.load(partition).refused_until
    refused_until = {each: earlier[each] for each in refused_tenants(partition)[:_MAX_REFUSED_TENANTS]}
    refused_until[tenant] = partition.state.clock + store_space.REFUSAL_MS
    store_space.update(partition, refused_until=refused_until)


def refused_tenants(partition: Partition) -> list[str]:
    """Return the tenants whose shares may be purged, because the store has refused their objects of this partition."""
    refused_until = store_space.load(partition).refused_until
    return [tenant for tenant, until in refused_until.items() if partition.state.clock < until]


# ---- Whose trash to purge


def trash_to_purge(partition: Partition) -> trash_shares.Excess | None:
    """Return which tenant's trash to purge next because the object store is short of space, and how many bytes.

    Returns None if there is no shortage, or no trash that may be purged.
    """
    needed = _shortfall(partition, missing_room=_missing_reserve(partition))
    if not needed:
        return None
    beyond_shares = reclaimable.purgeable_trash(partition)
    return _take_from_largest(beyond_shares, needed) if beyond_shares else _exposed_share_to_purge(partition)


def _exposed_share_to_purge(partition: Partition) -> trash_shares.Excess | None:
    """Return the part of a refused tenant's share that must go for the store to accept objects again, if any."""
    # Shares do not give way to the reserve, so no room counts as missing.
    needed = _shortfall(partition, missing_room=0)
    if not needed:
        return None
    others = other_partitions.load(partition).values()
    refused = {*refused_tenants(partition), *(tenant for each in others for tenant in each.refused_tenants)}
    exposed = reclaimable.purgeable_trash(partition, unprotected=refused)
    return _take_from_largest(exposed, needed) if exposed else None


def _take_from_largest(purgeable: list[trash_shares.Excess], needed: int) -> trash_shares.Excess:
    """Return up to `needed` bytes of the first tenant in `purgeable`, which is sorted largest first."""
    largest = purgeable[0]
    return largest._replace(bytes=min(needed, largest.bytes))


def _missing_reserve(partition: Partition) -> int:
    """Return the bytes by which the store's room is below the reserve, or 0 if it is not or the room is unknown."""
    room = store_space.room(partition)
    return 0 if room is None else max(0, store_space.load(partition).reserve - room)


def _shortfall(partition: Partition, *, missing_room: int) -> int:
    """Return the bytes of trash to purge so that the store gains `missing_room`, and accepts objects again.

    For example, if 3 GiB are missing and 1 GiB is reclaimable, the result is 2 GiB. A refusal calls for 32 MiB even if
    no room seems to be missing. If 10 MiB have been freed since then, and 2 MiB await deletion, the result is 20 MiB.
    """
    # The contents of a deleted quota directory count as live until they are removed. The shortfall would be
    # overestimated, and trash would be purged needlessly.
    if reclaimable.is_removing_quota_dir(partition):
        return 0
    store = store_space.load(partition)
    usage = partition.space()
    if store_space.has_just_refused(partition) and not store.can_grow:
        # `usage_when_full` is what `usage.total` was at the refusal.
        freed_since_refusal = max(0, store.usage_when_full - usage.total)
        needed = max(missing_room, _BYTES_TO_FREE_AFTER_REFUSAL - freed_since_refusal)
        # Freeing overwritten data takes free space itself, so a full store can reclaim only deleted data.
        reclaimable_here = usage.pending
    else:
        needed = missing_room
        reclaimable_here = reclaimable.reclaimable_bytes(usage)
    return max(0, needed - reclaimable_here - reclaimable.reclaimable_elsewhere(partition))
