"""Plan updates that keep the cluster available: one failure domain at a time, and only while it is healthy.

A workload is a StatefulSet or a Deployment. Applying a changed pod template restarts its pods, so the operator paces a
rollout by choosing which manifests to apply in each reconcile. An annotation holds the hash of the template. If only
other fields differ, nothing restarts, and the manifest is applied at once.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

from curve_kube.objects.catalog import kind_of
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Workload
from curve_operator import names
from curve_operator.kube.drift import first_difference
from curve_operator.model.actions import Apply, Delete, Plan
from curve_operator.model.observed import (
    containers_ready,
    is_restarting,
    is_rolled_out,
    is_stuck_on_old_revision,
    ready_replicas,
)
from curve_operator.model.owned_objects import OwnedObjects


def plan_objects(plan: Plan, desired: Sequence[Manifest], live: OwnedObjects) -> None:
    """Plan the creation or repair of objects that can be updated at any time."""
    for manifest in desired:
        kind = manifest["kind"]
        name = manifest["metadata"]["name"]
        present = live.get(kind_of(manifest), name)
        if present is None:
            plan.add(Apply(manifest, f"{kind} {name} does not exist yet"))
        elif field := first_difference(manifest, live.manifest_of(present)):
            plan.add(Apply(manifest, f"{kind} {name}: {field} differs from the desired state"))


def plan_rollout(
    plan: Plan,
    component: str,
    desired: Sequence[Manifest],
    live: OwnedObjects,
    *,
    gate: str,
    creation_blocker: str = "",
    pods: Callable[[str], Sequence[Pod]] = lambda name: (),
    unknown_state: Callable[[str], str] = lambda name: "",
    serving: Container[str] = (),
) -> bool:
    """Plan the creation, repair and rolling update of a component's workloads.

    Running daemons are restarted one failure domain at a time. A daemon that is down is updated immediately, because
    the new settings may be what fixes it.

    Args:
        plan: The plan to add to.
        component: The noun for the daemons in messages.
        desired: The desired workloads.
        live: The objects that exist.
        gate: Why no healthy daemon may be restarted now. If empty, one failure domain may be.
        creation_blocker: Why new workloads must not be created yet, or "".
        pods: Returns the pods of a StatefulSet with ordered pod management. Kubernetes replaces such a pod only when it
            is ready, which a misconfigured pod never is (kubernetes/kubernetes#67250), so this function deletes it.
        unknown_state: Returns why it is unknown whether an unready workload is running, or "" if it is known.
        serving: Workloads that the MDS or etcd reports as working. Like those in an unknown state, they are treated as
            running even if Kubernetes reports them as not ready.

    Returns:
        True if every workload is up to date and ready.
    """
    # These are the names of the workloads that are being created or are not ready.
    busy: list[str] = []
    outdated: list[_Outdated] = []
    is_any_missing = False
    for manifest in desired:
        name = manifest["metadata"]["name"]
        present = live.get(kind_of(manifest), name)
        if not isinstance(present, Workload):
            is_any_missing = True
            if creation_blocker:
                plan.wait_for(creation_blocker)
            else:
                plan.add(Apply(manifest, f"{name} does not exist yet"))
                busy.append(name)
        elif not has_same_template(present, manifest):
            outdated.append(_Outdated(name, manifest, is_ready=ready_replicas(present) > 0))
        else:
            if field := first_difference(manifest, live.manifest_of(present)):
                plan.add(Apply(manifest, f"{name}: {field} differs from the desired state"))
            if not is_rolled_out(present):
                plan.updating |= is_restarting(present)
                busy.append(name)
                if not unknown_state(name):
                    _delete_stuck_pods(plan, present, pods(name))
    if not outdated:
        return not is_any_missing and not busy
    plan.updating = True

    # First update the workloads that are really down, which costs no availability.
    running = []
    for each in outdated:
        doubt = "" if each.is_ready else unknown_state(each.name)
        # While it is unknown whether one daemon runs, no healthy one is restarted either.
        gate = doubt or gate
        # Kubernetes can leave a pod unready after its node recovers, although its containers are ready. Such pods may
        # be serving, so they alternate: of three etcd members in this state, the first is updated now and becomes
        # busy, which makes the other two count as running.
        may_be_serving = bool(busy) and any(map(containers_ready, pods(each.name)))
        if each.is_ready or doubt or each.name in serving or may_be_serving:
            running.append(each)
        else:
            plan.add(Apply(each.manifest, f"{each.name} is not running, so it is updated immediately"))
            busy.append(each.name)
    if running:
        _restart_one_domain(plan, component, running, blocker=f"{busy[0]} must be ready first" if busy else gate)
    return False


class _Outdated(NamedTuple):
    """A workload whose pods must restart, and its desired manifest."""

    name: str
    manifest: Manifest
    is_ready: bool


def _delete_stuck_pods(plan: Plan, workload: Workload, pods: Sequence[Pod]) -> None:
    for pod in pods:
        if is_stuck_on_old_revision(pod, workload):
            why = f"{pod.name} is not ready and has an outdated pod template"
            plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version))


def _restart_one_domain(plan: Plan, component: str, running: Sequence[_Outdated], *, blocker: str) -> None:
    """Restart the workloads in the failure domain of the first one, unless there is a `blocker`."""
    if blocker:
        plan.wait_for(f"{len(running)} {component} to restart with new settings: {blocker}")
        return
    domain = _failure_domain(running[0].manifest)
    for each in running:
        if _failure_domain(each.manifest) == domain:
            plan.add(Apply(each.manifest, f"restarting {each.name} with new settings"))


def has_same_template(live: Workload, desired: Manifest) -> bool:
    """Return whether a live workload has the desired pod template, so that applying the manifest restarts no pod."""
    desired_hash: str = desired["metadata"].get("annotations", {}).get(names.ANNOTATION_TEMPLATE, "")
    return live.metadata.annotations.get(names.ANNOTATION_TEMPLATE, "") == desired_hash


def _failure_domain(manifest: Manifest) -> str:
    """Return the workload's failure domain, whose members may restart together.

    A domain is a node and zone, because the replicas of a chunk are in different zones. The node alone is not enough:
    a cluster with too few nodes divides the disks of one node among simulated zones. A workload that is not tied to a
    node is a domain of its own.
    """
    annotations = manifest["metadata"].get("annotations") or {}
    zone = annotations.get(names.ANNOTATION_ZONE, "")
    node = annotations.get(names.ANNOTATION_NODE, "")
    return f"{node}/{zone}" if node else str(manifest["metadata"]["name"])
