"""Health checks of single chunkservers and metaservers, and of their disks.

A `ChunkServerRecord` is what etcd stores about a server. Its `ServerState` is what this MDS leader has heard from it,
including the last heartbeat (`beat`), and is None if it has sent none to this leader.

A disk is *failing* after several I/O failures within a few days, even if it works at present. It is then drained
automatically. It is *exempt* from that if other disks failed at the same time, because the cause is probably shared,
and draining them all would leave no space for rebuilding.
"""

import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from curve_storage.diagnosis.catalog import remedy, remedy_for_erased_disks
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey
from curve_storage.mds.health_checks.reason import (
    HealthReason,
    describe_server,
    list_volumes,
    local_pool_id,
)
from curve_storage.mds.schedulers import recover
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, build_chunkserver_view
from curve_storage.mds.view.disks import find_replacement, is_gone
from curve_storage.mds.view.reports import DiskState, OnlineState, ServerState
from curve_storage.untrusted import shell_word


def find_rebuild_obstacles(context: MdsContext, survey: CopysetSurvey, now: float) -> dict[str, str]:
    """Return why the replicas of a lost disk cannot be moved, by the name of each pool in which that is so."""
    tables = context.tables
    usable: dict[str, list[str]] = defaultdict(list)
    for record in tables.chunkservers.values():
        if build_chunkserver_view(tables, context.monitor, record.id, now).takes_replicas:
            usable[record.pool].append(record.zone)
    without_quorum = {pool for pool, _ in survey.unavailable}
    obstacles = {}
    for pool in tables.pools.values():
        zones = usable[pool.name]
        if len(zones) < pool.replicas or len(set(zones)) < pool.zones:
            obstacles[pool.name] = "no other disk in a suitable zone can take them"
        elif not context.scheduler_enabled(recover.NAME):
            obstacles[pool.name] = f"the {recover.NAME} scheduler is disabled"
        elif pool.id in without_quorum:
            obstacles[pool.name] = "a move needs a quorum, which some copysets have lost"
    return obstacles


def with_rescue_advice(reasons: list[HealthReason]) -> list[HealthReason]:
    """Append to each report of an erased disk the command that declares all the erased disks lost."""
    advice = remedy_for_erased_disks(each.chunkserver_id for each in reasons if each.code == "disk_erased")
    return [
        replace(each, message=f"{each.message}. {advice}") if each.code == "disk_erased" else each for each in reasons
    ]


def check_chunkserver(
    context: MdsContext, record: ChunkServerRecord, now: float, obstacle: str = ""
) -> Iterable[HealthReason]:
    """Report a chunkserver or metaserver that is down, has halted replicas, or whose disk has failed or is full.

    `obstacle` says why its replicas cannot be moved, if that is so.

    Only the first problem that applies is reported, apart from halted replicas. The administrative state (`admin`) is
    READWRITE for a disk in use, and PENDING for one that is being drained. A silent disk is first UNSTABLE, and becomes
    OFFLINE when its replicas are due to be rebuilt elsewhere.
    """
    online = context.monitor.online(record.id, now)
    state = context.monitor.servers.get(record.id)
    silent_seconds = now - (state.last_seen if state else context.monitor.started)
    copysets = len(context.tables.copysets_on_disk(record.id))
    moves = f"not being moved, because {obstacle}" if obstacle else "being moved"
    recovery = f"its {copysets} copysets are {moves}" if copysets else "it holds no copysets"
    is_silent = online is not OnlineState.ONLINE and is_gone(context.tables, context.monitor, record.id, now)
    # A disk that has been drained is no longer needed.
    is_needed = copysets or record.admin != PENDING
    if is_silent and is_needed and (replacement := find_replacement(context.tables, record)):
        yield HealthReason(
            "disk_erased",
            f"{describe_server(record)} was erased or replaced, because disk {replacement.id} has registered in its "
            f"place; {recovery}",
        )
    elif state is not None and state.beat.disk is DiskState.ERROR:
        yield HealthReason(
            "disk_error",
            f"the disk of {describe_server(record)} has failed: {state.beat.disk_message or 'I/O errors'}. "
            f"Replace it; {recovery}",
        )
    elif failing_disks.is_exempt_from_drain(record, context.now_ms()):
        yield HealthReason(
            "disk_error",
            f"{describe_failures(record)}. Other disks failed at the same time, so it stays in use; look for a "
            f"common cause. Then run `curve chunkserver activate {shell_word(record.disk_id)}`, or if the disk is "
            f"faulty, `curve chunkserver drain {shell_word(record.disk_id)}`",
        )
    # A failing disk that is still READWRITE gets here only when its failures are too old to count.
    elif failing_disks.is_failing(record) and record.admin != READWRITE:
        yield HealthReason(
            "disk_error",
            f"{describe_failures(record)}. Replace it; {recovery}. If the disk is healthy, run: "
            f"curve chunkserver activate {shell_word(record.disk_id)}",
        )
    # The advice of the next two branches, to drain the disk or to wait for a rebuild, does not fit one that is already
    # being drained.
    elif online is not OnlineState.ONLINE and record.admin == PENDING and copysets:
        yield HealthReason(
            "chunkserver_offline" if online is OnlineState.OFFLINE else "chunkserver_unstable",
            f"{describe_server(record)} has sent no heartbeat for {silent_seconds:.0f} s and is being drained; "
            f"{copysets} copysets still lack its replica. Restart it if its disk is healthy",
        )
    elif online is OnlineState.OFFLINE:
        # A disk that has been drained is no longer needed.
        if record.admin == PENDING and not copysets:
            return
        yield HealthReason(
            "chunkserver_offline",
            f"{describe_server(record)} has sent no heartbeat for {silent_seconds:.0f} s and is considered "
            f"offline; {recovery}. Restart it, or drain it: curve chunkserver drain {shell_word(record.disk_id)}",
        )
    elif online is OnlineState.UNSTABLE:
        left = max(0.0, context.config.heartbeat.offline_after - silent_seconds)
        outlook = (
            f". Its replicas cannot be rebuilt, because {obstacle}"
            if obstacle
            else f"; otherwise its replicas are rebuilt elsewhere in {left:.0f} s"
        )
        yield HealthReason(
            "chunkserver_unstable",
            f"{describe_server(record)} has sent no heartbeat for {silent_seconds:.0f} s. "
            f"Restart it{outlook if copysets else ''}",
        )
    elif state is not None and state.beat.disk is DiskState.FULL:
        todo = (
            "Delete volumes or add chunkservers"
            if record.kind == BLOCK
            else "Free up space on the disk, or delete files"
        )
        yield HealthReason("disk_full", f"the disk of {describe_server(record)} is full and rejects writes. {todo}")
    if state is not None and state.halted:
        yield report_halted(record, state)


def check_corrupt_blocks(context: MdsContext, disks: list[ChunkServerRecord]) -> Iterable[HealthReason]:
    """Report the volumes with corrupt blocks that no other replica can repair."""
    for record in disks:
        state = context.monitor.servers.get(record.id)
        entries = context.tables.entries
        if state is not None and (volumes := [entries[i] for i in state.beat.damaged_volumes if i in entries]):
            yield HealthReason(
                "volumes_damaged",
                f"{describe_server(record)} has corrupt blocks of {list_volumes(context, volumes)}, and there is no "
                f"other replica. {remedy('volumes_damaged')}",
                chunkserver_id=record.id,
                pool_id=local_pool_id(context, record.id),
                volume_ids=tuple(each.id for each in volumes),
            )


def describe_failures(record: ChunkServerRecord) -> str:
    """Describe a disk that has failed repeatedly."""
    return (
        f"the disk of {describe_server(record)} failed {failing_disks.MAX_FAILURES} times within "
        f"{failing_disks.WITHIN_DAYS} days, most recently with: {record.disk_failure}"
    )


def report_halted(record: ChunkServerRecord, state: ServerState) -> HealthReason:
    """Return the health reason for a daemon whose replicas have halted on receiving data from a newer version."""
    halts = [one.halted for key in state.halted if (one := state.replicas[key]).halted]
    # Each halt is a pair of its reason and its time. Report the earliest.
    why, since = min(halts, key=lambda each: each[1])
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(since / 1000))
    return HealthReason(
        "replica_halted",
        f"{len(halts)} replicas on {describe_server(record)} have halted because they received data from a newer "
        f"version, the first at {when}: {why}. {remedy('replica_halted')}",
    )
