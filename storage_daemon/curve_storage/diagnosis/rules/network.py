"""Infer network partitions by elimination, because no daemon measures the network itself.

A partition is reported for the claims (PVCs) whose I/O is stalled although no other finding gives a cause. There are
two kinds. If copysets have no leader although the MDS sees all their replicas as healthy, the disks cannot reach each
other. If the requests of a node get no answer although the disks are healthy and responsive, the node cannot reach the
disks. Both need two states of the cluster, `before` and `state`, because a short stall is normal.

A *replica set* stands for all copysets that have the same disks and the same health. `state.volumes_on` tests each
replica set with a function, and returns the names of the volumes that have data in one that passes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from curve_storage.diagnosis.catalog import entries, make_finding
from curve_storage.diagnosis.model import ClusterState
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

    # First look for chunkservers that are cut off from each other. An ordinary election does not last for two states.
    leaderless = _find_leaderless(state) & _find_leaderless(before)
    stalled = set(state.volumes_on(lambda each: not each.available and each.disks in leaderless))
    if claims := stalled - explained:
        disks = format_names([str(disk) for disk in sorted({disk for disks in leaderless for disk in disks})])
        evidence = f"disks {disks} reach the MDS but elect no leaders, so they cannot reach each other, or they hang"
        yield make_finding("network_partition", "cluster", evidence, claims)
    # Then look for nodes that are cut off from the chunkservers, among the volumes whose replicas are all healthy.
    explained.update(state.volumes_on(lambda each: not each.available or each.healthy != each.disks))
    for node, waiting in _find_unanswered(state, before).items():
        if claims := waiting - explained:
            evidence = f"requests from node {node} get no answer, although their disks are healthy and not busy"
            yield make_finding("network_partition", f"node/{node}", evidence, claims)


def _can_explain_stall(finding: Finding) -> bool:
    """Return whether a finding names a cause of stalled I/O, rather than a symptom that a partition has too."""
    if finding.code in ("volume_stalled", "copyset_unavailable", "replica_behind"):
        return False
    # A finding's `link` names the component that it concerns, such as "disks", if claims depend on that component. Any
    # such finding may explain a stall. A nearly full pool has no link, but writes may be waiting for space in it.
    return bool(entries()[finding.code].link) or finding.code == "pool_nearly_full"


def _find_leaderless(state: ClusterState) -> set[tuple[int, ...]]:
    """Return the sets of disks whose copysets have no leader although all of their replicas are healthy."""
    return {each.disks for each in state.replica_sets if not each.available and each.healthy == each.disks}


def _find_unanswered(state: ClusterState, before: ClusterState) -> dict[str, set[str]]:
    """Return the block volumes of each node whose requests have waited long, but not on a chunkserver."""
    loads = measure_disks(before, state)
    ids = disk_ids(state)
    # The disks whose daemons have received requests that they have not answered yet.
    holding = {ids.get(scrape.target.name) for scrape, _, count in state.select("curve_wire_server_inflight") if count}
    # A disk is responsive if it holds no request, or if it still completes syncs.
    responsive = {disk for disk, load in loads.items() if disk not in holding or load.syncs}
    busy = set(state.volumes_on(lambda each: not responsive.issuperset(each.disks)))
    # Leave out the volumes whose requests may be waiting for something other than the network:
    # - A volume with an empty `placement` is in no replica set yet. It may be waiting for its first segment.
    # - A shared volume may be waiting for its ownership.
    # - A throttled volume is waiting for its I/O limit.
    names = {str(v.id): v.name for v in state.volumes if v.placement and not v.shared and v.name not in busy}
    for _, labels, rates in changes(before, state, "curve_volume_throttled_seconds_total"):
        if rates.get("curve_volume_throttled_seconds_total"):
            names.pop(labels["volume"], None)
    found: dict[str, set[str]] = defaultdict(set)
    for scrape, series, age in state.select("curve_volume_oldest_request_seconds"):
        if age >= _CUT_OFF_SECONDS and series.labels["volume"] in names:
            found[scrape.target.node].add(names[series.labels["volume"]])
    return found
