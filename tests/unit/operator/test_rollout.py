"""Tests for the rollout of a StatefulSet whose pods Kubernetes replaces only when they are ready."""

import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.planning.rollout import plan_rollout
from curve_operator.planning.scheduling import Scheduler


@pytest.mark.parametrize(("revision", "deleted"), [("bad", ["daemon-0"]), ("good", [])])
def test_never_ready_pod_is_deleted_to_apply_corrected_image(revision: str, deleted: list[str]) -> None:
    desired = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "daemon"}, "spec": {"replicas": 1}}
    live = {**desired, "status": {"currentRevision": "bad", "updateRevision": "good"}}
    pod = {"metadata": {"name": "daemon-0", "labels": {"controller-revision-hash": revision}}}
    plan = Plan()
    plan_rollout(
        plan,
        "daemon",
        [desired],
        OwnedObjects([live]),
        gate="",
        scheduler=Scheduler(),
        pods=lambda _: [from_manifest(Pod, pod)],
    )
    assert [action.name for action in plan.actions if isinstance(action, Delete)] == deleted
