"""Choose the deleted volumes to purge when space is needed.

Each tenant is guaranteed a *share* of the trash, which the requests of other tenants cannot purge. The amounts come
from the `ledger`.

A *tenant* is the namespace of a volume's PVC, or else its owner.

A volume's *reclaimable* bytes are those that only the trash needs. Its *group* is the deleted volumes that must all be
purged to free them, and these may belong to different tenants. For example, B is a clone of A, and is in the trash:

    A is            Reclaimable bytes of A                   Freed by purging
    in the trash    all that it stores                       A and B
    already purged  what it still stores because B reads it  B
    not deleted     its deleted snapshot, which B reads      B
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.ledger import Need, SpaceLedger
from curve_storage.model.snapshot_space import trash_share
from curve_storage.units import TiB

MIN_FREE_FRACTION = 0.02
"""The free fraction of a disk below which deleted volumes are purged early, except for each tenant's share."""
_MIN_SEGMENTS_BYTES = TiB
"""The lowest limit on the total size of the segments in the trash of a pool."""


def choose_to_purge(
    ledger: SpaceLedger,
    pool: str,
    capacity: int,
    wanted: int,
    *,
    tenant: str = "",
    may_purge: Callable[[set[int]], bool] = lambda volumes: True,
) -> tuple[list[int], int]:
    """Choose volumes in the trash to purge to free `wanted` bytes, and return them with the bytes actually freed.

    That may be less than wanted. The trash of `tenant`, who needs the space, comes first. Then follows the trash that
    other tenants have beyond their guaranteed share. Both are taken oldest first. `may_purge` can exclude a set of
    volumes that would have to be purged together.
    """
    accounts = ledger.reclaimable_accounts(pool)
    groups = {volume: ledger.purged_with(volume) for volume in accounts}
    # Data counts towards the share of a tenant that would lose a volume with it, which may be the owner of a clone.
    losers = {volume: ledger.tenants_of(together) for volume, together in groups.items()}
    share = trash_share(capacity, len(set().union(*losers.values())))
    # Each tenant's newest volumes are protected until they fill its share. The rest are candidates, which sort with
    # those that only `tenant` would lose first, and then by age.
    protected: Counter[str] = Counter()
    candidates = []
    for volume in sorted(accounts, key=lambda each: (accounts[each].deleted_ms, each), reverse=True):
        account = accounts[volume]
        others = sorted(losers[volume] - {tenant})
        # The tenant that needs the space gets no protection. The data is protected if it fits into the share of any
        # other tenant that would lose it. It is stored only once, so it counts against only one share.
        if with_room := [each for each in others if protected[each] + account.reclaimable <= share]:
            protected[with_room[0]] += account.reclaimable
        else:
            candidates.append((bool(others), account.deleted_ms, volume))
    # `chosen` are the volumes to purge. `counted` are those whose bytes are in `freed`, so that overlapping groups
    # count them once. The two differ by volumes such as an A that is not deleted: it frees bytes, but is not purged.
    chosen: set[int] = set()
    counted: set[int] = set()
    freed = 0
    for _, _, volume in sorted(candidates):
        if freed >= wanted:
            break
        if may_purge(together := groups[volume]):
            chosen |= together
            freed += sum(accounts[each].reclaimable for each in {volume, *together} - counted if each in accounts)
            counted |= {volume, *together}
    return sorted(chosen), freed


class _TrashedVolume(NamedTuple):
    """A volume in the trash. The emptiest sorts first, and among equals the one that was deleted first."""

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
        if entry.pool != pool or ledger.is_purged(entry):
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
