"""Curve's own kinds, and the CustomResourceDefinitions that install them."""

from __future__ import annotations

from typing import ClassVar, Final

import msgspec

from curve_kube.objects.meta import Condition, KubeObject, LabelSelector, Manifest, Record, Resource

API: Final = "operator.curve.io/v1"


class CustomResourceDefinition(KubeObject, frozen=True):
    """The definition of a custom kind."""

    resource: ClassVar[Resource] = Resource(
        "apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions"
    )


class CustomResource(KubeObject, frozen=True):
    """One of Curve's own resources. `spec` and `status` are parsed by the models from which its CRD is generated."""

    spec: Manifest = {}
    status: Manifest = {}

    @property
    def conditions(self) -> tuple[Condition, ...]:
        return msgspec.convert(self.status.get("conditions") or (), tuple[Condition, ...])


class CurveCluster(CustomResource, frozen=True):
    """A storage cluster."""

    resource: ClassVar[Resource] = Resource(API, "CurveCluster", "curveclusters")


class CurveFilesystem(CustomResource, frozen=True):
    """A shared file system."""

    resource: ClassVar[Resource] = Resource(API, "CurveFilesystem", "curvefilesystems")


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
        return msgspec.convert(self.spec, ReplicationSpec)
