"""Which of the daemons with data on a node a drain may evict: those of one node, while the others are whole. Pure.

Their pods are pinned, so the first that is evicted stays away, and would use up a plain budget for its neighbours.
Hence the daemons of the node that is being drained are left out of the budget, and none of the others may go.

It is one object for chunkservers, metaservers and etcd: no moment has half of a change, and the first eviction decides
whose turn it is. With one for each, two drains could get one each, and wait for each other for ever.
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
"""While no MDS can be asked, a daemon that has been ready for so long counts as having all its copies."""


class Budget(NamedTuple):
    """away: so many of the others may be. free: daemons that may be evicted whatever the others do."""

    away: int
    free: tuple[str, ...]


class _Domain(NamedTuple):
    """Daemons of one role that have no two copies of anything. node "": not known."""

    node: str
    part: str


@dataclass(frozen=True)
class _Role:
    """domains: by daemon. missed: where copies are away. whole: no others are."""

    domains: Mapping[str, _Domain]
    down: frozenset[str]
    missed: frozenset[_Domain]
    whole: bool


def pinned(settings: Settings) -> list[str]:
    """The roles with data on nodes. The budget has the name of the first, as it had when each had its own."""
    own_etcd = not settings.etcd.external and settings.etcd.claim is None
    wanted = {"chunkserver": settings.storage.wanted, "metaserver": settings.metaserver is not None, "etcd": own_etcd}
    return [role for role, there in wanted.items() if there]


def plan_budget(here: Situation, plan: Plan) -> None:
    settings, observed = here.settings, here.observed
    first, *others = roles = pinned(settings)
    keep(plan, [manifests.disruption_budget(settings, first, *budget(here), roles)], observed.get)
    for name in (f"{settings.name}-{role}" for role in others):
        if observed.get("PodDisruptionBudget", name):  # a pod in two budgets is never evicted
            plan.add(Delete("policy/v1", "PodDisruptionBudget", name, f"its pods are in {settings.name}-{first}"))


def budget(here: Situation) -> Budget:
    known = identities(here.observed)
    roles = [_etcd(here) if role == "etcd" else _replicas(here, role, known) for role in pinned(here.settings)]
    free = {name for role in roles for name in role.down if role.domains[name] not in role.missed}  # they hold nothing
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
    """The MDS still counts on a daemon for some seconds after its pod has gone."""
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
    return (view.zone, view.server) in ((daemon.zone, daemon.server or daemon.node), (daemon.joins, daemon.node))


def _away(view: ChunkserverView) -> bool:
    return not view.serving or view.state == "error"


def _otherwise_whole(here: Situation, role: str) -> bool:
    """No copyset lacks a copy but those of daemons that are away."""
    observed, meta = here.observed, role == "metaserver"
    if observed.mds.known:
        lacking = sum(pool.copysets - pool.copysets_healthy for pool in observed.mds.pools if pool.meta == meta)
        return lacking <= sum(view.copysets for view in observed.mds.chunkservers if view.meta == meta and _away(view))
    if not observed.status.get("metaPoolCreated" if meta else "poolCreated"):
        return True
    up = (pod for pod in observed.pods if component_of(pod) == role and is_up(pod))
    return all(here.now - (ready_since(pod) or here.now) >= CAUGHT_UP for pod in up)
