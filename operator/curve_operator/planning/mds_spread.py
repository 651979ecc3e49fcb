"""Move MDS pods apart when they share a node while another node has none.

The scheduler prefers separate nodes for them, but never moves a running pod.

A *free* node could run an MDS pod and has none. `may_act` is false while the MDS or etcd has other changes to finish.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import ObservedCluster, component_of, is_up, parse_time, ready_since
from curve_operator.model.placement import Node, admits_pod
from curve_operator.model.settings import ClusterSettings, PodOptions

MOVE_INTERVAL = timedelta(seconds=15)
"""How long all pods must have been ready before another one is deleted in order to move it to a free node."""
RETRY_INTERVAL = timedelta(hours=1)
"""How long to wait before again deleting a pod that the scheduler placed on a shared node although one was free.

The scheduler may have had a reason to avoid the free node.
"""


def plan_mds_spread(
    settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan, *, may_act: bool
) -> bool:
    """Plan the deletion of one MDS pod that shares its node with another, so that it restarts on a free node.

    Return whether any pod still has to move.

    The leader is never deleted, and nothing is deleted unless all pods are ready.
    """
    pods = [pod for pod in observed.pods if component_of(pod) == "mds"]
    pods_per_node = Counter(pod.spec.node_name for pod in pods)
    allowed = (node for node in observed.nodes if not settings.nodes or node.name in settings.nodes)
    free = [node for node in allowed if node.name not in pods_per_node and can_schedule(node, settings.mds.pods)]
    if not free:
        return False
    available_since = latest_arrival(free, observed.objects, now)
    movable = []
    for pod in pods:
        node = pod.spec.node_name
        crowded = node and pods_per_node[node] > 1 and pod.name != observed.mds.leader
        if crowded and may_move(pod, settings.mds.pods, available_since, now):
            movable.append(pod)
    steady = sum(is_up(pod) and now - (ready_since(pod) or now) >= MOVE_INTERVAL for pod in pods) == settings.mds.count
    if movable and may_act and steady and observed.mds.leader:
        pod = movable[0]
        why = f"{pod.name} shares its node with another MDS, and {free[0].name} is free"
        plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version))
    return bool(movable)


def may_move(pod: Pod, pods: PodOptions, available_since: datetime | None, now: datetime) -> bool:
    """Return whether deleting a pod that shares its node is likely to get its replacement onto a free node.

    `available_since` is when the most recent free node became available; see `latest_arrival`.
    """
    created = parse_time(pod.metadata.creation_timestamp) if pod.metadata.creation_timestamp else now
    # With a node affinity, only the scheduler knows whether the free node qualifies, so do not retry.
    return bool(available_since and created < available_since) or (
        now - created > RETRY_INTERVAL and not pods.node_affinity
    )


def latest_arrival(nodes: Sequence[Node], daemons: Iterable[KubeObject], now: datetime) -> datetime | None:
    """Estimate when the last of these nodes became available for pods: it became ready or received a daemon.

    Kubernetes does not record when a cordon or taint was removed, so a new daemon serves as evidence of that.
    """
    times = [node.ready_since for node in nodes]
    node_names = {node.name for node in nodes}
    for item in daemons:
        metadata = item.metadata
        if metadata.annotations.get(names.ANNOTATION_NODE) in node_names and metadata.creation_timestamp:
            times.append(parse_time(metadata.creation_timestamp))
    return max((time for time in times if time and time <= now), default=None)


def can_schedule(node: Node, pods: PodOptions) -> bool:
    """Return whether the node can accept a pod with these options now, ignoring node affinity."""
    return (
        node.ready
        and node.is_linux
        and not node.unschedulable
        and pods.node_selector.items() <= node.labels.items()
        and admits_pod(node, pods.tolerations)
    )
