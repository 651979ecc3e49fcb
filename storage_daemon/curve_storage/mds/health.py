"""Evaluate the health of the cluster from its records and the chunkserver reports.

The result is a list of reasons, each with a stable code and a message that names the affected objects and the remedy.
This module performs no I/O.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from curve_storage.mds.context import Core
from curve_storage.mds.schedulers import copyset_balance, recover, replica_count
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED, attention, view
from curve_storage.mds.view.model import Group, View
from curve_storage.mds.view.reports import Disk, Online
from curve_storage.units import format_size

HEALTHY, DEGRADED, UNAVAILABLE = "healthy", "degraded", "unavailable"
NEARLY_FULL = 0.85
"""The fraction of a pool's raw capacity from which it is reported as nearly full."""
SHOWN = 5
"""The maximum number of objects that a message lists by name."""


@dataclass(frozen=True, slots=True)
class Reason:
    """One reason why the cluster is not healthy. A critical reason makes it unavailable instead of degraded."""

    code: str
    message: str
    critical: bool = False


@dataclass(slots=True)
class CopysetCounts:
    """The number of all copysets, of fully replicated ones, and of those that can serve I/O."""

    total: int = 0
    healthy: int = 0
    available: int = 0


def word(reasons: Iterable[Reason]) -> str:
    """Return the overall health for these reasons: healthy, degraded or unavailable."""
    found = list(reasons)
    if any(reason.critical for reason in found):
        return UNAVAILABLE
    return DEGRADED if found else HEALTHY


def name(record: ChunkServerRecord) -> str:
    """Describe a chunkserver or metaserver for a message, with its ID, server and address."""
    kind = "chunkserver" if record.kind == BLOCK else "metaserver"
    return f"{kind} {record.id} (server {record.server}, {record.address or 'address unknown'})"


def enumerate_some(items: list[str]) -> str:
    """Join the first few items with commas, and append how many were omitted."""
    more = len(items) - SHOWN
    return ", ".join(items[:SHOWN]) + (f" and {more} more" if more > 0 else "")


def _names(groups: Iterable[Group]) -> str:
    return enumerate_some([f"{pool}/{number}" for pool, number in (group.key for group in groups)])


def counts(core: Core) -> CopysetCounts:
    now = core.clock.monotonic()
    total = len(core.tables.copysets)
    result = CopysetCounts(total, total, total)
    for key in attention(core.tables, core.monitor, now):
        record = core.tables.copysets[key]
        result.available -= not core.monitor.available(record, now, patient=True)
        result.healthy -= not core.monitor.healthy(record, now, core.tables.pools[record.pool].replicas)
    return result


def judge(core: Core) -> list[Reason]:
    """Return all reasons why the cluster is not healthy, with the critical ones first."""
    if core.restoring:
        return [Reason("metadata_restoring", f"the metadata is being restored: {core.restoring}", critical=True)]
    if lost := core.lost_clusters():
        what = (
            f"etcd is empty, but disks of cluster {enumerate_some(lost)} are trying to register. Do not erase them; "
            "restore a backup: curve metadata restore FILE. If this is meant to be a new cluster, stop the daemons "
            "of those disks"
        )
        return [Reason("metadata_lost", what, critical=True)]
    if core.state.refusal is not None:
        return [Reason("metadata_outdated", str(core.state.refusal), critical=True)]
    now = core.clock.monotonic()
    in_use = [r for r in core.tables.chunkservers.values() if r.admin != RETIRED]
    if core.monitor.in_grace([r.id for r in in_use], now):
        missing = sum(1 for r in in_use if not core.monitor.heard(r.id) or not core.monitor.servers[r.id].full)
        return [
            Reason(
                "collecting_reports",
                f"this MDS became leader {now - core.monitor.started:.0f} s ago and is waiting for reports from "
                f"{missing} of {len(in_use)} chunkservers; no action is required",
            )
        ]
    reasons = [*_pools(core), *_chunkservers(core, in_use, now), *_copysets(core, now), *_space(core), *_clocks(core)]
    reasons += _restored(core)
    return sorted(reasons, key=lambda reason: not reason.critical)


def _restored(core: Core) -> Iterable[Reason]:
    tables = core.tables
    if tables.findings:
        kinds = Counter(kind for kind, _ in sorted(tables.findings))
        yield Reason(
            "restore_findings",
            "the metadata restore has findings to review: "
            f"{', '.join(f'{count} {kind}' for kind, count in kinds.items())}. List them with `curve metadata "
            "status`, then run: curve metadata accept",
        )
    if tables.cluster is not None and tables.cluster.restored_ms:
        late = sorted(core.monitor.leaders.keys() - tables.copysets.keys())
        if late:
            yield Reason(
                "restore_findings",
                f"{len(late)} copysets of pool {late[0][0]} were unavailable during the metadata restore, so volumes "
                "may be missing their data. To recover it, run: curve metadata restore --in-place --force",
            )


def _pools(core: Core) -> Iterable[Reason]:
    if all(pool.kind != BLOCK for pool in core.tables.pools.values()):
        yield Reason("no_pool", "there is no pool yet, so no volume can be created. Run: curve pool create")
    for pool in core.tables.pools.values():
        if pool.deleting:
            yield Reason(
                "pool_incomplete", f"the deletion of pool {pool.name} is not finished; delete it again to resume"
            )
        elif not pool.complete:
            yield Reason(
                "pool_incomplete", f"the creation of pool {pool.name} was interrupted; create it again to resume"
            )


def _chunkservers(core: Core, in_use: list[ChunkServerRecord], now: float) -> Iterable[Reason]:
    moves = core.scheduler_enabled(recover.NAME)
    for record in in_use:
        online = core.monitor.online(record.id, now)
        state = core.monitor.servers.get(record.id)
        silent = now - (state.last if state else core.monitor.started)
        holds = len(core.tables.copysets_of.get(record.id, ()))
        what = f"its {holds} copysets are {'' if moves else 'not '}being moved" if holds else "it holds no copysets"
        if state is not None and state.beat.disk is Disk.ERROR:
            yield Reason(
                "disk_error",
                f"the disk of {name(record)} has failed: {state.beat.disk_message or 'I/O errors'}. Replace it; {what}",
            )
        elif failing_disks.spared(record, core.now_ms()):
            yield Reason(
                "disk_error",
                f"{_describe_failures(record)}. Other disks failed at the same time, so it stays in use; look for a common "
                f"cause. Then run `curve chunkserver activate {record.id}`, or if the disk is faulty, "
                f"`curve chunkserver drain {record.id}`",
            )
        elif failing_disks.failing(record) and record.admin != READWRITE:
            yield Reason(
                "disk_error",
                f"{_describe_failures(record)}. Replace it; {what}. If the disk is healthy, run: "
                f"curve chunkserver activate {record.id}",
            )
        elif online is not Online.ONLINE and record.admin == PENDING and holds:
            yield Reason(
                "chunkserver_offline" if online is Online.OFFLINE else "chunkserver_unstable",
                f"{name(record)} has sent no heartbeat for {silent:.0f} s and is being drained; {holds} copysets "
                "still lack its replica. Restart it if its disk is healthy",
            )
        elif online is Online.OFFLINE:
            if record.admin == PENDING and not holds:
                continue
            yield Reason(
                "chunkserver_offline",
                f"{name(record)} has sent no heartbeat for {silent:.0f} s and is considered offline; {what}. Restart "
                f"it, or drain it: curve chunkserver drain {record.id}",
            )
        elif online is Online.UNSTABLE:
            left = max(0.0, core.config.heartbeat.offline_after - silent)
            yield Reason(
                "chunkserver_unstable",
                f"{name(record)} has sent no heartbeat for {silent:.0f} s. Restart it"
                + (f"; otherwise its replicas are rebuilt elsewhere in {left:.0f} s" if moves else ""),
            )
        elif state is not None and state.beat.disk is Disk.FULL:
            todo = (
                "Delete volumes or add chunkservers"
                if record.kind == BLOCK
                else "Free up space on the disk, or delete files"
            )
            yield Reason("disk_full", f"the disk of {name(record)} is full and rejects writes. {todo}")
        if state is not None and state.halted:
            yield _halted(record, [one.halted for key in state.halted if (one := state.replicas[key]).halted])


def _describe_failures(record: ChunkServerRecord) -> str:
    return (
        f"the disk of {name(record)} failed {failing_disks.FAILURES} times within "
        f"{failing_disks.WITHIN_DAYS} days, most recently with: {record.disk_failure}"
    )


def _halted(record: ChunkServerRecord, found: list[tuple[str, int]]) -> Reason:
    why, since = min(found, key=lambda each: each[1])
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(since / 1000))
    return Reason(
        "replica_halted",
        f"{len(found)} replicas on {name(record)} have halted because they received data from a newer version, the "
        f"first at {when}: {why}. Upgrade that daemon; the replicas then resume automatically, without data loss",
    )


def _copysets(core: Core, now: float) -> Iterable[Reason]:
    waiting, unavailable, lost, creating = [], [], [], 0
    picture = view(core.tables, core.monitor, core.operators.steps(), now=now, per_node=1)
    for group in picture.noticed():
        record = core.tables.copysets[group.key]
        text = f"{record.pool}/{record.id}"
        if not core.monitor.available(record, now, patient=True):
            if record.established:
                unavailable.append(text)
            else:
                creating += 1
        elif group.lost:
            lost.append(text)
        elif len(group.members) < group.replicas:
            waiting.append(text)
    if unavailable:
        yield Reason(
            "copyset_unavailable",
            f"{len(unavailable)} copysets have no leader with a quorum, so I/O to their chunks is blocked: "
            f"{enumerate_some(unavailable)}. Start the chunkservers that are reported as unstable or offline",
            critical=True,
        )
    if creating:
        yield Reason("copyset_creating", f"{creating} copysets are being created; no action is required")
    if lost:
        yield Reason(
            "replica_lost",
            f"{len(lost)} copysets have a corrupt or missing replica, which is being rebuilt: {enumerate_some(lost)}",
        )
    if waiting:
        yield Reason(
            "copyset_degraded",
            f"{len(waiting)} copysets have fewer replicas than they should: {enumerate_some(waiting)}",
        )
    stuck = recover.stuck(picture)
    if stuck:
        yield Reason(
            "recovery_stuck",
            f"{len(stuck)} copysets have lost a replica that cannot be rebuilt, because no chunkserver in an unused "
            f"zone is available: {_names(stuck)}. Restart the failed chunkserver, or add one in its zone",
        )
    crowded = copyset_balance.crowded(picture)
    if crowded:
        yield Reason(
            "zone_shared",
            f"{len(crowded)} copysets have two replicas in one zone: {_names(crowded)}. The replicas are moved to "
            "other zones automatically; add a chunkserver in another zone if there is none",
        )
    yield from _behind(core, picture)
    yield from _drains(core, picture)
    yield from _switched_off(core, picture)


def _behind(core: Core, picture: View) -> Iterable[Reason]:
    """Report online chunkservers whose replicas lag behind, unless they are already reported as lost or halted."""
    found: dict[int, list[Group]] = {}
    for group in picture.noticed():
        record = core.tables.copysets[group.key]
        for member in core.monitor.behind(record) - group.lost - core.monitor.halted(record):
            if member in picture.nodes and picture.nodes[member].online:
                found.setdefault(member, []).append(group)
    for number, groups in sorted(found.items()):
        yield Reason(
            "replica_behind",
            f"{name(core.tables.chunkservers[number])} is running, but lacks the latest writes of {len(groups)} "
            f"copysets: {_names(groups)}. Do not stop any other chunkserver. Unless it is catching up after an "
            f"outage, check its disk and network, or drain it: curve chunkserver drain {number}",
        )


def _drains(core: Core, picture: View) -> Iterable[Reason]:
    for number, groups in sorted(copyset_balance.stuck(picture).items()):
        yield Reason(
            "drain_stuck",
            f"{name(core.tables.chunkservers[number])} cannot be drained: no chunkserver in an unused zone can take "
            f"{len(groups)} of its copysets: {_names(groups)}. Add a chunkserver, or cancel the drain: curve "
            f"chunkserver activate {number}",
        )


def _switched_off(core: Core, picture: View) -> Iterable[Reason]:
    """Report disabled schedulers, but only while they have pending work, because disabling one is deliberate."""
    work = {
        recover.NAME: recover.damaged(picture),
        replica_count.NAME: [g for g in picture.noticed() if len(g.members) < g.replicas],
        copyset_balance.NAME: [g for g in picture.noticed() if any(picture.drains(m) for m in g.members)],
    }
    for scheduler, waiting in work.items():
        if waiting and not core.scheduler_enabled(scheduler):
            yield Reason(
                "scheduler_off",
                f"{len(waiting)} copysets are waiting for the {scheduler} scheduler, which is disabled. To enable "
                f"it, run: curve scheduler enable {scheduler}",
            )


def _space(core: Core) -> Iterable[Reason]:
    for pool in core.tables.pools.values():
        total = used = 0
        for member in core.members_of_pool(pool):
            capacity, taken = core.reported(member)
            total, used = total + capacity, used + taken
        if total and used / total >= NEARLY_FULL:
            yield Reason(
                "pool_nearly_full",
                f"pool {pool.name} is {100 * used / total:.0f} % full ({format_size(total - used)} of "
                f"{format_size(total)} raw capacity is left). Add chunkservers or delete volumes",
            )


def _clocks(core: Core) -> Iterable[Reason]:
    for server, ahead in sorted(core.time.wrong().items()):
        machine = f"server {server}" if server else f"the machine of the leading MDS ({core.config.name})"
        yield Reason(
            "clock_wrong",
            f"the clock of {machine} is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} the others. I/O "
            "is not affected, but each machine validates certificates with its own clock. Set up NTP on that machine",
        )
