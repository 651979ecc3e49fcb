"""The first line of a diagnosis names the cause from the start of an incident, and never the observer's own failure."""

import socket
import threading
from pathlib import Path
from typing import Any

import pytest

from curve_storage.dashboard.monitor import Monitor
from curve_storage.diagnosis import kube
from curve_storage.diagnosis.assemble import without_mds
from curve_storage.diagnosis.causes import flatten, prioritize
from curve_storage.diagnosis.collect import find_dns_error
from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.model import ClusterState, Disk
from curve_storage.diagnosis.report import Finding
from curve_storage.diagnosis.samples import Scrape, Target, parse
from tests.unit.diagnosis.states import cluster, with_dead_nodes
from tests.unit.diagnosis.test_causes import outline, reporting, run


def running_cluster(**facts: Any) -> ClusterState:
    """Return a cluster in which Kubernetes calls everything ready. The node n7 has no disk."""
    nodes = [kube.Node(name=f"n{number}", renews_lease=True) for number in range(1, 8)]
    placement = {"mds": "n2", "controller": "n2", "volumehost": "n7"}
    pods = [
        kube.Pod(namespace="curve", name=name, component=name, node=on, ready=True) for name, on in placement.items()
    ]
    return cluster(kubernetes=kube.Kubernetes(nodes=nodes, pods=pods), **facts)


def silence(state: ClusterState, node: str, *, renews_lease: bool | None, through_kubelet: bool) -> None:
    """Let the scrapes of a node fail."""
    target = Target(name=f"daemon-{node}", component="volumehost", node=node)
    state.scrapes.append(Scrape(target=target, time=0, error="timeout", kubelet_unreachable=through_kubelet))
    next(each for each in state.kubernetes.nodes if each.name == node).renews_lease = renews_lease


def lose_status(state: ClusterState, *, is_asked: bool) -> None:
    state.status = None
    state.disks = []
    state.unknown = without_mds(0, "timeout").unknown
    state.is_mds_asked = is_asked


@pytest.mark.parametrize(("renews_lease", "through_kubelet"), [(False, False), (False, True), (None, True)])
@pytest.mark.parametrize("is_asked", [False, True])
@pytest.mark.parametrize("node", ["n2", "n7"])
def test_dead_node_comes_first_while_kubernetes_still_calls_it_ready(
    node: str, is_asked: bool, renews_lease: bool | None, through_kubelet: bool
) -> None:
    state = running_cluster()
    lose_status(state, is_asked=is_asked)
    silence(state, node, renews_lease=renews_lease, through_kubelet=through_kubelet)
    found = examine([state])
    assert found[0].summary == f"Node {node} is down."
    # Only n2 had the MDS and the CSI controller.
    assert len(found) == (1 if node == "n2" else 2)


def test_dead_node_stays_down_when_one_of_its_pods_is_replaced_during_the_diagnosis() -> None:
    state = running_cluster()
    silence(state, "n7", renews_lease=False, through_kubelet=True)
    state.scrapes.append(Scrape(target=Target(name="snapshotclone-0", node="n7"), time=0))
    assert outline(state) == [["node_down", "kubelet_unreachable"]]


def test_single_silent_disk_and_an_unreachable_kubelet_show_a_dead_node_before_its_lease_does() -> None:
    state = running_cluster(status=reporting(("chunkserver_unstable", 3)))
    state.disks[2].state = "unstable"
    silence(state, "n3", renews_lease=True, through_kubelet=True)
    assert outline(state) == [["node_down", "chunkserver_unstable", "kubelet_unreachable"]]


@pytest.mark.parametrize(("node", "renews_lease"), [("n2", False), ("n7", True)])
def test_unreachable_kubelet_of_a_working_node_is_no_failure_of_its_daemons(node: str, renews_lease: bool) -> None:
    state = running_cluster()
    silence(state, node, renews_lease=renews_lease, through_kubelet=True)
    assert outline(state) == [["kubelet_unreachable"]]


@pytest.mark.parametrize(
    ("metrics", "code"),
    [("", "mds_unknown"), ("curve_mds_leader 1", "mds_unknown"), ("curve_mds_leader 0", "mds_unreachable")],
)
def test_mds_that_was_not_asked_is_blamed_only_on_other_evidence(metrics: str, code: str) -> None:
    state = running_cluster()
    lose_status(state, is_asked=False)
    state.scrapes.append(Scrape(target=Target(name="mds", node="n2"), time=0, series=parse(metrics)))
    assert outline(state) == [[code]]


def test_observer_that_reaches_nothing_reports_no_outage() -> None:
    state = running_cluster()
    lose_status(state, is_asked=True)
    state.scrapes = []
    silence(state, "n2", renews_lease=True, through_kubelet=False)
    assert {each.code for each in flatten(examine([state]))} == {"mds_unknown", "metrics_unreachable"}


def test_dns_outage_is_named_instead_of_the_mds() -> None:
    state = running_cluster()
    lose_status(state, is_asked=True)
    state.dns_error = "cannot look up curve-mds-0"
    assert outline(state) == [["dns_unavailable"]]


def test_dns_outage_is_named_although_an_open_connection_to_the_mds_still_works() -> None:
    assert outline(running_cluster(dns_error="cannot look up curve-mds-0")) == [["dns_unavailable"]]


@pytest.mark.parametrize("dns_error", ["", "cannot look up curve-mds-0"])
@pytest.mark.parametrize(("through_kubelet", "code"), [(False, "node_silent"), (True, "kubelet_unreachable")])
def test_silent_node_explains_the_loss_of_the_mds_and_of_dns_before_its_lease_is_overdue(
    through_kubelet: bool, code: str, dns_error: str
) -> None:
    state = running_cluster(dns_error=dns_error)
    lose_status(state, is_asked=True)
    state.scrapes = [Scrape(target=Target(name="other", node="n1"), time=0)]
    for _ in range(2):
        silence(state, "n2", renews_lease=True, through_kubelet=through_kubelet)
    (found,) = examine([state])
    assert found.code == code and "n2" in found.summary


def test_lookups_that_go_to_a_dead_node_do_not_make_its_failure_critical() -> None:
    state = running_cluster(dns_error="cannot look up curve-mds-0")
    state.scrapes = [Scrape(target=Target(name="other", node="n1"), time=0)]
    for _ in range(2):
        silence(state, "n7", renews_lease=False, through_kubelet=False)
    assert [(each.code, each.severity) for each in examine([state])] == [("node_down", "warning")]


async def test_one_lost_lookup_is_no_dns_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    waits = iter([None, 0, 0])
    monkeypatch.setattr("curve_storage.diagnosis.collect.TIMEOUT_SECONDS", 1.5)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: released.wait(next(waits)))
    try:
        assert not await find_dns_error("mds")
    finally:
        released.set()


@pytest.mark.parametrize(
    ("host", "error", "is_outage"),
    [("mds", socket.EAI_AGAIN, True), ("mds", socket.EAI_NONAME, False), ("fd00::1", socket.EAI_AGAIN, False)],
)
async def test_only_a_lookup_without_an_answer_is_a_dns_outage(
    monkeypatch: pytest.MonkeyPatch, host: str, error: int, is_outage: bool
) -> None:
    def fail(*_: object) -> None:
        raise socket.gaierror(error, "failure")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    assert bool(await find_dns_error(host)) == is_outage


@pytest.mark.parametrize(
    ("taint", "first"), [(kube.CORDON, "Node n3 is cordoned"), ("gpu:NoSchedule", "Node n3 has a taint")]
)
def test_cordon_or_taint_explains_the_silent_disks_of_a_node(taint: str, first: str) -> None:
    state = running_cluster(time=100, status=reporting(("chunkserver_unstable", 3), ("chunkserver_unstable", 9)))
    state.disks[2].state = "unstable"
    state.disks.append(Disk(id=9, node="n3", state="unstable"))
    pod = kube.Pod(namespace="curve", name="disk-0", component="chunkserver", problem="Unschedulable")
    pod.required_node = "n3"
    pod.taint = taint
    state.kubernetes.pods.append(pod)
    (found,) = examine([state])
    assert found.summary.startswith(first)
    assert {each.code for each in found.effects} == {"chunkserver_unstable", "pod_not_ready"}


def test_dead_node_precedes_a_critical_finding_that_still_decides_the_exit_status(tmp_path: Path) -> None:
    state = with_dead_nodes("n2")
    state.status.reasons += reporting(("disk_full", 5)).reasons
    doctor = run(tmp_path, state, "doctor")
    assert "Node n2 is down." in doctor.stdout.splitlines()[0] and doctor.exit_code == 8


def test_findings_outside_the_catalog_can_be_ranked() -> None:
    check = Finding(
        code="preflight_clock", severity="critical", subject="", summary="", evidence="", remedy="", runbook=""
    )
    assert prioritize([check]) == [check]


async def test_headline_of_the_dashboard_yields_only_to_a_more_severe_cause() -> None:
    async def collect() -> ClusterState:
        return cluster(monitor.state.time + 1, status=reporting(*reasons))

    monitor = Monitor(collect)
    headlines = []
    for reasons in (  # noqa: B007
        [("disk_error", 1), ("replica_behind", 4)],
        [("disk_error", 4), ("replica_behind", 1)],
        [("disk_error", 4), ("disk_full", 1)],
    ):
        await monitor.refresh()
        headlines.append(monitor.causes[0].code)
    assert headlines == ["disk_error", "disk_error", "disk_full"]
