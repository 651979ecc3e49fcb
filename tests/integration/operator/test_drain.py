"""Test the operator's PodDisruptionBudget with the evictions that `kubectl drain` requests."""

import asyncio
import json

import pytest

from curve_kube.objects.workloads import PodDisruptionBudget
from curve_operator import names
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.connection import connect
from tests.support.control_plane import ControlPlane, kubelets, resource

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]
TWO_DISKS = {
    "storage": {
        "nodes": [{"name": "n0"}, {"name": "n1"}, {"name": "n2"}],
        "directories": [{"path": "/d0"}, {"path": "/d1"}],
    }
}


async def test_disruption_budget_allows_draining_only_one_node_at_a_time(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    def evict(node: str, path: str = "") -> bool:
        """Try to evict the node's chunkserver for `path`, or its etcd member if no path is given."""
        pod = f"{names.chunkserver_name('drained', node, path)}-0"
        if not path:
            pod = f"drained-etcd-{names.member_suffix(int(node[1:]))}-0"
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        address = f"/api/v1/namespaces/default/pods/{pod}/eviction"
        done = kubernetes.kubectl("create", "--raw", address, "-f", "-", text=eviction)
        assert not done.returncode or "disruption budget" in done.stderr, done.stderr
        return not done.returncode

    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    kubernetes.apply(resource("drained", TWO_DISKS))
    async with connect() as kube, asyncio.timeout(120):
        operator = ClusterReconciler(kube, "curve:test", "test", lambda: True)

        async def until(**wanted: int) -> None:
            while True:
                await operator.reconcile("default", "drained")
                found = await kube.get_manifest(PodDisruptionBudget, "drained-chunkserver", "default")
                seen = wanted | {"observedGeneration": found and found["metadata"]["generation"]}
                if found and seen.items() <= found["status"].items():
                    return
                await asyncio.sleep(0.1)

        try:
            async with kubelets(kube):
                await until(expectedPods=9, currentHealthy=9, disruptionsAllowed=1)
            kubernetes.kubectl("cordon", "n0")
            assert evict("n0", "/d0")
            assert not evict("n1", "/d0")
            assert not evict("n1"), "each drain would wait for the other for ever"
            await until(expectedPods=6, currentHealthy=6)
            assert not evict("n1", "/d0") and not evict("n1")
            assert evict("n0", "/d1") and evict("n0")
            kubernetes.kubectl("uncordon", "n0")
            async with kubelets(kube):
                await until(expectedPods=9, currentHealthy=9, disruptionsAllowed=1)
        finally:
            kubernetes.kubectl("uncordon", "n0")
            await operator.close()
            kubernetes.kubectl("delete", "statefulsets", f"--selector={names.selector('drained')}", "--wait=false")
