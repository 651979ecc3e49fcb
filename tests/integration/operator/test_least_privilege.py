"""Test the permissions that the chart grants, on an API server that limits priority classes as GKE does."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_operator import names
from tests.support import chart_values
from tests.support.chart_objects import CHART, REGISTRY, objects, only, rendered
from tests.support.cluster_edits import BASE
from tests.support.control_plane import ControlPlane, program
from tests.support.operator_pods import pod_of, role_of, workloads
from tests.support.waiting import WaitTimeout

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
CRITICAL = {
    "scopeName": "PriorityClass",
    "operator": "In",
    "values": ["system-cluster-critical", "system-node-critical"],
}
LIMITED = {
    "apiVersion": "apiserver.config.k8s.io/v1",
    "kind": "ResourceQuotaConfiguration",
    "limitedResources": [{"resource": "pods", "matchScopes": [CRITICAL]}],
}


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a separate control plane with a default operator release in the namespace `first`."""
    directory = tmp_path_factory.mktemp("limited-plane")
    plugins = [{"name": "ResourceQuota", "configuration": LIMITED}]
    admission = {"apiVersion": LIMITED["apiVersion"], "kind": "AdmissionConfiguration", "plugins": plugins}
    (directory / "admission.json").write_text(json.dumps(admission))
    with ControlPlane(directory, flags=[f"--admission-control-config-file={directory}/admission.json"]) as plane:
        plane.apply(*map(namespace, ("first", "second", "team", "unserved")))
        plane.apply(*({"apiVersion": "v1", "kind": "Node", "metadata": {"name": f"n{index}"}} for index in range(3)))
        assert release(plane, "first") == ""
        assert plane.kubectl("wait", "--for=condition=Established", "crd", "--all").returncode == 0
        yield plane


def namespace(name: str, **labels: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}


def cluster(place: str, name: str, spec: Any = BASE, **metadata: Any) -> dict[str, Any]:
    metadata = {"name": name, "namespace": place, **metadata}
    return {"apiVersion": names.API, "kind": names.KIND, "metadata": metadata, "spec": spec}


def helm(plane: ControlPlane, *arguments: Any) -> str:
    """Run Helm and return its error output, or "" on success."""
    command = [program("helm"), f"--kubeconfig={plane.kubeconfig}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    return done.stderr if done.returncode else ""


def release(plane: ControlPlane, place: str, *settings: str) -> str:
    settings = (*(f"operator.{each}" for each in (*settings, "upgradeCrds=false")), f"image.registry={REGISTRY}")
    where = ("operator", CHART, only("operator"), f"--namespace={place}")
    return helm(plane, "upgrade", "--install", *where, "--reset-values", *(f"--set={each}" for each in settings))


def run(plane: ControlPlane, *arguments: str, text: str | None = None) -> str:
    done = plane.kubectl(*arguments, text=text)
    assert done.returncode == 0, done.stderr
    return done.stdout


def until(what: str, done: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 120
    while not done():
        if time.monotonic() >= deadline:
            raise WaitTimeout(f"never: {what}")
        time.sleep(0.5)


def test_operator_has_minimal_permissions_outside_its_namespace_by_default(kubernetes: ControlPlane) -> None:
    def rights(account: str, place: str) -> set[tuple[str, str]]:
        review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview"}
        ask = ("create", "--validate=false", "-f", "-", "-o", "json", f"--as=system:serviceaccount:first:{account}")
        answer = json.loads(run(kubernetes, *ask, text=json.dumps({**review, "spec": {"namespace": place}})))
        rules = answer["status"]["resourceRules"]
        return {(verb, resource) for rule in rules for verb in rule["verbs"] for resource in rule["resources"]}

    beyond = rights("curve-operator", "team") - rights("default", "team")
    assert beyond == {
        *((verb, each) for verb in ("get", "list", "watch") for each in ("nodes", "persistentvolumes")),
        *(("list", each) for each in ("curvereplications", "namespaces", "persistentvolumeclaims")),
        *((verb, "curvesnapshotschedules") for verb in ("list", "create", "patch", "delete")),
        ("patch", "curvesnapshotschedules/status"),
        *((verb, "volumesnapshotclasses") for verb in ("get", "list")),
        *((verb, "volumesnapshotcontents") for verb in ("get", "list", "patch", "delete")),
        *((verb, "volumesnapshots") for verb in ("list", "create", "patch", "delete")),
        ("list", "curveclusters"),
        *((verb, "certificatesigningrequests") for verb in ("get", "watch")),
        *(("patch", f"certificatesigningrequests/{part}") for part in ("approval", "status")),
        *((verb, "signers") for verb in ("approve", "sign")),
    }
    read = ("get", "secrets", "--as=system:serviceaccount:first:curve-operator", "-n")
    assert "forbidden" in kubernetes.kubectl(*read, "kube-system").stderr
    run(kubernetes, *read, "first")


def test_cluster_in_unwatched_namespace_reports_it_and_helm_wait_times_out(kubernetes: ControlPlane) -> None:
    install = ("install", "c", CHART, only("cluster"), "--namespace=unserved", "--set=cluster.filesystem.enabled=false")
    assert "InProgress" in helm(kubernetes, *install, "--wait", "--timeout=4s")
    assert "add it to the Helm value operator.watchNamespaces" in run(
        kubernetes, "get", "curvecluster", "-n", "unserved", "-o", "wide"
    )
    assert helm(kubernetes, "uninstall", "c", "--namespace=unserved") == ""


@contextmanager
def operator(plane: ControlPlane, place: str, directory: Path) -> Iterator[None]:
    """Run the operator with its Deployment's service account and arguments, and the daemon image `curve:<place>`."""
    pod = json.loads(run(plane, "get", "deployment", "curve-operator", "-n", place, "-o", "json"))["spec"]["template"]
    config = yaml.safe_load(plane.kubeconfig.read_text())
    config["users"][0]["user"] = {"token": run(plane, "create", "token", "curve-operator", "-n", place).strip()}
    (directory / place).write_text(json.dumps(config))
    options = [each.replace("$(POD_NAMESPACE)", place) for each in pod["spec"]["containers"][0]["args"]]
    command = [sys.executable, "-m", "curve_operator.main", *options, "--http=127.0.0.1:0", f"--image=curve:{place}"]
    with subprocess.Popen(command, env={**os.environ, "KUBECONFIG": str(directory / place)}) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.kill()


def test_only_one_of_two_operators_manages_a_cluster_until_handover(kubernetes: ControlPlane, tmp_path: Path) -> None:
    """The second operator has also lost its permissions in one namespace, and no longer watches one of its clusters."""
    kubernetes.apply(namespace("gone"))
    assert release(kubernetes, "first", "watchNamespaces={team}") == ""
    assert release(kubernetes, "second", "watchNamespaces={team,gone}") == ""
    run(kubernetes, "delete", "rolebinding", "second-curve-operator", "-n", "gone")
    marks = {"annotations": {names.ANNOTATION_OPERATOR: "second/curve-operator"}, "finalizers": [names.FINALIZER]}
    elsewhere = {"storage": {"nodes": [{"name": "n0"}], "directories": [{"path": "/elsewhere"}]}}
    kubernetes.apply(cluster("team", "wanted"), cluster("unserved", "forgotten", spec=elsewhere, **marks))

    def chunkservers() -> set[str]:
        """Return the chunkservers' images and generations. None is running, so updates apply immediately."""
        query = "jsonpath={range .items[*]}{.spec.template.spec.containers[0].image},{.metadata.generation} {end}"
        selector = f"{names.LABEL_COMPONENT}=chunkserver"
        return set(run(kubernetes, "get", "statefulsets", "-n", "team", "-l", selector, "-o", query).split())

    def event(place: str, reason: str) -> str:
        return run(kubernetes, "get", "events", "-n", place, f"--field-selector=reason={reason}")

    with operator(kubernetes, "first", tmp_path):
        kubernetes.finish_surveys("team")
        until("the first has made daemons", chunkservers)
        with operator(kubernetes, "second", tmp_path):
            first = {"curve:first,1"}
            until("the second has looked", lambda: event("team", "ManagedByAnotherOperator") or chunkservers() != first)
            assert chunkservers() == first
            advice = event("team", "ManagedByAnotherOperator").strip().rpartition("kubectl ")[2]
            run(kubernetes, *advice.split())
            until("it is handed over", lambda: chunkservers() == {"curve:second,2"})
            until(
                "the first has let go",
                lambda: "ignoring this resource because operator second/" in event("team", "ManagedByAnotherOperator"),
            )
            assert chunkservers() == {"curve:second,2"}
            assert "unserved/forgotten" in event("second", "UnmanagedClusters")
    query = 'jsonpath={.status.conditions[?(@.type=="Reconciling")].status}'
    assert run(kubernetes, "get", "curvecluster", "wanted", "-n", "team", "-o", query) == "True"


@pytest.mark.parametrize(("place", "count"), [("first", "volumes"), ("unserved", "filesystemsInUse")])
def test_deleting_namespace_with_data_requires_confirmation(kubernetes: ControlPlane, place: str, count: str) -> None:
    """Covers both a release that watches all namespaces and one that watches only its own."""
    everywhere = ("--set=operator.watchNamespaces={*}", "--show-only=templates/operator/protection.yaml")
    policies = [each for each in rendered("curve", "all", None, *everywhere) if place == "unserved"]

    def refusal(name: str = place) -> str:
        return kubernetes.kubectl("delete", "namespace", name, "--dry-run=server").stderr

    def change(body: dict[str, Any]) -> None:
        part = ["--subresource=status"] if "status" in body else []
        run(kubernetes, "patch", names.KIND, "full", "-n", place, "--type=merge", f"--patch={json.dumps(body)}", *part)

    kubernetes.apply(*policies, *(cluster(place, name) for name in ("empty", "full")))
    assert refusal() == ""
    change({"status": {count: 2, "deletionBlockers": "/a, /b"}})
    until("it is refused", refusal)
    assert "CurveCluster full in this namespace has" in refusal() and refusal("second") == ""
    assert "in use (/a, /b). Delete" in refusal()
    assert "denied request" in kubernetes.kubectl("delete", "namespace", place, "--wait=false").stderr
    run(kubernetes, *refusal().rpartition("kubectl ")[2].split())
    until("it is confirmed", lambda: not refusal())
    change({"metadata": {"annotations": {names.ANNOTATION_CONFIRM: "empty"}}})
    until("another name is no confirmation", refusal)
    change({"spec": {"cleanupConfirm": "Confirm"}})
    until("a cleanup is one", lambda: not refusal())


def refused(plane: ControlPlane, pods: list[dict[str, Any]], why: str) -> set[str]:
    """Return the roles of the pods that the API server rejects, asserting that `why` is the reason for each."""
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": pods})
    done = plane.kubectl("create", "--dry-run=server", "-o", "name", "-f", "-", text=text)
    found = [pod for pod in pods if f"pod/{pod['metadata']['name']}" not in done.stdout.split()]
    assert done.stderr.count(why) == len(found), done.stderr
    return set(map(role_of, found))


def test_pods_without_host_access_meet_restricted_policy_and_quota_admits_their_priority(
    kubernetes: ControlPlane,
) -> None:
    def pods(spec: Any) -> list[dict[str, Any]]:
        return [pod_of(each) for each in (*charts, *workloads(spec, "strict")) if "template" in each.get("spec", {})]

    gke = "--kube-version=1.33.5-gke.1"
    charts = rendered("curve", "strict", None, only("operator", "csi"), "--no-hooks", gke)
    kubernetes.apply(namespace("strict"), *(each for each in charts if each["kind"] == "ServiceAccount"))
    until("it has its account", lambda: "default" in run(kubernetes, "get", "serviceaccounts", "-n", "strict"))
    on_claims = pods({**BASE, "metaserver": {}, "etcd": {"volumeClaim": {}}})
    jobs = {"wipe", "image-check"}
    assert refused(kubernetes, on_claims, "insufficient quota") == set(map(role_of, on_claims)) - jobs
    for chart in (charts, rendered("curve", "strict", {"cluster": {"allowBootDisks": True}}, only("cluster"), gke)):
        run(kubernetes, "delete", "resourcequotas", "--all", "-n", "strict")
        kubernetes.apply(*(each for each in chart if each["kind"] == "ResourceQuota"))
        until("the quota lets them in", lambda: not refused(kubernetes, on_claims, "insufficient quota"))
    kubernetes.apply(namespace("strict", **{"pod-security.kubernetes.io/enforce": "restricted"}))
    until("the label counts", lambda: refused(kubernetes, on_claims, "violates PodSecurity"))
    on_nodes = {"chunkserver", "metaserver", "wipe", "node", "volumehost", "keeper"}
    assert refused(kubernetes, on_claims, "violates PodSecurity") == on_nodes
    assert refused(kubernetes, pods({**BASE, "metaserver": {}}), "violates PodSecurity") == {*on_nodes, "etcd"}


def test_api_server_accepts_objects_rendered_for_every_chart_value(kubernetes: ControlPlane) -> None:
    """Kinds whose CRDs come from other projects are skipped."""
    kubernetes.apply(*rendered("curve", "first", None, "--show-only=templates/csi/snapshot-api.yaml"))
    run(kubernetes, "wait", "--for=condition=Established", "crd", "--all")
    found = {
        json.dumps(item): item
        for text in chart_values.render_each(chart_values.cases())
        for item in objects(text)
        if item["kind"] not in ("PodMonitor", "PrometheusRule", "SnapshotMetadataService", "CustomResourceDefinition")
        # The test pod needs a service account that the controller manager creates only later.
        and item["kind"] != "Pod"
    }
    kubernetes.apply(*map(namespace, {item["metadata"].get("namespace", "default") for item in found.values()}))
    done = kubernetes.kubectl("create", "--dry-run=server", "--validate=strict", "-f", "-", text="\n".join(found))
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.count("created") == len(found)
