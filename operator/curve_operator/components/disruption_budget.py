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
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator.components.base import PlanContext
from curve_operator.model.actions import Plan
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids
from curve_operator.model.observed import ChunkserverView, component_of, host_path, is_local, is_up, ready_since
from curve_operator.model.placement import ExistingDaemon
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects
from curve_storage.model.pool_names import is_local_pool

CATCH_UP_TIME = timedelta(minutes=10)
"""While the MDS is unreachable, a daemon that has been ready for this long is assumed to be up to date."""


class Budget(NamedTuple):
    """The parameters of the PodDisruptionBudget.

    Attributes:
        max_unavailable: How many of the selected daemons may be down.
        exempt: Daemons that may be evicted regardless of the others.
    """

    max_unavailable: int
    exempt: tuple[str, ...]


class _Domain(NamedTuple):
    """A failure domain: daemons of one pool, or of etcd, that never hold two replicas of the same data.

    `node` is "" if unknown, and `part` is the zone or the etcd member's name.
    """

    node: str
    part: str


@dataclass(frozen=True)
class _Availability:
    """Records which daemons of one pool or of etcd are down, and the failure domain of each.

    Attributes:
        domains: The failure domain of each daemon.
        down: The daemons without a ready pod.
        degraded: The domains in which replicas are unavailable.
        otherwise_healthy: Whether nothing but the `degraded` domains speaks against an eviction. For a pool, all other
            replicas must be healthy. For etcd, it must not have two voters, because the quorum then needs both.
    """

    domains: Mapping[str, _Domain]
    down: frozenset[str]
    degraded: frozenset[_Domain]
    otherwise_healthy: bool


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
    known = match_daemon_ids(context.observed)
    # A group is a set of daemons that replicate among themselves: etcd, or a single pool.
    groups: list[_Availability] = []
    for component in pinned_components(context.settings):
        groups += [_etcd(context)] if component == "etcd" else _replicas(context, component, known)
    # Daemons that are down and hold no replicas can always be evicted.
    exempt = {name for group in groups for name in group.down if group.domains[name] not in group.degraded}
    degraded_nodes = {domain.node for group in groups for domain in group.degraded}
    usable = {node.name for node in context.observed.nodes if node.ready and not node.unschedulable}
    # If all that is degraded is on one node, which is cordoned or down, the other daemons there may be evicted too.
    if len(degraded_nodes) == 1 and not degraded_nodes & usable:
        (leaving_node,) = degraded_nodes
        for group in groups:
            exempt |= _find_evictable(group, leaving_node)
    is_healthy = not degraded_nodes and all(group.otherwise_healthy for group in groups)
    return Budget(max_unavailable=1 if is_healthy else 0, exempt=tuple(sorted(exempt)))


def _find_evictable(group: _Availability, node: str) -> set[str]:
    """Return the daemons that a group can spare on the node that is being drained."""
    # A group that has lost nothing yet gives up its domain on that node.
    leaving = group.degraded or {domain for domain in group.domains.values() if domain.node == node}
    # Only one failure domain may go. Two of them could hold two replicas of the same data.
    if len(leaving) != 1:
        return set()
    # While replicas elsewhere are unhealthy too, the running daemons of the domain are still needed.
    candidates = group.domains if group.otherwise_healthy else group.down
    return {name for name in candidates if group.domains[name] in leaving}


def _down(context: PlanContext, daemons: Mapping[str, _Domain]) -> frozenset[str]:
    return frozenset(name for name in daemons if not any(map(is_up, context.observed.pods_of(name))))


def _etcd(context: PlanContext) -> _Availability:
    domains = {each.name: _Domain(each.node, each.name) for each in context.membership.members}
    down = _down(context, domains)
    can_spare_a_member = not context.etcd_has_two_voters
    return _Availability(domains, down, frozenset(domains[name] for name in down), can_spare_a_member)


def _replicas(context: PlanContext, component: str, known: Mapping[str, DaemonIds]) -> list[_Availability]:
    """Return the availability of each pool of chunkservers or metaservers. Pools choose their zones separately."""
    daemons = context.observed.existing(component)
    views = [view for view in context.observed.mds.chunkservers if view.meta == (component == "metaserver")]
    return [
        _pool(
            context,
            [each for each in daemons if each.pool == pool],
            [view for view in views if view.pool == pool],
            known,
            _is_otherwise_healthy(context, component, pool),
        )
        for pool in {each.pool for each in daemons} | {view.pool for view in views}
        if not is_local_pool(pool)
    ]


def _pool(
    context: PlanContext,
    daemons: Sequence[ExistingDaemon],
    views: Sequence[ChunkserverView],
    known: Mapping[str, DaemonIds],
    otherwise_healthy: bool,
) -> _Availability:
    """Return the availability of the daemons of one pool.

    Pods are checked too, because the MDS considers a daemon online for some seconds after its pod has gone.
    """
    mds = context.observed.mds
    domains = {each.name: _Domain(each.node or _current_node(context, each.name), each.zone) for each in daemons}
    down = _down(context, domains)
    # Without the MDS, every daemon that is down must be assumed to hold replicas.
    degraded = set() if mds.known else {domains[name] for name in down}
    # The MDS knows daemons by ID. This maps each ID to its StatefulSet, including the IDs of replaced disks.
    owners = {
        daemon_id: each.name
        for each in daemons
        if (ids := known.get(each.name))
        for daemon_id in (ids.id, *ids.replaces)
    }
    # A view is what the MDS reports about one daemon ID.
    for view in views:
        # A daemon without copysets (Raft groups) holds no replicas, so its loss degrades nothing.
        if view.copysets:
            # These are the daemons that may have this ID. If its owner is unknown, all in its zone and server count.
            candidates = (
                [owners[view.id]] if view.id in owners else [each.name for each in daemons if _may_match(each, view)]
            )
            if view.is_unavailable:
                # An ID that matches no daemon is degraded on an unknown node.
                degraded |= {domains[name] for name in candidates} or {_Domain("", view.server)}
            else:
                degraded |= {domains[name] for name in candidates if name in down}
    return _Availability(domains, down, frozenset(degraded), otherwise_healthy)


def _current_node(context: PlanContext, daemon: str) -> str:
    """Return the node of a daemon that uses a PVC, or "" if it is unknown.

    A pod without a node is attributed to the node that is being drained. Otherwise it would block the eviction of the
    other daemons there until the drain is given up.
    """
    observed = context.observed
    for pod in observed.pods_of(daemon):
        if node := pod.spec.node_name:
            return node
    # Guess the node that is being drained: a cordoned one that runs daemons of the cluster, and preferably one whose
    # pinned daemon is already down.
    pinned = {
        item.name: place[0]
        for item in observed.objects.of_kind(StatefulSet)
        if not is_local(item) and (place := host_path(item))
    }
    in_use = {*pinned.values(), *(pod.spec.node_name for pod in observed.pods)}
    drain_begun = {node for name, node in pinned.items() if not any(map(is_up, observed.pods_of(name)))}
    cordoned = [node.name for node in observed.nodes if node.unschedulable and node.name in in_use]
    return min(cordoned, key=lambda node: (node not in drain_begun, node), default="")


def _may_match(daemon: ExistingDaemon, view: ChunkserverView) -> bool:
    """Return whether a chunkserver or metaserver that the MDS lists has this daemon's zone and server.

    The *server* is the machine name that a daemon reports, which is by default that of its node. A daemon that is
    moving from a simulated zone to a real one (see `planning.zone_spread`) may already report its `target_zone`.
    """
    return (view.zone, view.server) in ((daemon.zone, daemon.server or daemon.node), (daemon.target_zone, daemon.node))


def _is_otherwise_healthy(context: PlanContext, component: str, pool: str) -> bool:
    """Return whether every unhealthy copyset of a pool can be explained by the daemons that are unavailable."""
    observed = context.observed
    meta = component == "metaserver"
    if observed.mds.known:
        return observed.mds.is_otherwise_healthy(pool)
    # Without the MDS, a pool counts as healthy if it was never created, or if its pods have had time to catch up.
    if not (observed.status.meta_pool_created if meta else observed.status.pool_created):
        return True
    up = (pod for pod in observed.pods if component_of(pod) == component and is_up(pod) and not is_local(pod))
    return all(context.now - (ready_since(pod) or context.now) >= CATCH_UP_TIME for pod in up)
