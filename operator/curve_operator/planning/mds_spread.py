"""MDS pods that share a node while another has none: Kubernetes prefers separate nodes, but never moves a pod. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from curve_operator import names
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import Manifest, Observed, component_of, is_up, moment, ready_since
from curve_operator.model.placement import Node, tolerated
from curve_operator.model.settings import PodOptions, Settings

PACE = timedelta(seconds=15)
"""From the readiness of one to the next one's deletion."""
AGAIN = timedelta(hours=1)
"""A pod that was placed although the free node was there is tried again so seldom: the scheduler may have reasons."""


def plan_mds_spread(settings: Settings, observed: Observed, now: datetime, plan: Plan, *, may_act: bool) -> bool:
    """Deletes at most one, never the leader, and only while all are ready. True: some are still to move."""
    pods = [pod for pod in observed.pods if component_of(pod) == "mds"]
    on = Counter((pod.get("spec") or {}).get("nodeName") for pod in pods)
    allowed = (node for node in observed.nodes if not settings.nodes or node.name in settings.nodes)
    free = [node for node in allowed if node.name not in on and admits(node, settings.mds.pods)]
    if not free:
        return False
    came = latest_arrival(free, observed.objects.values(), now)
    movable = []
    for pod in pods:
        metadata, node = pod["metadata"], (pod.get("spec") or {}).get("nodeName")
        crowded = node and on[node] > 1 and metadata["name"] != observed.mds.leader
        if crowded and may_move(metadata, settings.mds.pods, came, now):
            movable.append(metadata)
    steady = sum(is_up(pod) and now - (ready_since(pod) or now) >= PACE for pod in pods) == settings.mds.count
    if movable and may_act and steady and observed.mds.leader:
        name = movable[0]["name"]
        why = f"{name} shares its node with another MDS, and {free[0].name} has none"
        plan.add(Delete("v1", "Pod", name, why, movable[0].get("resourceVersion", "")))
    return bool(movable)


def may_move(metadata: Mapping[str, Any], pods: PodOptions, came: datetime | None, now: datetime) -> bool:
    """Would the successor of this pod be placed otherwise? came: `latest_arrival` of the free nodes."""
    made = moment(metadata["creationTimestamp"]) if metadata.get("creationTimestamp") else now
    # only the scheduler knows what a node affinity admits
    return bool(came and made < came) or (now - made > AGAIN and not pods.node_affinity)


def latest_arrival(nodes: Sequence[Node], daemons: Iterable[Manifest], now: datetime) -> datetime | None:
    """When the last became ready, or got a daemon: Kubernetes does not say when a cordon or a taint went."""
    times, wanted = [node.ready_since for node in nodes], {node.name for node in nodes}
    for item in daemons:
        metadata = item["metadata"]
        if (metadata.get("annotations") or {}).get(names.ANNOTATION_NODE) in wanted and metadata.get(
            "creationTimestamp"
        ):
            times.append(moment(metadata["creationTimestamp"]))
    return max((time for time in times if time and time <= now), default=None)


def admits(node: Node, pods: PodOptions) -> bool:
    return (
        node.ready
        and not node.unschedulable
        and pods.node_selector.items() <= node.labels.items()
        and tolerated(node, pods.tolerations)
    )
