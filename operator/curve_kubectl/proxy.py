"""Send many requests to the API server and to pods through one `kubectl proxy` process."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import aiohttp

from curve_kubectl.client import Kubectl
from curve_storage.errors import NotFound, PermissionDenied, Unavailable

_API_TIMEOUT_SECONDS = 30
_SCRAPE_TIMEOUT_SECONDS = 10
_MAX_REQUESTS = 32
_PAGE_SIZE = 500
_DATA_CHANNEL = 0
_ERROR_CHANNEL = 1


class ApiProxy:
    """A read-only client of the API server. Its methods raise NotFound, PermissionDenied or Unavailable."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)

    async def read(self, path: str, **query: str | int) -> str:
        """Return the body of a GET request."""
        async with self._request(path, _API_TIMEOUT_SECONDS), self._session.get(path, params=query) as response:
            text = (await response.read()).decode(errors="replace")
        if response.ok:
            return text
        kind = {401: PermissionDenied, 403: PermissionDenied, 404: NotFound}.get(response.status, Unavailable)
        raise kind(json.loads(text).get("message", text) if text.startswith("{") else text.strip(), where=path)

    async def list(self, api_version: str, plural: str, namespace: str = "") -> Sequence[dict[str, Any]]:
        """Return the objects of a resource, each with its kind. There are none if its CRD is not installed."""
        root = "/api/v1" if api_version == "v1" else f"/apis/{api_version}"
        path = f"{root}/namespaces/{namespace}/{plural}" if namespace else f"{root}/{plural}"
        objects: list[dict[str, Any]] = []
        token = ""
        while True:
            try:
                page = json.loads(await self.read(path, limit=_PAGE_SIZE, **{"continue": token}))
            except NotFound:
                return []
            kind = page["kind"].removesuffix("List")
            objects += [{"apiVersion": api_version, "kind": kind, **item} for item in page["items"]]
            if not (token := page["metadata"].get("continue")):
                return objects

    async def scrape(self, namespace: str, pod: str, port: int) -> tuple[str, float]:
        """Return a pod's metrics, and the time at which they arrived.

        This uses port forwarding, which connects from inside the pod. NetworkPolicies would block the API server's pod
        proxy, which connects over the network.
        """
        path = f"/api/v1/namespaces/{namespace}/pods/{pod}/portforward?ports={port}"
        received = 0.0
        channels = {_DATA_CHANNEL: bytearray(), _ERROR_CHANNEL: bytearray()}
        async with (
            self._request(f"port forwarding to {pod}", _SCRAPE_TIMEOUT_SECONDS),
            self._session.ws_connect(path, protocols=["v4.channel.k8s.io"]) as socket,
        ):
            # With HTTP/1.0, the response is not chunked and ends with the connection.
            await socket.send_bytes(bytes([_DATA_CHANNEL]) + b"GET /metrics HTTP/1.0\r\n\r\n")
            async for message in socket:
                if message.type == aiohttp.WSMsgType.BINARY:
                    channels[message.data[0]] += message.data[1:]
                    received = time.time()
        # Each channel begins with two bytes for the port number.
        head, _, body = channels[_DATA_CHANNEL][2:].partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if not re.match(rb"HTTP/\S+ 200", head) or (length and len(body) < int(length[1])):
            cause = channels[_ERROR_CHANNEL][2:].decode(errors="replace")
            raise Unavailable(cause or "it sent no complete metrics", where=pod)
        return body.decode(), received

    @asynccontextmanager
    async def _request(self, where: str, seconds: float) -> AsyncIterator[None]:
        try:
            async with self._slots, asyncio.timeout(seconds):
                yield
        except TimeoutError:
            raise Unavailable(
                f"the request through `kubectl proxy` got no answer within {seconds} seconds", where=where
            ) from None
        except aiohttp.ClientResponseError as error:
            raise Unavailable(f"the API server answered with the status {error.status}", where=where) from None
        except aiohttp.ClientError as error:
            raise Unavailable(str(error), where=where) from None


@asynccontextmanager
async def connect(socket: str) -> AsyncIterator[ApiProxy]:
    """Yield a client that reaches the API server through the Unix socket of a running `kubectl proxy`."""
    async with aiohttp.ClientSession("http://localhost", connector=aiohttp.UnixConnector(socket)) as session:
        yield ApiProxy(session)


@contextmanager
def serve(kubectl: Kubectl) -> Iterator[str]:
    """Run `kubectl proxy` and yield its socket. Raises a CurveError if the API server is unreachable."""
    kubectl.run("get", "--raw=/version")
    # On a TCP port, the proxy would lend the user's credentials to everyone on this computer.
    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/api"
        command = kubectl.command("proxy", f"--unix-socket={path}", "--append-server-path")
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            try:
                assert process.stdout is not None
                if not process.stdout.readline():
                    raise Unavailable("cannot start `kubectl proxy`", todo="Run it to see the cause")
                yield path
            finally:
                process.kill()
