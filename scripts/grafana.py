"""Generate the Grafana dashboards of the Helm chart."""

import re
from dataclasses import dataclass
from pathlib import Path

from grafana_foundation_sdk.builders import common, dashboard, prometheus, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    DashboardLinkType,
    DataSourceRef,
    VariableOption,
    VariableRefresh,
)

DIRECTORY = Path(__file__).resolve().parents[1] / "charts" / "curve" / "monitoring"
SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
CLUSTER = 'curve_cluster="$curve_cluster"'
CLAIM = "namespace, persistentvolumeclaim"
DISK = "node, kind, disk"
STORE = "filesystem, store"


@dataclass(frozen=True)
class Chart:
    """One panel. Its query has no label matchers, because `Board` adds them. `unit` is one of Grafana's unit IDs."""

    title: str
    unit: str
    query: str


@dataclass(frozen=True)
class Board:
    """One dashboard. Each label in `filters` becomes a variable, whose values come from the `sources` metrics."""

    title: str
    charts: list[Chart]
    filters: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()

    @property
    def uid(self) -> str:
        return "curve-" + self.title.lower().replace(" ", "-")


def gauge(metric: str, by: str = "curve_cluster") -> str:
    # During a failover, two leaders can briefly export the same series, so a sum would be too high.
    return f"max by ({by}) ({metric})"


def rate(metric: str, by: str = "curve_cluster") -> str:
    return f"sum by ({by}) (rate({metric}[$__rate_interval]))"


def hourly(metric: str, by: str = "curve_cluster") -> str:
    """Return the increase during the last hour, for events that are too rare for a rate per second."""
    return f"sum by ({by}) (increase({metric}[1h]))"


def p99(histogram: str, by: str) -> str:
    return f"histogram_quantile(0.99, {rate(f'{histogram}_bucket', f'le, {by}')})"


def top(query: str) -> str:
    return f"topk(20, {query})"


def traffic(subject: str, histogram: str, byte_counter: str, by: str) -> list[Chart]:
    """Return a row with the request rate, the throughput and the latency."""
    return [
        Chart(f"{subject}: requests", "ops", top(rate(f"{histogram}_count", by))),
        Chart(f"{subject}: throughput", "binBps", top(rate(byte_counter, by))),
        Chart(f"{subject}: p99 latency", "s", top(p99(histogram, by))),
    ]


_HITS, _MISSES = (rate(f"curve_fs_cache_{kind}_total", "filesystem, node") for kind in ("hits", "misses"))
BOARDS = [
    Board(
        "Cluster",
        [
            Chart("Health", "bool", gauge("curve_cluster_health", "state")),
            Chart("Health reasons", "bool", gauge("curve_cluster_health_reason", "reason")),
            Chart("Copysets", "short", gauge("curve_mds_copysets", "state")),
            *traffic("Block volumes", "curve_volume_request_seconds", "curve_volume_bytes_total", "operation"),
            Chart("Pool use", "percentunit", gauge("curve_pool_used_bytes / curve_pool_capacity_bytes", "pool")),
            Chart("Free space", "bytes", gauge("curve_pool_capacity_bytes - curve_pool_used_bytes", "pool")),
            Chart("Disks", "short", gauge("curve_mds_chunkservers", "kind, state")),
            Chart("Left to rebuild", "bytes", gauge("curve_rebuild_remaining_bytes")),
            Chart("Rebuild throughput", "binBps", rate("curve_rebuild_bytes_total")),
            Chart("etcd: p99 latency", "s", p99("curve_etcd_seconds", "pod")),
            Chart("Snapshots", "short", gauge("curve_mds_snapshots", "state")),
            Chart("Encrypted volumes by key", "short", gauge("curve_mds_encrypted_volumes", "key")),
            Chart("Encrypted file systems by key", "short", gauge("curve_mds_encrypted_filesystems", "key")),
            Chart("Backup age", "s", top("time() - " + gauge("curve_backup_last_success_timestamp_seconds", "path"))),
            Chart("Versions", "short", "count by (component, version) (curve_build_info)"),
        ],
    ),
    Board(
        "Disks",
        [
            Chart("Up", "bool", gauge("curve_disk_up", DISK)),
            Chart("Use", "percentunit", gauge("curve_disk_used_bytes / curve_disk_capacity_bytes", DISK)),
            Chart("Copysets", "short", gauge("curve_disk_copysets", DISK)),
            *traffic("Chunkservers", "curve_chunkserver_io_seconds", "curve_chunkserver_io_bytes_total", "pod"),
            Chart("Disk sync: p99 latency", "s", top(p99("curve_raft_log_sync_seconds", "pod"))),
            Chart("Written to the log", "Bps", rate("curve_raft_log_written_bytes_total", "pod")),
            Chart("Written straight to chunk files", "Bps", rate("curve_raft_external_written_bytes_total", "pod")),
            Chart("Raft leaders", "short", gauge("curve_raft_leaders", "pod")),
            Chart("Repaired blocks", "cps", rate("curve_chunkserver_blocks_repaired_total", "pod")),
        ],
        filters=("node",),
        sources=("curve_disk_up",),
    ),
    Board(
        "PVCs",
        [
            *traffic("Block PVCs", "curve_volume_request_seconds", "curve_volume_bytes_total", CLAIM),
            Chart("Throttled requests", "short", top(rate("curve_volume_throttled_seconds_total", CLAIM))),
            Chart("Oldest request", "s", top(gauge("curve_volume_oldest_request_seconds", CLAIM))),
            Chart("I/O errors", "cps", top(rate("curve_volume_errors_total", CLAIM))),
            Chart("Block PVCs: used space", "bytes", top(gauge("curve_volume_used_bytes", CLAIM))),
            Chart("Block PVCs: allocated space", "bytes", top(gauge("curve_volume_allocated_bytes", CLAIM))),
            Chart("Block PVCs: held by snapshots", "bytes", top(gauge("curve_volume_held_bytes", CLAIM))),
            *traffic("Shared PVCs", "curve_fs_claim_request_seconds", "curve_fs_claim_bytes_total", CLAIM),
            Chart("Shared PVCs: used space", "bytes", top(gauge("curve_fs_claim_used_bytes", CLAIM))),
            Chart("Shared PVCs: allocated space", "bytes", top(gauge("curve_fs_claim_allocated_bytes", CLAIM))),
            Chart("Shared PVCs: held by snapshots", "bytes", top(gauge("curve_fs_claim_held_bytes", CLAIM))),
            Chart("Shared PVCs: inodes", "short", top(gauge("curve_fs_claim_used_inodes", CLAIM))),
            Chart("Healthy replicas", "short", f"bottomk(20, {gauge('curve_volume_healthy_replicas', CLAIM)})"),
        ],
        filters=("namespace", "persistentvolumeclaim"),
        sources=("curve_volume_size_bytes", "curve_fs_claim_used_bytes"),
    ),
    Board(
        "File systems",
        [
            *traffic("Mounts", "curve_fs_request_seconds", "curve_fs_bytes_total", "filesystem, operation"),
            Chart("Metadata operations", "ops", rate("curve_fs_operations_total", "operation")),
            Chart("Cache hit ratio", "percentunit", f"{_HITS} / ({_HITS} + {_MISSES})"),
            Chart("Unsent data", "bytes", "sum by (filesystem, node) (curve_fs_unsent_bytes)"),
            *traffic("Object stores", "curve_fs_store_request_seconds", "curve_fs_store_bytes_total", STORE),
            Chart("Object stores: errors", "cps", rate("curve_fs_store_errors_total", STORE)),
            Chart("Stored data", "bytes", gauge("curve_fs_data_bytes", "filesystem, state")),
            Chart("Direct reads", "Bps", rate("curve_fs_direct_read_bytes_total", STORE)),
            Chart("Direct reads: fallbacks", "cps", rate("curve_fs_direct_read_fallbacks_total", STORE)),
            Chart("Store use", "percentunit", gauge("curve_fs_store_used_ratio", "filesystem")),
            Chart("Files by partition", "short", gauge("curve_fs_partition_files", "filesystem, partition")),
            Chart("Snapshots", "short", gauge("curve_fs_snapshots", "filesystem")),
            Chart("Directories that wait for space", "short", gauge("curve_fs_throttled_directories", "filesystem")),
        ],
        filters=("filesystem",),
        sources=("curve_fs_data_bytes",),
    ),
    Board(
        "Backups",
        [
            Chart("Complete backups", "short", top(gauge("curve_backups", "path"))),
            Chart(
                "Metadata backup age", "s", "time() - " + gauge("curve_metadata_backup_last_success_timestamp_seconds")
            ),
            Chart("Active instance", "bool", gauge("curve_snapshotclone_leader", "pod")),
            Chart("Unfinished tasks", "short", gauge("curve_snapshotclone_tasks", "kind, state")),
            Chart("Ended tasks per hour", "short", hourly("curve_snapshotclone_finished_tasks_total", "kind, result")),
            Chart("Stopped tasks per hour", "short", hourly("curve_snapshotclone_stopped_tasks_total", "reason")),
            Chart("Task throughput", "binBps", rate("curve_snapshotclone_transferred_bytes_total", "kind")),
            Chart("Upload throughput", "binBps", rate("curve_snapshotclone_uploaded_bytes_total")),
            Chart("Transfers by other pods", "ops", rate("curve_snapshotclone_shared_transfers_total", "result")),
            Chart("Shared files per hour", "short", hourly("curve_snapshotclone_files_total", "kind")),
            Chart("Store: up", "bool", gauge("curve_snapshotclone_store_up", "pod")),
            Chart("Store: writable", "bool", gauge("curve_snapshotclone_store_writable", "pod")),
            Chart("Store: size", "bytes", gauge("curve_snapshotclone_stored_bytes")),
            Chart("Verification: throughput", "binBps", rate("curve_snapshotclone_verified_bytes_total")),
            Chart("Verification: time for all data", "s", gauge("curve_snapshotclone_verification_cycle_seconds")),
            Chart("Damaged objects per hour", "short", hourly("curve_snapshotclone_damaged_objects_total")),
            Chart("Collector: deleted data per hour", "bytes", hourly("curve_snapshotclone_collected_bytes_total")),
            Chart("Collector: errors per hour", "short", hourly("curve_snapshotclone_collector_errors_total")),
            Chart("REST requests", "reqps", rate("curve_snapshotclone_rest_requests_total", "status")),
            Chart("Failing schedules", "short", gauge("curve_operator_failing_snapshot_schedules", "pod")),
            Chart("Scheduled snapshots per hour", "short", hourly("curve_operator_scheduled_snapshots_total", "pod")),
            Chart("Expired snapshots per hour", "short", hourly("curve_operator_expired_snapshots_total", "pod")),
            Chart("Instant restores: progress", "percentunit", top(gauge("curve_volume_restored_ratio", "path"))),
            Chart("Instant restores: fetched for reads", "binBps", rate("curve_snapshotclone_fetched_bytes_total")),
            Chart(
                "Standby site: age of the last point",
                "s",
                top(gauge("curve_replication_point_age_seconds", "replication")),
            ),
            Chart("Standby site: interval", "s", top(gauge("curve_replication_interval_seconds", "replication"))),
            Chart("Standby site: role and phase", "bool", gauge("curve_replication_info", "replication, role, phase")),
            Chart(
                "Standby site: size of the last point",
                "bytes",
                top(gauge("curve_replication_point_bytes", "replication")),
            ),
            Chart("Standby site: throughput", "binBps", rate("curve_replication_transferred_bytes_total", "direction")),
            Chart(
                "Standby site: diverged snapshots",
                "short",
                gauge("curve_replication_diverged_snapshots", "replication"),
            ),
        ],
    ),
]


def build_panel(chart: Chart, matchers: str) -> timeseries.Panel:
    """Build a panel that applies `matchers` to every metric, and whose legend shows the labels of its grouping."""
    # The operator serves all clusters, so its metrics lack the label of one.
    expression = re.sub(r"\bcurve_(?!cluster\b|operator_)\w+", rf"\g<0>{{{matchers}}}", chart.query)
    labels = re.findall(r"by \((?:le, )?(.+?)\)", chart.query)[0].split(", ")
    legend = " / ".join("{{" + label + "}}" for label in labels)
    return (
        timeseries.Panel()
        .title(chart.title)
        .datasource(SOURCE)
        .unit(chart.unit)
        .min(0)
        .span(8)
        .fill_opacity(10)
        .legend(common.VizLegendOptions().show_legend(True))
        .with_target(prometheus.Dataquery().ref_id("A").expr(expression).legend_format(legend))
    )


def build_variable(label: str, selector: str) -> dashboard.QueryVariable:
    variable = dashboard.QueryVariable(label).datasource(SOURCE).query(f"label_values({selector}, {label})")
    return variable.refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)


def build_dashboard(board: Board) -> dashboard.Dashboard:
    result = (
        dashboard.Dashboard(f"Curve / {board.title}")
        .uid(board.uid)
        .tags(["curve"])
        .refresh("30s")
        .time("now-3h", "now")
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .link(dashboard.DashboardLink("Curve").type(DashboardLinkType.DASHBOARDS).tags(["curve"]).include_vars(True))
        .with_variable(dashboard.DatasourceVariable("datasource").type("prometheus"))
        .with_variable(build_variable("curve_cluster", "curve_mds_leader"))
    )
    matchers = CLUSTER
    everything = VariableOption(text="All", value="$__all")
    for label in board.filters:
        variable = build_variable(label, f'{{__name__=~"{"|".join(board.sources)}", {matchers}}}')
        result.with_variable(variable.multi(True).include_all(True).all_value(".+").current(everything))
        matchers += f', {label}=~"${label}"'
    for number, chart in enumerate(board.charts, 1):
        result.with_panel(build_panel(chart, matchers).id(number))
    return result


def files() -> dict[str, str]:
    """Return the text of each dashboard by file name."""
    encoder = JSONEncoder(sort_keys=True, indent=1)
    return {f"{board.uid}.json": encoder.encode(build_dashboard(board).build()) + "\n" for board in BOARDS}


if __name__ == "__main__":
    for name, text in files().items():
        (DIRECTORY / name).write_text(text)
