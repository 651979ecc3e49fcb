"""The `status` of a `CurveCluster`."""

from typing import Literal

from pydantic import Field

from curve_operator.api.base import ApiModel

Phase = Literal["Pending", "Creating", "Ready", "Unavailable", "Updating", "Deleting", "Failed"]
Health = Literal["Healthy", "Degraded", "Unavailable", "Unknown"]
ConditionStatus = Literal["True", "False", "Unknown"]


class Condition(ApiModel):
    """A standard Kubernetes status condition."""

    type: str = Field(max_length=63)
    status: ConditionStatus
    reason: str = Field(max_length=128)
    message: str = Field(default="", max_length=4096)
    last_transition_time: str = Field(json_schema_extra={"format": "date-time"})
    observed_generation: int = 0


class DaemonCount(ApiModel):
    """The number of ready and desired pods of one component."""

    ready: int = 0
    desired: int = 0


class Daemons(ApiModel):
    """Pod counts by component."""

    etcd: DaemonCount = DaemonCount()
    mds: DaemonCount = DaemonCount()
    chunkserver: DaemonCount = DaemonCount()
    metaserver: DaemonCount = DaemonCount()
    snapshotclone: DaemonCount = DaemonCount()


class CopysetCount(ApiModel):
    """Counts of copysets, the Raft groups that replicate data. An available copyset has a quorum."""

    total: int = 0
    healthy: int = 0
    available: int = 0


class PoolStatus(ApiModel):
    """The health and usage of one pool. For a local pool, these are the sums over all nodes."""

    name: str
    replicas: int = 0
    copysets: int = 0
    copysets_healthy: int = 0
    capacity: str = ""
    used: str = ""


class DiskStatus(ApiModel):
    """The state of one chunkserver or metaserver and its disk."""

    name: str = Field(description="Name of the daemon's StatefulSet")
    node: str = Field(description="Node that holds the disk. Empty if the daemon uses a PersistentVolumeClaim")
    path: str = Field(description="Device, directory or name of the PersistentVolumeClaim")
    pool: str = ""
    zone: str = ""
    server: str = Field(default="", description="Server name under which the daemon registers with the MDS")
    target_zone: str = Field(
        default="", description="Zone to which the disk is moving while replicas are spread over more nodes"
    )
    state: Literal["Waiting", "Preparing", "Formatting", "Ready", "Failed", "Removed"] = "Waiting"
    progress: int = Field(default=0, description="Percentage of the chunk files that have been preallocated")
    message: str = ""
    id: int = Field(default=0, description="Last known ID of the daemon in the MDS, or 0 if unknown")
    replaces: list[int] = Field(
        default=[], description="IDs of the disks that this one replaced, until they are retired"
    )
    removed_at: str = Field(default="", description="Time at which the disk was removed from spec")


class EtcdMember(ApiModel):
    """A current or former etcd member."""

    name: str = Field(description="Name of the member's StatefulSet")
    node: str = Field(description="Node that holds the member's data. Empty if it uses a PersistentVolumeClaim")
    state: Literal["Voter", "Learner", "Removed", "Kept"] = Field(
        default="Voter",
        description="For a former member, Removed means that its data will be deleted, and Kept that it will not",
    )


class EtcdOutage(ApiModel):
    """What `kubectl curve rescue` needs to restart an etcd that has lost its majority."""

    token: str = Field(description="Value for the annotation recreate-etcd, which is valid only for this outage")
    survivors: list[str] = Field(
        default=[], description="Members that are running with their data, the most up to date first"
    )


class Endpoints(ApiModel):
    """The addresses and objects that clients need to connect to the cluster."""

    mds: list[str] = []
    etcd: list[str] = []
    client_config_map: str = ""
    client_secret: str = ""


class ClusterStatus(ApiModel):
    """The observed state of a Curve cluster."""

    observed_generation: int = 0
    phase: Phase = "Pending"
    health: Health = "Unknown"
    message: str = ""
    reasons: list[str] = Field(default=[], description="Why health is not Healthy, with suggested remedies")
    waiting_for: list[str] = Field(default=[], description="What the operator is waiting for")
    notes: list[str] = Field(default=[], description="Remarks on the spec or the nodes that do not affect readiness")
    old_kernel_nodes: list[str] = Field(
        default=[],
        description="Up to 100 nodes with a kernel before Linux 6.9, where a crash of a data process fails the "
        "requests in flight",
    )
    ready: str = Field(default="", description="Ready daemons out of the desired number")
    daemons: Daemons = Daemons()
    disks: list[DiskStatus] = []
    metaservers: list[DiskStatus] = []
    metaservers_released: list[str] = Field(
        default=[], description="Names of removed metaservers, whose directories are not reused"
    )
    etcd_members: list[EtcdMember] = []
    etcd_former_members: list[EtcdMember] = Field(
        default=[], description="Removed etcd members whose data still exists"
    )
    etcd_outage: EtcdOutage | None = Field(default=None, description="Present while etcd has no quorum")
    copysets: CopysetCount = CopysetCount()
    pool_usage: str = Field(default="", description="Used and total space of each pool, after replication")
    # The API server needs the bound to estimate the cost of the CEL rule that reads this list.
    pools: list[PoolStatus] = Field(default=[], max_length=2000)
    volumes: int = 0
    store_volumes: int = Field(
        default=0, description="Number of volumes that are the object store of a CurveFilesystem"
    )
    filesystems: int = 0
    filesystems_in_use: int = Field(default=0, description="Number of file systems that block the cluster's deletion")
    deletion_blockers: str = Field(
        default="", description="Names of the volumes and file systems that block the cluster's deletion"
    )
    cluster_id: str = Field(default="", description="ID of the cluster, once the MDS has reported it")
    pool_created: bool = Field(
        default=False, description="Whether the default pool has been created, so that volumes may exist"
    )
    meta_pool_created: bool = Field(
        default=False, description="Whether the metaserver pool has been created, so that file systems may exist"
    )
    feature_level: int = Field(default=0, description="Feature level that the MDS last reported, or 0 if unknown")
    last_backup: str = Field(default="", description="Time of the last successful metadata backup")
    rescue_time: str = Field(
        default="",
        description="Since when a rescue has awaited its acceptance. No scheduled snapshot expires meanwhile",
    )
    mds_leader: str = ""
    version: str = ""
    versions: list[str] = Field(
        default=[], description="Versions of the running daemons. There are several during an upgrade"
    )
    secret_suffix: str = Field(
        default="", description="Suffix of the names of the Secrets with keys. It changes when they are replaced"
    )
    endpoints: Endpoints = Endpoints()
    conditions: list[Condition] = Field(
        default=[],
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]},
    )
