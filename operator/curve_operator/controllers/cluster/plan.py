"""Compute a cluster's plan from its settings and its observed state, without I/O."""

from __future__ import annotations

from datetime import datetime

from curve_operator import names
from curve_operator.components import ROLES
from curve_operator.components.base import Progress, Situation
from curve_operator.components.daemon_placement import place
from curve_operator.components.disruption_budget import plan_budget
from curve_operator.controllers.cluster import backup, deletion, etcd_ca
from curve_operator.controllers.cluster.deletion_blockers import blockers
from curve_operator.controllers.cluster.etcd_cleanup import plan_leftovers
from curve_operator.controllers.cluster.secrets import plan_renewal, plan_security
from curve_operator.model.actions import Finding, Plan, SetFinalizers
from curve_operator.model.observed import Observed
from curve_operator.model.placement import Layout
from curve_operator.model.settings import Settings
from curve_operator.planning import manifests, zone_spread
from curve_operator.planning.rollout import keep


def make_plan(settings: Settings, observed: Observed, now: datetime) -> tuple[Plan, Layout]:
    """Return the actions for this reconcile, and the layout of daemons on which they are based."""
    plan = Plan()
    where = place(settings, observed)
    if not observed.deleting and names.FINALIZER not in observed.finalizers:
        # Add the finalizer first. Without it the resource can disappear at any time, and nothing would delete the
        # objects created for it.
        finalizers = (*observed.finalizers, names.FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must first check for remaining volumes"))
    deletion.plan_disowning(observed, plan)
    if observed.deleting:
        found = blockers(settings, observed)
        if found:
            deletion.plan_blocked(settings, found, plan)
        elif not deletion.plan_filesystems(settings, observed, now, plan):
            deletion.plan_teardown(settings, observed, plan)
            return plan, where
        elif settings.confirm_deletion:
            # The teardown may have started, so nothing must be recreated.
            return plan, where
    here = Situation(settings, observed, where, now)
    hosts = [settings.etcd_host(name) for name in here.roster.names]
    if settings.problems or settings.paused:
        plan_renewal(settings, observed, now, plan)
        etcd_ca.plan_renewal(settings, observed, hosts, now, plan)
    if settings.problems:
        plan.findings.append(Finding("Accepted", False, "BadSpec", "; ".join(settings.problems)))
        plan.wait("the errors in spec to be corrected")
        return plan, where
    plan.findings.append(Finding("Accepted", True, "Valid"))
    if settings.paused:
        plan.wait(
            f"annotation {names.ANNOTATION_PAUSE} to be removed; until then the operator only renews certificates"
        )
        return plan, where
    plan_security(settings, observed, now, plan)
    etcd_ca.plan_authority(settings, observed, hosts, now, plan)
    for node in where.missing_nodes:
        there = ", ".join(sorted(item.name for item in observed.nodes)[:5])
        plan.wait(
            f"node {node}: no such node (existing nodes include {there}); correct the name in spec or add the node"
        )
    if observed.taken:
        text = "; ".join(dict.fromkeys(observed.taken.values()))
        plan.wait(text)
        plan.findings.append(
            Finding(
                "DisksRefused",
                True,
                "TakenByAnother",
                f"cannot create chunkservers on paths of another cluster: {text}",
            )
        )
    keep(plan, [*(item for role in ROLES for item in role.objects(here)), manifests.access(settings)], observed.get)
    plan_budget(here, plan)
    progress: dict[str, Progress] = {}
    for role in ROLES:
        progress[role.NAME] = role.advance(here, plan, progress)
    backup.plan_backups(settings, observed, plan)
    zone_spread.tell(where, plan)
    plan_leftovers(settings, observed, here.roster, plan)
    return plan, where
