"""Find out whether a node can run a daemon's new image, before the daemon is stopped there.

A *check* is a Job on that node which runs a program of the image and exits. It also leaves the image on the node, so
the daemon is not down for the duration of a download. A check exists only while a restart is waiting for it. This
module performs no I/O.
"""

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from curve_kube.objects.meta import Manifest, is_true
from curve_kube.objects.pods import Container, Pod
from curve_kube.objects.workloads import Job
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.controllers.cluster.confirmation import is_on_usable_node
from curve_operator.model.actions import Action, Apply, Delete, Restart
from curve_operator.model.observed import ObservedCluster, component_of, parse_time, pod_failure
from curve_operator.model.obstacles import Obstacle, ObstacleReason
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests
from curve_operator.planning.scheduling import spec_of
from curve_storage.untrusted import printable

COMPONENT = "image-check"
REPEAT_AFTER = timedelta(minutes=1)
"""The age at which a Job that has failed is replaced. A pull that fails needs no new Job, as the kubelet retries it."""
OVERDUE_AFTER = timedelta(minutes=5)
"""The age from which an unfinished Job is reported as a problem. It keeps running, because the pull may be slow."""


@dataclass
class ImageChecks:
    """The state of the checks that a plan needs.

    Attributes:
        actions: The actions on the Jobs.
        obstacles: Why StatefulSets must not restart yet, by their names.
        unstarted: The manifests of the unfinished Jobs that have no pod.
    """

    actions: list[Action] = field(default_factory=list)
    obstacles: dict[str, Obstacle] = field(default_factory=dict)
    unstarted: list[Manifest] = field(default_factory=list)


def plan_image_checks(
    settings: ClusterSettings,
    observed: ObservedCluster,
    restarts: Sequence[Restart],
    now: datetime,
    refused: Collection[str] = (),
) -> ImageChecks:
    """Plan the checks that these restarts need, and the deletion of all others.

    `refused` names the Jobs whose pods the API server does not admit. They are left out, or a LimitRange or a full
    ResourceQuota that admits the daemons would prevent all upgrades.
    """
    checks = ImageChecks()
    # The daemons of one node share a check.
    results: dict[str, Obstacle | None] = {}
    for restart in restarts:
        container = spec_of(restart.workload).template.spec.containers[0]
        obstacles = []
        for pod in restart.pods:
            if _needs_check(settings, observed, pod, container.image):
                job = build_job(settings, pod.spec.node_name, container)
                name = job["metadata"]["name"]
                if name in refused:
                    continue
                if name not in results:
                    results[name] = _follow_check(observed, job, now, checks)
                if obstacle := results[name]:
                    obstacles.append(obstacle)
        if obstacles:
            # A failure on one node must not be hidden by a check that is still running on another.
            checks.obstacles[restart.name] = min(obstacles, key=lambda each: each.is_transient)
    for live in observed.objects.of_kind(Job):
        if component_of(live) == COMPONENT and live.name not in results:
            checks.actions.append(Delete(Job, live.name, "no restart is waiting for its check of an image"))
    return checks


def _needs_check(settings: ClusterSettings, observed: ObservedCluster, old: Pod, image: str) -> bool:
    """Return whether it remains to be shown that a pod's node can start a container from an image."""
    # No Job could run on a lost node. Whether its pods may be replaced has been decided by `planning.rollout`.
    if not is_on_usable_node(settings, observed, old):
        return False
    if settings.pull_policy == "Always":
        return True
    ready = (pod for pod in observed.pods if pod.spec.node_name == old.spec.node_name and pod.is_ready)
    return all(each.image != image for pod in (old, *ready) for each in pod.spec.containers)


def _follow_check(observed: ObservedCluster, job: Manifest, now: datetime, checks: ImageChecks) -> Obstacle | None:
    """Create or repeat a check if necessary, and return its obstacle, or None if it has succeeded."""
    name = job["metadata"]["name"]
    spec = spec_of(job).template.spec
    subject = f"the image {spec.containers[0].image} on node {spec.node_name}"
    running = Obstacle(ObstacleReason.CHECKING_IMAGE, f"the Job {name} is checking {subject}", "")
    live = observed.get(Job, name)
    if live is None:
        checks.actions.append(Apply(job, f"{subject} must be checked before a daemon is stopped there"))
        checks.unstarted.append(job)
        return running
    if live.status.succeeded:
        return None
    age = now - parse_time(live.metadata.creation_timestamp)
    pods = [pod for pod in observed.pods if pod.name.startswith(f"{name}-")]
    if not pods:
        checks.unstarted.append(job)
    failure = next(filter(None, (pod_failure(pod) or pod.status.message for pod in pods)), "")
    if is_true(live.status.conditions, "Failed"):
        failure = failure or f"the Job {name} has failed: see its events"
        if age > REPEAT_AFTER:
            checks.actions.append(Delete(Job, name, f"{subject} is to be checked again"))
    elif age > OVERDUE_AFTER:
        failure = failure or f"the Job {name} has not finished: see its events and those of its pod"
    if not failure:
        return running
    return Obstacle(
        ObstacleReason.IMAGE_UNAVAILABLE,
        f"{subject} has not passed its check ({printable(failure)})",
        "Correct the image or spec.imagePullSecrets, or give the node access to the registry",
    )


def build_job(settings: ClusterSettings, node: str, daemon: Container) -> Manifest:
    """Return the Job that checks the image of a daemon's container on a node."""
    container = {
        "name": "check",
        "image": daemon.image,
        "imagePullPolicy": settings.pull_policy,
        "command": [daemon.command[0], "--version"] if daemon.name == etcd.NAME else ["curve-operator", "--help"],
        # The pod must fit on a full node, and a ResourceQuota refuses pods that state no requests or limits.
        "resources": {"requests": {"cpu": "0", "memory": "0"}, "limits": {"cpu": "1", "memory": "256Mi"}},
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 10001,
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    pod = {
        "nodeName": node,
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "tolerations": [{"operator": "Exists"}],
        "imagePullSecrets": [{"name": each} for each in settings.pull_secrets],
        "containers": [container],
    }
    # A Job cannot change, so everything that determines it goes into its name.
    name = f"{settings.name}-image-{names.short_hash(json.dumps([settings.uid, pod]), 10)}"
    labels = names.labels(settings.name, COMPONENT)
    manifest = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": labels},
        "spec": {"backoffLimit": 0, "template": {"metadata": {"labels": labels}, "spec": pod}},
    }
    return manifests.complete(settings, manifest)
