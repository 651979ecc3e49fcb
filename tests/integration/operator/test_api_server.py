"""Test the operator on a real control plane with simulated kubelets: spec fixes, adoption and deletion."""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.controllers.cluster.dependents import with_dependents
from curve_operator.controllers.cluster.observe import KINDS
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.connection import connect
from curve_operator.model.observed import ObservedCluster, ready_since
from curve_operator.model.owned_objects import OwnedObjects
from tests.support.chart_objects import manifests
from tests.support.cluster_edits import BASE
from tests.support.control_plane import ControlPlane, kubelets, resource
from tests.support.kube_objects import KINDS_BY_NAME, list_manifests
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]
API = "operator.curve.io/v1"


@pytest.mark.parametrize("options", [[], ["--server-side", "--validate=false"]], ids=["strict", "server-side"])
def test_api_server_rejects_unknown_field(kubernetes: ControlPlane, options: list[str]) -> None:
    done = kubernetes.kubectl("apply", *options, "-f", "-", text=resource("typo", {**BASE, "hostDataDir": "/a"}))
    assert done.returncode != 0 and "spec.hostDataDir" in done.stderr, done.stderr


def test_api_server_warns_of_unknown_field_without_strict_validation(kubernetes: ControlPlane) -> None:
    """A request that does not choose a validation mode, as from a client library, gets a warning."""
    path = "/apis/operator.curve.io/v1/namespaces/default/curveclusters?dryRun=All"
    done = kubernetes.kubectl("create", "--raw", path, "-f", "-", text=resource("typo", {**BASE, "hostDataDir": "/a"}))
    assert 'Warning: unknown field "spec.hostDataDir"' in done.stderr, done.stderr


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ({"nodes": ["n0"], "chunkserver": {"instances": 1}}, "would store nothing"),
        ({"storage": {"nodes": ["n0"], "devices": [{"name": "vdb"}]}}, "spec.storage.nodes[0]"),
        ({"storage": {"selectedNodes": [{"node": "n0"}], "devices": [{"name": "vdb"}]}}, "selects no nodes"),
    ],
)
def test_upstream_manifest_is_rejected_without_strict_validation(
    kubernetes: ControlPlane, spec: Any, words: str
) -> None:
    done = kubernetes.kubectl("create", "--validate=false", "-f", "-", text=resource("upstream", spec))
    assert done.returncode != 0 and words in done.stderr, done.stderr


async def test_operator_deploys_nothing_while_the_api_server_drops_an_applied_field(
    kubernetes: ControlPlane, kube: KubeClient
) -> None:
    operator = Operator(kube, "pruned")

    async def apply(spec: Any) -> Any:
        text = resource("pruned", spec)
        done = await asyncio.to_thread(kubernetes.kubectl, "apply", "--validate=false", "-f", "-", text=text)
        assert done.returncode == 0, done.stderr
        await operator.round()
        return (await operator.resource() or {})["status"]

    files = {"nodes": ["n0"], "metaserver": {}}
    status = await apply({**files, "hostDataDir": "/a"})
    assert status["phase"] == "Failed" and 'unknown field "spec.hostDataDir"' in status["message"]
    assert await operator.objects() == {}
    conditions = {item["type"]: item["status"] for item in (await apply(files))["conditions"]}
    assert (conditions["Accepted"], conditions["Reconciled"]) == ("True", "True") and "PoolReady" not in conditions
    assert len([name for name in await operator.objects() if name.startswith("ConfigMap pruned-ms-")]) == 3
    await operator.close()
    selector = f"--selector={names.selector('pruned')}"
    await asyncio.to_thread(kubernetes.kubectl, "delete", "statefulsets,configmaps", selector, "--wait=false")


async def test_only_the_clusters_own_persistent_volumes_block_its_deletion(
    kubernetes: ControlPlane, kube: KubeClient
) -> None:
    def volume(name: str, driver: str, handle: str) -> Any:
        spec = {
            "csi": {"driver": driver, "volumeHandle": handle},
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
        }
        return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}

    kubernetes.apply(
        volume("pv-block", "block.csi.curve.io", "1.c-9.default.1"),
        volume("pv-files", "fs.csi.curve.io", "1.c-9/live/tree"),
        volume("pv-foreign", "block.csi.curve.io", "1.c-8.default.1"),
    )
    cluster = json.loads(resource("stores", {**BASE, "metaserver": {}})) | {"status": {"clusterId": "c-9"}}
    cluster["metadata"] |= {"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"}
    found = await with_dependents(
        kube,
        parse_cluster(from_manifest(CurveCluster, cluster), default_image=""),
        ObservedCluster(from_manifest(CurveCluster, cluster), OwnedObjects()),
    )
    assert found.persistent_volumes == ("pv-block", "pv-files")


class Operator:
    """Runs reconciles for one cluster on demand."""

    def __init__(self, kube: KubeClient, name: str) -> None:
        self.kube = kube
        self.name = name
        self._reconciler = ClusterReconciler(kube, "curve:test", "test", lambda: True)

    async def close(self) -> None:
        await self._reconciler.close()

    async def round(self) -> None:
        await self._reconciler.reconcile("default", self.name)

    async def until(self, what: str, done: Callable[[], Awaitable[bool]]) -> None:
        """Reconcile until `done` returns true."""
        async with asyncio.timeout(60):
            while not await done():
                await self.round()
                await asyncio.sleep(0.1)
        print(f"{self.name}: {what}")

    async def resource(self) -> dict[str, Any] | None:
        return await self.kube.get_manifest(CurveCluster, self.name, "default")

    async def pods(self) -> list[dict[str, Any]]:
        return await list_manifests(self.kube, Pod, "default", names.selector(self.name))

    async def objects(self) -> dict[str, dict[str, Any]]:
        """Return the cluster's objects other than pods, keyed by kind and name."""
        groups = [await list_manifests(self.kube, kind, "default", names.selector(self.name)) for kind in KINDS]
        return {f"{item['kind']} {item['metadata']['name']}": item for group in groups for item in group}

    async def runs(self) -> bool:
        """Return whether the six etcd and chunkserver pods are ready. No MDS is reachable in these tests."""
        return len([pod for pod in await self.pods() if ready_since(from_manifest(Pod, pod))]) == 6


@pytest.fixture
async def kube(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[KubeClient]:
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    async with connect() as connection, kubelets(connection):
        yield connection


def uids(items: Iterable[dict[str, Any]]) -> set[str]:
    return {item["metadata"]["uid"] for item in items}


async def test_a_corrected_image_reaches_every_pod(kubernetes: ControlPlane, kube: KubeClient) -> None:
    """This includes pods that never became ready, which the StatefulSet controller does not replace."""
    operator = Operator(kube, "typo")

    async def with_image(word: str, count: int) -> bool:
        images = [pod["spec"]["containers"][0]["image"] for pod in await operator.pods()]
        return len(images) == count and all(word in image for image in images)

    kubernetes.apply(resource("typo", {**BASE, "image": "curve:bad", "etcd": {"image": "etcd:bad"}}))
    await operator.until("the wrong image is everywhere", lambda: with_image("bad", 6))
    kubernetes.apply(resource("typo", {**BASE, "image": "curve:good", "etcd": {"image": "etcd:good"}}))
    await operator.until("the right one is", lambda: with_image("good", 9))
    await operator.close()


async def test_confirmed_cleanup_deletes_only_etcd_pvcs(kubernetes: ControlPlane, kube: KubeClient) -> None:
    """Otherwise a recreated cluster would find metadata for chunks that no longer exist."""
    kubernetes.apply(resource("claimed", {**BASE, "etcd": {"volumeClaim": {}}, "cleanupConfirm": "Confirm"}))
    size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kubernetes.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                     "metadata": {"name": "of-a-user", "namespace": "default"}, "spec": size})  # fmt: skip
    operator = Operator(kube, "claimed")
    await operator.until("the cluster runs", operator.runs)

    async def claims() -> dict[str, bool]:
        """Map each PVC's name to whether it is being deleted. Nothing removes PVC finalizers in this control plane."""
        found = await list_manifests(kube, PersistentVolumeClaim, "default", f"!{names.LABEL_CLUSTER}")
        return {item["metadata"]["name"]: bool(item["metadata"].get("deletionTimestamp")) for item in found}

    members = {f"data-claimed-etcd-{member}-0" for member in "abc"}
    assert await claims() == dict.fromkeys((*members, "of-a-user"), False)
    await kube.delete(CurveCluster, "claimed", "default")

    async def gone() -> bool:
        return await operator.resource() is None

    await operator.until("it is gone", gone)
    assert await claims() == {**dict.fromkeys(members, True), "of-a-user": False}
    await operator.close()


async def test_foreground_deletion_removes_no_objects_until_confirmed(
    kubernetes: ControlPlane, kube: KubeClient
) -> None:
    kubernetes.apply(resource("kept", BASE))
    operator = Operator(kube, "kept")
    await operator.until("the cluster runs", operator.runs)
    await kube.patch(CurveCluster, "kept", "default", {"status": {"poolCreated": True}}, subresource="status")
    before = {**await operator.objects(), **{pod["metadata"]["name"]: pod for pod in await operator.pods()}}
    delete = ("delete", "curvecluster", "kept", "--wait=false")
    done = await asyncio.to_thread(kubernetes.kubectl, *delete, "--cascade=foreground")
    assert done.returncode == 0, done.stderr

    async def refused() -> bool:
        """Return whether the operator has blocked the deletion and the garbage collector has finished."""
        found = await operator.resource()
        assert found is not None
        blocked = {item["type"]: item["status"] for item in found["status"]["conditions"]}.get("DeletionBlocked")
        return blocked == "True" and "foregroundDeletion" not in found["metadata"]["finalizers"]

    await operator.until("its deletion is refused", refused)
    after = {**await operator.objects(), **{pod["metadata"]["name"]: pod for pod in await operator.pods()}}
    assert uids(before.values()) <= uids(after.values())

    mark = {"metadata": {"annotations": {names.ANNOTATION_CONFIRM: "kept"}}}
    await kube.patch(CurveCluster, "kept", "default", mark)

    async def gone() -> bool:
        return await operator.resource() is None

    await operator.until("it is gone", gone)
    assert await operator.objects() == {}
    await operator.close()


def test_the_api_server_refuses_to_delete_a_cluster_with_volumes(kubernetes: ControlPlane) -> None:
    """Uses the admission policy of the chart, scoped to one namespace."""
    policies = manifests("curve", "guarded", None, "--show-only=templates/operator/protection.yaml")
    kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "guarded"}}, policies)
    cluster = json.loads(resource("full", BASE))
    cluster["metadata"]["namespace"] = "guarded"
    kubernetes.apply(cluster)

    def change(body: dict[str, Any], *more: str) -> None:
        arguments = ("curvecluster", "full", "-n", "guarded", "--type=merge", f"--patch={json.dumps(body)}")
        done = kubernetes.kubectl("patch", *arguments, *more)
        assert done.returncode == 0, done.stderr

    def refusal(cascade: str = "background") -> str:
        arguments = ("curvecluster", "full", "-n", "guarded", "--dry-run=server", f"--cascade={cascade}")
        return kubernetes.kubectl("delete", *arguments).stderr

    assert refusal() == ""
    change({"status": {"volumes": 2}}, "--subresource=status")
    deadline = time.monotonic() + 30
    # Admission policies take effect with a short delay.
    while not refusal():
        if time.monotonic() >= deadline:
            raise WaitTimeout("the policy never took effect")
    for cascade in ("background", "foreground", "orphan"):
        assert "2 volume(s) exist" in refusal(cascade) and "operator.curve.io/confirm-deletion=full" in refusal(cascade)
    change({"status": {"storeVolumes": 2}}, "--subresource=status")
    assert refusal() == ""
    change({"status": {"filesystemsInUse": 1, "deletionBlockers": "shared is mounted"}}, "--subresource=status")
    assert "1 file system(s) are in use (shared is mounted). Delete" in refusal()
    kubernetes.apply({**cluster, "kind": names.FILESYSTEM_KIND, "spec": {}})
    filesystem = ("curvefilesystem", "full", "-n", "guarded")
    assert kubernetes.kubectl("delete", *filesystem, "--dry-run=server").returncode == 0
    mark = '--patch={"status": {"inUse": "it is mounted"}}'
    kubernetes.kubectl("patch", *filesystem, "--subresource=status", "--type=merge", mark)
    said = kubernetes.kubectl("delete", *filesystem).stderr
    assert "it is mounted. Delete them first, or lose them: kubectl annotate curvefilesystem full -n guarded" in said
    kubernetes.kubectl("annotate", *filesystem, f"{names.ANNOTATION_CONFIRM}=full")
    assert kubernetes.kubectl("delete", *filesystem).returncode == 0
    change({"metadata": {"annotations": {names.ANNOTATION_CONFIRM: "other"}}})
    assert refusal()
    change({"metadata": {"annotations": {names.ANNOTATION_CONFIRM: "full"}}})
    assert refusal() == ""
    change({"metadata": {"annotations": None}, "spec": {"cleanupConfirm": "Confirm"}})
    assert refusal() == ""


async def test_operator_process_reconciles_every_kind_with_chart_rbac(
    kubernetes: ControlPlane, kube: KubeClient, tmp_path: Path
) -> None:
    rendered = await asyncio.to_thread(manifests, "curve", "rights", None, "--show-only=templates/operator/rbac.yaml")
    kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "rights"}}, rendered)
    account = next(item for item in yaml.safe_load_all(rendered) if item["kind"] == "ServiceAccount")
    config = yaml.safe_load(kubernetes.kubeconfig.read_text())
    token = kubernetes.kubectl("create", "token", account["metadata"]["name"], "-n", "rights").stdout.strip()
    config["users"][0]["user"] = {"token": token}
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    specs = {
        names.KIND: ("curve", {**BASE, "metaserver": {}}),
        names.FILESYSTEM_KIND: ("shared", {}),
    }
    for kind, (name, spec) in specs.items():
        kubernetes.apply(resource(name, spec, kind).replace('"default"', '"rights"'))
    options = ("--image=curve:test", "--namespace=rights", "--lease-namespace=rights", "--http=127.0.0.1:0")
    environment = {**os.environ, "KUBECONFIG": str(tmp_path / "kubeconfig")}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "curve_operator.main", *options, env=environment
    )
    try:
        async with asyncio.timeout(120):
            for kind, (name, _) in specs.items():
                while "conditions" not in (
                    status := (await kube.get_manifest(KINDS_BY_NAME[kind], name, "rights") or {})["status"]
                ):
                    await asyncio.sleep(0.2)
                conditions = {item["type"]: item for item in status["conditions"]}
                assert conditions["Reconciled"]["status"] == "True", conditions["Reconciled"]
                assert status["phase"] != "Failed", status["message"]
            for kind, (name, _) in specs.items():
                await kube.delete(KINDS_BY_NAME[kind], name, "rights")
                while await kube.get_manifest(KINDS_BY_NAME[kind], name, "rights"):
                    await asyncio.sleep(0.2)
    finally:
        process.kill()
        await process.wait()


async def test_reconcile_applies_nothing_once_converged(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Defaults that the API server adds must not be mistaken for drift."""
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    spec = {
        "storage": {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}], "devices": [{"name": "vdc"}]}
    }
    done = await asyncio.to_thread(kubernetes.kubectl, "apply", "-f", "-", text=resource("demo", spec))
    assert done.returncode == 0, done.stderr
    applied: list[str] = []
    original = KubeClient.apply

    async def counting(self: KubeClient, kind: Any, manifest: dict[str, Any], manager: str) -> dict[str, Any]:
        applied.append(f"{manifest['kind']} {manifest['metadata']['name']}")
        return await original(self, kind, manifest, manager)

    monkeypatch.setattr(KubeClient, "apply", counting)
    async with connect() as kube:
        reconciler = ClusterReconciler(kube, "curve:test", "test", lambda: True)
        try:
            for _ in range(4):
                await reconciler.reconcile("default", "demo")
            assert len([item for item in applied if item.startswith("StatefulSet demo-cs-")]) == 6
            assert len([item for item in applied if item.startswith("StatefulSet demo-etcd-")]) == 3
            applied.clear()
            await reconciler.reconcile("default", "demo")
            assert applied == [], "what the server stored is taken for drift"
            found = await kube.get_manifest(CurveCluster, "demo", "default")
            assert found is not None
            status = found["status"]
            assert status["phase"] == "Creating" and "etcd" in status["message"]
            reconciled = [item for item in status["conditions"] if item["type"] == "Reconciled"]
            assert reconciled[0]["status"] == "True", reconciled
            await kube.delete(CurveCluster, "demo", "default")
            # One reconcile each confirms the deletion, deletes the objects and removes the finalizer.
            for _ in range(3):
                await reconciler.reconcile("default", "demo")
            assert await kube.get_manifest(CurveCluster, "demo", "default") is None
        finally:
            await reconciler.close()


async def test_second_cluster_using_same_host_directory_is_rejected(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds across namespaces. Clusters with default paths do not conflict."""
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    await asyncio.to_thread(kubernetes.kubectl, "create", "namespace", "other")
    etcd = {"volumeClaim": {"size": "1Gi"}}
    wanted = {"default": [{"path": "/d1"}], "other": [{"path": "/d1"}]}
    async with connect() as kube:
        reconciler = ClusterReconciler(kube, "curve:test", "test", lambda: True)
        try:
            for namespace, directories in wanted.items():
                document = json.loads(
                    resource("twin", {"etcd": etcd, "storage": {"nodeSelector": {}, "directories": directories}})
                )
                document["metadata"]["namespace"] = namespace
                done = await asyncio.to_thread(kubernetes.kubectl, "apply", "-f", "-", text=json.dumps(document))
                assert done.returncode == 0, done.stderr
                await reconciler.reconcile(namespace, "twin")
            assert len(await list_manifests(kube, StatefulSet, "default", "app.kubernetes.io/instance=twin")) == 6
            assert await list_manifests(kube, StatefulSet, "other") == []
            found = await kube.get_manifest(CurveCluster, "twin", "other")
            assert found is not None
            assert "/d1 on n0, n1, n2 belongs to CurveCluster default/twin" in found["status"]["message"]
            spec = {"spec": {"storage": {"directories": [{"percentage": 5}]}}}
            await kube.patch(CurveCluster, "twin", "other", spec)
            await reconciler.reconcile("other", "twin")
            assert len(await list_manifests(kube, StatefulSet, "other")) == 6
        finally:
            await reconciler.close()
