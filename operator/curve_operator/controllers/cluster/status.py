"""Assemble a cluster's `status`, as the last step of a reconcile.

`observed` is what exists, `layout` is where the daemons should run, and `plan` has the actions and conditions of this
reconcile. `settings.problems` are errors in the spec. The modules `health` and `disk_status` compute parts of it.

The status is also the operator's memory. Later reconciles read from it the cluster's ID, its disks, and whether its
pools have ever been created. Such fields keep their previous values while the MDS is unreachable (`not mds.known`).
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from curve_operator.api.cluster_status import (
    ClusterStatus,
    Condition,
    CopysetCount,
    Daemons,
    Endpoints,
    EtcdMember,
    EtcdOutage,
    PoolStatus,
)
from curve_operator.components import COMPONENTS, dashboard
from curve_operator.components.base import PlanContext
from curve_operator.controllers.cluster import old_kernels, tls_mode
from curve_operator.controllers.cluster.backup import last_success
from curve_operator.controllers.cluster.deletion_blockers import describe_deletion_blockers
from curve_operator.controllers.cluster.disk_status import describe_chunkservers, describe_metaservers
from curve_operator.controllers.cluster.health import assess_health, find_phase, summarize
from curve_operator.etcd.member_list import MemberList, confirmation_token, load_or_rebuild
from curve_operator.etcd.rescue import find_survivors
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.observed import ObservedCluster, PoolView
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings
from curve_operator.names import META_POOL, abbreviate
from curve_operator.status.publisher import merge_conditions
from curve_storage.model.pool_names import DEFAULT_POOL, split_pool_name
from curve_storage.units import format_size


def build_status(
    settings: ClusterSettings,
    observed: ObservedCluster,
    plan: Plan,
    layout: ClusterLayout,
    now: datetime,
    errors: Sequence[str] = (),
) -> ClusterStatus:
    """Return the new status. `errors` are the messages of the actions that failed in this reconcile."""
    mds = observed.mds
    before = observed.status
    settings = replace(settings, problems=(*settings.problems, *layout.problems))
    context = PlanContext(settings, observed, layout, now)
    membership = _etcd_members_to_report(context)
    counts = {component.NAME: component.count(context) for component in COMPONENTS}
    desired = sum(count.desired for count in counts.values())
    running = sum(count.ready for count in counts.values())
    meta_pool_created = bool(before.meta_pool_created or mds.pool(META_POOL))
    pool_created = bool(before.pool_created or mds.pool(DEFAULT_POOL))
    # Without block storage, the metaservers' pool is the one that marks the end of the cluster's creation.
    if not settings.storage.enabled:
        pool_created = meta_pool_created
    waiting = [*plan.waiting, *(f"a failed action to be retried: {error}" for error in errors)]
    ready = pool_created and mds.known and mds.health != "unavailable" and not settings.problems
    phase = find_phase(settings, observed, plan, ready=ready, pool_created=pool_created)
    health, reasons = assess_health(observed, plan, pool_created=pool_created)
    message = summarize(settings, phase, health, waiting, reasons)

    is_working = bool(waiting or plan.actions)
    updates = [
        *plan.conditions,
        ConditionUpdate("Reconciled", not errors, "ActionFailed" if errors else "Succeeded", "; ".join(errors)),
        ConditionUpdate("Ready", ready, "Serving" if ready else "NotServing", message),
        ConditionUpdate("Progressing", is_working, "Working" if is_working else "Settled", "; ".join(waiting[:3])),
    ]
    conditions = merge_conditions(updates, before.conditions, settings.generation, now)

    return ClusterStatus(
        observed_generation=settings.generation,
        phase=phase,
        health=health,
        message=message,
        reasons=reasons,
        waiting_for=waiting,
        notes=[
            *settings.notes,
            *layout.notes,
            *old_kernels.notes(observed.nodes),
            *dashboard.notes(settings, observed),
        ],
        old_kernel_nodes=old_kernels.listed(observed.nodes),
        ready=f"{running}/{desired}",
        daemons=Daemons(**counts),
        disks=describe_chunkservers(settings, observed, layout, plan, now),
        metaservers=describe_metaservers(observed, layout, plan, now),
        metaservers_released=_released_metaservers(before, layout, plan),
        etcd_members=[
            EtcdMember(name=each.name, node=each.node, state="Voter" if each.votes else "Learner")
            for each in membership.members
        ],
        etcd_former_members=[
            EtcdMember(name=each.name, node=each.node, state="Kept" if each.kept else "Removed")
            for each in membership.former
        ],
        etcd_outage=_etcd_outage(context, membership),
        copysets=CopysetCount(total=mds.copysets, healthy=mds.copysets_healthy, available=mds.copysets_available),
        pool_usage=_describe_usage(_pools(observed)),
        pools=_pools(observed),
        volumes=mds.volumes if mds.known else before.volumes,
        store_volumes=len(observed.store_volumes) if mds.known else before.store_volumes,
        filesystems=len(mds.filesystems) if mds.known else before.filesystems,
        filesystems_in_use=_count_filesystems_in_use(observed),
        deletion_blockers=describe_deletion_blockers(observed),
        cluster_id=observed.cluster_id,
        pool_created=pool_created,
        meta_pool_created=meta_pool_created,
        feature_level=mds.level or before.feature_level,
        last_backup=last_success(settings, observed),
        rescue_time=_rescue_time(observed, now),
        mds_leader=mds.leader,
        version=", ".join(mds.versions) or before.version,
        versions=list(mds.versions),
        # The names of the Secrets with keys end with this. It changes when the credentials are replaced.
        secret_suffix=settings.secret_suffix,
        endpoints=Endpoints(
            mds=settings.mds_addresses,
            etcd=context.etcd_endpoints,
            client_config_map=settings.client_config,
            client_secret=settings.client_secret,
        ),
        conditions=_keep_tls_condition(conditions, before),
    )


def _etcd_members_to_report(context: PlanContext) -> MemberList:
    """Return etcd's members, including the changes that this reconcile has planned if it may make any.

    A list with changes that are not made must not be reported, because a lost list is later rebuilt from the status.
    """
    settings = context.settings
    # A cluster that has never had daemons starts none until *survey* Jobs have searched its nodes for earlier data.
    may_wait_for_survey = context.observed.surveys is not None
    if settings.problems or settings.paused or context.observed.deleting or may_wait_for_survey:
        return load_or_rebuild(settings, context.observed)
    return context.membership


def _rescue_time(observed: ObservedCluster, now: datetime) -> str:
    """Return since when a rescue has been seen to await its acceptance, or "" if none does.

    In a *rescue*, volumes continue from replicas that may lack writes. The administrator accepts it after a check.
    """
    before = observed.status.rescue_time
    if not observed.mds.known:
        return before
    return (before or now.strftime("%Y-%m-%dT%H:%M:%SZ")) if observed.mds.rescued else ""


def _etcd_outage(context: PlanContext, membership: MemberList) -> EtcdOutage | None:
    """Return None unless etcd has lost its quorum. `token` is the value by which a user confirms its recreation."""
    token = confirmation_token(context.settings, membership)
    return EtcdOutage(token=token, survivors=find_survivors(context.etcd, membership)) if token else None


def _released_metaservers(before: ClusterStatus, layout: ClusterLayout, plan: Plan) -> list[str]:
    """Return the names of all removed metaservers whose StatefulSets the operator has deleted, now or earlier.

    The list only grows, because their directories hold old data and must not be reused.
    """
    released_now = plan.released & {each.name for each in layout.metaservers_removed}
    return sorted({*before.metaservers_released, *released_now})


def _keep_tls_condition(conditions: list[Condition], before: ClusterStatus) -> list[Condition]:
    """Add the previous condition on the TLS mode if the plan has set none, as in a pause or with an invalid spec.

    It is the only record of an unfinished change of that mode.
    """
    if any(each.type == tls_mode.CONDITION for each in conditions):
        return conditions
    return [*conditions, *(each for each in before.conditions if each.type == tls_mode.CONDITION)]


def _pools(observed: ObservedCluster) -> list[PoolStatus]:
    # A validation rule of the CRD reads from this list which pools exist, so it must outlast an outage of the MDS.
    if not observed.mds.known:
        return observed.status.pools
    # The MDS has a local pool for each node, named NAME@NODE. The status shows their sum under NAME.
    groups: dict[str, list[PoolView]] = {}
    for item in observed.mds.pools:
        groups.setdefault(split_pool_name(item.name)[0], []).append(item)
    return [
        PoolStatus(
            name=name,
            replicas=items[0].replicas,
            copysets=sum(item.copysets for item in items),
            copysets_healthy=sum(item.copysets_healthy for item in items),
            capacity=format_size(sum(item.capacity for item in items)),
            used=format_size(sum(item.used for item in items))
            if all(item.is_used_known for item in items)
            else "unknown",
        )
        for name, items in groups.items()
    ]


def _describe_usage(pools: list[PoolStatus]) -> str:
    """Return a text such as "default: 1 TiB of 3 TiB". There is no sum, because a PVC can use only its own pool."""
    return abbreviate([f"{each.name}: {each.used} of {each.capacity}" for each in pools if each.name != META_POOL])


def _count_filesystems_in_use(observed: ObservedCluster) -> int:
    """Return the number of file systems that block the cluster's deletion."""
    if not observed.mds.known:
        return observed.status.filesystems_in_use
    unmanaged = set(observed.mds.filesystems) - {item.name for item in observed.filesystems}
    # CurveFilesystems that are in use count even if the MDS no longer knows them.
    return len(unmanaged) + sum(bool(item.in_use) for item in observed.filesystems)
