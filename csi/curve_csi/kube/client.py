"""Calls and watches at the API server as plain JSON, without threads: a watch must end when it is cancelled."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import aiohttp

from curve_csi.kube.credentials import Access
from curve_storage.errors import Aborted, CurveError, NotFound, PermissionDenied, Unavailable

Manifest = dict[str, Any]
DEADLINE: Final = 20.0
"""Seconds for the whole of a call on a connection of its own."""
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
    """All methods raise Aborted for a conflict, PermissionDenied, NotFound, and Unavailable for all else.

    Connections are kept until `close`: after the loss of a node, one that works is better than a new one. A watch has
    its own. seldom: so has each call, with more patience, and there is nothing to close."""

    def __init__(self, access: Access, *, seldom: bool = False) -> None:
        self._access = access
        self._seldom = seldom
        self._room = asyncio.Semaphore(_KEPT)
        self._kept: list[aiohttp.ClientSession] = []
        self._idle: list[aiohttp.ClientSession] = []
        """Each has one connection, and the last is used next: one session would use them in turns, the dead too."""

    async def watch(self, path: str, query: Mapping[str, str], seconds: int) -> AsyncIterator[Manifest]:
        """Events {type, object}, for so long."""
        query = {**query, "watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(seconds)}
        async with (
            self._session(kept=False, seconds=seconds + DEADLINE) as session,
            self._request(session, "GET", path, None, query) as response,
        ):
            rest = b""
            async for part in response.content.iter_any():
                *lines, rest = (rest + part).split(b"\n")
                for line in lines:
                    yield json.loads(line)

    async def read(self, path: str, **query: str) -> Manifest:
        """An object that has to be there, or a page of a list."""
        return await self._ask("GET", path, query=query)

    async def get(self, path: str) -> Manifest | None:
        try:
            return await self.read(path)
        except NotFound:
            return None

    async def items(self, path: str, *, only_metadata: bool = False, **query: str) -> list[Manifest]:
        headers = {"Accept": _METADATA} if only_metadata else {}
        return (await self._ask("GET", path, query=query, headers=headers))["items"] or []

    async def create(self, path: str, manifest: Manifest) -> Manifest:
        return await self._ask("POST", path, manifest)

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
        async with (
            self._session(kept=not self._seldom) as session,
            self._request(session, method, path, body, query, headers) as response,
        ):
            answer: Manifest = await response.json()
            return answer

    @asynccontextmanager
    async def _session(self, *, kept: bool, seconds: float = DEADLINE) -> AsyncIterator[aiohttp.ClientSession]:
        """For one request. seconds: for the whole of it, unless its connection is kept."""
        if not kept:
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(seconds, sock_connect=CONNECT)) as session:
                yield session
            return
        async with self._room:
            idle = self._idle
            if not idle:
                connector = aiohttp.TCPConnector(keepalive_timeout=_IDLE)
                patience = aiohttp.ClientTimeout(sock_connect=CONNECT, sock_read=SILENCE)
                idle.append(aiohttp.ClientSession(connector=connector, timeout=patience, read_bufsize=_BUFFER))
                self._kept.append(idle[0])
            session = idle.pop()
            try:
                yield session
            finally:
                idle.append(session)

    @asynccontextmanager
    async def _request(
        self,
        session: aiohttp.ClientSession,
        method: str,
        path: str,
        body: Manifest | None,
        query: Mapping[str, str] | None,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        access = self._access
        try:
            async with session.request(
                method,
                access.server + path,
                json=body,
                params=query,
                headers={"Accept": "application/json", **access.headers(), **(headers or {})},
                ssl=access.trust(),
            ) as response:
                if response.status >= 400:
                    said = (await response.text())[:400]
                    todo = "Check the driver's ClusterRoles" if response.status == 403 else "It is tried again"
                    kind = _ERRORS.get(response.status, Unavailable)
                    raise kind(f"Kubernetes answers {method} with {response.status}: {said}", where=path, todo=todo)
                yield response
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(f"Kubernetes does not answer: {error!r}", where=path, todo="It is tried again") from error
