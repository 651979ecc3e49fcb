"""The `spec` of a `CurveCluster`, with its CEL validation rules.

Each model is one section of the spec. `api.crd` generates the CustomResourceDefinition from them, and the API server
evaluates the rules. In a rule, `self` is the new value and `oldSelf` the stored one.

`immutable` builds a CEL expression that forbids a change of the given fields. `opaque` is the schema of a field that is
copied into pods unchecked.
"""

from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field

from curve_operator.api.backup import BACKUP_NEEDS_KEYRING, Backup, Encryption
from curve_operator.api.base import (
    ABSOLUTE_PATH,
    IMAGE,
    NODE_NAME,
    POOL_NAME,
    PORT,
    QUANTITY,
    SECRET_REFERENCE,
    ApiModel,
    DaemonConfig,
    immutable,
    immutable_keys,
    opaque,
    rule,
    rules,
)
from curve_storage.model.disk_processes import MAX_PROCESSES
from curve_storage.model.pool_names import DEFAULT_POOL

DEFAULT_REPLICAS = 3
IMMUTABLE = "self == oldSelf"
ZONE = Annotated[str, Field(max_length=63, pattern=r"^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$")]

# These patterns match the `config` keys through which running daemons find each other or their data.
ETCD_KEYS = (
    "^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls"
    "|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$"
)
"""The immutable etcd flags."""
MDS_KEYS = "^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$"
CHUNKSERVER_KEYS = "^(name|data|listen|advertise|mds|server|zone|pool)$"

# The default pool exists, so the cluster may have data.
POOL_CREATED = "has(self.status) && has(self.status.poolCreated) && self.status.poolCreated"
ENDPOINTS = "spec.etcd.endpoints"
# These two expressions are parts of POOL_RULES. There, `old` is a pool of the stored spec and `now` the pool of the
# same name in the new spec.
_IS_CREATED = (
    f"old.name == '{DEFAULT_POOL}' || has(self.status.pools) && self.status.pools.exists(p, p.name == old.name)"
)
_IS_UNCHANGED = (
    f"(has(old.replicas) ? old.replicas : {DEFAULT_REPLICAS}) == (has(now.replicas) ? now.replicas : "
    f"{DEFAULT_REPLICAS}) && " + immutable("zones", "copysets").replace("oldSelf.", "old.").replace("self.", "now.")
)
# CEL has no "if A then B", so these rules write it as `!A || B`. This one reads: if the default pool exists and both
# specs have storage, then each old pool is unchanged, absent from the new spec, or not created yet.
POOL_RULES = [
    rule(
        f"!({POOL_CREATED}) || !has(self.spec.storage) || !has(oldSelf.spec.storage)"
        " || oldSelf.spec.storage.pools.all(old,"
        f" self.spec.storage.pools.all(now, now.name != old.name || ({_IS_UNCHANGED})) || !({_IS_CREATED}))",
        "replicas, zones and copysets in storage.pools cannot change after the pool is created. Revert the change",
    ),
]
"""CEL rules that make the settings of a block pool immutable once it has been created.

They apply to the whole resource instead of its spec, because they read the status.
"""
ETCD_ENDPOINTS_RULE = rule(
    f"!({POOL_CREATED}) || !has(self.{ENDPOINTS}) || !has(oldSelf.{ENDPOINTS}) || size(oldSelf.{ENDPOINTS}) == 0"
    f" || oldSelf.{ENDPOINTS}.exists(one, one in self.{ENDPOINTS})",
    "etcd.endpoints must keep one of the current addresses, or it could point to another etcd without the metadata. "
    "Add the new addresses first, then remove the old ones",
)
_HAD_META_POOL = (
    "has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated"
    " && has(oldSelf.spec.metaserver)"
)
META_POOL_RULES = [
    rule(
        f"!({_HAD_META_POOL}) || has(self.spec.metaserver)",
        "metaserver cannot be removed after its pool is created, because it may hold file systems. Keep at least "
        "`metaserver: {}` in spec",
    ),
    rule(
        f"!({_HAD_META_POOL}) || !has(self.spec.metaserver)"
        f" || ({immutable('replicas', 'zones', 'copysets', within='spec.metaserver.pool.')})",
        "metaserver.pool cannot change after the pool is created. Revert the change",
    ),
]
_ACCOUNT_NAME = Annotated[str, Field(max_length=253, pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")]


class Placement(ApiModel):
    """Scheduling constraints for pods."""

    node_selector: dict[str, str] | None = None
    tolerations: list[dict[str, Any]] | None = Field(
        default=None,
        max_length=32,
        json_schema_extra={"items": opaque()},
    )
    node_affinity: dict[str, Any] | None = Field(default=None, json_schema_extra=opaque())
    priority_class_name: str | None = Field(default=None, max_length=253)


class Daemon(ApiModel):
    """Options that every kind of daemon has."""

    resources: dict[str, Any] | None = Field(
        default=None, description="Resource requests and limits of the container", json_schema_extra=opaque()
    )
    placement: Placement | None = None
    config: DaemonConfig | None = Field(
        default=None,
        max_length=100,
        description="Overrides for the daemon's configuration file. Dots in a key separate sections, and values "
        "are YAML",
    )


class EtcdStorage(ApiModel):
    """The PersistentVolumeClaim template of the etcd members."""

    storage_class_name: str | None = Field(default=None, max_length=253)
    size: QUANTITY = "4Gi"


class Etcd(Daemon):
    """The etcd cluster in which the MDS stores its metadata."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.endpoints) || size(self.endpoints) == 0 || !has(self.volumeClaim)",
                "etcd.endpoints selects an external etcd: remove etcd.volumeClaim, or remove the endpoints",
            ),
            rule(
                "(has(self.endpoints) && size(self.endpoints) > 0) =="
                " (has(oldSelf.endpoints) && size(oldSelf.endpoints) > 0)",
                "a cluster cannot move between its own etcd and an external one: the metadata would be left behind. "
                "Revert the change to etcd.endpoints",
            ),
            rule(
                immutable("peerPort"),
                "etcd.peerPort cannot change because members store their peers' addresses with their data. Revert "
                "the change",
            ),
            rule(
                immutable("clientPort"),
                "etcd.clientPort cannot change because every MDS would lose its connection to etcd. Revert the change",
            ),
            rule(
                immutable("volumeClaim"),
                "etcd.volumeClaim cannot change: the members' data would be left behind. Revert the change; a "
                "cluster without volumes can be deleted and recreated",
            ),
            rule(
                immutable_keys("config", ETCD_KEYS),
                "etcd.config: flags that set the members' names, addresses or data directory cannot change. Revert "
                "the change",
            ),
        )
    )
    count: Literal[1, 3, 5] = Field(
        default=3,
        description="Number of members. They are added and removed one at a time. A single member has no "
        "redundancy and "
        "is only for tests",
    )
    replace_after: int = Field(
        default=600,
        ge=10,
        le=31536000,
        description="Seconds that a member may be unavailable before it is replaced. On a cordoned node the wait is at "
        "least two hours",
    )
    image: IMAGE | None = Field(default=None, description="etcd image. Defaults to the etcd project's official image")
    endpoints: list[str] | None = Field(
        default=None,
        max_length=16,
        description="Addresses of an external etcd, as host:port or http(s)://host:port. If set, the operator "
        "runs no etcd",
        json_schema_extra={"items": {"type": "string", "maxLength": 512, "minLength": 1}},
    )
    tls_secret_name: str | None = Field(
        default=None,
        max_length=253,
        description="Secret with ca.crt, tls.crt and tls.key for the external etcd in endpoints",
    )
    volume_claim: EtcdStorage | None = Field(
        default=None,
        description="Store the members' data on PersistentVolumeClaims instead of in host directories",
    )
    client_port: PORT = 2379
    peer_port: PORT = 2380


class Mds(Daemon):
    """The metadata service (MDS), which manages topology, volumes and replica placement, like a Ceph monitor."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                immutable("port"),
                "mds.port cannot change because chunkservers and attached volumes connect to it. Revert the change",
            ),
            rule(
                immutable_keys("config", MDS_KEYS),
                "mds.config: the name, addresses, cluster ID and etcd location of the MDS cannot change. Revert the "
                "change",
            ),
        )
    )
    count: int = Field(
        default=3, ge=1, le=7, description="Number of MDS pods. One is the leader and the others are standbys"
    )
    port: PORT = 6700
    http_port: PORT = 6701


def _pool_of_disk() -> Any:
    return Field(
        default=None, description="Name of a pool in storage.pools. Defaults to the one named default. It cannot change"
    )


class Device(ApiModel):
    """A block device that one chunkserver formats and uses."""

    name: str = Field(
        max_length=512,
        pattern=r"^[^\s]+$",
        description="Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path",
    )
    percentage: int = Field(
        default=90, ge=1, le=100, description="Percentage of the disk to preallocate as chunk files"
    )
    pool: POOL_NAME | None = _pool_of_disk()


class Directory(ApiModel):
    """A host directory that one chunkserver uses."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule("!(has(self.size) && has(self.percentage))", "set either size or percentage of a directory, not both")
        )
    )
    path: ABSOLUTE_PATH | None = Field(
        default=None,
        description="Path on the node, created if missing. Defaults to a directory in dataDir that is named after the "
        "cluster",
    )
    size: QUANTITY | None = Field(default=None, description="Space to preallocate as chunk files")
    percentage: int | None = Field(
        default=None,
        ge=1,
        le=100,
        description="Percentage of the free space at the first start to preallocate, instead of a size. If the "
        "file system holds other data, at least a fifth of it stays free",
    )
    pool: POOL_NAME | None = _pool_of_disk()


class StorageNode(ApiModel):
    """A node that runs chunkservers. Its disks default to storage.devices and storage.directories."""

    name: NODE_NAME = Field(description="Name of the Kubernetes node")
    zone: ZONE | None = None
    devices: list[Device] | None = Field(default=None, max_length=64)
    directories: list[Directory] | None = Field(default=None, max_length=64)


class VolumeClaimSet(ApiModel):
    """A group of daemons that each store their data on a PersistentVolumeClaim and can move between nodes."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "self.size == oldSelf.size && self.storageClassName == oldSelf.storageClassName",
                "size and storageClassName of a volume claim set cannot change. Add a set with another name, and "
                "remove this one",
            )
        )
    )
    name: str = Field(max_length=63, pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$", description="Name of the set")
    count: int = Field(default=3, ge=1, le=1000, description="Number of daemons")
    storage_class_name: str = Field(
        min_length=1,
        max_length=253,
        description="StorageClass of the PVCs. It must not be served by this cluster, and should have the "
        "volumeBindingMode WaitForFirstConsumer",
    )
    size: QUANTITY = Field(description="Size of each PVC")
    zones: list[ZONE] | None = Field(
        default=None,
        max_length=32,
        description="Values of the node label topology.kubernetes.io/zone over which the daemons are spread "
        "evenly. Without them, each daemon is its own zone and needs its own node",
    )


class ChunkserverClaimSet(VolumeClaimSet):
    """A group of chunkservers that each store their data on a PersistentVolumeClaim and can move between nodes."""

    percentage: int = Field(
        default=90, ge=1, le=100, description="Percentage of the free space to preallocate as chunk files"
    )
    pool: POOL_NAME | None = _pool_of_disk()


class Pool(ApiModel):
    """A group of disks in which block volumes are stored with the same number of replicas."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                f"!self.local || self.name != '{DEFAULT_POOL}'",
                "the default pool cannot be local: add a pool with another name",
            ),
            rule(
                "!self.local || !(has(self.replicas) || has(self.zones) || has(self.copysets)"
                " || has(self.scatterWidth))",
                "a local pool always has one replica: remove replicas, zones, copysets and scatterWidth",
            ),
            rule("self.local == oldSelf.local", "local cannot change: add a pool with another name instead"),
        )
    )
    name: POOL_NAME
    local: bool = Field(
        default=False,
        description="Store each volume once, on the node of its pod. The volume is lost with that node or disk. It "
        "cannot change",
    )
    replicas: int | None = Field(
        default=None,
        ge=1,
        le=7,
        description="Number of replicas. Defaults to 3. 2 is refused, because both would be needed for any I/O",
    )
    zones: int | None = Field(
        default=None, ge=1, le=7, description="Number of distinct zones that each copyset spans. Defaults to replicas"
    )
    copysets: int | None = Field(
        default=None, ge=1, le=100000, description="Fixed total number of copysets. By default it grows with the disks"
    )
    # The number of other chunkservers with which each should share a copyset.
    scatter_width: int | None = Field(default=None, ge=0, le=100)

    @property
    def replica_count(self) -> int:
        """The number of replicas, with the default applied."""
        return 1 if self.local else self.replicas or DEFAULT_REPLICAS

    @property
    def zone_count(self) -> int:
        """The number of zones that each copyset spans, with the default applied."""
        return self.zones or self.replica_count


class Storage(Daemon):
    """The chunkservers, which store block volumes, and their disks."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "has(self.nodeSelector) || has(self.nodes) || has(self.volumeClaimSets)",
                "storage selects no nodes: set nodeSelector ({} selects all nodes), nodes or volumeClaimSets",
            ),
            rule(
                immutable_keys("config", CHUNKSERVER_KEYS),
                "storage.config: a chunkserver's name, addresses, topology and data directory cannot change. Revert "
                "the change",
            ),
            rule(
                "self.processesPerDisk >= oldSelf.processesPerDisk",
                "storage.processesPerDisk cannot decrease, because each process stores a part of the disk's data",
            ),
            rule(
                "self.processesPerDisk == 1 || self.pools.all(p, !has(p.zones) || "
                f"p.zones >= (has(p.replicas) ? p.replicas : {DEFAULT_REPLICAS}))",
                "storage.processesPerDisk above 1 needs pools with as many zones as replicas",
            ),
        )
    )
    node_selector: dict[str, str] | None = Field(
        default=None,
        description="Use every Linux node that has these labels and whose taints are tolerated. {} selects all nodes",
    )
    nodes: list[StorageNode] | None = Field(
        default=None,
        max_length=1000,
        description="Storage nodes by name, in addition to those that nodeSelector selects. An entry can give its node "
        "a zone and its own disks",
    )
    devices: list[Device] | None = Field(default=None, max_length=64)
    directories: list[Directory] | None = Field(default=None, max_length=64)
    volume_claim_sets: list[ChunkserverClaimSet] | None = Field(
        default=None,
        max_length=16,
        description="Chunkservers on PersistentVolumeClaims, instead of on the disks of storage nodes",
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
    )
    processes_per_disk: int = Field(
        default=1,
        ge=1,
        le=MAX_PROCESSES,
        description="Number of processes in each chunkserver's pod, so that a fast disk can use that many cores. It "
        "can only be increased, and does not apply to local pools",
    )
    port: PORT = 8200
    http_port: PORT = 8201
    wipe_devices: bool = Field(
        default=False,
        description="Format devices that hold other data. THAT DATA IS LOST. By default such devices are refused",
    )
    rebuild_bytes_per_second: QUANTITY | None = Field(
        default=None,
        description="Limit on the data that each chunkserver sends to rebuild or move replicas. At least 1Mi. Defaults "
        "to 200Mi",
    )
    pools: list[Pool] = Field(
        default=[Pool(name=DEFAULT_POOL)],
        max_length=16,
        description="The pools from which StorageClasses choose. Each disk belongs to one. The list must include the "
        "one named default",
        json_schema_extra={
            "default": [{"name": DEFAULT_POOL, "local": False}],
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"],
            **rules(
                rule(
                    f"self.exists(p, p.name == '{DEFAULT_POOL}')",
                    "storage.pools lacks the default pool: add {name: default}",
                )
            ),
        },
    )


class MetaPool(ApiModel):
    """The pool in which file system metadata is stored."""

    replicas: int | None = Field(
        default=None,
        ge=1,
        le=7,
        description="Number of replicas. Defaults to that of the default pool, or 3 without storage",
    )
    zones: int | None = Field(default=None, ge=1, le=7, description="Number of distinct zones that each copyset spans")
    copysets: int | None = Field(
        default=None,
        ge=1,
        le=1000,
        description="Fixed total number of copysets. By default it grows with the metaservers",
    )


class Worker(Daemon):
    """The worker that does the background maintenance of shared file systems."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.config) || !('http' in self.config || 'mds' in self.config)",
                "metaserver.worker.config must not set http or mds, which the operator manages. Remove those keys",
            )
        )
    )
    service_account_name: _ACCOUNT_NAME | None = Field(
        default=None,
        description="Existing ServiceAccount for the pod, if a bucket is accessed with a workload identity",
    )


class Metaserver(Daemon):
    """The metaservers, which store the inodes and directories of shared file systems."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                immutable_keys("config", CHUNKSERVER_KEYS),
                "metaserver.config: a metaserver's name, addresses, topology and data directory cannot change. "
                "Revert the change",
            )
        )
    )
    count: int | None = Field(
        default=None,
        ge=1,
        le=100,
        description="Number of metaservers, one per node. Defaults to the pool's replicas, or to the number of listed "
        "nodes if that is larger. Storage nodes that a selector finds do not count",
    )
    nodes: list[NODE_NAME] | None = Field(
        default=None,
        max_length=100,
        description="Nodes for the metaservers. By default they run on storage nodes in distinct zones",
    )
    directory: ABSOLUTE_PATH | None = Field(
        default=None,
        description="Host directory in which new metaservers create meta0, meta1 and so on. Defaults to a directory "
        "named after the cluster in dataDir, or in /var/lib/curve-meta if dataDir is a chunkserver's disk",
    )
    volume_claim_sets: list[VolumeClaimSet] | None = Field(
        default=None,
        max_length=16,
        description="Metaservers on PersistentVolumeClaims, instead of count, nodes and directory",
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
    )
    port: PORT = 6800
    http_port: PORT = 6801
    pool: MetaPool = MetaPool()
    worker: Worker | None = Field(
        default=None,
        description="The worker that compacts files and frees space in all file systems. It always runs, by default "
        "with the placement of the metaservers",
    )


class SnapShotClone(Daemon):
    """The snapshotclone service, which makes backups and full copies of volumes."""

    count: int = Field(
        default=1, ge=1, le=7, description="Number of pods, which share the work of backups and restores"
    )
    bytes_per_second: QUANTITY | None = Field(
        default=None, description="Limit on the data that each pod transfers. Defaults to 128Mi"
    )
    service_account_name: _ACCOUNT_NAME | None = Field(
        default=None,
        description="Existing ServiceAccount for the pods, if the bucket of the backups or of a file system is "
        "accessed with a workload identity",
    )
    rest_users_secret: str | None = Field(
        default=None,
        max_length=253,
        description="Secret whose keys are user names and whose values are passwords. It enables the REST interface",
    )
    port: PORT = Field(default=5555, description="Port of the REST interface")
    http_port: PORT = 5557


class DashboardActions(ApiModel):
    """The changes that users can make in the dashboard."""

    enabled: bool = Field(
        default=False,
        description="Let users make the changes that Kubernetes RBAC allows them. This gives the dashboard's pod the "
        "administrator's certificate",
    )


class Dashboard(ApiModel):
    """The web dashboard."""

    enabled: bool = Field(
        default=False,
        description="Whether to run the dashboard. It needs the ServiceAccount that the Helm chart creates",
    )
    actions: DashboardActions = DashboardActions()
    resources: dict[str, Any] | None = Field(
        default=None, description="Resource requests and limits of the container", json_schema_extra=opaque()
    )
    placement: Placement | None = None


class Credentials(ApiModel):
    """Ends a leak. After any change, the operator replaces both CAs, all certificates and the token keys."""

    generation: int = Field(
        default=0, ge=0, le=2**31 - 1, description="Increase this number to replace the credentials after a leak"
    )
    compromised_nodes: list[NODE_NAME] | None = Field(
        default=None,
        max_length=1000,
        description="Nodes that an intruder has controlled. They get no certificate, and no new key is written while "
        "one of them could read it",
    )


class Tls(ApiModel):
    """Encryption and authentication of the cluster's traffic."""

    mode: Literal["Encrypt", "AuthenticateOnly"] = Field(
        default="Encrypt",
        description="All connections are authenticated with mutual TLS. AuthenticateOnly then leaves the data "
        "unencrypted, and is for networks that encrypt already. The condition TlsModeApplied shows the progress of a "
        "change",
    )


CLUSTER_ID = Annotated[str, Field(max_length=100, pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*$")]


class EarlierData(ApiModel):
    """What a new cluster does with the data that earlier clusters have left on its nodes."""

    adopt: CLUSTER_ID | None = Field(
        default=None, description="ID of the earlier cluster that this one continues, with all its volumes and files"
    )
    erase: list[CLUSTER_ID] | None = Field(
        default=None,
        max_length=1000,
        description="IDs of the earlier clusters whose data is erased from the nodes. THAT DATA IS LOST",
    )


class ClusterSpec(ApiModel):
    """The desired state of a Curve cluster."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "has(self.storage) || has(self.metaserver)",
                "the cluster would store nothing: set storage for block volumes, metaserver for file systems, or both",
            ),
            rule("!has(self.backup) || has(self.encryption)", BACKUP_NEEDS_KEYRING),
            rule(
                "has(self.storage) == has(oldSelf.storage)",
                "storage cannot be added to or removed from an existing cluster. Revert the change; a cluster without "
                "data can be deleted and recreated",
            ),
            rule(
                "(has(self.dataDir) ? self.dataDir : '/var/lib/curve') =="
                " (has(oldSelf.dataDir) ? oldSelf.dataDir : '/var/lib/curve')",
                "the data directory cannot change: the daemons' data would be left behind. Revert the change to "
                "dataDir; a cluster without data can be deleted and recreated",
            ),
        )
    )
    image: IMAGE | None = Field(
        default=None, description="Image of the Curve daemons. Defaults to the operator's image"
    )
    image_pull_policy: Literal["IfNotPresent", "Always", "Never"] | None = None
    # A structural schema has no type for "string or object".
    image_pull_secrets: list[SECRET_REFERENCE] | None = Field(
        default=None, max_length=16, json_schema_extra={"items": {"x-kubernetes-preserve-unknown-fields": True}}
    )
    nodes: list[NODE_NAME] | None = Field(
        default=None,
        max_length=1000,
        description="Nodes for etcd and the MDS, and for the metaservers of a cluster without storage nodes",
    )
    data_dir: ABSOLUTE_PATH | None = Field(
        default=None, description="Host directory for the data of etcd and other daemons. Defaults to /var/lib/curve"
    )
    etcd: Etcd = Etcd()
    mds: Mds = Mds()
    tls: Tls = Tls()
    credentials: Credentials | None = Field(
        default=None,
        description="Any change replaces both CAs, all certificates and the token keys within minutes. The condition "
        "CredentialsReplaced shows the progress",
    )
    placement: Placement | None = Field(
        default=None, description="Default placement for daemons that do not set their own"
    )
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    cleanup_confirm: Literal["Confirm", ""] | None = Field(
        default=None,
        description="If set to Confirm, deleting the cluster proceeds even if volumes exist, and wipes the daemons' "
        "data from the nodes",
    )
    earlier_data: EarlierData | None = Field(
        default=None,
        description="A new cluster whose nodes hold an earlier cluster's data waits for this choice. The condition "
        "EarlierData has the ID. It has no effect once the cluster has started",
    )
    backup: Backup | None = Field(
        default=None,
        description="Target for the backups of volumes and shared files. The metadata is backed up to it automatically",
    )
    encryption: Encryption | None = Field(
        default=None, description="Keys for volumes, file systems and all backups. Required with backup"
    )
    snap_shot_clone: SnapShotClone | None = Field(
        default=None, description="The service that makes backups and copies volumes. It always runs"
    )
    dashboard: Dashboard | None = Field(default=None, description="The web dashboard. It does not run by default")
    storage: Storage | None = Field(
        default=None, description="Disks and their chunkservers. Without it, the cluster has only file systems in S3"
    )
    metaserver: Metaserver | None = Field(
        default=None,
        description="Metaservers for shared file systems. None run by default; {} enables them with default settings",
    )
