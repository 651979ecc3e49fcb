"""Describe what declaring disks lost would do to the copysets, the volumes and the file systems.

This is the reply to `curve rescue`. Each copyset with a member on those disks has an *outcome* (see
`rescue.survivors`): it keeps its quorum, continues from one surviving replica, waits for silent members, or has no
survivor. For each affected volume and file system, the reply counts the outcomes of its copysets.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Set
from typing import cast

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.api import convert
from curve_storage.mds.context import MdsContext
from curve_storage.mds.rescue import lost_disks
from curve_storage.mds.rescue.survivors import Assessor, Outcome
from curve_storage.mds.rescue.volumes import find_volumes
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.builder import find_suspect_copysets
from curve_storage.mds.view.lost_data import find_volume_losses
from curve_storage.mds.view.store_users import find_store_users
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry.claims import CLAIM_LABEL


async def describe_rescue(context: MdsContext, named: Set[int]) -> pb.RescueReply:
    """Build the reply for the loss of the `named` chunkservers, together with those that are lost already."""
    tables = context.tables
    reply = pb.RescueReply()
    _add_disks(context, named, reply)
    outcomes = await _add_copysets(context, tables.lost.union(named), reply)
    outcomes |= dict.fromkeys(tables.lost_copysets, Outcome.NO_SURVIVOR)
    store_copysets = await _add_volumes(tables, outcomes, reply)
    _add_filesystems(tables, outcomes, store_copysets, reply)
    return reply


def _add_disks(context: MdsContext, named: Set[int], reply: pb.RescueReply) -> None:
    """Add the named disks, or the lost ones if none is named. Other disks that are down or failed are `candidates`."""
    tables = context.tables
    for disk in sorted(set(map(tables.disk_of, named or tables.lost))):
        processes = tables.processes_of(disk)
        reply.disks.append(convert.chunkserver(context, processes) if processes else pb.ChunkServer(id=disk))
    others = (each for each in lost_disks.list_gone(context) if each.id not in named)
    reply.candidates.extend(convert.chunkserver(context, tables.processes_of(each.id)) for each in others)


async def _add_volumes(
    tables: Tables, outcomes: Mapping[CopysetKey, Outcome], reply: pb.RescueReply
) -> dict[str, set[CopysetKey]]:
    """Add the affected volumes. Return the affected copysets of each file system's object stores, by its name."""
    without_survivor = {key for key, outcome in outcomes.items() if outcome is Outcome.NO_SURVIVOR}
    losses = {each.entry.id: each for each in find_volume_losses(tables, without_survivor)}
    store_copysets: dict[str, set[CopysetKey]] = defaultdict(set)
    for entry, keys in await _find_affected(tables, outcomes.keys()):
        for name in find_store_users(tables.filesystems.values(), entry):
            store_copysets[name].update(keys)
        if tables.has_usable_data(entry) or entry.id in losses:
            data = _count_outcomes(keys, outcomes)
            if (loss := losses.get(entry.id)) is not None:
                data.lost_bytes = loss.size
                data.lost_snapshots.extend(loss.snapshots)
            data.id, data.name, data.claim = entry.id, tables.path(entry), entry.labels.get(CLAIM_LABEL, "")
            data.holds_objects = isinstance(entry.holder, ObjectServerHolder)
            reply.volumes.append(data)
    return store_copysets


def _add_filesystems(
    tables: Tables,
    outcomes: Mapping[CopysetKey, Outcome],
    store_copysets: Mapping[str, Set[CopysetKey]],
    reply: pb.RescueReply,
) -> None:
    """Add the file systems that have a metadata partition or an object store in an affected copyset."""
    for filesystem in tables.filesystems.values():
        copysets = {*filesystem.partitions, *store_copysets.get(filesystem.name, ())}
        if tables.restore is not None:
            # The record is that of a backup. The file system may since have got partitions anywhere in its pools.
            pools = {pool for pool, _ in filesystem.partitions}
            copysets.update(key for key in outcomes if key[0] in pools)
        if not outcomes.keys().isdisjoint(copysets):
            data = _count_outcomes(copysets, outcomes)
            data.id, data.name = filesystem.id, filesystem.name
            reply.filesystems.append(data)


async def _find_affected(tables: Tables, copysets: Set[CopysetKey]) -> list[tuple[EntryRecord, list[CopysetKey]]]:
    """Return the volumes that may have data in these copysets, each with the ones that it may use."""
    if tables.restore is None:
        return await find_volumes(tables, copysets)
    # During a restore of the metadata, the records are those of a backup. A volume may since have written to any
    # copyset of its pool.
    by_pool: dict[str, list[CopysetKey]] = defaultdict(list)
    for key in sorted(copysets):
        by_pool[tables.pools[key[0]].name].append(key)
    volumes = (each for each in tables.entries.values() if not each.directory)
    return [(each, by_pool[each.pool]) for each in volumes if each.pool in by_pool]


async def _add_copysets(context: MdsContext, lost: Set[int], reply: pb.RescueReply) -> dict[CopysetKey, Outcome]:
    """Add the copysets that lose their quorum to the reply, and return their outcomes."""
    tables = context.tables
    outcomes: dict[CopysetKey, Outcome] = {}
    async for key in cooperatively(sorted(find_suspect_copysets(tables, context.monitor, context.clock.monotonic()))):
        assessor = Assessor(tables, context.monitor, lost, context.clock.monotonic())
        if key not in tables.copysets or not assessor.is_affected(key):
            continue
        assessment = assessor.assess(key)
        if assessment.outcome is Outcome.QUORUM:
            reply.copysets_with_quorum += 1
            continue
        outcomes[key] = assessment.outcome
        reply.copysets.add(
            pool_id=key[0],
            copyset_id=key[1],
            outcome=cast("pb.RescueOutcome.ValueType", assessment.outcome.value),
            survivor=tables.disk_of(assessment.survivor),
            awaited=map(tables.disk_of, assessment.awaited),
            missing_entries=assessor.count_missing_entries(key, assessment.survivor) if assessment.survivor else None,
        )
    return outcomes


def _count_outcomes(keys: Iterable[CopysetKey], outcomes: Mapping[CopysetKey, Outcome]) -> pb.RescuedData:
    counts = Counter(map(outcomes.get, keys))
    return pb.RescuedData(
        with_survivor=counts[Outcome.SURVIVOR],
        waiting=counts[Outcome.WAITING],
        without_survivor=counts[Outcome.NO_SURVIVOR],
    )
