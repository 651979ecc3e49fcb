"""Plain records of the Kubernetes objects that a diagnosis uses. Times are in seconds since 1970."""

from typing import Final

from msgspec import Struct

SNAPSHOT: Final = "snapshot"
BACKUP: Final = "backup"
CORDON: Final = "node.kubernetes.io/unschedulable:NoSchedule"
NEGATIVE_CONDITIONS: Final = (
    "DisksRemoved",
    "MetaserversRemoved",
    "DisksRefused",
    "RolloutBlocked",
    "DeletionBlocked",
    "EarlierData",
)
"""The conditions of Curve's resources that report a problem when they are True."""


class Schedule(Struct, kw_only=True):
    """A CurveSnapshotSchedule.

    Attributes:
        kind: SNAPSHOT, BACKUP, or "" if its class is missing.
        last_run: When the last run was due, or 0. `next_run` is 0 until the operator has seen the schedule.
        error: Why it is failing, or "".
    """

    name: str
    kind: str = ""
    cron: str = ""
    time_zone: str = "UTC"
    suspended: bool = False
    last_run: float = 0.0
    next_run: float = 0.0
    error: str = ""


class Claim(Struct, kw_only=True):
    """A PersistentVolumeClaim with the facts of its PersistentVolume.

    Attributes:
        driver: The CSI driver of the PersistentVolume, or "" while there is none.
        path: The `Volume.path` behind the PersistentVolume, or "" if that is not known.
        selected_node: The node that the scheduler chose for a class that waits for the first consumer.
        migrating: Whether `kubectl curve migrate` has taken its PersistentVolume away.
        schedules: At most one of each kind among the schedules that select it.
        opt_out: Why it needs no backups unless its tenant schedules them, or "".
    """

    namespace: str
    name: str
    phase: str = "Pending"
    storage_class: str = ""
    size: int = 0
    access_modes: list[str] = []
    persistent_volume: str = ""
    driver: str = ""
    path: str = ""
    selected_node: str = ""
    created: float = 0.0
    deleting: bool = False
    migrating: bool = False
    volume_mode: str = "Filesystem"
    attributes_class: str = ""
    schedules: list[Schedule] = []
    opt_out: str = ""

    @property
    def key(self) -> str:
        return f"{self.namespace}/{self.name}"


class StorageClass(Struct, kw_only=True):
    """The fields of a Kubernetes StorageClass that a diagnosis needs."""

    name: str
    provisioner: str
    waits_for_consumer: bool = False
    parameters: dict[str, str] = {}


class Driver(Struct, kw_only=True):
    """An installed CSI driver. `nodes` are those with a ready node plugin. None means that a fact is not known."""

    name: str
    ready_controllers: int | None = None
    nodes: list[str] | None = None


class Attachment(Struct, kw_only=True):
    """The fields of a Kubernetes VolumeAttachment that a diagnosis needs."""

    persistent_volume: str
    node: str
    attached: bool = False
    error: str = ""


class Pod(Struct, kw_only=True):
    """An unfinished pod that uses claims or belongs to Curve.

    Attributes:
        claims: The names of its claims, without the namespace.
        component: The part of Curve that it runs, or "" for a user's pod.
        problem: Why it is not scheduled, or why a container is waiting.
        required_node: The only node on which one of Curve's unscheduled pods can run, or "".
        taint: The taint that keeps it off that node, as `kubectl taint` writes it, or "". A cordon is CORDON.
    """

    namespace: str
    name: str
    node: str = ""
    phase: str = "Pending"
    ready: bool = False
    claims: list[str] = []
    component: str = ""
    problem: str = ""
    restarts: int = 0
    created: float = 0.0
    required_node: str = ""
    taint: str = ""

    @property
    def place(self) -> str:
        """The pod's location as node/NODE/COMPONENT, by which findings about the same fault are matched."""
        return f"node/{self.node or self.required_node}/{self.component}"


class Node(Struct, kw_only=True):
    """The fields of a Kubernetes Node that a diagnosis needs.

    Attributes:
        renews_lease: Whether its kubelet's last heartbeat is recent, or None if that is not known. A node that has lost
            its power stops renewing at once, but remains `ready` for 50 seconds.
    """

    name: str
    ready: bool = True
    unschedulable: bool = False
    kernel: str = ""
    renews_lease: bool | None = None

    @property
    def is_suspect(self) -> bool:
        """Whether Kubernetes has stopped hearing from the node."""
        return not self.ready or self.renews_lease is False


class LimitRange(Struct, kw_only=True):
    """A LimitRange that limits the CPU or memory of Curve's pods. Each of `limits` is like "memory 512Mi"."""

    name: str
    limits: list[str] = []

    def __str__(self) -> str:
        return f"LimitRange {self.name} limits each pod or container to {' and '.join(self.limits)}"


class Event(Struct, kw_only=True):
    """The latest occurrence of an Event about the object with this `kind`, `namespace` and `name`."""

    kind: str
    namespace: str
    name: str
    reason: str
    message: str
    warning: bool = False
    time: float = 0.0


class Condition(Struct, kw_only=True):
    """A condition of one of Curve's custom resources. `status` is "True", "False" or "Unknown" from `since` on."""

    kind: str
    namespace: str
    name: str
    type: str
    status: str
    reason: str = ""
    message: str = ""
    since: float = 0.0


class SnapshotClass(Struct, kw_only=True):
    """A VolumeSnapshotClass, whose `kind` says whether it makes snapshots or backups.

    `companion` names the class that a schedule uses instead for the PVCs of Curve's other CSI driver.
    `is_retained` means that its deletion policy is Retain.
    """

    name: str
    driver: str
    kind: str = SNAPSHOT
    companion: str = ""
    is_retained: bool = False


class VolumeSnapshot(Struct, kw_only=True):
    """The fields of a VolumeSnapshot that a diagnosis needs. `claim` names its source PVC, in the same namespace.

    Attributes:
        kind: SNAPSHOT, BACKUP, or "" if its class is missing.
        taken: The instant whose data it holds, or 0 until that is fixed. It can be long after the object was `created`.
    """

    namespace: str
    name: str
    claim: str = ""
    ready: bool = False
    size: int = 0
    created: float = 0.0
    error: str = ""
    kind: str = SNAPSHOT
    taken: float = 0.0
    uid: str = ""

    @property
    def backup_name(self) -> str:
        """The name that the CSI snapshotter gives to its backup, if it is one."""
        return f"snapshot-{self.uid}"


class DatabaseMember(Struct, kw_only=True):
    """One server of a database. `role` is "primary", "replica" or "unknown"."""

    pod: str
    role: str = "unknown"
    ready: bool = False
    node: str = ""
    claims: list[str] = []
    lag_bytes: int | None = None
    lag_seconds: float | None = None


class Statement(Struct, kw_only=True):
    """An SQL statement without its constants, and the total time that one server has spent executing it."""

    text: str
    calls: int
    seconds: float
    pod: str = ""


class Database(Struct, kw_only=True):
    """A database that one of Curve's charts has installed."""

    namespace: str
    name: str
    engine: str
    members: list[DatabaseMember] = []
    statements: list[Statement] = []


class Kubernetes(Struct, kw_only=True):
    """The Kubernetes objects of a cluster.

    Attributes:
        claims: The claims of this Curve cluster, and unbound ones that may be meant for it.
        devices: The device, directory or PVC of each disk, by the disk's ID.
        unknown: The names of the other fields that could not be read, each with the reason. It has "schedules" if
            those of the claims are unknown, and "namespaces" if their `opt_out` is.
    """

    claims: list[Claim] = []
    classes: list[StorageClass] = []
    drivers: list[Driver] = []
    attachments: list[Attachment] = []
    pods: list[Pod] = []
    nodes: list[Node] = []
    events: list[Event] = []
    conditions: list[Condition] = []
    snapshots: list[VolumeSnapshot] = []
    snapshot_classes: list[SnapshotClass] = []
    databases: list[Database] = []
    limit_ranges: list[LimitRange] = []
    devices: dict[int, str] = {}
    unknown: dict[str, str] = {}

    def pods_by_claim(self) -> dict[str, list[Pod]]:
        """Return the pods that use each claim, by `Claim.key`."""
        found: dict[str, list[Pod]] = {}
        for pod in self.pods:
            for name in pod.claims:
                found.setdefault(f"{pod.namespace}/{name}", []).append(pod)
        return found
