"""The entries of the activity page, which say what has changed each time the dashboard reads the cluster's state."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from curve_storage.diagnosis.causes import flatten
from curve_storage.diagnosis.kube import Event
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import INFO, WARNING, Finding

_STORAGE_KINDS = ("Curve", "PersistentVolume", "VolumeSnapshot", "VolumeGroupSnapshot")
"""The beginnings of the kinds whose events concern storage."""
_STORAGE_WARNINGS = (
    "FailedAttachVolume",
    "FailedMapVolume",
    "FailedMount",
    "FileSystemResizeFailed",
    "VolumeResizeFailed",
)
_ROUTINE_REASONS = (
    "CreatingSnapshot", "ExternalExpanding", "ExternalProvisioning", "Provisioning", "Resizing", "SnapshotCreated",
    "WaitForFirstConsumer", "WaitForPodScheduled",
)  # fmt: skip
"""The steps of an operation, whose result has an event of its own."""
_CONFIGURATION_MOUNT = re.compile(r'\b(secret|configmap) ("[^"]+" not found|cache)|" not registered')
"""The kubelet's messages about a Secret or ConfigMap that a pod cannot mount yet."""
_MIGRATION_CLAIM = re.compile(r"migrate-[0-9a-f]+-source")
"""The temporary PVC of `kubectl curve migrate`. It is misbound for a moment when its volume is given back."""
_PASSING_FINDINGS = ("pod_not_ready", "metrics_unreachable", "node_silent", "collecting_reports")
"""These come and go with a restart, or give way to a more precise finding. They are shown, but leave no entries."""


@dataclass(frozen=True)
class Entry:
    """An entry in the dashboard's list of recent activity.

    `tone` is a severity or "good". Users who are limited to some namespaces see only entries with such a `namespace`.
    """

    time: float
    tone: str
    title: str
    detail: str = ""
    namespace: str = ""


def concerns_storage(event: Event) -> bool:
    """Return whether an event belongs on the activity page. Those about the routine life of pods do not."""
    if event.reason == "ClaimMisbound" and _MIGRATION_CLAIM.fullmatch(event.name):
        return False
    if event.kind.startswith(_STORAGE_KINDS):
        return event.warning or event.reason not in _ROUTINE_REASONS
    if event.reason in _STORAGE_WARNINGS:
        return not _CONFIGURATION_MOUNT.search(event.message)
    return event.reason.startswith("Curve")


def describe_event(event: Event) -> Entry:
    title = f"{event.reason}: {event.kind} {event.namespace}/{event.name}"
    return Entry(event.time, WARNING if event.warning else INFO, title, event.message, event.namespace)


def compare_findings(before: Sequence[Finding], after: Sequence[Finding], time: float) -> Iterator[Entry]:
    """Yield an activity entry for each root cause that has appeared or disappeared between two lists of findings.

    A finding that is now reported as the effect of another one has not disappeared.
    """
    old = {(each.code, each.summary, each.subject) for each in flatten(before)}
    new = {(each.code, each.summary, each.subject) for each in flatten(after)}
    for finding in before:
        if (finding.code, finding.summary, finding.subject) not in new and finding.code not in _PASSING_FINDINGS:
            yield Entry(time, "good", f"No longer reported: {finding.summary}", finding.subject)
    for finding in after:
        if (finding.code, finding.summary, finding.subject) not in old and finding.code not in _PASSING_FINDINGS:
            yield Entry(time, finding.severity, finding.summary, finding.evidence)


def compare_states(before: ClusterState, after: ClusterState) -> Iterator[Entry]:
    """Yield an entry for each change of the cluster's health, its MDS leader, or the nodes that use a PVC."""
    if before.status is None or after.status is None:
        return
    if (health := after.status.health) != before.status.health:
        yield Entry(after.time, "good" if health == "healthy" else WARNING, f"The cluster is {health}")
    if after.status.leader != before.status.leader:
        yield Entry(after.time, INFO, "The MDS leader changed", f"The leader is {after.status.leader}")
    nodes = {volume.name: volume.nodes for volume in before.volumes}
    for volume in filter(after.is_claim, after.volumes):
        if volume.nodes != nodes.get(volume.name, []):
            change = f"In use on {', '.join(volume.nodes)}" if volume.nodes else "No longer in use"
            yield Entry(after.time, INFO, f"{change}: {volume.name}", namespace=volume.namespace)
