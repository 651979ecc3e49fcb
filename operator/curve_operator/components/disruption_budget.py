"""Plan the PodDisruptionBudget of daemons with data on a node, so that only one node can be drained at a time.

These pods are pinned to their nodes. The first one evicted stays down, and would use up an ordinary budget before the
other pods on its node could be evicted. The daemons of the node being drained are therefore excluded from the budget,
and no other daemon may be evicted meanwhile.

Chunkservers, metaservers and etcd share one budget, so that it changes atomically and the first eviction decides which
node goes first. With one budget each, two drains could each take one and wait for each other forever.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from curve_operator.components.base import Situation
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.daemon_ids import Identity, identities
from curve_operator.model.observed import ChunkserverView, component_of, is_up, ready_since
from curve_operator.model.placement import Existing
from curve_operator.model.settings import Settings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import keep

CAUGHT_UP = timedelta(minutes=10)
"""While the MDS is unreachable, a daemon that has been ready for this long is assumed to be up to date."""


class Budget(NamedTuple):
    """The parameters of the PodDisruptionBudget.

    Attributes:
        max_unavailable: How many of the selected daemons may be down.
        exempt: Daemons that may be evicted regardless of the others.
    """

    away: int
    free: tuple[str, ...]


class _Domain(NamedTuple):
    """A failure domain: daemons of one component that never hold two replicas of the same data.

    `node` is "" if unknown, and `part` is the zone or the etcd member's name.
    """

    node: str
    part: str


@dataclass(frozen=True)
class _Role:
    """The availability of one component.

    Attributes:
        domains: The failure domain of each daemon.
        down: The daemons without a ready pod.
        degraded: The domains in which replicas are unavailable.
        otherwise_healthy: Whether all replicas outside those domains are healthy.
    """

    domains: Mapping[str, _Domain]
    down: frozenset[str]
    missed: frozenset[_Domain]
    whole: bool


def pinned(settings: Settings) -> list[str]:
    """Return the components with data on nodes.

    The budget is named after the first, which is the name that it had when each component had its own budget.
    """
    own_etcd = not settings.etcd.external and settings.etcd.claim is None
    wanted = {"chunkserver": settings.storage.wanted, "metaserver": settings.metaserver is not None, "etcd": own_etcd}
    return [role for role, there in wanted.items() if there]


def plan_budget(here: Situation, plan: Plan) -> None:
    settings, observed = here.settings, here.observed
    first, *others = roles = pinned(settings)
    keep(plan, [manifests.disruption_budget(settings, first, *budget(here), roles)], observed.get)
    for name in (f"{settings.name}-{role}" for role in others):
        # Kubernetes never evicts a pod that two budgets select.
        if observed.get("PodDisruptionBudget", name):
            plan.add(
                Delete(
                    "policy/v1",
                    "PodDisruptionBudget",
                    name,
                    f"its pods are now covered by PodDisruptionBudget {settings.name}-{first}",
                )
            )


def budget(here: Situation) -> Budget:
    """Return how many daemons may be evicted now, and which ones are exempt from the limit."""
    known = identities(here.observed)
    roles = [_etcd(here) if role == "etcd" else _replicas(here, role, known) for role in pinned(here.settings)]
    # Daemons that are down and hold no replicas can always be evicted.
    free = {name for role in roles for name in role.down if role.domains[name] not in role.missed}
    nodes = {domain.node for role in roles for domain in role.missed}
    usable = {node.name for node in here.observed.nodes if node.ready and not node.unschedulable}
    if len(nodes) == 1 and not nodes & usable:
        for role in roles:
            going = role.missed or {domain for domain in role.domains.values() if domain.node in nodes}
            if len(going) == 1:
                free.update(name for name in (role.domains if role.whole else role.down) if role.domains[name] in going)
    return Budget(int(not nodes and all(role.whole for role in roles)), tuple(sorted(free)))


def _down(here: Situation, daemons: Mapping[str, _Domain]) -> frozenset[str]:
    return frozenset(name for name in daemons if not any(map(is_up, here.observed.pods_of(name))))


def _etcd(here: Situation) -> _Role:
    domains = {each.name: _Domain(each.node, each.name) for each in here.roster.members}
    down, whole = _down(here, domains), not here.etcd_of_two
    return _Role(domains, down, frozenset(domains[name] for name in down), whole)


def _replicas(here: Situation, role: str, known: Mapping[str, Identity]) -> _Role:
    """Return the availability of the chunkservers or metaservers.

    Pods are checked too, because the MDS considers a daemon online for some seconds after its pod has gone.
    """
    mds, daemons = here.observed.mds, here.observed.existing(role)
    domains = {each.name: _Domain(each.node, each.zone) for each in daemons}
    down = _down(here, domains)
    missed = set() if mds.known else {domains[name] for name in down}
    owners = {n: each.name for each in daemons if (i := known.get(each.name)) for n in (i.id, *i.replaces)}
    for view in mds.chunkservers:
        if view.meta == (role == "metaserver") and view.copysets:
            whose = [owners[view.id]] if view.id in owners else [each.name for each in daemons if _may_be(each, view)]
            if _away(view):
                missed |= {domains[name] for name in whose} or {_Domain("", view.server)}
            else:
                missed |= {domains[name] for name in whose if name in down}
    return _Role(domains, down, frozenset(missed), _otherwise_whole(here, role))


def _may_be(daemon: Existing, view: ChunkserverView) -> bool:
    """Return whether the MDS's entry could be this daemon's, judging by zone and server."""
    return (view.zone, view.server) in ((daemon.zone, daemon.server or daemon.node), (daemon.joins, daemon.node))


def _away(view: ChunkserverView) -> bool:
    return not view.serving or view.state == "error"


def _otherwise_whole(here: Situation, role: str) -> bool:
    """Return whether every unhealthy copyset can be explained by the daemons that are unavailable."""
    observed, meta = here.observed, role == "metaserver"
    if observed.mds.known:
        lacking = sum(pool.copysets - pool.copysets_healthy for pool in observed.mds.pools if pool.meta == meta)
        return lacking <= sum(view.copysets for view in observed.mds.chunkservers if view.meta == meta and _away(view))
    if not observed.status.get("metaPoolCreated" if meta else "poolCreated"):
        return True
    up = (pod for pod in observed.pods if component_of(pod) == role and is_up(pod))
    return all(here.now - (ready_since(pod) or here.now) >= CAUGHT_UP for pod in up)
