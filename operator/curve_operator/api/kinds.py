"""The table of custom resource kinds, from which the CRDs, API paths, watches and reconcilers are derived."""

from dataclasses import dataclass

from curve_operator import names
from curve_operator.api import cluster_spec as spec
from curve_operator.api import filesystem, replication, snapshot_schedule
from curve_operator.api.base import ApiModel, Rule
from curve_operator.api.cluster_status import ClusterStatus

Column = tuple[str, str, str, int]
"""A column of `kubectl get`: title, type, JSON path and priority. Priority 1 is shown only with `-o wide`."""


@dataclass(frozen=True)
class ResourceKind:
    """The definition of one custom resource kind.

    Attributes:
        rules: CEL rules that apply to the whole resource.
    """

    kind: str
    plural: str
    description: str
    spec: type[ApiModel]
    status: type[ApiModel]
    columns: tuple[Column, ...]
    rules: tuple[Rule, ...]
    short_names: tuple[str, ...] = ()


def _name_length_rule(what: str) -> Rule:
    return {
        "rule": f"size(self.metadata.name) <= {names.MAX_CLUSTER_NAME}",
        "message": f"a {what}'s name can have at most {names.MAX_CLUSTER_NAME} characters, because pod names "
        "are derived from it",
    }


_PHASE: Column = ("Phase", "string", ".status.phase", 0)
_LAST: tuple[Column, ...] = (
    ("Message", "string", ".status.message", 1),
    ("Age", "date", ".metadata.creationTimestamp", 0),
)

CLUSTER = ResourceKind(
    names.KIND,
    names.PLURAL,
    "A Curve storage cluster: etcd, MDS, one chunkserver per disk, and metaservers for file systems",
    spec.ClusterSpec,
    ClusterStatus,
    (
        _PHASE,
        ("Health", "string", ".status.health", 0),
        ("Ready", "string", ".status.ready", 0),
        ("Pools", "string", ".status.poolUsage", 0),
        ("Version", "string", ".status.version", 0),
        *_LAST,
    ),
    (_name_length_rule("cluster"), *spec.POOL_RULES, spec.ETCD_ENDPOINTS_RULE, *spec.META_POOL_RULES),
    ("curve",),
)
FILESYSTEM = ResourceKind(
    names.FILESYSTEM_KIND,
    "curvefilesystems",
    "A shared file system in a Curve cluster, and the object store for its data",
    filesystem.FilesystemSpec,
    filesystem.FilesystemStatus,
    (
        _PHASE,
        ("Used", "string", ".status.used", 0),
        ("Capacity", "string", ".status.space.capacity", 0),
        ("Free", "string", ".status.space.free", 0),
        ("Files", "integer", ".status.files", 0),
        ("Mounts", "integer", ".status.mounts", 0),
        ("Store", "string", ".status.store", 1),
        *_LAST,
    ),
    (
        _name_length_rule("file system"),
        {
            "rule": "self.metadata.name.matches('^[a-z][a-z0-9-]*$')",
            "message": "a file system's name must begin with a letter and contain no dots, because it is used "
            "in the name of a "
            "Service",
        },
    ),
)
SCHEDULE = ResourceKind(
    names.SCHEDULE_KIND,
    "curvesnapshotschedules",
    "A schedule for VolumeSnapshots or backups of the PVCs in its namespace",
    snapshot_schedule.ScheduleSpec,
    snapshot_schedule.ScheduleStatus,
    (
        ("Schedule", "string", ".spec.schedule", 0),
        _PHASE,
        ("PVCs", "integer", ".status.claims", 0),
        ("Snapshots", "integer", ".status.snapshots", 0),
        ("Last success", "date", ".status.lastSuccessfulTime", 0),
        ("Next", "string", ".status.nextScheduleTime", 1),
        *_LAST,
    ),
    (
        {
            "rule": "size(self.metadata.name) <= 63",
            "message": "a schedule's name can have at most 63 characters, because it is used in a label",
        },
    ),
)
REPLICATION = ResourceKind(
    names.REPLICATION_KIND,
    "curvereplications",
    "The replication of a group of PVCs between this Curve cluster and another site, through their backup bucket",
    replication.ReplicationSpec,
    replication.ReplicationStatus,
    (
        ("PVCs in", "string", ".spec.claims.namespace", 0),
        ("Role", "string", ".status.role", 0),
        _PHASE,
        ("Ready", "string", '.status.conditions[?(@.type=="Ready")].status', 0),
        ("Last point", "date", ".status.lastSyncTime", 0),
        *_LAST,
    ),
    ({"rule": "size(self.metadata.name) <= 63", "message": "a replication's name can have at most 63 characters"},),
)

ALL = (CLUSTER, FILESYSTEM, SCHEDULE, REPLICATION)
