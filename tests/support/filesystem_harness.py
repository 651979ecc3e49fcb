"""Reconcile a CurveFilesystem without Kubernetes, feeding each plan's actions into the next observed state."""

from datetime import UTC, datetime
from typing import Any

from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observe import group_by_store
from curve_operator.controllers.filesystem.observed import (
    FilesystemRecord,
    ObservedFilesystem,
    ReportedState,
    StoreObjects,
)
from curve_operator.controllers.filesystem.plan import make_plan
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_operator.controllers.filesystem.status import build_status
from curve_operator.model.actions import Apply, Delete, SetFinalizers
from curve_operator.model.daemon_config import merge
from curve_operator.model.placement import Node
from curve_storage.fs.protocol.model import QuotaUsage

START = datetime(2026, 1, 1, tzinfo=UTC)
RECORD = FilesystemRecord("shared", 5, "curve://shared-objects.curve.svc:6900", partitions=3)
EMPTY = ReportedState(cluster_id="c-1", record=RECORD, usage=QuotaUsage(files=1))


class FilesystemHarness:
    """The simulated state of one CurveFilesystem in a ready cluster."""

    def __init__(self, given: dict[str, Any] | None = None) -> None:
        """Create the harness. `given` holds spec fields that are merged into the resource on every reconcile."""
        self.now = START
        self.resource: dict[str, Any] = {"metadata": {"name": "shared", "namespace": "curve"}, "spec": {}}
        self.given = given or {}
        self.cluster: Any = {
            "metadata": {"name": "curve", "namespace": "curve", "uid": "u", "generation": 1},
            "spec": {"storage": {"nodeSelector": {}}, "metaserver": {}},
            "status": {"phase": "Ready", "observedGeneration": 1, "poolCreated": True},
        }
        self.answers = ReportedState(cluster_id="c-1")
        self.objects: dict[tuple[str, str], Any] = {}
        self.volumes: tuple[str, ...] = ()
        self.pods: tuple[Any, ...] = ()
        self.nodes: tuple[Node, ...] = ()

    def step(self) -> FilesystemPlan:
        """Run one reconcile, apply its actions to the simulated objects, and return the plan."""
        self.resource["spec"] = merge(self.given, self.resource["spec"])
        resource = from_manifest(CurveFilesystem, self.resource)
        cluster = from_manifest(CurveCluster, self.cluster) if self.cluster else None
        added = group_by_store(resource.name, self.objects.values(), [])
        seen = ObservedFilesystem(
            resource,
            cluster,
            parse_cluster(cluster, default_image="curve:1") if cluster else None,
            self.answers,
            added.pop(0, StoreObjects()).objects,
            [from_manifest(Pod, pod) for pod in self.pods],
            persistent_volumes=self.volumes,
            nodes=self.nodes,
            added_objects=added,
        )
        wanted = parse_filesystem(resource)
        plan = make_plan(wanted, seen, self.now)
        self.status = build_status(wanted, seen, plan, self.now)
        self.resource["status"] = self.status.model_dump(by_alias=True)
        for action in plan.actions:
            match action:
                case Apply(manifest=manifest):
                    key = manifest["kind"], manifest["metadata"]["name"]
                    self.objects[key] = merge(self.objects.get(key, {}), dict(manifest))
                case Delete(kind=kind, name=name):
                    del self.objects[kind, name]
                case SetFinalizers(finalizers=finalizers):
                    self.resource["metadata"]["finalizers"] = list(finalizers)
        return plan

    def delete(self, *, confirmed: bool = False) -> None:
        self.resource["metadata"]["deletionTimestamp"] = self.now.isoformat()
        if confirmed:
            self.resource["metadata"]["annotations"] = {names.ANNOTATION_CONFIRM: "shared"}

    def released(self) -> bool:
        """Reconcile twice, and return whether the finalizers have been removed."""
        self.step()
        self.step()
        return not self.resource["metadata"]["finalizers"]
