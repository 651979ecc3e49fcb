"""The observed state of one file system: its cluster, its object store's Kubernetes objects and its MDS record.

"A restore" is a restore of the cluster's metadata from a backup. It can bring back a state in which the MDS does not
know a file system or the labels of its volume, although their data exists.

A file system without S3 keeps its objects on a block volume at a path that is derived from its name. Two labels on that
volume record the name and the ID of the file system (see `StoreVolume`). The path alone proves nothing, because an
administrator can put another volume there.

A file system can have *additional* stores on further volumes. Each has a *number*, which appears in the names of its
volume and Kubernetes objects, and is distinct from its *ID* in the file system's table of stores. The *cold* store is
the bucket in `spec.tiering`, which receives files that have long been unchanged. All other stores are *regular*.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.api.stored_status import read_status
from curve_operator.model.observed import ObservedResource, parse_time
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings
from curve_storage.fs.admin.space import SpaceReport
from curve_storage.fs.protocol.model import QuotaUsage
from curve_storage.fs.protocol.requests.gc import DeletionBacklog
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.model.holder import Holder
from curve_storage.model.pool_names import DEFAULT_POOL

DELETED = "deleted"
"""The value that replaces the file system ID on an object store's volume before the file system is deleted.

It distinguishes a deliberate deletion from a file system that the MDS has lost.
"""
UNKNOWN = "unknown"
"""The value that stands in for the file system ID on an object store volume whose labels a restore has lost."""


@dataclass(frozen=True)
class FilesystemRecord:
    """A file system as recorded in the MDS.

    Attributes:
        store: The URL of its first object store. `stores` is its table of stores.
        state: "creating", "ready" or "deleting".
        mounts: The node:path of each mount.
    """

    name: str
    id: int
    store: str
    state: str = "ready"
    mounts: tuple[str, ...] = ()
    stores: StoreTable = field(default_factory=StoreTable)
    partitions: int = 1
    encrypted: bool = False

    @property
    def locations(self) -> dict[int, str]:
        """The location of each store that may hold its objects, by ID."""
        return {each: self.stores.locations(self.store)[each] for each in self.stores.in_use}


@dataclass(frozen=True)
class StoreVolume:
    """A block volume that may hold a file system's object store, as the MDS describes it.

    Attributes:
        size: The size in bytes.
        store_of: The name of the file system whose object store it is. Empty if the label is missing.
        data: A label: that file system's ID once it has been created, or DELETED. Empty if the label is missing.
        holder: What it is attached to, which is normally the active object server.
        trashed: Whether it is in the trash.
    """

    id: int
    path: str
    size: int
    store_of: str = ""
    data: str = ""
    holder: Holder | None = None
    trashed: bool = False
    pool: str = DEFAULT_POOL

    @property
    def content(self) -> str:
        """The ID of the file system whose data the volume holds, DELETED, or "" if it holds none yet.

        It is UNKNOWN if the volume has lost its labels, because it may still hold data.
        """
        return self.data or ("" if self.store_of else UNKNOWN)


@dataclass(frozen=True)
class ReportedState:
    """What the MDS, the metaservers and the object store report about a file system.

    Attributes:
        error: Why the MDS could not be queried. `usage_error` and `store_error` are the same for the metaservers and
            the regular object stores, and `cold_store_error` for the cold one.
        record: The file system with this name, even if it uses another object store.
        sharing: Other file systems that were created in a store of this resource. Empty for S3.
        options: The object store options that the MDS holds.
        volume: The block volume at the path where the object store is expected, even if it is not this file system's.
        stray: The volume that used to be at that path, if it has been renamed or deleted.
        found_volumes: The IDs of the volumes that a metadata restore has found but that were not in the backup.
        found_filesystems: The same for file systems.
        backlog: Objects whose deletion the store has been refusing.
        space: What occupies the object store.
        added_volumes: The volumes at the paths of the additional stores, by number.
        added_options: The options that the MDS holds for the additional stores, by location.
        guests: For each store of this resource, by number, the names of the other file systems that use it too.
            Those that were created in the first store (number 0) are listed in `sharing` instead.
        snapshots: The names of the file system's snapshots.
    """

    error: str = ""
    cluster_id: str = ""
    record: FilesystemRecord | None = None
    sharing: tuple[FilesystemRecord, ...] = ()
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    usage: QuotaUsage | None = None
    usage_error: str = ""
    store_error: str = ""
    cold_store_error: str = ""
    volume: StoreVolume | None = None
    stray: StoreVolume | None = None
    found_volumes: tuple[int, ...] = ()
    found_filesystems: tuple[int, ...] = ()
    backlog: DeletionBacklog | None = None
    space: SpaceReport | None = None
    added_volumes: Mapping[int, StoreVolume] = field(default_factory=dict)
    added_options: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)
    guests: Mapping[int, Sequence[str]] = field(default_factory=dict)
    snapshots: tuple[str, ...] = ()


@dataclass(frozen=True)
class StoreObjects:
    """The Kubernetes objects and the pods of one object store."""

    objects: OwnedObjects = field(default_factory=OwnedObjects)
    pods: Sequence[Pod] = ()


@dataclass(frozen=True)
class ObservedFilesystem(ObservedResource):
    """Everything that one reconcile observed about a file system.

    Attributes:
        cluster_resource: The cluster that the spec names, or None if it does not exist.
        cluster: That cluster's settings, or None if it does not exist or cannot be parsed.
        objects: The object store's Kubernetes objects, except its pods.
        options: The desired object store options, or None if `options_error` is set.
        persistent_volumes: The PersistentVolumes in this file system. Read only during a deletion.
        nodes: All nodes. Read only if `only_node` is set.
        daemons: The metadata of the cluster's StatefulSets. Read only if `only_node` is set.
        added_objects: The Kubernetes objects and the pods of the additional stores, by number.
        cold_options: The desired options of the bucket in `spec.tiering`, unless `cold_options_error` is set.
    """

    cluster_resource: CurveCluster | None
    cluster: ClusterSettings | None
    reported: ReportedState
    objects: OwnedObjects = field(default_factory=OwnedObjects)
    pods: Sequence[Pod] = ()
    options: Mapping[str, str] | None = field(default_factory=dict, repr=False)
    options_error: str = ""
    persistent_volumes: tuple[str, ...] = ()
    nodes: Sequence[Node] = ()
    daemons: Sequence[StatefulSet] = ()
    added_objects: Mapping[int, StoreObjects] = field(default_factory=dict)
    cold_options: Mapping[str, str] = field(default_factory=dict, repr=False)
    cold_options_error: str = ""

    @cached_property
    def status(self) -> FilesystemStatus:
        """The status that the previous reconcile has stored."""
        return read_status(FilesystemStatus, self.resource.status)

    @cached_property
    def cluster_status(self) -> ClusterStatus:
        """The status of the cluster, which is empty if the cluster does not exist."""
        return read_status(ClusterStatus, self.cluster_resource.status if self.cluster_resource else {})

    @property
    def is_from_other_cluster(self) -> bool:
        """Whether the file system was created in a different cluster than the one that now has this name."""
        return not self.reported.error and self.status.cluster_id not in ("", self.reported.cluster_id)

    @property
    def cluster_id(self) -> str:
        """The ID of the cluster in which the file system was or will be created, or "" if unknown."""
        return self.status.cluster_id or self.reported.cluster_id

    @property
    def volume(self) -> StoreVolume | None:
        """The block volume of the object store, or None if the volume at the expected path is not this file system's.

        The ID in the status takes precedence over the labels, because a restore can lose labels but never changes IDs.
        """
        volume = self.reported.volume
        if volume is None or self.is_from_other_cluster:
            return None
        # With this annotation, an administrator declares that the volume is the right one.
        if self.resource.metadata.annotations.get(names.ANNOTATION_STORE_VOLUME) == str(volume.id):
            return volume
        if self.status.volume_id:
            return volume if volume.id == self.status.volume_id else None
        return volume if volume.store_of == self.resource.name else None

    @property
    def store_description(self) -> str:
        """The volume of the object store, as text for messages."""
        return f"volume {names.store_volume(self.resource.name)}"

    @property
    def live_pods(self) -> list[Pod]:
        """The pods that have not terminated. A Deployment's pods remain listed after a node shutdown."""
        return [pod for pod in self.pods if not pod.has_ended]

    @property
    def only_node(self) -> str:
        """The node on which all scheduled object server pods run, or "" if there is not exactly one.

        The operator moves apart two object servers that share a node, and needs `nodes` and `daemons` only for that.
        """
        nodes = {pod.spec.node_name for pod in self.live_pods if pod.spec.node_name}
        return nodes.pop() if len(nodes) == 1 else ""

    @property
    def has_orphaned_data(self) -> bool:
        """Whether the object store holds a file system that the MDS does not know and that the operator did not delete.

        This happens when etcd is restored from an older backup.
        """
        record = self.reported.record
        # Either nothing can be said, or the MDS knows the file system. A record whose creation is unfinished does not
        # account for data in the store.
        if self.reported.error or self.is_from_other_cluster or (record and record.state != "creating"):
            return False
        # A volume that was merely renamed still counts, but one that has been deleted does not.
        stray = self.reported.stray
        volume = self.volume or (stray if stray and not stray.trashed else None)
        if volume is None or volume.content == DELETED:
            return False
        # The volume's label or this resource's status shows that a file system was once created in it.
        return bool(volume.content or self.status.id)

    def running_pods(self, now: datetime) -> list[str]:
        """Return the names of the pods whose grace period has not expired. A failed node never removes its pods."""
        return [
            pod.name for pod in self.pods if not pod.is_deleting or parse_time(pod.metadata.deletion_timestamp) >= now
        ]

    def has_data(self, store: str) -> bool:
        """Return whether the file system has been created, so that its store must not be replaced by an empty one."""
        record = self.own_record(store)
        return bool(self.status.id) or (record is not None and record.state == "ready")

    def get[K: KubeObject](self, kind: type[K], name: str) -> K | None:
        return self.objects.get(kind, name)

    def own_record(self, store: str) -> FilesystemRecord | None:
        """Return the MDS's description of this resource's file system, or None if it has none.

        `store` is the URL of the object store that the spec asks for. A file system of the same name with another
        object store, or in another cluster, does not count.
        """
        record = self.reported.record
        return record if record is not None and record.store == store and not self.is_from_other_cluster else None
