"""Tests for the operator's Kubernetes client against a local HTTPS server: credentials, encoding and timeouts."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from curve_kube import credentials, direct
from curve_kube.client import KubeClient
from curve_kube.objects.core import Node
from curve_kube.objects.pods import Pod
from curve_operator.kube.connection import connect
from curve_storage.errors import (
    ConfigError,
    Unavailable,
)
from tests.support.kube_objects import list_manifests
from tests.support.service_account import after_a_minute, serving_context

CONTINUE_TOKEN = "a+b/c=&d"


async def respond(request: web.BaseRequest) -> web.Response:
    """Echo the request, after a delay if the name or selector is "slow". Send one watch event of each type."""
    name = request.path.rpartition("/")[2]
    if "slow" in (name, request.query.get("labelSelector")):
        await asyncio.sleep(1)
    if "watch" in request.query:
        types = ("ADDED", "BOOKMARK", "MODIFIED", "DELETED", "ERROR")
        return web.Response(
            text="".join(
                json.dumps({"type": each, "object": {"message": each, "metadata": {"name": each}}}) + "\n"
                for each in types
            )
        )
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
    monkeypatch.setattr(credentials, "_SERVICE_ACCOUNT_DIRECTORY", tmp_path)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "")
    async with server, connect() as connected:
        yield connected


async def test_rotated_token_is_used_after_a_minute(
    kube: KubeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await kube.get_manifest(Node, "n0") or {})["token"] == "bearer first"
    (tmp_path / "token").write_text("second")
    after_a_minute(monkeypatch)
    assert (await kube.get_manifest(Node, "n0") or {})["token"] == "bearer second"


async def test_merge_patch_keeps_null_values(kube: KubeClient) -> None:
    body = {"metadata": {"annotations": {"removed": None}}}
    echoed = await kube.patch(Pod, "p", "ns", body)
    assert (echoed["type"], echoed["body"]) == ("application/merge-patch+json", body)


async def test_list_encodes_the_selector_and_the_continue_token(kube: KubeClient) -> None:
    first, second = await list_manifests(kube, Pod, "ns", "a/b=c,d in (e)")
    assert (first["labelSelector"], second["continue"]) == ("a/b=c,d in (e)", CONTINUE_TOKEN)


async def test_watch_yields_the_events_until_an_error(kube: KubeClient) -> None:
    events = kube.watch(Pod, labels="a=b", seconds=1)
    for expected in ("ADDED", "BOOKMARK", "MODIFIED", "DELETED"):
        event = await anext(events)
        assert (event.type, event.object.name) == (expected, expected)
    with pytest.raises(Unavailable, match="ERROR"):
        await anext(events)


@pytest.mark.virtual_time
async def test_read_gives_up_on_a_silent_server_sooner_than_a_list_or_a_change(
    kube: KubeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "READ_TIMEOUT", 0.05)
    with pytest.raises(Unavailable, match="Timeout"):
        await kube.get_manifest(Node, "slow")
    assert (await kube.patch(Node, "slow", "", {"a": 1}))["body"] == {"a": 1}
    assert await list_manifests(kube, Pod, "ns", "slow")


async def test_missing_credentials_are_a_configuration_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    with pytest.raises(ConfigError, match="no Kubernetes credentials"):
        async with connect():
            pass
