"""Test the advice of `doctor` on what a compromised workload node can reach."""

from curve_storage.diagnosis.findings import derive_findings, examine
from curve_storage.diagnosis.kube import Kubernetes, Pod
from curve_storage.diagnosis.model import ClusterState, Status, Volume


def advice(pods: dict[str, str], *volumes: tuple[str, str]) -> dict[str, str]:
    """Return the evidence by code, given the node of each component and the path and namespace of each claim."""
    state = ClusterState(
        time=1,
        status=Status(),
        volumes=[Volume(path=path, namespace=namespace, claim=path) for path, namespace in volumes],
        kubernetes=Kubernetes(
            pods=[Pod(namespace="a", name=name or "app", component=name, node=node) for name, node in pods.items()]
        ),
    )
    problems = derive_findings(state)
    return {each.code: each.evidence for each in examine([state]) if each not in problems}


def test_pod_with_keys_to_all_storage_is_reported_only_beside_a_workload() -> None:
    pods = {"": "worker", "volumehost": "worker", "node": "worker", "keeper": "worker", "mds": "storage"}
    assert advice(pods) == {}
    assert advice({**pods, "controller": "worker"}) == {"credentials_on_workload_node": "controller on worker"}


def test_file_system_is_reported_only_if_namespaces_share_it() -> None:
    separate = [("one/a", "shop"), ("one/b", "shop"), ("two/c", "bank"), ("/csi/a", "shop"), ("/csi/b", "bank")]
    assert advice({}, *separate) == {}
    assert "system one " in advice({}, *separate, ("one/d", "bank"))["filesystem_shared_by_namespaces"]
