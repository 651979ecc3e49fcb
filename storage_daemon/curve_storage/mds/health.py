"""Evaluate the health of the cluster from its records and the chunkserver reports.

The result is a list of reasons, each with a stable code and a message that names the affected objects and the remedy.
The remedy is that of the diagnosis catalog, unless it depends on the object or its state. This module performs no I/O.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace

from curve_storage.diagnosis.catalog import remedy, threshold
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey, take_at_once
from curve_storage.mds.master_keys import encrypted_filesystems, encrypted_volumes
from curve_storage.mds.schedulers import recover
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord, EntryRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED
from curve_storage.mds.view.reports import DiskState, OnlineState
from curve_storage.pool_names import is_local_pool
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import format_size

HEALTHY, DEGRADED, UNAVAILABLE = "healthy", "degraded", "unavailable"
NEARLY_FULL = threshold("pool_nearly_full", "percent") / 100
"""The fraction of a pool's raw capacity from which it is reported as nearly full."""
MAX_LISTED = 5
"""The maximum number of objects that a message lists by name."""


@dataclass(frozen=True, slots=True)
class HealthReason:
    """One reason why the cluster is not healthy. A critical reason makes it unavailable instead of degraded."""

    code: str
    message: str
    critical: bool = False
    chunkserver_id: int = 0
    pool_id: int = 0
    volume_ids: tuple[int, ...] = ()


@dataclass(slots=True)
class CopysetCounts:
    """The number of all copysets, of fully replicated ones, and of those that can serve I/O."""

    total: int = 0
    healthy: int = 0
    available: int = 0


def overall_health(reasons: Iterable[HealthReason]) -> str:
    """Return the overall health for these reasons: healthy, degraded or unavailable."""
    found = list(reasons)
    if any(reason.critical for reason in found):
        return UNAVAILABLE
    return DEGRADED if found else HEALTHY


def describe_server(record: ChunkServerRecord) -> str:
    """Describe a chunkserver or metaserver for a message, with its ID, server and address."""
    kind = "chunkserver" if record.kind == BLOCK else "metaserver"
    return f"{kind} {record.id} (server {record.server}, {record.address or 'address unknown'})"


def join_truncated(items: list[str]) -> str:
    """Join the first few items with commas, and append how many were omitted."""
    more = len(items) - MAX_LISTED
    return ", ".join(items[:MAX_LISTED]) + (f" and {more} more" if more > 0 else "")


def _name_volumes(context: MdsContext, volumes: Iterable[EntryRecord]) -> str:
    return join_truncated(
        [f"PVC {claim}" if (claim := each.labels.get(CLAIM_LABEL)) else context.tables.path(each) for each in volumes]
    )


def _local_pool_id(context: MdsContext, chunkserver: int) -> int:
    """Return the ID of a chunkserver's pool if that exists and is local, and otherwise 0."""
    pool = context.tables.pool_named(context.tables.chunkservers[chunkserver].pool)
    return pool.id if pool is not None and pool.is_local else 0


def _names(keys: list[CopysetKey]) -> str:
    return join_truncated([f"{pool}/{number}" for pool, number in keys])


def count_copysets(context: MdsContext, survey: CopysetSurvey | None = None) -> CopysetCounts:
    """Count the copysets by their state. See `evaluate` for `survey`."""
    survey, total = survey or take_at_once(context), len(context.tables.copysets)
    return CopysetCounts(total, max(0, total - survey.not_healthy), max(0, total - survey.not_available))


def evaluate(context: MdsContext, survey: CopysetSurvey | None = None) -> list[HealthReason]:
    """Return all reasons why the cluster is not healthy, with the critical ones first.

    Without a `survey`, the copysets are examined at once, which can block the event loop of a large cluster.
    """
    if context.restore_status:
        return [
            HealthReason(
                "metadata_restoring", f"the metadata is being restored: {context.restore_status}", critical=True
            )
        ]
    if lost := context.lost_clusters():
        what = (
            f"etcd is empty, but disks of cluster {join_truncated(lost)} are trying to register. Do not erase them; "
            "restore a backup: curve metadata restore FILE. If this is meant to be a new cluster, stop the daemons "
            "of those disks"
        )
        return [HealthReason("metadata_lost", what, critical=True)]
    if context.state.refusal is not None:
        return [HealthReason("metadata_outdated", str(context.state.refusal), critical=True)]
    now = context.clock.monotonic()
    in_use = [r for r in context.tables.chunkservers.values() if r.admin != RETIRED]
    if context.monitor.in_grace([r.id for r in in_use], now):
        missing = sum(
            1
            for r in in_use
            if not context.monitor.has_reported(r.id) or not context.monitor.servers[r.id].has_full_report
        )
        return [
            HealthReason(
                "collecting_reports",
                f"this MDS became leader {now - context.monitor.started:.0f} s ago and is waiting for reports from "
                f"{missing} of {len(in_use)} chunkservers. {remedy('collecting_reports')}",
            )
        ]
    survey = survey or take_at_once(context)
    reasons = [
        *_check_pools(context),
        *(
            replace(reason, chunkserver_id=r.id)
            for r in in_use
            if not r.is_local
            for reason in _check_chunkserver(context, r, now)
        ),
        *_check_copysets(context, survey),
        *_check_local_pools(context, survey, now),
        *(reason for r in in_use if r.is_local for reason in _check_local_disk(context, r, now) if reason.pool_id),
        *_check_bad_blocks(context, in_use),
        *_check_space(context),
        *_check_clocks(context),
        *_check_keys(context),
    ]
    reasons += _check_restore(context)
    return sorted(reasons, key=lambda reason: not reason.critical)


def _check_restore(context: MdsContext) -> Iterable[HealthReason]:
    tables = context.tables
    if tables.findings:
        kinds = Counter(kind for kind, _ in sorted(tables.findings))
        yield HealthReason(
            "restore_findings",
            "the metadata restore has findings to review: "
            f"{', '.join(f'{count} {kind}' for kind, count in kinds.items())}. List them with `curve metadata "
            "status`, then run: curve metadata accept",
        )
    if unknown := context.unknown_copysets():
        holders = sorted({holder for key in unknown for holder in context.monitor.holders[key]})
        yield HealthReason(
            "restore_findings",
            f"{len(unknown)} copysets are missing from the metadata, so volumes may LACK their data: "
            f"{join_truncated([f'{pool}/{number}' for pool, number in unknown])}. Their replicas on chunkservers "
            f"{join_truncated(list(map(str, holders)))} are kept. To recover the data, start all their members and "
            "run: curve metadata restore --in-place --force. To give it up, drain those chunkservers",
        )


def _check_pools(context: MdsContext) -> Iterable[HealthReason]:
    if all(pool.kind != BLOCK for pool in context.tables.pools.values()):
        yield HealthReason(
            "no_pool", "there is no pool yet, so no volume can be created. Run: curve pool create default"
        )
    for pool in context.tables.pools.values():
        if pool.deleting:
            yield HealthReason(
                "pool_incomplete",
                f"the deletion of pool {pool.name} is not finished. To resume it, run: "
                f"curve pool {'abandon' if pool.abandoned else 'delete'} {pool.name}",
                pool_id=pool.id,
            )
        elif not pool.complete:
            yield HealthReason(
                "pool_incomplete",
                f"the creation of pool {pool.name} was interrupted. To resume it, run `curve pool create {pool.name}` "
                "with the same options",
                pool_id=pool.id,
            )


def _check_chunkserver(context: MdsContext, record: ChunkServerRecord, now: float) -> Iterable[HealthReason]:
    moves = context.scheduler_enabled(recover.NAME)
    online = context.monitor.online(record.id, now)
    state = context.monitor.servers.get(record.id)
    silent = now - (state.last_seen if state else context.monitor.started)
    holds = len(context.tables.copysets_of.get(record.id, ()))
    what = f"its {holds} copysets are {'' if moves else 'not '}being moved" if holds else "it holds no copysets"
    if state is not None and state.beat.disk is DiskState.ERROR:
        yield HealthReason(
            "disk_error",
            f"the disk of {describe_server(record)} has failed: {state.beat.disk_message or 'I/O errors'}. "
            f"Replace it; {what}",
        )
    elif failing_disks.is_exempt_from_drain(record, context.now_ms()):
        yield HealthReason(
            "disk_error",
            f"{_describe_failures(record)}. Other disks failed at the same time, so it stays in use; look for a "
            f"common cause. Then run `curve chunkserver activate {record.id}`, or if the disk is faulty, `curve "
            f"chunkserver drain {record.id}`",
        )
    elif failing_disks.is_failing(record) and record.admin != READWRITE:
        yield HealthReason(
            "disk_error",
            f"{_describe_failures(record)}. Replace it; {what}. If the disk is healthy, run: "
            f"curve chunkserver activate {record.id}",
        )
    elif online is not OnlineState.ONLINE and record.admin == PENDING and holds:
        yield HealthReason(
            "chunkserver_offline" if online is OnlineState.OFFLINE else "chunkserver_unstable",
            f"{describe_server(record)} has sent no heartbeat for {silent:.0f} s and is being drained; "
            f"{holds} copysets still lack its replica. Restart it if its disk is healthy",
        )
    elif online is OnlineState.OFFLINE:
        if record.admin == PENDING and not holds:
            return
        yield HealthReason(
            "chunkserver_offline",
            f"{describe_server(record)} has sent no heartbeat for {silent:.0f} s and is considered offline; "
            f"{what}. Restart it, or drain it: curve chunkserver drain {record.id}",
        )
    elif online is OnlineState.UNSTABLE:
        left = max(0.0, context.config.heartbeat.offline_after - silent)
        yield HealthReason(
            "chunkserver_unstable",
            f"{describe_server(record)} has sent no heartbeat for {silent:.0f} s. Restart it"
            + (f"; otherwise its replicas are rebuilt elsewhere in {left:.0f} s" if moves else ""),
        )
    elif state is not None and state.beat.disk is DiskState.FULL:
        todo = (
            "Delete volumes or add chunkservers"
            if record.kind == BLOCK
            else "Free up space on the disk, or delete files"
        )
        yield HealthReason("disk_full", f"the disk of {describe_server(record)} is full and rejects writes. {todo}")
    if state is not None and state.halted:
        yield _halted_reason(record, [one.halted for key in state.halted if (one := state.replicas[key]).halted])


def _check_local_pools(context: MdsContext, survey: CopysetSurvey, now: float) -> Iterable[HealthReason]:
    """Report the local volumes whose I/O waits, with one reason for each pool and cause."""
    tables, volumes = context.tables, dict[str, list[EntryRecord]]()
    for entry in tables.entries.values():
        if is_local_pool(entry.pool) and not entry.deleted_ms:
            volumes.setdefault(entry.pool, []).append(entry)

    def report(pool: PoolRecord, affected: list[EntryRecord], cause: str, todo: str) -> HealthReason:
        effect = f"I/O waits on {_name_volumes(context, affected)}" if affected else "No volume is affected"
        message = f"in the local pool {pool.name}, {cause}. {effect}. {todo}"
        return HealthReason(
            "local_volumes_unavailable", message, pool_id=pool.id, volume_ids=tuple(e.id for e in affected)
        )

    def stored_in(pool: PoolRecord, keys: set[CopysetKey]) -> list[EntryRecord]:
        is_all = keys.issuperset(tables.pool_copysets.get(pool.id, ()))
        return [e for e in volumes.get(pool.name, ()) if is_all or keys.intersection(tables.copysets_with_layers(e.id))]

    for pool in (each for each in tables.pools.values() if each.is_local and not each.deleting):
        stopped = set(survey.local.get(pool.id, ())) & tables.copysets.keys()
        if stopped and (losses := context.local_losses(pool)):
            todo = f"Bring the disk back, or if it is permanently lost: curve pool abandon {pool.name}"
            yield report(pool, stored_in(pool, stopped), ", and ".join(sorted(set(losses.values()))), todo)
        elif any(
            tables.copysets[key].established and now >= context.first_election_due.get(key, now) for key in stopped
        ):
            todo = "Unless their chunkserver is starting, read its log"
            yield report(pool, stored_in(pool, stopped), f"{len(stopped)} copysets do not serve", todo)
        elif stopped:
            yield HealthReason("copyset_creating", f"copysets of pool {pool.name} are being created", pool_id=pool.id)
        todo = "Delete volumes or snapshots in this pool, or add a disk to it"
        for disk in context.members_of_pool(pool):
            if (state := context.monitor.servers.get(disk)) is not None and state.beat.disk is DiskState.FULL:
                cause = f"chunkserver {disk} is full and rejects writes that need space"
                yield report(pool, stored_in(pool, tables.copysets_of[disk]), cause, todo)
        if blocked := [each for each in volumes.get(pool.name, ()) if each.id in context.space_reserve.volumes]:
            yield report(pool, blocked, "snapshots take space that is promised to other volumes", todo)


def _check_local_disk(context: MdsContext, record: ChunkServerRecord, now: float) -> Iterable[HealthReason]:
    """Report the problems of a local pool's chunkserver that `_check_local_pools` does not."""
    reasons, state = list[HealthReason](), context.monitor.servers.get(record.id)
    if not context.tables.copysets_of.get(record.id):
        reasons += (each for each in _check_chunkserver(context, record, now) if each.code != "disk_full")
    elif state is not None and state.halted:
        reasons.append(
            _halted_reason(record, [one.halted for key in state.halted if (one := state.replicas[key]).halted])
        )
    elif failing_disks.is_failing(record):
        message = (
            f"{_describe_failures(record)}. It has the only replica of its volumes, so add a disk to pool "
            f"{record.pool} and drain this one. If the disk is healthy, run: curve chunkserver activate {record.id}"
        )
        reasons.append(HealthReason("disk_error", message))
    return [replace(each, chunkserver_id=record.id, pool_id=_local_pool_id(context, record.id)) for each in reasons]


def check_unused_local_disks(context: MdsContext) -> list[HealthReason]:
    """Return the problems of local disks whose pool does not exist. They are notices, because no data is affected."""
    tables, now = context.tables, context.clock.monotonic()
    return [
        reason
        for record in tables.chunkservers.values()
        if record.is_local and record.admin != RETIRED and tables.pool_named(record.pool) is None
        for reason in _check_local_disk(context, record, now)
    ]


def _check_bad_blocks(context: MdsContext, disks: list[ChunkServerRecord]) -> Iterable[HealthReason]:
    for record in disks:
        state, entries = context.monitor.servers.get(record.id), context.tables.entries
        if state is not None and (volumes := [entries[i] for i in state.beat.damaged_volumes if i in entries]):
            yield HealthReason(
                "volumes_damaged",
                f"{describe_server(record)} has corrupt blocks of {_name_volumes(context, volumes)}, and there is no "
                f"other replica. {remedy('volumes_damaged')}",
                chunkserver_id=record.id,
                pool_id=_local_pool_id(context, record.id),
                volume_ids=tuple(each.id for each in volumes),
            )


def _describe_failures(record: ChunkServerRecord) -> str:
    return (
        f"the disk of {describe_server(record)} failed {failing_disks.MAX_FAILURES} times within "
        f"{failing_disks.WITHIN_DAYS} days, most recently with: {record.disk_failure}"
    )


def _halted_reason(record: ChunkServerRecord, found: list[tuple[str, int]]) -> HealthReason:
    why, since = min(found, key=lambda each: each[1])
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(since / 1000))
    return HealthReason(
        "replica_halted",
        f"{len(found)} replicas on {describe_server(record)} have halted because they received data from a newer "
        f"version, the first at {when}: {why}. {remedy('replica_halted')}",
    )


def _check_copysets(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    if unavailable := survey.unavailable:
        yield HealthReason(
            "copyset_unavailable",
            f"{len(unavailable)} copysets have no leader with a quorum, so I/O to their chunks is blocked: "
            f"{_names(unavailable)}. {remedy('copyset_unavailable')}",
            critical=True,
        )
    if creating := survey.creating:
        yield HealthReason("copyset_creating", f"{creating} copysets are being created. {remedy('copyset_creating')}")
    if lost := survey.lost:
        yield HealthReason(
            "replica_lost",
            f"{len(lost)} copysets have a corrupt or missing replica, which is being rebuilt: {_names(lost)}",
        )
    if waiting := survey.too_few_members:
        yield HealthReason(
            "copyset_degraded",
            f"{len(waiting)} copysets have fewer replicas than they should: {_names(waiting)}",
        )
    if stuck := survey.stuck:
        yield HealthReason(
            "recovery_stuck",
            f"{len(stuck)} copysets have lost a replica that cannot be rebuilt, because no chunkserver in an unused "
            f"zone is available: {_names(stuck)}. {remedy('recovery_stuck')}",
        )
    if crowded := survey.crowded:
        yield HealthReason(
            "zone_shared",
            f"{len(crowded)} copysets have two replicas in one zone: {_names(crowded)}. {remedy('zone_shared')}",
        )
    yield from _check_lagging_replicas(context, survey)
    yield from _check_drains(context, survey)
    yield from _check_disabled_schedulers(context, survey)


def _check_lagging_replicas(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    for chunkserver_id, groups in sorted(survey.behind.items()):
        yield HealthReason(
            "replica_behind",
            f"{describe_server(context.tables.chunkservers[chunkserver_id])} is running, but lacks the latest writes "
            f"of {len(groups)} copysets: {_names(groups)}. Do not stop any other chunkserver. Unless it is catching "
            f"up after an outage, check its disk and network, or drain it: curve chunkserver drain {chunkserver_id}",
            chunkserver_id=chunkserver_id,
            pool_id=_local_pool_id(context, chunkserver_id),
        )


def _check_drains(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    for chunkserver_id, groups in sorted(survey.stuck_drains.items()):
        record = context.tables.chunkservers[chunkserver_id]
        # A failed disk counts as draining, but nothing can be copied from a local one.
        if all(map(context.is_lost_local, groups)):
            continue
        place = f"pool {record.pool}" if record.is_local else "an unused zone"
        yield HealthReason(
            "drain_stuck",
            f"{describe_server(record)} cannot be drained: no chunkserver in {place} "
            f"can take {len(groups)} of its copysets: {_names(groups)}. Add a chunkserver, or cancel the "
            f"drain: curve chunkserver activate {chunkserver_id}",
            chunkserver_id=chunkserver_id,
            pool_id=_local_pool_id(context, chunkserver_id),
        )


def _check_disabled_schedulers(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    """Report disabled schedulers, but only while they have pending work, because disabling one is deliberate."""
    for scheduler, waiting in survey.pending.items():
        if waiting and not context.scheduler_enabled(scheduler):
            yield HealthReason(
                "scheduler_off",
                f"{waiting} copysets are waiting for the {scheduler} scheduler, which is disabled. To enable "
                f"it, run: curve scheduler enable {scheduler}",
            )


def _check_space(context: MdsContext) -> Iterable[HealthReason]:
    tables, reserve = context.tables, context.space_reserve
    blocked = [each for each in map(tables.entries.get, reserve.volumes) if each and not is_local_pool(each.pool)]
    if paths := [tables.path(each) for each in blocked]:
        yield HealthReason(
            "snapshots_block_writes",
            f"the snapshots of {join_truncated(paths)} take space that is promised to other volumes, so writes to "
            f"these volumes wait if they need space on the nearly full chunkservers "
            f"{join_truncated(list(map(str, reserve.disks)))}. {remedy('snapshots_block_writes')}",
            volume_ids=tuple(each.id for each in blocked),
        )
    for pool in context.tables.pools.values():
        total = used = 0
        for member in context.members_of_pool(pool):
            capacity, taken = context.disk_usage(member)
            total, used = total + capacity, used + taken
        if total and used / total >= NEARLY_FULL:
            yield HealthReason(
                "pool_nearly_full",
                f"pool {pool.name} is {100 * used / total:.0f} % full ({format_size(total - used)} of "
                f"{format_size(total)} raw capacity is left). {remedy('pool_nearly_full')}",
                pool_id=pool.id,
            )


def _check_keys(context: MdsContext) -> Iterable[HealthReason]:
    keys, tables = context.master_keys, context.tables
    if keys.error is not None:
        yield HealthReason("keyring_unreadable", str(keys.error))
    volumes = [(entry, key) for entry, key in encrypted_volumes(tables) if not keys.wrapper.find_master(key)]
    locked = [
        (f"the file system {name}", key)
        for name, key in encrypted_filesystems(tables)
        if not keys.wrapper.find_master(key)
    ]
    locked += [(entry.original_path or tables.path(entry), key) for entry, key in volumes]
    if paths := [path for path, _ in locked]:
        yield HealthReason(
            "key_missing",
            f"the keyring lacks the key {join_truncated(sorted({key.master for _, key in locked}))}, or has a "
            f"different key of that name, so {join_truncated(paths)} cannot be opened. {remedy('key_missing')}",
            volume_ids=tuple(entry.id for entry, _ in volumes),
        )
    if problem := keys.check_keyring(tables):
        yield HealthReason("keyring_outdated", str(problem))


def _check_clocks(context: MdsContext) -> Iterable[HealthReason]:
    for server, ahead in sorted(context.time.skewed_servers().items()):
        disks = (
            each for each in context.tables.chunkservers.values() if each.server == server and each.admin != RETIRED
        )
        machine = f"server {server}" if server else f"the machine of the leading MDS ({context.config.name})"
        yield HealthReason(
            "clock_wrong",
            f"the clock of {machine} is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} the others. I/O "
            "is not affected, but each machine validates certificates with its own clock. " + remedy("clock_wrong"),
            # This is 0 unless the machine has only local disks.
            pool_id=min((_local_pool_id(context, each.id) for each in disks), default=0),
        )
