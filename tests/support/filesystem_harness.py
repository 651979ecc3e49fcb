"""Reconcile a CurveFilesystem without Kubernetes, feeding each plan's actions into the next observed state."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from curve_operator import names
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import FilesystemRecord, ObservedFilesystem, ReportedState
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
        cluster = self.cluster and parse_cluster(self.cluster, default_image="curve:1")
        first = dict(self.objects)
        added = dict[int, list[Any]]()
        for key, item in self.objects.items():
            if number := names.parse_added_store(item["metadata"].get("labels", {}).get(names.LABEL_INSTANCE, ""))[1]:
                added.setdefault(number, []).append(first.pop(key))
        seen = ObservedFilesystem(
            self.resource,
            self.cluster,
            cluster,
            self.answers,
            first,
            persistent_volumes=self.volumes,
            added_objects=added,
        )
        seen = replace(seen, pods=self.pods, nodes=self.nodes)
        wanted = parse_filesystem(self.resource)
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
