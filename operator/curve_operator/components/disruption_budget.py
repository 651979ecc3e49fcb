"""Plan the PodDisruptionBudget of daemons with data on a node, so that only one node can be drained at a time.

These pods are pinned to their nodes. The first one evicted stays down, and would use up an ordinary budget before the
other pods on its node could be evicted. The daemons of the node being drained are therefore excluded from the budget,
and no other daemon may be evicted meanwhile.

Chunkservers, metaservers and etcd share one budget, so that it changes atomically and the first eviction decides which
node goes first. With one budget each, two drains could each take one and wait for each other forever.

Daemons on PVCs can move, but may find no other node. They share the budget and count towards their pod's node.
The chunkservers of local pools have a budget of their own; see `local_pools`.

The budget is recomputed in every reconcile. For example, with one disk and one etcd member on each of three nodes:

1. All is healthy, so the budget allows one eviction. A drain of node A evicts its chunkserver.
2. A is cordoned and is the only node with unavailable replicas. Its daemons become *exempt*, which means that the
   budget no longer selects them, so the drain can finish. The budget allows no eviction of the others.
3. A returns. The budget allows one eviction again when its replicas have caught up.

A *group* is etcd or one pool. Each of its daemons is in a *domain*, which never holds two replicas of the same data. A
domain is *degraded* if replicas in it are unavailable. A group is `otherwise_healthy` if it has no other problem.
"""

from typing import NamedTuple

from curve_operator.components.availability import Group, assess_etcd, assess_pools
from curve_operator.components.base import PlanContext
from curve_operator.model.actions import Plan
from curve_operator.model.daemon_ids import match_daemon_ids
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects


class Budget(NamedTuple):
    """The parameters of the PodDisruptionBudget.

    Attributes:
        max_unavailable: How many of the selected daemons may be down.
        exempt: Daemons that may be evicted regardless of the others.
    """

    max_unavailable: int
    exempt: tuple[str, ...]


def pinned_components(settings: ClusterSettings) -> list[str]:
    """Return the names of the components whose pods are pinned to nodes because their data is on local disks.

    Their shared PodDisruptionBudget is named after the first.
    """
    own_etcd = not settings.etcd.external and settings.etcd.claim is None
    enabled = {"chunkserver": settings.storage.enabled, "metaserver": settings.metaserver is not None, "etcd": own_etcd}
    return [component for component, there in enabled.items() if there]


def plan_budget(context: PlanContext, plan: Plan) -> None:
    settings = context.settings
    observed = context.observed
    components = pinned_components(settings)
    plan_objects(
        plan,
        [manifests.disruption_budget(settings, components[0], *compute_budget(context), components)],
        observed.objects,
    )


def compute_budget(context: PlanContext) -> Budget:
    """Return how many daemons may be evicted now, and which ones are exempt from the limit."""
    ids = match_daemon_ids(context.observed)
    groups: list[Group] = []
    for component in pinned_components(context.settings):
        groups += [assess_etcd(context)] if component == "etcd" else assess_pools(context, component, ids)
    degraded_nodes = {domain.node for group in groups for domain in group.degraded}
    leaving_node = _find_leaving_node(context, degraded_nodes)
    exempt: set[str] = set()
    for group in groups:
        exempt |= _find_down_without_replicas(group)
        if leaving_node is not None:
            exempt |= _find_dispensable(group, leaving_node)
    is_healthy = not degraded_nodes and all(group.otherwise_healthy for group in groups)
    return Budget(max_unavailable=1 if is_healthy else 0, exempt=tuple(sorted(exempt)))


def _find_leaving_node(context: PlanContext, degraded_nodes: set[str]) -> str | None:
    """Return the node whose drain may finish: the only one with degraded domains, if it is cordoned or not ready."""
    if len(degraded_nodes) != 1:
        return None
    (name,) = degraded_nodes
    is_in_service = any(node.name == name and node.ready and not node.unschedulable for node in context.observed.nodes)
    return None if is_in_service else name


def _find_down_without_replicas(group: Group) -> set[str]:
    """Return the daemons that are down without degrading their domain. Evicting them does no harm."""
    return {name for name in group.down if group.domains[name] not in group.degraded}


def _find_dispensable(group: Group, leaving_node: str) -> set[str]:
    """Return the daemons on the leaving node that a group can do without."""
    # A group gives up the domain that is degraded already or, if it has lost nothing yet, its domain on that node.
    given_up = group.degraded or {domain for domain in group.domains.values() if domain.node == leaving_node}
    # Two domains could hold two replicas of the same data.
    if len(given_up) != 1:
        return set()
    daemons = {name for name, domain in group.domains.items() if domain in given_up}
    # While the group has other problems too, it still needs those that are running.
    return daemons if group.otherwise_healthy else daemons & group.down
