"""Find out where replicas are unavailable, as the input of `disruption_budget`.

A *group* is a set of daemons that replicate among themselves: etcd, or one pool. A *domain* is a part of a group that
never holds two replicas of the same data: one etcd member, or the daemons of a pool that share a node and a zone.

A daemon is *down* if it has no ready pod. A domain is *degraded* if replicas in it are unavailable. The two differ: an
empty daemon that is down degrades nothing, and a running daemon with a failed disk does. A *view* is the MDS's report
on the ID of one daemon.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from curve_kube.objects.workloads import StatefulSet
from curve_operator.components.base import PlanContext
from curve_operator.model.daemon_ids import DaemonIds
from curve_operator.model.observed import (
    ChunkserverView,
    ObservedCluster,
    component_of,
    host_path,
    is_local,
    is_up,
    ready_since,
)
from curve_operator.model.placement import ExistingDaemon
from curve_storage.model.pool_names import is_local_pool

CATCH_UP_TIME = timedelta(minutes=10)
"""While the MDS is unreachable, a daemon that has been ready for this long is assumed to be up to date."""


class Domain(NamedTuple):
    """A failure domain. `node` is "" if unknown, and `part` is the zone or the etcd member's name."""

    node: str
    part: str


@dataclass(frozen=True)
class Group:
    """The availability of etcd or of one pool.

    Attributes:
        domains: The domain of each daemon, by the daemon's name.
        down: The names of the daemons that are down.
        otherwise_healthy: Whether nothing but the `degraded` domains speaks against an eviction.
    """

    domains: Mapping[str, Domain]
    down: frozenset[str]
    degraded: frozenset[Domain]
    otherwise_healthy: bool


def assess_etcd(context: PlanContext) -> Group:
    domains = {each.name: Domain(each.node, each.name) for each in context.membership.members}
    down = _find_down(context.observed, domains)
    degraded = frozenset(domains[name] for name in down)
    # The quorum of two voters needs both.
    return Group(domains, down, degraded, otherwise_healthy=not context.etcd_has_two_voters)


def assess_pools(context: PlanContext, component: str, ids: Mapping[str, DaemonIds]) -> list[Group]:
    """Return a group for each pool of chunkservers or metaservers, except for local pools, which have one replica."""
    daemons = context.observed.existing(component)
    views = [view for view in context.observed.mds.chunkservers if view.meta == (component == "metaserver")]
    return [
        _assess_pool(
            context.observed,
            [each for each in daemons if each.pool == pool],
            [view for view in views if view.pool == pool],
            ids,
            _is_otherwise_healthy(context, component, pool),
        )
        for pool in {each.pool for each in daemons} | {view.pool for view in views}
        if not is_local_pool(pool)
    ]


def _assess_pool(
    observed: ObservedCluster,
    daemons: Sequence[ExistingDaemon],
    views: Sequence[ChunkserverView],
    ids: Mapping[str, DaemonIds],
    otherwise_healthy: bool,
) -> Group:
    # Only a daemon on a PVC has no fixed node.
    domains = {each.name: Domain(each.node or _find_current_node(observed, each.name), each.zone) for each in daemons}
    down = _find_down(observed, domains)
    # Without the MDS, every daemon that is down must be assumed to hold replicas.
    degraded = set() if observed.mds.known else {domains[name] for name in down}
    # A daemon also owns the IDs of the disks that it `replaces`.
    owner_by_id = {
        daemon_id: each.name for each in daemons if (own := ids.get(each.name)) for daemon_id in (own.id, *own.replaces)
    }
    for view in views:
        # It holds no replicas.
        if not view.copysets:
            continue
        owners = [owner_by_id[view.id]] if view.id in owner_by_id else _guess_owners(view, daemons)
        if not view.is_unavailable:
            # The MDS considers a daemon online for some seconds after its pod has gone.
            degraded |= {domains[name] for name in owners if name in down}
        elif owners:
            degraded |= {domains[name] for name in owners}
        else:
            degraded.add(Domain(node="", part=view.server))
    return Group(domains, down, frozenset(degraded), otherwise_healthy)


def _find_down(observed: ObservedCluster, daemons: Iterable[str]) -> frozenset[str]:
    return frozenset(name for name in daemons if not any(map(is_up, observed.pods_of(name))))


def _guess_owners(view: ChunkserverView, daemons: Sequence[ExistingDaemon]) -> list[str]:
    """Return all daemons that would register with the zone and the machine name (`server`) that the view has."""
    owners = []
    for daemon in daemons:
        usual = (daemon.zone, daemon.server or daemon.node)
        # A daemon that is being moved to another zone registers there under the name of its node.
        after_move = (daemon.target_zone, daemon.node)
        if (view.zone, view.server) in (usual, after_move):
            owners.append(daemon.name)
    return owners


def _find_current_node(observed: ObservedCluster, daemon: str) -> str:
    """Return the node of a daemon that uses a PVC, or "" if it is unknown."""
    for pod in observed.pods_of(daemon):
        if node := pod.spec.node_name:
            return node
    # The pod has no node, for example because `kubectl drain n1` has evicted it and no other node has room. Count it as
    # still being on n1. As a degraded domain elsewhere, it would forbid the remaining evictions from n1.
    return _guess_draining_node(observed)


def _guess_draining_node(observed: ObservedCluster) -> str:
    """Return a cordoned node that has daemons of the cluster, preferably one on which a daemon is down already."""
    # A daemon is *pinned* to the node that has its host path, which is known even while it has no pod. Daemons of local
    # pools are left out, as in `assess_pools`.
    node_of_pinned = {}
    for item in observed.objects.of_kind(StatefulSet):
        if not is_local(item) and (node_and_path := host_path(item)):
            node_of_pinned[item.name] = node_and_path[0]
    in_use = {*node_of_pinned.values(), *(pod.spec.node_name for pod in observed.pods)}
    drain_begun = {node_of_pinned[name] for name in _find_down(observed, node_of_pinned)}
    cordoned = [node.name for node in observed.nodes if node.unschedulable and node.name in in_use]
    return min(cordoned, key=lambda node: (node not in drain_begun, node), default="")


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
