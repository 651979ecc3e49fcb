"""Derive findings from the metrics of the daemons.

`state` is the current state of the cluster, and `before` is that of a few seconds earlier, against which rates are
computed. A *claim* is a PVC, or a volume that has none. The thresholds come from the catalog of findings, which the
alert rules share.

A *scrape* has the metrics of one daemon, its `target`. A *series* has the `values` of all its metrics with the same
`labels`. `state.select` yields the scrape, the series and the value for each occurrence of a metric. `changes` yields
the target, the labels and the per-second rates of the counters for each series that has the metric in both states.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from statistics import median_low
from typing import Final

from curve_storage.diagnosis.catalog import claim_finding, make_finding, threshold
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.rates import changes, directory_path, measure_disks
from curve_storage.diagnosis.replications import list_replications
from curve_storage.diagnosis.report import Finding, format_latency
from curve_storage.units import MiB

_SLOW_SYNC_SECONDS: Final = threshold("disk_slow", "milliseconds") / 1000
_SLOW_SYNC_FACTOR: Final = threshold("disk_slow", "factor")
"""A disk is slow if its mean sync takes `_SLOW_SYNC_SECONDS`, and this many times as long as that of its peers."""
_MIN_SYNC_TOTAL_SECONDS: Final = 1.0
"""Less time than this in syncs is too little evidence, because every disk pauses occasionally."""
_LONG_STALL_SECONDS: Final = 4.0
"""A stall is reported without waiting for a second state if a request has been waiting for this many seconds."""
_OLD_UNSENT_SECONDS: Final = threshold("unsent_writes_old", "minutes") * 60
_STALE_BACKUP_HOURS: Final = threshold("backup_stale", "hours")
_EXPIRING_DAYS: Final = threshold("certificate_expiring", "days")
_FULL_QUOTA_FRACTION: Final = threshold("quota_exceeded", "percent") / 100
_FULL_STORE_FRACTION: Final = threshold("file_store_full", "percent") / 100


def check_metrics(state: ClusterState, before: ClusterState) -> Iterator[Finding]:
    """Yield the findings that follow from the daemons' metrics, such as slow disks.

    Checks that need rates are skipped if there is no earlier state, that is, if `before` is `state`. Every stall
    is then reported, because a short one cannot be told from a lasting one.
    """
    yield from _check_data_processes(state, before)
    yield from _check_io_errors(state, before)
    yield from _check_slow_disks(state, before)
    yield from _check_stores(state, before)
    yield from _check_quotas(state)
    yield from _check_ages(state)
    yield from _check_replications(state)
    yield from _check_memory(state)
    for scrape, _, blocks in state.select("curve_chunkserver_blocks_unrepairable_total"):
        if blocks:
            evidence = f"{scrape.target.name} has found {blocks:.0f} such blocks since it started"
            yield make_finding("blocks_unrepairable", f"daemon/{scrape.target.name}", evidence)
    yield from _check_backup_store(state)


def _check_backup_store(state: ClusterState) -> Iterator[Finding]:
    if (store_up := state.values("curve_snapshotclone_store_up")) and not any(store_up):
        evidence = state.unknown.get("backups", "no snapshotclone instance reaches the store")
        yield make_finding("backup_store_unavailable", "cluster", evidence)
    elif (writable := state.values("curve_snapshotclone_store_writable")) and not any(writable):
        yield make_finding("backup_store_unavailable", "cluster", "the store answers, but refuses writes")


def _claims_in(state: ClusterState, filesystem: str, node: str | None = None) -> list[str]:
    return [v.name for v in state.volumes if v.filesystem == filesystem and (node is None or node in v.nodes)]


def _find_conditions(state: ClusterState) -> dict[tuple[str, str], set[str]]:
    """Return the claims whose data process is not healthy, by condition and node.

    "stalled" means that I/O is blocked, and "fenced" that another node has taken the volume over. "broken" means that
    the file system on the device has become read-only or has shut down.
    """
    names = state.names_by_id()
    found: dict[tuple[str, str], set[str]] = defaultdict(set)
    for metric in ("curve_volume_condition", "curve_fs_mount_condition"):
        for scrape, series, value in state.select(metric):
            labels = series.labels
            node = scrape.target.node
            if value and labels["condition"] in ("stalled", "fenced", "failed", "broken"):
                claims = found[labels["condition"], node]
                if "filesystem" in labels:
                    claims.update(_claims_in(state, labels["filesystem"], node))
                elif labels["volume"] in names:
                    claims.add(names[labels["volume"]])
    return found


def _find_lasting_stalls(state: ClusterState, before: ClusterState) -> dict[str, set[str]]:
    """Return, by node, the claims that were stalled in the earlier state too, or have a request that is very old."""
    lasting: dict[str, set[str]] = defaultdict(set)
    for (condition, node), claims in _find_conditions(before).items():
        if condition == "stalled":
            lasting[node] = claims
    names = state.names_by_id()
    for scrape, series, age in state.select("curve_volume_oldest_request_seconds"):
        if age >= _LONG_STALL_SECONDS and series.labels["volume"] in names:
            lasting[scrape.target.node].add(names[series.labels["volume"]])
    return lasting


def _check_data_processes(state: ClusterState, before: ClusterState) -> Iterator[Finding]:
    """Report the data processes that their volume hosts describe as not healthy."""
    lasting_stalls = _find_lasting_stalls(state, before)
    for (condition, node), claims in _find_conditions(state).items():
        if condition == "stalled":
            # Every election and every upgrade causes a short stall.
            claims &= lasting_stalls[node]
        elif condition == "fenced":
            # The device that remains on a former node does not affect a volume that works on its new one.
            claims -= {volume.name for volume in state.volumes if volume.nodes and node not in volume.nodes}
        # A fenced device is reported even if it affects no claim, because it is still present on that node.
        if claims or condition == "fenced":
            evidence = f"the volume host on node {node} reports the condition {condition}"
            yield make_finding(f"volume_{condition}", f"node/{node}", evidence, claims)


def _check_io_errors(state: ClusterState, before: ClusterState) -> Iterator[Finding]:
    names = state.names_by_id()
    for target, labels, rates in changes(before, state, "curve_volume_errors_total"):
        if (errors := rates.get("curve_volume_errors_total")) and labels["volume"] in names:
            evidence = f"{errors:.1f} requests per second fail on node {target.node}"
            yield claim_finding("volume_io_errors", names[labels["volume"]], evidence)


def _check_slow_disks(state: ClusterState, before: ClusterState) -> Iterator[Finding]:
    """Report the disks whose syncs are slow, both in absolute terms and compared with the others in their pool."""
    loads = measure_disks(before, state)
    measured = [(disk, sync) for disk in state.disks if disk.id in loads and (sync := loads[disk.id].sync_latency)]
    for disk, latency in measured:
        syncs_per_second = loads[disk.id].syncs
        seconds_in_syncs = latency * syncs_per_second * (state.time - before.time)
        if latency < _SLOW_SYNC_SECONDS or seconds_in_syncs < _MIN_SYNC_TOTAL_SECONDS:
            continue
        place = (disk.kind, disk.pool)
        peers = [each for peer, each in measured if peer is not disk and (peer.kind, peer.pool) == place]
        if peers and latency >= _SLOW_SYNC_FACTOR * (usual := median_low(peers)):
            evidence = f"a sync takes {format_latency(latency)} on {disk}, and {format_latency(usual)} on its peers"
            claims = state.volumes_on_disk(disk.id)
            yield make_finding("disk_slow", f"disk/{disk.id}", evidence, claims, name=disk.name, places=[disk.place])


def _check_stores(state: ClusterState, before: ClusterState) -> Iterator[Finding]:
    """Report unreachable or full object stores, data that mounts cannot upload, and failing maintenance."""

    def report(code: str, labels: dict[str, str], evidence: str, node: str | None = None) -> Finding:
        name = labels["filesystem"]
        claims = _claims_in(state, name, node)
        return make_finding(code, f"filesystem/{name}", f"file system {name}: {evidence}", claims, name=name)

    # Errors count only if the same node has transferred nothing to or from the store in the same period.
    working = {
        (target.node, labels["filesystem"], labels["store"])
        for target, labels, rates in changes(before, state, "curve_fs_store_bytes_total")
        if rates.get("curve_fs_store_bytes_total")
    }
    for target, labels, rates in changes(before, state, "curve_fs_store_errors_total"):
        key = (target.node, labels["filesystem"], labels["store"])
        if rates.get("curve_fs_store_errors_total") and key not in working:
            evidence = f"requests from node {target.node} to store {labels['store']} fail"
            yield report("object_store_unavailable", labels, evidence, target.node)
    for _, series, is_up in state.select("curve_fs_store_up"):
        if not is_up:
            evidence = f"the maintenance worker cannot reach store {series.labels['store']}"
            yield report("object_store_unavailable", series.labels, evidence)
    for _, series, used in state.select("curve_fs_store_used_ratio"):
        if used > _FULL_STORE_FRACTION:
            yield report("file_store_full", series.labels, f"the stores are {used:.0%} full")
    for scrape, series, age in state.select("curve_fs_unsent_age_seconds"):
        if age >= _OLD_UNSENT_SECONDS:
            evidence = f"node {scrape.target.node} has held data for {age:.0f} s"
            yield report("unsent_writes_old", series.labels, evidence, scrape.target.node)
    for _, labels, rates in changes(before, state, "curve_fs_maintenance_failures_total"):
        # A series has rates only if its counter has changed, so the task has failed since the earlier state.
        if rates:
            yield report("maintenance_failing", labels, f"the task {labels['task']} has failed")


def _check_quotas(state: ClusterState) -> Iterator[Finding]:
    names = {volume.path: volume.name for volume in state.volumes}
    block_names = state.names_by_id()
    for unit in ("bytes", "inodes"):
        for _, series, used in state.select(f"curve_volume_used_{unit}"):
            # The limit of a block volume is the size of the file system on it.
            total = used + series.values.get(f"curve_volume_available_{unit}", math.inf)
            is_full = total != 0 and used >= _FULL_QUOTA_FRACTION * total
            if is_full and (name := block_names.get(series.labels["volume"])):
                yield claim_finding("quota_exceeded", name, f"{used:,.0f} of {total:,.0f} {unit} are used")
        for _, series, used in state.select(f"curve_fs_claim_used_{unit}"):
            # The limit of a shared PVC is its quota, and 0 means that it has none.
            quota = series.values.get(f"curve_fs_claim_quota_{unit}", 0)
            is_full = quota != 0 and used >= _FULL_QUOTA_FRACTION * quota
            if is_full and (name := names.get(directory_path(series.labels))):
                yield claim_finding("quota_exceeded", name, f"{used:,.0f} of {quota:,.0f} {unit} are used")


def _check_memory(state: ClusterState) -> Iterator[Finding]:
    for scrape, series, used in state.select("curve_volumehost_memory_bytes"):
        if 0 < (requested := series.values.get("curve_volumehost_memory_request_bytes", 0)) < used:
            node = scrape.target.node
            evidence = (
                f"the volume host on node {node} uses {used / MiB:.0f} MiB, and requests {requested / MiB:.0f} MiB"
            )
            yield make_finding("memory_request_low", f"node/{node}", evidence)


def _check_replications(state: ClusterState) -> Iterator[Finding]:
    for each in list_replications(state):
        subject = f"replication/{each.name}"
        if each.phase == "Superseded":
            yield make_finding("replication_superseded", subject, f"the other site of {each.name} has been promoted")
        elif each.is_lagging:
            evidence = f"{each.name} is {each.phase}, and has had no new point for {each.age:.0f} seconds"
            yield make_finding("replication_lagging", subject, evidence)


def _check_ages(state: ClusterState) -> Iterator[Finding]:
    """Report an old metadata backup, and certificates that expire soon."""
    backups = state.values("curve_metadata_backup_last_success_timestamp_seconds")
    if backups and (hours := (state.time - max(backups)) / 3600) > _STALE_BACKUP_HOURS:
        yield make_finding("backup_stale", "cluster", f"no backup has succeeded for {hours:.0f} hours")
    # The operator also exports the series of its other clusters. Use only those of the CurveCluster that is being
    # diagnosed, whose name its conditions provide.
    conditions = state.kubernetes.conditions if state.kubernetes else []
    for name in {f"{each.namespace}/{each.name}" for each in conditions if each.kind == "CurveCluster"}:
        for _, series, expiry in state.select("curve_certificate_expiry_timestamp_seconds"):
            if series.labels["curve_cluster"] == name and (days := (expiry - state.time) / 86400) < _EXPIRING_DAYS:
                evidence = f"the certificate {series.labels['role']} has {max(days, 0):.0f} days left"
                yield make_finding("certificate_expiring", "cluster", evidence)
