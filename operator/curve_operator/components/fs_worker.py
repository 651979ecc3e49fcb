"""Plan the Deployment of `curve-fs-worker`, which compacts files and frees space in all file systems of a cluster.

The worker has no data and serves no I/O, so it has no disruption budget and does not affect the cluster's health. Two
workers do no harm, so a replacement may start before the old pod is known to have stopped.
"""

from typing import Any

from curve_kube.objects.core import ConfigMap
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Deployment
from curve_operator import names
from curve_operator.model import daemon_config
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import (
    ObservedCluster,
    component_of,
    creation_failure,
    is_rolled_out,
    pod_failure,
    ready_replicas,
)
from curve_operator.model.settings import ClusterSettings, MetaserverSettings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects, plan_rollout

FILE = "fs-worker.yaml"
HTTP_PORT = 6951
REQUESTS = {"requests": {"cpu": "20m", "memory": "64Mi"}}


def plan_worker(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Plan the Deployment and ConfigMap of the maintenance worker, which a cluster with metaservers needs.

    Call this after planning the other daemons, because they are updated first.
    """
    desired = settings.metaserver
    name = names.worker_name(settings.name)
    # The worker is created only when metaservers are both desired and deployed, and deleted only when they are neither.
    # In between, it is left as it is.
    if desired is None and not observed.existing("metaserver"):
        for kind in (Deployment, ConfigMap):
            if observed.get(kind, name) is not None:
                plan.add(Delete(kind, name, "the cluster no longer has metaservers"))
    if desired is None or not observed.existing("metaserver"):
        return
    config = _configuration(settings, desired)
    plan_objects(plan, [manifests.config_map(settings, name, names.FS_WORKER, {FILE: config})], observed.objects)
    live = observed.get(Deployment, name)
    gate = "the other daemons must be updated first" if plan.updating else ""
    plan_rollout(plan, "maintenance worker", [_workload(settings, desired, config)], observed.objects, gate=gate)
    failures = (
        f" ({pod.name}: {text})"
        for pod in observed.pods
        if component_of(pod) == names.FS_WORKER and _is_current(pod) and (text := pod_failure(pod))
    )
    why = f" ({refusal})" if (refusal := creation_failure(live)) else next(failures, "")
    if why or (live is not None and not ready_replicas(live)):
        plan.wait_for(f"the maintenance worker to be ready{why}")
    # The ready pod may still be the old one, which a Deployment keeps until its successor is ready.
    elif live is not None and (not is_rolled_out(live) or live.status.replicas > 1):
        plan.updating = True
        plan.wait_for("the previous maintenance worker to be replaced")


def _is_current(pod: Pod) -> bool:
    """Return whether the Deployment still counts on a pod. Evicted pods remain listed after they were replaced."""
    return not pod.has_ended and not pod.is_deleting


def _configuration(settings: ClusterSettings, desired: MetaserverSettings) -> str:
    config: dict[str, Any] = {
        "mds": settings.mds_addresses,
        "http": f"0.0.0.0:{HTTP_PORT}",
        "log_level": settings.log_level,
        "tls": daemon_config.TLS,
    }
    return daemon_config.dump(daemon_config.merge(config, desired.worker.config))


def _workload(settings: ClusterSettings, desired: MetaserverSettings, config: str) -> Manifest:
    name = names.worker_name(settings.name)
    pods = desired.worker
    return manifests.render(
        settings,
        "fs-worker.yaml.j2",
        name=name,
        labels=names.labels(settings.name, names.FS_WORKER),
        pod_annotations={f"{names.GROUP}/config-hash": names.short_hash(config, 16)},
        pods=manifests.with_quick_eviction(pods),
        affinity={"nodeAffinity": pods.node_affinity} if pods.node_affinity else {},
        account=desired.worker_account,
        image=settings.image,
        http_port=HTTP_PORT,
        resources=pods.resources or REQUESTS,
        sources=manifests.administrator_sources(settings, name),
    )
