"""One word for the cluster's health, and the reasons with names and what to do. Pure over state and reports."""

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
SHOWN = 5


@dataclass(frozen=True, slots=True)
class Reason:
    code: str
    message: str
    critical: bool = False


@dataclass(slots=True)
class CopysetCounts:
    total: int = 0
    healthy: int = 0
    available: int = 0


def word(reasons: Iterable[Reason]) -> str:
    found = list(reasons)
    if any(reason.critical for reason in found):
        return UNAVAILABLE
    return DEGRADED if found else HEALTHY


def name(record: ChunkServerRecord) -> str:
    kind = "chunkserver" if record.kind == BLOCK else "metaserver"
    return f"{kind} {record.id} (server {record.server}, {record.address or 'address unknown'})"


def enumerate_some(items: list[str]) -> str:
    """The first few, and how many more."""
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
    """All reasons why the cluster is not healthy, the critical ones first."""
    if core.restoring:
        return [Reason("metadata_restoring", f"the metadata are being restored: {core.restoring}", critical=True)]
    if lost := core.lost_clusters():
        what = (
            f"etcd is empty, and there are disks of cluster {enumerate_some(lost)}. Keep them as they are, and restore "
            "a backup: curve metadata restore FILE. If this is meant to be a new cluster, stop their daemons"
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
                f"this MDS took over {now - core.monitor.started:.0f} s ago and waits for the reports of {missing} of "
                f"{len(in_use)} chunkservers; nothing needs to be done",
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
            f"the restore of the metadata has left {', '.join(f'{count} {kind}' for kind, count in kinds.items())}. "
            "Read them: curve metadata status. Then: curve metadata accept",
        )
    if tables.cluster is not None and tables.cluster.restored_ms:
        late = sorted(core.monitor.leaders.keys() - tables.copysets.keys())
        if late:
            yield Reason(
                "restore_findings",
                f"{len(late)} copysets of pool {late[0][0]} were away during the restore of the metadata, and volumes "
                "may lack what they hold: curve metadata restore --in-place --force",
            )


def _pools(core: Core) -> Iterable[Reason]:
    if all(pool.kind != BLOCK for pool in core.tables.pools.values()):
        yield Reason("no_pool", "there is no pool yet, so no volume can be made: curve pool create")
    for pool in core.tables.pools.values():
        if pool.deleting:
            yield Reason("pool_incomplete", f"the deletion of pool {pool.name} is not finished: delete it again")
        elif not pool.complete:
            yield Reason("pool_incomplete", f"the creation of pool {pool.name} was cut short: create it again to go on")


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
                f"the disk of {name(record)} failed {failing_disks.FAILURES} times within {failing_disks.WITHIN_DAYS} days, last: "
                f"{record.disk_failure}. Others failed at the same time, so it stays in use: look for what they have "
                f"in common. Then: curve chunkserver activate {record.id}, or drain {record.id} if it is bad after all",
            )
        elif failing_disks.failing(record) and record.admin != READWRITE:
            yield Reason(
                "disk_error",
                f"the disk of {name(record)} failed {failing_disks.FAILURES} times within {failing_disks.WITHIN_DAYS} days, last: "
                f"{record.disk_failure}. Replace it; {what}. If it is good after all: "
                f"curve chunkserver activate {record.id}",
            )
        elif online is not Online.ONLINE and record.admin == PENDING and holds:
            yield Reason(
                "chunkserver_offline" if online is Online.OFFLINE else "chunkserver_unstable",
                f"{name(record)} has been silent for {silent:.0f} s and is being drained; {holds} copysets still lack "
                "its replica. Start it again if its disk is good",
            )
        elif online is Online.OFFLINE:
            if record.admin == PENDING and not holds:
                continue
            yield Reason(
                "chunkserver_offline",
                f"{name(record)} has been silent for {silent:.0f} s and counts as lost; {what}. Start it again, "
                f"or have it emptied: curve chunkserver drain {record.id}",
            )
        elif online is Online.UNSTABLE:
            left = max(0.0, core.config.heartbeat.offline_after - silent)
            yield Reason(
                "chunkserver_unstable",
                f"{name(record)} has been silent for {silent:.0f} s. Start it again"
                + (f"; in {left:.0f} s its data begin to be copied elsewhere" if moves else ""),
            )
        elif state is not None and state.beat.disk is Disk.FULL:
            todo = "Delete volumes or add chunkservers" if record.kind == BLOCK else "Free space on it, or remove files"
            yield Reason("disk_full", f"the disk of {name(record)} is full and takes no more writes. {todo}")
        if state is not None and state.halted:
            yield _halted(record, [one.halted for key in state.halted if (one := state.replicas[key]).halted])


def _halted(record: ChunkServerRecord, found: list[tuple[str, int]]) -> Reason:
    why, since = min(found, key=lambda each: each[1])
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(since / 1000))
    return Reason(
        "replica_halted",
        f"{len(found)} replicas on {name(record)} have stopped at something of a newer version, the first at {when}: "
        f"{why}. Run a newer version there: they go on by themselves, nothing of them is lost",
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
            f"{len(unavailable)} copysets have no leader with a quorum, I/O to their chunks waits: "
            f"{enumerate_some(unavailable)}. Start the chunkservers named here as silent",
            critical=True,
        )
    if creating:
        yield Reason("copyset_creating", f"{creating} copysets are being created; nothing needs to be done")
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
            f"{len(stuck)} copysets have a member that is lost, and no chunkserver in a free zone can take its place: "
            f"{_names(stuck)}. Start that chunkserver again or add one in its zone",
        )
    crowded = copyset_balance.crowded(picture)
    if crowded:
        yield Reason(
            "zone_shared",
            f"{len(crowded)} copysets have two replicas in one zone: {_names(crowded)}. They are moved to chunkservers "
            "in other zones; add one if there is none",
        )
    yield from _behind(core, picture)
    yield from _drains(core, picture)
    yield from _switched_off(core, picture)


def _behind(core: Core, picture: View) -> Iterable[Reason]:
    """Where nothing else that is said explains it."""
    found: dict[int, list[Group]] = {}
    for group in picture.noticed():
        record = core.tables.copysets[group.key]
        for member in core.monitor.behind(record) - group.lost - core.monitor.halted(record):
            if member in picture.nodes and picture.nodes[member].online:
                found.setdefault(member, []).append(group)
    for number, groups in sorted(found.items()):
        yield Reason(
            "replica_behind",
            f"{name(core.tables.chunkservers[number])} runs, but lacks the latest writes of {len(groups)} copysets: "
            f"{_names(groups)}. Stop no other chunkserver. Unless it is catching up after an absence, look at its disk "
            f"and its network, or have it emptied: curve chunkserver drain {number}",
        )


def _drains(core: Core, picture: View) -> Iterable[Reason]:
    for number, groups in sorted(copyset_balance.stuck(picture).items()):
        yield Reason(
            "drain_stuck",
            f"{name(core.tables.chunkservers[number])} is to be emptied, and no chunkserver in a free zone can take "
            f"{len(groups)} of its copysets: {_names(groups)}. Add one, or use it again: "
            f"curve chunkserver activate {number}",
        )


def _switched_off(core: Core, picture: View) -> Iterable[Reason]:
    """Only while it has something to do: who switches a scheduler off for an hour knows that."""
    work = {
        recover.NAME: recover.damaged(picture),
        replica_count.NAME: [g for g in picture.noticed() if len(g.members) < g.replicas],
        copyset_balance.NAME: [g for g in picture.noticed() if any(picture.drains(m) for m in g.members)],
    }
    for scheduler, waiting in work.items():
        if waiting and not core.scheduler_enabled(scheduler):
            yield Reason(
                "scheduler_off",
                f"{len(waiting)} copysets wait for the scheduler {scheduler}, which is switched off: "
                f"curve scheduler enable {scheduler}",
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
                f"{format_size(total)} raw are left). Add chunkservers or delete volumes",
            )


def _clocks(core: Core) -> Iterable[Reason]:
    for server, ahead in sorted(core.time.wrong().items()):
        machine = f"server {server}" if server else f"the machine of the leading MDS ({core.config.name})"
        yield Reason(
            "clock_wrong",
            f"the clock of {machine} is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} the others. "
            "I/O goes on; set up a time service there, since certificates are judged by each machine's own clock",
        )
