"""Which nodes exist, and their labels: asked of Kubernetes in a cluster, a fixed list elsewhere."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Protocol
from urllib.parse import quote

from curve_csi.kube import credentials
from curve_csi.kube.client import Api, Manifest
from curve_csi.spec import topology
from curve_storage.errors import PermissionDenied, Unavailable

_TRIES: Final = 4
"""The connection that is kept, and the next ones, may lead to the API server of a lost node."""


class NodeDirectory(Protocol):
    async def exists(self, node: str) -> bool: ...

    async def labels(self, node: str) -> Mapping[str, str]:
        """Empty for an unknown node. Raises Unavailable when they cannot be read."""
        ...

    async def close(self) -> None: ...


class FixedNodes:
    """zones: node → its zone, '' for none."""

    def __init__(self, zones: dict[str, str]) -> None:
        self._zones = zones

    async def exists(self, node: str) -> bool:
        return node in self._zones

    async def labels(self, node: str) -> Mapping[str, str]:
        zone = self._zones.get(node, "")
        return {topology.ZONE: zone} if zone else {}

    async def close(self) -> None:
        pass


class KubernetesNodes:
    """Reads Node objects (needs get on nodes)."""

    def __init__(self, api: Api) -> None:
        self._api = api

    async def _read(self, node: str) -> Manifest | None:
        path = f"/api/v1/nodes/{quote(node, safe='')}"
        try:
            for _ in range(_TRIES - 1):
                with suppress(Unavailable):
                    return await self._api.get(path)
            return await self._api.get(path)
        except PermissionDenied as error:  # of the driver, not of its caller, who is to try again
            raise Unavailable(
                error.what, where=node, todo="Check the ClusterRole of the driver: get on nodes"
            ) from error

    async def exists(self, node: str) -> bool:
        return await self._read(node) is not None

    async def labels(self, node: str) -> Mapping[str, str]:
        found = await self._read(node)
        return dict(found["metadata"].get("labels") or {}) if found else {}

    async def close(self) -> None:
        await self._api.close()


def directory(fixed: dict[str, str]) -> NodeDirectory:
    """KubernetesNodes inside a pod unless a fixed list is given."""
    if fixed or "KUBERNETES_SERVICE_HOST" not in os.environ:
        return FixedNodes(fixed)
    return KubernetesNodes(Api(credentials.in_pod()))
