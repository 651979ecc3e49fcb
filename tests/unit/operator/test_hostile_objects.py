"""No object that a tenant or a node can create stops the operator, or delays its work for others."""

import asyncio
import json
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import test_utils, web

from curve_kube.client import KubeClient, WatchEvent
from curve_kube.direct import DirectConnection
from curve_kube.objects.access import CertificateSigningRequest
from curve_kube.objects.core import Node
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolume
from curve_operator.controllers import node_certificates
from curve_operator.controllers.snapshot_schedule import reconcile, retention, sweeps
from curve_operator.dashboard.access import ClusterReference, KubernetesAccess
from curve_operator.kube.work_queue import ReconcileResult, WorkQueue
from curve_storage.clock import SystemClock
from curve_storage.dashboard.backend import User
from curve_storage.units import KiB, MiB
from tests.support.fake_api_server import FakeApiServer
from tests.support.service_account import without_tls


async def test_name_cannot_change_the_path_or_the_query_of_a_request() -> None:
    received = []

    async def answer(request: web.BaseRequest) -> web.Response:
        received.append((request.path, dict(request.query)))
        return web.json_response({})

    possible, impossible = ["?watch=1&timeoutSeconds=1", "a#b", "a b\n", "é"], ["..", ".", "a/b", "%zz", "a" * 10_000]
    async with test_utils.RawTestServer(answer) as server:
        kube = KubeClient(DirectConnection(without_tls(server.port), short_lived=True))
        found = [await kube.get_manifest(Node, name) for name in possible + impossible]
    assert found == [{}] * len(possible) + [None] * len(impossible)
    assert received == [(f"/api/v1/nodes/{name}", {}) for name in possible]


async def test_malformed_certificate_request_does_not_affect_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    good = {"metadata": {"name": "good"}, "spec": {"signerName": "operator.curve.io/system.curve"}}
    processed = asyncio.Event()

    async def watch(*_: Any, **__: Any) -> AsyncIterator[Any]:
        for ignored in ("BOOKMARK", "DELETED"):
            yield WatchEvent(ignored, from_manifest(CertificateSigningRequest, good))
        assert not processed.is_set()
        for each in ({"metadata": {"name": "empty"}}, {**good, "metadata": {"name": "unreadable"}}, good):
            yield WatchEvent("ADDED", from_manifest(CertificateSigningRequest, each))
        await asyncio.Event().wait()

    async def get(_kind: Any, name: str) -> Any:
        return {"good": good}[name]

    async def process(*_: Any) -> None:
        processed.set()

    monkeypatch.setattr(node_certificates, "process_request", process)
    kube: Any = SimpleNamespace(watch=watch, get_manifest=get)
    serving = asyncio.create_task(node_certificates.serve(kube, []))
    await asyncio.wait_for(processed.wait(), 10)
    assert serving.cancel()


async def test_label_of_a_cluster_that_does_not_exist_causes_no_work() -> None:
    reconciled: asyncio.Queue[str] = asyncio.Queue()

    async def run(_namespace: str, name: str) -> ReconcileResult:
        reconciled.put_nowait(name)
        return ReconcileResult(1000)

    workers = WorkQueue(run, SystemClock(), debounce=0)
    for wake in (workers.wake, workers.wake_if_known):
        workers.wake_if_known("shop", "forged")
        wake("system", "curve")
        assert await asyncio.wait_for(reconciled.get(), 10) == "curve"
    await workers.close()


async def test_namespace_with_many_schedules_delays_only_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    schedules = [
        {
            "metadata": {"namespace": each, "name": f"daily-{number}", "generation": 1},
            "spec": {"schedule": "@daily", "volumeSnapshotClassName": "absent"},
        }
        for number, each in enumerate(["flood"] * 1000 + ["shop"])
    ]
    reconciled = []

    async def patch(_kind: Any, _name: str, namespace: str, *_: Any, **__: Any) -> None:
        reconciled.append(namespace)

    # Writing a status takes one second.
    monkeypatch.setattr(reconcile, "time", SimpleNamespace(monotonic=lambda: len(reconciled)))
    server = FakeApiServer()
    server.add(CurveSnapshotSchedule, *schedules)
    server.add(PersistentVolume)
    kube = KubeClient(server)
    monkeypatch.setattr(kube, "patch", patch)
    await reconcile.reconcile_all(kube, datetime.now(UTC))
    assert "shop" in reconciled and reconciled.count("flood") == reconcile.SECONDS_PER_NAMESPACE + 1


@pytest.mark.slow
@pytest.mark.parametrize("flooded", ["volumesnapshots", "persistentvolumeclaims", "curvesnapshotschedules"])
async def test_huge_objects_of_a_tenant_take_little_memory(flooded: str) -> None:
    """The objects have 150 MiB. A quarter of a MiB is Kubernetes' limit on annotations, and a spec may be larger."""
    count = 300
    huge = "x" * (256 * KiB)
    statuses = []

    def build(plural: str, number: int) -> Any:
        text = huge if plural == flooded and number else "small"
        annotations = {retention.ANNOTATION_RUN: "2027", retention.ANNOTATION_VOLUME: text}
        metadata = {"name": str(number), "uid": str(number), "namespace": "shop", "annotations": annotations}
        metadata |= {"generation": 1, "creationTimestamp": "2027-01-01T00:00:00Z"}
        if plural == "curvesnapshotschedules":
            return {"metadata": metadata, "spec": {"schedule": "@daily", "selector": {"matchLabels": {text: ""}}}}
        spec = {"source": {"persistentVolumeClaimName": "db"}, "volumeSnapshotClassName": text}
        return {"metadata": metadata, "spec": spec, "status": {"readyToUse": True}}

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "PATCH":
            statuses.append((await request.json()).get("status"))
        if "limit" not in request.query:
            return web.json_response({"metadata": {}, "driver": "block"})
        plural = request.url.name
        start = int(request.query.get("continue", 0))
        total = count if plural == flooded else int(plural == "curvesnapshotschedules")
        end = min(total, start + int(request.query["limit"]))
        await (response := web.StreamResponse(headers={"Content-Type": "application/json"})).prepare(request)
        with suppress(ConnectionError):
            await response.write(b'{"metadata": {"continue": "%s"}, "items": [' % (b"%d" % end * (end < total)))
            for number in range(start, end):
                await response.write(b"," * (number > start) + json.dumps(build(plural, number)).encode())
            await response.write(b"]}")
        return response

    async with test_utils.RawTestServer(answer) as server:
        api = DirectConnection(without_tls(server.port))
        now = datetime(2027, 1, 1, tzinfo=UTC)
        tracemalloc.start()
        try:
            await reconcile.reconcile_all(KubeClient(api), now)
            await sweeps.sweep(KubeClient(api), now)
            assert tracemalloc.get_traced_memory()[1] < 40 * MiB
        finally:
            tracemalloc.stop()
            await api.close()
    if flooded == "curvesnapshotschedules":
        assert sum("selector is too large" in each["message"] for each in statuses) == count - 1
    else:
        assert statuses[-1]["snapshots"] == (count if flooded == "volumesnapshots" else 0)


async def test_access_reviews_for_many_namespaces_do_not_delay_an_administrator() -> None:
    reviewed = []

    async def create(_kind: Any, review: Any) -> Any:
        await asyncio.sleep(0)
        user = review["spec"]["user"]
        namespace = review["spec"]["resourceAttributes"]["namespace"]
        reviewed.append(user)
        return {"status": {"allowed": user == "admin" or namespace == "7"}}

    kube: Any = SimpleNamespace(create=create)
    access = KubernetesAccess(kube, ClusterReference("system", "curve"))
    namespaces = list(map(str, range(1000)))
    tenant = asyncio.create_task(access.find_scope(User("tenant"), namespaces))
    while len(reviewed) < 5:
        await asyncio.sleep(0)
    assert (await access.find_scope(User("admin"), namespaces)).cluster and len(reviewed) < 50
    assert (await tenant).namespaces == {"7"}
