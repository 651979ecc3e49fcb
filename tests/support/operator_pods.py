"""Generate one of every kind of pod that the operator creates, for tests of pod permissions and policies."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import curve_operator
from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Container
from curve_operator import names
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.controllers.cluster import deletion, earlier_data, image_checks
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.filesystem import objectserver
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import ObservedFilesystem, ReportedState, StoreVolume
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_operator.model.actions import Apply
from curve_operator.model.observed import MdsView, ObservedCluster
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings
from curve_storage.model.feature_level import LEVEL

Manifest = dict[str, Any]
NODES = [Node(f"n{index}", {"kubernetes.io/arch": "arm64"}) for index in range(3)]
MDS = MdsView(cluster_id="c-1", health="healthy", level=LEVEL)
TEMPLATES = {"dashboard", "elected", "etcd", "fs-worker", "objectserver", "replicas"}
"""The templates that contain pods. `workloads` must cover all of them."""


def _cluster(spec: Manifest, namespace: str) -> tuple[Manifest, ClusterSettings]:
    metadata = {"name": "curve", "namespace": namespace, "uid": "u", "finalizers": [names.FINALIZER]}
    resource = {"metadata": metadata, "spec": spec}
    settings = parse_cluster(from_manifest(CurveCluster, resource), default_image="curve:test")
    assert not settings.problems
    return resource, settings


def _by_name(items: list[Manifest]) -> dict[tuple[str, str], Manifest]:
    return {(item["kind"], item["metadata"]["name"]): item for item in items}


def cluster_objects(spec: Manifest, namespace: str, rounds: int = 3) -> list[Manifest]:
    """Return the objects that `rounds` reconciles create on `NODES`, assuming that each becomes ready immediately."""
    resource, settings = _cluster(spec, namespace)
    made: list[Manifest] = []
    for _ in range(rounds):
        observed = ObservedCluster(from_manifest(CurveCluster, resource), OwnedObjects(made), nodes=NODES, mds_view=MDS)
        plan, _ = make_plan(settings, observed, datetime.now(UTC))
        made += [{**each.manifest, "status": {"readyReplicas": 1}} for each in plan.actions if isinstance(each, Apply)]
    return list(_by_name(made).values())


def workloads(spec: Manifest, namespace: str) -> list[Manifest]:
    """Return the workloads of a cluster, its survey, an image check, its deletion, and its object servers."""
    directory = Path(curve_operator.__file__).with_name("templates")
    with_pods = {path.name.split(".")[0] for path in directory.iterdir() if "containers:" in path.read_text()}
    assert with_pods == TEMPLATES, "a template with pods was added or removed; update TEMPLATES and workloads()"
    resource, settings = _cluster(spec, namespace)
    made = cluster_objects(spec, namespace)
    filesystem = {"metadata": {**resource["metadata"], "name": "shared"}, "spec": {}}
    plan = FilesystemPlan()
    answers = ReportedState(volume=StoreVolume(1, "", 1 << 40, "shared"))
    seen = ObservedFilesystem(
        from_manifest(CurveFilesystem, filesystem), from_manifest(CurveCluster, resource), settings, answers
    )
    objectserver.plan_object_servers(
        parse_filesystem(from_manifest(CurveFilesystem, filesystem)), settings, seen, datetime.now(UTC), plan
    )
    observed = ObservedCluster(from_manifest(CurveCluster, resource), OwnedObjects(made), nodes=NODES)
    found = [
        *made,
        *(dict(action.manifest) for action in plan.actions if isinstance(action, Apply)),
        *deletion.wipe_jobs(settings, observed),
        *earlier_data.survey_jobs(settings, place_daemons(settings, observed)).values(),
        image_checks.build_job(settings, NODES[-1].name, Container(name="mds", image=settings.image)),
    ]
    return [item for item in found if "template" in item.get("spec", {})]


def pod_of(workload: Manifest) -> Manifest:
    """Return the pod that a workload's controller would create."""
    template = workload["spec"]["template"]
    name = workload["metadata"]["name"]
    claims = [
        {"name": each["metadata"]["name"], "persistentVolumeClaim": {"claimName": name}}
        for each in workload["spec"].get("volumeClaimTemplates", ())
    ]
    metadata = {**template["metadata"], "name": name, "namespace": workload["metadata"]["namespace"]}
    spec = {**template["spec"], "volumes": [*claims, *template["spec"].get("volumes", ())]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def role_of(pod: Manifest) -> str:
    labels = pod["metadata"]["labels"]
    return str(labels.get(names.LABEL_COMPONENT) or labels[names.LABEL_NAME])
