"""Changing running daemons without losing availability: one failure domain at a time, while all is well. Pure."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

from curve_operator import names
from curve_operator.kube.drift import first_difference
from curve_operator.model.actions import Apply, Delete, Plan
from curve_operator.model.observed import containers_ready, left_behind, ready_replicas, restarting, settled

Manifest = Mapping[str, Any]


def keep(plan: Plan, wanted: Sequence[dict[str, Any]], live: Callable[[str, str], Manifest | None]) -> None:
    """Plan creation and repair of objects that may change at any time. live: by kind and name."""
    for manifest in wanted:
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        present = live(kind, name)
        if present is None:
            plan.add(Apply(manifest, f"{kind} {name} does not exist yet"))
        elif field := first_difference(manifest, present):
            plan.add(Apply(manifest, f"{kind} {name}: {field} is not as wanted"))


def roll(
    plan: Plan,
    component: str,
    wanted: Sequence[dict[str, Any]],
    live: Callable[[str], Manifest | None],
    *,
    gate: str,
    may_create: str = "",
    pods: Callable[[str], Sequence[Manifest]] = lambda name: (),
    unseen: Callable[[str], str] = lambda name: "",
    serving: Container[str] = (),
) -> bool:
    """Plan creation, repair and change of a role's workloads; True when every one is as wanted and settled.

    gate: why no healthy daemon may be restarted now (empty: one domain may). may_create: why new ones must wait.
    pods: of a workload that starts them in order. Kubernetes replaces only a pod that is ready, which one with a wrong
    setting never is (kubernetes/kubernetes#67250), so that it is deleted here.
    unseen: why nobody knows whether a workload runs that Kubernetes calls not ready (empty: it is known).
    serving: workloads that somebody else sees at work. Neither is changed out of turn.
    """
    changed: list[tuple[dict[str, Any], Manifest]] = []
    busy: list[str] = []
    done = True
    for manifest in wanted:
        name = manifest["metadata"]["name"]
        present = live(name)
        if present is None:
            done = False
            if may_create:
                plan.wait(may_create)
            else:
                plan.add(Apply(manifest, f"{name} does not exist yet"))
                busy.append(name)
            continue
        if template_of(present) != template_of(manifest):
            changed.append((manifest, present))
            continue
        field = first_difference(manifest, present)
        if field:
            plan.add(Apply(manifest, f"{name}: {field} is not as wanted"))
        if not settled(present):
            plan.updating |= restarting(present)
            done = False
            busy.append(name)
            for pod in pods(name):
                if left_behind(pod, present) and not unseen(name):
                    metadata = pod["metadata"]
                    why = f"{metadata['name']} does not run, and has settings that are no longer wanted"
                    plan.add(Delete("v1", "Pod", metadata["name"], why, metadata.get("resourceVersion", "")))
    if not changed:
        return done
    plan.updating = True
    for manifest, present in [item for item in changed if ready_replicas(item[1]) == 0]:
        name = manifest["metadata"]["name"]
        why = unseen(name)
        gate = why or gate
        # Kubernetes forgets of some pods that they are ready: those that may run take turns.
        runs = any(map(containers_ready, pods(name)))
        if not why and name not in serving and not (runs and busy):
            plan.add(Apply(manifest, f"{name} does not run: it takes the new settings at once"))
            changed.remove((manifest, present))
            busy.append(name)
    if not changed:
        return False
    left = f"{len(changed)} {component} to restart with new settings"
    if busy:
        plan.wait(f"{left}: {busy[0]} must be ready first")
    elif gate:
        plan.wait(f"{left}: {gate}")
    else:
        domain = _domain(changed[0][0])
        for manifest, _ in changed:
            if _domain(manifest) == domain:
                plan.add(Apply(manifest, f"{manifest['metadata']['name']} is restarted with new settings"))
    return False


def template_of(manifest: Manifest) -> str:
    return str((manifest["metadata"].get("annotations") or {}).get(names.ANNOTATION_TEMPLATE, ""))


def _domain(manifest: Manifest) -> str:
    """Chunkservers of one node may restart together: no chunk has two copies there unless nodes are too few."""
    annotations = manifest["metadata"].get("annotations") or {}
    zone = annotations.get(names.ANNOTATION_ZONE, "")
    node = annotations.get(names.ANNOTATION_NODE, "")
    return f"{node}/{zone}" if node else str(manifest["metadata"]["name"])
