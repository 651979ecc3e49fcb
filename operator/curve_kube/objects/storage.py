"""PVCs, PersistentVolumes, their classes, drivers and attachments.

A field of the type `Present` records only that the object has this part, without its contents.
"""

from typing import ClassVar, Final

from msgspec import field

from curve_kube.objects.meta import Condition, KubeObject, LabelSelector, ObjectReference, Present, Record, Resource
from curve_kube.objects.scheduling import VolumeAffinity

_API: Final = "storage.k8s.io/v1"


class StorageAmount(Record, frozen=True):
    """A size as a Kubernetes quantity, such as "10Gi"."""

    storage: str = ""


class ClaimResources(Record, frozen=True):
    """The size that a PVC asks for."""

    requests: StorageAmount = field(default_factory=StorageAmount)


class ClaimSpec(Record, frozen=True):
    """The spec of a PVC.

    Attributes:
        storage_class_name: None asks for the default class, and "" for a volume without a class.
        volume_name: A tenant can set any name. Only the volume's `claim_ref` proves that it belongs to the PVC.
    """

    access_modes: tuple[str, ...] = ()
    storage_class_name: str | None = None
    volume_attributes_class_name: str = ""
    volume_mode: str = "Filesystem"
    volume_name: str = ""
    resources: ClaimResources = field(default_factory=ClaimResources)
    selector: LabelSelector | None = None
    data_source: ObjectReference | None = None
    data_source_ref: ObjectReference | None = None


class ClaimStatus(Record, frozen=True):
    """The status of a PVC."""

    phase: str = ""
    capacity: StorageAmount = field(default_factory=StorageAmount)
    conditions: tuple[Condition, ...] = ()


class PersistentVolumeClaim(KubeObject, frozen=True):
    """A PVC."""

    resource: ClassVar[Resource] = Resource("v1", "PersistentVolumeClaim", "persistentvolumeclaims")
    spec: ClaimSpec = field(default_factory=ClaimSpec)
    status: ClaimStatus = field(default_factory=ClaimStatus)


class CsiSource(Record, frozen=True):
    """The driver of a PersistentVolume, and the ID that the driver has given to the volume."""

    driver: str = ""
    volume_handle: str = ""
    fs_type: str = ""
    volume_attributes: dict[str, str] = {}


class LocalSource(Record, frozen=True):
    """A directory or a device on a node. `fs_type` is optional, and applies only to a device."""

    path: str = ""
    fs_type: str = ""


class VolumeSpec(Record, frozen=True):
    """The spec of a PersistentVolume. `claim_ref` remains after its PVC has been deleted."""

    csi: CsiSource | None = None
    host_path: Present | None = None
    local: LocalSource | None = None
    nfs: Present | None = None
    node_affinity: VolumeAffinity | None = None
    claim_ref: ObjectReference | None = None
    capacity: StorageAmount = field(default_factory=StorageAmount)
    access_modes: tuple[str, ...] = ()
    storage_class_name: str = ""
    volume_mode: str = "Filesystem"
    volume_attributes_class_name: str = ""
    persistent_volume_reclaim_policy: str = ""


class VolumeStatus(Record, frozen=True):
    """The status of a PersistentVolume."""

    phase: str = ""
    last_phase_transition_time: str = ""


class PersistentVolume(KubeObject, frozen=True):
    """A PersistentVolume."""

    resource: ClassVar[Resource] = Resource("v1", "PersistentVolume", "persistentvolumes", is_namespaced=False)
    spec: VolumeSpec = field(default_factory=VolumeSpec)
    status: VolumeStatus = field(default_factory=VolumeStatus)

    @property
    def driver(self) -> str:
        """The name of the volume's CSI driver, or "" if it has none."""
        return self.spec.csi.driver if self.spec.csi else ""

    @property
    def handle(self) -> str:
        """The volume's CSI ID, or "" if it has no CSI driver."""
        return self.spec.csi.volume_handle if self.spec.csi else ""


class StorageClass(KubeObject, frozen=True):
    """A StorageClass."""

    resource: ClassVar[Resource] = Resource(_API, "StorageClass", "storageclasses", is_namespaced=False)
    provisioner: str = ""
    mount_options: tuple[str, ...] = ()
    parameters: dict[str, str] = {}
    reclaim_policy: str = ""
    volume_binding_mode: str = ""
    allowed_topologies: tuple[Present, ...] = ()

    @property
    def waits_for_consumer(self) -> bool:
        """Whether a PVC of this class gets its volume only when a pod uses it."""
        return self.volume_binding_mode == "WaitForFirstConsumer"


class VolumeAttributesClass(KubeObject, frozen=True):
    """A set of parameters that can be changed on an existing volume."""

    resource: ClassVar[Resource] = Resource(
        _API, "VolumeAttributesClass", "volumeattributesclasses", is_namespaced=False
    )
    driver_name: str = ""


class DriverSpec(Record, frozen=True):
    """The spec of a CSIDriver."""

    attach_required: bool = True


class CSIDriver(KubeObject, frozen=True):
    """The registration of a CSI driver."""

    resource: ClassVar[Resource] = Resource(_API, "CSIDriver", "csidrivers", is_namespaced=False)
    spec: DriverSpec = field(default_factory=DriverSpec)


class CSIStorageCapacity(KubeObject, frozen=True):
    """The free space that a StorageClass has on the nodes that `node_topology` selects. None selects no node."""

    resource: ClassVar[Resource] = Resource(_API, "CSIStorageCapacity", "csistoragecapacities")
    storage_class_name: str = ""
    node_topology: LabelSelector | None = None
    capacity: str = ""


class AttachmentSource(Record, frozen=True):
    """The volume of a VolumeAttachment."""

    persistent_volume_name: str = ""


class AttachmentSpec(Record, frozen=True):
    """The spec of a VolumeAttachment."""

    node_name: str = ""
    source: AttachmentSource = field(default_factory=AttachmentSource)


class DriverError(Record, frozen=True):
    """The latest error that a CSI driver has returned for an object."""

    message: str = ""


class AttachmentStatus(Record, frozen=True):
    """The status of a VolumeAttachment. `attachment_metadata` is the driver's publish context."""

    attached: bool = False
    attachment_metadata: dict[str, str] = {}
    attach_error: DriverError = field(default_factory=DriverError)
    detach_error: DriverError = field(default_factory=DriverError)


class VolumeAttachment(KubeObject, frozen=True):
    """The request to attach a volume to a node."""

    resource: ClassVar[Resource] = Resource(_API, "VolumeAttachment", "volumeattachments", is_namespaced=False)
    spec: AttachmentSpec = field(default_factory=AttachmentSpec)
    status: AttachmentStatus = field(default_factory=AttachmentStatus)
