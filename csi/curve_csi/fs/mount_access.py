"""Tells the MDS which nodes may mount which file system: those with a pod that has a claim of it.

Nothing is attached, so Kubernetes says this to no driver; it follows from pods and PersistentVolumes, which no node
can make. Every replica of the controller does it. One that lags must not take back what another has just given:
a node is taken off only when two looks in a row have found no reason for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from curve_csi.fs import volume_id
from curve_csi.kube.client import Api
from curve_storage.errors import CurveError, InvalidArgument, NotFound, Unavailable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

T = TypeVar("T")
Claim = tuple[str, str]
"""Namespace and name."""
Publication = tuple[str, str]
"""File system and node."""

LOOK_EVERY: Final = 30.0
_WATCH: Final = 10
"""Seconds. A watch at the API server of a lost node is only silent, and has to end before its pods are moved."""
_PAUSE: Final = 2.0
log = logs.get("curve_csi.publishing")


def claims_of(pod: Mapping[str, Any]) -> tuple[str, list[Claim]] | None:
    """Its node and claims; None when it has none, is on no node or has ended."""
    metadata, node = pod["metadata"], pod["spec"].get("nodeName")
    claims = [
        (metadata["namespace"], claim["claimName"] if claim else f"{metadata['name']}-{volume['name']}")
        for volume in pod["spec"].get("volumes") or ()
        if (claim := volume.get("persistentVolumeClaim")) or "ephemeral" in volume
    ]
    ended = (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed")
    mirror = "kubernetes.io/config.mirror" in (metadata.get("annotations") or {})  # the one kind that nodes make
    return (node, claims) if node and claims and not ended and not mirror else None


def filesystem_of(volume: Mapping[str, Any], driver: str) -> tuple[Claim, str] | None:
    """The claim of a PersistentVolume and its file system; None when it is another driver's, or not bound."""
    source, claim = volume["spec"].get("csi") or {}, volume["spec"].get("claimRef")
    if source.get("driver") != driver or not claim or (volume.get("status") or {}).get("phase") != "Bound":
        return None
    try:
        return (claim["namespace"], claim["name"]), volume_id.parse(source["volumeHandle"]).filesystem
    except (NotFound, InvalidArgument):
        return None


def publications(pods: Iterable[tuple[str, list[Claim]]], volumes: Iterable[tuple[Claim, str]]) -> set[Publication]:
    filesystems = dict(volumes)
    return {(filesystems[claim], node) for node, claims in pods for claim in claims if claim in filesystems}


class _Mirror(Generic[T]):
    """What `digest` makes of each object of a kind, by uid; None while that is not known."""

    def __init__(self, api: Api, path: str, digest: Callable[[Any], T | None], changed: asyncio.Event) -> None:
        self._api = api
        self._path = path
        self._digest = digest
        self._changed = changed
        self.known: dict[str, T] | None = None

    async def follow(self) -> None:
        while True:
            try:
                version = await self._list()
                while True:
                    version = await self._watch(version)
            except CurveError as error:
                self.known = None
                log.warning("new nodes cannot mount file systems for now", reason=str(error))
                await asyncio.sleep(_PAUSE)

    async def _list(self) -> str:
        found, query = dict[str, T](), {"limit": "250"}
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
        async for event in self._api.watch(self._path, {"resourceVersion": version}, _WATCH):
            item = event["object"]
            if event["type"] == "ERROR":
                if item.get("code") == 410:  # too long ago
                    return await self._list()
                raise Unavailable(f"the watch has ended: {item.get('message')}", where=self._path)
            version = item["metadata"]["resourceVersion"]
            if event["type"] == "BOOKMARK":
                continue
            uid, now = item["metadata"]["uid"], None if event["type"] == "DELETED" else self._digest(item)
            if now is None:
                self.known.pop(uid, None)
            elif self.known.get(uid) != now:
                self.known[uid] = now
                self._changed.set()
        return version


class Publisher:
    def __init__(self, api: Api, mds: MdsClient, driver: str) -> None:
        self._mds = mds
        self._changed = asyncio.Event()
        self._pods = _Mirror(api, "/api/v1/pods", claims_of, self._changed)
        self._volumes = _Mirror(api, "/api/v1/persistentvolumes", lambda v: filesystem_of(v, driver), self._changed)
        self._published: set[Publication] = set()
        self._unfounded: set[Publication] = set()

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as group:
            for work in (self._pods.follow(), self._volumes.follow(), self._tell()):
                group.create_task(work)

    async def _tell(self) -> None:
        clock, next_look = asyncio.get_running_loop().time, 0.0
        while True:
            self._changed.clear()
            try:
                if clock() >= next_look:
                    await self._withdraw()
                    next_look = clock() + LOOK_EVERY
                await self._publish()
            except CurveError as error:
                log.warning("file systems cannot be published to nodes for now", reason=str(error))
                await asyncio.sleep(_PAUSE)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(next_look):
                    await self._changed.wait()

    def _wanted(self) -> set[Publication] | None:
        pods, volumes = self._pods.known, self._volumes.known
        return None if pods is None or volumes is None else publications(pods.values(), volumes.values())

    async def _publish(self) -> None:
        wanted = self._wanted() or set()
        self._unfounded -= wanted
        for name, nodes in _by_filesystem(wanted - self._published).items():
            with suppress(NotFound):  # a volume written by hand may name one that comes later
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, add=nodes))
                self._published |= {(name, node) for node in nodes}

    async def _withdraw(self) -> None:
        listed = (await self._mds.filesystems.List(pb.ListRequest())).filesystems
        self._published = {(each.name, node) for each in listed for node in each.nodes}
        wanted = self._wanted()
        unfounded = set() if wanted is None else self._published - wanted
        twice, self._unfounded = unfounded & self._unfounded, unfounded - self._unfounded
        for name, nodes in _by_filesystem(twice).items():
            self._published -= {(name, node) for node in nodes}
            with suppress(NotFound):
                await self._mds.filesystems.Publish(pb.PublishRequest(name=name, remove=nodes))


def _by_filesystem(some: set[Publication]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for name, node in sorted(some):
        found.setdefault(name, []).append(node)
    return found
