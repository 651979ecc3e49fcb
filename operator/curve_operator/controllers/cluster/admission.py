"""Find out whether the API server would accept the pods that replace those which a plan stops.

It accepts a StatefulSet without checking its pods against Pod Security, LimitRanges, ResourceQuotas or admission
policies. The StatefulSet's controller learns of a refusal only after it has deleted the running pod.
"""

import asyncio
from collections.abc import Sequence
from decimal import Decimal

from curve_kube.client import KubeClient
from curve_kube.objects.core import ResourceQuota
from curve_kube.objects.meta import LabelSelector, Manifest
from curve_kube.objects.pods import Pod, PodSpec
from curve_kube.quantities import parse_quantity
from curve_operator.model.actions import Restart
from curve_operator.model.obstacles import Obstacle, ObstacleReason
from curve_operator.planning.scheduling import Amounts, spec_of, total_limits, total_requests
from curve_storage.errors import AlreadyExists, CurveError, InvalidArgument, PermissionDenied
from curve_storage.telemetry import logs

log = logs.get("curve_operator.controllers.cluster")


async def find_refusals(kube: KubeClient, namespace: str, restarts: Sequence[Restart]) -> dict[str, Obstacle]:
    """Return why new pods would be refused, by the name of their StatefulSet. A check that fails is a refusal too."""
    if not restarts:
        return {}
    try:
        quotas = await kube.list_all(ResourceQuota, namespace, strict=True)
    except CurveError as error:
        return dict.fromkeys((each.name for each in restarts), _describe_error(error))
    refusals: dict[str, Obstacle] = {}
    for quota in quotas:
        refusals |= check_quota(quota, restarts)
    answers = await asyncio.gather(*(_try_to_create(kube, each.workload) for each in restarts))
    return refusals | {each.name: answer for each, answer in zip(restarts, answers, strict=True) if answer}


async def find_refused_jobs(kube: KubeClient, jobs: Sequence[Manifest]) -> set[str]:
    """Return the names of the Jobs whose pods the API server refuses. A dry run that gets no answer is no refusal."""
    refused = set()
    for job in jobs:
        name = job["metadata"]["name"]
        try:
            await kube.create(Pod, _build_pod(job), dry_run=True)
        except (InvalidArgument, PermissionDenied) as error:
            log.warning("the pod of a Job would be refused", job=name, error=error.what)
            refused.add(name)
        except CurveError as error:
            log.warning("failed to make a dry run for the pod of a Job", job=name, error=error.what)
    return refused


async def _try_to_create(kube: KubeClient, workload: Manifest) -> Obstacle | None:
    try:
        await kube.create(Pod, _build_pod(workload), dry_run=True)
    # The API server notices that the name is taken only after it has admitted the pod.
    except AlreadyExists:
        pass
    except CurveError as error:
        # Quotas are the last step of admission. They still count the old pod, so `check_quota` decides instead.
        if "exceeded quota" not in error.what:
            return _describe_error(error)
    return None


def _describe_error(error: CurveError) -> Obstacle:
    return Obstacle(
        ObstacleReason.POD_REFUSED,
        f"a dry run of their creation has failed: {error.what}",
        "Correct the daemons' settings, or the policy or permission that the message names",
    )


def _build_pod(workload: Manifest) -> Manifest:
    """Return the first pod of a StatefulSet or a Job, as its controller would create it."""
    name = f"{workload['metadata']['name']}-0"
    template = workload["spec"]["template"]
    claims = [each["metadata"]["name"] for each in workload["spec"].get("volumeClaimTemplates", ())]
    volumes = [{"name": each, "persistentVolumeClaim": {"claimName": f"{each}-{name}"}} for each in claims]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {**template["metadata"], "name": name, "namespace": workload["metadata"]["namespace"]},
        "spec": {**template["spec"], "volumes": [*template["spec"].get("volumes", ()), *volumes]},
    }


def check_quota(quota: ResourceQuota, restarts: Sequence[Restart]) -> dict[str, Obstacle]:
    """Return an obstacle for each StatefulSet that the quota counts, if it would be exceeded after all the restarts.

    A `Restart` has the pods that are stopped, and the StatefulSet (`workload`) that creates their successors. The
    quota's present usage includes the old pods, so only the difference between new and old (`growth`) is added to it.
    """
    growth: Amounts = {}
    counted = []
    for restart in restarts:
        new = spec_of(restart.workload).template.spec
        if not _counts(quota, new):
            continue
        counted.append(restart.name)
        for old in restart.pods:
            before = _usage(old.spec)
            # If the old pod has a request or limit that the template lacks, assume that a LimitRange has added it as a
            # default, and will add it to the new pod too.
            for key, amount in (before | _usage(new)).items():
                freed = before.get(key, 0) if _counts(quota, old.spec) else 0
                growth[key] = growth.get(key, Decimal()) + amount - freed
    for key, hard in quota.status.hard.items():
        if key in growth and parse_quantity(quota.status.used.get(key, 0)) + growth[key] > parse_quantity(hard):
            obstacle = Obstacle(
                ObstacleReason.QUOTA_EXCEEDED,
                f"they would exceed {key}={hard} of the ResourceQuota {quota.name}",
                "Raise the quota, or lower the daemons' resources",
            )
            return dict.fromkeys(counted, obstacle)
    return {}


def _usage(spec: PodSpec) -> Amounts:
    """Return how much a pod counts towards each key of a ResourceQuota."""
    requests = total_requests(spec)
    return {
        **dict.fromkeys(("pods", "count/pods"), Decimal(1)),
        **requests,
        **{f"requests.{resource}": amount for resource, amount in requests.items()},
        **{f"limits.{resource}": amount for resource, amount in total_limits(spec).items()},
    }


def _counts(quota: ResourceQuota, spec: PodSpec) -> bool:
    """Return whether a daemon's pod is within the scopes of a quota."""
    has_resources = not total_requests(spec).keys().isdisjoint(("cpu", "memory"))
    # List the scopes that the pod is in as if they were labels, so that a label selector can evaluate `scopeSelector`.
    scopes = {"NotTerminating": "", "NotBestEffort" if has_resources else "BestEffort": ""}
    if spec.priority_class_name:
        scopes["PriorityClass"] = spec.priority_class_name
    selector = quota.spec.scope_selector
    requirements = tuple(each.to_requirement() for each in selector.match_expressions) if selector else ()
    return scopes.keys() >= set(quota.spec.scopes) and LabelSelector(match_expressions=requirements).matches(scopes)
