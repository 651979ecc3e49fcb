"""Curve's own kinds, and the CustomResourceDefinitions that install them."""

from typing import ClassVar, Final

import msgspec

from curve_kube.objects.decoding import convert
from curve_kube.objects.meta import (
    FOREIGN_ANNOTATIONS,
    Condition,
    KubeObject,
    LabelSelector,
    Manifest,
    ObjectMeta,
    Record,
    Resource,
)

API: Final = "operator.curve.io/v1"
LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"


class CustomResourceDefinition(KubeObject, frozen=True):
    """The definition of a custom kind."""

    resource: ClassVar[Resource] = Resource(
        "apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions", is_namespaced=False
    )


class CustomResource(KubeObject, frozen=True):
    """One of Curve's own resources. `spec` and `status` are parsed by the models from which its CRD is generated."""

    spec: Manifest = {}
    status: Manifest = {}

    @property
    def conditions(self) -> tuple[Condition, ...]:
        return convert(self.status.get("conditions") or (), tuple[Condition, ...])


class AppliedMeta(ObjectMeta, frozen=True):
    """Metadata that also keeps the manifest that kubectl last applied, in which the operator finds misspelt fields."""

    foreign_annotations: ClassVar[frozenset[str]] = FOREIGN_ANNOTATIONS | {LAST_APPLIED}


class CurveCluster(CustomResource, frozen=True):
    """A storage cluster."""

    resource: ClassVar[Resource] = Resource(API, "CurveCluster", "curveclusters")
    metadata: AppliedMeta = msgspec.field(default_factory=AppliedMeta)


class CurveFilesystem(CustomResource, frozen=True):
    """A shared file system."""

    resource: ClassVar[Resource] = Resource(API, "CurveFilesystem", "curvefilesystems")
    metadata: AppliedMeta = msgspec.field(default_factory=AppliedMeta)

    @property
    def cluster_name(self) -> str:
        """The name of the CurveCluster that holds the file system. It is in the same namespace."""
        return str(self.spec.get("clusterName", ""))


class CurveSnapshotSchedule(CustomResource, frozen=True):
    """A schedule for snapshots or backups."""

    resource: ClassVar[Resource] = Resource(API, "CurveSnapshotSchedule", "curvesnapshotschedules")


class ReplicatedClaims(Record, frozen=True):
    """The PVCs that a CurveReplication selects."""

    namespace: str = ""
    selector: LabelSelector = msgspec.field(default_factory=LabelSelector)


class ReplicationSpec(Record, frozen=True):
    """The spec of a CurveReplication, to which the API server has added the defaults of the CRD."""

    claims: ReplicatedClaims = msgspec.field(default_factory=ReplicatedClaims)
    initial_role: str = ""
    interval_seconds: int = 0
    storage_class_name: str = ""


class CurveReplication(CustomResource, frozen=True):
    """The replication of a group of PVCs to another site."""

    resource: ClassVar[Resource] = Resource(API, "CurveReplication", "curvereplications")

    @property
    def settings(self) -> ReplicationSpec:
        return convert(self.spec, ReplicationSpec)
