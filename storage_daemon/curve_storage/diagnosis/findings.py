"""Derive all findings from the state of a cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from curve_storage.diagnosis.catalog import make_finding, merge, rank, restrict
from curve_storage.diagnosis.model import NO_BACKUP_STORE, ClusterState
from curve_storage.diagnosis.report import SEVERITIES, Finding, format_names
from curve_storage.diagnosis.rules.isolation import check_isolation
from curve_storage.diagnosis.rules.kubernetes import check_kubernetes
from curve_storage.diagnosis.rules.mds import check_mds
from curve_storage.diagnosis.rules.metrics import check_metrics
from curve_storage.diagnosis.rules.network import check_network


def derive_findings(
    state: ClusterState, before: ClusterState | None = None, *, namespaces: Collection[str] | None = None
) -> list[Finding]:
    """Return the problems of a cluster, worst first.

    Args:
        before: The state of a few seconds earlier. Without it, slow disks, errors and partitions go unnoticed.
        namespaces: If given, return only what the tenant of these namespaces may see.
    """
    found = [*check_mds(state), *check_metrics(state, before or state), *_check_completeness(state)]
    found += check_network(state, before or state, tuple(found))
    if state.kubernetes:
        found += check_kubernetes(state, state.kubernetes)
    found = merge(sorted(found, key=lambda finding: (SEVERITIES.index(finding.severity), rank(finding))))
    if namespaces is None:
        return found
    return restrict(found, {volume.name for volume in state.volumes if volume.belongs_to(namespaces)})


def examine(states: Sequence[ClusterState]) -> list[Finding]:
    """Return what `doctor` reports for consecutive states: the problems, followed by advice on backups and isolation.

    The advice is about lasting choices, so it is not among the findings that the dashboard shows.
    """
    state = states[-1]
    advice = list(check_isolation(state, state.kubernetes)) if state.kubernetes else []
    if state.unknown.get("backups") == NO_BACKUP_STORE:
        advice.insert(0, make_finding("no_backup_target", "cluster", "the snapshotclone service has no store"))
    return [*derive_findings(state, states[0]), *advice]


def _check_completeness(state: ClusterState) -> Iterator[Finding]:
    parts: dict[str, list[str]] = {}
    for part, reason in (*state.unknown.items(), *(state.kubernetes.unknown.items() if state.kubernetes else ())):
        # An unreachable MDS has its own finding, and backups are optional.
        if reason not in (state.unknown.get("status"), NO_BACKUP_STORE):
            parts.setdefault(reason, []).append(part.replace("_", " "))
    for reason, names in parts.items():
        yield make_finding("incomplete", "cluster", f"{', '.join(names)}: {reason}")
    if failed := [scrape for scrape in state.scrapes if scrape.error]:
        evidence = f"{format_names([scrape.target.name for scrape in failed])}: {failed[0].error}"
        yield make_finding("metrics_unreachable", "cluster", evidence)
