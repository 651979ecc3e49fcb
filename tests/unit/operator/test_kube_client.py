"""Tests for the operator's Kubernetes client against a local HTTPS server: credentials, encoding and errors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import test_utils, web
from kubernetes.aio.config import incluster_config

from curve_operator.kube import client
from curve_operator.kube.client import KubeClient, connect
from curve_storage.errors import (
    Aborted,
    ConfigError,
    CurveError,
    DeadlineExceeded,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from tests.support.service_account import after_a_minute, serving_context

CONTINUE_TOKEN = "a+b/c=&d"


async def respond(request: web.BaseRequest) -> web.Response:
    """Echo the request. The object's name can instead select an HTTP status, or a response that never comes."""
    name = request.path.rpartition("/")[2]
    if name == "hanging":
        await asyncio.Event().wait()
    if name.isdigit():
        return web.json_response({"message": "refused"}, status=int(name))
    if name == "pods":
        token = "" if "continue" in request.query else CONTINUE_TOKEN
        return web.json_response({"items": [dict(request.query)], "metadata": {"continue": token}})
    body = await request.json() if request.can_read_body else None
    return web.json_response({"token": request.headers["Authorization"], "type": request.content_type, "body": body})


@pytest.fixture
async def kube(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[KubeClient]:
    """Connect as in a pod whose environment has a proxy that must not be used."""
    server = test_utils.RawTestServer(respond)
    await server.start_server(ssl=serving_context(tmp_path))
    (tmp_path / "token").write_text("first")
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
    monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "")
    async with server, connect() as connected:
        yield connected


async def test_rotated_token_is_used_after_a_minute(
    kube: KubeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await kube.get("v1", "Node", "n0") or {})["token"] == "bearer first"
    (tmp_path / "token").write_text("second")
    after_a_minute(monkeypatch)
    assert (await kube.get("v1", "Node", "n0") or {})["token"] == "bearer second"


async def test_merge_patch_keeps_null_values(kube: KubeClient) -> None:
    body = {"metadata": {"annotations": {"removed": None}}}
    echoed = await kube.patch("v1", "Pod", "p", "ns", body)
    assert (echoed["type"], echoed["body"]) == ("application/merge-patch+json", body)


async def test_list_encodes_the_selector_and_the_continue_token(kube: KubeClient) -> None:
    first, second = await kube.list("v1", "Pod", "ns", "a/b=c,d in (e)")
    assert (first["labelSelector"], second["continue"]) == ("a/b=c,d in (e)", CONTINUE_TOKEN)


@pytest.mark.parametrize(
    ("status", "error"), [(401, Unauthenticated), (403, PermissionDenied), (409, Aborted), (503, Unavailable)]
)
async def test_http_status_is_mapped_to_error_class(kube: KubeClient, status: int, error: type[CurveError]) -> None:
    with pytest.raises(error, match="refused"):
        await kube.get("v1", "Node", str(status))


async def test_hanging_request_times_out(kube: KubeClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "TIMEOUT", 0.05)
    with pytest.raises(DeadlineExceeded):
        await kube.get("v1", "Node", "hanging")


async def test_missing_credentials_are_a_configuration_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    with pytest.raises(ConfigError, match="no Kubernetes credentials"):
        async with connect():
            pass
