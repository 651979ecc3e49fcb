"""Evaluate the health of the cluster from its records and the chunkserver reports.

The result is a list of reasons, each with a stable code and a message that names the affected objects and the remedy.
The remedy is that of the diagnosis catalog, unless it depends on the object or its state. This module performs no I/O.

The checks of the cluster as a whole are here. Those of disks, copysets and local pools are in `health_checks`.

A *local pool* holds the local volumes, which have one replica. A *survey* is the result of examining all copysets.

In a *rescue*, a copyset that has lost its quorum continues from one replica. Its data is reported as `data_rescued`
until an administrator *accepts* that writes may be lost.

A `critical` reason makes the cluster unavailable, and any other makes it degraded. A RETIRED chunkserver has been taken
out of service.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from curve_storage.diagnosis.catalog import remedy, threshold
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey, CopysetSurveyor
from curve_storage.mds.health_checks.copysets import check_copysets
from curve_storage.mds.health_checks.disks import (
    check_chunkserver,
    check_corrupt_blocks,
    find_rebuild_obstacles,
    with_rescue_advice,
)
from curve_storage.mds.health_checks.local_pools import check_local_disks, check_local_pools
from curve_storage.mds.health_checks.lost_data import check_lost_data
from curve_storage.mds.health_checks.reason import (
    HealthReason,
    join_truncated,
    list_copysets,
    list_volumes,
    local_pool_id,
    merge_by_disk,
    with_store_users,
)
from curve_storage.mds.master_keys import encrypted_filesystems, encrypted_volumes
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.space_reserve import SpaceReserve
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.model.pool_names import is_local_pool
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

HEALTHY = "healthy"
DEGRADED = "degraded"
UNAVAILABLE = "unavailable"
NEARLY_FULL = threshold("pool_nearly_full", "percent") / 100
"""The fraction of a pool's raw capacity from which it is reported as nearly full."""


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


class ClusterHealth:
    """Evaluates the health of the cluster.

    Args:
        get_restore_status: Returns what a restore of the metadata is doing, or "" if there is none.
        get_lost_clusters: Returns the IDs of the clusters whose metadata etcd appears to have lost.
        get_space_reserve: Returns the volumes that get no more space on nearly full disks.
    """

    def __init__(
        self,
        context: MdsContext,
        surveyor: CopysetSurveyor,
        *,
        get_restore_status: Callable[[], str],
        get_lost_clusters: Callable[[], list[str]],
        get_space_reserve: Callable[[], SpaceReserve],
    ) -> None:
        self._context = context
        self._surveyor = surveyor
        self._get_restore_status = get_restore_status
        self._get_lost_clusters = get_lost_clusters
        self._get_space_reserve = get_space_reserve

    def count_copysets(self, survey: CopysetSurvey | None = None) -> CopysetCounts:
        """Count all copysets, the fully replicated ones, and those that can serve I/O.

        `survey` lists the unhealthy copysets. Without it, they are examined now, which blocks the event loop.
        """
        context = self._context
        survey = survey or self._surveyor.take_at_once()
        total = len(context.tables.copysets)
        return CopysetCounts(total, max(0, total - survey.not_healthy), max(0, total - survey.not_available))

    def evaluate(self, survey: CopysetSurvey | None = None) -> list[HealthReason]:
        """Return all reasons why the cluster is not healthy, with the critical ones first.

        Without a `survey`, the copysets are examined at once, which can block the event loop of a large cluster.

        A restore, lost or outdated metadata, and a leader that still lacks reports are each returned as the only
        reason, because the other checks would then judge incomplete information. The exception is `data_rescued`,
        which depends only on the records, and so is returned even while reports are lacking.
        """
        context = self._context
        now = context.clock.monotonic()
        in_use = [r for r in context.tables.chunkservers.values() if r.admin != RETIRED]
        if only_reason := self._check_metadata():
            return [only_reason]
        if collecting := _check_reports(context, in_use, now):
            # The operator keeps scheduled snapshots from expiring while `data_rescued` is reported, so include it.
            return [collecting, *(with_store_users(context.tables, each) for each in _check_rescued_data(context))]

        survey = survey or self._surveyor.take_at_once()
        obstacles = find_rebuild_obstacles(context, survey, now)
        reserve = self._get_space_reserve()
        reasons = [
            *_check_pools(context),
            *(
                replace(reason, chunkserver_id=r.id)
                for r in in_use
                if not r.is_local
                for reason in check_chunkserver(context, r, now, obstacles.get(r.pool, ""))
            ),
            *check_copysets(context, survey),
            *check_local_pools(context, survey, reserve),
            *check_local_disks(context, in_use, now),
            *check_lost_data(context),
            *check_corrupt_blocks(context, in_use),
            *_check_rescued_data(context),
            *_check_space(context, reserve),
            *_check_clocks(context),
            *_check_keys(context),
        ]
        reasons += _check_restore(context)
        # `merge_by_disk` keeps one of the equal reasons of a disk's processes. `with_store_users` adds to a reason the
        # file systems that store their objects in its volumes. `with_rescue_advice` adds a remedy for erased disks.
        reasons = [with_store_users(context.tables, each) for each in merge_by_disk(context, reasons)]
        return sorted(with_rescue_advice(reasons), key=lambda reason: not reason.critical)

    def _check_metadata(self) -> HealthReason | None:
        """Report metadata that cannot be served, because it is being restored, lost or outdated."""
        if restore_status := self._get_restore_status():
            return HealthReason(
                "metadata_restoring", f"the metadata is being restored: {restore_status}", critical=True
            )
        if lost := self._get_lost_clusters():
            what = (
                f"etcd has no pool, but disks of cluster {join_truncated(lost)} are trying to register. Do not erase "
                "them; restore a backup: curve metadata restore FILE. If this is meant to be a new cluster, stop the "
                "daemons of those disks"
            )
            return HealthReason("metadata_lost", what, critical=True)
        # The MDS refuses requests once it knows that its records are outdated, as after a rollback of etcd.
        if (refusal := self._context.state.refusal) is not None:
            return HealthReason("metadata_outdated", str(refusal), critical=True)
        return None


def _check_reports(context: MdsContext, in_use: list[ChunkServerRecord], now: float) -> HealthReason | None:
    """Report that this MDS has just become leader, and still waits for chunkservers to list their replicas."""
    monitor = context.monitor
    if not monitor.in_grace([r.id for r in in_use], now):
        return None
    missing = {r.disk_id for r in in_use if not (monitor.has_reported(r.id) and monitor.servers[r.id].has_full_report)}
    return HealthReason(
        "collecting_reports",
        f"this MDS became leader {now - monitor.started:.0f} s ago and is waiting for reports from "
        f"{len(missing)} of {len({r.disk_id for r in in_use})} chunkservers. {remedy('collecting_reports')}",
    )


def _check_restore(context: MdsContext) -> Iterable[HealthReason]:
    """Report what a finished restore of the metadata has left for an administrator.

    That is the problems that it has recorded in `tables.findings`, and the copysets that chunkservers have but the
    metadata lacks, because they are newer than the backup and all their members were down during the restore.
    """
    tables = context.tables
    if kinds := Counter(kind for kind, _ in sorted(tables.findings) if kind != restore_findings.POOL_RESCUED):
        counts = ", ".join(f"{count} {kind}" for kind, count in kinds.items())
        advice = "List them with `curve metadata status`, then run: curve metadata accept"
        if restore_findings.may_miss_data(tables):
            advice = (
                "List them with `curve metadata status`. Volumes may LACK DATA that only lost disks had, so I/O to "
                f"unallocated space waits, and snapshots are refused. {restore_findings.MISSING_REMEDY}"
            )
        yield HealthReason("restore_findings", f"the metadata restore has findings to review: {counts}. {advice}")
    if unknown := context.unknown_copysets():
        holders = sorted({holder for key in unknown for holder in context.monitor.holders[key]})
        yield HealthReason(
            "restore_findings",
            f"{len(unknown)} copysets are missing from the metadata, so volumes may LACK their data: "
            f"{list_copysets(unknown)}. Their replicas on chunkservers "
            f"{join_truncated(list(map(str, holders)))} are kept. To recover the data, start all their members and "
            "run: curve metadata restore --in-place --force. To give it up, drain those chunkservers",
        )


def _check_rescued_data(context: MdsContext) -> Iterable[HealthReason]:
    """Report the volumes and file systems that may have lost writes in a rescue, until that is accepted."""
    tables = context.tables
    volumes = [
        entry for each in sorted(tables.rescued_volumes) if tables.has_usable_data(entry := tables.entries[each])
    ]
    filesystems = [each.name for each in tables.filesystems.values() if each.rescued_ms]
    names = [list_volumes(context, volumes)] if volumes else []
    if filesystems:
        names.append(f"the file systems {join_truncated(filesystems)}")
    found = [str(each.id) for each in tables.findings.values() if restore_findings.may_have_been_rescued(tables, each)]
    if found:
        names.append(f"the found file systems {join_truncated(found)} (adopt them first; see `curve metadata status`)")
    if any(kind == restore_findings.POOL_RESCUED for kind, _ in tables.findings):
        names.append("whatever was created after the restored metadata (it may be missing altogether)")
    if any(isinstance(each.holder, ObjectServerHolder) for each in volumes):
        names.append("the shared files whose contents are in these volumes")
    if names:
        waiting = sum(each.needs_repair for each in volumes)
        progress = f"; {waiting} volumes cannot be used until the rescue has finished" if waiting else ""
        yield HealthReason(
            "data_rescued",
            f"{' and '.join(names)} may LACK the last writes, after a rescue from a minority of replicas"
            f"{progress}. {remedy('data_rescued')}",
            volume_ids=tuple(each.id for each in volumes),
            filesystems=tuple(filesystems),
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
                f"curve pool delete {shell_word(pool.name)}",
                pool_id=pool.id,
            )
        elif not pool.complete:
            yield HealthReason(
                "pool_incomplete",
                f"the creation of pool {pool.name} was interrupted. To resume it, run `curve pool create "
                f"{shell_word(pool.name)}` with the same options",
                pool_id=pool.id,
            )


def _check_space(context: MdsContext, reserve: SpaceReserve) -> Iterable[HealthReason]:
    tables = context.tables
    # The last part of each disk is reserved for volumes that store no more than their size. `reserve.volumes` are those
    # that snapshots have made larger. `check_local_pools` reports the local ones.
    blocked = [each for each in map(tables.entries.get, reserve.volumes) if each and not is_local_pool(each.pool)]
    if paths := [tables.path(each) for each in blocked]:
        disks = [str(disk) for disk in dict.fromkeys(map(tables.disk_of, reserve.disks))]
        yield HealthReason(
            "snapshots_block_writes",
            f"the snapshots of {join_truncated(paths)} take space that is promised to other volumes, so writes to "
            f"these volumes wait if they need space on the nearly full chunkservers "
            f"{join_truncated(disks)}. {remedy('snapshots_block_writes')}",
            volume_ids=tuple(each.id for each in blocked),
        )
    for pool in context.tables.pools.values():
        total = used = 0
        # A disk whose use is unknown must not make the pool look emptier.
        for member in filter(context.is_usage_known, context.members_of_pool(pool)):
            capacity, taken = context.process_usage(member)
            total += capacity
            used += taken
        if total and used / total >= NEARLY_FULL:
            yield HealthReason(
                "pool_nearly_full",
                f"pool {pool.name} is {100 * used / total:.0f} % full ({format_size(total - used)} of "
                f"{format_size(total)} raw capacity is left). {remedy('pool_nearly_full')}",
                pool_id=pool.id,
            )


def _check_keys(context: MdsContext) -> Iterable[HealthReason]:
    keys = context.master_keys
    tables = context.tables
    if keys.error is not None:
        yield HealthReason("keyring_unreadable", str(keys.error))
    volumes = [(entry, key) for entry, key in encrypted_volumes(tables) if not keys.wrapper.find_master(key)]
    filesystems = [(name, key) for name, key in encrypted_filesystems(tables) if not keys.wrapper.find_master(key)]
    locked = [(f"the file system {name}", key) for name, key in filesystems]
    locked += [(entry.original_path or tables.path(entry), key) for entry, key in volumes]
    if paths := [path for path, _ in locked]:
        yield HealthReason(
            "key_missing",
            f"the keyring lacks the key {join_truncated(sorted({key.master for _, key in locked}))}, or has a "
            f"different key of that name, so {join_truncated(paths)} cannot be opened. {remedy('key_missing')}",
            volume_ids=tuple(entry.id for entry, _ in volumes),
            filesystems=tuple(name for name, _ in filesystems),
        )
    if problem := keys.check_keyring(tables):
        yield HealthReason("keyring_outdated", str(problem))


def _check_clocks(context: MdsContext) -> Iterable[HealthReason]:
    for server, ahead in sorted(context.clock.skewed_servers().items()):
        disks = (
            each for each in context.tables.chunkservers.values() if each.server == server and each.admin != RETIRED
        )
        machine = f"server {server}" if server else f"the machine of the leading MDS ({context.config.name})"
        yield HealthReason(
            "clock_wrong",
            f"the clock of {machine} is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} the others. I/O "
            "is not affected, but each machine validates certificates with its own clock. " + remedy("clock_wrong"),
            # A machine with only local disks affects no other pool, so the reason names a local pool. `local_pool_id`
            # is 0 for any other disk, and the minimum of 0 then makes this a reason of the whole cluster.
            pool_id=min((local_pool_id(context, each.id) for each in disks), default=0),
        )
