"""Test that other callers cannot delay a pod's request for write ownership."""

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


def token_of(pod: str) -> str:
    claims = json.dumps({"kubernetes.io": {"pod": {"uid": pod}}}).encode()
    return f"header.{base64.urlsafe_b64encode(claims).decode().rstrip('=')}.signature"


@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2"], ids=["same address", "other address"])
async def test_request_overtakes_idle_connections_and_forged_tokens(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    published = SimpleNamespace(target=Path("/kubelet/volumeDevices/publish/pv/standby"))
    monkeypatch.setattr(ownership_api.mountinfo, "mounts", lambda: [published])
    forged_reviews = []
    is_reviewing = asyncio.Event()

    async def review(_path: str, body: Any) -> Any:
        if body["spec"]["token"] != token_of("standby"):
            forged_reviews.append(body)
            is_reviewing.set()
            await asyncio.Event().wait()
        user = {"extra": {"authentication.kubernetes.io/pod-uid": ["standby"]}}
        return {"status": {"authenticated": True, "audiences": ["driver"], "user": user}}

    kube: Any = SimpleNamespace(create=review)
    host = AsyncMock()
    api = ownership_api.OwnershipApi(host, kube, "driver")
    monkeypatch.setattr(api, "_authorize", AsyncMock(return_value=SimpleNamespace(volume_id=7)))
    port = api.start("127.0.0.1", 0)

    async def ask(token: str) -> int:
        url = f"http://127.0.0.1:{port}/v1/devices/7:0/acquire"
        headers = {"Authorization": f"Bearer {token}"}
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
        await api.stop()


REQUEST = f"POST /v1/devices/7:0/acquire HTTP/1.1\r\nHost: x\r\nauthorization: Bearer {token_of('pod')}\r\n".encode()


@pytest.mark.parametrize(
    ("sent", "answers"),
    [
        (REQUEST + b"Content-Length: 2\r\n\r\n{}", 1),
        ((REQUEST + b"\r\n") * 50, 1),
        (REQUEST + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 5000, 0),
        (REQUEST + (b"Long: " + b"a" * 8000 + b"\r\n") * 3 + b"\r\n", 0),
    ],
    ids=["small body", "pipelined", "large body", "large head"],
)
async def test_connection_carries_one_small_request(sent: bytes, answers: int) -> None:
    api = ownership_api.OwnershipApi(AsyncMock(), AsyncMock(**{"create.return_value": {"status": {}}}), "driver")
    reader, writer = await asyncio.open_connection("127.0.0.1", api.start("127.0.0.1", 0))
    writer.write(sent)
    try:
        assert (await asyncio.wait_for(reader.read(), 10)).count(b"HTTP/1.1 401 ") == answers
    finally:
        writer.close()
        await api.stop()


async def test_request_is_cancelled_when_its_caller_disconnects() -> None:
    started = asyncio.Event()
    cancelled = asyncio.Event()

    async def review(*_: Any) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    api = ownership_api.OwnershipApi(AsyncMock(), AsyncMock(create=review), "driver")
    _, writer = await asyncio.open_connection("127.0.0.1", api.start("127.0.0.1", 0))
    writer.write(REQUEST + b"\r\n")
    async with asyncio.timeout(10):
        await started.wait()
        writer.close()
        await cancelled.wait()
    await api.stop()
