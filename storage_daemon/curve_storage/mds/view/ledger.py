"""Charge the space of each pool to its volumes, as docs/concepts/space.md describes.

The ledger keeps an account for each volume, and totals for each pool. An account is computed again only when the
records or the measured usage of its volume, or the account of one of its clones, have changed.

A deleted volume stays in the *trash* until it is *purged*, and even then its data remains for as long as snapshots or
clones need it. In the records, `parent == TRASH_ID` holds for both, and a purged one also has the status DELETING. An
*early purge* frees the trash ahead of time because its space is needed. The chosen volumes count as purged at once, so
that no other request can claim the same space or recover them.

`entry.sources` are the (volume, snapshot number) pairs whose data a volume reads, as a clone or after a rollback. A
*hidden* snapshot exists only for such readers. A *tenant* is the namespace of a volume's PVC, or else its owner.

The copysets measure each volume (`VolumeUsage`):

    stored     all that it has on the disks
    allocated  what its present contents would take without snapshots
    held       stored - allocated: what it stores only for its snapshots
    unshared   the part of `stored` that no snapshot or clone includes
    shared     what it reads from other volumes

What it is *charged* depends on its state and on who needs its snapshots. *Reclaimable* is what purging would free.

    State         Snapshots needed by   Charged          Reclaimable
    not deleted   something in use      size + held      0
    not deleted   only the trash        size + held      held
    in the trash  something in use      kept + unshared  unshared
    in the trash  the trash or nothing  stored           stored
    purged        something in use      kept             0
    purged        only the trash        stored           stored
    purged        nothing               0                0

*Kept* is stored - unshared - inherited. The *inherited* bytes are those that the deleted volume's largest reader reads.
They count within that clone's size, and are not charged twice. For example, a deleted volume stores 10 GiB for its
snapshots, and its clones read 6 GiB and 4 GiB of that. Then 6 GiB are inherited, and 4 GiB are kept.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.state.records import DELETING, TRASH_ID, EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import claim_of
from curve_storage.wire.snapshots import VolumeUsage


class Need(Enum):
    """Whether a volume's data is needed by a volume or snapshot in use, only by the trash, or by nothing."""

    IN_USE = "a volume or a snapshot needs it"
    TRASH = "only volumes in the trash need it"
    NONE = "it is being freed"


class Account(NamedTuple):
    """The pool space that is charged to one volume and its snapshots, in bytes per replica.

    Attributes:
        need: Why the volume's data is kept.
        snapshot_need: Why the data of its snapshots is kept.
        held: The measured `VolumeUsage.held`.
        reclaimable: By how much `charged` falls when the volumes that `SpaceLedger.purged_with` returns are purged.
        deleted_ms: When the volume or the last of the deleted clones that need its data was deleted.
        sources: The volumes whose snapshots it depends on.
        shared: What a volume that is not deleted reads from other volumes, by their IDs.
        limit: How much the snapshots of a volume that is not deleted may hold.
        kept: What a deleted volume stores for snapshots and clones in use, less the inherited bytes. 0 for an estimate.
        excess: By how much a volume that is not deleted and its snapshots store more than its size, not counting what
            only the trash needs. It is negative if they store less.
        is_estimate: It is deleted and charged for all its segments, because its measurement is outstanding.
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
    kept: int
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
    kept: int = 0


def tenant_of(owner: str, labels: dict[str, str]) -> str:
    """Return the tenant of a volume, which is the namespace of its PVC, or else its owner."""
    namespace = claim_of(labels)[0]
    return f"namespace {namespace}" if namespace else f"owner {owner}"


class _Measurement(NamedTuple):
    """The usage of a volume, and the `deleted_ms` that the volume had when the measurement began."""

    usage: VolumeUsage
    deleted_ms: int


class SpaceLedger:
    """Tracks how much pool space is charged to each volume (its account), with totals by pool and tenant."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        # The tables add to this same set whenever a volume's records change.
        self._changed = tables.changed_volumes = set(tables.entries)
        self._accounts: dict[int, Account] = {}
        # By pool and tenant. The tenant "" stands for all.
        self._totals: dict[tuple[str, str], Totals] = {}
        self._measured: dict[int, _Measurement] = {}
        # For each volume, the bytes that each of its clones reads from it.
        self._readers: dict[int, dict[int, int]] = {}
        self._reclaimable: set[int] = set()
        self._excess: dict[int, int] = {}
        # The volumes that count as purged although their records do not say so yet, with the number of reasons.
        self._early_purges: Counter[int] = Counter()

    # ---- Input

    def record(self, entry: EntryRecord, usage: VolumeUsage) -> None:
        """Store the usage of a volume. `entry` is its record from before the measurement began."""
        # A clone that is not complete does not show yet what it shares.
        if entry.pending_clone is None and self._measured.get(entry.id) != (usage, entry.deleted_ms):
            self._measured[entry.id] = _Measurement(usage, entry.deleted_ms)
            self._changed.add(entry.id)

    def begin_early_purge(self, volumes: Iterable[int]) -> None:
        """Treat volumes in the trash as purged, until their records say so or `cancel_early_purge` is called."""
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
        measured = self._measured.get(volume)
        return measured.usage if measured else None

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

        A clone's writes can also increase the charge of its deleted source. For example, a clone of 10 GiB has
        inherited all 10 GiB of its source, and then overwrites 3 GiB. It now stores 3 GiB and inherits 7 GiB, and the
        source keeps 3 GiB. Together they store 13 GiB, so the clone's excess is 3 GiB. A source is added in this way
        only to its largest reader, and only if both have the same tenant.
        """
        self.refresh()
        accounts = self._accounts
        found = dict(self._excess)
        for volume, readers in self._readers.items():
            # Without `kept`, the source is not deleted, not measured yet, or costs nothing beyond the clone's size.
            if (source := accounts.get(volume)) is not None and source.kept:
                inherited, clone = max((size, each) for each, size in readers.items())
                if accounts[clone].tenant == source.tenant and not self._awaits_measurement(
                    self._tables.entries[clone]
                ):
                    # The clone's own excess counts only what it stores itself: 3 - 10 = -7 GiB in the example.
                    found[clone] = found.get(clone, accounts[clone].excess) + inherited + source.kept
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

    def held_by_deleted_sources(self, volume: int) -> int:
        """Return the sum of `kept` over a clone's deleted ancestors that exist only for their clones.

        An ancestor with a snapshot that users see is not among them. `count_snapshots` leaves out hidden snapshots.
        """
        self.refresh()
        found: set[int] = set()
        waiting = [volume]
        while waiting:
            account = self._accounts.get(waiting.pop())
            for source in account.sources - found if account else ():
                entry = self._tables.entries.get(source)
                if entry is not None and entry.parent == TRASH_ID and not self._tables.count_snapshots(source):
                    found.add(source)
                    waiting.append(source)
        return sum(self._accounts[each].kept for each in found)

    def inheritance(self, source: int, size: int) -> int:
        """Return the bytes now charged to deleted volumes that would be charged to a new clone of `source` instead.

        `size` is the size of the snapshot that is cloned.
        """
        self.refresh()
        return self._inheritance(self._estimate_shared([source], size))

    def inheritance_on_recovery(self, entry: EntryRecord) -> int:
        """Return the bytes charged to a clone's deleted sources that it takes over when recovered from the trash."""
        self.refresh()
        return self._inheritance(self._shared(entry))

    def _inheritance(self, shared: dict[int, int]) -> int:
        """Return the bytes that a new reader would inherit, given what it reads from each volume.

        Only the largest reader of a deleted volume inherits, so a new one adds only what it reads beyond the present
        one.
        """
        return sum(
            max(0, size - self._inherited(volume))
            for volume, size in shared.items()
            if volume in self._tables.entries and self._tables.entries[volume].parent == TRASH_ID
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
            self._measured.pop(volume, None)
        new = None if entry is None or entry.directory else self._compute(entry)
        if new == old:
            return
        if old is not None:
            del self._accounts[volume]
            self._reclaimable.discard(volume)
            self._excess.pop(volume, None)
            self._book(old, -1)
            for source in old.shared:
                del self._readers[source][volume]
                if not self._readers[source]:
                    del self._readers[source]
        if new is not None:
            self._accounts[volume] = new
            if new.reclaimable and not new.is_estimate:
                self._reclaimable.add(volume)
            if new.excess > 0:
                self._excess[volume] = new.excess
            self._book(new, 1)
            for source, size in new.shared.items():
                self._readers.setdefault(source, {})[volume] = size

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
            totals.kept += sign * account.kept
            if not totals.accounts:
                del self._totals[key]
        self._changed.update(account.sources, account.shared)

    def _compute(self, entry: EntryRecord) -> Account:
        """Decide what a volume is charged, which depends on whether it is deleted and on who needs its snapshots."""
        usage = self._usage_or_estimate(entry)
        snapshot_need = self._snapshot_need(entry)
        sources = frozenset(source for source, _ in entry.sources) - {entry.id}
        need = Need.IN_USE
        deleted_ms = entry.deleted_ms
        shared = {}
        charged = reclaimable = limit = kept = excess = 0
        if snapshot_need is Need.TRASH:
            # The data can be purged only together with the clones, so it is as recent as the last deletion among them.
            deleted_ms = max(deleted_ms, *(self._accounts[each.id].deleted_ms for each in self._clones_of(entry.id)))
        if entry.parent != TRASH_ID:
            # A volume in use is charged its whole size, and what its snapshots hold in addition.
            charged = entry.size + usage.held
            limit = snapshot_space.limit_of(entry.size, entry.labels)
            if snapshot_need is Need.TRASH:
                # Only clones in the trash need its snapshots, so purging those frees what the snapshots hold.
                reclaimable = usage.held
            elif snapshot_need is Need.NONE and any(self._clones_of(entry.id)):
                # Only purged clones refer to its snapshots, so what those hold is about to be freed.
                charged = entry.size
            shared = self._shared(entry)
            # The `min` leaves out held bytes that are reclaimable or about to be freed. For example, a volume of 10 GiB
            # that stores 13 GiB has an excess of 3 GiB, but of 0 if only the trash needs its snapshots.
            excess = min(usage.stored, charged - reclaimable) - entry.size
        elif snapshot_need is Need.IN_USE:
            # The volume is deleted, but snapshots or clones that are in use still need a part of its data.
            reclaimable = 0 if self.is_purged(entry) else usage.unshared
            kept = max(0, usage.stored - usage.unshared - self._inherited(entry.id))
            charged = kept + reclaimable
        elif snapshot_need is Need.TRASH or not self.is_purged(entry):
            # Only the trash needs the volume, so purging can free all of it.
            need = Need.TRASH
            charged = usage.stored
            reclaimable = usage.stored
        else:
            # The volume is purged and nothing needs its data, so it is charged nothing.
            need = Need.NONE
        # Until a deleted volume has been measured, its figures are estimates. They are charged, but `kept` and
        # `reclaimable_accounts` leave them out.
        is_estimate = entry.parent == TRASH_ID and charged > 0 and self._awaits_measurement(entry)
        return Account(
            pool=entry.pool,
            tenant=tenant_of(entry.owner, entry.labels),
            need=need,
            snapshot_need=snapshot_need,
            charged=charged,
            held=usage.held,
            reclaimable=reclaimable,
            deleted_ms=deleted_ms,
            sources=sources,
            shared=shared,
            limit=limit,
            kept=0 if is_estimate else kept,
            excess=excess,
            is_estimate=is_estimate,
        )

    def _awaits_measurement(self, entry: EntryRecord) -> bool:
        """Return whether a volume has not been measured since it was created, deleted or recovered."""
        # A volume that is purged during a rollback stays incomplete, and is never measured.
        if entry.pending_clone and entry.status == DELETING:
            return False
        return entry.id not in self._measured or self._measured[entry.id].deleted_ms != entry.deleted_ms

    def _shared(self, entry: EntryRecord) -> dict[int, int]:
        """Return the bytes that a volume reads from each of its sources, which are estimated until it is measured."""
        if entry.id in self._measured:
            return self._measured[entry.id].usage.shared
        return self._estimate_shared({source for source, _ in entry.sources} - {entry.id}, entry.size)

    def _snapshot_need(self, entry: EntryRecord) -> Need:
        """Return the strongest need for a volume's snapshots, by users, by the volume itself or by its clones."""
        if any(not each.hidden for each in self._tables.snapshots.get(entry.id, {}).values()):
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

    def _clones_of(self, volume: int) -> Iterator[EntryRecord]:
        for sn in self._tables.snapshots.get(volume, ()):
            yield from (each for each in self._tables.dependants.get((volume, sn), {}).values() if each.id != volume)

    def _inherited(self, volume: int) -> int:
        """Return the bytes of a deleted volume that count within the size of the clone that has taken its place."""
        return max(self._readers.get(volume, {}).values(), default=0)

    def _usage_or_estimate(self, entry: EntryRecord) -> VolumeUsage:
        """Return a volume's usage. Until it has been measured since its deletion, all its segments count as written."""
        # A measurement is valid if the volume was neither deleted nor recovered since. -1 matches no volume.
        usage, deleted_ms = self._measured.get(entry.id, (VolumeUsage(), -1))
        if deleted_ms == entry.deleted_ms:
            return usage
        allocated = self._tables.allocated(entry.id)
        stored = allocated + usage.held
        # The third field is `unshared`. If the volume has snapshots, they are presumed to include everything.
        return VolumeUsage(stored, allocated, 0 if entry.id in self._tables.snapshots else stored, usage.shared)

    def _estimate_shared(self, sources: Iterable[int], size: int) -> dict[int, int]:
        """Return the most that a clone of these volumes can read from each of them and from their own sources."""
        shared: dict[int, int] = {}
        waiting = list(sources)
        while waiting and size:
            entry = self._tables.entries.get(waiting.pop())
            if entry is not None and entry.id not in shared:
                usage = self._usage_or_estimate(entry)
                shared[entry.id] = min(size, usage.stored - usage.unshared)
                size -= shared[entry.id]
                waiting += (source for source, _ in entry.sources)
        return shared
