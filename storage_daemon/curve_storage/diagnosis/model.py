"""The state of a cluster at one moment. Sizes are in bytes, and times are in seconds since 1970.

`msgspec.json` encodes and decodes all of these records.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from msgspec import Struct

from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.samples import Scrape, Series
from curve_storage.model.health_codes import NOT_EVALUATED
from curve_storage.model.holder import Holder, describe_holder, get_node_name

BLOCK: Final = "block"
FILE: Final = "file"
NO_BACKUP_STORE: Final = "the snapshotclone service has no store for backups"
"""Why the backups are unknown in a cluster that does not use them."""


class Reason(Struct, kw_only=True):
    """A health reason or a notice of the MDS, with the disk, pool, volumes or file systems that it is about, if any."""

    code: str
    message: str
    critical: bool = False
    disk: int = 0
    pool: int = 0
    volumes: tuple[int, ...] = ()
    filesystems: tuple[str, ...] = ()


class Status(Struct, kw_only=True):
    """The summary of the leading MDS."""

    cluster_id: str = ""
    health: str = "healthy"
    reasons: list[Reason] = []
    notices: list[Reason] = []
    leader: str = ""
    members: list[str] = []
    copysets: int = 0
    copysets_healthy: int = 0
    copysets_available: int = 0
    versions: list[str] = []
    feature_level: int = 0
    feature_level_note: str = ""
    is_feature_level_blocked: bool = False


class Pool(Struct, kw_only=True):
    """A pool of the `kind` "block" or "meta". Its sizes are usable space, after replication.

    `used` is None if it is unknown. `offline` is missing from `capacity` because disks are offline.
    """

    id: int
    name: str
    kind: str = BLOCK
    replicas: int = 3
    capacity: int = 0
    allocated: int = 0
    used: int | None = 0
    offline: int = 0


class Disk(Struct, kw_only=True):
    """A chunkserver (`kind` "block") or a metaserver ("meta") that has not been retired.

    Attributes:
        state: "online", "formatting", "full", "unstable", "offline" or "error".
        path: Its directory as its daemon sees it.
        device: Its device, directory or PVC as the CurveCluster names it, or "".
        used: None if it is unknown, as for a disk that has not reported to the present MDS leader.
    """

    id: int
    node: str
    zone: str = ""
    kind: str = BLOCK
    pool: str = ""
    address: str = ""
    path: str = ""
    state: str = "online"
    draining: bool = False
    device: str = ""
    capacity: int = 0
    used: int | None = 0
    copysets: int = 0
    leaders: int = 0
    version: str = ""

    def __str__(self) -> str:
        return f"disk {self.id} on node {self.node}" + (f" ({self.device})" if self.device else "")

    @property
    def name(self) -> str:
        """The text "ID on node NODE (DEVICE)", which names the disk in the summary of a finding."""
        return str(self).removeprefix("disk ")

    @property
    def place(self) -> str:
        """The disk's location as node/NODE/DAEMON/ID, by which findings about the same fault are matched."""
        return f"node/{self.node}/{'chunkserver' if self.kind == BLOCK else 'metaserver'}/{self.id}"


class ReplicaSet(Struct, kw_only=True, gc=False):
    """The copysets of a pool that have the same `disks` and the same state.

    Attributes:
        healthy: The disks whose replicas are online, intact and up to date.
        zones: The number of zones that the disks must span.
    """

    pool: int
    disks: tuple[int, ...]
    healthy: tuple[int, ...]
    available: bool = True
    copysets: int = 1
    zones: int = 3


class Volume(Struct, kw_only=True):
    """A block volume, a file system or one of its quota directories, or a claim that has no volume yet.

    Attributes:
        path: The absolute path of a block volume, FILESYSTEM/DIRECTORY, or FILESYSTEM/ for a whole file system. It is
            empty for an unbound claim.
        id: The ID of a block volume, or 0 if the MDS has not listed one.
        used: The bytes that its files take. None means unknown, as for a block volume that is not mounted.
        allocated: The bytes that the cluster stores for its current contents, or None.
        held: The bytes that the cluster stores only for its snapshots, or None.
        nodes: The nodes on which it is attached or mounted.
        holder: The node or component that may write to a block volume, if any.
        healthy_replicas: The fewest healthy replicas of any of its data, or None if it has none or that is unknown.
        placement: A little-endian bitmap of the `ClusterState.replica_sets` on which it depends.
        store: If an object server keeps its objects in this volume, the name of that store.
        restored_percent: The progress of its instant restore, or None if it has none or that has finished.
        restore_problem: Why that restore is waiting.
        lost_ranges: The bytes in which it has zeros because they could not be read from its source.
        backup_series: The `Backup.series` of its backups, or "" if the MDS has not listed it.
    """

    path: str
    kind: str = BLOCK
    id: int = 0
    namespace: str = ""
    claim: str = ""
    persistent_volume: str = ""
    pool: str = ""
    size: int = 0
    used: int | None = None
    allocated: int | None = None
    held: int | None = None
    nodes: list[str] = []
    holder: Holder | None = None
    pods: list[str] = []
    shared: bool = False
    encrypted: bool = False
    iops_limit: int = 0
    bandwidth_limit: int = 0
    replicas: int = 0
    healthy_replicas: int | None = None
    placement: bytes = b""
    store: str = ""
    restored_percent: int | None = None
    restore_problem: str = ""
    lost_ranges: str = ""
    backup_series: str = ""
    created: float = 0.0
    deleted: float = 0.0

    @property
    def name(self) -> str:
        """NAMESPACE/CLAIM, or the path if it has no claim. Rates, findings and explanations use this name."""
        return f"{self.namespace}/{self.claim}" if self.claim else self.path

    @property
    def filesystem(self) -> str:
        """The name of its file system, or "" for a block volume."""
        return self.path.partition("/")[0]

    @property
    def other_holder(self) -> str:
        """A description of its holder if that is not a node, such as "replication shop". Otherwise it is empty."""
        return "" if self.holder is None or get_node_name(self.holder) else describe_holder(self.holder)

    def belongs_to(self, namespaces: Collection[str]) -> bool:
        """Return whether it has a claim in one of these namespaces."""
        return bool(self.claim) and self.namespace in namespaces


class Mount(Struct, kw_only=True):
    """A mount of a file system. After a restore of the metadata, `node` is empty until it contacts the MDS.

    `silent` is the number of seconds since it last did that, or since the leading MDS began to serve.
    """

    node: str
    path: str
    read_only: bool = False
    id: str = ""
    silent: float = 0.0


class Filesystem(Struct, kw_only=True):
    """A file system. `stores` are the locations of its object stores, and `placement` is as in `Volume`."""

    id: int
    name: str
    status: str = "ready"
    stores: list[str] = []
    partitions: int = 1
    encrypted: bool = False
    mounts: list[Mount] = []
    created: float = 0.0
    placement: bytes = b""


class Snapshot(Struct, kw_only=True):
    """A snapshot of the block volume at `path`."""

    path: str
    name: str
    size: int = 0
    created: float = 0.0


class Backup(Struct, kw_only=True):
    """A backup of the volume that was at `path`. One that is unreadable has neither a name nor a path.

    Attributes:
        series: Identifies the volume. A path does not, because another volume or cluster may have had it.
        state: "running", "done" or "failed".
        created: The instant whose data it holds.
        verified: When it was last verified, or 0. `damaged` is the result.
        lost_ranges: The bytes that could not be read from the volume. The backup then counts as damaged too.
    """

    id: str
    path: str
    name: str
    state: str = "done"
    percent: int = 0
    stored_bytes: int = 0
    created: float = 0.0
    error: str = ""
    series: str = ""
    verified: float = 0.0
    damaged: bool = False
    lost_ranges: str = ""

    @property
    def is_usable(self) -> bool:
        return self.state == "done" and not self.damaged


class StandbyCopy(Struct, kw_only=True):
    """The replication of a block volume to a standby site.

    Attributes:
        taken: The instant whose data the standby has, or 0 before the first copy is complete.
        age: The seconds since then at the time of the listing, and `interval` those between two copies.
        error: Why the replication is failing or waiting.
    """

    volume_id: int
    taken: float = 0.0
    age: float = 0.0
    interval: float = 60.0
    is_failing: bool = False
    error: str = ""


class Move(Struct, kw_only=True):
    """A change of a copyset's replicas or leader that is in progress."""

    copyset: str
    scheduler: str
    step: str
    started: float = 0.0


class ClusterState(Struct, kw_only=True):
    """Everything that was found out about a cluster.

    Attributes:
        status: None if no MDS answered.
        largest_volume: The size of the largest volume that can be created, by pool.
        lost_nodes: The nodes all of whose disks were declared lost.
        backups: The newest backups of each volume, as `ListLatestReply` in backups.proto defines them.
        standby_copies: These are also unknown if the backups are.
        backups_time: When the backups and the copies were listed, which happens less often than the rest.
        kubernetes: None outside Kubernetes.
        is_mds_asked: False if the observer could not even send its request to the MDS.
        dns_error: Why the name of the MDS could not be looked up, if no DNS server has answered.
        unknown: The names of the other fields that could not be read, each with the reason.
    """

    time: float
    status: Status | None = None
    pools: list[Pool] = []
    largest_volume: dict[str, int] = {}
    disks: list[Disk] = []
    lost_nodes: list[str] = []
    replica_sets: list[ReplicaSet] = []
    volumes: list[Volume] = []
    trash: list[Volume] = []
    filesystems: list[Filesystem] = []
    snapshots: list[Snapshot] = []
    backups: list[Backup] = []
    standby_copies: list[StandbyCopy] = []
    backups_time: float = 0.0
    moves: list[Move] = []
    scrapes: list[Scrape] = []
    kubernetes: Kubernetes | None = None
    is_mds_asked: bool = True
    dns_error: str = ""
    unknown: dict[str, str] = {}

    @property
    def replica_doubt(self) -> str:
        """The reason why the MDS cannot judge the health of replicas yet, or "" if it can.

        A newly elected MDS assumes that disks are online even if they have not reported to it.
        """
        reasons = self.status.reasons if self.status else []
        return next((each.message for each in reasons if each.code in NOT_EVALUATED), "")

    def select(self, metric: str) -> Iterator[tuple[Scrape, Series, float]]:
        """Yield every value of a metric, with its origin and its labels."""
        for scrape in self.scrapes:
            for series in scrape.series:
                if metric in series.values:
                    yield scrape, series, series.values[metric]

    def values(self, metric: str, **labels: str) -> list[float]:
        """Return the values of a metric that have the given labels."""
        return [value for _, series, value in self.select(metric) if labels.items() <= series.labels.items()]

    def is_claim(self, volume: Volume) -> bool:
        """Return whether a volume counts as a PVC. Outside Kubernetes, every volume does."""
        return self.kubernetes is None or bool(volume.claim)

    def names_without_claim(self) -> set[str]:
        """Return the names of the volumes that are no PVCs, such as object stores and whole file systems."""
        return {volume.name for volume in self.volumes if not self.is_claim(volume)}

    def names_by_id(self) -> dict[str, str]:
        """Return the name of each block volume by the value of the metrics' label `volume`."""
        return {str(volume.id): volume.name for volume in self.volumes if volume.id}

    def disks_of(self, volume: Volume) -> list[Disk]:
        """Return the disks that hold a volume's data or metadata."""
        bits = int.from_bytes(volume.placement, "little")
        ids = {disk for index, each in enumerate(self.replica_sets) if bits >> index & 1 for disk in each.disks}
        return [disk for disk in self.disks if disk.id in ids]

    def volumes_on(self, matches: Callable[[ReplicaSet], bool]) -> list[str]:
        """Return the names of the volumes that are stored in a group of copysets for which `matches` is true."""
        bits = sum(1 << index for index, each in enumerate(self.replica_sets) if matches(each))
        return [volume.name for volume in self.volumes if int.from_bytes(volume.placement, "little") & bits]

    def volumes_on_disk(self, disk: int) -> list[str]:
        """Return the names of the volumes that have a replica on the disk with this ID."""
        return self.volumes_on(lambda each: disk in each.disks)
