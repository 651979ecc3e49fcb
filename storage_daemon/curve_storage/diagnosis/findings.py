"""Derive all findings from the state of a cluster.

A `ClusterState` is what the MDS, the daemons' metrics and Kubernetes have reported at one time. Each `check_` function
applies a group of rules to it. The *catalog* lists all kinds of findings with their texts.
"""

from collections.abc import Collection, Iterator, Sequence

from curve_storage.diagnosis.catalog import entries, make_finding, merge, rank, restrict
from curve_storage.diagnosis.causes import fold, name_only_claims, prioritize
from curve_storage.diagnosis.model import NO_BACKUP_STORE, ClusterState
from curve_storage.diagnosis.report import SEVERITIES, Finding
from curve_storage.diagnosis.rules.backups import check_backups
from curve_storage.diagnosis.rules.isolation import check_isolation
from curve_storage.diagnosis.rules.kubernetes import check_kubernetes
from curve_storage.diagnosis.rules.mds import check_mds
from curve_storage.diagnosis.rules.metrics import check_metrics
from curve_storage.diagnosis.rules.network import check_network
from curve_storage.diagnosis.rules.nodes import check_nodes


def derive_findings(
    state: ClusterState, before: ClusterState | None = None, *, namespaces: Collection[str] | None = None
) -> list[Finding]:
    """Return the problems of a cluster, worst first. The caller may group them by cause with `causes.fold`.

    Args:
        before: The state of a few seconds earlier, to see how counters have grown. Without it, the state is compared
            with itself, so slow disks, errors and network partitions go unnoticed.
        namespaces: If given, return only what the tenant of these namespaces may see.
    """
    found = [
        *check_nodes(state),
        *check_mds(state),
        *check_metrics(state, before or state),
        *_check_completeness(state),
    ]
    # A network partition is inferred from stalled I/O that nothing else explains, so this rule needs the others'
    # results.
    found += check_network(state, before or state, tuple(found))
    if state.kubernetes:
        found += check_kubernetes(state, state.kubernetes)
        found += check_backups(state, state.kubernetes)
    else:
        for finding in found:
            finding.remedy = entries()[finding.code].remedy_without_kubernetes or finding.remedy
    # `rank` is the order of the catalog. Findings of one kind about one subject are merged into the most severe one.
    found = merge(sorted(found, key=lambda finding: (SEVERITIES.index(finding.severity), rank(finding))))
    if namespaces is None:
        return found
    return restrict(found, {volume.name for volume in state.volumes if volume.belongs_to(namespaces)})


def examine(states: Sequence[ClusterState]) -> list[Finding]:
    """Return what `doctor` reports for consecutive states: the causes, followed by advice on backups and isolation.

    The advice is about lasting choices, so it is not among the findings that the dashboard shows.
    """
    state = states[-1]
    advice = list(check_isolation(state, state.kubernetes)) if state.kubernetes else []
    if state.unknown.get("backups") == NO_BACKUP_STORE:
        advice.insert(0, make_finding("no_backup_target", "cluster", "the snapshotclone service has no store"))
    causes = name_only_claims(fold(derive_findings(state, states[0])), state.names_without_claim())
    return prioritize([*causes, *advice])


def _check_completeness(state: ClusterState) -> Iterator[Finding]:
    """Yield findings on the parts of the state, and on the daemons' metrics, that could not be read."""
    # `unknown` maps each missing part to a reason. These reasons need no finding here:
    reported = {
        state.unknown.get("status"),  # The MDS is unreachable, which has a finding of its own.
        NO_BACKUP_STORE,  # No backup target is configured, which is allowed.
    }
    # A failing backup target has its own finding too.
    if (store_up := state.values("curve_snapshotclone_store_up")) and not any(store_up):
        reported.add(state.unknown.get("backups"))
    parts: dict[str, list[str]] = {}
    for part, reason in (*state.unknown.items(), *(state.kubernetes.unknown.items() if state.kubernetes else ())):
        if reason not in reported:
            parts.setdefault(reason, []).append(part.replace("_", " "))
    for reason, names in parts.items():
        yield make_finding("incomplete", "cluster", f"{', '.join(names)}: {reason}")
    for scrape in state.scrapes:
        # An unreachable kubelet has a finding of its own, and says nothing about the daemon.
        if scrape.error and not scrape.kubelet_unreachable:
            name = scrape.target.name
            place = f"node/{scrape.target.node}/{scrape.target.component}".rstrip("/")
            yield make_finding("metrics_unreachable", f"daemon/{name}", scrape.error, name=name, places=[place])
