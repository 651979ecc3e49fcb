"""VolumeSnapshots, their contents and their classes."""

from typing import ClassVar, Final

from msgspec import field

from curve_kube.objects.meta import KubeObject, ObjectReference, Record, Resource
from curve_kube.objects.storage import DriverError

_API: Final = "snapshot.storage.k8s.io/v1"


class SnapshotSource(Record, frozen=True):
    """The PVC of which a snapshot is taken, or else the existing content that it imports."""

    persistent_volume_claim_name: str = ""
    volume_snapshot_content_name: str = ""


class SnapshotSpec(Record, frozen=True):
    """The spec of a VolumeSnapshot."""

    source: SnapshotSource = field(default_factory=SnapshotSource)
    volume_snapshot_class_name: str = ""


class SnapshotStatus(Record, frozen=True):
    """The status of a VolumeSnapshot. Its CRD allows a number or a quantity as `restore_size`."""

    bound_volume_snapshot_content_name: str = ""
    creation_time: str = ""
    ready_to_use: bool = False
    restore_size: str | int = ""
    error: DriverError | None = None


class VolumeSnapshot(KubeObject, frozen=True):
    """A snapshot or backup, as its namespace sees it."""

    resource: ClassVar[Resource] = Resource(_API, "VolumeSnapshot", "volumesnapshots")
    spec: SnapshotSpec = field(default_factory=SnapshotSpec)
    status: SnapshotStatus = field(default_factory=SnapshotStatus)


class ContentSource(Record, frozen=True):
    """The CSI ID of the volume of which a snapshot is taken, or else that of an existing snapshot."""

    volume_handle: str = ""
    snapshot_handle: str = ""


class ContentSpec(Record, frozen=True):
    """The spec of a VolumeSnapshotContent."""

    driver: str = ""
    deletion_policy: str = ""
    source: ContentSource = field(default_factory=ContentSource)
    volume_snapshot_class_name: str = ""
    source_volume_mode: str = ""
    volume_snapshot_ref: ObjectReference = field(default_factory=ObjectReference)


class ContentStatus(Record, frozen=True):
    """The status of a VolumeSnapshotContent. `creation_time` is in nanoseconds since 1970."""

    snapshot_handle: str = ""
    creation_time: int = 0
    restore_size: int = 0
    ready_to_use: bool = False
    error: DriverError | None = None


class VolumeSnapshotContent(KubeObject, frozen=True):
    """The link between a VolumeSnapshot and the driver's snapshot."""

    resource: ClassVar[Resource] = Resource(
        _API, "VolumeSnapshotContent", "volumesnapshotcontents", is_namespaced=False
    )
    spec: ContentSpec = field(default_factory=ContentSpec)
    status: ContentStatus = field(default_factory=ContentStatus)


class VolumeSnapshotClass(KubeObject, frozen=True):
    """A VolumeSnapshotClass."""

    resource: ClassVar[Resource] = Resource(_API, "VolumeSnapshotClass", "volumesnapshotclasses", is_namespaced=False)
    driver: str = ""
    deletion_policy: str = ""
    parameters: dict[str, str] = {}
