"""Tests for the resource requests of the default installation."""

import re
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

from curve_kubectl import probe_pod
from curve_storage.units import GiB, MiB
from testkit.installation.pod_requests import requests_of
from tests.support.chart_objects import CHARTS, rendered
from tests.support.operator_pods import NODES, pod_of, role_of, workloads


def default_pods() -> list[dict[str, Any]]:
    """Return every long-running pod of an installation with the default values on three nodes."""
    objects = rendered("curve", "storage")
    (cluster,) = [item for item in objects if item["kind"] == "CurveCluster"]
    objects += workloads(cluster["spec"], "storage")
    return [
        pod_of(item)
        for item in objects
        if item["kind"] in ("DaemonSet", "Deployment", "StatefulSet")
        for _ in range(len(NODES) if item["kind"] == "DaemonSet" else item["spec"]["replicas"])
    ]


def test_default_installation_requests_at_most_1500m_and_3_5_gib_as_documented() -> None:
    pods = default_pods()
    assert Counter(map(role_of, pods)) == {
        **dict.fromkeys(("etcd", "mds", "chunkserver", "metaserver", "node", "volumehost", "keeper"), 3),
        **dict.fromkeys(("objectserver", "controller"), 2),
        "curve-operator": 1,
        "fs-worker": 1,
        "snapshotclone": 1,
        "snapshot-controller": 1,
    }
    assert all(each["resources"]["requests"]["memory"] for pod in pods for each in pod["spec"]["containers"])
    requests = [requests_of(pod["spec"]) for pod in pods]
    cpu = sum(each.millicores for each in requests)
    memory = sum(each.memory for each in requests)
    assert cpu <= 1500
    assert memory <= 3.5 * GiB
    assert sum(len(pod["spec"]["containers"]) for pod in pods) == 43
    page = (CHARTS.parent / "docs" / "reference" / "resources.md").read_text()
    rows = [tuple(map(int, row)) for row in re.findall(r"\| (\d+) \| (\d+)m \| (\d+) MiB \|", page)]
    assert rows.pop() == (len(pods), cpu, memory // MiB)
    documented = [(millicores, size * MiB) for number, millicores, size in rows for _ in range(number)]
    assert sorted(documented) == sorted(requests)


def test_every_container_requests_cpu_and_memory() -> None:
    """A ResourceQuota for requests refuses any other pod, and a new cluster waits for its Jobs."""
    spec = {"storage": {"nodeSelector": {}, "directories": [{}]}, "metaserver": {}, "dashboard": {"enabled": True}}
    objects = [*rendered("curve", "storage"), *workloads(spec, "storage")]
    specs = [pod_of(item)["spec"] for item in objects if "template" in item.get("spec", {})]
    specs.append(probe_pod.base_spec(Mock(), "curve:test", ()))
    containers = [each for pod in specs for each in (*pod.get("initContainers", ()), *pod["containers"])]
    requests = {each["name"]: each.get("resources", {}).get("requests", {}).keys() for each in containers}
    assert [name for name, keys in requests.items() if not keys >= {"cpu", "memory"}] == []


@pytest.mark.parametrize(
    ("given", "memory"),
    [
        ({"expectedVolumes": 20}, "1408Mi"),
        ({"expectedVolumes": 20, "resources": {"requests": {"memory": "1Gi"}}}, "1Gi"),
    ],
)
def test_volume_host_requests_memory_for_each_expected_volume(given: dict[str, Any], memory: str) -> None:
    objects = rendered("curve", "storage", {"csi": {"volumehost": given}})
    (host,) = [
        each for each in objects if (each["kind"], each["metadata"]["name"]) == ("DaemonSet", "curve-volumehost")
    ]
    (container,) = pod_of(host)["spec"]["containers"]
    assert container["resources"] == {"requests": {"cpu": "100m", "memory": memory}}
    request = {"resourceFieldRef": {"resource": "requests.memory", "divisor": "1"}}
    assert {"name": "CURVE_MEMORY_REQUEST", "valueFrom": request} in container["env"]
