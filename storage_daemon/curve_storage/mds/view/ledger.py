"""Keep the account of each volume up to date: how much of its pool's space the volume is charged.

The MDS admits new volumes and snapshots by these charges. `charges` has the rules for one volume, `measurements` their
input, and `accounts` stores the results. This module connects the volumes, because a volume's charge depends on its
clones. docs/concepts/space.md has the user's view.

A deleted volume is in the *trash* until it is *purged*, and even then its data remains for as long as snapshots or
clones need it. The *sources* of a clone are the volumes whose snapshots it reads. For example, volume A stores 10 GiB,
and has a clone B of the same size:

    State                           A is charged                           B is charged
    Both exist                      its size, 10 GiB                       its size, 10 GiB
    A is deleted, B reads all of A  nothing, because B *inherits* it all   10 GiB
    B has overwritten 3 GiB         the 3 GiB that it now *retains*        10 GiB

If a deleted volume has several clones, only the one that reads the most inherits. It is called the *heir*. The rest
of what snapshots and clones in use need is *retained*, and stays charged to the deleted volume.

`Need` says why data is kept: for something IN_USE, only for the TRASH, or for NONE (it is being freed).

Accounts are computed lazily. A change marks a volume, and the next query computes its account again. If that account
has changed, the volume's sources are marked in turn.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.state.records import DELETING, EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.accounts import ALL_TENANTS, Account, Accounts, Totals
from curve_storage.mds.view.charges import Need, charge_deleted, charge_existing
from curve_storage.mds.view.measurements import Measurements
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import claim_of
from curve_storage.units import in_whole_chunks
from curve_storage.wire.snapshots import VolumeUsage


def tenant_of(owner: str, labels: dict[str, str]) -> str:
    """Return the tenant of a volume, which is the namespace of its PVC, or else its owner."""
    namespace = claim_of(labels)[0]
    return f"namespace {namespace}" if namespace else f"owner {owner}"


class SpaceLedger:
    """Tracks how much pool space is charged to each volume (its account), with totals by pool and tenant."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        # The volumes whose accounts must be computed again. The tables add to this same set when records change.
        self._changed = tables.changed_volumes = set(tables.entries)
        # Its index `readers[source][clone]` has the bytes that each undeleted clone reads from a source.
        self._accounts = Accounts()
        # A volume `is_awaited` until its usage has been measured in this term, and again after a deletion or recovery.
        self._measurements = Measurements(tables)
        # The volumes that count as purged although their records do not say so yet, and how often each was chosen.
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
        return entry.status == DELETING or (entry.is_deleted and entry.id in self._early_purges)

    def awaits_acceptance(self, volumes: Iterable[int]) -> bool:
        """Return whether a rescue that has not been accepted affects any of these volumes.

        They must not be purged automatically, because the rescue may have lost their recovery from the trash.
        """
        return not self._tables.rescued_volumes.isdisjoint(volumes)

    def usage(self, volume: int) -> VolumeUsage | None:
        """Return the last measurement of a volume, or None if there has been none in this leadership term."""
        return self._measurements.last(volume)

    def account(self, volume: int) -> Account | None:
        """Return the space that is charged to a volume, or None if there is no such volume."""
        self.refresh()
        return self._accounts.by_volume.get(volume)

    def totals(self, pool: str, tenant: str = ALL_TENANTS) -> Totals:
        """Return the total space that is charged to the volumes of a pool, or to those of one tenant in it."""
        self.refresh()
        return self._accounts.totals(pool, tenant)

    def reclaimable_accounts(self, pool: str) -> dict[int, Account]:
        """Return the space accounts of a pool's volumes for which purging the trash is known to free space, by ID."""
        self.refresh()
        accounts = self._accounts.by_volume
        return {each: accounts[each] for each in self._accounts.reclaimable if accounts[each].pool == pool}

    def excess_over_size(self, pool: str) -> dict[int, int]:
        """Return by how many bytes each undeleted volume of a pool, with its snapshots, exceeds its size, by volume ID.

        The MDS chooses from these the volumes that get no more space when an overcommitted pool is nearly full.

        The *excess* is what a volume stores minus its size. An heir and its deleted source count as one volume here.
        In the last row of the module's example, B stores 3 GiB and A stores 10 GiB, for a volume of 10 GiB:

            B's own excess, 3 - 10 GiB                  -7 GiB
            What A stores, 7 inherited + 3 retained    +10 GiB
            The excess of both together                  3 GiB
        """
        self.refresh()
        accounts = self._accounts.by_volume
        # This index omits negative values such as B's, which are therefore taken from the account below.
        excess = dict(self._accounts.excess)
        for heir, stored_by_source in self._heirs_with_source_bytes():
            excess[heir] = excess.get(heir, accounts[heir].excess) + stored_by_source
        return {volume: size for volume, size in excess.items() if size > 0 and accounts[volume].pool == pool}

    def _heirs_with_source_bytes(self) -> Iterator[tuple[int, int]]:
        """For each deleted volume that retains data, yield its heir and the bytes that are inherited or retained."""
        accounts = self._accounts.by_volume
        for source_id, bytes_by_clone in self._accounts.readers.items():
            source = accounts.get(source_id)
            if source is None or not source.retained:
                continue
            inherited, heir = max((size, clone) for clone, size in bytes_by_clone.items())
            # A clone answers neither for another tenant's data, nor for figures that are only estimated.
            if accounts[heir].tenant != source.tenant or self._measurements.is_awaited(self._tables.entries[heir]):
                continue
            yield heir, inherited + source.retained

    def purged_with(self, volume: int) -> set[int]:
        """Return the deleted volumes to purge in order to reclaim a volume's space: itself and its clones."""
        self.refresh()
        found = set()
        waiting = [volume]
        while waiting:
            entry = self._tables.entries[waiting.pop()]
            if entry.is_deleted:
                found.add(entry.id)
            # If only deleted clones need its snapshots, they must go too.
            if self._accounts.by_volume[entry.id].snapshot_need is Need.TRASH:
                waiting += {clone.id for clone in self._clones_of(entry.id)} - found
        return found

    def tenants_of(self, volumes: Iterable[int]) -> set[str]:
        """Return the tenants that own these volumes."""
        self.refresh()
        return {self._accounts.by_volume[each].tenant for each in volumes}

    def retained_by_sources(self, volume: int) -> int:
        """Return the bytes that a clone's deleted sources, and theirs, retain only for the sake of clones."""
        self.refresh()
        found: set[int] = set()
        waiting = [volume]
        while waiting:
            account = self._accounts.by_volume.get(waiting.pop())
            if account is None:
                continue
            for source in account.sources - found:
                if self._is_deleted(source) and not self._has_visible_snapshots(source):
                    found.add(source)
                    waiting.append(source)
        return sum(self._accounts.by_volume[each].retained for each in found)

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

        It can only take over from the present heir. If that reads 6 GiB and the new reader 8 GiB, the result is 2 GiB.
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
        """Compute a volume's account again. If it has changed, mark the volume's sources as changed too."""
        entry = self._tables.entries.get(volume)
        # An early purge ends when the volume is really purged, or has been recovered.
        if entry is None or not entry.is_deleted or entry.status == DELETING:
            self._early_purges.pop(volume, None)
        if entry is None:
            self._measurements.forget(volume)

        old = self._accounts.by_volume.get(volume)
        new = None if entry is None or entry.directory else self._compute(entry)
        if new == old:
            return
        # `shared` has the bytes that it reads from each volume, which may include the sources of its `sources`.
        if old is not None:
            self._accounts.remove(volume)
            self._changed.update(old.sources, old.shared)
        if new is not None:
            self._accounts.add(volume, new)
            self._changed.update(new.sources, new.shared)

    def _compute(self, entry: EntryRecord) -> Account:
        """Return a volume's account. Those of its clones must be up to date."""
        usage = self._measurements.usage_or_estimate(entry)
        snapshot_need = self._snapshot_need(entry)
        is_deleted = entry.is_deleted
        size = in_whole_chunks(entry.size)
        if is_deleted:
            inherited = self._inherited(entry.id)
            charge = charge_deleted(usage, snapshot_need, is_purged=self.is_purged(entry), inherited=inherited)
        else:
            charge = charge_existing(size, usage, snapshot_need, has_clones=any(self._clones_of(entry.id)))
        # Until measured, a deleted volume is charged as if all its segments were full, so `retained` is unknown.
        is_estimate = is_deleted and charge.charged > 0 and self._measurements.is_awaited(entry)
        # `held` is what the volume stores only for its snapshots, and `limit` is the most that this should be.
        # `reclaimable` is the part of `charged` that purging the trash would free.
        return Account(
            pool=entry.pool,
            tenant=tenant_of(entry.owner, entry.labels),
            need=charge.need,
            snapshot_need=snapshot_need,
            charged=charge.charged,
            held=usage.held,
            reclaimable=charge.reclaimable,
            deleted_ms=self._last_deletion_ms(entry, snapshot_need),
            sources=frozenset(source for source, _sn in entry.sources) - {entry.id},
            shared={} if is_deleted else self._measurements.shared(entry),
            limit=0 if is_deleted else snapshot_space.limit_of(size, entry.labels),
            retained=0 if is_estimate else charge.retained,
            excess=charge.excess,
            is_estimate=is_estimate,
        )

    def _last_deletion_ms(self, entry: EntryRecord, snapshot_need: Need) -> int:
        """Return when a volume was deleted or, if that is later, the last of the clones that must be purged with it."""
        if snapshot_need is not Need.TRASH:
            return entry.deleted_ms
        clones = (self._accounts.by_volume[each.id] for each in self._clones_of(entry.id))
        return max(entry.deleted_ms, *(each.deleted_ms for each in clones))

    def _snapshot_need(self, entry: EntryRecord) -> Need:
        """Return the strongest need for a volume's snapshots, by users, by the volume itself or by its clones."""
        if self._has_visible_snapshots(entry.id):
            return Need.IN_USE
        # A volume that was rolled back reads from its own snapshot.
        if not entry.is_deleted and any(source == entry.id for source, _ in entry.sources):
            return Need.IN_USE
        found = Need.NONE
        for clone in self._clones_of(entry.id):
            account = self._accounts.by_volume.get(clone.id)
            # A clone without an account is new, and is presumed to be in use.
            if account is None or account.need is Need.IN_USE:
                return Need.IN_USE
            if account.need is Need.TRASH:
                found = Need.TRASH
        return found

    def _is_deleted(self, volume: int) -> bool:
        entry = self._tables.entries.get(volume)
        return entry is not None and entry.is_deleted

    def _has_visible_snapshots(self, volume: int) -> bool:
        """Return whether a volume has snapshots that users see. A `hidden` one exists only for its readers."""
        return any(not each.hidden for each in self._tables.snapshots.get(volume, {}).values())

    def _clones_of(self, volume: int) -> Iterator[EntryRecord]:
        """Yield the other volumes that read a snapshot of this one, including deleted ones."""
        for sn in self._tables.snapshots.get(volume, ()):
            yield from (each for each in self._tables.dependants.get((volume, sn), {}).values() if each.id != volume)

    def _inherited(self, volume: int) -> int:
        """Return the bytes of a deleted volume that its heir reads, and that count within the heir's size."""
        return max(self._accounts.readers.get(volume, {}).values(), default=0)
