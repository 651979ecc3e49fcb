"""The client through which the operator, the CSI drivers and the kubectl plugin read and change Kubernetes objects."""

import asyncio
import builtins
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import quote

import msgspec

from curve_kube import paging, responses
from curve_kube.connection import Body, Connection, Request
from curve_kube.objects import decoding
from curve_kube.objects.core import Node
from curve_kube.objects.meta import KubeObject, Manifest, Resource
from curve_kube.responses import MAX_OBJECT_BYTES, Expired, Status
from curve_kube.selectors import EVERYTHING, Selector
from curve_storage.aio.repeat import note_progress
from curve_storage.errors import Aborted, NotFound
from curve_storage.telemetry import logs

if TYPE_CHECKING:
    import aiohttp


_MAX_NAME_LENGTH: Final = 253
_MAX_LIST_RESTARTS: Final = 2
MAX_THROTTLED_SECONDS: Final = 10.0
"""How long a request waits in total for an API server that asks for it to be repeated later."""
_JSON: Final = "application/json"
_ONLY_METADATA: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
_OBJECT_METADATA: Final = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"

log = logs.get("curve_kube.client")


@dataclass(frozen=True)
class WatchEvent[K: KubeObject]:
    """A change of an object. `type` is ADDED, MODIFIED, DELETED, or BOOKMARK for an object with only a version."""

    type: str
    object: K


class _RawEvent(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _RunningPods(msgspec.Struct):
    items: list[msgspec.Raw] | None


class KubeClient:
    """A client of the Kubernetes API. It names objects by their struct in `curve_kube.objects`, such as `Pod`.

    `namespace` is ignored for a kind without namespaces. It is empty for a list or watch of all namespaces.

    Methods raise the CurveError that corresponds to the HTTP status, such as Aborted for a conflict. They raise
    Unavailable for a timeout and for any other failure, in which case a change may still have been made. Retries are
    therefore left to the caller. Only aiohttp repeats a GET, PUT or DELETE once if the server closes the connection.
    The exception is HTTP 429, which an overloaded or starting API server sends instead of carrying out a request. Such
    a request is repeated for up to MAX_THROTTLED_SECONDS.

    Args:
        slow_timeout: Seconds to wait for the response to a list or a change, instead of the connection's default.
        on_request: Is called for each request, to count them.
    """

    def __init__(
        self, connection: Connection, *, slow_timeout: float | None = None, on_request: Callable[[], None] | None = None
    ) -> None:
        self._connection = connection
        self._slow_timeout = slow_timeout
        self._on_request = on_request

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._connection.close()

    async def get[K: KubeObject](self, kind: type[K], name: str, namespace: str = "") -> K | None:
        """Return an object, or None if it does not exist or cannot have this name. Raises MalformedObject."""
        try:
            return await self.require(kind, name, namespace)
        except NotFound:
            return None

    async def require[K: KubeObject](self, kind: type[K], name: str, namespace: str = "") -> K:
        """Return an object that must exist. Raises NotFound or MalformedObject."""
        body = await self._read(Request("GET", _object_path(kind, name, namespace), headers=_headers()))
        return decoding.require_complete(decoding.from_json(kind, body))

    async def get_manifest(self, kind: type[KubeObject], name: str, namespace: str = "") -> Manifest | None:
        """Return an object with all its fields, or None if it does not exist."""
        try:
            body = await self._read(Request("GET", _object_path(kind, name, namespace), headers=_headers()))
        except NotFound:
            return None
        return decoding.parse(body, dict[str, Any])

    async def get_owner(self, api_version: str, kind: str, name: str, namespace: str) -> KubeObject | None:
        """Return the metadata of the object that an owner reference names, or None if it or its kind does not exist.

        The kind can be any. The version is ignored, because the API server may no longer serve it.
        """
        try:
            resource = await self._discover(api_version.rpartition("/")[0], kind)
            path = f"{_resource_path(resource, namespace)}/{path_segment(name)}"
            body = await self._read(Request("GET", path, headers=_headers(_OBJECT_METADATA)))
        except NotFound:
            return None
        return decoding.require_complete(decoding.from_json(KubeObject, body))

    async def list_running_pods(self, node: str) -> builtins.list[KubeObject]:
        """Ask a node's kubelet for the metadata of the pods that run there, even if their objects have been deleted."""
        path = f"{subresource_path(Node, node, '', 'proxy')}/runningpods/"
        body = await self._read(Request("GET", path, headers=_headers()))
        items = decoding.parse(body, _RunningPods).items or []
        return [decoding.require_complete(decoding.from_json(KubeObject, bytes(each))) for each in items]

    async def _discover(self, group: str, kind: str) -> Resource:
        """Ask the API server under which names it offers a kind. Raises NotFound."""
        versions = ["v1"]
        if group:
            body = await self._read(Request("GET", f"/apis/{path_segment(group)}", headers=_headers()))
            versions = [each["groupVersion"] for each in decoding.parse(body, dict[str, Any])["versions"]]
        for version in versions:
            body = await self._read(Request("GET", _version_path(version), headers=_headers()))
            for each in decoding.parse(body, dict[str, Any])["resources"]:
                # A subresource, such as pods/status, has the kind of its parent.
                if each["kind"] == kind and "/" not in each["name"]:
                    return Resource(version, kind, each["name"], each["namespaced"])
        raise NotFound(f"the API server has no kind {kind!r} in the group {group!r}")

    async def list[K: KubeObject](
        self,
        kind: type[K],
        namespace: str = "",
        *,
        labels: Selector = EVERYTHING,
        fields: Selector = EVERYTHING,
        strict: bool = False,
        missing_ok: bool = False,
        only_metadata: bool = False,
    ) -> AsyncIterator[K]:
        """Yield the objects of a kind, while holding only one page of them in memory.

        An object that cannot be decoded completely neither ends the list nor is left out. It has its `decode_error`
        set, and callers that would act on an empty field must check that or use `strict`.

        Args:
            labels: A label selector.
            fields: A field selector.
            strict: Raise MalformedObject for such an object.
            missing_ok: Yield nothing, instead of raising NotFound, if the CRD of the kind is not installed.
            only_metadata: Let the API server leave out everything else.
        """
        accept = _ONLY_METADATA if only_metadata else _JSON
        async for body in self._list_bodies(kind, namespace, _selectors(labels, fields), accept, missing_ok=missing_ok):
            item = decode_and_warn(kind, body)
            yield decoding.require_complete(item) if strict else item

    async def list_all[K: KubeObject](
        self,
        kind: type[K],
        namespace: str = "",
        *,
        labels: Selector = EVERYTHING,
        fields: Selector = EVERYTHING,
        strict: bool = False,
        missing_ok: bool = False,
        only_metadata: bool = False,
    ) -> builtins.list[K]:
        """Return all objects that `list` yields. Prefer `list` for the objects of tenants, which may be large."""
        items = self.list(
            kind,
            namespace,
            labels=labels,
            fields=fields,
            strict=strict,
            missing_ok=missing_ok,
            only_metadata=only_metadata,
        )
        return [item async for item in items]

    async def list_manifests(
        self,
        kind: type[KubeObject],
        namespace: str = "",
        *,
        labels: Selector = EVERYTHING,
        fields: Selector = EVERYTHING,
        missing_ok: bool = False,
    ) -> AsyncIterator[Manifest]:
        """Yield the objects of a kind with all their fields. The arguments are those of `list`."""
        # The API server leaves these two fields out of the items of most lists.
        names = {"apiVersion": kind.resource.api_version, "kind": kind.resource.kind}
        async for body in self._list_bodies(kind, namespace, _selectors(labels, fields), _JSON, missing_ok=missing_ok):
            yield names | decoding.parse(body, dict[str, Any])

    def list_pages(
        self, kind: type[KubeObject], namespace: str = "", *, labels: Selector = EVERYTHING
    ) -> AsyncIterator[paging.Page]:
        """Yield the pages of one version of a list, from which a watch can continue. Raises Expired."""
        return self._pages(kind, namespace, _selectors(labels, EVERYTHING), _JSON)

    async def watch[K: KubeObject](
        self, kind: type[K], namespace: str = "", *, seconds: int, labels: Selector = EVERYTHING, version: str = ""
    ) -> AsyncIterator[WatchEvent[K]]:
        """Yield the changes since `version` for the given number of seconds. An object may have a `decode_error`.

        Without a version, the watch begins with an ADDED event for each object.

        Raises:
            Expired: The version is too old.
        """
        path = _collection_path(kind, namespace)
        query = {**_selectors(labels, EVERYTHING), "watch": "true", "timeoutSeconds": str(seconds)}
        # Without a version, a request for bookmarks would need a feature that older versions of etcd lack.
        if version:
            query |= {"resourceVersion": version, "allowWatchBookmarks": "true"}
        async with self._send(Request("GET", path, query, _headers(), watch_seconds=seconds)) as response:
            await responses.check_status(response, path)
            async for line in responses.read_lines(response):
                event = decoding.parse(line, _RawEvent)
                if event.type == "ERROR":
                    raise decoding.parse(bytes(event.object), Status).to_error(path)
                yield WatchEvent(event.type, decode_and_warn(kind, bytes(event.object)))

    async def create(
        self, kind: type[KubeObject], manifest: Manifest, *, dry_run: bool = False, manager: str = ""
    ) -> Manifest:
        """Create an object in the namespace that its manifest names, and return it as it was stored.

        With `dry_run`, the API server only checks that it would accept the object. `manager` is the name under which
        it records who has set the fields.
        """
        path = _collection_path(kind, manifest.get("metadata", {}).get("namespace", ""))
        query = ({"dryRun": "All"} if dry_run else {}) | ({"fieldManager": manager} if manager else {})
        return await self._change("POST", path, manifest, query=query)

    async def apply(self, kind: type[KubeObject], manifest: Manifest, manager: str) -> Manifest:
        """Apply the manifest server-side, taking over any of its fields that other managers own."""
        query = {"fieldManager": manager, "force": "true"}
        return await self._change("PATCH", _path_of(kind, manifest), manifest, "application/apply-patch+yaml", query)

    async def replace(self, kind: type[KubeObject], manifest: Manifest, *, subresource: str = "") -> Manifest:
        """Replace an object, or only its `subresource`. Raises Aborted if the manifest's resourceVersion is outdated.

        Fields that the manifest lacks are removed, so derive it from `get_manifest`.
        """
        path = _path_of(kind, manifest)
        return await self._change("PUT", f"{path}/{subresource}" if subresource else path, manifest)

    async def patch(
        self,
        kind: type[KubeObject],
        name: str,
        namespace: str,
        changes: Manifest,
        *,
        version: str = "",
        subresource: str = "",
        strategic: bool = False,
        manager: str = "",
    ) -> Manifest:
        """Apply a JSON merge patch, which replaces lists as a whole, and return the result.

        Args:
            version: Raise Aborted unless the object still has this resourceVersion.
            strategic: Merge lists by their keys, such as conditions by their type. Custom resources do not allow this.
            manager: The name under which the API server records who has set the fields.
        """
        path = _object_path(kind, name, namespace)
        if version:
            changes = {**changes, "metadata": {**changes.get("metadata", {}), "resourceVersion": version}}
        content_type = "application/strategic-merge-patch+json" if strategic else "application/merge-patch+json"
        query = {"fieldManager": manager} if manager else {}
        path = f"{path}/{subresource}" if subresource else path
        return await self._change("PATCH", path, changes, content_type, query)

    async def set_status_field(self, kind: type[KubeObject], name: str, namespace: str, key: str, value: Any) -> None:
        """Replace one field of an object's status as a whole. A merge patch would keep the old entries of its maps."""
        operations = [{"op": "add", "path": f"/status/{key}", "value": value}]
        path = subresource_path(kind, name, namespace, "status")
        await self._change("PATCH", path, operations, "application/json-patch+json")

    async def delete(
        self,
        kind: type[KubeObject],
        name: str,
        namespace: str = "",
        *,
        uid: str = "",
        version: str = "",
        force: bool = False,
        dry_run: bool = False,
    ) -> None:
        """Delete an object if it exists and still has the `uid` and the resource `version` that are given.

        With `force`, the deletion of a pod does not wait for its kubelet. With `dry_run`, the API server only checks
        that it would accept the deletion.
        """
        options: Manifest = {"propagationPolicy": "Background"}
        if dry_run:
            options["dryRun"] = ["All"]
        if force:
            options["gracePeriodSeconds"] = 0
        if preconditions := {key: value for key, value in (("uid", uid), ("resourceVersion", version)) if value}:
            options["preconditions"] = preconditions
        ignored = (NotFound, Aborted) if preconditions else (NotFound,)
        with suppress(*ignored):
            await self._change("DELETE", _object_path(kind, name, namespace), options)

    async def _list_bodies(
        self, kind: type[KubeObject], namespace: str, selectors: Mapping[str, str], accept: str, *, missing_ok: bool
    ) -> AsyncIterator[bytes]:
        """Yield the JSON of each object once, even if the list expires and has to be read again from its start."""
        yielded: set[tuple[str, str]] = set()
        for restarts in range(_MAX_LIST_RESTARTS + 1):
            before_restart = frozenset(yielded)
            try:
                async for page in self._pages(kind, namespace, selectors, accept):
                    for body in map(bytes, page.items or ()):
                        identity = decoding.from_json(KubeObject, body)
                        key = (identity.namespace, identity.name)
                        if key not in before_restart:
                            yielded.add(key)
                            yield body
                return
            except Expired:
                if restarts == _MAX_LIST_RESTARTS:
                    raise
            except NotFound:
                # After the first object, this would pass off a part of the list as all of it.
                if yielded or not missing_ok:
                    raise
                return

    def _pages(
        self, kind: type[KubeObject], namespace: str, selectors: Mapping[str, str], accept: str
    ) -> AsyncIterator[paging.Page]:
        async def fetch(position: Mapping[str, str], max_bytes: int) -> bytes:
            path = _collection_path(kind, namespace)
            request = Request("GET", path, {**selectors, **position}, _headers(accept), None, self._slow_timeout)
            return await self._read(request, max_bytes)

        return paging.read_pages(fetch)

    async def _change(
        self, method: str, path: str, body: Body, content_type: str = _JSON, query: Mapping[str, str] | None = None
    ) -> Manifest:
        headers = {**_headers(), "Content-Type": content_type}
        request = Request(method, path, query or {}, headers, body, self._slow_timeout)
        return decoding.parse(await self._read(request), dict[str, Any])

    async def _read(self, request: Request, max_bytes: int = MAX_OBJECT_BYTES) -> bytes:
        async with self._send(request) as response:
            await responses.check_status(response, request.path)
            return await responses.read_body(response, max_bytes)

    @asynccontextmanager
    async def _send(self, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        waited = 0.0
        while True:
            if self._on_request is not None:
                self._on_request()
            # A background loop that waits for one timeout after another must not get its process restarted.
            note_progress()
            async with self._connection.send(request) as response:
                delay = responses.find_retry_delay(response)
                if delay is None or waited + delay > MAX_THROTTLED_SECONDS:
                    yield response
                    return
            await asyncio.sleep(delay)
            waited += delay


def decode_and_warn[K: KubeObject](kind: type[K], body: bytes) -> K:
    """Decode an object of a list or a watch, and log a warning if it has a `decode_error`."""
    item = decoding.from_json(kind, body)
    if item.decode_error:
        log.warning(
            "cannot decode a part of a Kubernetes object",
            kind=kind.resource.kind,
            namespace=item.namespace,
            name=item.name,
            reason=item.decode_error,
        )
    return item


def path_segment(name: str) -> str:
    """Return an object's name as one segment of an API path. Raises NotFound if it cannot be the name of an object.

    Kubernetes accepts almost any text as the name of some kinds, and in references such as a pod's `claimName`.
    """
    if name in ("", ".", "..") or "/" in name or "%" in name or len(name) > _MAX_NAME_LENGTH:
        raise NotFound(f"{name[:_MAX_NAME_LENGTH]!r} is not the name of a Kubernetes object")
    return quote(name, safe="")


def _version_path(api_version: str) -> str:
    group, _, version = api_version.rpartition("/")
    return f"/apis/{path_segment(group)}/{path_segment(version)}" if group else f"/api/{path_segment(version)}"


def _resource_path(resource: Resource, namespace: str) -> str:
    root = _version_path(resource.api_version)
    if namespace and resource.is_namespaced:
        root = f"{root}/namespaces/{path_segment(namespace)}"
    return f"{root}/{path_segment(resource.plural)}"


def _collection_path(kind: type[KubeObject], namespace: str) -> str:
    return _resource_path(kind.resource, namespace)


def subresource_path(kind: type[KubeObject], name: str, namespace: str, subresource: str) -> str:
    """Return the API path of a subresource, such as a pod's log. Raises NotFound for an impossible name."""
    return f"{_object_path(kind, name, namespace)}/{path_segment(subresource)}"


def _object_path(kind: type[KubeObject], name: str, namespace: str) -> str:
    return f"{_collection_path(kind, namespace)}/{path_segment(name)}"


def _path_of(kind: type[KubeObject], manifest: Manifest) -> str:
    metadata = manifest["metadata"]
    return _object_path(kind, metadata["name"], metadata.get("namespace", ""))


def _selectors(labels: Selector, fields: Selector) -> dict[str, str]:
    return {key: value for key, value in (("labelSelector", labels), ("fieldSelector", fields)) if value}


def _headers(accept: str = _JSON) -> dict[str, str]:
    # A compressed response could exceed the limit on its size many times over in one read.
    return {"Accept": accept, "Accept-Encoding": "identity"}
