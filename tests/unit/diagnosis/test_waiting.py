"""Test that `doctor` reports what has been waiting for long, and is silent about what has only begun."""

from typing import Any

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator import inventory
from curve_storage.diagnosis import convert
from curve_storage.diagnosis.findings import derive_findings, examine
from curve_storage.diagnosis.kube import Claim, Condition, Kubernetes, VolumeSnapshot
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import Finding
from curve_storage.proto import filesystems_pb2, mds_pb2
from tests.unit.diagnosis.states import cluster

NOW = 86400.0
"""1970-01-02T00:00:00Z."""
LONG_AGO = NOW - 1000


def diagnose(**objects: Any) -> list[Finding]:
    return derive_findings(cluster(NOW, kubernetes=Kubernetes(**objects)))


def condition(condition_type: str, status: str, since: float = LONG_AGO) -> Condition:
    return Condition(
        kind="CurveFilesystem", namespace="curve", name="shared", type=condition_type, status=status, since=since
    )


def test_silent_mount_is_reported_with_the_command_that_releases_it() -> None:
    mounts = [filesystems_pb2.Mount(id=number, node="n1", silent_ms=number * 1000) for number in (299, 300)]
    filesystem = convert.filesystem(filesystems_pb2.Filesystem(name="shared", mounts=mounts), mds_pb2.PlacementReply())
    (found,) = derive_findings(cluster(filesystems=[filesystem]))
    assert found.code == "mount_silent" and found.evidence.endswith("curve fs release shared 000000000000012c")


@pytest.mark.parametrize("is_blocked", [False, True])
def test_feature_level_is_reported_only_while_a_daemon_holds_it_back(is_blocked: bool) -> None:
    status = convert.status(mds_pb2.StatusReply(feature_level=mds_pb2.FeatureLevel(note="why", is_blocked=is_blocked)))
    found = [(each.code, each.evidence) for each in derive_findings(cluster(status=status))]
    assert found == [("upgrade_unfinished", "why")] * is_blocked


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ([condition("Progressing", "True", NOW - 60)], []),
        ([condition("Progressing", "False"), condition("WorkerActive", "True")], []),
        ([condition("Progressing", "True")], ["resource_waiting Progressing"]),
        (
            [condition("Reconciling", "True"), condition("StoresConfigured", "False")],
            ["resource_waiting StoresConfigured"],
        ),
        (
            [condition("Reconciling", "True"), condition("DeletionBlocked", "True")],
            ["deletion_blocked DeletionBlocked"],
        ),
    ],
)
def test_resource_that_has_waited_for_long_gets_one_finding(conditions: list[Condition], expected: list[str]) -> None:
    assert [f"{each.code} {each.subject.rpartition('/')[2]}" for each in diagnose(conditions=conditions)] == expected


def test_earlier_data_explains_why_a_new_cluster_has_no_mds() -> None:
    resource: dict[str, Any] = {"kind": "CurveCluster", "namespace": "curve", "name": "curve", "since": NOW}
    conditions = [
        Condition(type="Ready", status="False", **resource),
        Condition(type="EarlierData", status="True", message="Cluster c-1 has data in /d on n1", **resource),
    ]
    state = ClusterState(time=NOW, unknown={"status": "no answer"}, kubernetes=Kubernetes(conditions=conditions))
    (found,) = [each for each in examine([state]) if each.severity != "info"]
    assert found.code == "earlier_data" and "c-1 has data in /d on n1" in found.evidence and found.effects


@pytest.mark.parametrize(
    ("times", "status", "said"),
    [
        (["creationTimestamp"], {"message": "no operator has reconciled it"}, "no operator has reconciled it"),
        (["deletionTimestamp"], {"conditions": [{"type": "Ready", "status": "True"}]}, "no operator has begun"),
    ],
)
def test_resource_without_an_operator_is_reported(times: list[str], status: dict[str, Any], said: str) -> None:
    def diagnose_at(time: str) -> list[Finding]:
        metadata = {"namespace": "curve", "name": "curve", **dict.fromkeys(times, time)}
        resource = from_manifest(CurveCluster, {"metadata": metadata, "status": status})
        return diagnose(conditions=inventory.convert([resource], "curve").conditions)

    (found,) = diagnose_at("1970-01-01T12:00:00Z")
    assert found.code == "resource_waiting" and said in found.evidence
    assert not diagnose_at("1970-01-01T23:59:00Z")


@pytest.mark.parametrize(
    ("fields", "codes"),
    [({}, ["snapshot_pending"]), ({"created": NOW - 60}, []), ({"taken": LONG_AGO}, []), ({"ready": True}, [])],
)
def test_snapshot_that_nothing_has_started_is_reported(fields: dict[str, Any], codes: list[str]) -> None:
    snapshot = VolumeSnapshot(namespace="shop", name="daily", claim="data", **{"created": LONG_AGO} | fields)
    assert [each.code for each in diagnose(snapshots=[snapshot])] == codes


def test_deleted_claim_names_the_snapshot_that_keeps_it() -> None:
    claim = Claim(namespace="shop", name="data", phase="Bound", path="/a", deleting=True)
    snapshots = [
        VolumeSnapshot(namespace="shop", name=name, claim="data", ready=name == "old") for name in ("old", "new")
    ]
    (found,) = diagnose(claims=[claim], snapshots=snapshots)
    assert (found.code, found.evidence) == ("claim_kept_for_snapshot", "it is the source of new")
