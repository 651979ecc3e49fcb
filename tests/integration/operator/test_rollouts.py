"""Test rollouts of a running cluster with the real operator and simulated daemons."""

import asyncio
import json
from datetime import timedelta
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Job, StatefulSet
from curve_operator import names
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.connection import connect
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import scale_in
from tests.support.builds import CURRENT_BUILD, previous_build
from tests.support.cluster_edits import BASE, EDITS, PROBLEM, Edit
from tests.support.control_plane import ControlPlane
from tests.support.fake_cluster import FakeCluster, fake_cluster, settled
from tests.support.kube_objects import list_manifests

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600)]
TWO_DISKS = {
    "storage": {
        "nodes": [{"name": "n0"}, {"name": "n1"}, {"name": "n2"}],
        "directories": [{"path": "/d0"}, {"path": "/d1"}],
    }
}
NODES = ["n0", "n1", "n2"]
PARTS = 6


@pytest.fixture
def plane(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> ControlPlane:
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    kubernetes.apply(
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1}
    )
    return kubernetes


def one_at_a_time(cluster: FakeCluster) -> list[tuple[str, str]]:
    """Assert that the groups of daemons restarted one at a time, and return them in order."""
    assert all(len(away) == 1 for away in cluster.restarts), f"away together: {cluster.restarts}"
    return [each for each, _ in groupby(min(away) for away in cluster.restarts)]


async def images(cluster: FakeCluster) -> set[str]:
    pods = await list_manifests(cluster.kube, Pod, cluster.namespace, f"{names.LABEL_COMPONENT}!=etcd")
    return {pod["spec"]["containers"][0]["image"] for pod in pods}


async def test_rollout_waits_for_health_and_continues_after_operator_failover(
    plane: ControlPlane, tmp_path: Path
) -> None:
    """The leading operator replica is killed while one node's chunkservers are down."""
    async with (
        connect() as kube,
        fake_cluster(plane, kube, tmp_path) as cluster,
        cluster.operator("first", "curve:1") as first,
    ):
        spec = {**TWO_DISKS, "metaserver": {}}
        await cluster.apply(spec)
        await cluster.until(lambda status: settled(status) and status["metaPoolCreated"])
        async with cluster.operator("second", "curve:1"):
            cluster.mds.whole = False
            await cluster.apply({**spec, "image": "curve:2", "etcd": {"image": "etcd:2"}})
            await cluster.until(lambda status: any("copysets are not healthy" in each for each in status["waitingFor"]))
            assert [role for role, _ in one_at_a_time(cluster)] == ["etcd"] * 3 + ["mds"] * 3
            cluster.mds.whole = True
            cluster.may_start = lambda role: False
            await cluster.until(lambda status: cluster.away)
            first.process.kill()
            cluster.may_start = lambda role: True
            await cluster.until(settled)
        assert one_at_a_time(cluster)[6:] == [(role, node) for role in ("chunkserver", "metaserver") for node in NODES]
        assert await images(cluster) == {"curve:2"}


@pytest.mark.slow
async def test_cluster_of_previous_build_is_upgraded_and_rolled_back(plane: ControlPlane, tmp_path: Path) -> None:
    async with connect() as kube, fake_cluster(plane, kube, tmp_path) as cluster:
        await cluster.apply(TWO_DISKS)
        async with cluster.operator("old", "curve:1", previous_build()):
            before = await cluster.until(settled)
        for identity, image, build in (("new", "curve:2", CURRENT_BUILD), ("old", "curve:1", previous_build())):
            cluster.restarts.clear()
            async with cluster.operator(identity, image, build):
                await cluster.until(lambda status: status["phase"] == "Updating")
                after = await cluster.until(settled)
            restarted = [each for each in one_at_a_time(cluster) if each[0] == "chunkserver"]
            assert restarted == [("chunkserver", node) for node in NODES]
            assert await images(cluster) == {image}
            assert [(d["name"], d["zone"]) for d in after["disks"]] == [(d["name"], d["zone"]) for d in before["disks"]]


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
async def test_cluster_becomes_healthy_after_every_accepted_spec_edit(
    plane: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    """Each edit also reverts the previous one.

    test_validation.py covers edits that the API server rejects. test_etcd.py covers `etcd.count`, which needs running
    members, and test_volume_claims.py covers `volumeClaimSets`, whose pods the fake kubelet cannot run.
    test_compromised_node.py covers `credentials`, whose replacement ends only when real daemons have confirmed it.
    """
    monkeypatch.setattr(scale_in, "GRACE_PERIOD", timedelta(0))
    async with connect() as kube, fake_cluster(plane, kube, tmp_path) as cluster:
        monkeypatch.setattr(ClusterSettings, "mds_host", lambda self, index: cluster.host)
        operator = ClusterReconciler(kube, "curve:test", "test", lambda: True, namespaces=[cluster.namespace])

        async def round_() -> None:
            await asyncio.sleep(0.1)
            await operator.reconcile(cluster.namespace, "curve")

        async def ends_well(edit: Edit) -> None:
            print(edit.field)
            await cluster.apply({"metaserver": {}, **edit.applied()})
            if edit.why == PROBLEM:
                status = await cluster.until(lambda status: status["phase"] == "Failed", round_)
                assert edit.field in status["message"]
            else:
                await cluster.until(lambda status: settled(status) and not leaving(status), round_)
            assert not [away for away in cluster.restarts if len(away) > 1], edit.field
            await cluster.forget_gone()

        try:
            await cluster.apply({**BASE, "metaserver": {}})
            await cluster.until(lambda status: settled(status) and status["metaPoolCreated"], round_)
            elsewhere = ("etcd.count", "storage.volumeClaimSets", "metaserver.volumeClaimSets", "credentials.")
            # The edits share one cluster, so each must be undone.
            reversible = (edit for edit in EDITS if not (edit.refused or edit.revert_refused))
            accepted = [edit for edit in reversible if not edit.field.startswith(elsewhere)]
            size = -(-len(accepted) // PARTS)
            for edit in accepted[part * size : (part + 1) * size]:
                await ends_well(edit)
        finally:
            await operator.close()


@pytest.mark.slow
async def test_daemon_is_not_stopped_while_kubernetes_would_refuse_its_new_pod(
    plane: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kubectl(*arguments: str, text: str | None = None) -> None:
        done = plane.kubectl(*arguments, f"--namespace={cluster.namespace}", text=text)
        assert done.returncode == 0, done.stderr

    def create(kind: str, name: str, **fields: Any) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        kubectl("create", "--filename=-", text=json.dumps(manifest))

    def set_status(subject: str, **status: Any) -> None:
        kubectl("patch", subject, "--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}")

    async def reconcile() -> None:
        await operator.reconcile(cluster.namespace, "curve")

    async def find_obstacle() -> str:
        await reconcile()
        conditions = (await cluster.resource())["status"]["conditions"]
        reason = next((each["reason"] for each in conditions if each["type"] == "RolloutBlocked"), "")
        workload = await kube.require(StatefulSet, daemon, cluster.namespace)
        assert (workload.spec.template.spec.containers[0].resources.requests["cpu"] == "1") == bool(reason)
        return reason

    async def await_check(image: str) -> Any:
        await cluster.apply({**spec("2"), "image": image})
        await cluster.until(lambda status: f"checking the image {image}" in status["message"], reconcile)
        (job,) = await list_manifests(kube, Job, cluster.namespace)
        return job

    async def read_image() -> str:
        return (await kube.require(StatefulSet, daemon, cluster.namespace)).spec.template.spec.containers[0].image

    def spec(cores: str) -> dict[str, Any]:
        disks = {
            "nodes": [{"name": "only"}],
            "directories": [{"path": "/d0"}],
            "pools": [{"name": "default", "replicas": 1}],
        }
        return {"storage": disks | {"resources": {"requests": {"cpu": cores}}}, "etcd": {"count": 1}}

    daemon = names.chunkserver_name("curve", "only", "/d0")
    async with connect() as kube, fake_cluster(plane, kube, tmp_path) as cluster:
        monkeypatch.setattr(ClusterSettings, "mds_host", lambda self, index: cluster.host)
        operator = ClusterReconciler(kube, "curve:test", "test", lambda: True, namespaces=[cluster.namespace])
        create("Node", "only")
        try:
            set_status("node/only", conditions=[{"type": "Ready", "status": "True"}], allocatable={"cpu": "1500m"})
            kubectl("patch", "node/only", "--type=merge", '--patch={"spec": {"taints": null}}')
            await cluster.apply(spec("1"))
            await cluster.until(settled, reconcile)
            create("Binding", f"{daemon}-0", target={"kind": "Node", "name": "only"})
            await cluster.apply(spec("2"))
            assert await find_obstacle() == "InsufficientResources"
            set_status("node/only", allocatable={"cpu": "4"})
            kubectl("cordon", "only")
            assert await find_obstacle() == "NodeCordoned"
            kubectl("uncordon", "only")
            kubectl("label", "namespace", cluster.namespace, "pod-security.kubernetes.io/enforce=baseline")
            assert await find_obstacle() == "PodRefused"
            kubectl("label", "namespace", cluster.namespace, "pod-security.kubernetes.io/enforce-")
            create("ResourceQuota", "cores", spec={"hard": {"requests.cpu": "2"}})
            set_status("quota/cores", hard={"requests.cpu": "2"}, used={"requests.cpu": "1500m"})
            assert await find_obstacle() == "QuotaExceeded"
            # The quota has room for the new pod only when the old one has gone.
            set_status("quota/cores", used={"requests.cpu": "1"})
            assert await find_obstacle() == ""

            # The new pod of the daemon runs on the node, which cannot pull the next image.
            kubectl("delete", "quota/cores")
            kubectl("delete", f"pod/{daemon}-0", "--force")
            await cluster.until(settled, reconcile)
            create("Binding", f"{daemon}-0", target={"kind": "Node", "name": "only"})
            job = await await_check("curve:typo")
            template = job["spec"]["template"]
            pod = f"{job['metadata']['name']}-x"
            create("Pod", pod, spec=template["spec"], metadata={"name": pod, "labels": template["metadata"]["labels"]})
            waiting = {"name": "check", "state": {"waiting": {"reason": "ErrImagePull"}}}
            set_status(f"pod/{pod}", containerStatuses=[waiting])
            await cluster.until(lambda status: "ErrImagePull" in status["message"], reconcile)
            assert await read_image() == "curve:test"
            job = await await_check("curve:2")
            assert await read_image() == "curve:test"
            set_status(f"job/{job['metadata']['name']}", succeeded=1)
            await reconcile()
            assert await read_image() == "curve:2"
            await reconcile()
            assert not await list_manifests(kube, Job, cluster.namespace)

            # A policy that refuses only the pod of the check must not prevent all upgrades.
            kubectl("delete", f"pod/{daemon}-0", "--force")
            await cluster.until(settled, reconcile)
            create("Binding", f"{daemon}-0", target={"kind": "Node", "name": "only"})
            job = await await_check("curve:3")
            create("LimitRange", "minimum", spec={"limits": [{"type": "Container", "min": {"cpu": "1m"}}]})
            with pytest.raises(AssertionError, match="minimum cpu usage"):
                create("Pod", "refused", spec=job["spec"]["template"]["spec"])
            await reconcile()
            assert await read_image() == "curve:3"
            assert not await list_manifests(kube, Job, cluster.namespace)
        finally:
            await operator.close()
            kubectl("delete", "node/only")


def leaving(status: Any) -> bool:
    """Return whether a drain is in progress. A blocked drain has another reason, and its daemons keep serving."""
    return any(item["reason"] == "Draining" for item in status["conditions"])
