"""The operator's Kubernetes API client: a few generic operations on plain manifests, with timeouts.

The official asynchronous client, `kubernetes.aio`, provides the configuration, credentials and transport. Its generated
API classes and models are not used: they would multiply the operator's memory usage, and planning works on dicts.
"""

from __future__ import annotations

import asyncio
import builtins
import json
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
from kubernetes.aio.client import ApiClient, Configuration
from kubernetes.aio.config import ConfigException, incluster_config, load_kube_config

from curve_operator import names
from curve_operator.api import kinds
from curve_operator.metrics import API_REQUESTS
from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    ConfigError,
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)

Manifest = dict[str, Any]

TIMEOUT = 20.0
"""The total timeout of a request, in seconds."""
PAGE_SIZE = 250
"""The number of objects in one page of a list."""
MAX_CONNECTIONS = 32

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
    ("batch/v1", "CronJob"): "cronjobs",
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
CLUSTER_SCOPED = {
    "certificatesigningrequests",
    "csidrivers",
    "customresourcedefinitions",
    "nodes",
    "persistentvolumes",
    "storageclasses",
    "volumeattachments",
}


class KubeClient:
    """A client for the kinds in RESOURCES. Create it with `async with connect() as kube`.

    Methods raise the CurveError that corresponds to the HTTP status, DeadlineExceeded on a timeout, and Unavailable if
    the API server cannot be reached.
    """

    def __init__(self, client: ApiClient) -> None:
        self._client = client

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
        while True:
            query = {"limit": str(PAGE_SIZE)}
            if selector:
                query["labelSelector"] = selector
            if fields:
                query["fieldSelector"] = fields
            if token:
                query["continue"] = token
            page = await self._call("GET", _path(api, kind, namespace), query=query)
            for item in page.get("items") or []:
                items.append(keep({"apiVersion": api, "kind": kind, **item}))
            token = page.get("metadata", {}).get("continue", "")
            if not token:
                return items

    async def watch(self, api: str, kind: str, selector: str, seconds: int) -> AsyncIterator[Manifest]:
        """Yield all matching objects in all namespaces, and then each one that changes within `seconds`."""
        path = _path(api, kind)
        query = {"watch": "true", "labelSelector": selector, "timeoutSeconds": str(seconds)}
        try:
            async with self._request("GET", path, query=query, timeout=seconds + TIMEOUT) as response:
                rest = b""
                async for part in response.content.iter_any():
                    *lines, rest = (rest + part).split(b"\n")
                    for event in map(json.loads, lines):
                        if event["type"] == "ERROR":
                            raise Unavailable(
                                f"the Kubernetes API watch failed: {event['object'].get('message')}", where=path
                            )
                        if event["type"] != "DELETED":
                            yield event["object"]
        except (aiohttp.ClientError, ConfigException, OSError, ValueError) as error:
            raise Unavailable(f"the Kubernetes API watch failed: {error!r}", where=path) from error

    async def list_custom(self, kind: str, namespace: str = "") -> builtins.list[Manifest]:
        """Return the custom resources of one of the operator's kinds, or none if its CRD is not installed."""
        try:
            return await self.list(names.API, kind, namespace)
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

    async def replace(self, manifest: Manifest) -> Manifest:
        """Replace an object. Raise Aborted if it has changed since it was read."""
        metadata = manifest["metadata"]
        path = _path(manifest["apiVersion"], manifest["kind"], metadata.get("namespace", ""), metadata["name"])
        return await self._call("PUT", path, manifest)

    async def patch(
        self, api: str, kind: str, name: str, namespace: str, body: Any, *, subresource: str = ""
    ) -> Manifest:
        """Apply a JSON merge patch, which replaces lists as a whole."""
        path = _path(api, kind, namespace, name) + (f"/{subresource}" if subresource else "")
        return await self._call("PATCH", path, body, "application/merge-patch+json")

    async def delete(self, api: str, kind: str, name: str, namespace: str = "", *, version: str = "") -> None:
        """Delete an object if it exists and, if `version` is set, still has that resourceVersion."""
        options: Manifest = {"propagationPolicy": "Background"}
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
    ) -> Manifest:
        API_REQUESTS.inc()
        try:
            async with self._request(method, path, body, content_type, query, timeout=TIMEOUT) as response:
                text = await response.text()
        except TimeoutError as error:
            raise DeadlineExceeded("the request to the API server timed out", where=path) from error
        except (aiohttp.ClientError, ConfigException, OSError) as error:
            server = self._client.configuration.host
            raise Unavailable(f"the API server cannot be reached: {error}", where=server) from error
        result = json.loads(text) if text else {}
        return result if isinstance(result, dict) else {}

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        body: Any = None,
        content_type: str = "application/json",
        query: Mapping[str, str] | None = None,
        *,
        timeout: float,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and provide its unread response. Raise a CurveError if its status is an error."""
        request = await self._client.param_serialize(
            method,
            path,
            query_params=[*(query or {}).items()],
            header_params={"Accept": "application/json", "Content-Type": content_type},
            body=body,
            auth_settings=["BearerToken"],
        )
        reply = await self._client.call_api(*request, _request_timeout=aiohttp.ClientTimeout(total=timeout))
        async with reply.response as response:
            if response.status >= 400:
                raise _error(response.status, await response.text(), path)
            yield response


@asynccontextmanager
async def connect() -> AsyncIterator[KubeClient]:
    """Connect with the pod's service account if there is one, and with the user's kubeconfig otherwise.

    The library rereads the service account's token every minute, because the kubelet rotates it.

    Raises:
        ConfigError: There are no usable credentials.
    """
    configuration = Configuration(connection_pool_maxsize=MAX_CONNECTIONS)
    try:
        if os.path.exists(incluster_config.SERVICE_TOKEN_FILENAME):
            incluster_config.load_incluster_config(configuration)  # type: ignore[no-untyped-call]
        else:
            path = os.environ.get("KUBECONFIG")
            await load_kube_config(path, client_configuration=configuration, persist_config=False)  # type: ignore[no-untyped-call]
    except (ConfigException, OSError) as error:
        raise ConfigError(
            f"no Kubernetes credentials: {error}",
            where="service account, $KUBECONFIG",
            todo="Run in a pod or set KUBECONFIG",
        ) from error
    # The CAs of minikube and of old kubeadm clusters lack the key identifiers that strict verification requires.
    configuration.disable_strict_ssl_verification = True
    # A proxy in the environment is meant for S3, not for the API server.
    configuration.client_session_kwargs = {"trust_env": False}
    async with ApiClient(configuration) as client:
        client.user_agent = names.FIELD_MANAGER
        yield KubeClient(client)


def _path(api: str, kind: str, namespace: str = "", name: str = "") -> str:
    plural = RESOURCES[api, kind]
    base = "/api/v1" if api == "v1" else f"/apis/{api}"
    if namespace and plural not in CLUSTER_SCOPED:
        base += f"/namespaces/{namespace}"
    return f"{base}/{plural}/{name}" if name else f"{base}/{plural}"


_BY_STATUS: dict[int, type[CurveError]] = {
    400: InvalidArgument,
    401: Unauthenticated,
    403: PermissionDenied,
    404: NotFound,
    409: Aborted,
    410: Aborted,
    422: InvalidArgument,
}


def _error(status: int, text: str, path: str) -> CurveError:
    reason = message = ""
    try:
        document = json.loads(text)
        message, reason = document.get("message", ""), document.get("reason", "")
    except (ValueError, AttributeError):
        message = text[:200]
    if reason == "AlreadyExists":
        return AlreadyExists(message, where=path)
    todo = ""
    if status == 403:
        # A terminating namespace rejects new objects regardless of permissions.
        terminating = "being terminated" in message
        todo = (
            "Wait until the namespace has been deleted"
            if terminating
            else "Grant the operator's service account this permission"
        )
    return _BY_STATUS.get(status, Unavailable)(message or f"HTTP {status}", where=path, todo=todo)


async def wait_for_wake(seconds: float, wake: asyncio.Event) -> bool:
    """Wait up to `seconds` for the event `wake`, clear it, and return whether it was set."""
    try:
        await asyncio.wait_for(wake.wait(), seconds)
    except TimeoutError:
        return False
    wake.clear()
    return True
