"""What to do now, from what is wanted and what is there. Pure: every step is derived anew, none is remembered."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime

from curve_operator import names
from curve_operator.components import ROLES, chunkserver, metaserver
from curve_operator.components.base import Progress, Situation
from curve_operator.components.disruption_budget import plan_budget
from curve_operator.controllers.cluster import backup, deletion, etcd_ca
from curve_operator.controllers.cluster.deletion_blockers import blockers
from curve_operator.controllers.cluster.etcd_cleanup import plan_leftovers
from curve_operator.controllers.cluster.secrets import plan_renewal, plan_security
from curve_operator.model.actions import Finding, Plan, SetFinalizers
from curve_operator.model.observed import Observed
from curve_operator.model.placement import Layout, layout
from curve_operator.model.settings import Settings
from curve_operator.planning import manifests, zone_spread
from curve_operator.planning.metaserver_placement import with_metaservers
from curve_operator.planning.rollout import keep


def make_plan(settings: Settings, observed: Observed, now: datetime) -> tuple[Plan, Layout]:
    plan = Plan()
    where = place(settings, observed)
    if not observed.deleting and names.FINALIZER not in observed.finalizers:
        # before everything else: without it the resource may go at any moment, and nothing would remove what is made
        finalizers = (*observed.finalizers, names.FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must ask first whether volumes exist"))
    deletion.plan_disowning(observed, plan)
    if observed.deleting:
        found = blockers(settings, observed)
        if found:
            deletion.plan_blocked(settings, found, plan)
        elif not deletion.plan_filesystems(settings, observed, now, plan):
            deletion.plan_teardown(settings, observed, plan)
            return plan, where
        elif settings.confirm_deletion:
            return plan, where  # its end may have begun: nothing is made again
    here = Situation(settings, observed, where, now)
    hosts = [settings.etcd_host(name) for name in here.roster.names]
    if settings.problems or settings.paused:
        plan_renewal(settings, observed, now, plan)
        etcd_ca.plan_renewal(settings, observed, hosts, now, plan)
    if settings.problems:
        plan.findings.append(Finding("Accepted", False, "BadSpec", "; ".join(settings.problems)))
        plan.wait("a correction of spec")
        return plan, where
    plan.findings.append(Finding("Accepted", True, "Valid"))
    if settings.paused:
        plan.wait(f"annotation {names.ANNOTATION_PAUSE} to be removed: meanwhile only certificates are renewed")
        return plan, where
    plan_security(settings, observed, now, plan)
    etcd_ca.plan_authority(settings, observed, hosts, now, plan)
    for node in where.missing_nodes:
        there = ", ".join(sorted(item.name for item in observed.nodes)[:5])
        plan.wait(f"node {node}: no such node (there are {there}); correct the name in spec or add the node")
    if observed.taken:
        text = "; ".join(dict.fromkeys(observed.taken.values()))
        plan.wait(text)
        plan.findings.append(Finding("DisksRefused", True, "TakenByAnother", f"no chunkserver is made there: {text}"))
    keep(plan, [*(item for role in ROLES for item in role.objects(here)), manifests.access(settings)], observed.get)
    plan_budget(here, plan)
    progress: dict[str, Progress] = {}
    for role in ROLES:
        progress[role.NAME] = role.advance(here, plan, progress)
    backup.plan_backups(settings, observed, plan)
    zone_spread.tell(where, plan)
    plan_leftovers(settings, observed, here.roster, plan)
    return plan, where


def place(settings: Settings, observed: Observed) -> Layout:
    """Where the daemons are and shall be."""
    nodes, taken = observed.nodes, observed.taken
    etcd = _etcd_now(settings, observed.etcd_nodes())
    where = layout(settings, nodes, observed.existing("chunkserver"), etcd, observed.remembered("chunkserver"), taken)
    where = with_metaservers(where, settings, observed)
    frozen = bool(settings.paused or settings.problems)
    pool = chunkserver.pool_of(settings.storage)
    slots, left = zone_spread.grow(observed, where.slots, where.own_zones, pool, frozen=frozen)
    metaservers, meta_left = where.metaservers, None
    if settings.metaserver is not None:
        pool = metaserver.pool_of(settings.metaserver)
        metaservers, meta_left = zone_spread.grow(observed, metaservers, where.meta_zones, pool, frozen=frozen)
    return replace(where, slots=slots, metaservers=metaservers, spread=tuple(filter(None, (left, meta_left))))


def _etcd_now(settings: Settings, nodes: Mapping[str, str]) -> dict[int, str]:
    members = {index: settings.etcd_member(index) for index in range(settings.etcd.count)}
    return {index: nodes[name] for index, name in members.items() if name in nodes}
