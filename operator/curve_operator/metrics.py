"""The operator's Prometheus metrics."""

from curve_storage.telemetry import metrics

RECONCILES = metrics.counter("curve_operator_rounds_total", "Reconciles run")
ERRORS = metrics.counter("curve_operator_round_errors_total", "Reconciles that ended with an error")
DURATION = metrics.histogram("curve_operator_round_seconds", "Duration of a reconcile in seconds")
API_REQUESTS = metrics.counter(
    "curve_operator_api_requests_total", "Requests to the Kubernetes API server, excluding watches and leader election"
)
CLUSTERS = metrics.gauge("curve_operator_clusters", "Clusters that this operator reconciles")
FILESYSTEMS = metrics.gauge("curve_operator_filesystems", "CurveFilesystems that this operator reconciles")
UNMANAGED_CLUSTERS = metrics.gauge(
    "curve_operator_unmanaged_clusters", "Clusters in namespaces that this operator no longer watches"
)
LEADER = metrics.gauge("curve_operator_leader", "1 when this process is the active operator")
WATCH_EVENTS = metrics.counter("curve_operator_watch_events_total", "Watch events received", ["kind"])
SCHEDULED_SNAPSHOTS = metrics.counter(
    "curve_operator_scheduled_snapshots_total", "VolumeSnapshots created for CurveSnapshotSchedules"
)
EXPIRED_SNAPSHOTS = metrics.counter(
    "curve_operator_expired_snapshots_total", "VolumeSnapshots that CurveSnapshotSchedules have deleted"
)
FAILING_SCHEDULES = metrics.gauge(
    "curve_operator_failing_snapshot_schedules", "CurveSnapshotSchedules in the phase Failing"
)
_CLAIM = ("curve_cluster", "namespace", "persistentvolumeclaim", "persistentvolume")
CLAIMS_NEEDING_BACKUP = metrics.gauge(
    "curve_operator_claim_needs_backup_timestamp_seconds",
    "When a bound PVC that should have backups was created",
    _CLAIM,
)
OPTED_OUT_CLAIMS = metrics.gauge("curve_operator_claim_opted_out", "1 for a bound PVC that needs no backups", _CLAIM)
