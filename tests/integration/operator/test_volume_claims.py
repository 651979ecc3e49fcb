"""Test chunkservers on PersistentVolumeClaims against a real API server and its StatefulSet controller."""

import asyncio
from typing import Any

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.controllers.cluster import observe
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.connection import connect
from curve_operator.model.observed import ChunkserverView, MdsView, PoolView
from curve_storage.errors import Unavailable
from tests.support.control_plane import ControlPlane, kubelets, resource
from tests.support.kube_objects import list_manifests

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]
NAME = "claimed"
DAEMONS = [names.claim_chunkserver_name(NAME, "ssd", "", index) for index in range(4)]


def spec(count: int, **more: Any) -> dict[str, Any]:
    # The API server stores this size as 1Ti, which must not count as a change.
    claims = {"name": "ssd", "count": count, "storageClassName": "cloud", "size": "1024Gi"}
    return {"nodes": ["n0", "n1", "n2"], "storage": {"volumeClaimSets": [claims]}, **more}


def mds_view(retired: frozenset[int] = frozenset()) -> MdsView:
    views = tuple(
        ChunkserverView(number, f"[fd00::{number}]:8200", daemon, daemon, "default", True, "normal", 100)
        for number, daemon in enumerate(DAEMONS, 1)
        if number not in retired
    )
    pool = PoolView("default", 3, 0, 0, 1, 0)
    return MdsView(cluster_id="c-1", health="healthy", pools=(pool,), chunkservers=views, retired=retired)


async def test_claims_outlive_their_pods_and_are_deleted_after_retirement(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The control plane has no nodes that could run an MDS, so the test supplies its reports."""
    reported = mds_view()

    async def report(*_: Any, **__: Any) -> MdsView:
        return reported

    monkeypatch.setattr(observe, "_observe_mds", report)
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    kubernetes.apply(resource(NAME, spec(4)))
    selector = f"{names.selector(NAME)},{names.LABEL_COMPONENT}=chunkserver"
    async with connect() as kube, asyncio.timeout(200):
        operator = ClusterReconciler(kube, "curve:test", "test", lambda: True)

        async def existing(kind: type[KubeObject]) -> dict[str, Any]:
            found = (item["metadata"] for item in await list_manifests(kube, kind, "default", selector))
            return {each["name"]: each for each in found if not each.get("deletionTimestamp")}

        async def reconcile() -> dict[str, Any]:
            await operator.reconcile("default", NAME)
            await asyncio.sleep(0.1)
            return dict((await kube.get_manifest(CurveCluster, NAME, "default") or {}).get("status", {}))

        async def start_pods() -> None:
            async with kubelets(kube):
                while len(await existing(Pod)) < 4:
                    await reconcile()
                for number, daemon in enumerate(DAEMONS, 1):
                    address = {"status": {"podIP": f"fd00::{number}", "podIPs": [{"ip": f"fd00::{number}"}]}}
                    await kube.patch(Pod, f"{daemon}-0", "default", address, subresource="status")
                while [disk.get("id") for disk in (await reconcile())["disks"]] != [1, 2, 3, 4]:
                    pass

        try:
            await start_pods()
            claims = await existing(PersistentVolumeClaim)
            assert set(claims) == set(map(names.data_claim, DAEMONS))
            await kube.delete(Pod, f"{DAEMONS[0]}-0", "default")
            await start_pods()
            kubernetes.apply(resource(NAME, spec(3)))
            status = await reconcile()
            assert status["disks"][3]["state"] == "Removed"
            assert [each["status"] for each in status["conditions"] if each["type"] == "Reconciled"] == ["True"]
            assert await existing(PersistentVolumeClaim) == claims
            assert {each["generation"] for each in (await existing(StatefulSet)).values()} == {1}

            reported = mds_view(frozenset({4}))
            delete = kube.delete

            async def fail_for_claims(kind: type[KubeObject], *arguments: Any, **options: Any) -> Any:
                if kind is PersistentVolumeClaim:
                    raise Unavailable("the API server is overloaded")
                return await delete(kind, *arguments, **options)

            with monkeypatch.context() as patch:
                patch.setattr(kube, "delete", fail_for_claims)
                await reconcile()
            assert set(await existing(StatefulSet)) == set(DAEMONS)
            await reconcile()
            assert set(await existing(StatefulSet)) == set(DAEMONS[:3])
            assert set(await existing(PersistentVolumeClaim)) == set(map(names.data_claim, DAEMONS[:3]))

            kubernetes.apply(resource(NAME, spec(3, cleanupConfirm="Confirm")))
            await kube.delete(CurveCluster, NAME, "default")
            while await reconcile():
                pass
            assert not await existing(PersistentVolumeClaim)
        finally:
            await operator.close()
            kubernetes.kubectl("delete", "statefulsets", f"--selector={names.selector(NAME)}", "--wait=false")
            # The controller that removes the finalizer of an unused PVC does not run here.
            for claim in map(names.data_claim, DAEMONS):
                kubernetes.kubectl("patch", "pvc", claim, "--type=merge", '--patch={"metadata":{"finalizers":null}}')
