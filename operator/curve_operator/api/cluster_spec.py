"""`spec` of a `CurveCluster` or a `Curvefs`: what an administrator asks for."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import ConfigDict, Field

from curve_operator.api.backup import Backup
from curve_operator.api.base import (
    ABSOLUTE_PATH,
    IMAGE,
    NODE_NAME,
    PORT,
    QUANTITY,
    SECRET_REFERENCE,
    ApiModel,
    DaemonConfig,
    fixed,
    fixed_keys,
    opaque,
    rule,
    rules,
)
from curve_operator.api.legacy import ChunkserverSection, CurveVersion, Monitor, SnapShotClone

IMMUTABLE = "self == oldSelf"

# Keys of `config` by which running parts find one another or their data.
ETCD_KEYS = (
    "^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls"
    "|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$"
)
"""Not initial-cluster-state: it is ignored, and those who once had to set it may take it out."""
MDS_KEYS = "^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$"
CHUNKSERVER_KEYS = "^(name|data|listen|advertise|mds|server|zone|physical_pool)$"

POOL_MADE = "has(self.status) && has(self.status.poolCreated) && self.status.poolCreated"
ENDPOINTS = "spec.etcd.endpoints"
AFTER_THE_POOL = [
    rule(
        f"!({POOL_MADE}) || ({fixed('name', 'replicas', 'zones', 'copysets', within='spec.storage.pool.')})",
        "name, replicas, zones and copysets of storage.pool are fixed since the pool was made. Set them back",
    ),
]
"""Rules of the whole resource: they look at its status. Before there is a pool, all of this can still be corrected."""
KEEP_ETCD = rule(
    f"!({POOL_MADE}) || !has(self.{ENDPOINTS}) || !has(oldSelf.{ENDPOINTS}) || size(oldSelf.{ENDPOINTS}) == 0"
    f" || oldSelf.{ENDPOINTS}.exists(one, one in self.{ENDPOINTS})",
    "etcd.endpoints must keep one of the present addresses, or it may be another etcd, without the metadata. "
    "Add the new addresses first, and remove the old ones after that",
)
_HAD_META_POOL = (
    "has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated"
    " && has(oldSelf.spec.metaserver)"
)
AFTER_THE_META_POOL = [
    rule(
        f"!({_HAD_META_POOL}) || has(self.spec.metaserver)",
        "metaserver cannot be taken away since their pool was made: file systems may live there. "
        "Keep at least `metaserver: {}` in spec",
    ),
    rule(
        f"!({_HAD_META_POOL}) || !has(self.spec.metaserver)"
        f" || ({fixed('replicas', 'zones', 'copysets', within='spec.metaserver.pool.')})",
        "metaserver.pool is fixed since the pool was made. Set it back",
    ),
]


class Placement(ApiModel):
    node_selector: dict[str, str] | None = None
    tolerations: list[dict[str, Any]] | None = Field(
        default=None,
        max_length=32,
        json_schema_extra={"items": opaque()},
    )
    node_affinity: dict[str, Any] | None = Field(default=None, json_schema_extra=opaque())
    priority_class_name: str | None = Field(default=None, max_length=253)


class Daemon(ApiModel):
    resources: dict[str, Any] | None = Field(
        default=None, description="Requests and limits of the container", json_schema_extra=opaque()
    )
    placement: Placement | None = None
    config: DaemonConfig | None = Field(
        default=None,
        max_length=100,
        description="Keys of the daemon's configuration file (dots go into sections) and their values as YAML",
    )


class EtcdStorage(ApiModel):
    storage_class_name: str | None = Field(default=None, max_length=253)
    size: QUANTITY = "4Gi"


class Etcd(Daemon):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.endpoints) || size(self.endpoints) == 0 || !has(self.volumeClaim)",
                "etcd.endpoints names an etcd that exists: remove etcd.volumeClaim, or remove the endpoints",
            ),
            rule(
                "(has(self.endpoints) && size(self.endpoints) > 0) =="
                " (has(oldSelf.endpoints) && size(oldSelf.endpoints) > 0)",
                "a cluster cannot move between its own etcd and an existing one: the metadata would be left behind. "
                "Set etcd.endpoints back",
            ),
            rule(
                fixed("port|peerPort"),
                "etcd.peerPort cannot change: members keep their peers' addresses with their data. Set it back",
            ),
            rule(
                fixed("listenPort|clientPort"),
                "etcd.clientPort cannot change: every MDS would lose etcd at once. Set it back",
            ),
            rule(
                fixed("volumeClaim"),
                "etcd.volumeClaim cannot change: the members' data would be left behind. Set it back; "
                "a cluster without volumes can be deleted and made again",
            ),
            rule(
                fixed_keys("config", ETCD_KEYS),
                "etcd.config: flags that name members, their addresses or their data cannot change. Set them back",
            ),
        )
    )
    count: Literal[1, 3, 5] = Field(
        default=3,
        description="Members; they are added and removed one by one. One keeps no copy: only for tests",
    )
    replace_after: int = Field(
        default=600,
        ge=10,
        le=31536000,
        description="Seconds that a member may be away before another takes its place; on a cordoned node at least "
        "two hours",
    )
    image: IMAGE | None = Field(default=None, description="The etcd project's own image unless given")
    endpoints: list[str] | None = Field(
        default=None,
        max_length=16,
        description="host:port or http(s)://host:port of an existing etcd; the operator then runs none",
        json_schema_extra={"items": {"type": "string", "maxLength": 512, "minLength": 1}},
    )
    tls_secret_name: str | None = Field(
        default=None,
        max_length=253,
        description="With endpoints: Secret with ca.crt, tls.crt and tls.key for the existing etcd",
    )
    volume_claim: EtcdStorage | None = Field(
        default=None,
        description="Keep members on claims of a StorageClass; otherwise in directories of the nodes",
    )
    backup: Backup | None = Field(default=None, description="Of the metadata, on a schedule; none unless given")
    client_port: PORT = 2379
    peer_port: PORT = 2380
    port: PORT | None = Field(default=None, description="Older spelling of peerPort")
    listen_port: PORT | None = Field(default=None, description="Older spelling of clientPort")


class Mds(Daemon):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                fixed("port"),
                "mds.port cannot change: chunkservers and attached volumes know the MDS by it. Set it back",
            ),
            rule(
                fixed_keys("config", MDS_KEYS),
                "mds.config: the MDS's name, addresses, cluster and place in etcd cannot change. Set them back",
            ),
        )
    )
    count: int = Field(default=3, ge=1, le=7, description="One is active, the others take over")
    port: PORT = 6700
    http_port: PORT | None = Field(default=None, description="Metrics and health; 6701 unless given")
    dummy_port: PORT | None = Field(default=None, description="Older spelling of httpPort")
    instances: int | None = Field(default=None, ge=1, le=7, description="Older spelling of count")


class Device(ApiModel):
    name: str = Field(
        max_length=512,
        pattern=r"^[^\s]+$",
        description="Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path",
    )
    mount_path: ABSOLUTE_PATH | None = Field(
        default=None, description="Accepted from older resources; the mount lives inside the pod only"
    )
    percentage: int = Field(default=90, ge=1, le=100, description="Share of the disk prepared as chunk files")


class Directory(ApiModel):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule("!(has(self.size) && has(self.percentage))", "give size or percentage of a directory, not both")
        )
    )
    path: ABSOLUTE_PATH | None = Field(
        default=None,
        description="Directory on the node, created when it is missing; unless given, one in dataDir with the "
        "cluster's namespace and name in it",
    )
    size: QUANTITY | None = Field(default=None, description="Bytes prepared as chunk files")
    percentage: int | None = Field(default=None, ge=1, le=100, description="Share of the free space instead of a size")


class SelectedNode(ApiModel):
    node: NODE_NAME
    zone: str | None = Field(default=None, max_length=63, pattern=r"^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$")
    devices: list[Device] | None = Field(default=None, max_length=64)
    directories: list[Directory] | None = Field(default=None, max_length=64)


class Pool(ApiModel):
    name: str = Field(default="default", max_length=63, pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
    replicas: int = Field(default=3, ge=1, le=7)
    zones: int | None = Field(
        default=None, ge=1, le=7, description="Distinct zones of a copyset; replicas unless given"
    )
    copysets: int | None = Field(default=None, ge=1, le=100000, description="In all; chosen by the MDS unless given")
    scatter_width: int | None = Field(default=None, ge=0, le=100)


class Storage(Daemon):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!self.useSelectedNodes || (has(self.selectedNodes) && size(self.selectedNodes) > 0)",
                "useSelectedNodes needs selectedNodes: list each node with its devices or directories",
            ),
            rule(
                "!(self.useAllNodes && self.useSelectedNodes)",
                "choose one of useAllNodes and useSelectedNodes",
            ),
            rule(
                fixed_keys("config", CHUNKSERVER_KEYS),
                "storage.config: a chunkserver's name, addresses, place and folder cannot change. Set them back",
            ),
        )
    )
    use_all_nodes: bool = Field(default=False, description="Every node that nodeSelector and the taints admit")
    node_selector: dict[str, str] | None = Field(default=None, description="With useAllNodes: only nodes so labelled")
    nodes: list[NODE_NAME] | None = Field(default=None, max_length=1000, description="The same disks on each of these")
    use_selected_nodes: bool = False
    selected_nodes: list[SelectedNode] | None = Field(default=None, max_length=1000)
    devices: list[Device] | None = Field(default=None, max_length=64)
    directories: list[Directory] | None = Field(default=None, max_length=64)
    port: PORT = 8200
    http_port: PORT = 8201
    copy_sets: int | None = Field(default=None, ge=1, le=1000, description="Copysets per chunkserver")
    copysets: int | None = Field(default=None, ge=1, le=1000, description="Older spelling of copySets")
    wipe_devices: bool = Field(
        default=False,
        description="Prepare devices that hold other data: THAT DATA IS LOST. Without it they are refused",
    )
    pool: Pool = Pool()


class MetaPool(ApiModel):
    replicas: int | None = Field(default=None, ge=1, le=7, description="As in storage.pool unless given")
    zones: int | None = Field(default=None, ge=1, le=7, description="Distinct zones of a copyset")
    copysets: int | None = Field(default=None, ge=1, le=1000, description="In all; chosen by the MDS unless given")


class Metaserver(Daemon):
    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                fixed_keys("config", CHUNKSERVER_KEYS),
                "metaserver.config: a metaserver's name, addresses, place and folder cannot change. Set them back",
            )
        )
    )
    count: int | None = Field(
        default=None,
        ge=1,
        le=100,
        description="So many, one on a node; unless given one for each replica of the pool, or for each of nodes",
    )
    nodes: list[NODE_NAME] | None = Field(
        default=None, max_length=100, description="Unless given they stand beside chunkservers, in distinct zones"
    )
    directory: ABSOLUTE_PATH | None = Field(
        default=None,
        description="On the nodes, for the folders meta0, meta1 … of new metaservers; unless given, one in dataDir "
        "with the cluster's namespace and name in it (in /var/lib/curve-meta where dataDir is a disk)",
    )
    port: PORT = 6800
    http_port: PORT = 6801
    pool: MetaPool = MetaPool()
    external_port: PORT | None = Field(default=None, description="Not used: all clients connect to port")
    copy_sets: int | None = Field(default=None, ge=1, le=1000, description="Not used: see pool.copysets")
    instances: int | None = Field(default=None, ge=1, le=64, description="Not used: see count")


class Tls(ApiModel):
    enabled: bool = Field(
        default=True,
        description="Mutual TLS between all daemons and clients; certificates are made and renewed by the operator",
        json_schema_extra=rules(rule(IMMUTABLE, "tls.enabled cannot change on a running cluster")),
    )
    shared_certificate: bool | None = Field(
        default=None,
        description="Whether Secret <name>-client-tls holds a certificate that may do everything, as drivers before "
        "0.2.0 need it on every node. Unset: a cluster that has one keeps it until the driver is upgraded "
        "and the feature level has risen to 2",
    )


_DATA_DIR = (
    rule(
        "!(has(self.dataDir) && has(self.hostDataDir)) || self.dataDir == self.hostDataDir",
        "dataDir and hostDataDir are two spellings of one field: give one",
    ),
    rule(
        "(has(self.dataDir) ? self.dataDir : has(self.hostDataDir) ? self.hostDataDir :"
        " has(self.dataDirHostPath) ? self.dataDirHostPath : '/var/lib/curve') =="
        " (has(oldSelf.dataDir) ? oldSelf.dataDir : has(oldSelf.hostDataDir) ? oldSelf.hostDataDir :"
        " has(oldSelf.dataDirHostPath) ? oldSelf.dataDirHostPath : '/var/lib/curve')",
        "the data directory cannot change: the daemons' data would be left behind. Set dataDir back",
    ),
)


class _Cluster(ApiModel):
    image: IMAGE | None = Field(default=None, description="Curve image; the operator's own unless given")
    image_pull_policy: Literal["IfNotPresent", "Always", "Never"] | None = None
    # a structural schema has no type for "text or object"
    image_pull_secrets: list[SECRET_REFERENCE] | None = Field(
        default=None, max_length=16, json_schema_extra={"items": {"x-kubernetes-preserve-unknown-fields": True}}
    )
    nodes: list[NODE_NAME] | None = Field(
        default=None,
        max_length=1000,
        description="Nodes of etcd and MDS, and of storage when storage names none",
    )
    data_dir: ABSOLUTE_PATH | None = Field(
        default=None, description="Directory on the nodes for etcd and MDS; /var/lib/curve unless given"
    )
    etcd: Etcd = Etcd()
    mds: Mds = Mds()
    tls: Tls = Tls()
    placement: Placement | None = Field(default=None, description="Of every daemon that gives none of its own")
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    cleanup_confirm: Literal["Confirm", "confirm", ""] | None = Field(
        default=None,
        description="Confirm: deletion goes ahead while volumes exist, and the daemons' data on the nodes is removed",
    )
    curve_version: CurveVersion | None = None
    host_data_dir: ABSOLUTE_PATH | None = Field(default=None, description="Older spelling of dataDir")
    data_dir_host_path: ABSOLUTE_PATH | None = Field(default=None, description="Older spelling of dataDir")
    log_dir: ABSOLUTE_PATH | None = Field(default=None, description="Not used: daemons log to standard error")
    log_dir_host_path: ABSOLUTE_PATH | None = Field(default=None, description="Not used: daemons log to standard error")
    snap_shot_clone: SnapShotClone | None = None
    snapshotclone: SnapShotClone | None = None
    monitor: Monitor | None = None


class ClusterSpec(_Cluster):
    model_config = ConfigDict(
        json_schema_extra=rules(
            *_DATA_DIR,
            rule(
                fixed_keys("chunkserver.config", CHUNKSERVER_KEYS),
                "chunkserver.config: a chunkserver's name, addresses, place and folder cannot change. Set them back",
            ),
        )
    )
    storage: Storage = Storage()
    metaserver: Metaserver | None = Field(
        default=None, description="Daemons for the metadata of shared file systems; none unless given, {} suffices"
    )
    copysets: int | None = Field(default=None, ge=1, le=1000, description="Older spelling of storage.copySets")
    chunkserver: ChunkserverSection | None = None


class CurvefsSpec(_Cluster):
    model_config = ConfigDict(json_schema_extra=rules(*_DATA_DIR))
    metaserver: Metaserver = Metaserver()
    copysets: int | None = Field(default=None, ge=1, le=1000, description="Not used: see metaserver.pool.copysets")
