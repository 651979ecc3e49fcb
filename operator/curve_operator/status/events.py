"""Decide which Kubernetes events a change of a resource's status produces: one event for each cause.

One failure changes several fields at once. If etcd loses its quorum, for example, `EtcdReady`, `MdsReady`, the pool
conditions, `health` and `phase` all change. They are reported as one event that names the most fundamental component.
"""

from dataclasses import dataclass

from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.names import NO_BACKUP_TARGET

Status = ClusterStatus | FilesystemStatus

_OUTAGES = {
    "EtcdReady": "EtcdUnavailable",
    "MdsReady": "MdsUnavailable",
    "ChunkserverReady": "ChunkserverUnavailable",
    "MetaserverReady": "MetaserverUnavailable",
    "SnapShotCloneReady": "SnapShotCloneUnavailable",
    "LocalPoolsReady": "LocalPoolUnavailable",
    "ClusterReady": "ClusterUnavailable",
    "StoreReady": "ObjectStoreUnavailable",
    "MetadataReady": "MetadataUnavailable",
}
"""The event reason for each readiness condition that is False. A component is listed before those that need it."""

_PROBLEMS = {
    ("Accepted", "False"): "SpecRejected",
    ("BackedUp", "False"): "BackupFailed",
    ("CredentialsRead", "False"): "CredentialsInvalid",
    ("DataRemoved", "False"): "DataNotRemoved",
    ("DeletionBlocked", "True"): "DeletionBlocked",
    ("DisksRefused", "True"): "DisksRefused",
    ("EarlierData", "True"): "EarlierDataUnresolved",
    ("Reconciled", "False"): "ReconcileFailed",
    ("RolloutBlocked", "True"): "RolloutBlocked",
    ("SpaceAvailable", "False"): "StoreNearlyFull",
    ("WorkerActive", "False"): "WorkerInactive",
}
"""The reason of the Warning event for each (condition type, status) that is reported independently of health."""

_CHANGES = {
    ("Accepted", "True"): "SpecAccepted",
    ("BackedUp", "True"): "BackupSucceeded",
    ("CredentialsReplaced", "True"): "CredentialsReplaced",
    ("EarlierData", "False"): "EarlierDataResolved",
    ("Reconciled", "True"): "ReconcileSucceeded",
    ("SpaceAvailable", "True"): "SpaceAvailable",
    ("TlsModeApplied", "True"): "TlsModeApplied",
    ("ZonesSpread", "False"): "ZonesNotSpread",
    ("ZonesSpread", "True"): "ZonesSpread",
}
"""The reason of the normal event for a (condition, status). A condition's first value produces no such event."""


@dataclass(frozen=True)
class EventText:
    """The content of a Kubernetes event. `type` is "Normal" or "Warning"."""

    type: str
    reason: str
    message: str


def transitions(before: Status | None, after: Status) -> list[EventText]:
    """Return the events for the change from the stored status `before`, if there is one, to `after`."""
    subject = "Cluster" if isinstance(after, ClusterStatus) else "Filesystem"
    events = _condition_events(before, after)
    has_new_phase = before is None or before.phase != after.phase
    # A new phase gets its own event only if no other event gives its cause.
    is_explained = any(each.type == "Warning" or each.reason == "SpecAccepted" for each in events)
    if event := _health_event(subject, before, after):
        events.append(event)
    elif has_new_phase and not is_explained:
        kind = "Warning" if after.phase in ("Failed", "Unavailable") else "Normal"
        events.append(EventText(kind, f"{subject}{after.phase}", after.message or f"the phase is {after.phase}"))
    return events


def _condition_events(before: Status | None, after: Status) -> list[EventText]:
    previous = {item.type: item.status for item in before.conditions} if before else {}
    events = []
    for condition in after.conditions:
        # Without a backup target `BackedUp` is False, but that is the administrator's choice and not a failed backup.
        if previous.get(condition.type) == condition.status or condition.reason == NO_BACKUP_TARGET:
            continue
        key = (condition.type, condition.status)
        if key in _PROBLEMS:
            events.append(EventText("Warning", _PROBLEMS[key], condition.message))
        elif key in _CHANGES and condition.type in previous:
            message = condition.message or f"{condition.type} is {condition.status}"
            events.append(EventText("Normal", _CHANGES[key], message))
    return events


def _health_event(subject: str, before: Status | None, after: Status) -> EventText | None:
    """Return the one event for a change of health or of its root cause, or None if there is no such change."""
    old, new = _health(before), _health(after)
    # Only a recovery is reported here. A resource that becomes healthy after its creation gets the event of its phase.
    if new == "Healthy":
        recovered = old in ("Degraded", "Unavailable")
        return EventText("Normal", f"{subject}Healthy", after.message) if recovered else None
    if new == "Unknown":
        return None
    earlier = _failing_components(before)
    failing = _failing_components(after)
    cause = next(iter(failing), None)
    # With unchanged health, report only a root cause that was not failing before. If no component at all was failing, a
    # pod's readiness has merely caught up with what the MDS had already reported.
    if new == old and (cause is None or not earlier or cause in earlier):
        return None
    if cause is not None:
        return EventText("Warning", _OUTAGES[cause], failing[cause])
    reasons = after.reasons if isinstance(after, ClusterStatus) else []
    return EventText("Warning", f"{subject}{new}", "; ".join(reasons[:3]) or after.message)


def _health(status: Status | None) -> str:
    """Return the health as far as events are concerned. It is Unknown while components are expected to be down."""
    if status is None or status.phase in ("Pending", "Creating", "Deleting", "Failed"):
        return "Unknown"
    if isinstance(status, ClusterStatus):
        return status.health
    return "Healthy" if status.phase == "Ready" else "Unavailable"


def _failing_components(status: Status | None) -> dict[str, str]:
    """Return the message of each readiness condition that is False, the most fundamental component first."""
    conditions = status.conditions if status else []
    failing = {item.type: item.message for item in conditions if item.status == "False"}
    return {name: failing[name] for name in _OUTAGES if name in failing}
