"""A kubelet cannot pass a pod off as one of Curve's. The API server is real, and enforces NodeRestriction."""

import json
import os
import time
from collections.abc import Iterator
from typing import Any

import pytest

from curve_kube.objects.meta import MIRROR_POD
from curve_kube.objects.pods import Pod
from curve_kubectl import dashboard, probe_pod
from curve_kubectl.client import Kubectl
from curve_operator import names, own_pods
from curve_storage.errors import Unavailable
from tests.support import operator_pods
from tests.support.chart_objects import REGISTRY, rendered
from tests.support.control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(400), pytest.mark.slow]
Manifest = dict[str, Any]
SYSTEM = "curve-system"
WATCHED = "second-cluster"
KUBELET = ("--as=system:node:worker", "--as-group=system:nodes")
CONTROLLER = {names.LABEL_NAME: "curve-csi", names.LABEL_COMPONENT: "controller"}


def run(plane: ControlPlane, *arguments: str) -> Any:
    done = plane.kubectl(*arguments, "--output=json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def publish(plane: ControlPlane, namespace: str, labels: dict[str, str], *, name: str = "") -> str:
    """Create a static pod as the kubelet, and return the refusal. Without a name, it is a dry run."""
    uid = run(plane, "get", "node/worker")["metadata"]["uid"]
    metadata = {
        "name": name or "trial",
        "namespace": namespace,
        "labels": labels,
        "annotations": {MIRROR_POD: ""},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "worker", "uid": uid, "controller": True}],
    }
    spec = {"nodeName": "worker", "containers": [{"name": "driver", "image": "chosen-by-the-node"}]}
    text = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    mode = "none" if name else "server"
    done = plane.kubectl(*KUBELET, "create", f"--dry-run={mode}", "--validate=false", "--filename=-", text=text)
    return done.stderr if done.returncode else ""


def replace_as_kubelet(plane: ControlPlane, pod: Manifest, subresource: str) -> str:
    path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}{subresource}"
    done = plane.kubectl(*KUBELET, "replace", f"--raw={path}", "--validate=false", "--filename=-", text=json.dumps(pod))
    return done.stderr if done.returncode else ""


@pytest.fixture(scope="module")
def chart() -> list[Manifest]:
    values = {"operator": {"watchNamespaces": [WATCHED, "kube-system"]}, "metrics": {"podMonitor": {"enabled": True}}}
    return rendered("curve", SYSTEM, values)


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory, chart: list[Manifest]) -> Iterator[ControlPlane]:
    """Run a control plane on which the node published its pods before the chart's policy existed."""
    with ControlPlane(tmp_path_factory.mktemp("static-pods")) as plane:
        plane.apply(
            {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker"}},
            *({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": each}} for each in (SYSTEM, WATCHED)),
        )
        assert not publish(plane, SYSTEM, CONTROLLER, name="a-controller")
        assert not publish(plane, SYSTEM, names.labels("curve", "mds"), name="an-mds")
        assert not publish(plane, SYSTEM, names.labels("other", names.DASHBOARD), name="a-dashboard")
        for name in ("a-controller", "a-dashboard"):
            pod = run(plane, "get", f"pod/{name}", "-n", SYSTEM)
            container = {"name": "driver", "ready": True, "restartCount": 0, "image": "", "imageID": ""}
            pod["status"] |= {"phase": "Running", "containerStatuses": [container | {"state": {"running": {}}}]}
            assert not replace_as_kubelet(plane, pod, "/status")
        wanted = ("curve-static-pods", "curve-csi-controller")
        kinds = ("ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding", "Deployment")
        plane.apply(*(each for each in chart if each["kind"] in kinds and each["metadata"]["name"].startswith(wanted)))
        deadline = time.monotonic() + 60
        while not publish(plane, SYSTEM, {}):
            assert time.monotonic() < deadline, "the policy has not taken effect"
            time.sleep(0.2)
        yield plane


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because these tests share their objects."""


@pytest.fixture
def kubectl(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kubectl]:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    client = Kubectl([f"--kubeconfig={kubernetes.kubeconfig}"], SYSTEM)
    yield client
    client.stop_proxy()


def find_selectors(value: Any) -> Iterator[dict[str, str]]:
    """Yield the labels by which objects select pods, whether as their subjects or as peers."""
    if isinstance(value, list):
        for each in value:
            yield from find_selectors(each)
    elif isinstance(value, dict):
        for key, content in value.items():
            if key in ("selector", "podSelector") and content:
                yield content.get("matchLabels", content)
            else:
                yield from find_selectors(content)


@pytest.mark.parametrize("namespace", [SYSTEM, WATCHED])
def test_static_pod_is_refused_in_curves_namespaces(kubernetes: ControlPlane, namespace: str) -> None:
    assert "not allowed in a namespace of Curve" in publish(kubernetes, namespace, {})


def test_static_pod_that_any_selector_would_match_is_refused_everywhere(
    kubernetes: ControlPlane, chart: list[Manifest]
) -> None:
    (spec,) = (each["spec"] for each in chart if each["kind"] == "CurveCluster")
    objects = [*chart, *operator_pods.cluster_objects(spec, SYSTEM), *operator_pods.workloads(spec, SYSTEM)]
    for database in ("curve-postgres", "curve-mariadb"):
        objects += rendered(database, "default")
    objects = [each for each in objects if each["kind"] != "CustomResourceDefinition"]
    selectors = {json.dumps(each, sort_keys=True) for each in find_selectors(objects)}
    assert len(selectors) > 20
    for labels in selectors:
        assert "must not have the labels" in publish(kubernetes, "default", json.loads(labels)), labels


def test_network_policies_admit_curves_labels_only_from_curves_namespace(chart: list[Manifest]) -> None:
    policies = [each for each in chart if each["kind"] == "NetworkPolicy"]
    peers = [peer for each in policies for rule in each["spec"].get("ingress", ()) for peer in rule.get("from", ())]
    by_label = [peer for peer in peers if "podSelector" in peer]
    only_system = {"matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "In", "values": [SYSTEM]}]}
    assert by_label and all(peer.get("namespaceSelector", only_system) == only_system for peer in by_label)


def test_static_pods_of_the_control_plane_are_allowed(kubernetes: ControlPlane) -> None:
    assert not publish(kubernetes, "kube-system", {"component": "etcd", names.LABEL_NAME: "curveball"})


@pytest.mark.parametrize("subresource", ["", "/status"])
@pytest.mark.parametrize("field", ["labels", "annotations"])
def test_kubelet_can_neither_relabel_a_pod_nor_hide_that_it_is_static(
    kubernetes: ControlPlane, subresource: str, field: str
) -> None:
    pod = run(kubernetes, "get", "pod/an-mds", "-n", SYSTEM)
    changed = pod | {"metadata": pod["metadata"] | {field: CONTROLLER}}
    assert "orbidden" in replace_as_kubelet(kubernetes, changed, subresource)


def test_plugin_ignores_a_static_pod_that_is_older_than_the_policy(kubectl: Kubectl) -> None:
    (container,) = probe_pod.base_spec(kubectl, "", ())["containers"]
    assert container["image"].startswith(f"{REGISTRY}/curve:")
    assert not kubectl.list_driver_pods()
    with pytest.raises(Unavailable, match="no running CSI controller"):
        kubectl.choose_container(kubectl.list(Pod))
    with pytest.raises(Unavailable, match="no running dashboard"):
        dashboard.choose_pod(kubectl, "other")


def test_operator_ignores_a_static_pod_that_is_older_than_the_policy(kubectl: Kubectl) -> None:
    selector = names.selector("curve")
    assert [each.name for each in kubectl.list(Pod, labels=selector)] == ["an-mds"]
    assert not kubectl.call(lambda kube: own_pods.list_own(kube, SYSTEM, selector))
