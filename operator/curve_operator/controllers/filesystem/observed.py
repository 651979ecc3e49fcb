"""What is there of one file system: its cluster, its store's objects, the MDS's record. Plain data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from curve_operator import names
from curve_operator.model.observed import Manifest, OfResource
from curve_operator.model.placement import Node
from curve_operator.model.settings import Settings
from curve_storage.fs.protocol.model import Usage
from curve_storage.fs.protocol.requests import Backlog

DELETED = "deleted"
"""In the place of a file system's id on its store's claim or volume, before the operator has the MDS forget it."""
UNKNOWN = "unknown"
"""In its place on a volume that a restore has found, until the file system is adopted."""


def made_for(claim: Manifest | None) -> str:
    """The id of the cluster whose data a store's claim has; '' when it does not tell, as one made by hand."""
    annotations = (claim["metadata"].get("annotations") if claim else None) or {}
    return str(annotations.get(names.ANNOTATION_CLUSTER_ID, ""))


def data_of(claim: Manifest) -> str:
    """The id of the file system whose data a store's claim has, or DELETED; '' when it does not tell."""
    return str((claim["metadata"].get("annotations") or {}).get(names.ANNOTATION_FILESYSTEM_ID, ""))


@dataclass(frozen=True)
class Record:
    """A file system as the MDS has it. state: creating, ready or deleting; mounts: node:path of each."""

    name: str
    id: int
    store: str
    state: str = "ready"
    mounts: tuple[str, ...] = ()


@dataclass(frozen=True)
class Volume:
    """As the MDS has it. size: bytes. holder: to whom it is attached.

    By its labels, '' without them: store_of, the name of a file system; data, its id once it is made, or DELETED."""

    id: int
    path: str
    size: int
    store_of: str = ""
    data: str = ""
    holder: str = ""
    recycled: bool = False

    @property
    def content(self) -> str:
        """`data`; one that has lost its labels is not blank for that."""
        return self.data or ("" if self.store_of else UNKNOWN)


@dataclass(frozen=True)
class Answers:
    """Of MDS, metaservers and store; each `…error` says why there are none.

    record: of this name, whatever its store. sharing: those in its store that are no CurveFilesystem themselves.
    options: of its store, as the MDS has them. volume: at the path of its store's, whosever it is.
    stray: the one that was there, and is no longer. found and found_filesystems: ids that a restore has found."""

    error: str = ""
    cluster_id: str = ""
    record: Record | None = None
    sharing: tuple[Record, ...] = ()
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    usage: Usage | None = None
    usage_error: str = ""
    store_error: str = ""
    volume: Volume | None = None
    stray: Volume | None = None
    found: tuple[int, ...] = ()
    found_filesystems: tuple[int, ...] = ()
    backlog: Backlog | None = None


@dataclass(frozen=True)
class Seen(OfResource):
    """cluster_resource None: there is none of that name; cluster None: or it cannot be read.

    objects: of the store by (kind, name), its claim too. options: that the store shall have; None: `options_error`.
    persistent_volumes: that lie in this file system (deletion only).
    nodes, and the cluster's daemons (their metadata): only with an `only_node`."""

    cluster_resource: Manifest | None
    cluster: Settings | None
    answers: Answers
    objects: Mapping[tuple[str, str], Manifest] = field(default_factory=dict)
    pods: Sequence[Manifest] = ()
    options: Mapping[str, str] | None = field(default_factory=dict, repr=False)
    options_error: str = ""
    persistent_volumes: tuple[str, ...] = ()
    nodes: Sequence[Node] = ()
    daemons: Sequence[Manifest] = ()
    dedicated: tuple[str, ...] = ()
    """The file systems of the dedicated claims in this store. Read only while a restore has found file systems."""

    @property
    def cluster_status(self) -> dict[str, Any]:
        return dict((self.cluster_resource or {}).get("status") or {})

    @property
    def elsewhere(self) -> bool:
        """It was made in another cluster than the one that has this name now."""
        return not self.answers.error and self.status.get("clusterId", "") not in ("", self.answers.cluster_id)

    @property
    def cluster_id(self) -> str:
        """Of the cluster that it was or will be made in; '' when nobody knows."""
        return str(self.status.get("clusterId") or self.answers.cluster_id)

    @property
    def claim(self) -> Manifest | None:
        """Of its store, unless that is being deleted or is another cluster's."""
        claim = self.get("PersistentVolumeClaim", names.store_claim(self.resource["metadata"]["name"]))
        if claim is None or claim["metadata"].get("deletionTimestamp") or made_for(claim) not in ("", self.cluster_id):
            return None
        return claim

    @property
    def volume(self) -> Volume | None:
        """Of its store, unless that is somebody else's. A restore may lose labels, never the id."""
        volume, metadata = self.answers.volume, self.resource["metadata"]
        if volume is None or self.elsewhere:
            return None
        known = self.status.get("volumeId")
        named = (metadata.get("annotations") or {}).get(names.ANNOTATION_STORE_VOLUME) == str(volume.id)
        return volume if named or (volume.id == known if known else volume.store_of == metadata["name"]) else None

    @property
    def on_volume(self) -> bool:
        """Without S3. One that names no class still stays on a claim that it finds, as when it is made again."""
        name, spec = self.resource["metadata"]["name"], self.resource.get("spec") or {}
        if spec.get("s3") or (spec.get("objectServer") or {}).get("storageClassName"):
            return False
        if self.volume or self.status.get("volumeId") or self.get("Deployment", names.store_name(name)):
            return True
        claim = self.get("PersistentVolumeClaim", names.store_claim(name))
        return not claim and not self.get("StatefulSet", names.store_name(name))

    @property
    def place(self) -> str:
        """Of the data of its own store, for people."""
        name = self.resource["metadata"]["name"]
        return (
            f"volume {names.store_volume(name)}"
            if self.on_volume
            else f"PersistentVolumeClaim {names.store_claim(name)}"
        )

    @property
    def live_pods(self) -> list[Manifest]:
        """Those of a Deployment that their node has ended, as at its shutdown, stay listed."""
        return [pod for pod in self.pods if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")]

    @property
    def only_node(self) -> str:
        """The one that all pods are on that have a node; '' when there is none."""
        nodes = {str(node) for pod in self.live_pods if (node := (pod.get("spec") or {}).get("nodeName"))}
        return nodes.pop() if len(nodes) == 1 else ""

    @property
    def forgotten(self) -> bool:
        """Its store has data that the MDS knows nothing of, and not by the operator's doing: etcd may be an old one."""
        record = self.answers.record
        if self.answers.error or self.elsewhere or (record and record.state != "creating"):
            return False
        if self.on_volume:
            stray = self.answers.stray
            volume = self.volume or (stray if stray and not stray.recycled else None)
            mark = volume.content if volume else None
        else:
            mark = data_of(self.claim) if self.claim else None
        return mark is not None and (mark or self.status.get("id") or DELETED) != DELETED

    def has_data(self, store: str) -> bool:
        """It was made: an empty store must not take the place of its own."""
        record = self.own(store)
        return bool(self.status.get("id")) or (record is not None and record.state == "ready")

    def get(self, kind: str, name: str) -> Manifest | None:
        return self.objects.get((kind, name))

    def own(self, store: str) -> Record | None:
        """The record, unless it is somebody else's: one with another store, or of another cluster."""
        record = self.answers.record
        return record if record is not None and record.store == store and not self.elsewhere else None
