"""Report to the MDS which nodes may mount which file system: those that run a pod with a PVC on it.

Shared volumes are not attached, so Kubernetes does not give the driver this information. It is derived from pods and
PersistentVolumes, which a node cannot forge.

Every controller replica does this independently. A replica with stale data must not revoke access that another has just
granted, so access is revoked only after two consecutive checks have found no reason for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from curve_csi.fs import volume_id
from curve_kube.rest import RestClient
from curve_storage.errors import CurveError, InvalidArgument, NotFound, Unavailable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

T = TypeVar("T")
Claim = tuple[str, str]
"""The namespace and name of a PVC."""
Publication = tuple[str, str]
"""A file system, and a node that may mount it."""

REVOKE_CHECK_INTERVAL: Final = 30.0
"""Seconds between checks for access that is no longer needed."""
_WATCH_SECONDS: Final = 10
"""The duration of one Kubernetes watch request, in seconds.

It is short because a watch on the API server of a failed node just stops delivering events, and it must time out before
that node's pods are moved.
"""
_RETRY_INTERVAL: Final = 2.0
log = logs.get("curve_csi.mount_access")


def claims_of(pod: Mapping[str, Any]) -> tuple[str, list[Claim]] | None:
    """Return a pod's node and PVCs, or None if it has no PVC, is not scheduled, or has terminated."""
    metadata = pod["metadata"]
    node = pod["spec"].get("nodeName")
    claims = [
        (metadata["namespace"], claim["claimName"] if claim else f"{metadata['name']}-{volume['name']}")
        for volume in pod["spec"].get("volumes") or ()
        if (claim := volume.get("persistentVolumeClaim")) or "ephemeral" in volume
    ]
    ended = (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed")
    # Mirror pods are ignored, because they are the only pods that a node can create.
    mirror = "kubernetes.io/config.mirror" in (metadata.get("annotations") or {})
    return (node, claims) if node and claims and not ended and not mirror else None


def filesystem_of(volume: Mapping[str, Any], driver: str) -> tuple[Claim, str] | None:
    """Return a PersistentVolume's PVC and file system, or None if it is unbound or belongs to another driver."""
    source = volume["spec"].get("csi") or {}
    claim = volume["spec"].get("claimRef")
    if source.get("driver") != driver or not claim or (volume.get("status") or {}).get("phase") != "Bound":
        return None
    try:
        return (claim["namespace"], claim["name"]), volume_id.parse(source["volumeHandle"]).filesystem
    except (NotFound, InvalidArgument):
        return None


def publications(pods: Iterable[tuple[str, list[Claim]]], volumes: Iterable[tuple[Claim, str]]) -> set[Publication]:
    """Return the (file system, node) pairs for which a pod on the node has a PVC in the file system."""
    filesystems = dict(volumes)
    return {(filesystems[claim], node) for node, claims in pods for claim in claims if claim in filesystems}


class _WatchCache(Generic[T]):
    """A cache of all Kubernetes objects of one kind, kept current by list and watch.

    Attributes:
        known: The result of `digest` for each relevant object, by UID, or None while the cache is not in sync.
    """

    def __init__(self, api: RestClient, path: str, digest: Callable[[Any], T | None], changed: asyncio.Event) -> None:
        self._api = api
        self._path = path
        self._summarize = digest
        self._changed = changed
        self.known: dict[str, T] | None = None

    def _digest(self, item: Any) -> T | None:
        """Summarize an object. One that cannot be understood is ignored, so that it does not affect the others."""
        try:
            return self._summarize(item)
        except Exception:
            log.exception("ignoring a malformed object", path=self._path, name=item["metadata"].get("name"))
            return None

    async def follow(self) -> None:
        while True:
            try:
                version = await self._list()
                while True:
                    version = await self._watch(version)
            except CurveError as error:
                self.known = None
                log.warning(
                    "failed to watch pods or PersistentVolumes; new nodes cannot mount file systems until this "
                    "recovers",
                    reason=str(error),
                )
                await asyncio.sleep(_RETRY_INTERVAL)

    async def _list(self) -> str:
        found = dict[str, T]()
        query = {"limit": "250"}
        while True:
            page = await self._api.read(self._path, **query)
            found |= {item["metadata"]["uid"]: it for item in page["items"] or () if (it := self._digest(item))}
            query["continue"] = page["metadata"].get("continue", "")
            if not query["continue"]:
                self.known = found
                self._changed.set()
                return str(page["metadata"]["resourceVersion"])

    async def _watch(self, version: str) -> str:
        assert self.known is not None
        async for event in self._api.watch(self._path, {"resourceVersion": version}, _WATCH_SECONDS):
            item = event["object"]
            if event["type"] == "ERROR":
                # The resource version has expired, so list again.
                if item.get("code") == 410:
                    return await self._list()
                raise Unavailable(
                    f"the Kubernetes API server ended the watch with an error: {item.get('message')}", where=self._path
                )
            version = item["metadata"]["resourceVersion"]
            if event["type"] == "BOOKMARK":
                continue
            uid = item["metadata"]["uid"]
            now = None if event["type"] == "DELETED" else self._digest(item)
            if now is None:
                self.known.pop(uid, None)
            elif self.known.get(uid) != now:
                self.known[uid] = now
                self._changed.set()
        return version


class MountAccessPublisher:
    """Keeps the MDS's list of the nodes that may mount each file system in line with the running pods."""

    def __init__(self, api: RestClient, mds: MdsClient, driver: str) -> None:
        self._mds = mds
        self._changed = asyncio.Event()
        self._pods = _WatchCache(api, "/api/v1/pods", claims_of, self._changed)
        self._volumes = _WatchCache(api, "/api/v1/persistentvolumes", lambda v: filesystem_of(v, driver), self._changed)
        self._published: set[Publication] = set()
        self._unneeded: set[Publication] = set()

    async def run(self) -> None:
        """Watch Kubernetes and update the MDS until the task is cancelled."""
        async with asyncio.TaskGroup() as group:
            for work in (self._pods.follow(), self._volumes.follow(), self._reconcile_loop()):
                group.create_task(work)

    async def _reconcile_loop(self) -> None:
        clock = asyncio.get_running_loop().time
        next_check = 0.0
        while True:
            self._changed.clear()
            try:
                if clock() >= next_check:
                    await self._withdraw()
                    next_check = clock() + REVOKE_CHECK_INTERVAL
                await self._publish()
            except CurveError as error:
                log.warning("failed to update which nodes may mount file systems; retrying", reason=str(error))
                await asyncio.sleep(_RETRY_INTERVAL)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(next_check):
                    await self._changed.wait()

    def _desired(self) -> set[Publication] | None:
        """Return the (file system, node) pairs that running pods need, or None while a watch cache is not in sync."""
        pods = self._pods.known
        volumes = self._volumes.known
        return None if pods is None or volumes is None else publications(pods.values(), volumes.values())

    async def _publish(self) -> None:
        desired = self._desired() or set()
        self._unneeded -= desired
        refusal: CurveError | None = None
        for name, nodes in _by_filesystem(desired - self._published).items():
            try:
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, add=nodes))
            except NotFound:
                # A manually created PersistentVolume may name a file system that does not exist yet.
                continue
            except CurveError as error:
                # One file system must not keep the nodes from mounting the others.
                refusal = error
                continue
            self._published |= {(name, node) for node in nodes}
        if refusal is not None:
            raise refusal

    async def _withdraw(self) -> None:
        """Revoke a node's permission to mount a file system if no pod needed it in this check and the previous one."""
        listed = (await self._mds.filesystems.List(pb.ListRequest())).filesystems
        self._published = {(each.name, node) for each in listed for node in each.nodes}
        desired = self._desired()
        unneeded = set() if desired is None else self._published - desired
        twice = unneeded & self._unneeded
        self._unneeded = unneeded - self._unneeded
        for name, nodes in _by_filesystem(twice).items():
            self._published -= {(name, node) for node in nodes}
            with suppress(NotFound):
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, remove=nodes))


def _by_filesystem(some: set[Publication]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name, node in sorted(some):
        found.setdefault(name, []).append(node)
    return found
