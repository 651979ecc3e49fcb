"""Test `kubectl curve` against a real API server, on which no pod runs and so no MDS answers."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_kubectl.client import Kubectl
from curve_operator.api import crd, kinds
from testkit.docs.documents import ROOT
from testkit.installation.kubectl_plugin import Plugin, read_archive
from tests.support.control_plane import ControlPlane, program

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(400),
    pytest.mark.slow,
]
SYSTEM = "curve-system"
DRIVER = "block.csi.curve.io"
STORAGE = "storage.k8s.io/v1"
READY = {"conditions": [{"type": "Ready", "status": "True"}]}
HIDDEN = "hunter2"


def item(kind: str, name: str, api: str = "v1", metadata: Any = None, **fields: Any) -> dict[str, Any]:
    namespace, _, name = name.rpartition("/")
    return {
        "apiVersion": api,
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace, **(metadata or {})},
        **fields,
    }


def claim(name: str, storage_class: str, **spec: str) -> dict[str, Any]:
    base = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1G"}}}
    return item("PersistentVolumeClaim", f"shop/{name}", spec={**base, "storageClassName": storage_class, **spec})


def user_pod(name: str, *claims: str, node: str = "") -> dict[str, Any]:
    volumes = [{"name": each, "persistentVolumeClaim": {"claimName": each}} for each in claims]
    container = {"name": "main", "image": "shop", "args": [f"-p{HIDDEN}"]}
    return item("Pod", f"shop/{name}", spec={"nodeName": node, "containers": [container], "volumes": volumes})


def driver_pod(component: str) -> dict[str, Any]:
    labels = {"app.kubernetes.io/name": "curve-csi", "app.kubernetes.io/component": component}
    container = {
        "name": "driver",
        "image": "curve",
        "args": [f"--driver-name={DRIVER}"],
        "env": [{"name": "ANY", "value": f"{HIDDEN}-env"}],
    }
    metadata = {"labels": labels, "annotations": {"note": f"{HIDDEN}-note"}}
    return item("Pod", f"{SYSTEM}/{component}", metadata=metadata, spec={"nodeName": "good", "containers": [container]})


def controller_deployment() -> dict[str, Any]:
    """Return the Deployment from which the plugin takes the image and the drivers. It creates no pods."""
    pod = driver_pod("controller")
    labels = pod["metadata"]["labels"]
    template = {"metadata": {"labels": labels}, "spec": {"containers": pod["spec"]["containers"]}}
    # With a label of its own, its ReplicaSet does not adopt the pods of `driver_pod`.
    labels["deployed"] = "true"
    spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
    return item("Deployment", f"{SYSTEM}/curve-csi-controller", "apps/v1", spec=spec)


def warning(name: str, kind: str, reason: str, message: str) -> dict[str, Any]:
    subject = {"kind": kind, "namespace": "shop", "name": name}
    return item("Event", f"shop/{name}", involvedObject=subject, type="Warning", reason=reason, message=message)


def run(plane: ControlPlane, *arguments: str, text: str | None = None) -> str:
    done = plane.kubectl(*arguments, text=text)
    assert done.returncode == 0, done.stderr
    return done.stdout


def set_status(plane: ControlPlane, status: dict[str, Any], *objects: str) -> None:
    run(plane, "patch", *objects, "--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}")


def add_bound_claims(plane: ControlPlane, nodes: dict[str, str]) -> None:
    """Create a bound claim and a pod for each name, on the given node."""
    plane.apply(*(claim(name, "curve", volumeName=name) for name in nodes))
    for each in json.loads(run(plane, "get", "pvc", "-n", "shop", *nodes, "-o", "json"))["items"]:
        name = each["metadata"]["name"]
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "claimRef": {"namespace": "shop", "name": name, "uid": each["metadata"]["uid"]},
            "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"path": f"/csi/{name}"}},
        }
        plane.apply(item("PersistentVolume", name, spec=spec), user_pod(name, name, node=nodes[name]))
    set_status(plane, {"phase": "Bound"}, "pvc", "-n", "shop", *nodes)


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a separate control plane with broken claims, because the plugin looks at all namespaces."""
    with ControlPlane(tmp_path_factory.mktemp("plugin")) as plane:
        restricted = {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        plane.apply(
            *map(crd.render, kinds.ALL),
            *(item("Namespace", name) for name in (SYSTEM, "shop")),
            item("Namespace", "strict", metadata=restricted),
            *(item("ServiceAccount", f"{name}/default") for name in (SYSTEM, "shop", "strict")),
            *(item("Node", name) for name in ("good", "bare", "down")),
            *(item("CSIDriver", name, STORAGE, spec={}) for name in (DRIVER, "fs.csi.curve.io")),
            item("StorageClass", "curve", STORAGE, provisioner=DRIVER),
            item("StorageClass", "late", STORAGE, provisioner=DRIVER, volumeBindingMode="WaitForFirstConsumer"),
            item("StorageClass", "files", STORAGE, provisioner="fs.csi.curve.io"),
            item("StorageClass", "orphan", STORAGE, provisioner="block.other.curve.io"),
            item("StorageClass", "foreign", STORAGE, provisioner="example.com/nfs", parameters={"key": HIDDEN}),
            *(claim(name, name) for name in ("absent", "late", "files", "orphan", "foreign")),
            claim("thief", "curve", volumeName="on-bare"),
            user_pod("many", "absent", "files", "orphan", "foreign"),
            warning("many", "Pod", "Failed", f"the store rejected {HIDDEN}-inline"),
            *map(driver_pod, ("controller", "node")),
            controller_deployment(),
            item("Secret", f"{SYSTEM}/sh.helm.release.v1.curve.v1", stringData={"release": HIDDEN}),
            item("ConfigMap", f"{SYSTEM}/curve-client", data={"release": HIDDEN}),
            (ROOT / "examples/kubectl-plugin/rbac.yaml").read_text().replace("kind: Group", "kind: User"),
        )
        set_status(plane, READY, "node", "good", "bare")
        set_status(plane, {"phase": "Running", **READY}, "pod", "-n", SYSTEM, "controller", "node")
        add_bound_claims(plane, {"on-bare": "bare", "on-down": "down"})
        run(plane, "wait", "--for=condition=Established", "crd", "--all")
        keys = {"store.options.access_key": f"{HIDDEN}-id", "store.options.secret_key": f"{HIDDEN}-inline"}
        spec = {"metaserver": {}, "snapShotClone": {"config": keys}}
        # A client-side apply copies the whole spec into an annotation.
        run(
            plane,
            "apply",
            "-f",
            "-",
            text=json.dumps(item("CurveCluster", f"{SYSTEM}/curve", "operator.curve.io/v1", spec=spec)),
        )
        yield plane


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because these tests share their objects."""


@pytest.fixture
def plugin(kubernetes: ControlPlane) -> Plugin:
    return Plugin(program("kubectl"), kubernetes.kubeconfig)


@pytest.mark.parametrize(
    ("target", "causes"),
    [
        ("pod/many", {"absent": "class_missing", "files": "controller_down", "orphan": "driver_missing"}),
        ("pvc/late", {"late": "waiting_for_consumer"}),
    ],
)
def test_explain_names_the_broken_link_first(plugin: Plugin, target: str, causes: dict[str, str]) -> None:
    found = plugin.data("explain", target, "-n", "shop", "--as=storage-admins", status=8)
    assert {each["claim"].removeprefix("shop/"): each["causes"][0]["code"] for each in found} == causes


@pytest.mark.parametrize(
    ("name", "causes"), [("on-bare", {"node_plugin_down"}), ("on-down", {"node_down", "node_not_ready"})]
)
def test_explain_names_the_broken_node_besides_the_missing_mds(plugin: Plugin, name: str, causes: set[str]) -> None:
    (found,) = plugin.data("explain", f"pvc/{name}", "-n", "shop", status=8)
    codes = {each["code"] for first in found["causes"] for each in (first, *first["effects"])}
    assert codes - {"mds_unreachable"} == causes


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("explain pvc/late", 3, "not found"),
        ("explain pvc/foreign -n shop", 3, "does not use the Curve cluster"),
        ("volume list", 4, "no running CSI controller"),
        ("volume list --as=nobody", 6, "forbidden"),
        ("top", 4, "cannot read the metrics"),
        ("preflight -n strict --image=curve", 6, "enforce=privileged"),
        ("bench -n strict --class=curve --timeout=0", 4, "did not start"),
    ],
)
def test_failure_has_a_cause_and_an_exit_status(
    plugin: Plugin, kubernetes: ControlPlane, line: str, status: int, message: str
) -> None:
    assert message in plugin.error(*line.split(), status=status)
    assert not run(kubernetes, "get", "pods", "-n", "strict", "-o", "name")


@contextmanager
def waiting_bench(plane: ControlPlane, timeout: int) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start `bench` in its own process group, as a shell does. Provide it and its pod's name, once that exists."""
    command = [sys.executable, "-m", "curve_kubectl.main", "bench", "-n", "strict", "--class=foreign"]
    with subprocess.Popen(
        [*command, f"--timeout={timeout}", f"--kubeconfig={plane.kubeconfig}"],
        env=os.environ | {"PATH": f"{program('kubectl').parent}:{os.environ['PATH']}"},
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            assert process.stderr and "waiting for the pod" in process.stderr.readline()
            yield process, run(plane, "get", "pods", "-n", "strict", "-o", "jsonpath={.items[0].metadata.name}")
        finally:
            process.terminate()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_bench_deletes_its_pod_when_a_signal_also_ends_the_proxy(kubernetes: ControlPlane, number: int) -> None:
    with waiting_bench(kubernetes, 300) as (process, _):
        os.killpg(process.pid, number)
        assert process.wait() == 130
    assert not run(kubernetes, "get", "pods", "-n", "strict", "-o", "name")


@pytest.mark.parametrize(("kind", "reason"), [("Warning", "ProvisioningFailed"), ("Normal", "ExternalProvisioning")])
def test_bench_says_why_its_claim_is_not_bound(kubernetes: ControlPlane, kind: str, reason: str) -> None:
    with waiting_bench(kubernetes, 10) as (process, pod):
        # The test acts as the controllers of ephemeral volumes and of PersistentVolumes.
        name = f"strict/{pod}-data"
        subject = {"kind": "PersistentVolumeClaim", "namespace": "strict", "name": f"{pod}-data"}
        kubernetes.apply(
            item("PersistentVolumeClaim", name, spec=claim("", "foreign")["spec"]),
            item("Event", name, involvedObject=subject, type=kind, reason=reason, message="the cause"),
        )
        assert "because its PVC is not bound: the cause" in process.communicate()[1]
    assert process.returncode == 4
    assert not run(kubernetes, "get", "pods", "-n", "strict", "-o", "name")


def test_pod_of_the_trial_is_admitted_to_a_restricted_namespace(kubernetes: ControlPlane) -> None:
    example = str(ROOT / "examples/verifying-writer.yaml")
    run(kubernetes, "create", "-n", "strict", "--dry-run=server", "-f", example)
    spec = yaml.safe_load(Path(example).read_text())["spec"]["template"]["spec"]
    pod = item("Pod", "strict/writer", spec=spec | {"volumes": [{"name": "data", "emptyDir": {}}]})
    run(kubernetes, "create", "--dry-run=server", "-f", "-", text=json.dumps(pod))


def test_commands_in_a_pod_name_the_user_for_the_audit_log(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    kubectl = Kubectl([f"--kubeconfig={kubernetes.kubeconfig}", "--as=alice"], SYSTEM)
    try:
        assert kubectl.build_curve_command() == ["env", "CURVE_CLAIMED_USER=alice", "curve"]
    finally:
        kubectl.stop_proxy()


def test_doctor_names_a_ready_node_whose_lease_is_overdue(plugin: Plugin, kubernetes: ControlPlane) -> None:
    def lease(node: str, age: int) -> dict[str, Any]:
        renewed = (datetime.now(UTC) - timedelta(seconds=age)).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"renewTime": renewed, "leaseDurationSeconds": 40}
        return item("Lease", f"kube-node-lease/{node}", "coordination.k8s.io/v1", spec=spec)

    kubernetes.apply(lease("good", 0), lease("bare", 16))
    try:
        first = plugin.data("doctor", "--as=storage-admins", status=8)[0]
    finally:
        run(kubernetes, "delete", "leases", "--all", "-n", "kube-node-lease")
    assert first["summary"] == "Nodes bare and down are down."
    assert "the kubelet of bare has stopped renewing its Lease" in first["evidence"]


def test_status_reports_what_it_could_not_read(plugin: Plugin) -> None:
    assert {"status", "claims", "conditions"} <= plugin.data("status", "--as=nobody", status=4)["unknown"].keys()


def test_support_bundle_needs_no_mds_and_contains_no_credential(plugin: Plugin, tmp_path: Path) -> None:
    path = tmp_path / "bundle.tar.gz"
    plugin.run("support-bundle", str(path))
    files = read_archive(path)
    assert {f"resources/CurveCluster/{SYSTEM}/curve.json", f"resources/Pod/{SYSTEM}/node.json"} <= files.keys()
    assert not [name for name, text in files.items() if HIDDEN in text or "/Secret/" in name]
    assert "the store rejected REDACTED" in files["states.json"]
    assert "kernel/good.log" in files["not-collected.txt"]
    paths = {each["name"]: each["path"] for each in json.loads(files["states.json"])[0]["kubernetes"]["claims"]}
    assert (paths["on-bare"], paths["thief"]) == ("/csi/on-bare", "")
    offline = Plugin(program("kubectl"), tmp_path / "no-kubeconfig")
    assert offline.data("doctor", "--from", str(path), status=8) == json.loads(files["findings.json"])
