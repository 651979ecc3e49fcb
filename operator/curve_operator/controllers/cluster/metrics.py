"""The metrics of a cluster that only the operator knows: its phase and its certificates."""

from curve_operator.controllers.cluster import secrets
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_storage.telemetry import metrics

_LABEL = "curve_cluster"
_PHASE = metrics.gauge("curve_cluster_phase", "1 for the current phase of a cluster resource", (_LABEL, "phase"))
_EXPIRY = metrics.gauge(
    "curve_certificate_expiry_timestamp_seconds", "When a CA or a component's certificate expires", (_LABEL, "role")
)


def record(settings: ClusterSettings, observed: ObservedCluster, phase: str) -> None:
    """Update the Prometheus metrics for a cluster's phase and the expiry times of its certificates."""
    cluster = f"{settings.namespace}/{settings.name}"
    forget(cluster)
    _PHASE.labels(cluster, phase).set(1)
    for role, expiry in secrets.list_expiries(settings, observed).items():
        _EXPIRY.labels(cluster, role).set(expiry.timestamp())


def forget(cluster: str) -> None:
    """Remove the operator's Prometheus metrics about the cluster NAMESPACE/NAME."""
    for gauge in (_PHASE, _EXPIRY):
        gauge.remove_by_labels({_LABEL: cluster})
