"""Tests for the folding and ranking of findings, and for what `doctor` and `explain` make of them."""

import re
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from curve_storage.cli.main import app
from curve_storage.diagnosis import convert, kube
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.bundle import write_bundle
from curve_storage.diagnosis.catalog import entries, format_summary, remedy_for_erased_disks
from curve_storage.diagnosis.causes import flatten, fold
from curve_storage.diagnosis.findings import derive_findings, examine
from curve_storage.diagnosis.model import ClusterState, Pool, Reason, ReplicaSet, Status
from curve_storage.diagnosis.samples import Scrape, Target
from curve_storage.proto import mds_pb2
from tests.unit.diagnosis.states import cluster, with_dead_nodes, with_kubernetes

FULL_CLAIM = 'curve_volume_used_bytes{volume="1"} 1000\ncurve_volume_available_bytes{volume="1"} 0'


def outline(state: ClusterState) -> list[list[str]]:
    """Return the code of each cause, followed by those of its effects."""
    return [[each.code for each in flatten([cause])] for cause in fold(derive_findings(state))]


def reporting(*reasons: tuple[str, int]) -> Status:
    return Status(reasons=[Reason(code=code, message=f"{code} {disk}", disk=disk) for code, disk in reasons])


def run(directory: Path, state: ClusterState, *arguments: str) -> Result:
    with (directory / "bundle").open("wb") as file:
        write_bundle(file, [state])
    return CliRunner().invoke(app, [*arguments, "--from", str(directory / "bundle")])


def test_dead_node_is_one_finding_before_a_tenants_mistake() -> None:
    state = with_dead_nodes("n2")
    assert outline(state) == [
        ["node_down", "chunkserver_unstable", "node_not_ready", "metrics_unreachable"],
        ["class_missing"],
    ]
    node, mistake = examine([state])[:2]
    assert (node.summary, node.claims) == ("Node n2 is down.", ["rival/secret", "shop/data"])
    assert (node.scope, mistake.scope) == ("cluster", "claim")


def test_lost_quorum_makes_the_dead_nodes_critical() -> None:
    first = examine([with_dead_nodes("n2", "n3")])[0]
    assert (first.summary, first.severity) == ("Nodes n2 and n3 are down.", "critical")
    assert first.effects[0].code == "copyset_unavailable"


def test_one_command_is_advised_for_all_erased_disks() -> None:
    message = f"it was erased. {remedy_for_erased_disks([2, 3])}"
    reasons = [Reason(code="disk_erased", message=message, disk=disk) for disk in (3, 2)]
    finding = examine([cluster(status=Status(reasons=reasons))])[0]
    assert finding.evidence == "it was erased" and "`curve rescue 2 3`" in finding.remedy


def test_fault_on_another_node_is_not_folded() -> None:
    state = with_dead_nodes("n2")
    state.status.reasons += reporting(("chunkserver_unstable", 5)).reasons
    summaries = [each.summary for each in examine([state])[:2]]
    assert summaries == ["Node n2 is down.", "Disk 5 on node n5 has stopped sending heartbeats."]


@pytest.mark.parametrize(("server", "address"), [("n2-zone3", "10.0.0.9:8200"), ("disk-on-a-pvc", "10.0.0.2:8200")])
def test_disk_that_registers_under_another_name_belongs_to_its_node(server: str, address: str) -> None:
    state = with_dead_nodes("n2")
    listed = mds_pb2.ChunkServer(id=2, server=server, zone="zone3", address=address, online="ONLINE_STATE_UNSTABLE")
    state.disks[1] = convert.disk(listed)
    pod = Target(name="chunkserver-2", component="chunkserver", node="n2", address="10.0.0.2:8201")
    state = assemble(state, [Scrape(target=pod, time=0, error="timeout")], state.kubernetes)
    assert outline(state)[0][:2] == ["node_down", "chunkserver_unstable"]


def test_node_whose_disk_still_works_is_not_called_down() -> None:
    state = with_kubernetes(not_ready=["n2"])
    assert examine([state])[0].summary == "Node n2 is not ready."


def test_stall_of_a_claim_on_other_disks_is_not_folded() -> None:
    stalled = 'curve_volume_condition{condition="stalled",volume="1"} 1'
    assert outline(cluster(extra=stalled, status=reporting(("disk_full", 1)))) == [["disk_full", "volume_stalled"]]
    assert len(outline(cluster(extra=stalled, status=reporting(("disk_full", 4))))) == 2


@pytest.mark.parametrize(("node", "cause"), [("n2", "node_down"), ("n4", "mds_unreachable")])
def test_outage_of_the_mds_is_blamed_only_on_the_node_of_its_pod(node: str, cause: str) -> None:
    state = with_dead_nodes("n2")
    state.status = None
    state.kubernetes.pods.append(kube.Pod(namespace="curve", name="mds-0", node=node, component="mds"))
    assert [codes[0] for codes in outline(state) if "mds_unreachable" in codes] == [cause]


def test_cause_that_affects_more_claims_comes_first() -> None:
    for many, few in (("disk_error", "replica_behind"), ("replica_behind", "disk_error")):
        assert outline(cluster(status=reporting((few, 4), (many, 1)))) == [[many], [few]]


def test_failing_backup_store_explains_the_failures_of_backups_and_schedules() -> None:
    conditions = [
        kube.Condition(kind="CurveCluster", namespace="curve", name="curve", type="BackedUp", status="False"),
        kube.Condition(kind="CurveSnapshotSchedule", namespace="shop", name="nightly", type="Ready", status="False"),
    ]
    state = cluster(
        extra="curve_snapshotclone_store_up 0",
        unknown={"backups": "the bucket does not exist"},
        kubernetes=kube.Kubernetes(conditions=conditions),
    )
    assert outline(state) == [["backup_store_unavailable", "metadata_backup_failed", "schedule_failing"]]
    assert examine([state])[0].evidence == "the bucket does not exist"


def test_full_claim_comes_before_one_that_was_never_bound() -> None:
    assert outline(with_kubernetes(extra=FULL_CLAIM)) == [["quota_exceeded"], ["class_missing"]]


@pytest.mark.parametrize(("size", "code"), [(500, "capacity_exhausted"), (5000, "claim_too_large")])
def test_only_a_claim_larger_than_the_whole_pool_is_the_tenants_mistake(size: int, code: str) -> None:
    objects = kube.Kubernetes(
        claims=[kube.Claim(namespace="shop", name="new", storage_class="block", size=size)],
        classes=[kube.StorageClass(name="block", provisioner="")],
    )
    assert outline(cluster(kubernetes=objects, pools=[Pool(id=1, name="default", capacity=1000)])) == [[code]]


def test_tenant_learns_that_a_node_is_down_but_nothing_of_its_other_users() -> None:
    found = fold(derive_findings(with_dead_nodes("n2"), namespaces={"shop"}))
    assert found[0].summary == "A node is down."
    assert not re.search("rival|secret|n2", repr(found))


def test_catalog_explains_only_its_own_kinds_and_its_headlines_have_a_place_for_names() -> None:
    for code, entry in entries().items():
        assert set(entry.explains) <= entries().keys(), code
        assert all(each.count("{}") == 1 for each in entry.headline), code
    assert format_summary("node_down", list("abcde")) == "Nodes a, b, c and 2 more are down."


@pytest.mark.parametrize(
    ("facts", "first_line", "doctor_status", "explain_status"),
    [
        ({}, "No problems were found.", 0, 0),
        ({"status": reporting(("scheduler_disabled", 0))}, "No problems were found.", 0, 0),
        ({"status": reporting(("copyset_unavailable", 1), ("disk_full", 1))}, "critical", 8, 8),
        ({"status": reporting(("disk_error", 1)), "extra": FULL_CLAIM}, "Disk 1 on node n1 has failed.", 9, 8),
        ({"status": reporting(("disk_error", 1))}, "Disk 1 on node n1 has failed.", 9, 9),
        ({"extra": FULL_CLAIM}, "PVC shop/data is full", 10, 8),
        ({"unknown": {"replica_sets": "timeout"}}, "could not be collected", 9, 4),
    ],
)
def test_first_line_and_exit_status(
    tmp_path: Path, facts: dict[str, Any], first_line: str, doctor_status: int, explain_status: int
) -> None:
    doctor = run(tmp_path, cluster(**facts), "doctor")
    assert first_line in doctor.stdout.splitlines()[0] and " \n" not in doctor.stdout
    assert doctor.exit_code == doctor_status
    assert run(tmp_path, cluster(**facts), "explain", "shop/data").exit_code == explain_status


def test_doctor_lists_the_problems_of_single_claims_separately(tmp_path: Path) -> None:
    above, _, below = run(tmp_path, with_dead_nodes("n2"), "doctor").stdout.partition("Problems of single PVCs")
    assert "Node n2 is down." in above.splitlines()[0] and "shop/typo" not in above
    assert "The StorageClass of PVC shop/typo does not exist." in below


@pytest.fixture
def rescuing() -> ClusterState:
    """Return a cluster without Kubernetes just after the disks of the nodes n7 and n8 were declared lost."""
    state = cluster(
        status=reporting(("copyset_unavailable", 0)),
        replica_sets=[ReplicaSet(pool=1, disks=(1, 7, 8), healthy=(1,), available=False)],
        lost_nodes=["n7", "n8"],
    )
    targets = [Target(name=kind, component=kind, node="n7") for kind in ("chunkserver", "metaserver")]
    return assemble(state, [*state.scrapes, *(Scrape(target=each, time=0, error="refused") for each in targets)])


def test_daemons_of_lost_disks_are_not_reported_as_silent(rescuing: ClusterState) -> None:
    assert outline(rescuing) == [["copyset_unavailable"]]


def test_missing_quorum_during_a_rescue_advises_waiting(rescuing: ClusterState) -> None:
    assert "wait for the rescue" in examine([rescuing])[0].remedy


def test_missing_quorum_during_a_rescue_advises_starting_a_disk_that_is_down(rescuing: ClusterState) -> None:
    rescuing.disks[0].state = "offline"
    assert examine([rescuing])[0].remedy.startswith("Start the chunkservers")


def test_remedy_for_dead_nodes_names_the_plugin_only_on_kubernetes() -> None:
    state = with_dead_nodes("n2", "n3")
    assert "`kubectl curve rescue" in examine([state])[0].remedy
    state.kubernetes = None
    state.disks[2].node = "n2"
    (finding,) = (each for each in derive_findings(state) if each.code == "node_down")
    assert "`curve rescue" in finding.remedy
