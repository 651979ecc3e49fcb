"""Pods, with their containers and volumes.

A field of the type `Present` keeps only whether it is set, and none of its contents.
"""

from typing import ClassVar

from msgspec import field

from curve_kube.objects.meta import MIRROR_POD, Condition, KubeObject, ObjectMeta, Present, Record, Resource, is_true
from curve_kube.objects.scheduling import Affinity, Toleration


class ClaimSource(Record, frozen=True):
    """The PVC behind a pod's volume. Kubernetes does not check that `claim_name` is a valid name."""

    claim_name: str = ""
    read_only: bool = False


class HostPathSource(Record, frozen=True):
    """The directory or device of the node behind a pod's volume."""

    path: str = ""


class LocalReference(Record, frozen=True):
    """A reference to an object in the same namespace."""

    name: str = ""


class SecretSource(Record, frozen=True):
    """The Secret behind a pod's volume."""

    secret_name: str = ""


class Projection(Record, frozen=True):
    """One source of a projected volume. `secret` is None if it has another type."""

    secret: LocalReference | None = None


class ProjectedSource(Record, frozen=True):
    """The sources of a projected volume."""

    sources: tuple[Projection, ...] | None = None


class PodVolume(Record, frozen=True):
    """A volume of a pod. It has exactly one source, which may be of a type that is not listed here, such as `nfs`."""

    name: str = ""
    persistent_volume_claim: ClaimSource | None = None
    ephemeral: Present | None = None
    host_path: HostPathSource | None = None
    config_map: Present | None = None
    secret: SecretSource | None = None
    projected: ProjectedSource | None = None
    downward_api: Present | None = field(default=None, name="downwardAPI")
    empty_dir: Present | None = None
    image: Present | None = None
    git_repo: Present | None = None
    csi: Present | None = None

    @property
    def has_claim(self) -> bool:
        return self.persistent_volume_claim is not None or self.ephemeral is not None

    @property
    def has_writable_claim(self) -> bool:
        """Whether the volume has a PVC, and the pod does not ask the kubelet to mount that read-only."""
        return self.has_claim and not (self.persistent_volume_claim and self.persistent_volume_claim.read_only)

    @property
    def secret_names(self) -> list[str]:
        """The names of the Secrets whose contents the volume has."""
        if self.secret is not None:
            return [self.secret.secret_name]
        sources = self.projected.sources if self.projected is not None else None
        return [each.secret.name for each in sources or () if each.secret is not None]

    @property
    def is_node_local(self) -> bool:
        """Whether a pod on another node cannot share the volume's data. `csi` is an inline volume."""
        generated = (self.config_map, self.secret, self.projected, self.downward_api, self.image, self.git_repo)
        return any(source is not None for source in (*generated, self.empty_dir, self.host_path, self.csi))


class VolumeUse(Record, frozen=True):
    """A container's use of one of its pod's volumes, as a mount or as a raw device."""

    name: str = ""


class ContainerPort(Record, frozen=True):
    """A port on which a container listens."""

    name: str = ""
    container_port: int = 0


class Resources(Record, frozen=True):
    """The quantities that a container requests and may use, by the name of the resource."""

    requests: dict[str, str | float] = {}
    limits: dict[str, str | float] = {}


class Container(Record, frozen=True):
    """The spec of a container."""

    name: str = ""
    image: str = ""
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    ports: tuple[ContainerPort, ...] = ()
    volume_mounts: tuple[VolumeUse, ...] = ()
    volume_devices: tuple[VolumeUse, ...] = ()
    resources: Resources = field(default_factory=Resources)


class PodSpec(Record, frozen=True):
    """The spec of a pod. `node_name` is empty until the pod is scheduled."""

    node_name: str = ""
    init_containers: tuple[Container, ...] = ()
    containers: tuple[Container, ...] = ()
    volumes: tuple[PodVolume, ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    node_selector: dict[str, str] = {}
    affinity: Affinity = field(default_factory=Affinity)
    priority_class_name: str = ""
    image_pull_secrets: tuple[LocalReference, ...] = ()


class PodTemplate(Record, frozen=True):
    """The template from which a workload creates its pods."""

    metadata: ObjectMeta = field(default_factory=ObjectMeta)
    spec: PodSpec = field(default_factory=PodSpec)


class Waiting(Record, frozen=True):
    """Why a container has not started."""

    reason: str = ""
    message: str = ""


class Running(Record, frozen=True):
    """Since when a container has been running."""

    started_at: str = ""


class Terminated(Record, frozen=True):
    """How a container ended."""

    exit_code: int = 0
    reason: str = ""
    message: str = ""
    started_at: str = ""
    finished_at: str = ""


class ContainerState(Record, frozen=True):
    """The state of a container. At most one field is set."""

    waiting: Waiting | None = None
    running: Running | None = None
    terminated: Terminated | None = None


class ContainerStatus(Record, frozen=True):
    """The status of a container. `last_state` is that of the run before the latest restart."""

    name: str = ""
    ready: bool = False
    restart_count: int = 0
    state: ContainerState = field(default_factory=ContainerState)
    last_state: ContainerState = field(default_factory=ContainerState)


class PodAddress(Record, frozen=True):
    """One of a pod's IP addresses."""

    ip: str = ""


class PodStatus(Record, frozen=True):
    """The status of a pod."""

    phase: str = ""
    reason: str = ""
    message: str = ""
    pod_ip: str = field(default="", name="podIP")
    pod_ips: tuple[PodAddress, ...] = field(default=(), name="podIPs")
    conditions: tuple[Condition, ...] = ()
    init_container_statuses: tuple[ContainerStatus, ...] = ()
    container_statuses: tuple[ContainerStatus, ...] = ()


class Pod(KubeObject, frozen=True):
    """A pod."""

    resource: ClassVar[Resource] = Resource("v1", "Pod", "pods")
    spec: PodSpec = field(default_factory=PodSpec)
    status: PodStatus = field(default_factory=PodStatus)

    @property
    def is_ready(self) -> bool:
        return is_true(self.status.conditions, "Ready")

    @property
    def is_static(self) -> bool:
        """Whether a kubelet has made up the pod, with a name, labels and spec of its choice.

        A kubelet can create only pods with this annotation, and the API server lets nobody add or remove it later.
        """
        return MIRROR_POD in self.metadata.annotations

    @property
    def has_ended(self) -> bool:
        return self.status.phase in ("Succeeded", "Failed")

    def claim_name_of(self, volume: PodVolume) -> str:
        """Return the name of the PVC behind one of the pod's volumes, which must have one."""
        if volume.persistent_volume_claim is not None:
            return volume.persistent_volume_claim.claim_name
        # Kubernetes gives this name to the PVC of an ephemeral volume.
        return f"{self.name}-{volume.name}"

    @property
    def claim_names(self) -> list[str]:
        """The names of the pod's PVCs, including those of its ephemeral volumes."""
        return [self.claim_name_of(volume) for volume in self.spec.volumes if volume.has_claim]

    @property
    def used_claim_names(self) -> list[str]:
        """The names of the PVCs that a container uses. Kubernetes attaches the others too, but never mounts them."""
        containers = (*self.spec.init_containers, *self.spec.containers)
        used = {use.name for each in containers for use in (*each.volume_mounts, *each.volume_devices)}
        return [self.claim_name_of(volume) for volume in self.spec.volumes if volume.has_claim and volume.name in used]
