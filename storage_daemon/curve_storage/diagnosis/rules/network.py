"""Infer network partitions by elimination, because no daemon measures the network itself.

A partition is reported for the claims (PVCs) whose I/O is stalled although no other finding gives a cause. This needs
two states of the cluster, `before` and `state`, because a short stall is normal.

A *replica set* stands for all copysets that have the same disks and the same health. It is *available* if they have a
leader. `state.volumes_on` returns the names of the volumes with data in a replica set that passes the given test.

`state.unknown` names the fields of the state that could not be read.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from curve_storage.diagnosis.catalog import entries, make_finding
from curve_storage.diagnosis.model import ClusterState, ReplicaSet
from curve_storage.diagnosis.rates import changes, disk_ids, measure_disks
from curve_storage.diagnosis.report import Finding, format_names

_CUT_OFF_SECONDS: Final = 8.0
"""A request that waits this long has outlasted an election, and the MDS has noticed any dead server by then."""


def check_network(state: ClusterState, before: ClusterState, others: Sequence[Finding]) -> Iterator[Finding]:
    """Yield a finding of a network partition if I/O stays stalled and no finding in `others` explains why."""
    # Elimination needs an earlier state, and the health of the replicas, which a new MDS leader does not know yet.
    if state.time <= before.time or "replica_sets" in state.unknown:
        return
    if any(finding.code == "collecting_reports" for finding in others):
        return
    explained = {name for finding in others if _can_explain_stall(finding) for name in finding.claims}

    yield from _check_between_disks(state, before, explained)
    yield from _check_nodes_to_disks(state, before, explained)


def _check_between_disks(state: ClusterState, before: ClusterState, explained: set[str]) -> Iterator[Finding]:
    """Report copysets that have no leader although the MDS sees all of their replicas as healthy."""
    # An ordinary election does not last for two states.
    leaderless = _find_leaderless(state) & _find_leaderless(before)
    stalled = set(state.volumes_on(lambda replica_set: not replica_set.available and replica_set.disks in leaderless))
    if claims := stalled - explained:
        disks = format_names([str(disk) for disk in sorted(set().union(*leaderless))])
        evidence = f"disks {disks} reach the MDS but elect no leaders, so they cannot reach each other, or they hang"
        yield make_finding("network_partition", "cluster", evidence, claims)


def _check_nodes_to_disks(state: ClusterState, before: ClusterState, explained: set[str]) -> Iterator[Finding]:
    """Report the nodes whose requests get no answer although the disks are healthy and responsive."""
    impaired = set(state.volumes_on(lambda replica_set: not (replica_set.available and _is_healthy(replica_set))))
    names_by_id = _find_volumes_without_reason_to_wait(state, before)
    waiting_on: dict[str, set[str]] = defaultdict(set)
    for scrape, series, age in state.select("curve_volume_oldest_request_seconds"):
        if age >= _CUT_OFF_SECONDS and series.labels["volume"] in names_by_id:
            waiting_on[scrape.target.node].add(names_by_id[series.labels["volume"]])
    for node, waiting in waiting_on.items():
        if claims := waiting - explained - impaired:
            evidence = f"requests from node {node} get no answer, although their disks are healthy and not busy"
            yield make_finding("network_partition", f"node/{node}", evidence, claims)


def _can_explain_stall(finding: Finding) -> bool:
    """Return whether a finding names a cause of stalled I/O, rather than a symptom that a partition has too."""
    if finding.code in ("volume_stalled", "copyset_unavailable", "replica_behind"):
        return False
    # The catalog's `link` names the component that a finding concerns, such as "disks", if claims depend on it.
    concerns_needed_component = bool(entries()[finding.code].link)
    # Writes may also be waiting for space in a nearly full pool.
    return concerns_needed_component or finding.code == "pool_nearly_full"


def _is_healthy(replica_set: ReplicaSet) -> bool:
    return replica_set.healthy == replica_set.disks


def _find_leaderless(state: ClusterState) -> set[tuple[int, ...]]:
    """Return the sets of disks whose copysets have no leader although all of their replicas are healthy."""
    return {each.disks for each in state.replica_sets if not each.available and _is_healthy(each)}


def _find_volumes_without_reason_to_wait(state: ClusterState, before: ClusterState) -> dict[str, str]:
    """Return the names of the block volumes that only the network could delay, by their IDs as strings."""
    responsive = _find_responsive_disks(state, before)
    on_busy_disks = set(state.volumes_on(lambda replica_set: not responsive.issuperset(replica_set.disks)))
    metric = "curve_volume_throttled_seconds_total"
    throttled_ids = {labels["volume"] for _, labels, rates in changes(before, state, metric) if rates.get(metric)}
    names_by_id = {}
    for volume in state.volumes:
        # A volume in no replica set (no `placement`) may be waiting for its first segment. On a `shared` one, which
        # several nodes attach, a node may be waiting to become the writer.
        may_wait_for_mds = not volume.placement or volume.shared
        if not (may_wait_for_mds or volume.name in on_busy_disks or str(volume.id) in throttled_ids):
            names_by_id[str(volume.id)] = volume.name
    return names_by_id


def _find_responsive_disks(state: ClusterState, before: ClusterState) -> set[int]:
    """Return the IDs of the disks whose daemons have no unanswered request, or still complete syncs."""
    id_by_daemon = disk_ids(state)
    inflight = state.select("curve_wire_server_inflight")
    with_requests = {id_by_daemon.get(scrape.target.name) for scrape, _, count in inflight if count}
    return {disk for disk, load in measure_disks(before, state).items() if disk not in with_requests or load.syncs}
