"""Requests and watches on the Kubernetes API, as plain JSON, through the official asynchronous client.

The library provides authentication, TLS and transport. Its generated models are not used, because they would multiply
the process's memory usage. This module adds the timeouts and connection reuse that recovery from a node failure needs,
when the failed node may have run one of the API servers.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final
from urllib.parse import quote

import aiohttp
from kubernetes.aio.client import ApiClient
from kubernetes.aio.client.rest import RESTClientObject
from kubernetes.aio.config import ConfigException

from curve_kube.credentials import ConfigurationLoader
from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    CurveError,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)

Manifest = dict[str, Any]
REQUEST_TIMEOUT: Final = 20.0
"""The total timeout, in seconds, of a request on its own connection."""
CONNECT_TIMEOUT: Final = 5.0
"""The connect timeout in seconds. For a while, the Service still routes to the API server of a failed node."""
READ_TIMEOUT: Final = 5.0
"""The read timeout, in seconds, on a reused connection. It is short because that API server may have failed."""
PAGE_SIZE: Final = 250
"""The number of objects in one page of a list."""
_MAX_CONNECTIONS: Final = 32
_KEEPALIVE_SECONDS: Final = 300.0
_READ_BUFFER_BYTES: Final = 1 << 30
"""A limit for aiohttp's read buffer that is so high that it is never reached.

When aiohttp resumes reading after a full buffer, it restarts the read timer even at the end of a response. That timer
then fails the next request on the connection.
"""
_ERRORS: Final[Mapping[int, type[CurveError]]] = {
    400: InvalidArgument,
    401: Unauthenticated,
    403: PermissionDenied,
    404: NotFound,
    409: Aborted,
    410: Aborted,
    422: InvalidArgument,
}
_METADATA: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
_MAX_NAME_LENGTH: Final = 253


def path_segment(name: str) -> str:
    """Return an object's name as one segment of an API path. Raises NotFound if it cannot be the name of an object.

    Kubernetes accepts almost any text as the name of some kinds, and in references such as a pod's `claimName`.
    """
    if name in ("", ".", "..") or "/" in name or "%" in name or len(name) > _MAX_NAME_LENGTH:
        raise NotFound(f"{name[:_MAX_NAME_LENGTH]!r} is not the name of a Kubernetes object")
    return quote(name, safe="")


class _KeepAliveTransport(RESTClientObject):
    """The library's transport, changed to keep an idle connection open for longer than aiohttp's 15 seconds."""

    def _create_connector(self) -> aiohttp.TCPConnector:
        return aiohttp.TCPConnector(ssl=self.ssl_context, keepalive_timeout=_KEEPALIVE_SECONDS)


class RestClient:
    """A client that addresses objects by their paths.

    Methods raise the CurveError that corresponds to the HTTP status, such as Aborted for a conflict. They raise
    Unavailable for a timeout and for any other failure, in which case a change may still have been made. Retries are
    therefore left to the caller. Only aiohttp repeats a GET, PUT or DELETE once if the server closes the connection.

    Connections are reused until `close`, because after a node failure a working connection is more reliable than a new
    one. Each watch has its own connection. With `short_lived`, so has each request; it then gets a longer timeout, and
    the client does not need to be closed.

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

    async def watch(self, path: str, query: Mapping[str, str], seconds: int) -> AsyncIterator[Manifest]:
        """Yield watch events, each with the keys `type` and `object`, for the given number of seconds."""
        query = {**query, "watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(seconds)}
        timeout = aiohttp.ClientTimeout(seconds + REQUEST_TIMEOUT, sock_connect=CONNECT_TIMEOUT)
        async with self._request("GET", path, None, query, timeout=timeout) as response:
            rest = b""
            async for part in response.content.iter_any():
                *lines, rest = (rest + part).split(b"\n")
                for line in lines:
                    yield json.loads(line)

    async def read(self, path: str, **query: str) -> Manifest:
        """Return an object that must exist, or one page of a list."""
        return await self.call("GET", path, query=query)

    async def get(self, path: str) -> Manifest | None:
        try:
            return await self.read(path)
        except NotFound:
            return None

    async def items(self, path: str, *, only_metadata: bool = False, **query: str) -> list[Manifest]:
        """Return the objects of a list. They are read in pages, because decoding a response blocks the event loop."""
        headers = {"Accept": _METADATA} if only_metadata else {}
        found: list[Manifest] = []
        query["limit"] = str(PAGE_SIZE)
        while True:
            page = await self.call("GET", path, query=query, headers=headers)
            found += page["items"] or []
            if not (token := page.get("metadata", {}).get("continue")):
                return found
            query["continue"] = token

    async def create(self, path: str, manifest: Manifest) -> Manifest:
        return await self.call("POST", path, manifest)

    async def patch(self, path: str, observed: Manifest, changes: Manifest) -> Manifest:
        """Apply a merge patch and return the result. Raise Aborted if the object has changed since `observed`."""
        metadata = {**changes.get("metadata", {}), "resourceVersion": observed["metadata"]["resourceVersion"]}
        headers = {"Content-Type": "application/merge-patch+json"}
        return await self.call("PATCH", path, {**changes, "metadata": metadata}, headers=headers)

    async def patch_status(self, path: str, uid: str, status: Manifest) -> None:
        """Patch the status of the object with this UID, if it still exists. Conditions are merged by type."""
        headers = {"Content-Type": "application/strategic-merge-patch+json"}
        with suppress(NotFound, Aborted):
            await self.call("PATCH", f"{path}/status", {"metadata": {"uid": uid}, "status": status}, headers=headers)

    async def delete(self, path: str, uid: str, *, force: bool = False) -> None:
        """Delete the object with this UID, if it still exists. `force` does not wait for the kubelet."""
        options = {"preconditions": {"uid": uid}, **({"gracePeriodSeconds": 0} if force else {})}
        with suppress(NotFound, Aborted):
            await self.call("DELETE", path, options)

    async def close(self) -> None:
        clients = self._open
        self._open = set()
        self._idle = []
        for client in clients:
            await client.rest_client.close()

    async def call(
        self,
        method: str,
        path: str,
        body: Manifest | None = None,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        read_timeout: float | None = None,
        max_bytes: int = 0,
    ) -> Manifest:
        """Send any request and return the response. `read_timeout` replaces READ_TIMEOUT.

        Raises ResourceExhausted, without reading the rest, as soon as the response exceeds `max_bytes` if that is set.
        """
        if max_bytes:
            # A compressed response could exceed the limit many times over in one read.
            headers = {**(headers or {}), "Accept-Encoding": "identity"}
        if self._short_lived:
            timeout = aiohttp.ClientTimeout(REQUEST_TIMEOUT, sock_connect=CONNECT_TIMEOUT)
        else:
            timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT, sock_read=read_timeout or READ_TIMEOUT)
        async with self._request(method, path, body, query, headers, timeout=timeout) as response:
            result: Manifest = await (_read_limited(response, max_bytes) if max_bytes else response.json())
            return result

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
    async def _client(self, *, reuse: bool) -> AsyncIterator[ApiClient]:
        """Provide a client for one request."""
        if not reuse:
            async with self._new_client() as client:
                yield client
            return
        async with self._slots:
            client = self._idle.pop() if self._idle else self._new_client()
            self._open.add(client)
            try:
                yield client
            except (aiohttp.ClientError, OSError):
                # Replace the client, so that the next request loads the CA again in case it has been rotated.
                self._open.discard(client)
                await client.rest_client.close()
                raise
            finally:
                if client in self._open:
                    self._idle.append(client)

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        body: Manifest | None,
        query: Mapping[str, str] | None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout: aiohttp.ClientTimeout,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request: on its own connection if it has a total timeout, and on a reused one otherwise."""
        try:
            async with self._client(reuse=timeout.total is None) as client:
                request = await client.param_serialize(
                    method,
                    path,
                    query_params=list((query or {}).items()),
                    header_params={"Accept": "application/json", **(headers or {})},
                    body=body,
                    auth_settings=["BearerToken"],
                )
                async with (await client.call_api(*request, _request_timeout=timeout)).response as response:
                    if response.status >= 400:
                        raise _to_error(response.status, await response.text(), path)
                    yield response
        except (aiohttp.ClientError, ConfigException, OSError, ValueError) as error:
            raise Unavailable(
                f"cannot reach the Kubernetes API: {error!r}",
                where=path,
                todo="If this persists, check the API servers",
            ) from error


async def _read_limited(response: aiohttp.ClientResponse, max_bytes: int) -> Any:
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > max_bytes:
            raise ResourceExhausted(f"the response exceeds {max_bytes} bytes", where=response.url.path)
    return json.loads(body)


def _to_error(status: int, body: str, path: str) -> CurveError:
    """Return the exception for an error response, whose body is usually a Status object."""
    try:
        document = json.loads(body)
        message, reason = document.get("message"), document.get("reason")
    except (ValueError, AttributeError):
        message = body[:200]
        reason = None
    what = f"{message or 'the request to the Kubernetes API failed'} (HTTP {status})"
    kind = AlreadyExists if reason == "AlreadyExists" else _ERRORS.get(status, Unavailable)
    if kind is not PermissionDenied:
        return kind(what, where=path)
    # A terminating namespace rejects new objects regardless of permissions.
    if "being terminated" in what:
        return kind(what, where=path, todo="Wait until the namespace has been deleted")
    return kind(what, where=path, todo="Grant the service account this permission")
