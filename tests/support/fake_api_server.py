"""An API server in memory, which a KubeClient uses as its connection."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from curve_kube.connection import Request
from curve_kube.objects.meta import KubeObject, Manifest


class FakeApiServer:
    """Stores objects, and serves get, list, create and replace without validating anything.

    Attributes:
        collections: The objects by the plural of their kind. Any other kind is not found.
        requests: Every request so far.
    """

    def __init__(self) -> None:
        self.collections: dict[str, list[Manifest]] = {}
        self.requests: list[Request] = []

    def add(self, kind: type[KubeObject], *manifests: Manifest) -> None:
        self.collections.setdefault(kind.resource.plural, []).extend(manifests)

    @asynccontextmanager
    async def send(self, request: Request) -> AsyncIterator[Any]:
        self.requests.append(request)
        status, body = self.answer(request)

        async def iter_any() -> AsyncIterator[bytes]:
            yield body if isinstance(body, bytes) else json.dumps(body).encode()

        yield SimpleNamespace(status=status, headers={}, url=request, content=SimpleNamespace(iter_any=iter_any))

    async def close(self) -> None:
        pass

    def answer(self, request: Request) -> tuple[int, Any]:
        """Return the status of the response, and its body as JSON data or bytes."""
        segments = request.path.split("/")[3 if request.path.startswith("/api/") else 4 :]
        namespace = ""
        if segments[0] == "namespaces" and len(segments) > 2:
            namespace = segments[1]
            segments = segments[2:]
        plural = segments[0]
        if request.method == "POST":
            self.collections.setdefault(plural, []).append(request.body or {})
            return 201, request.body
        stored = self.collections.get(plural, [])
        found = [each for each in stored if not namespace or each["metadata"].get("namespace") == namespace]
        if len(segments) == 1 and plural in self.collections:
            start = int(request.query.get("continue", 0))
            end = start + int(request.query["limit"])
            metadata = {"resourceVersion": "1", "continue": str(end) if end < len(found) else ""}
            return 200, {"metadata": metadata, "items": found[start:end]}
        for each in found:
            if each["metadata"]["name"] == segments[1]:
                if request.method == "PUT":
                    stored[stored.index(each)] = request.body or {}
                return 200, request.body or each
        return 404, {"message": "not found"}
