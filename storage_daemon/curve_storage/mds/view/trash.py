"""Choose the deleted volumes that give way when space is needed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from curve_storage.mds.view.ledger import SpaceLedger

PROTECTED_FRACTION = 0.1
"""The part of a poolset's capacity that the tenants with volumes in the trash divide equally into their shares."""


def choose_to_purge(
    ledger: SpaceLedger,
    poolset: str,
    capacity: int,
    wanted: int,
    *,
    tenant: str = "",
    may_purge: Callable[[set[int]], bool] = lambda volumes: True,
) -> tuple[list[int], int]:
    """Return the volumes to purge for `wanted` bytes, and the bytes that this frees, which may be fewer.

    The trash of `tenant`, who needs the space, comes first. Then follows whatever exceeds the share of another tenant.
    Both are taken oldest first. `may_purge` can exclude a set of volumes that would have to be purged together.
    """
    accounts = ledger.reclaimable_accounts(poolset)
    share = capacity * PROTECTED_FRACTION / max(1, len({each.tenant for each in accounts.values()}))
    protected: Counter[str] = Counter()
    candidates = []
    for volume in sorted(accounts, key=lambda each: (accounts[each].deleted_ms, each), reverse=True):
        account = accounts[volume]
        if account.tenant != tenant and protected[account.tenant] + account.reclaimable <= share:
            protected[account.tenant] += account.reclaimable
        else:
            candidates.append((account.tenant != tenant, account.deleted_ms, volume))
    chosen: set[int] = set()
    counted: set[int] = set()
    freed = 0
    for _, _, volume in sorted(candidates):
        if freed >= wanted:
            break
        if may_purge(together := ledger.purged_with(volume)):
            chosen |= together
            freed += sum(accounts[each].reclaimable for each in {volume, *together} - counted if each in accounts)
            counted |= {volume, *together}
    return sorted(chosen), freed
