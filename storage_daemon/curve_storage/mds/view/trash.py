"""Choose the deleted volumes to purge from the trash when space is needed.

Each *tenant* (the namespace of a volume's PVC, or else its owner) is guaranteed a *share* of the trash, which the
requests of other tenants cannot purge. To *purge* a volume is to delete it permanently.

The `ledger` has an *account* for each volume. `charged` is the pool's space that counts as taken by it, which for a
deleted volume is only what it stores. `reclaimable` is the part of that which purging the trash would free.

A volume *awaits acceptance* after a rescue of its copysets, until an administrator accepts the possible loss of writes.
It is not purged automatically during that time. A *segment* is 1 GiB of a volume for which chunks have been allocated,
whether or not they store any data.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.charges import Need
from curve_storage.mds.view.ledger import SpaceLedger
from curve_storage.model.snapshot_space import trash_share
from curve_storage.units import TiB

MIN_FREE_FRACTION = 0.02
"""The free fraction of a disk below which deleted volumes are purged early, except for each tenant's share."""
_MIN_SEGMENTS_BYTES = TiB
"""The lowest limit on the total size of the segments in the trash of a pool."""


class Purge(NamedTuple):
    """The IDs of the volumes to purge, and the bytes that this frees."""

    volumes: list[int]
    freed: int


class _Reclaimable(NamedTuple):
    """Data of one volume that only the trash needs.

    The volume that stores it need not be among those to purge. For example, B is a clone of A, and is in the trash:

        A is          The data                              `to_purge`
        in the trash  all that A stores                     A and B
        in use        a deleted snapshot of A that B reads  B

    Attributes:
        to_purge: The deleted volumes that must all be purged to free it.
        tenants: The tenants that own those volumes.
    """

    stored_by: int
    size: int
    deleted_ms: int
    to_purge: set[int]
    tenants: set[str]


def choose_to_purge(
    ledger: SpaceLedger,
    pool: str,
    capacity: int,
    wanted: int,
    *,
    tenant: str = "",
    may_purge: Callable[[set[int]], bool] = lambda volumes: True,
) -> Purge:
    """Choose volumes in the trash to purge to free `wanted` bytes, or as many as possible.

    The trash of `tenant`, who needs the space, comes first. Then follows the trash that other tenants have beyond their
    guaranteed share. Both are taken oldest first. `may_purge` can exclude a set of volumes that would have to be purged
    together.
    """
    items = _list_reclaimable(ledger, pool)
    share = trash_share(capacity, len({each for item in items for each in item.tenants}))
    oldest_first = _unprotected(items, share, tenant)[::-1]
    # An item is the requester's own only if purging it deletes no volume of another tenant.
    own = [item for item in oldest_first if item.tenants <= {tenant}]
    foreign = [item for item in oldest_first if not item.tenants <= {tenant}]

    unfreed = {item.stored_by: item.size for item in items}
    chosen: set[int] = set()
    freed = 0
    for item in own + foreign:
        if freed >= wanted:
            break
        if may_purge(item.to_purge):
            chosen |= item.to_purge
            # The purged volumes free their own data too, unless an earlier item has already counted it.
            freed += sum(unfreed.pop(volume, 0) for volume in {item.stored_by, *item.to_purge})
    return Purge(sorted(chosen), freed)


def _list_reclaimable(ledger: SpaceLedger, pool: str) -> list[_Reclaimable]:
    """Return the data in a pool that only the trash needs and that may be purged, the most recently deleted first."""
    items = []
    for volume, account in ledger.reclaimable_accounts(pool).items():
        to_purge = ledger.purged_with(volume)
        if ledger.awaits_acceptance(to_purge):
            continue
        tenants = ledger.tenants_of(to_purge)
        items.append(_Reclaimable(volume, account.reclaimable, account.deleted_ms, to_purge, tenants))
    return sorted(items, key=lambda item: (item.deleted_ms, item.stored_by), reverse=True)


def _unprotected(newest_first: list[_Reclaimable], share: int, requester: str) -> list[_Reclaimable]:
    """Return the items that are left after each tenant but `requester` has filled its share with its newest ones.

    With a share of 10 GiB and items of 6, 5 and 4 GiB, the first and the last are protected.
    """
    used_share: Counter[str] = Counter()
    unprotected = []
    for item in newest_first:
        with_room = [each for each in item.tenants - {requester} if used_share[each] + item.size <= share]
        if with_room:
            # The data is stored only once, so it counts against only one share, even if several tenants would lose it.
            used_share[min(with_room)] += item.size
        else:
            unprotected.append(item)
    return unprotected


class _TrashedVolume(NamedTuple):
    """A volume in the trash. The emptiest sorts first, and among equals the one that was deleted first.

    `fullness` is the bytes that it is charged, divided by the size of its segments.
    """

    fullness: float
    deleted_ms: int
    id: int


def choose_to_limit_segments(ledger: SpaceLedger, tables: Tables, pool: str, provisionable: int) -> list[int]:
    """Return the volumes to purge so that the trash has at most twice as many segments as a full pool.

    A deleted clone is charged almost nothing, but its chunks take memory on the MDS and on the chunkservers. The
    tenant with the most segments in the trash loses its emptiest volumes.

    `provisionable` is the total size of the volumes in a full pool. Segments are counted by their size in bytes.
    """
    sizes: Counter[str] = Counter()
    volumes: dict[str, list[_TrashedVolume]] = {}
    for entry in tables.trashed():
        if entry.pool != pool or ledger.is_purged(entry) or ledger.awaits_acceptance([entry.id]):
            continue
        size = tables.allocated(entry.id)
        account = ledger.account(entry.id) if size else None
        # Purging removes no segments that a live clone or snapshot needs. An estimate means that the volume has not
        # been measured yet, so it is unknown how empty it is.
        if account is not None and account.need is Need.TRASH and not account.is_estimate:
            sizes[account.tenant] += size
            trashed = _TrashedVolume(account.charged / size, entry.deleted_ms, entry.id)
            volumes.setdefault(account.tenant, []).append(trashed)
    excess = sizes.total() - max(_MIN_SEGMENTS_BYTES, 2 * provisionable)
    if excess <= 0:
        return []
    # `pop` then takes each tenant's emptiest volume.
    for each in volumes.values():
        each.sort(reverse=True)
    chosen = []
    while excess > 0:
        tenant = max(sizes, key=sizes.__getitem__)
        volume = volumes[tenant].pop().id
        chosen.append(volume)
        sizes[tenant] -= tables.allocated(volume)
        excess -= tables.allocated(volume)
    return chosen
