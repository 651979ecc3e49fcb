"""Look up nodes and their labels, either in Kubernetes or in a fixed list."""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Protocol

from curve_csi.spec import topology
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_kube.objects.core import Node
from curve_storage.errors import PermissionDenied, Unauthenticated, Unavailable

_MAX_ATTEMPTS: Final = 4
"""The number of attempts for one lookup. Several connections in a row may lead to the API server of a failed node."""


class NodeDirectory(Protocol):
    """A source of node names and labels."""

    async def exists(self, node: str) -> bool: ...

    async def labels(self, node: str) -> Mapping[str, str]:
        """Return a node's labels, which are empty for an unknown node. Raises Unavailable if they cannot be read."""
        ...

    async def close(self) -> None: ...


class FixedNodes:
    """A fixed list of nodes. `zones` maps each node to its zone, or to '' if it has none."""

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
    """Reads Node objects from Kubernetes, which requires the permission to get nodes."""

    def __init__(self, kube: KubeClient) -> None:
        self._kube = kube

    async def _read(self, node: str) -> Node | None:
        try:
            for _ in range(_MAX_ATTEMPTS - 1):
                with suppress(Unavailable):
                    return await self._kube.get(Node, node)
            return await self._kube.get(Node, node)
        # The driver lacks the permission, not its caller, so the caller should retry.
        except (PermissionDenied, Unauthenticated) as error:
            raise Unavailable(
                error.what, where=node, todo="Check that the driver's ClusterRole allows get on nodes"
            ) from error

    async def exists(self, node: str) -> bool:
        return await self._read(node) is not None

    async def labels(self, node: str) -> Mapping[str, str]:
        found = await self._read(node)
        return found.metadata.labels if found else {}

    async def close(self) -> None:
        await self._kube.close()


def create_node_directory(fixed: dict[str, str]) -> NodeDirectory:
    """Return a source of node names and labels: the Kubernetes API, or the `fixed` list.

    The API is used only if the driver runs in a pod and no fixed list is given.
    """
    if fixed or "KUBERNETES_SERVICE_HOST" not in os.environ:
        return FixedNodes(fixed)
    return KubernetesNodes(KubeClient(DirectConnection(credentials.in_cluster())))
