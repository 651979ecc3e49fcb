"""Enforce the limit on the space that a volume's snapshots take, by refusing further snapshots and clones.

A volume's *held* bytes are those that it stores only for its snapshots. Its *limit* on them is a percentage of its
size. A deleted volume *retains* the data that its snapshots and clones still need. The *ledger* has these figures for
each volume, and totals for each *tenant*, which is the namespace of a volume's PVC, or else its owner.

A *hidden* snapshot, such as one that was deleted, exists only for its clones. To *flatten* a clone is to copy into it
the data that it shares with its *sources*.
"""

from msgspec.structs import replace

from curve_storage.errors import SnapshotSpaceFull
from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.snapshots.usage import SpaceMeter
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.view.charges import Need
from curve_storage.mds.view.ledger import tenant_of
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import format_size, in_whole_chunks
from curve_storage.wire.snapshots import VolumeUsage


class SnapshotLimits:
    """Decides whether a volume may get another snapshot."""

    def __init__(self, context: MdsContext, space: PoolSpace, meter: SpaceMeter) -> None:
        self._context = context
        self._tables = context.tables
        self._space = space
        self._meter = meter

    async def check(self, entry: EntryRecord) -> None:
        """Raise SnapshotSpaceFull if a volume's snapshots hold too much for another one to be taken.

        This also frees space. Once the volume holds half of its limit, its tenant's clones in the trash are purged if
        they keep its deleted snapshots. A volume at the limit is flattened if that can make a later request succeed.
        """
        # A volume whose snapshot number is 0 has never had a snapshot and is no clone, so it holds nothing.
        if entry.sn:
            await self._meter.measure(entry.id)
        ledger = self._space.ledger
        own = (ledger.usage(entry.id) or VolumeUsage()).held
        size = in_whole_chunks(entry.size)
        limit = snapshot_space.limit_of(size, entry.labels)
        # A clone also answers for the deleted sources that are kept only for clones. Otherwise, cloning a volume and
        # deleting the original again and again could keep any amount of data.
        held = own + ledger.retained_by_sources(entry.id)
        # Purged space returns only in the background, so this begins before the limit is reached.
        if 2 * held >= limit:
            self._purge_trashed_clones(entry)
        # Flattening helps in two cases. Either the volume is at the limit only because of its deleted sources, or it
        # shares data with its own deleted snapshots, to which it was rolled back, for example by a failover.
        if limit <= held and (own < limit or self._is_all_hidden_before_rollback(entry)):
            await self._start_flattening(entry.id)
        claim = entry.labels.get(CLAIM_LABEL)
        name = f"PVC {claim}" if claim else f"volume {self._tables.path(entry)}"
        snapshot_space.check_limit(name, held, size, entry.labels)
        self._check_deleted_volumes(entry, name)
        self._check_pool(entry, name, own)

    def _is_all_hidden_before_rollback(self, entry: EntryRecord) -> bool:
        """Return whether only deleted snapshots keep the segments that a volume's rollbacks have replaced.

        Flattening then frees those segments. Otherwise it would only store their data a second time.
        """
        # `tables.held` has the segments that rollbacks have replaced. `died` is the volume's snapshot number (`sn`) at
        # that rollback, so a snapshot with a lower number was taken before it.
        last_rollback = max((each.died for each in self._tables.held.get(entry.id, {}).values()), default=0)
        older = [each for each in self._tables.snapshots_of(entry.id) if each.sn < last_rollback]
        return bool(older) and all(each.hidden for each in older)

    def _check_deleted_volumes(self, entry: EntryRecord, name: str) -> None:
        """Keep a tenant from evading the limit by deleting and recreating a volume while its snapshots remain."""
        tenant = tenant_of(entry.owner, entry.labels)
        totals = self._space.ledger.totals(entry.pool, tenant)
        # `totals.limit` is the sum of the limits of the tenant's existing volumes.
        if totals.retained > totals.limit:
            # A tenant has the form "namespace NAME" or "owner NAME".
            tenant_kind = tenant.split()[0]
            raise SnapshotSpaceFull(
                f"cannot take a snapshot or clone of {name}: the snapshots of the deleted volumes of its "
                f"{tenant_kind} hold {format_size(totals.retained)}, and {snapshot_space.PARAMETER} allows "
                f"{format_size(totals.limit)} for the existing ones",
                where=name,
                todo="Delete snapshots of the deleted PVCs or volumes. `curve snapshot list --all` lists them",
            )

    def _check_pool(self, entry: EntryRecord, name: str, held: int) -> None:
        """Stop the growth of a volume's snapshots before they take space that other volumes have been promised.

        A snapshot costs nothing at first. Its space grows with later overwrites, which the pool does not admit one by
        one. A volume is therefore stopped early, once it holds more than the pool has left.
        """
        if held and held > (left := self._space.unprovisioned_bytes(entry.pool)):
            raise SnapshotSpaceFull(
                f"{snapshot_space.LIMIT_REACHED}: the snapshots of {name} hold {format_size(held)}, which is more "
                f"than the {format_size(left)} that pool {entry.pool} has left for all volumes",
                where=name,
                todo="Delete some of its snapshots and their clones, add chunkservers, or raise over_provisioning",
            )

    async def _start_flattening(self, volume: int) -> None:
        async with self._context.locks.hold(volume):
            entry = self._tables.entries.get(volume)
            if entry is not None and entry.sources and not entry.flattening:
                await self._context.state.commit(replace(entry, flattening=True))

    def _purge_trashed_clones(self, entry: EntryRecord) -> None:
        """Purge the clones in the trash that alone keep a volume's deleted snapshots, if they are its tenant's."""
        ledger = self._space.ledger
        tenant = tenant_of(entry.owner, entry.labels)
        chosen: set[int] = set()
        for snapshot in self._tables.snapshots_of(entry.id):
            clones = self._tables.dependants_of(snapshot) if snapshot.hidden else []
            accounts = (ledger.account(clone.id) for clone in clones)
            # The snapshot goes only if all its clones go. A clone is IN_USE if it is not deleted, or if a snapshot or
            # clone in use needs its data.
            if all(account is not None and account.need is not Need.IN_USE for account in accounts):
                # A clone's data is freed only if its own deleted clones are purged with it.
                together = {each for clone in clones for each in ledger.purged_with(clone.id)}
                # A rescue from lost disks may have lost a clone's recovery from the trash. Such a clone is not purged
                # until an administrator has accepted the rescue (`awaits_acceptance`).
                if ledger.tenants_of(together) == {tenant} and not ledger.awaits_acceptance(together):
                    chosen |= together
        self._space.purge_early(sorted(chosen))
