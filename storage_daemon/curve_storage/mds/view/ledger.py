"""Keep an account of the pool space that each volume is charged, and totals by pool and tenant.

`charges` has the rules for one volume, and `measurements` their input. The ledger connects the volumes: what a volume
is charged depends on whether its clones still need its snapshots. An account is computed again only when the volume's
records or usage, or the account of one of its clones, have changed. docs/concepts/space.md has the user's view.

A deleted volume stays in the *trash* until it is *purged*, and even then its data remains for as long as snapshots or
clones need it. In the records, `parent == TRASH_ID` holds for both, and a purged one also has the status DELETING.

The *sources* of a volume are those whose snapshots it reads as a clone. The clone that reads most from a deleted source
*inherits* those bytes: they count within the clone's size, so the source is not charged for them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.state.records import DELETING, TRASH_ID, EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.charges import Need, charge_deleted, charge_existing
from curve_storage.mds.view.measurements import Measurements
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import claim_of
from curve_storage.wire.snapshots import VolumeUsage


class Account(NamedTuple):
    """The pool space that is charged to one volume and its snapshots, in bytes per replica.

    Attributes:
        need: Why the volume's data is kept.
        snapshot_need: Why the data of its snapshots is kept.
        held: What it stores only for its snapshots.
        reclaimable: The part of `charged` that purging the trash would free.
        deleted_ms: When the volume or the last of the deleted clones that need its data was deleted.
        shared: What an existing volume reads from each of its sources.
        limit: The most that `held` should be for an existing volume.
        retained: The part of a deleted volume's `charged` that snapshots and clones in use need. 0 for an estimate.
        excess: By how much an existing volume and its snapshots store more than its size, which may be negative.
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


def tenant_of(owner: str, labels: dict[str, str]) -> str:
    """Return the tenant of a volume, which is the namespace of its PVC, or else its owner."""
    namespace = claim_of(labels)[0]
    return f"namespace {namespace}" if namespace else f"owner {owner}"


class SpaceLedger:
    """Tracks how much pool space is charged to each volume (its account), with totals by pool and tenant."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        # The tables add to this same set whenever a volume's records change.
        self._changed = tables.changed_volumes = set(tables.entries)
        self._accounts: dict[int, Account] = {}
        # By pool and tenant. The tenant "" stands for all.
        self._totals: dict[tuple[str, str], Totals] = {}
        self._measurements = Measurements(tables)
        # For each volume, the bytes that each of its clones reads from it.
        self._readers: dict[int, dict[int, int]] = {}
        # Indexes of the accounts that are known to have reclaimable bytes, and of those with a positive excess.
        self._reclaimable: set[int] = set()
        self._excess: dict[int, int] = {}
        # The volumes that count as purged although their records do not say so yet, with the number of reasons.
        self._early_purges: Counter[int] = Counter()

    # ---- Input

    def record(self, entry: EntryRecord, usage: VolumeUsage) -> None:
        """Store the usage of a volume. `entry` is its record from before the measurement began."""
        if self._measurements.record(entry, usage):
            self._changed.add(entry.id)

    def begin_early_purge(self, volumes: Iterable[int]) -> None:
        """Treat volumes in the trash as purged, until their records say so or `cancel_early_purge` is called.

        This is for volumes whose space a request needs. No other request can then claim that space or recover them.
        """
        for volume in volumes:
            self._early_purges[volume] += 1
            self._changed.add(volume)

    def cancel_early_purge(self, volumes: list[int]) -> None:
        """Count these volumes in the trash as occupying space again, which undoes one call of `begin_early_purge`."""
        self._early_purges -= Counter(volumes)
        self._changed.update(volumes)

    # ---- Queries

    def is_purged(self, entry: EntryRecord) -> bool:
        """Return whether a volume has been purged, or has been chosen for purging."""
        return entry.status == DELETING or (entry.parent == TRASH_ID and entry.id in self._early_purges)

    def usage(self, volume: int) -> VolumeUsage | None:
        """Return the last measurement of a volume, or None if there has been none in this leadership term."""
        return self._measurements.last(volume)

    def account(self, volume: int) -> Account | None:
        """Return the space that is charged to a volume, or None if there is no such volume."""
        self.refresh()
        return self._accounts.get(volume)

    def totals(self, pool: str, tenant: str = "") -> Totals:
        """Return the total space that is charged to the volumes of a pool, or to those of one tenant in it."""
        self.refresh()
        return self._totals.get((pool, tenant), Totals())

    def reclaimable_accounts(self, pool: str) -> dict[int, Account]:
        """Return the space accounts of a pool's volumes for which purging the trash is known to free space, by ID."""
        self.refresh()
        return {each: self._accounts[each] for each in self._reclaimable if self._accounts[each].pool == pool}

    def excess_over_size(self, pool: str) -> dict[int, int]:
        """Return by how many bytes each undeleted volume of a pool, with its snapshots, exceeds its size, by volume ID.

        The MDS chooses from these the volumes that get no more space when an overcommitted pool is nearly full.

        A clone that has taken the place of its tenant's deleted volume also answers for that one. For example, a clone
        of 10 GiB overwrites 3 GiB of what it shared with its deleted source:

            The clone's own excess (it stores 3 GiB)  -7 GiB
            What it still inherits                     7 GiB
            What the source now retains                3 GiB
            The excess of both together                3 GiB
        """
        self.refresh()
        accounts = self._accounts
        found = dict(self._excess)
        for volume, readers in self._readers.items():
            source = accounts.get(volume)
            if source is None or not source.retained:
                continue
            inherited, heir = max((size, clone) for clone, size in readers.items())
            is_same_tenant = accounts[heir].tenant == source.tenant
            if is_same_tenant and not self._measurements.is_awaited(self._tables.entries[heir]):
                found[heir] = found.get(heir, accounts[heir].excess) + inherited + source.retained
        return {each: excess for each, excess in found.items() if excess > 0 and accounts[each].pool == pool}

    def purged_with(self, volume: int) -> set[int]:
        """Return the deleted volumes to purge in order to reclaim a volume's space: itself and its clones."""
        self.refresh()
        found = set()
        waiting = [volume]
        while waiting:
            entry = self._tables.entries[waiting.pop()]
            if entry.parent == TRASH_ID:
                found.add(entry.id)
            if self._accounts[entry.id].snapshot_need is Need.TRASH:
                waiting += {clone.id for clone in self._clones_of(entry.id)} - found
        return found

    def tenants_of(self, volumes: Iterable[int]) -> set[str]:
        """Return the tenants that own these volumes."""
        self.refresh()
        return {self._accounts[each].tenant for each in volumes}

    def retained_by_sources(self, volume: int) -> int:
        """Return the bytes that a clone's deleted sources, and theirs, retain only for the sake of clones."""
        self.refresh()
        found: set[int] = set()
        waiting = [volume]
        while waiting:
            account = self._accounts.get(waiting.pop())
            for source in account.sources - found if account else ():
                if self._is_deleted(source) and not self._has_visible_snapshots(source):
                    found.add(source)
                    waiting.append(source)
        return sum(self._accounts[each].retained for each in found)

    def inheritance(self, source: int, size: int) -> int:
        """Return the bytes now charged to deleted volumes that would be charged to a new clone of `source` instead.

        `size` is the size of the snapshot that is cloned.
        """
        self.refresh()
        return self._inheritance(self._measurements.estimate_shared([source], size))

    def inheritance_on_recovery(self, entry: EntryRecord) -> int:
        """Return the bytes charged to a clone's deleted sources that it takes over when recovered from the trash."""
        self.refresh()
        return self._inheritance(self._measurements.shared(entry))

    def _inheritance(self, shared: dict[int, int]) -> int:
        """Return the bytes that a new reader would inherit, given what it reads from each volume.

        Only the largest reader of a deleted volume inherits, so a new one adds only what it reads beyond the present
        one.
        """
        return sum(
            max(0, size - self._inherited(volume)) for volume, size in shared.items() if self._is_deleted(volume)
        )

    # ---- Accounting

    async def load(self) -> None:
        """Compute the space that is charged to every volume for the first time, pausing so that other tasks can run."""
        async for volume in cooperatively(sorted(self._changed, reverse=True)):
            self._changed.discard(volume)
            self._update(volume)

    def refresh(self) -> None:
        """Recompute the space that is charged to the volumes that have changed. All queries do this first."""
        while self._changed:
            # Clones have higher IDs than their sources, whose accounts depend on theirs.
            volumes = sorted(self._changed, reverse=True)
            self._changed.clear()
            for volume in volumes:
                self._changed.discard(volume)
                self._update(volume)

    def _update(self, volume: int) -> None:
        """Recompute a volume's account, and replace the old one in all totals and indexes."""
        entry = self._tables.entries.get(volume)
        old = self._accounts.get(volume)
        if entry is None or entry.parent != TRASH_ID or entry.status == DELETING:
            self._early_purges.pop(volume, None)
        if entry is None:
            self._measurements.forget(volume)
        new = None if entry is None or entry.directory else self._compute(entry)
        if new == old:
            return
        if old is not None:
            self._remove_account(volume, old)
        if new is not None:
            self._add_account(volume, new)

    def _add_account(self, volume: int, account: Account) -> None:
        self._accounts[volume] = account
        if account.reclaimable and not account.is_estimate:
            self._reclaimable.add(volume)
        if account.excess > 0:
            self._excess[volume] = account.excess
        self._book(account, sign=1)
        for source, size in account.shared.items():
            self._readers.setdefault(source, {})[volume] = size

    def _remove_account(self, volume: int, account: Account) -> None:
        del self._accounts[volume]
        self._reclaimable.discard(volume)
        self._excess.pop(volume, None)
        self._book(account, sign=-1)
        for source in account.shared:
            del self._readers[source][volume]
            if not self._readers[source]:
                del self._readers[source]

    def _book(self, account: Account, sign: int) -> None:
        """Add an account to the totals (`sign` is 1) or subtract it (-1), and mark its sources for an update."""
        for key in ((account.pool, ""), (account.pool, account.tenant)):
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
        self._changed.update(account.sources, account.shared)

    def _compute(self, entry: EntryRecord) -> Account:
        """Return a volume's account. Those of its clones must be up to date."""
        usage = self._measurements.usage_or_estimate(entry)
        snapshot_need = self._snapshot_need(entry)
        is_deleted = entry.parent == TRASH_ID
        if is_deleted:
            inherited = self._inherited(entry.id)
            charge = charge_deleted(usage, snapshot_need, is_purged=self.is_purged(entry), inherited=inherited)
        else:
            charge = charge_existing(entry.size, usage, snapshot_need, has_clones=any(self._clones_of(entry.id)))
        deleted_ms = entry.deleted_ms
        if snapshot_need is Need.TRASH:
            # The data can be purged only together with the clones, so it is as recent as the last deletion among them.
            deleted_ms = max(deleted_ms, *(self._accounts[each.id].deleted_ms for each in self._clones_of(entry.id)))
        is_estimate = is_deleted and charge.charged > 0 and self._measurements.is_awaited(entry)
        return Account(
            pool=entry.pool,
            tenant=tenant_of(entry.owner, entry.labels),
            need=charge.need,
            snapshot_need=snapshot_need,
            charged=charge.charged,
            held=usage.held,
            reclaimable=charge.reclaimable,
            deleted_ms=deleted_ms,
            sources=frozenset(source for source, _sn in entry.sources) - {entry.id},
            shared={} if is_deleted else self._measurements.shared(entry),
            limit=0 if is_deleted else snapshot_space.limit_of(entry.size, entry.labels),
            retained=0 if is_estimate else charge.retained,
            excess=charge.excess,
            is_estimate=is_estimate,
        )

    def _snapshot_need(self, entry: EntryRecord) -> Need:
        """Return the strongest need for a volume's snapshots, by users, by the volume itself or by its clones."""
        if self._has_visible_snapshots(entry.id):
            return Need.IN_USE
        # A volume that was rolled back reads from its own snapshot.
        if entry.parent != TRASH_ID and any(source == entry.id for source, _ in entry.sources):
            return Need.IN_USE
        found = Need.NONE
        for clone in self._clones_of(entry.id):
            account = self._accounts.get(clone.id)
            # A clone without an account is new, and is presumed to be in use.
            if account is None or account.need is Need.IN_USE:
                return Need.IN_USE
            if account.need is Need.TRASH:
                found = Need.TRASH
        return found

    def _is_deleted(self, volume: int) -> bool:
        entry = self._tables.entries.get(volume)
        return entry is not None and entry.parent == TRASH_ID

    def _has_visible_snapshots(self, volume: int) -> bool:
        """Return whether a volume has snapshots that users see. A `hidden` one exists only for its readers."""
        return any(not each.hidden for each in self._tables.snapshots.get(volume, {}).values())

    def _clones_of(self, volume: int) -> Iterator[EntryRecord]:
        for sn in self._tables.snapshots.get(volume, ()):
            yield from (each for each in self._tables.dependants.get((volume, sn), {}).values() if each.id != volume)

    def _inherited(self, volume: int) -> int:
        """Return the bytes of a deleted volume that count within the size of the clone that has taken its place."""
        return max(self._readers.get(volume, {}).values(), default=0)
