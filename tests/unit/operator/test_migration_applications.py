"""Which PVCs `kubectl curve migrate` takes, how it stops their workloads, and where it puts local volumes."""

import re
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from curve_kube.objects.core import Node
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CSIStorageCapacity, PersistentVolume, PersistentVolumeClaim
from curve_kube.objects.workloads import Deployment, StatefulSet, Workload
from curve_kubectl.migrate.applications import (
    Application,
    NamespaceObjects,
    describe,
    find_stalled_pod,
    is_stopped,
    owns,
    parse_subject,
    plan_restart,
    plan_stop,
    select,
)
from curve_kubectl.migrate.coordinator import Coordinator
from curve_kubectl.migrate.placement import LocalClass, place
from curve_kubectl.migrate.state import Migration
from curve_storage.errors import FailedPrecondition, NotFound, ResourceExhausted, Unavailable
from tests.unit.operator.test_migration_plan import merge

WEB = ["data-web-0", "data-web-1", "log-web-0", "log-web-1"]


def mounting(*claims: str, **spec: Any) -> dict[str, Any]:
    return {"volumes": [{"persistentVolumeClaim": {"claimName": each}} for each in claims], **spec}


def web(**pod_spec: Any) -> Workload:
    templates = [{"metadata": {"name": each}} for each in ("data", "log")]
    spec = {"volumeClaimTemplates": templates, "template": {"spec": pod_spec}}
    return from_manifest(StatefulSet, {"metadata": {"name": "web"}, "spec": spec})


def deployment(name: str, *claims: str, **metadata: Any) -> Workload:
    spec = {"template": {"spec": mounting(*claims)}}
    return from_manifest(Deployment, {"metadata": {"name": name, **metadata}, "spec": spec})


def namespace(workloads: list[Workload], names: list[str], **specs: dict[str, Any]) -> NamespaceObjects:
    specs = {name: {} for name in names} | specs
    claims = {
        name: from_manifest(PersistentVolumeClaim, {"spec": {"volumeName": name, **specs[name]}}) for name in specs
    }
    volume = from_manifest(PersistentVolume, {"spec": {"capacity": {"storage": "1Gi"}}})
    return NamespaceObjects(claims, workloads, [], dict.fromkeys(specs, volume), {})


def groups(objects: NamespaceObjects, *subjects: str, is_shared: bool = False) -> set[str]:
    applications, _ = select([parse_subject(each) for each in subjects], objects, is_shared=is_shared)
    return {" ".join([*map(describe, each.workloads), *each.claims]) for each in applications}


def test_namespace_is_divided_into_applications_that_share_no_claim() -> None:
    operated = deployment("db", "db", ownerReferences=[{"kind": "Database", "controller": True}])
    workloads = [web(), deployment("a", "one"), deployment("b", "one", "two"), deployment("stateless"), operated]
    shared = {"accessModes": ["ReadWriteMany"]}
    objects = namespace(workloads, [*WEB, "data-web-admin-0", "one", "two", "db"], media=shared, new={"volumeName": ""})
    stateful_set = " ".join(["statefulset/web", *WEB])
    assert groups(objects, "ns/shop") == {stateful_set, "deployment/a deployment/b one two", "data-web-admin-0", "db"}
    assert groups(objects, "ns/shop", is_shared=True) == {"media"}
    assert groups(objects, "sts/web", "pvc/one") == {stateful_set, "one"}
    with pytest.raises(NotFound, match="statefulset/a"):
        groups(objects, "sts/a")


def test_claim_that_an_interrupted_command_has_deleted_is_found_by_its_record() -> None:
    objects = replace(namespace([web()], []), migrations={"data-web-0": Migration("migrate-1", {}, "Delete")})
    assert groups(objects, "sts/web") == {"statefulset/web data-web-0"}


def scale(manifest: dict[str, Any], *, is_repeated: bool, **spec: Any) -> None:
    """Change the spec of a StatefulSet as another tool would, and then stop it."""
    merge(manifest, {"spec": spec})
    merge(manifest, plan_stop(from_manifest(StatefulSet, manifest), is_repeated=is_repeated) or {})


@pytest.mark.parametrize("replicas", [0, 1, 5])
def test_policy_that_is_set_during_the_stop_is_withdrawn_and_never_restored(replicas: int) -> None:
    manifest: dict[str, Any] = {}
    scale(manifest, is_repeated=False, replicas=3)
    scale(manifest, is_repeated=True, replicas=replicas, persistentVolumeClaimRetentionPolicy={"whenScaled": "Delete"})
    assert manifest["spec"] == {"replicas": 0, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Retain"}}
    assert plan_restart(from_manifest(StatefulSet, manifest)) == {"spec": {"replicas": max(3, replicas)}}


@pytest.mark.parametrize(("replicas", "expected"), [(0, 3), (2, 2), (5, 5)])
def test_restart_keeps_the_replicas_that_were_chosen_after_an_unfinished_command(replicas: int, expected: int) -> None:
    manifest: dict[str, Any] = {}
    for each in (3, replicas):
        scale(manifest, is_repeated=False, replicas=each)
    assert plan_restart(from_manifest(StatefulSet, manifest)) == {"spec": {"replicas": expected}}


def test_stop_leaves_no_annotation_that_a_rollback_would_restore() -> None:
    """A ReplicaSet keeps the annotations of its Deployment, and `kubectl rollout undo` replaces those with them."""
    manifest: dict[str, Any] = {"metadata": {"annotations": {}}, "spec": {"replicas": 2}}
    merge(manifest, plan_stop(from_manifest(Deployment, manifest), is_repeated=False))
    assert is_stopped(from_manifest(Deployment, manifest)) and not manifest["metadata"]["annotations"]


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ({0: "unready", 9: "ready", 10: "unready"}, "web-10"),
        ({0: "unready", 1: "ready"}, None),
        ({0: "ready", 1: "unready"}, None),
        ({0: "unready", 1: "unready", 2: "deleting"}, None),
    ],
)
def test_pod_is_deleted_in_its_turn_only_if_the_stateful_set_would_wait_for_it(
    states: dict[int, str], expected: str | None
) -> None:
    def build_pod(ordinal: int, state: str) -> Pod:
        metadata = {"name": f"web-{ordinal}", "ownerReferences": [{"uid": "1", "controller": True}]}
        metadata |= {"deletionTimestamp": "now"} if state == "deleting" else {}
        conditions = [{"type": "Ready", "status": str(state == "ready")}]
        return from_manifest(Pod, {"metadata": metadata, "status": {"conditions": conditions}})

    def find(replicas: int, generation: int) -> str | None:
        manifest = {"metadata": {"uid": "1", "generation": generation}, "spec": {"replicas": replicas}}
        workload = from_manifest(StatefulSet, manifest | {"status": {"observedGeneration": 1}})
        pod = find_stalled_pod(workload, [build_pod(*each) for each in states.items()])
        return pod and pod.name

    assert (find(0, 1), find(11, 1), find(0, 2)) == (expected, None, None)


@pytest.mark.parametrize("phase", ["Pending", "Running", "Failed", "Succeeded"])
def test_deployment_is_not_expected_to_delete_a_pod_that_has_ended(phase: str) -> None:
    owner = {"kind": "ReplicaSet", "name": "app-1", "controller": True}
    metadata = {"labels": {"pod-template-hash": "1"}, "ownerReferences": [owner]}
    pod = from_manifest(Pod, {"metadata": metadata, "status": {"phase": phase}})
    assert owns(deployment("app"), pod) == (phase in ("Pending", "Running"))


def test_failure_to_start_a_workload_again_says_that_it_may_be_stopped() -> None:
    user = Mock(get=Mock(side_effect=Unavailable("the API server does not answer")))
    (error,) = Coordinator(user, {}, {}, parallel=1, timeout=0).run([Application((), (web(),))])
    assert re.search("statefulset/web.*may be stopped.*does not answer.*Repeat the command", str(error))


def local_class(**free: str) -> LocalClass:
    nodes = [
        {
            "metadata": {"name": name, "labels": {"node": name}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        }
        for name in free
    ]
    capacities = [
        {"storageClassName": "local", "nodeTopology": {"matchLabels": {"node": name}}, "capacity": size}
        for name, size in free.items()
    ]
    return LocalClass(
        "local",
        [from_manifest(Node, each) for each in nodes],
        [from_manifest(CSIStorageCapacity, each) for each in capacities],
    )


def running(objects: NamespaceObjects, *nodes: str) -> NamespaceObjects:
    specs = [mounting(f"data-web-{number}", f"log-web-{number}", nodeName=node) for number, node in enumerate(nodes)]
    return replace(objects, pods=[from_manifest(Pod, {"spec": each}) for each in specs])


@pytest.mark.parametrize(("pods", "expected"), [("ba", "baba"), ("c", "cbcb"), ("", "cbcb")])
def test_local_volumes_follow_their_pods_and_stopped_replicas_get_nodes_of_their_own(pods: str, expected: str) -> None:
    objects = running(namespace([web()], WEB), *pods)
    assert "".join(place(WEB, objects, local_class(a="2Gi", b="3Gi", c="9Gi")).values()) == expected


def test_repeated_command_keeps_the_nodes_that_it_has_recorded() -> None:
    record = Migration("migrate-1", {}, "Delete", to_class="local", node="b")
    objects = replace(namespace([web()], WEB), migrations={"log-web-1": record})
    assert "".join(place(WEB, objects, local_class(a="2Gi", b="9Gi")).values()) == "abab"


ANY_NODE = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "node", "operator": "Exists"}]}]}}


@pytest.mark.parametrize("spec", [{"hostPath": {}}, {"local": {}, "nodeAffinity": ANY_NODE}])
def test_no_node_is_guessed_for_a_directory_that_could_be_on_any(spec: dict[str, Any]) -> None:
    directory = from_manifest(PersistentVolume, {"spec": {**spec, "capacity": {"storage": "1Gi"}}})
    objects = replace(namespace([web()], WEB), volumes=dict.fromkeys(WEB, directory))
    local = local_class(a="9Gi", b="9Gi")
    assert place(WEB, objects, local) == dict.fromkeys(WEB, "")
    pods = [from_manifest(Pod, {"spec": mounting(WEB[0], nodeName=node)}) for node in "ba"]
    assert place(WEB[:1], replace(objects, pods=pods[:1]), local) == {WEB[0]: "b"}
    assert place(WEB[:1], replace(objects, pods=pods), local) == {WEB[0]: ""}


def test_two_replicas_never_get_one_node() -> None:
    local = local_class(a="9Gi", b="9Gi", c="1Mi")
    with pytest.raises(FailedPrecondition, match="data-web-0 and data-web-1"):
        place(WEB, running(namespace([web()], WEB), "a", "a"), local)
    for workload, names in ((web(nodeSelector={"node": "a"}), WEB), (web(), [*WEB, "data-web-2"])):
        with pytest.raises(ResourceExhausted):
            place(names, namespace([workload], names), local)
