"""Compute a cluster's plan from its settings and its observed state, without I/O.

A plan is the list of actions for one reconcile, with the conditions to report and the things to wait for. The actions
are applied in order, so Secrets and ConfigMaps are planned before the pods that mount them. A cluster whose spec is
invalid, or that is paused, only has its certificates renewed.
"""

from dataclasses import replace
from datetime import datetime

from curve_operator import names
from curve_operator.components import COMPONENTS, dashboard, fs_worker, local_pools, snapshotclone
from curve_operator.components.base import PlanContext, Progress
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.components.disruption_budget import plan_budget
from curve_operator.controllers.cluster import backup, deletion, earlier_data, etcd_ca, renaming
from curve_operator.controllers.cluster.deletion_blockers import find_deletion_blockers
from curve_operator.controllers.cluster.etcd_cleanup import plan_etcd_cleanup
from curve_operator.controllers.cluster.replacement import plan_replacement
from curve_operator.controllers.cluster.secrets import plan_renewal, plan_secrets
from curve_operator.controllers.cluster.tls_mode import plan_tls_mode
from curve_operator.model.actions import ConditionUpdate, Plan, SetFinalizers
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests, zone_spread
from curve_operator.planning.rollout import plan_objects, report_obstacles


def make_plan(settings: ClusterSettings, observed: ObservedCluster, now: datetime) -> tuple[Plan, ClusterLayout]:
    """Return the actions for this reconcile, and the layout of daemons on which they are based."""
    plan = Plan()
    layout = place_daemons(settings, observed)
    if not observed.deleting and names.FINALIZER not in observed.finalizers:
        # Add the finalizer first. Without it the resource can disappear at any time, and nothing would delete the
        # objects created for it.
        finalizers = (*observed.finalizers, names.FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must first check for remaining volumes"))
    if observed.deleting:
        must_keep_running = _plan_deletion(settings, observed, now, plan)
        if not must_keep_running:
            return plan, layout
    settings = replace(
        settings, problems=(*settings.problems, *layout.problems, *_self_hosting_problems(layout, observed))
    )
    context = PlanContext(settings, observed, layout, now)
    hosts = [settings.etcd_host(name) for name in context.membership.names]
    # Both cases return below, so only the renewal of the certificates is planned for them.
    if settings.problems or settings.paused:
        plan_renewal(settings, observed, now, plan)
        etcd_ca.plan_renewal(settings, observed, hosts, now, plan)
    if settings.problems:
        plan.conditions.append(ConditionUpdate("Accepted", False, "BadSpec", "; ".join(settings.problems)))
        plan.wait_for("the errors in spec to be corrected")
        return plan, layout
    plan.conditions.append(ConditionUpdate("Accepted", True, "Valid"))
    if settings.paused:
        plan.wait_for(
            f"annotation {names.ANNOTATION_PAUSE} to be removed; until then the operator only renews certificates"
        )
        return plan, layout
    # After a leak, the Secrets move to new names before they get new keys, because an intruder may still be watching
    # the old names. Nothing else may be planned until the missing step of that move has been applied.
    if step := renaming.find_missing_step(settings, observed):
        plan.add(step)
        plan.wait_for("the Secrets to be written under new names")
        return plan, layout
    plan_secrets(settings, observed, now, plan)
    etcd_ca.plan_etcd_ca(settings, observed, hosts, now, plan)
    # This advances a replacement of leaked keys. It must follow the routine changes above, because it waits for them.
    plan_replacement(context, plan)
    plan_tls_mode(settings, observed, plan)
    for node in layout.missing_nodes:
        known_nodes = ", ".join(sorted(item.name for item in observed.nodes)[:5])
        plan.wait_for(
            f"node {node}: no such node (existing nodes include {known_nodes}); "
            "correct the name in spec or add the node"
        )
    # The spec names disk paths that another Curve cluster already uses on the same node.
    if observed.path_conflicts:
        text = "; ".join(dict.fromkeys(observed.path_conflicts.values()))
        plan.wait_for(text)
        plan.conditions.append(
            ConditionUpdate(
                "DisksRefused",
                True,
                "TakenByAnother",
                f"cannot create chunkservers on paths of another cluster: {text}",
            )
        )
    # Before a new cluster's first daemon is created, a *survey* Job on each node looks for the data of an earlier
    # cluster. No daemon starts until the user has chosen to adopt or to erase that data.
    if not earlier_data.plan_survey(settings, observed, layout, now, plan):
        # The pods of the CSI drivers mount this, and can start meanwhile.
        plan_objects(plan, [manifests.client_config_map(settings)], observed.objects)
        return plan, layout
    # These are the objects besides the workloads, such as Services and ConfigMaps. `advance` plans the workloads.
    plan_objects(
        plan,
        [
            *(item for component in COMPONENTS for item in component.objects(context)),
            manifests.client_config_map(settings),
        ],
        observed.objects,
    )
    plan_budget(context, plan)
    # The components are in the order of an upgrade. Each sees the progress of those before it, and waits for them.
    progress: dict[str, Progress] = {}
    for component in COMPONENTS:
        progress[component.NAME] = component.advance(context, plan, progress)
    local_pools.plan_local_pools(context, plan, progress)
    fs_worker.plan_worker(settings, observed, plan)
    dashboard.plan_dashboard(settings, observed, plan)
    report_obstacles(plan)
    plan.conditions.append(backup.condition(settings, observed, is_outdated=snapshotclone.is_reconfiguring(context)))
    zone_spread.report_spread(layout, plan)
    plan_etcd_cleanup(settings, observed, context.membership, plan)
    return plan, layout


def _plan_deletion(settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan) -> bool:
    """Plan the current stage of a cluster's deletion, and return whether its daemons must still be kept running."""
    # Stage 1: wait while volumes or file systems hold data. A *confirmed* deletion skips this stage.
    if blockers := find_deletion_blockers(settings, observed):
        deletion.plan_blocked(settings, blockers, plan)
        return True
    # Stage 2: delete the empty file systems, which needs a working cluster.
    has_filesystems_left = deletion.plan_filesystems(settings, observed, now, plan)
    if has_filesystems_left:
        # Stage 3 begins by confirming the deletion, if the user has not. So once it is confirmed, an earlier reconcile
        # may have been in stage 3 and deleted objects, which must not be created again.
        return not settings.confirm_deletion
    # Stage 3: delete everything else.
    deletion.plan_teardown(settings, observed, plan)
    return False


def _self_hosting_problems(layout: ClusterLayout, observed: ObservedCluster) -> list[str]:
    """Refuse daemons whose PVCs are stored in this cluster, so that no real disk is drained in favour of them."""
    claims = sorted(observed.self_hosted_claims & {slot.disk.path for slot in (*layout.slots, *layout.metaservers)})
    if not claims:
        return []
    return [
        f"the PersistentVolumeClaims {names.abbreviate(claims)} are stored in this cluster, which cannot hold its own "
        "data: replace their entry in volumeClaimSets with one that uses another provider's StorageClass"
    ]
