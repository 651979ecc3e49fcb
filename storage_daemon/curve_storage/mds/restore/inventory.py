"""Query the copysets for what a restored metadata backup lacks: volume records, segments and file system partitions.

The result has the *traces* of each volume, which are all that the copysets report about it. They include its *facts*,
the copy of its records that a few copysets keep. `tables` has the records that were loaded from the backup.

A *segment* is 1 GiB of a volume, and is identified by the ID of its first chunk. Its chunks are spread over copysets,
each of which reports its *part*. When a restore gives up on an unreachable copyset, it allocates the chunks again
elsewhere with a higher *generation*. A record of such a segment is *doubtful*, because it may name the former copyset.

To save memory, the parts of a segment are dropped if the backup has a record of it that can be trusted. A later reply
can cast doubt on that record, when some parts are already gone. The inventory is therefore taken in *passes*:

1. Ask all copysets, and keep the parts of the segments that are known to be doubtful.
2. If the replies reveal more doubtful segments, keep only the list of those (`reallocated`), and go back to step 1.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import msgspec

from curve_storage.aio.pacing import Turnstile, batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import SegmentRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology.memberships import may_have_forgotten_rescue
from curve_storage.mds.volumes import chunk_ids
from curve_storage.wire.inventory import DELETED, Inventory, InventoryRequest, PartitionInventory, SegmentPart
from curve_storage.wire.messages import MessageType, group_id

_TIMEOUT = 5.0
_CONCURRENT_COPYSETS = 16


@dataclass(slots=True)
class VolumeTraces:
    """What the copysets report about one volume during a metadata restore.

    Attributes:
        facts: The newest encoded copy of its metadata (its facts) that a copyset stores, if there is one.
        version: The version of those facts.
        homes: The copysets that have any version of its facts.
        key_records: The different versions of its encrypted data key that the copysets have for it.
        deleted: Its permanent removal had begun.
        epoch: The highest epoch, which rises with each attachment, that has written to it or fenced it.
        sn: The highest snapshot number that the MDS has announced.
        cut_version: The highest version of its list of snapshots that a copyset has.
        generation: The highest generation of any of its chunks.
        has_data: For each of its segments that is not freed, by first chunk, whether it has data now or in a snapshot.
        found: The parts of the segments without a trusted record, by first chunk and copyset.
        freed: The parts of the segments that the backup lists as out of use (*freed*), while none of them has data.
    """

    facts: bytes = b""
    version: int = 0
    homes: list[CopysetKey] = field(default_factory=list)
    key_records: set[bytes] = field(default_factory=set)
    deleted: bool = False
    epoch: int = 0
    sn: int = 0
    cut_version: int = 0
    generation: int = 0
    has_data: dict[int, bool] = field(default_factory=dict)
    found: dict[int, dict[CopysetKey, SegmentPart]] = field(default_factory=dict)
    freed: dict[int, dict[CopysetKey, SegmentPart]] = field(default_factory=dict)


@dataclass(slots=True)
class ClusterInventory:
    """What all copysets together report about their contents during a metadata restore.

    Attributes:
        volumes: What is known about each volume, by ID.
        partitions: The file system partitions on the metaservers, each with its copyset.
        level: The highest feature level that any copyset has reached.
        unreached: The error for each copyset that has not responded yet.
        reallocated: The (volume ID, first chunk) of each recorded segment that is known to have a chunk that was
            allocated again, with a higher *generation*. The backup may name its former copyset.
    """

    volumes: defaultdict[int, VolumeTraces] = field(default_factory=lambda: defaultdict(VolumeTraces))
    partitions: list[tuple[CopysetKey, PartitionInventory]] = field(default_factory=list)
    level: int = 0
    unreached: dict[CopysetKey, str] = field(default_factory=dict)
    reallocated: set[tuple[int, int]] = field(default_factory=set)


async def take_in_passes(ask_all_copysets: Callable[[ClusterInventory], Awaitable[None]]) -> ClusterInventory:
    """Return the inventory of the first pass that reveals no further doubts. The argument fills in one pass."""
    known: set[tuple[int, int]] = set()
    while True:
        inventory = ClusterInventory(reallocated=set(known))
        await ask_all_copysets(inventory)
        if inventory.reallocated == known:
            return inventory
        known = inventory.reallocated


async def collect(
    context: MdsContext, caller: CopysetCaller, keys: list[CopysetKey], inventory: ClusterInventory
) -> None:
    """Query the given copysets and add their replies to `inventory`, or list them in `inventory.unreached`."""
    tables = context.tables
    remaining = iter(keys)
    turnstile = Turnstile()

    # The workers share one iterator, so each copyset is asked once. The turnstile lets them decode their replies one at
    # a time, with pauses for the event loop in between.
    async def work() -> None:
        for key in remaining:
            request = msgspec.msgpack.encode(InventoryRequest(group_id(*key)))
            try:
                reply = await caller.request(key, MessageType.INVENTORY, request, _TIMEOUT)
            except CurveError as error:
                inventory.unreached[key] = error.what
                continue
            # A copyset that was rescued after the backup continues from one surviving replica, and may lack
            # allocations. These must not be taken for failed ones, so the reply counts only once the leader's
            # heartbeat has shown whether there was a rescue.
            if may_have_forgotten_rescue(context, key):
                inventory.unreached[key] = "its leader has not sent a heartbeat"
                continue
            inventory.unreached.pop(key, None)
            await turnstile.wait()
            await _add(tables, inventory, key, msgspec.msgpack.decode(reply, type=Inventory))

    await gather_all([work() for _ in range(_CONCURRENT_COPYSETS)])


async def _add(tables: Tables, inventory: ClusterInventory, key: CopysetKey, reply: Inventory) -> None:
    """Merge the reply of one copyset into the inventory of the cluster."""
    inventory.level = max(inventory.level, reply.level)
    inventory.partitions += [(key, partition) for partition in reply.partitions]
    for volume, (version, facts) in reply.facts.items():
        traces = inventory.volumes[volume]
        traces.homes.append(key)
        if version > traces.version:
            traces.version = version
            traces.facts = facts
    for volume, record in reply.key_records.items():
        inventory.volumes[volume].key_records.add(record)
    for volume, epoch in reply.fences.items():
        traces = inventory.volumes[volume]
        # A copyset remembers the removal of a volume as a special epoch.
        if epoch == DELETED:
            traces.deleted = True
        else:
            traces.epoch = max(traces.epoch, epoch)
    # A *cut* is the message in which the MDS has told the copyset a volume's list of snapshots.
    for volume, (version, sn) in reply.cuts.items():
        traces = inventory.volumes[volume]
        traces.cut_version = max(traces.cut_version, version)
        traces.sn = max(traces.sn, sn)
    async for parts in batches(reply.segments):
        for part in parts:
            _add_part(tables, inventory, key, part)


def _add_part(tables: Tables, inventory: ClusterInventory, key: CopysetKey, part: SegmentPart) -> None:
    """Add the part of a segment that the copyset `key` holds to the traces of its volume."""
    traces = inventory.volumes[part.volume]
    first_chunk = part.first_chunk
    segment_key = (part.volume, first_chunk)
    has_record = _has_usable_record(tables, part)

    # `generations` lists only the chunks that have been reallocated. The record may be from before that.
    if part.generations:
        traces.generation = max(traces.generation, *(generation for _, generation in part.generations))
        if has_record:
            inventory.reallocated.add(segment_key)

    # A freed segment needs no new record, so its parts are set aside in `freed`. If one turns out to have data, the
    # record cannot be trusted, and all of them move to `found`, so that the segment is examined again.
    if segment_key in tables.freed and first_chunk not in traces.found:
        traces.freed.setdefault(first_chunk, {})[key] = part
        if not part.written:
            return
        traces.found[first_chunk] = traces.freed.pop(first_chunk)

    traces.has_data[first_chunk] = bool(part.written) or traces.has_data.get(first_chunk, False)
    if not has_record or segment_key in inventory.reallocated:
        traces.found.setdefault(first_chunk, {})[key] = part


def _has_usable_record(tables: Tables, part: SegmentPart) -> bool:
    """Return whether the backup has a record of the part's segment, and that record names no lost copyset.

    The chunks of a lost copyset may have been replaced since the record was written.
    """
    segment = find_record(tables, part.volume, part.first_chunk)
    if segment is None:
        return False
    lost = tables.lost_copysets
    return not lost or not any((segment.pool, copyset) in lost for copyset in segment.copyset_ids())


def find_record(tables: Tables, volume: int, first_chunk: int) -> SegmentRecord | None:
    """Return the record of a segment that is either in its volume, or *held* for the volume's snapshots."""
    present = tables.segments_of(volume).get(chunk_ids.index_of(first_chunk))
    if present is not None and present.first_chunk == first_chunk:
        return present
    held = tables.held.get(volume, {}).get(first_chunk)
    return None if held is None else held.segment
