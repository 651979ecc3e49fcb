"""Measure how much space each volume and its snapshots take, by asking the copysets.

The results go to the *ledger*, which records each volume's *charge*: the bytes that count against its pool's capacity.
A deleted volume is charged an *estimate* until it has been measured again. A *layer* is a file with the blocks of a
chunk that were written after a snapshot or to a clone.

Each run also updates the *reserve*: the list of the volumes that store so much for their snapshots that they are
*blocked* from taking more space on nearly full disks.
"""

import math
from collections import Counter, defaultdict
from contextlib import suppress

import msgspec

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller, Precondition
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.snapshots import forged_snapshots
from curve_storage.mds.snapshots.reserve import compute_reserve
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.space_reserve import WARNING_MARGIN, SpaceReserve
from curve_storage.units import CHUNK_SIZE, TiB
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import LayerStatus, VolumeRequest, VolumeUsage

INTERVAL_SECONDS = 3.0
"""Seconds between calls of `SpaceMeter.run_once`. Most of them measure nothing, and only update the reserve."""
_MEASURE_EVERY_SECONDS = 30.0
_BYTES_PER_DISK_AND_INTERVAL = TiB
_BYTES_PER_INTERVAL = 64 * TiB
"""Above these allocated bytes on one disk or in the cluster, the time between measurements grows in proportion.

This limits the share of CPU time that measuring takes.
"""
_GROWTH = 0.02
"""All volumes are measured early once this fraction of a disk has been filled since the last measurement."""
_TIMEOUT_SECONDS = 2.0
_SECONDS_PER_CHUNK = 0.0005
"""How long a busy chunkserver may take to measure a chunk that has many layers."""
_CONCURRENT_COPYSETS = 8
_decode_usage = msgspec.msgpack.Decoder(dict[int, VolumeUsage]).decode


async def query_layers(
    tables: Tables,
    caller: CopysetCaller,
    volume: int,
    kind: MessageType,
    timeout: float,
    check: Precondition | None = None,
) -> list[LayerStatus]:
    """Ask all copysets of a volume for the state of its snapshot and clone data (layers), and return their replies.

    `kind` is LAYER_STATUS, or FLATTEN to also make them copy the data that the volume shares with its sources.
    """
    requests = {key: VolumeRequest(group_id(*key), volume) for key in tables.copysets_with_layers(volume)}
    replies = await caller.request_all(kind, requests, timeout, check)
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
        # The capacity and the used bytes of each disk.
        disks = {
            disk: context.disk_usage(context.tables.processes_of(disk))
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
        self.reserve = compute_reserve(context, self._pools, self._space, fractions)
        # The volumes at risk are those that would be blocked if every disk were a little fuller.
        soon = {disk: fraction + WARNING_MARGIN for disk, fraction in fractions.items()}
        self.volumes_at_risk = compute_reserve(context, self._pools, self._space, soon).volumes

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
        async for keys in batches(
            [key for key in tables.chunks_in if key not in tables.lost_copysets], _CONCURRENT_COPYSETS
        ):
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
        # Each write carries its volume's snapshot number, and a new number makes the copyset take a provisional
        # snapshot. If the MDS has not announced that number, the writer may have made it up. The snapshot must then go.
        for volume in [volume for volume, usage in totals.items() if usage.unannounced_sn]:
            await forged_snapshots.remove(self._context, volume, totals[volume])
        return not silent

    async def _ask(self, key: CopysetKey) -> bytes | None:
        record = self._tables.copysets.get(key)
        context = self._context
        if record is not None and context.monitor.is_available(record, context.clock.monotonic()):
            # Volume 0 asks for all volumes of the copyset.
            meta = msgspec.msgpack.encode(VolumeRequest(group_id(*key), 0))
            # These seconds are added to the timeout.
            work = self._tables.chunks_in[key] * _SECONDS_PER_CHUNK
            with suppress(CurveError):
                return await self._caller.request(key, MessageType.USAGE, meta, _TIMEOUT_SECONDS, work=work)
        return None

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
