"""Test that other callers cannot delay a pod's request for write ownership."""

from __future__ import annotations

import asyncio
import base64
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest

from curve_csi.block import ownership_api
from curve_storage.system.listener import MAX_CONNECTIONS
from tests.support.idle_connections import idle_connections
from tests.support.ports import free_ports


def token_of(pod: str) -> str:
    claims = json.dumps({"kubernetes.io": {"pod": {"uid": pod}}}).encode()
    return f"header.{base64.urlsafe_b64encode(claims).decode().rstrip('=')}.signature"


@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2"], ids=["same address", "other address"])
async def test_request_overtakes_idle_connections_and_forged_tokens(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    published = SimpleNamespace(target=Path("/kubelet/volumeDevices/publish/pv/standby"))
    monkeypatch.setattr(ownership_api.mountinfo, "mounts", lambda: [published])
    forged_reviews, is_reviewing = [], asyncio.Event()

    async def review(_path: str, body: Any) -> Any:
        if body["spec"]["token"] != token_of("standby"):
            forged_reviews.append(body)
            is_reviewing.set()
            await asyncio.Event().wait()
        user = {"extra": {"authentication.kubernetes.io/pod-uid": ["standby"]}}
        return {"status": {"authenticated": True, "audiences": ["driver"], "user": user}}

    kube: Any = SimpleNamespace(create=review)
    host, (port,) = AsyncMock(), free_ports(1)
    api = ownership_api.OwnershipApi(host, kube, "driver")
    monkeypatch.setattr(api, "_authorize", AsyncMock(return_value=SimpleNamespace(volume_id=7)))
    serving = asyncio.create_task(api.serve(port))
    while api._listener is None:
        await asyncio.sleep(0)

    async def ask(token: str) -> int:
        url, headers = f"http://127.0.0.1:{port}/v1/devices/7:0/acquire", {"Authorization": f"Bearer {token}"}
        async with asyncio.timeout(20), aiohttp.request("POST", url, headers=headers) as reply:
            return reply.status

    try:
        async with idle_connections(port, MAX_CONNECTIONS + 20, source) as held:
            for number, each in enumerate(held[-50:]):
                head = (
                    f"POST /v1/devices/7:0/acquire HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token_of(str(number))}"
                )
                each.send(f"{head}\r\n\r\n".encode())
            await is_reviewing.wait()
            assert [await ask(each) for each in ("x", "a.b.c", "a.W10.c")] == [401] * 3
            assert await ask(token_of("standby")) == 200 and len(forged_reviews) == 1
            host.acquire.assert_awaited_once_with(7)
    finally:
        serving.cancel()
        await asyncio.wait([serving])
