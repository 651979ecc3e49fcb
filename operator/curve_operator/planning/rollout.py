"""Plan updates that keep the cluster available: one failure domain at a time, and only while it is healthy.

A workload is a StatefulSet or a Deployment. Applying a changed pod template restarts its pods, so the operator paces a
rollout by choosing which manifests to apply in each reconcile. An annotation holds the hash of the template. If only
other fields differ, nothing restarts, and the manifest is applied at once.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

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
    # `changed` collects the workloads that need a restart, and `busy` those that are being created or are not ready.
    changed: list[tuple[Manifest, Workload]] = []
    busy: list[str] = []
    done = True
    for manifest in desired:
        name = manifest["metadata"]["name"]
        present = live.get(kind_of(manifest), name)
        if not isinstance(present, Workload):
            done = False
            if creation_blocker:
                plan.wait_for(creation_blocker)
            else:
                plan.add(Apply(manifest, f"{name} does not exist yet"))
                busy.append(name)
            continue
        if not has_same_template(present, manifest):
            changed.append((manifest, present))
            continue
        field = first_difference(manifest, live.manifest_of(present))
        if field:
            plan.add(Apply(manifest, f"{name}: {field} differs from the desired state"))
        if not is_rolled_out(present):
            plan.updating |= is_restarting(present)
            done = False
            busy.append(name)
            for pod in pods(name):
                if is_stuck_on_old_revision(pod, present) and not unknown_state(name):
                    why = f"{pod.name} is not ready and has an outdated pod template"
                    plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version))
    if not changed:
        return done
    plan.updating = True
    # First update the workloads that are really down, which costs no availability.
    unready = [(manifest, present) for manifest, present in changed if ready_replicas(present) == 0]
    for manifest, present in unready:
        name = manifest["metadata"]["name"]
        why = unknown_state(name)
        # While it is unknown whether one daemon runs, no healthy one is restarted either.
        gate = why or gate
        # A workload is not down if its state is unknown or it is in `serving`. There is also a doubtful case:
        # Kubernetes can leave a pod unready after its node recovers, although its containers are ready (`runs`).
        # Nothing reports that it serves, so it does not wait for `gate`. But it may be serving, so it is updated only
        # while no other workload is busy.
        runs = any(map(containers_ready, pods(name)))
        if not why and name not in serving and not (runs and busy):
            plan.add(Apply(manifest, f"{name} is not running, so it is updated immediately"))
            changed.remove((manifest, present))
            busy.append(name)
    if not changed:
        return False
    # The others are running. Restart one failure domain of them, if no workload is busy and the gate is open.
    left = f"{len(changed)} {component} to restart with new settings"
    if busy:
        plan.wait_for(f"{left}: {busy[0]} must be ready first")
    elif gate:
        plan.wait_for(f"{left}: {gate}")
    else:
        domain = _failure_domain(changed[0][0])
        for manifest, _ in changed:
            if _failure_domain(manifest) == domain:
                plan.add(Apply(manifest, f"restarting {manifest['metadata']['name']} with new settings"))
    return False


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
