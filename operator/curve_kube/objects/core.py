"""Nodes, namespaces, Secrets, ConfigMaps, Services, NetworkPolicies, quotas, events and Leases."""

import base64
from typing import ClassVar, Final

from msgspec import field

from curve_kube.objects.meta import (
    Condition,
    KubeObject,
    ObjectReference,
    Record,
    Requirement,
    Resource,
    is_true,
)

OUT_OF_SERVICE: Final = "node.kubernetes.io/out-of-service"
"""The key of the taint by which an administrator declares that a node is shut down."""


class Taint(Record, frozen=True):
    """A mark that keeps pods off a node."""

    key: str = ""
    value: str = ""
    effect: str = ""


class NodeSpec(Record, frozen=True):
    """The spec of a node."""

    unschedulable: bool = False
    taints: tuple[Taint, ...] = ()


class NodeInfo(Record, frozen=True):
    """The software of a node."""

    kernel_version: str = ""
    kubelet_version: str = ""
    os_image: str = ""
    architecture: str = ""


class NodeStatus(Record, frozen=True):
    """The status of a node. `volumes_in_use` are those that its kubelet has mounted."""

    conditions: tuple[Condition, ...] = ()
    node_info: NodeInfo = field(default_factory=NodeInfo)
    volumes_in_use: tuple[str, ...] = ()
    capacity: dict[str, str] = {}
    allocatable: dict[str, str] = {}


class Node(KubeObject, frozen=True):
    """A node."""

    resource: ClassVar[Resource] = Resource("v1", "Node", "nodes", is_namespaced=False)
    spec: NodeSpec = field(default_factory=NodeSpec)
    status: NodeStatus = field(default_factory=NodeStatus)

    @property
    def is_ready(self) -> bool:
        return is_true(self.status.conditions, "Ready")

    @property
    def is_out_of_service(self) -> bool:
        return any(each.key == OUT_OF_SERVICE for each in self.spec.taints)


class Namespace(KubeObject, frozen=True):
    """A namespace."""

    resource: ClassVar[Resource] = Resource("v1", "Namespace", "namespaces", is_namespaced=False)


class Secret(KubeObject, frozen=True):
    """A Secret. The values of `data` are in base64."""

    resource: ClassVar[Resource] = Resource("v1", "Secret", "secrets")
    data: dict[str, str] = {}

    def value(self, key: str) -> bytes:
        """Return the decoded value of a key, or empty bytes if it is missing or not valid base64."""
        try:
            return base64.b64decode(self.data.get(key, ""), validate=True)
        except ValueError:
            return b""


class ConfigMap(KubeObject, frozen=True):
    """A ConfigMap."""

    resource: ClassVar[Resource] = Resource("v1", "ConfigMap", "configmaps")
    data: dict[str, str] = {}


class ServiceSpec(Record, frozen=True):
    """The spec of a Service."""

    cluster_ip: str = field(default="", name="clusterIP")


class Service(KubeObject, frozen=True):
    """A Service."""

    resource: ClassVar[Resource] = Resource("v1", "Service", "services")
    spec: ServiceSpec = field(default_factory=ServiceSpec)


class NetworkPolicy(KubeObject, frozen=True):
    """A NetworkPolicy."""

    resource: ClassVar[Resource] = Resource("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies")


class ScopeRequirement(Record, frozen=True):
    """One expression of a quota's selector, such as `PriorityClass In (high)`."""

    scope_name: str = ""
    operator: str = ""
    values: tuple[str, ...] = ()

    def to_requirement(self) -> Requirement:
        return Requirement(key=self.scope_name, operator=self.operator, values=self.values)


class ScopeSelector(Record, frozen=True):
    """The requirements that an object must all meet to count towards a quota."""

    match_expressions: tuple[ScopeRequirement, ...] = ()


class QuotaSpec(Record, frozen=True):
    """The spec of a ResourceQuota. With `scopes` or a `scope_selector`, it counts only some objects."""

    scopes: tuple[str, ...] = ()
    scope_selector: ScopeSelector | None = None


class QuotaStatus(Record, frozen=True):
    """The limits of a ResourceQuota and their use, as quantities by the name of the resource."""

    hard: dict[str, str] = {}
    used: dict[str, str] = {}


class ResourceQuota(KubeObject, frozen=True):
    """The limits of a namespace."""

    resource: ClassVar[Resource] = Resource("v1", "ResourceQuota", "resourcequotas")
    spec: QuotaSpec = field(default_factory=QuotaSpec)
    status: QuotaStatus = field(default_factory=QuotaStatus)


class Limit(Record, frozen=True):
    """What a LimitRange imposes on each Container, Pod or PersistentVolumeClaim, as quantities by resource."""

    type: str = ""
    default: dict[str, str] = {}
    max: dict[str, str] = {}


class LimitRangeSpec(Record, frozen=True):
    """The spec of a LimitRange."""

    limits: tuple[Limit, ...] | None = None


class LimitRange(KubeObject, frozen=True):
    """The default and maximum resources of a namespace's objects."""

    resource: ClassVar[Resource] = Resource("v1", "LimitRange", "limitranges")
    spec: LimitRangeSpec = field(default_factory=LimitRangeSpec)


class EventSeries(Record, frozen=True):
    """The repetitions of an event."""

    last_observed_time: str = ""


class Event(KubeObject, frozen=True):
    """An event. Which of its times is set depends on the version of the API that its writer has used."""

    resource: ClassVar[Resource] = Resource("v1", "Event", "events")
    involved_object: ObjectReference = field(default_factory=ObjectReference)
    type: str = ""
    reason: str = ""
    message: str = ""
    last_timestamp: str | None = None
    event_time: str | None = None
    series: EventSeries = field(default_factory=EventSeries)


class LeaseSpec(Record, frozen=True):
    """Who holds a Lease, and when they last renewed it."""

    holder_identity: str = ""
    lease_duration_seconds: int = 0
    lease_transitions: int = 0
    renew_time: str = ""


class Lease(KubeObject, frozen=True):
    """The Lease of a leader election, or the heartbeat of a kubelet."""

    resource: ClassVar[Resource] = Resource("coordination.k8s.io/v1", "Lease", "leases")
    spec: LeaseSpec = field(default_factory=LeaseSpec)
