"""The kinds that run pods or protect them from eviction."""

from typing import ClassVar

from msgspec import field

from curve_kube.objects.meta import Condition, KubeObject, Record, Resource
from curve_kube.objects.pods import PodTemplate
from curve_kube.objects.storage import PersistentVolumeClaim


class ClaimRetention(Record, frozen=True):
    """Whether a StatefulSet deletes the PVCs of the replicas that it no longer has."""

    when_scaled: str = "Retain"


class WorkloadSpec(Record, frozen=True):
    """The spec of a StatefulSet or a Deployment. Only a StatefulSet has the fields about PVCs."""

    replicas: int = 1
    template: PodTemplate = field(default_factory=PodTemplate)
    volume_claim_templates: tuple[PersistentVolumeClaim, ...] = ()
    persistent_volume_claim_retention_policy: ClaimRetention = field(default_factory=ClaimRetention)


class WorkloadStatus(Record, frozen=True):
    """The status of a StatefulSet or a Deployment. Only a StatefulSet has revisions."""

    observed_generation: int = 0
    replicas: int = 0
    ready_replicas: int = 0
    updated_replicas: int = 0
    current_revision: str = ""
    update_revision: str = ""
    conditions: tuple[Condition, ...] = ()


class Workload(KubeObject, frozen=True):
    """What StatefulSets and Deployments have in common."""

    spec: WorkloadSpec = field(default_factory=WorkloadSpec)
    status: WorkloadStatus = field(default_factory=WorkloadStatus)


class StatefulSet(Workload, frozen=True):
    """A StatefulSet."""

    resource: ClassVar[Resource] = Resource("apps/v1", "StatefulSet", "statefulsets")


class Deployment(Workload, frozen=True):
    """A Deployment."""

    resource: ClassVar[Resource] = Resource("apps/v1", "Deployment", "deployments")


class DaemonSet(KubeObject, frozen=True):
    """A DaemonSet."""

    resource: ClassVar[Resource] = Resource("apps/v1", "DaemonSet", "daemonsets")


class JobStatus(Record, frozen=True):
    """The status of a Job, with the number of its pods in each state."""

    active: int = 0
    succeeded: int = 0
    failed: int = 0
    conditions: tuple[Condition, ...] = ()


class Job(KubeObject, frozen=True):
    """A Job."""

    resource: ClassVar[Resource] = Resource("batch/v1", "Job", "jobs")
    status: JobStatus = field(default_factory=JobStatus)


class PodDisruptionBudget(KubeObject, frozen=True):
    """A PodDisruptionBudget."""

    resource: ClassVar[Resource] = Resource("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets")
