"""Calls and watches at the API server as plain JSON, without threads: a watch must end when it is cancelled."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final

import aiohttp

from curve_csi.kubernetes_access import Access
from curve_storage.errors import Aborted, CurveError, NotFound, PermissionDenied, Unavailable

Manifest = dict[str, Any]
DEADLINE: Final = 20.0
"""Seconds for the whole of a `call`."""
CONNECT: Final = 5.0
"""Seconds. The Service leads to the API server of a lost node for a while yet."""
SILENCE: Final = 5.0
"""Seconds on a kept connection. Short, for the API server at its other end may have been on the lost node."""
_KEPT: Final = 16
_IDLE: Final = 300.0
_BUFFER: Final = 1 << 30
"""Bytes: never full. When aiohttp goes on after a full one it starts the timer of SILENCE anew, also at the end of an
answer, and that fails the next call on the connection."""
_ERRORS: Final[Mapping[int, type[CurveError]]] = {403: PermissionDenied, 404: NotFound, 409: Aborted}
_METADATA: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


class Api:
    """`call` and `watch` have a connection each, and raise Unavailable.

    The methods for objects keep their connections until `close`: after the loss of a node, one that works is better
    than a new one. They raise Aborted for a conflict, PermissionDenied, NotFound, and Unavailable for all else."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._room = asyncio.Semaphore(_KEPT)
        self._kept: list[aiohttp.ClientSession] = []
        self._idle: list[aiohttp.ClientSession] = []
        """Each has one connection, and the last is used next: one session would use them in turns, the dead too."""

    async def call(self, method: str, path: str, body: Any = None, query: Mapping[str, str] | None = None) -> Manifest:
        async with self._request(method, path, body, query, seconds=DEADLINE) as response:
            answer: Manifest = await response.json()
            return answer

    async def watch(self, path: str, query: Mapping[str, str], seconds: int) -> AsyncIterator[Manifest]:
        """Events {type, object}, for so long."""
        query = {**query, "watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(seconds)}
        async with self._request("GET", path, None, query, seconds=seconds + DEADLINE) as response:
            rest = b""
            async for part in response.content.iter_any():
                *lines, rest = (rest + part).split(b"\n")
                for line in lines:
                    yield json.loads(line)

    async def get(self, path: str) -> Manifest | None:
        try:
            return await self._ask("GET", path)
        except NotFound:
            return None

    async def items(self, path: str, *, only_metadata: bool = False, **query: str) -> list[Manifest]:
        headers = {"Accept": _METADATA} if only_metadata else {}
        return (await self._ask("GET", path, query=query, headers=headers))["items"] or []

    async def create(self, path: str, manifest: Manifest) -> None:
        await self._ask("POST", path, manifest)

    async def patch(self, path: str, seen: Manifest, changes: Manifest) -> Manifest:
        """A merge patch of the object as it was `seen`; returns what it is then."""
        metadata = {**changes.get("metadata", {}), "resourceVersion": seen["metadata"]["resourceVersion"]}
        headers = {"Content-Type": "application/merge-patch+json"}
        return await self._ask("PATCH", path, {**changes, "metadata": metadata}, headers=headers)

    async def patch_status(self, path: str, uid: str, status: Manifest) -> None:
        """Conditions are merged by their type. Never of a successor of the same name."""
        headers = {"Content-Type": "application/strategic-merge-patch+json"}
        with suppress(NotFound, Aborted):
            await self._ask("PATCH", f"{path}/status", {"metadata": {"uid": uid}, "status": status}, headers=headers)

    async def delete(self, path: str, uid: str, *, force: bool = False) -> None:
        """Never a successor of the same name. force: without waiting for its kubelet."""
        options = {"preconditions": {"uid": uid}, **({"gracePeriodSeconds": 0} if force else {})}
        with suppress(NotFound, Aborted):
            await self._ask("DELETE", path, options)

    async def close(self) -> None:
        kept, self._kept, self._idle = self._kept, [], []
        for session in kept:
            await session.close()

    async def _ask(
        self,
        method: str,
        path: str,
        body: Manifest | None = None,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Manifest:
        async with self._room:
            idle = self._idle
            if not idle:
                connector = aiohttp.TCPConnector(keepalive_timeout=_IDLE)
                idle.append(aiohttp.ClientSession(connector=connector, read_bufsize=_BUFFER))
                self._kept.append(idle[0])
            session = idle.pop()
            try:
                async with self._request(method, path, body, query, headers, kept=session) as response:
                    answer: Manifest = await response.json()
                    return answer
            finally:
                idle.append(session)

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        body: Any,
        query: Mapping[str, str] | None,
        headers: Mapping[str, str] | None = None,
        *,
        seconds: float | None = None,
        kept: aiohttp.ClientSession | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        access = self._access
        patience = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT, sock_read=SILENCE if kept else None)
        try:
            async with AsyncExitStack() as stack:
                session = kept or aiohttp.ClientSession()
                if kept is None:
                    stack.push_async_callback(session.close)
                request = session.request(
                    method,
                    access.server + path,
                    json=body,
                    params=query,
                    headers={"Accept": "application/json", **access.headers(), **(headers or {})},
                    ssl=access.trust(),
                    timeout=patience,
                )
                response = await stack.enter_async_context(request)
                if response.status >= 400:
                    said = (await response.text())[:400]
                    todo = "Check the driver's ClusterRoles" if response.status == 403 else "It is tried again"
                    kind = _ERRORS.get(response.status, Unavailable) if kept else Unavailable
                    raise kind(f"Kubernetes answers {method} with {response.status}: {said}", where=path, todo=todo)
                yield response
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(f"Kubernetes does not answer: {error!r}", where=path, todo="It is tried again") from error
