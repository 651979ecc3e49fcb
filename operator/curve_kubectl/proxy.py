"""Reach the API server and pods with the user's credentials, through a `kubectl proxy` process."""

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Self

import aiohttp

from curve_kube import responses
from curve_kube.client import subresource_path
from curve_kube.connection import Request
from curve_kube.objects.pods import Pod
from curve_storage.diagnosis.samples import MAX_SCRAPE_BYTES
from curve_storage.errors import Unavailable
from curve_storage.units import MiB

_API_TIMEOUT_SECONDS = 30
SCRAPE_TIMEOUT_SECONDS = 10
_MAX_REQUESTS = 32
_MAX_LOG_BYTES = 16 * MiB
"""The limit for one log. The pod's node sends it, and may ignore the number of lines that was asked for."""
# The first byte of each WebSocket message of a port forward is its channel.
_DATA_CHANNEL = 0
_ERROR_CHANNEL = 1


class KubeletUnreachable(Unavailable):
    """The API server could not pass a request on to the kubelet of a pod's node."""


class ProxyConnection:
    """The connection of a `KubeClient` to the socket of a `kubectl proxy`. It also reads logs and metrics of pods."""

    def __init__(self, socket: str) -> None:
        self._session = aiohttp.ClientSession("http://localhost", connector=aiohttp.UnixConnector(socket))
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._session.close()

    @asynccontextmanager
    async def send(self, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        async with (
            self._request(request.path, request.watch_seconds + _API_TIMEOUT_SECONDS),
            self._session.request(
                request.method,
                request.path,
                params=request.query,
                headers=request.headers,
                json=request.body,
                allow_redirects=False,
            ) as response,
        ):
            yield response

    async def read_log(self, namespace: str, pod: str, container: str, *, previous: bool, lines: int) -> str:
        """Return the last lines of a container's log, or with `previous` of its run before the latest restart."""
        path = subresource_path(Pod, pod, namespace, "log")
        query = {"container": container, "previous": str(int(previous)), "tailLines": str(lines)}
        async with self.send(Request("GET", path, query)) as response:
            await responses.check_status(response, path)
            log = bytearray()
            async for part in response.content.iter_any():
                log += part
                if len(log) > _MAX_LOG_BYTES:
                    log += b"\n[the rest of the log is too long to read]\n"
                    break
            return log.decode(errors="replace")

    async def scrape(
        self, namespace: str, pod: str, port: int, *, connect_seconds: float = SCRAPE_TIMEOUT_SECONDS
    ) -> tuple[str, float]:
        """Return a pod's metrics, and the time at which they arrived.

        This uses port forwarding, which connects from inside the pod. NetworkPolicies would block the API server's pod
        proxy, which connects over the network.

        Raises:
            KubeletUnreachable: The forwarding could not be set up within `connect_seconds`.
        """
        path = subresource_path(Pod, pod, namespace, "portforward")
        received = 0.0
        channels = {_DATA_CHANNEL: bytearray(), _ERROR_CHANNEL: bytearray()}
        async with (
            self._request(f"port forwarding to {pod}", connect_seconds + SCRAPE_TIMEOUT_SECONDS),
            await self._forward_port(path, port, connect_seconds) as socket,
        ):
            # With HTTP/1.0, the response is not chunked and ends with the connection.
            await socket.send_bytes(bytes([_DATA_CHANNEL]) + b"GET /metrics HTTP/1.0\r\n\r\n")
            async for message in socket:
                # The pod's node writes these messages, and may send empty ones or invent channels.
                if message.type == aiohttp.WSMsgType.BINARY and message.data and message.data[0] in channels:
                    channels[message.data[0]] += message.data[1:]
                    received = time.time()
                if sum(map(len, channels.values())) > MAX_SCRAPE_BYTES:
                    raise Unavailable(f"its metrics exceed {MAX_SCRAPE_BYTES // MiB} MiB", where=pod)
        # Each channel begins with two bytes for the port number.
        head, _, body = channels[_DATA_CHANNEL][2:].partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if not re.match(rb"HTTP/\S+ 200", head) or (length and len(body) < int(length[1])):
            cause = channels[_ERROR_CHANNEL][2:].decode(errors="replace")
            raise Unavailable(cause or "it sent no complete metrics", where=pod)
        return body.decode(), received

    async def _forward_port(self, path: str, port: int, seconds: float) -> aiohttp.ClientWebSocketResponse:
        """Open a port forward. The kubelet completes the handshake, before it connects to the pod."""
        try:
            async with asyncio.timeout(seconds):
                return await self._session.ws_connect(path, params={"ports": port}, protocols=["v4.channel.k8s.io"])
        except TimeoutError:
            raise KubeletUnreachable(f"port forwarding got no answer within {seconds:g} seconds") from None
        except aiohttp.ClientResponseError as error:
            if error.status >= 500:
                raise KubeletUnreachable(f"port forwarding has failed with the status {error.status}") from None
            raise

    @asynccontextmanager
    async def _request(self, where: str, seconds: float) -> AsyncIterator[None]:
        try:
            async with self._slots, asyncio.timeout(seconds):
                yield
        except TimeoutError:
            raise Unavailable(
                f"the request through `kubectl proxy` got no answer within {seconds:g} seconds", where=where
            ) from None
        except aiohttp.ClientResponseError as error:
            raise Unavailable(f"the API server answered with the status {error.status}", where=where) from None
        except aiohttp.ClientError as error:
            raise Unavailable(str(error), where=where) from None
