"""Store the account of each volume, with totals and indexes that are always up to date. `ledger` computes them.

An *account* says how much of its pool's space a volume is charged. A *deleted* volume is one in the trash, or one that
has been purged from it and whose data remains. A volume's *sources* are those whose snapshots it reads as a clone, and
its *tenant* is the namespace of its PVC, or else its owner.
"""

from dataclasses import dataclass
from typing import NamedTuple

from curve_storage.mds.view.charges import Need

ALL_TENANTS = ""


class Account(NamedTuple):
    """The pool space that is charged to one volume and its snapshots, in bytes per replica.

    `held`, `retained` and `reclaimable` are not added to `charged`. They describe parts of it, here in GiB:

        Volume                                                          charged  held  retained  reclaimable
        Exists with size 10, and has overwritten 3 since a snapshot     13       3     0         0
        The same, but only a clone in the trash needs that snapshot     13       3     0         3
        In the trash, stores 12, and has no snapshots or clones         12       0     0         12
        In the trash, stores 12, of which a snapshot in use needs 10    12       any   10        2
        The same, but a clone in use reads 6 of those 10                6        any   4         2
        The same, but purged                                            4        any   4         0

    `held` can thus overlap with `reclaimable`, but `retained` cannot. A deleted volume's charge does not depend on
    `held`. The 6 GiB that the clone reads count within the clone's size, and are not charged twice.

    Attributes:
        need: Why the volume's data is kept: something IN_USE needs it, only the TRASH does, or NONE as it is freed.
        snapshot_need: Why the data of its snapshots is kept.
        charged: What counts against the pool: the size plus `held`, or for a deleted volume as shown above.
        held: What it stores only for its snapshots.
        reclaimable: The part of `charged` that purging the trash would free.
        deleted_ms: When the volume or the last of the deleted clones that need its data was deleted.
        shared: What an existing volume reads from each of its sources.
        limit: The most that `held` should be: a percentage of the size, or 0 for a deleted volume. It is checked when
            a snapshot or clone is taken, as is that a tenant's total `retained` is within its total `limit`.
        retained: The part of a deleted volume's `charged` that snapshots and clones in use need. 0 for an estimate.
        excess: By how much an existing volume and its snapshots store more than its size, which may be negative.
            If an overcommitted pool runs out of space, the writes of the volumes with the largest excess wait first.
        is_estimate: It is deleted, and is charged for all its segments until it has been measured.
    """

    pool: str
    tenant: str
    need: Need
    snapshot_need: Need
    charged: int
    held: int
    reclaimable: int
    deleted_ms: int
    sources: frozenset[int]
    shared: dict[int, int]
    limit: int
    retained: int
    excess: int
    is_estimate: bool


@dataclass(slots=True)
class Totals:
    """The space that is charged to all volumes in a pool, or to those of one tenant in it.

    `accounts` is the number of volumes, and `estimates` the number of those whose charge is only an estimate. The other
    fields are sums of the fields of `Account`.
    """

    accounts: int = 0
    estimates: int = 0
    charged: int = 0
    held: int = 0
    reclaimable: int = 0
    limit: int = 0
    retained: int = 0


class Accounts:
    """The accounts of all volumes. Change them only with `add` and `remove`.

    Attributes:
        by_volume: The accounts by volume ID.
        readers: For each source, the bytes that each of its existing clones reads from it.
        reclaimable: The volumes for which purging the trash is known to free space.
        excess: The excess of each volume for which it is positive.
    """

    def __init__(self) -> None:
        self.by_volume: dict[int, Account] = {}
        self.readers: dict[int, dict[int, int]] = {}
        self.reclaimable: set[int] = set()
        self.excess: dict[int, int] = {}
        # By pool and tenant.
        self._totals: dict[tuple[str, str], Totals] = {}

    def totals(self, pool: str, tenant: str) -> Totals:
        return self._totals.get((pool, tenant), Totals())

    def add(self, volume: int, account: Account) -> None:
        """Add the account of a volume that has none."""
        self.by_volume[volume] = account
        if account.reclaimable and not account.is_estimate:
            self.reclaimable.add(volume)
        if account.excess > 0:
            self.excess[volume] = account.excess
        self._change_totals(account, sign=1)
        for source, size in account.shared.items():
            self.readers.setdefault(source, {})[volume] = size

    def remove(self, volume: int) -> None:
        account = self.by_volume.pop(volume)
        self.reclaimable.discard(volume)
        self.excess.pop(volume, None)
        self._change_totals(account, sign=-1)
        for source in account.shared:
            del self.readers[source][volume]
            if not self.readers[source]:
                del self.readers[source]

    def _change_totals(self, account: Account, *, sign: int) -> None:
        """Add an account to the totals of its pool and of its tenant (`sign` is 1), or subtract it (-1)."""
        for key in ((account.pool, ALL_TENANTS), (account.pool, account.tenant)):
            totals = self._totals[key] = self._totals.get(key) or Totals()
            totals.accounts += sign
            totals.estimates += sign * account.is_estimate
            totals.charged += sign * account.charged
            totals.held += sign * account.held
            totals.reclaimable += sign * account.reclaimable
            totals.limit += sign * account.limit
            totals.retained += sign * account.retained
            if not totals.accounts:
                del self._totals[key]
