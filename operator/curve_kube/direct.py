"""Connect directly to the API server, through the official asynchronous client.

The library provides authentication, TLS and transport. Its generated models are not used, because they would multiply
the process's memory usage. This module adds the timeouts and connection reuse that recovery from a node failure needs,
when the failed node may have run one of the API servers.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import aiohttp
from kubernetes.aio.client import ApiClient
from kubernetes.aio.client.rest import RESTClientObject
from kubernetes.aio.config import ConfigException

from curve_kube.connection import Request
from curve_kube.credentials import ConfigurationLoader
from curve_storage.errors import Unavailable

REQUEST_TIMEOUT: Final = 20.0
"""The total timeout, in seconds, of a request on its own connection."""
CONNECT_TIMEOUT: Final = 5.0
"""The connect timeout in seconds. For a while, the Service still routes to the API server of a failed node."""
READ_TIMEOUT: Final = 5.0
"""The read timeout, in seconds, on a reused connection. It is short because that API server may have failed."""
_MAX_CONNECTIONS: Final = 32
_KEEPALIVE_SECONDS: Final = 300.0
_READ_BUFFER_BYTES: Final = 1 << 30
"""A limit for aiohttp's read buffer that is so high that it is never reached.

When aiohttp resumes reading after a full buffer, it restarts the read timer even at the end of a response. That timer
then fails the next request on the connection.
"""


class _KeepAliveTransport(RESTClientObject):
    """The library's transport, changed to keep an idle connection open for longer than aiohttp's 15 seconds."""

    def _create_connector(self) -> aiohttp.TCPConnector:
        return aiohttp.TCPConnector(ssl=self.ssl_context, keepalive_timeout=_KEEPALIVE_SECONDS)


class DirectConnection:
    """A pool of HTTPS connections to the API server, with the credentials that `access` loads.

    Connections are reused until `close`, because after a node failure a working connection is more reliable than a new
    one. Each watch has its own connection. With `short_lived`, so has each request; it then gets a longer timeout, and
    the pool does not need to be closed.

    `user_agent` also names the manager of the fields that the client sets.
    """

    def __init__(
        self, access: ConfigurationLoader, *, short_lived: bool = False, user_agent: str = "curve-csi"
    ) -> None:
        self._access = access
        self._short_lived = short_lived
        self._user_agent = user_agent
        self._slots = asyncio.Semaphore(_MAX_CONNECTIONS)
        self._open: set[ApiClient] = set()
        self._idle: list[ApiClient] = []
        """A stack of clients with one connection each, so that the connection that worked last is used next.

        A single client would rotate through all its connections, including those to a failed API server.
        """

    @asynccontextmanager
    async def send(self, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        reuse = not (self._short_lived or request.watch_seconds)
        if reuse:
            read_timeout = request.read_timeout or READ_TIMEOUT
            timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT, sock_read=read_timeout)
        else:
            timeout = aiohttp.ClientTimeout(request.watch_seconds + REQUEST_TIMEOUT, sock_connect=CONNECT_TIMEOUT)
        try:
            async with self._pooled_client() if reuse else self._new_client() as client:
                method, url, headers, body, form = await client.param_serialize(
                    request.method,
                    request.path,
                    query_params=list(request.query.items()),
                    header_params=dict(request.headers),
                    body=request.body,
                    auth_settings=["BearerToken"],
                )
                reply = await client.call_api(method, url, headers, body, form, _request_timeout=timeout)
                async with reply.response as response:
                    yield response
        except (aiohttp.ClientError, ConfigException, OSError, ValueError) as error:
            raise Unavailable(
                f"cannot reach the Kubernetes API: {error!r}",
                where=request.path,
                todo="If this persists, check the API servers",
            ) from error

    async def close(self) -> None:
        clients = self._open
        self._open = set()
        self._idle = []
        for client in clients:
            await client.rest_client.close()

    def _new_client(self) -> ApiClient:
        configuration = self._access()
        # The CAs of older clusters lack the key identifiers that strict verification requires.
        configuration.disable_strict_ssl_verification = True
        # A proxy in the environment is meant for S3, not for the API server.
        configuration.client_session_kwargs = {"trust_env": False, "read_bufsize": _READ_BUFFER_BYTES}
        client = ApiClient(configuration)
        client.rest_client = _KeepAliveTransport(configuration)
        client.user_agent = self._user_agent
        return client

    @asynccontextmanager
    async def _pooled_client(self) -> AsyncIterator[ApiClient]:
        """Lend a client of the pool for one request."""
        async with self._slots:
            client = self._idle.pop() if self._idle else self._new_client()
            self._open.add(client)
            try:
                yield client
            except aiohttp.ClientError, OSError:
                # Replace the client, so that the next request loads the CA again in case it has been rotated.
                self._open.discard(client)
                await client.rest_client.close()
                raise
            finally:
                if client in self._open:
                    self._idle.append(client)
