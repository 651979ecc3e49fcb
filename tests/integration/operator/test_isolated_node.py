"""After the guide's steps, a copied kubelet certificate gets nothing through the chart's DaemonSets."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import pytest

from curve_operator import names
from testkit.docs.documents import section_blocks
from tests.support.chart_objects import only, rendered
from tests.support.control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(400), pytest.mark.slow]
SYSTEM = "curve-system"
COMPROMISED = "worker-3"
KUBELET = (f"--as=system:node:{COMPROMISED}", "--as-group=system:nodes")
CLOUD = "sts.example.com"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ZONES = {"worker-1": "a", COMPROMISED: "b", "worker-4": "c"}


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a separate control plane with the DaemonSet controller, which would leave pods behind in the shared one."""
    with ControlPlane(tmp_path_factory.mktemp("isolated"), controllers=["daemonset-controller"]) as plane:
        yield plane


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Skip the removal of Curve's resources, because this control plane has no CRDs."""


def list_items(plane: ControlPlane, resource: str) -> list[dict[str, Any]]:
    return json.loads(plane.kubectl("get", resource, "-n", SYSTEM, "--output=json").stdout)["items"]


def schedule_pods(plane: ControlPlane) -> None:
    """Act as the scheduler until each DaemonSet has all the pods that it wants."""
    deadline = time.monotonic() + 120
    while True:
        statuses = [each["status"] for each in list_items(plane, "daemonsets")]
        wanted = [each["desiredNumberScheduled"] for each in statuses]
        pods = list_items(plane, "pods")
        if all(wanted) and sum(wanted) == len(pods):
            break
        assert time.monotonic() < deadline, statuses
        time.sleep(0.3)
    for pod in (each for each in pods if "nodeName" not in each["spec"]):
        (term,) = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
        target = {"kind": "Node", "name": term["matchFields"][0]["values"][0]}
        name = pod["metadata"]["name"]
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": target}
        path = f"/api/v1/namespaces/{SYSTEM}/pods/{name}/binding"
        assert plane.kubectl("create", f"--raw={path}", "--filename=-", text=json.dumps(binding)).returncode == 0


def list_placements(plane: ControlPlane) -> set[tuple[str, str]]:
    pods = list_items(plane, "pods")
    return {(each["metadata"]["labels"]["app.kubernetes.io/component"], each["spec"]["nodeName"]) for each in pods}


def find_loot(plane: ControlPlane) -> set[str]:
    """Return the pull Secret and the service accounts that the compromised node's kubelet can use."""
    attempts = {"registry": ["get", "secret", "registry"]}
    for pod in list_items(plane, "pods"):
        account = pod["spec"]["serviceAccountName"]
        if pod["spec"]["nodeName"] == COMPROMISED:
            metadata = pod["metadata"]
            bound = [f"--bound-object-name={metadata['name']}", f"--bound-object-uid={metadata['uid']}"]
            if account == "curve-volumehost":
                bound.append(f"--audience={CLOUD}")
            attempts[account] = ["create", "token", account, "--bound-object-kind=Pod", *bound]
    return {name for name, words in attempts.items() if not plane.kubectl(*KUBELET, "-n", SYSTEM, *words).returncode}


def test_no_pod_of_the_chart_returns_to_an_isolated_node(kubernetes: ControlPlane) -> None:
    terms = [{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in "ab"]
    affinity = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}
    identity = {"name": "cloud", "projected": {"sources": [{"serviceAccountToken": {"audience": CLOUD, "path": "t"}}]}}
    csi = {"node": {"affinity": affinity}, "volumehost": {"extraVolumes": [identity]}}
    values = {"imagePullSecrets": [{"name": "registry"}], "csi": csi}
    chart = rendered("curve", SYSTEM, values, only("csi"), "--no-hooks")
    for name, zone in ZONES.items():
        labels = {"kubernetes.io/os": "linux", "zone": zone}
        kubernetes.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}})
    kubernetes.apply(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": SYSTEM}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "registry", "namespace": SYSTEM}},
        *(each for kind in ("ServiceAccount", "DaemonSet") for each in chart if each["kind"] == kind),
    )
    # The taint alone keeps none of these pods away.
    taint = f"{names.TAINT_COMPROMISED}:NoExecute"
    assert kubernetes.kubectl("taint", "node", COMPROMISED, taint).returncode == 0
    assert kubernetes.kubectl("delete", "pods", "--all", "-n", SYSTEM, "--force").returncode == 0
    schedule_pods(kubernetes)
    before = list_placements(kubernetes)
    assert {node for component, node in before if component == "node"} == {"worker-1", COMPROMISED}
    assert find_loot(kubernetes) >= {"registry", "curve-csi-node", "curve-volumehost"}
    assert kubernetes.kubectl("taint", "node", COMPROMISED, f"{taint}-").returncode == 0

    environment = {"KUBECONFIG": str(kubernetes.kubeconfig), "PATH": f"{program('kubectl').parent}:{os.defpath}"}
    for block in section_blocks("secure-a-cluster", "Isolate the node"):
        subprocess.run(["bash", "-ec", block.text], env=os.environ | environment, check=True, timeout=120)
    # The kubelet tries to restore the labels that it had.
    (node,) = (each for each in list_items(kubernetes, "nodes") if each["metadata"]["name"] == COMPROMISED)
    for label in node["metadata"]["labels"].keys() - {"kubernetes.io/os", "zone"}:
        kubernetes.kubectl(*KUBELET, "label", "node", COMPROMISED, f"{label}-")
    schedule_pods(kubernetes)

    assert find_loot(kubernetes) == set()
    assert list_placements(kubernetes) == {each for each in before if each[1] != COMPROMISED}
