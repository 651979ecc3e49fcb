"""The metadata, references and conditions that all kinds of Kubernetes objects share."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import msgspec

Manifest = dict[str, Any]
"""An object as plain JSON, for what Curve writes, copies or compares whole. A `Record` has only the fields it reads."""

MIRROR_POD: Final = "kubernetes.io/config.mirror"
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
BIND_COMPLETED: Final = "pv.kubernetes.io/bind-completed"
BOUND_BY_CONTROLLER: Final = "pv.kubernetes.io/bound-by-controller"
PROVISIONED_BY: Final = "pv.kubernetes.io/provisioned-by"
HELM_RELEASE: Final = "meta.helm.sh/release-name"
HELM_NAMESPACE: Final = "meta.helm.sh/release-namespace"
ADOPTION_ANNOTATIONS: Final = (HELM_RELEASE, HELM_NAMESPACE, "cnpg.io/nodeSerial", "cnpg.io/pvcStatus")
"""Helm and CloudNativePG adopt an existing object only if it has these annotations."""
FOREIGN_ANNOTATIONS: Final = frozenset(
    {MIRROR_POD, SELECTED_NODE, BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONED_BY, *ADOPTION_ANNOTATIONS}
)
"""The annotations of other projects that Curve reads."""


@dataclass(frozen=True)
class Resource:
    """The names under which the API server offers a kind, such as "apps/v1", "Deployment" and "deployments"."""

    api_version: str
    kind: str
    plural: str
    is_namespaced: bool = True


class Record(msgspec.Struct, frozen=True, rename="camel"):
    """A part of a Kubernetes object. Every field needs a default, because the API server omits empty values."""


class Present(Record, frozen=True):
    """A part of an object of which only the presence matters."""


class ObjectReference(Record, frozen=True):
    """A reference to another object, which need not exist."""

    kind: str = ""
    namespace: str = ""
    name: str = ""
    uid: str = ""


class OwnerReference(Record, frozen=True):
    """An object on which this one depends. At most one owner is the `controller`."""

    api_version: str = ""
    kind: str = ""
    name: str = ""
    uid: str = ""
    controller: bool = False


class ManagedFields(Record, frozen=True):
    """When one client last changed an object."""

    manager: str = ""
    time: str = ""


class ObjectMeta(Record, frozen=True):
    """The metadata of an object.

    `annotations` has only Curve's own and the FOREIGN_ANNOTATIONS, because a tenant can store 256 KiB in the others.
    """

    foreign_annotations: ClassVar[frozenset[str]] = FOREIGN_ANNOTATIONS
    name: str = ""
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    generation: int = 0
    creation_timestamp: str = ""
    deletion_timestamp: str = ""
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    finalizers: tuple[str, ...] = ()
    owner_references: tuple[OwnerReference, ...] = ()
    managed_fields: tuple[ManagedFields, ...] = ()

    def __post_init__(self) -> None:
        kept = {
            key: value for key, value in self.annotations.items() if _is_own(key) or key in self.foreign_annotations
        }
        msgspec.structs.force_setattr(self, "annotations", kept)

    @property
    def controller(self) -> OwnerReference | None:
        """The owner that manages the object, such as the Job of a pod."""
        return next((owner for owner in self.owner_references if owner.controller), None)


def _is_own(annotation: str) -> bool:
    domain = annotation.partition("/")[0]
    return domain == "curve.io" or domain.endswith(".curve.io")


class KubeObject(Record, frozen=True):
    """The base class of all kinds.

    Attributes:
        decode_error: Why a part of a listed object could not be decoded, or "". That part has its default values, which
            must not be taken for facts.
    """

    resource: ClassVar[Resource]
    metadata: ObjectMeta = msgspec.field(default_factory=ObjectMeta)
    decode_error: str = ""

    @property
    def name(self) -> str:
        return self.metadata.name

    @property
    def namespace(self) -> str:
        return self.metadata.namespace

    @property
    def uid(self) -> str:
        return self.metadata.uid

    @property
    def is_deleting(self) -> bool:
        return bool(self.metadata.deletion_timestamp)


class Condition(Record, frozen=True):
    """One aspect of an object's state. `status` is "True", "False" or "Unknown"."""

    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""
    last_transition_time: str = ""


def find_condition(conditions: Iterable[Condition], condition_type: str) -> Condition | None:
    return next((condition for condition in conditions if condition.type == condition_type), None)


def is_true(conditions: Iterable[Condition], condition_type: str) -> bool:
    """Return whether the condition of this type is present and has the status "True"."""
    condition = find_condition(conditions, condition_type)
    return condition is not None and condition.status == "True"


class Requirement(Record, frozen=True):
    """One expression of a selector, such as `zone In (a, b)`."""

    key: str = ""
    operator: str = ""
    values: tuple[str, ...] = ()


class LabelSelector(Record, frozen=True):
    """A query for objects by their labels. An empty one selects all."""

    match_labels: dict[str, str] = {}
    match_expressions: tuple[Requirement, ...] = ()

    def matches(self, labels: Mapping[str, str]) -> bool:
        for expression in self.match_expressions:
            # Exists and DoesNotExist have no values.
            is_present = expression.key in labels and (
                not expression.values or labels[expression.key] in expression.values
            )
            # In and Exists require a match, and NotIn and DoesNotExist forbid one.
            if is_present != (expression.operator in ("In", "Exists")):
                return False
        return self.match_labels.items() <= labels.items()
