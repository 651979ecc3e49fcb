"""Health checks of local pools and their disks.

A *local pool* consists of disks of one node, and its copysets have one replica. Each check yields *health reasons*,
the problems that the cluster's health report lists. None of these is critical, because a fault of a local disk affects
only its own volumes.
"""

from collections.abc import Iterable
from dataclasses import replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey
from curve_storage.mds.health_checks.disks import (
    check_chunkserver,
    describe_failures,
    report_halted,
)
from curve_storage.mds.health_checks.reason import (
    HealthReason,
    list_volumes,
    local_pool_id,
)
from curve_storage.mds.state.records import ChunkServerRecord, EntryRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view import failing_disks, local_disks
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import DiskState
from curve_storage.mds.view.space_reserve import SpaceReserve
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word


def check_local_pools(context: MdsContext, survey: CopysetSurvey, reserve: SpaceReserve) -> Iterable[HealthReason]:
    """Report the local volumes whose I/O is blocked, with one health reason for each local pool and cause."""
    volumes: dict[str, list[EntryRecord]] = {}
    for entry in context.tables.entries.values():
        if is_local_pool(entry.pool) and not entry.deleted_ms:
            volumes.setdefault(entry.pool, []).append(entry)
    for pool in context.tables.pools.values():
        if pool.is_local and not pool.deleting:
            yield from _check_stopped_copysets(context, pool, volumes.get(pool.name, []), survey)
            yield from _check_space(context, pool, volumes.get(pool.name, []), reserve)


def _check_stopped_copysets(
    context: MdsContext, pool: PoolRecord, volumes: list[EntryRecord], survey: CopysetSurvey
) -> Iterable[HealthReason]:
    """Report the pool's copysets that cannot serve I/O, which `survey.local` lists, with the most specific cause."""
    copysets = context.tables.copysets
    stopped = {key for key in survey.local.get(pool.id, ()) if key in copysets}
    if not stopped:
        return
    if cause := context.describe_local_losses(pool):
        disk = min(local_disks.list_missing_disks(context.tables, context.monitor, pool, context.clock.monotonic()))
        todo = f"Bring the disk back, or if it is permanently lost: curve rescue {shell_word(disk)}"
    elif stopped - survey.creating_local:
        cause = f"{len(stopped)} copysets do not serve"
        todo = "Unless their chunkserver is starting, read its log"
    else:
        yield HealthReason("copyset_creating", f"copysets of pool {pool.name} are being created", pool_id=pool.id)
        return
    yield _report_unavailable(context, pool, _find_affected(context, pool, volumes, stopped), cause, todo)


def _check_space(
    context: MdsContext, pool: PoolRecord, volumes: list[EntryRecord], reserve: SpaceReserve
) -> Iterable[HealthReason]:
    """Report the writes that wait for space, because a disk is full or because of the `reserve`.

    The last part of each disk is reserved for volumes that store no more than their size. `reserve.volumes` are those
    that store more, because of their snapshots, and therefore get no more space on nearly full disks.
    """
    todo = "Delete volumes or snapshots in this pool, or add a disk to it"
    for disk in context.members_of_pool(pool):
        if (state := context.monitor.servers.get(disk)) is not None and state.beat.disk is DiskState.FULL:
            cause = f"chunkserver {disk} is full and rejects writes that need space"
            affected = _find_affected(context, pool, volumes, context.tables.copysets_of[disk])
            yield _report_unavailable(context, pool, affected, cause, todo)
    if blocked := [each for each in volumes if each.id in reserve.volumes]:
        cause = "snapshots take space that is promised to other volumes"
        yield _report_unavailable(context, pool, blocked, cause, todo)


def _find_affected(
    context: MdsContext, pool: PoolRecord, volumes: list[EntryRecord], faulty: set[CopysetKey]
) -> list[EntryRecord]:
    """Return the volumes that have data, including that of their snapshots, in the `faulty` copysets.

    If all copysets of the pool are faulty, even an empty volume is affected, because it has nowhere to write.
    """
    if faulty.issuperset(context.tables.pool_copysets.get(pool.id, ())):
        return volumes
    # `copysets_with_layers` are those that hold a segment of the volume or of one of its snapshots.
    return [each for each in volumes if faulty.intersection(context.tables.copysets_with_layers(each.id))]


def _report_unavailable(
    context: MdsContext, pool: PoolRecord, affected: list[EntryRecord], cause: str, todo: str
) -> HealthReason:
    effect = f"I/O waits on {list_volumes(context, affected)}" if affected else "No volume is affected"
    return HealthReason(
        "local_volumes_unavailable",
        f"in the local pool {pool.name}, {cause}. {effect}. {todo}",
        pool_id=pool.id,
        volume_ids=tuple(each.id for each in affected),
    )


def check_local_disks(context: MdsContext, disks: list[ChunkServerRecord], now: float) -> Iterable[HealthReason]:
    """Report the problems of those `disks` that are in an existing local pool."""
    for record in disks:
        if local_pool_id(context, record.id):
            yield from _check_local_disk(context, record, now)


def _check_local_disk(context: MdsContext, record: ChunkServerRecord, now: float) -> Iterable[HealthReason]:
    """Report the problems of a local pool's chunkserver that `check_local_pools` does not."""
    reasons = list[HealthReason]()
    state = context.monitor.servers.get(record.id)
    # `check_local_pools` notices an outage only through the disk's copysets, so an empty disk is checked here.
    # It does report a full disk, with or without copysets, so that reason is omitted.
    if not context.tables.copysets_of.get(record.id):
        reasons += (each for each in check_chunkserver(context, record, now) if each.code != "disk_full")
    elif state is not None and state.halted:
        reasons.append(report_halted(record, state))
    elif failing_disks.is_failing(record):
        message = (
            f"{describe_failures(record)}. It has the only replica of its volumes, so add a disk to pool "
            f"{record.pool} and drain this one. If the disk is healthy, run: curve chunkserver activate "
            f"{shell_word(record.id)}"
        )
        reasons.append(HealthReason("disk_error", message))
    return [replace(each, chunkserver_id=record.id, pool_id=local_pool_id(context, record.id)) for each in reasons]


def check_unused_local_disks(context: MdsContext) -> list[HealthReason]:
    """Return the problems of local disks whose pool does not exist. They are notices, because no data is affected."""
    tables = context.tables
    now = context.clock.monotonic()
    return [
        reason
        for record in tables.chunkservers.values()
        if record.is_local and record.admin != RETIRED and tables.pool_named(record.pool) is None
        for reason in _check_local_disk(context, record, now)
    ]
