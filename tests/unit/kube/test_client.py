"""Tests for the Kubernetes API client and its callers in the CSI drivers, mainly when an API server fails."""

import asyncio
import socket
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from cryptography.hazmat.primitives.asymmetric import ec

from curve_csi.kube import node_certificate
from curve_csi.kube.nodes import KubernetesNodes
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.pod_policy import Pod
from curve_kube import direct
from curve_kube.client import MAX_THROTTLED_SECONDS, KubeClient
from curve_kube.connection import Request
from curve_kube.credentials import from_service_account
from curve_kube.direct import DirectConnection
from curve_kube.objects.core import Node
from curve_operator.pki import authority
from curve_storage.aio import repeat
from curve_storage.clock import SystemClock
from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    CurveError,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.rpc.caller_identity import Caller, CallerRole
from tests.support.fake_api_server import FakeApiServer
from tests.support.service_account import after_a_minute, serving_context, without_tls


async def test_watch_uses_short_connect_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Service keeps routing to a lost API server for a while, and a new connection may reach another one."""
    monkeypatch.setattr(direct, "CONNECT_TIMEOUT", 0.05)
    (tmp_path / "ca.crt").write_bytes(authority.new_authority("kubernetes", datetime.now(UTC)).bundle())
    (tmp_path / "token").write_text("token")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        api = KubeClient(
            DirectConnection(from_service_account(f"https://127.0.0.1:{silent.getsockname()[1]}", tmp_path))
        )
        with pytest.raises(Unavailable):
            async with asyncio.timeout(3):
                await anext(api.watch(Node, seconds=60))


@pytest.mark.virtual_time
async def test_throttled_request_is_repeated_for_a_limited_time() -> None:
    class Throttling(FakeApiServer):
        refusals = 3

        def answer(self, request: Request) -> tuple[int, Any]:
            return (429, b"Too many requests") if len(self.requests) <= self.refusals else super().answer(request)

    server = Throttling()
    await KubeClient(server).create(Node, {"metadata": {"name": "one"}})
    assert len(server.collections["nodes"]) == 1

    server.refusals = 1000
    began = asyncio.get_running_loop().time()
    with pytest.raises(Unavailable, match="HTTP 429"):
        await KubeClient(server).get(Node, "one")
    assert asyncio.get_running_loop().time() - began == pytest.approx(MAX_THROTTLED_SECONDS, abs=2)


async def test_running_pods_are_read_from_a_kubelet_that_writes_empty_values_as_null() -> None:
    class Kubelet(FakeApiServer):
        reply: Any = {"items": [{"metadata": {"name": "app", "uid": "1", "creationTimestamp": None}}]}

        def answer(self, request: Request) -> tuple[int, Any]:
            assert request.path == "/api/v1/nodes/one/proxy/runningpods/"
            return 200, self.reply

    server = Kubelet()
    assert [each.uid for each in await KubeClient(server).list_running_pods("one")] == ["1"]
    server.reply = {"items": None}
    assert await KubeClient(server).list_running_pods("one") == []
    # An answer without the list must not pass for an idle node.
    server.reply = {}
    with pytest.raises(Unavailable):
        await KubeClient(server).list_running_pods("one")


async def test_connection_is_reused_until_it_stops_responding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    context = serving_context(tmp_path)
    (tmp_path / "token").write_text("first")

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path.endswith("/silent"):
            await asyncio.Event().wait()
        assert request.transport is not None
        seen = {"port": request.transport.get_extra_info("peername")[1], "as": request.headers["Authorization"]}
        return web.json_response(seen, status=int(request.path.rpartition("/")[2]))

    server = test_utils.RawTestServer(answer)
    await server.start_server(ssl=context)
    async with server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(from_service_account(f"https://127.0.0.1:{server.port}", tmp_path)))
        first = await api.get_manifest(Node, "200") or {}
        (tmp_path / "token").write_text("renewed")
        after_a_minute(monkeypatch)
        assert await api.get_manifest(Node, "200") == {**first, "as": "bearer renewed"}
        assert await api.get_manifest(Node, "404") is None
        with pytest.raises(PermissionDenied):
            await api.get_manifest(Node, "403")
        await api.close()
        monkeypatch.setattr(direct, "READ_TIMEOUT", 0.05)
        with pytest.raises(Unavailable):
            async with asyncio.timeout(3):
                await api.get_manifest(Node, "silent")
        await api.close()


async def test_rotated_ca_is_loaded_after_a_failed_connection(tmp_path: Path) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.json_response({"ok": True})

    (tmp_path / "token").write_text("token")
    server = test_utils.RawTestServer(respond)
    await server.start_server(ssl=serving_context(tmp_path))
    current = (tmp_path / "ca.crt").read_bytes()
    (tmp_path / "ca.crt").write_bytes(authority.new_authority("previous", datetime.now(UTC)).bundle())
    async with server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(from_service_account(f"https://127.0.0.1:{server.port}", tmp_path)))
        with pytest.raises(Unavailable, match="certificate"):
            await api.get_manifest(Node, "node")
        (tmp_path / "ca.crt").write_bytes(current)
        assert await api.get_manifest(Node, "node") == {"ok": True}
        await api.close()


async def test_missing_token_fails_the_request_as_unavailable(tmp_path: Path) -> None:
    api = KubeClient(DirectConnection(from_service_account("https://127.0.0.1:1", tmp_path)))
    with pytest.raises(Unavailable, match="token"):
        await api.get_manifest(Node, "node")


async def test_most_recently_used_connection_is_reused_first() -> None:
    """With round-robin reuse, each pooled connection to a lost API server would cost a five-second timeout."""
    together = asyncio.Barrier(4)

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path.endswith("/burst"):
            await together.wait()
        assert request.transport is not None
        return web.json_response({"port": request.transport.get_extra_info("peername")[1]})

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port)))
        burst = await asyncio.gather(*(api.get_manifest(Node, "burst") for _ in range(4)))
        first, second = await api.get_manifest(Node, "one"), await api.get_manifest(Node, "one")
        await api.close()
    assert first == second and first in burst


@pytest.mark.parametrize("refusals", [1, 100])
async def test_job_pod_status_update_is_retried_before_deletion(refusals: int) -> None:
    """The Job would otherwise wait for the pod forever. Retries are bounded so that volumes are still released."""
    told: list[str] = []
    tried = Counter[str]()

    async def answer(request: web.BaseRequest) -> web.Response:
        for field in (await request.json()).get("status", {}):
            tried[field] += 1
            if tried[field] <= refusals:
                return web.Response(status=503)
            told.append(field)
        return web.json_response({})

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port)))
        objects = KubeObjects(api, {"block": "block.example"}, SystemClock())
        deleted = await objects.delete_pod(Pod("default", "batch", "uid", job=True), force=True)
        await objects.close()
    assert deleted and told == (["conditions", "phase"] if refusals == 1 else [])


@pytest.mark.parametrize("size", [600_000, 5_000_000])
async def test_idle_time_after_large_response_is_not_a_timeout(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        response = web.json_response({"text": "x" * size if request.path.endswith("/large") else ""})
        # The API server compresses large responses too.
        response.enable_compression()
        return response

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port)))
        loop = asyncio.get_running_loop()
        await api.get_manifest(Node, "large")
        now = loop.time
        monkeypatch.setattr(loop, "time", lambda: now() + direct.READ_TIMEOUT + 1)
        await asyncio.sleep(0.01)
        try:
            assert await api.get_manifest(Node, "small") == {"text": ""}
        finally:
            await api.close()


@pytest.mark.parametrize("seldom", [False, True])
@pytest.mark.parametrize(
    ("status", "reason", "kind"),
    [
        (401, "", Unauthenticated),
        (403, "", PermissionDenied),
        (404, "", NotFound),
        (409, "Conflict", Aborted),
        (409, "AlreadyExists", AlreadyExists),
        (422, "", InvalidArgument),
        (503, "", Unavailable),
    ],
)
async def test_reads_creates_and_watches_map_http_status_to_same_error(
    status: int, reason: str, kind: type[CurveError], *, seldom: bool
) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.json_response({"message": "refused", "reason": reason}, status=status)

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port), short_lived=seldom))
        for call in (api.require(Node, "one"), api.create(Node, {}), anext(api.watch(Node, seconds=1))):
            with pytest.raises(kind, match="refused"):
                await call
        await api.close()


@pytest.mark.virtual_time
@pytest.mark.parametrize("method", ["POST", "PATCH"])
@pytest.mark.parametrize("failure", ["disconnect", "silence", "error"])
async def test_change_with_unknown_outcome_is_not_repeated(method: str, failure: str) -> None:
    received = []

    async def answer(request: web.BaseRequest) -> web.Response:
        received.append(request.method)
        if request.method == "GET":
            return web.json_response({})
        if failure == "silence":
            await asyncio.Event().wait()
        if failure == "disconnect" and request.transport:
            request.transport.close()
        return web.Response(status=503, headers={"Retry-After": "0"})

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port)), slow_timeout=0.5)
        await api.require(Node, "open")
        with pytest.raises(Unavailable):
            await (api.create(Node, {"a": 1}) if method == "POST" else api.patch(Node, "some", "", {"a": 1}))
        await api.close()
    assert received == ["GET", method]


async def test_event_that_another_replica_has_recorded_is_not_sent_again() -> None:
    received = []

    async def answer(request: web.BaseRequest) -> web.Response:
        received.append(request.method)
        return web.json_response({"reason": "AlreadyExists"}, status=409)

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port), short_lived=True))
        objects = KubeObjects(api, {"block": "block.example"}, SystemClock())
        for _ in range(2):
            await objects.record_event("n0", "Reason", "message")
    assert received == ["POST"]


async def test_node_read_error_is_not_treated_as_deleted_node() -> None:
    statuses = [503, 200, 404, 403, 401]

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.json_response({"metadata": {"labels": {"a": "b"}}}, status=statuses.pop(0) if statuses else 503)

    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        nodes = KubernetesNodes(KubeClient(DirectConnection(without_tls(server.port))))
        assert await nodes.labels("n0") == {"a": "b"} and not await nodes.exists("n0")
        for words in ("403.*get on nodes", "401", "503"):
            with pytest.raises(Unavailable, match=words):
                await nodes.exists("n0")
        await nodes.close()


@pytest.mark.parametrize(("status", "longest"), [(403, 10), (200, 32)])
async def test_only_signer_denial_causes_long_backoff(
    status: int, longest: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def answer(request: web.BaseRequest) -> web.Response:
        denied = {"metadata": {"name": "r"}, "status": {"conditions": [{"type": "Denied"}]}}
        return web.json_response(denied, status=status)

    async def pause(seconds: float, wake: None) -> None:
        pauses.append(seconds)
        if len(pauses) == 6:
            raise StopAsyncIteration

    monkeypatch.setattr(repeat, "_pause", pause)
    monkeypatch.setattr(node_certificate, "_INITIAL_POLL_DELAY", 0)
    async with test_utils.RawTestServer(answer) as server, asyncio.timeout(30):
        api = KubeClient(DirectConnection(without_tls(server.port), short_lived=True))
        plugin = node_certificate.NodeCertificate(api, Caller(CallerRole.NODE, "n0"), "signer", tmp_path, tmp_path)
        monkeypatch.setattr(
            plugin, "renew_if_needed", lambda: plugin._request_certificate(ec.generate_private_key(ec.SECP256R1()))
        )
        with pytest.raises(StopAsyncIteration):
            await plugin.run()
    assert pauses[-1] == pytest.approx(longest, rel=0.2)
