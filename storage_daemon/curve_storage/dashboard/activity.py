"""The entries of the activity page, which say what has changed each time the dashboard reads the cluster's state."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from curve_storage.diagnosis.causes import flatten
from curve_storage.diagnosis.kube import Event
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import INFO, WARNING, Finding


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
        if (finding.code, finding.summary, finding.subject) not in new:
            yield Entry(time, "good", f"No longer reported: {finding.summary}", finding.subject)
    for finding in after:
        if (finding.code, finding.summary, finding.subject) not in old:
            yield Entry(time, finding.severity, finding.summary, finding.evidence)


def compare_states(before: ClusterState, after: ClusterState) -> Iterator[Entry]:
    """Yield an entry for each change of the cluster's health, its MDS leader, or the nodes that use a volume."""
    if before.status is None or after.status is None:
        return
    if (health := after.status.health) != before.status.health:
        yield Entry(after.time, "good" if health == "healthy" else WARNING, f"The cluster is {health}")
    if after.status.leader != before.status.leader:
        yield Entry(after.time, INFO, "The MDS leader changed", f"The leader is {after.status.leader}")
    nodes = {volume.name: volume.nodes for volume in before.volumes}
    for volume in after.volumes:
        if volume.nodes != nodes.get(volume.name, []):
            change = f"In use on {', '.join(volume.nodes)}" if volume.nodes else "No longer in use"
            yield Entry(after.time, INFO, f"{change}: {volume.name}", namespace=volume.namespace)
