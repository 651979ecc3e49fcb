"""The operator's operations on Kubernetes objects, which it names by their kind and reads as plain manifests."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from curve_kube import credentials
from curve_kube.rest import PAGE_SIZE, Manifest, RestClient, path_segment
from curve_operator import names
from curve_operator.api import kinds
from curve_operator.metrics import API_REQUESTS
from curve_storage.errors import Aborted, NotFound, ResourceExhausted, Unavailable
from curve_storage.units import MiB

SLOW_TIMEOUT = 20.0
"""Seconds to wait for the response to a list or a change.

A busy API server queues large lists, and waits 10 s for an admission webhook that is down.
"""
MAX_PAGE_BYTES = 4 * MiB
"""A larger page of a list is requested again with fewer objects. A tenant can make each of them exceed 1 MiB."""

RESOURCES: dict[tuple[str, str], str] = {
    ("v1", "ConfigMap"): "configmaps",
    ("v1", "Event"): "events",
    ("v1", "Node"): "nodes",
    ("v1", "PersistentVolume"): "persistentvolumes",
    ("v1", "PersistentVolumeClaim"): "persistentvolumeclaims",
    ("v1", "Pod"): "pods",
    ("v1", "Secret"): "secrets",
    ("v1", "Service"): "services",
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition"): "customresourcedefinitions",
    ("apps/v1", "Deployment"): "deployments",
    ("apps/v1", "StatefulSet"): "statefulsets",
    ("authentication.k8s.io/v1", "TokenReview"): "tokenreviews",
    ("authorization.k8s.io/v1", "SubjectAccessReview"): "subjectaccessreviews",
    ("batch/v1", "Job"): "jobs",
    ("certificates.k8s.io/v1", "CertificateSigningRequest"): "certificatesigningrequests",
    ("coordination.k8s.io/v1", "Lease"): "leases",
    ("policy/v1", "PodDisruptionBudget"): "poddisruptionbudgets",
    ("storage.k8s.io/v1", "CSIDriver"): "csidrivers",
    ("storage.k8s.io/v1", "StorageClass"): "storageclasses",
    ("storage.k8s.io/v1", "VolumeAttachment"): "volumeattachments",
    (names.SNAPSHOT_API, "VolumeSnapshot"): "volumesnapshots",
    (names.SNAPSHOT_API, "VolumeSnapshotClass"): "volumesnapshotclasses",
    (names.SNAPSHOT_API, "VolumeSnapshotContent"): "volumesnapshotcontents",
    **{(names.API, each.kind): each.plural for each in kinds.ALL},
}


class KubeClient:
    """A client for the kinds in RESOURCES. Create it with `async with connect() as kube`.

    Methods raise the errors of `RestClient`.
    """

    def __init__(self, api: RestClient) -> None:
        self.rest = api

    async def get(self, api: str, kind: str, name: str, namespace: str = "") -> Manifest | None:
        try:
            return await self._call("GET", _path(api, kind, namespace, name))
        except NotFound:
            return None

    async def list(
        self,
        api: str,
        kind: str,
        namespace: str = "",
        selector: str = "",
        *,
        fields: str = "",
        keep: Callable[[Manifest], Manifest] = lambda item: item,
    ) -> list[Manifest]:
        """Return all matching objects, fetching them in pages.

        Args:
            selector: A label selector.
            fields: A field selector.
            keep: Reduces each object to the fields that the caller needs, which saves memory.
        """
        items: list[Manifest] = []
        token = ""
        limit = PAGE_SIZE
        path = _path(api, kind, namespace)
        while True:
            query = {"limit": str(limit)}
            if selector:
                query["labelSelector"] = selector
            if fields:
                query["fieldSelector"] = fields
            if token:
                query["continue"] = token
            try:
                page = await self._call("GET", path, query=query, max_bytes=MAX_PAGE_BYTES if limit > 1 else 0)
            except ResourceExhausted:
                limit = max(1, limit // 4)
                continue
            limit = min(PAGE_SIZE, limit + limit // 4 + 1)
            for item in page.get("items") or []:
                items.append(keep({"apiVersion": api, "kind": kind, **item}))
            token = page.get("metadata", {}).get("continue", "")
            if not token:
                return items

    async def watch(self, api: str, kind: str, selector: str, seconds: int) -> AsyncIterator[Manifest]:
        """Yield all matching objects in all namespaces, and then each one that changes within `seconds`."""
        path = _path(api, kind)
        async for event in self.rest.watch(path, {"labelSelector": selector}, seconds):
            if event["type"] == "ERROR":
                raise Unavailable(f"the Kubernetes API watch failed: {event['object'].get('message')}", where=path)
            if event["type"] in ("ADDED", "MODIFIED"):
                yield event["object"]

    async def list_custom(
        self, kind: str, namespace: str = "", *, keep: Callable[[Manifest], Manifest] = lambda item: item
    ) -> builtins.list[Manifest]:
        """Return the custom resources of one of the operator's kinds, or none if its CRD is not installed."""
        try:
            return await self.list(names.API, kind, namespace, keep=keep)
        except NotFound:
            return []

    async def set_finalizers(self, kind: str, metadata: Mapping[str, Any], finalizers: Sequence[str]) -> None:
        """Replace the finalizers of one of the operator's custom resources.

        Raises:
            Aborted: The resource has changed since `metadata` was read, so a new finalizer could be lost.
        """
        body = {"metadata": {"finalizers": [*finalizers], "resourceVersion": metadata["resourceVersion"]}}
        await self.patch(names.API, kind, metadata["name"], metadata["namespace"], body)

    async def apply(self, manifest: Manifest, manager: str) -> Manifest:
        """Apply the manifest server-side, taking over any of its fields that other managers own."""
        metadata = manifest["metadata"]
        path = _path(manifest["apiVersion"], manifest["kind"], metadata.get("namespace", ""), metadata["name"])
        query = {"fieldManager": manager, "force": "true"}
        return await self._call("PATCH", path, manifest, "application/apply-patch+yaml", query)

    async def create(self, manifest: Manifest) -> Manifest:
        path = _path(manifest["apiVersion"], manifest["kind"], manifest["metadata"].get("namespace", ""))
        return await self._call("POST", path, manifest)

    async def patch(
        self, api: str, kind: str, name: str, namespace: str, body: Any, *, subresource: str = ""
    ) -> Manifest:
        """Apply a JSON merge patch, which replaces lists as a whole."""
        path = _path(api, kind, namespace, name) + (f"/{subresource}" if subresource else "")
        return await self._call("PATCH", path, body, "application/merge-patch+json")

    async def delete(
        self, api: str, kind: str, name: str, namespace: str = "", *, version: str = "", force: bool = False
    ) -> None:
        """Delete an object if it exists and, if `version` is set, still has that resourceVersion."""
        options: Manifest = {"propagationPolicy": "Background"}
        if force:
            options["gracePeriodSeconds"] = 0
        if version:
            options["preconditions"] = {"resourceVersion": version}
        try:
            await self._call("DELETE", _path(api, kind, namespace, name), options)
        except NotFound:
            pass
        except Aborted:
            if not version:
                raise

    async def _call(
        self,
        method: str,
        path: str,
        body: Any = None,
        content_type: str = "application/json",
        query: dict[str, str] | None = None,
        max_bytes: int = 0,
    ) -> Manifest:
        API_REQUESTS.inc()
        reads_one_object = method == "GET" and query is None
        timeout = None if reads_one_object else SLOW_TIMEOUT
        headers = {"Content-Type": content_type}
        return await self.rest.call(method, path, body, query, headers, read_timeout=timeout, max_bytes=max_bytes)


@asynccontextmanager
async def connect() -> AsyncIterator[KubeClient]:
    """Connect with the pod's service account, or else with the user's kubeconfig.

    Raises:
        ConfigError: There are no usable credentials.
    """
    api = RestClient(credentials.in_cluster_or_kubeconfig(), user_agent=names.FIELD_MANAGER)
    try:
        yield KubeClient(api)
    finally:
        await api.close()


def _path(api: str, kind: str, namespace: str = "", name: str = "") -> str:
    """Return the URL path of an object or a collection. For a cluster-scoped kind, `namespace` must be empty."""
    plural = RESOURCES[api, kind]
    base = "/api/v1" if api == "v1" else f"/apis/{api}"
    if namespace:
        base += f"/namespaces/{path_segment(namespace)}"
    return f"{base}/{plural}/{path_segment(name)}" if name else f"{base}/{plural}"
