"""Measure the space of volumes and their snapshots for the ledger, and enforce the limit on it.

The module has three jobs:

- It measures. The *ledger* (`view.ledger`) *charges* each volume its full size plus its *held* bytes, which it stores
  only for its snapshots. A deleted volume is charged an *estimate* until it has been measured again.
- It enforces each volume's *limit* on held bytes, a percentage of its size, by refusing further snapshots and clones.
- It protects the other volumes. Overwriting a volume after a snapshot adds held bytes even beyond the limit, and can
  take space that was promised to others. Such a volume is *blocked*: on nearly full disks, its writes wait for space.
  The *reserve* (`view.space_reserve`) is the list of the blocked volumes and of those disks.

A *tenant* is the namespace of a volume's PVC, or else its owner. To *flatten* a clone is to copy into it the data that
it shares with its *sources*. A *hidden* snapshot, such as one that was deleted, exists only for its clones.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, SnapshotSpaceFull
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view import trash
from curve_storage.mds.view.ledger import Need, tenant_of
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.space_reserve import RESERVED_ABOVE, WARNING_MARGIN, SpaceReserve, choose_volumes
from curve_storage.model import snapshot_space
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import CHUNK_SIZE, TiB, format_size
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import LayerStatus, VolumeRequest, VolumeUsage

INTERVAL_SECONDS = 3.0
_MEASURE_EVERY_SECONDS = 30.0
_BYTES_PER_DISK_AND_INTERVAL = TiB
_BYTES_PER_INTERVAL = 64 * TiB
"""With more allocated on one disk or in the cluster, the interval grows so that the share of CPU time does not."""
_GROWTH = 0.02
"""All volumes are measured early once this fraction of a disk has been filled since the last measurement."""
_TIMEOUT_SECONDS = 2.0
_SECONDS_PER_CHUNK = 0.0005
"""How long a busy chunkserver may take to measure a chunk that has many layers."""
_CONCURRENT_COPYSETS = 8
_decode_usage = msgspec.msgpack.Decoder(dict[int, VolumeUsage]).decode


async def query_layers(
    tables: Tables, caller: CopysetCaller, volume: int, kind: MessageType, timeout: float
) -> list[LayerStatus]:
    """Ask all copysets of a volume for the state of its snapshot and clone data (layers), and return their replies.

    `kind` is LAYER_STATUS, or FLATTEN to also make them copy the data that the volume shares with its sources.
    """
    requests = {key: VolumeRequest(group_id(*key), volume) for key in tables.copysets_with_layers(volume)}
    replies = await caller.request_all(kind, requests, timeout)
    return [msgspec.msgpack.decode(reply, type=LayerStatus) for reply in replies]


class SpaceMeter:
    """Asks the copysets what each volume stores. The previous figures are kept if a copyset does not answer.

    Attributes:
        reserve: The volumes that get no more space on nearly full disks, and those disks.
        volumes_at_risk: The volumes that the reserve blocks or is about to block. Their backups give up their
            snapshots.
    """

    def __init__(self, context: MdsContext, pools: OpenPools, space: PoolSpace, caller: CopysetCaller) -> None:
        self._context = context
        self._pools = pools
        self._space = space
        self._tables = context.tables
        self._caller = caller
        self.reserve = SpaceReserve()
        self.volumes_at_risk: tuple[int, ...] = ()
        # The volumes that the running `measure_all` has yet to record, as they were when it began. `measure` removes
        # its volume from here, so that the older figures of `measure_all` do not overwrite its own.
        self._unrecorded: dict[int, EntryRecord] = {}
        self._last_measurement = -math.inf
        # The used bytes of each disk when the last measurement began.
        self._used: dict[int, int] = {}

    async def run_once(self) -> None:
        """Measure all volumes if that is due, and decide which volumes get no more space on nearly full disks.

        A new MDS leader does not ask the copysets that it has not heard from yet. During its first
        `_MEASURE_EVERY_SECONDS`, an incomplete measurement therefore does not count, and the next call repeats it.
        """
        context = self._context
        now = context.clock.monotonic()
        disks = {
            disk: context.disk_usage(disk)
            for pool in self._pools.block_pools()
            for disk in context.members_of_pool(pool)
        }
        has_grown = any(used - self._used.get(disk, used) > _GROWTH * size for disk, (size, used) in disks.items())
        if has_grown or now - self._last_measurement >= self._interval():
            self._used = {disk: used for disk, (_, used) in disks.items()}
            is_complete = await self.measure_all()
            if is_complete or now - context.monitor.started >= _MEASURE_EVERY_SECONDS:
                self._last_measurement = now
        fractions = {disk: used / size for disk, (size, used) in disks.items() if size}
        self.reserve = self._compute_reserve(fractions)
        soon = {disk: fraction + WARNING_MARGIN for disk, fraction in fractions.items()}
        self.volumes_at_risk = self._compute_reserve(soon).volumes

    def _compute_reserve(self, used_fractions: dict[int, float]) -> SpaceReserve:
        """Return the volumes to block and the disks on which to block them, given how full each disk is."""
        context = self._context
        ledger = self._space.ledger
        volumes: list[int] = []
        reserved: set[int] = set()
        for pool in self._pools.block_pools():
            disks = {disk for disk in context.members_of_pool(pool) if used_fractions.get(disk, 0) > RESERVED_ABOVE}
            if not disks:
                continue
            capacity = self._space.installed_capacity(pool.name)
            charged = ledger.totals(pool.name).charged
            # Nothing is blocked unless the pool is overcommitted (charged above its capacity) and some volume stores
            # more than its size.
            if not 0 < capacity < charged or not (excess := ledger.excess_over_size(pool.name)):
                continue
            # Trash that may be purged early is as good as free space. To learn its total, ask how much purging could
            # free of all that is charged. Nothing is purged by this call.
            _, purgeable = trash.choose_to_purge(ledger, pool.name, capacity, charged)
            # `limit` is here the used fraction above which a disk is short of space. If purgeable trash is 2% of the
            # pool, a disk may be 2% fuller than `RESERVED_ABOVE`, but no fuller than where the purging begins.
            limit = min(RESERVED_ABOVE + purgeable / capacity, 1 - trash.MIN_FREE_FRACTION)
            short = {disk for disk in disks if used_fractions[disk] > limit}
            # Block the volumes with the largest excess, until that adds up to the overcommitment which purging would
            # leave.
            if short and (chosen := choose_volumes(excess, charged - purgeable - capacity)):
                volumes += chosen
                reserved |= short
        return SpaceReserve(tuple(volumes), tuple(sorted(reserved)))

    def _interval(self) -> float:
        """Return the seconds between two measurements of all volumes."""
        context = self._context
        tables = self._tables
        has_estimates = any(
            self._space.ledger.totals(pool.name).estimates and not context.describe_local_losses(pool)
            for pool in self._pools.block_pools()
        )
        # Requests may be waiting for the next measurement: for a deleted volume whose charge is only an estimate, or
        # for a blocked volume to be released. The estimates of a pool with a lost local disk cannot be resolved.
        if has_estimates or self.reserve.volumes:
            return _MEASURE_EVERY_SECONDS
        on_one_disk = max(tables.chunks_on.values(), default=0) * CHUNK_SIZE / _BYTES_PER_DISK_AND_INTERVAL
        in_cluster = sum(tables.chunks_in.values()) * CHUNK_SIZE / _BYTES_PER_INTERVAL
        return _MEASURE_EVERY_SECONDS * max(1, on_one_disk, in_cluster)

    async def measure(self, volume: int) -> None:
        """Ask the copysets how much space one volume and its snapshots use, and record the result in the ledger."""
        entry = self._tables.entries.get(volume)
        if entry is None or entry.directory or self._tables.is_removable(entry):
            return
        requests = {key: VolumeRequest(group_id(*key), volume) for key in self._tables.copysets_with_layers(volume)}
        try:
            replies = await self._caller.request_all(MessageType.USAGE, requests, _TIMEOUT_SECONDS)
        except CurveError:
            return
        total = VolumeUsage()
        async for batch in batches(replies):
            for reply in batch:
                total.add(_decode_usage(reply).get(volume, VolumeUsage()))
        self._unrecorded.pop(volume, None)
        self._space.ledger.record(entry, total)

    async def measure_all(self) -> bool:
        """Measure all volumes, with one request to each copyset that has chunks. Return whether all have answered."""
        tables = self._tables
        ledger = self._space.ledger
        self._unrecorded = dict(tables.entries)
        totals: defaultdict[int, VolumeUsage] = defaultdict(VolumeUsage)
        silent: set[CopysetKey] = set()
        async for keys in batches(list(tables.chunks_in), _CONCURRENT_COPYSETS):
            replies = await gather_all([self._ask(key) for key in keys])
            for key, reply in zip(keys, replies, strict=True):
                if reply is None:
                    silent.add(key)
                else:
                    for volume, usage in _decode_usage(reply).items():
                        totals[volume].add(usage)
        async for volumes in batches(list(self._unrecorded), 50):
            for volume in volumes:
                entry = self._unrecorded.pop(volume, None)
                # A volume with a segment in a silent copyset has an incomplete total, and keeps its old figures.
                if entry is not None and not (silent and silent.intersection(tables.segments_of(volume).copysets())):
                    ledger.record(entry, totals[volume])
            ledger.refresh()
        for volume in [volume for volume, usage in totals.items() if usage.unannounced_sn]:
            await self._remove_forged_snapshot(volume, totals[volume])
        return not silent

    async def _ask(self, key: CopysetKey) -> bytes | None:
        record = self._tables.copysets.get(key)
        context = self._context
        if record is not None and context.monitor.is_available(record, context.clock.monotonic()):
            # Volume 0 asks for all volumes of the copyset.
            meta = msgspec.msgpack.encode(VolumeRequest(group_id(*key), 0))
            work = self._tables.chunks_in[key] * _SECONDS_PER_CHUNK
            with suppress(CurveError):
                return await self._caller.request(key, MessageType.USAGE, meta, _TIMEOUT_SECONDS, work=work)
        return None

    async def _remove_forged_snapshot(self, volume: int, usage: VolumeUsage) -> None:
        """Remove a snapshot that a writer has caused by making up a snapshot number.

        The MDS announces a snapshot to the copysets in a *cut*: the volume's new snapshot number and its list of
        snapshots. Writes carry that number too, and can arrive before the cut. A writer can abuse this:

        1. It writes with a number that the MDS never issued.
        2. The copyset takes a provisional snapshot, and accepts no further number until a cut confirms this one.
        3. No such cut comes. The copyset reports the number as `unannounced_sn`.

        The remedy is to make that number the volume's `sn`, and to raise `cut_version`. The snapshot cleaner then sends
        a cut with that number. Its list lacks the provisional snapshot, so the copyset drops it.
        """
        context = self._context
        async with context.locks.hold(volume):
            entry = self._tables.entries.get(volume)
            # A number up to `entry.sn` is genuine, and its cut is merely late. An unfinished clone or rollback, or a
            # restore of the metadata, postpones the step to a later measurement.
            if entry is None or usage.unannounced_sn <= entry.sn or entry.pending_clone or self._tables.restore:
                return
            # After the cut, the writer can forge another snapshot. The cut is therefore withheld while the volume holds
            # more than genuine snapshots could. For a volume of 10 GiB with a limit of 5 GiB, that is 25 GiB: a backup
            # may exceed the limit by one size and take a snapshot at 15 GiB, and overwriting then adds 10 GiB.
            if usage.held > snapshot_space.limit_of(entry.size, entry.labels) + 2 * entry.size:
                return
            version = context.next_epoch(entry.cut_version)
            await context.state.commit(replace(entry, sn=usage.unannounced_sn, cut_version=version))
        context.on_event("snapshot_number_forged", {"volume": volume, "sn": usage.unannounced_sn})

    async def measure_layers(self, volume: int) -> dict[int, int]:
        """Return the bytes in a volume's layers, the files with the blocks written after a snapshot or to a clone.

        The result is keyed by the snapshot number at which the layers were created. It is empty if a copyset does not
        answer.
        """
        total: Counter[int] = Counter()
        with suppress(CurveError):
            kind = MessageType.LAYER_STATUS
            for reply in await query_layers(self._tables, self._caller, volume, kind, _TIMEOUT_SECONDS):
                total.update(reply.layer_bytes)
        return total

    async def check_limit(self, entry: EntryRecord, *, for_backup: bool = False) -> None:
        """Raise SnapshotSpaceFull if a volume's snapshots hold too much for another one to be taken.

        This also frees space. Once the volume holds half of its limit, its tenant's clones in the trash are purged if
        they keep its deleted snapshots. If it is at the limit because of its deleted sources, it is flattened, so that
        a later request succeeds.
        """
        # A volume whose snapshot number is 0 has never had a snapshot and is no clone, so it holds nothing.
        if entry.sn:
            await self.measure(entry.id)
        ledger = self._space.ledger
        own = (ledger.usage(entry.id) or VolumeUsage()).held
        limit = snapshot_space.limit_of(entry.size, entry.labels)
        # A clone also answers for the deleted sources that are kept only for clones. Otherwise, cloning a volume and
        # deleting the original again and again could keep any amount of data.
        held = own + ledger.held_by_deleted_sources(entry.id)
        # Purged space returns only in the background, so this begins before the limit is reached.
        if 2 * held >= limit:
            self._purge_trashed_clones(entry)
        if own < limit <= held:
            await self._start_flattening(entry.id)
        claim = entry.labels.get(CLAIM_LABEL)
        name = f"PVC {claim}" if claim else f"volume {self._tables.path(entry)}"
        snapshot_space.check_limit(name, held, entry.size, entry.labels, for_backup=for_backup)
        # A backup deletes its snapshot when it ends, so the two checks below do not apply to it.
        if not for_backup:
            self._check_deleted_volumes(entry, name)
            self._check_pool(entry, name, own)

    def _check_deleted_volumes(self, entry: EntryRecord, name: str) -> None:
        """Keep a tenant from evading the limit by deleting and recreating a volume while its snapshots remain."""
        tenant = tenant_of(entry.owner, entry.labels)
        totals = self._space.ledger.totals(entry.pool, tenant)
        # `kept` is what the tenant's deleted volumes store for snapshots and clones in use. `limit` is the sum of the
        # limits of its existing volumes.
        if totals.kept > totals.limit:
            raise SnapshotSpaceFull(
                f"cannot take a snapshot or clone of {name}: the snapshots of the deleted volumes of its "
                f"{tenant.split()[0]} hold {format_size(totals.kept)}, and {snapshot_space.PARAMETER} allows "
                f"{format_size(totals.limit)} for the existing ones",
                where=name,
                todo="Delete snapshots of the deleted PVCs or volumes. `curve snapshot list --all` lists them",
            )

    def _check_pool(self, entry: EntryRecord, name: str, held: int) -> None:
        """Stop the growth of a volume's snapshots before they take space that other volumes have been promised."""
        if held and held > (left := self._space.unprovisioned_bytes(entry.pool)):
            raise SnapshotSpaceFull(
                f"cannot take a snapshot or clone: the snapshots of {name} hold {format_size(held)}, which is more "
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
                # Purging a clone frees its data only if its own deleted clones are purged with it.
                together = {each for clone in clones for each in ledger.purged_with(clone.id)}
                if ledger.tenants_of(together) == {tenant}:
                    chosen |= together
        self._space.purge_early(sorted(chosen))
