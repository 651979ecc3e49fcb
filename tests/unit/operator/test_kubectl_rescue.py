"""Test how `kubectl curve rescue` deals with etcd before it declares disks lost."""

import io
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import typer

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_kubectl import processes, rescue
from curve_kubectl.client import Kubectl
from curve_kubectl.processes import Container
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, Unavailable


def status_with(survivors: str | None, members: str = "abc") -> dict[str, Any]:
    """Return a status in which member x is on the node nx. Without `survivors`, etcd has a quorum."""
    outage = {} if survivors is None else {"etcdOutage": {"token": "t", "survivors": list(survivors)}}
    return {"message": "down", "etcdMembers": [{"name": each, "node": f"n{each}"} for each in members], **outage}


class ScriptedKubectl(Kubectl):
    """Reports one status after the other. The MDS answers after the last one."""

    def __init__(self, *statuses: dict[str, Any]) -> None:
        super().__init__(namespace="curve-system")
        self.statuses = list(statuses)
        self.orders: list[str] = []

    def list_driver_pods(self) -> Any:
        return []

    def choose_container(self, *arguments: Any, **options: Any) -> Container:
        return Container("controller", "driver", self.namespace)

    def execute(self, *arguments: Any, **options: Any) -> str:
        if self.statuses:
            raise Unavailable("no MDS leader")
        return ""

    def list_optional(self, *arguments: Any, **options: Any) -> Any:
        return [CurveCluster(status=self.statuses.pop(0))]

    def annotate(self, item: KubeObject, annotations: Mapping[str, str]) -> None:
        self.orders.append(annotations[names.ANNOTATION_RECREATE_ETCD])


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rescue, "_POLL_SECONDS", 0)


@pytest.mark.parametrize(
    ("status", "lost", "chosen"),
    [
        (status_with(None), "nb nc", ""),
        (status_with("a"), "nb nc", "a"),
        (status_with("a"), "", "a"),
        (status_with(""), "nb nc", ""),
        (status_with("ba"), "nb nc", "a"),
        (status_with("ab"), "nc", ""),
        (status_with("ed", "abcde"), "na nb nc", "e"),
        (status_with("a", "a"), "nb nc", ""),
    ],
)
def test_survivor_is_the_best_of_a_minority_outside_the_lost_nodes(status: Any, lost: str, chosen: str) -> None:
    assert rescue.choose_survivor(ClusterStatus.model_validate(status), lost.split()) == chosen


def test_loss_of_all_members_needs_a_backup() -> None:
    with pytest.raises(FailedPrecondition, match="metadata backup"):
        rescue.choose_survivor(ClusterStatus.model_validate(status_with("a")), ["na", "nb", "nc"])


@pytest.mark.parametrize("lost", ["nb", "nb mistyped", "7"])
def test_etcd_is_not_restarted_if_nodes_that_are_not_named_can_restore_its_majority(lost: str) -> None:
    with pytest.raises(FailedPrecondition, match=r"not named as lost: .*nc"):
        rescue.choose_survivor(ClusterStatus.model_validate(status_with("a")), lost.split())


def test_restart_is_ordered_once_after_the_operator_has_noticed_the_outage() -> None:
    kubectl = ScriptedKubectl(status_with(None), status_with("a"), status_with("a"), status_with("a", "ad"))
    rescue.wait_for_mds(kubectl, ["nb", "nc"], is_confirmed=True, timeout=60)
    assert kubectl.orders == ["t.a"]


def test_remedies_for_the_outage_are_not_shown_after_the_restart_is_ordered(capsys: pytest.CaptureFixture[str]) -> None:
    outage = status_with("a") | {"message": "recreate etcd empty"}
    rescue.wait_for_mds(ScriptedKubectl(outage, outage), ["nb", "nc"], is_confirmed=True, timeout=60)
    shown = capsys.readouterr().err
    assert "the operator is restarting etcd" in shown
    assert "recreate etcd empty" not in shown


def test_repeated_command_only_waits_for_a_restart_that_has_begun() -> None:
    kubectl = ScriptedKubectl(status_with("", "a"))
    with pytest.raises(DeadlineExceeded, match="down"):
        rescue.wait_for_mds(kubectl, ["nb", "nc"], is_confirmed=True, timeout=0)
    assert not kubectl.orders


def test_etcd_is_not_changed_without_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    kubectl = ScriptedKubectl(status_with("a"))
    with pytest.raises(typer.Abort):
        rescue.wait_for_mds(kubectl, ["nb", "nc"], is_confirmed=False, timeout=60)
    assert not kubectl.orders


def test_failed_command_in_a_pod_is_reported_with_its_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = "error: there is no leader\n  → Wait for the election\ncommand terminated with exit code 1"
    kubectl = tmp_path / "kubectl"
    kubectl.write_text(f"#!/bin/sh\necho '{errors}' >&2\nexit 1\n")
    kubectl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(CurveError, match="there is no leader → Wait for the election"):
        processes.execute([], Container("curve-system", "pod", "main"), ["curve", "status"], "", timeout=10)
