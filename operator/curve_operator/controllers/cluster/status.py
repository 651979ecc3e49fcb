"""Compute a cluster's `status` from its observed state and its plan.

`phase` says where the cluster is in its life cycle, and `health` whether its data is safe and available.

The status is also the operator's memory. Later reconciles read from it the cluster's ID, its disks, and whether its
pools have ever been created. Such fields keep their previous values while the MDS is unreachable.

`observed` is what exists, `layout` is where the daemons should run, and `plan` has the actions and conditions of this
reconcile. A *slot* is a disk with the chunkserver or metaserver that should run on it. A *removed* daemon still exists
but is no longer wanted, and is *released* when its StatefulSet is deleted. `settings.problems` are errors in the spec.
While there are any, or the cluster is paused, the operator only renews certificates.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from curve_operator import names
from curve_operator.api.cluster_status import (
    Capacity,
    ClusterStatus,
    CopysetCount,
    Daemons,
    DiskStatus,
    Endpoints,
    EtcdMember,
    Health,
    Phase,
    PoolStatus,
)
from curve_operator.components import COMPONENTS, dashboard, snapshotclone
from curve_operator.components.base import SOME_MISSING, PlanContext
from curve_operator.controllers.cluster import old_kernels, replacement, tls_mode
from curve_operator.controllers.cluster.backup import last_success
from curve_operator.etcd.member_list import load_or_rebuild
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids, status_entries
from curve_operator.model.observed import ObservedCluster, PoolView, pod_failure
from curve_operator.model.placement import ClusterLayout, ExistingDaemon, Slot
from curve_operator.model.settings import ClusterSettings
from curve_operator.names import META_POOL
from curve_operator.planning import zone_spread
from curve_operator.status.publisher import NEGATIVE_CONDITIONS, merge_conditions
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
    # `context.membership` includes the changes to etcd's members that this reconcile has planned. If the plan is not
    # applied, the stored list is reported instead, because a lost list is later rebuilt from the status.
    idle = settings.problems or settings.paused or observed.deleting
    membership = load_or_rebuild(settings, observed) if idle else context.membership
    counts = {component.NAME: component.count(context) for component in COMPONENTS}
    desired = sum(count.desired for count in counts.values())
    running = sum(count.ready for count in counts.values())
    meta_pool_created = bool(before.meta_pool_created or mds.pool(META_POOL))
    pool_created = bool(before.pool_created or mds.pool(DEFAULT_POOL))
    # Without block storage, the metaservers' pool is the one that marks the end of the cluster's creation.
    if not settings.storage.enabled:
        pool_created = meta_pool_created
    waiting = [*plan.waiting]
    updates = list(plan.conditions)
    if errors:
        updates.append(ConditionUpdate("Reconciled", False, "ActionFailed", "; ".join(errors)))
        waiting.extend(f"a failed action to be retried: {error}" for error in errors)
    else:
        updates.append(ConditionUpdate("Reconciled", True, "Succeeded"))
    ready = pool_created and mds.known and mds.health != "unavailable" and not settings.problems
    phase = _phase(settings, observed, plan, ready=ready, pool_created=pool_created)
    health, reasons = _health(observed, plan, pool_created=pool_created)
    message = _message(settings, phase, health, waiting, reasons)
    updates.append(ConditionUpdate("Ready", ready, "Serving" if ready else "NotServing", message))
    updates.append(
        ConditionUpdate(
            "Progressing",
            bool(waiting or plan.actions),
            "Working" if waiting or plan.actions else "Settled",
            "; ".join(waiting[:3]),
        )
    )  # fmt: skip
    conditions = merge_conditions(updates, before.conditions, settings.generation, now)
    if all(each.type != tls_mode.CONDITION for each in conditions):
        # This condition is the only record of an unfinished change, so it must outlast a pause or an invalid spec.
        conditions += [each for each in before.conditions if each.type == tls_mode.CONDITION]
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
        disks=_disks(_slots_to_report(settings, observed, layout), layout.removed, observed, plan, now),
        metaservers=_disks(_started(layout.metaservers, observed), layout.metaservers_removed, observed, plan, now),
        # This list only grows, because the directories of these metaservers hold old data and must not be reused.
        metaservers_released=sorted(
            {
                *(before.metaservers_released),
                *(plan.released & {m.name for m in layout.metaservers_removed}),
            }
        ),
        etcd_members=[
            EtcdMember(name=each.name, node=each.node, state="Voter" if each.votes else "Learner")
            for each in membership.members
        ],
        etcd_former_members=[
            EtcdMember(name=each.name, node=each.node, state="Kept" if each.kept else "Removed")
            for each in membership.former
        ],
        copysets=CopysetCount(total=mds.copysets, healthy=mds.copysets_healthy, available=mds.copysets_available),
        capacity=_capacity(observed),
        pools=_pools(observed),
        volumes=mds.volumes if mds.known else before.volumes,
        store_volumes=len(observed.store_volumes) if mds.known else before.store_volumes,
        filesystems=len(mds.filesystems) if mds.known else before.filesystems,
        filesystems_in_use=_count_filesystems_in_use(observed),
        cluster_id=observed.cluster_id,
        pool_created=pool_created,
        meta_pool_created=meta_pool_created,
        feature_level=mds.level or before.feature_level,
        last_backup=last_success(settings, observed),
        mds_leader=mds.leader,
        version=", ".join(mds.versions) or before.version,
        versions=list(mds.versions),
        secret_suffix=settings.secret_suffix,
        endpoints=Endpoints(
            mds=settings.mds_addresses,
            etcd=context.etcd_endpoints,
            client_config_map=settings.client_config,
            client_secret=settings.client_secret,
        ),
        conditions=conditions,
    )


def _phase(
    settings: ClusterSettings, observed: ObservedCluster, plan: Plan, *, ready: bool, pool_created: bool
) -> Phase:
    """Return the phase. It is Ready only while the cluster can serve I/O."""
    if observed.deleting:
        return "Deleting"
    if settings.problems:
        return "Failed"
    if not pool_created:
        return "Creating" if observed.workloads("etcd") or observed.workloads("mds") else "Pending"
    if plan.updating:
        return "Updating"
    if observed.status.phase in ("Pending", "Creating"):
        # A new cluster gets its block pool before its other daemons have started. That is not an outage.
        late = ("MetaserverReady", "MetaPoolReady", snapshotclone.CONDITION)
        starting = any(each.ok is False and each.type in late for each in plan.conditions)
        if starting or not ready:
            return "Creating"
    return "Ready" if ready else "Unavailable"


def _health(observed: ObservedCluster, plan: Plan, *, pool_created: bool) -> tuple[Health, list[str]]:
    """Return the cluster's health, and the reasons why it is not Healthy."""
    mds = observed.mds
    # A condition degrades the health if it is False or reports missing daemons. Exempt are a missing backup target, the
    # conditions for which False is the good value, and those on spreading replicas, credentials and the TLS mode.
    problems = [
        update.message
        for update in plan.conditions
        if (update.ok is False or update.reason == SOME_MISSING)
        and update.message
        and update.reason != names.NO_BACKUP_TARGET
        and update.type not in (*NEGATIVE_CONDITIONS, zone_spread.CONDITION, replacement.CONDITION, tls_mode.CONDITION)
    ]
    if not mds.known:
        if pool_created:
            why = observed.cluster_id_mismatch or f"the MDS is unreachable: {mds.error}"
            # Without etcd no MDS can start, so the advice for a lost etcd comes first.
            advice = [text for text in problems if names.ANNOTATION_RECREATE_ETCD in text]
            return "Unavailable", list(dict.fromkeys([*advice, why, *problems]))
        return "Unknown", problems
    reasons = [*mds.reasons, *problems]
    if not pool_created:
        return "Unknown", reasons
    named: dict[str, Health] = {"healthy": "Healthy", "degraded": "Degraded", "unavailable": "Unavailable"}
    health = named.get(mds.health, "Unknown")
    if health == "Healthy" and problems:
        health = "Degraded"
    return health, list(dict.fromkeys(reasons))


def _message(settings: ClusterSettings, phase: str, health: str, waiting: list[str], reasons: list[str]) -> str:
    """Return the one-line summary that `kubectl get -o wide` shows."""
    if phase == "Deleting":
        return f"deletion is waiting: {waiting[0]}" if waiting else "the cluster is being deleted"
    if settings.problems:
        return settings.problems[0]
    if phase not in ("Ready", "Unavailable") and waiting:
        return f"waiting for {waiting[0]}"
    if health == "Healthy":
        paused = "; the operator is paused" if settings.paused else ""
        return f"the cluster serves {'volumes' if settings.storage.enabled else 'file systems'}{paused}"
    if reasons:
        return reasons[0]
    return f"waiting for {waiting[0]}" if waiting else "the cluster is being created"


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
            used=format_size(sum(item.used for item in items)),
        )
        for name, items in groups.items()
    ]


def _capacity(observed: ObservedCluster) -> Capacity:
    mds = observed.mds
    if not mds.known:
        return observed.status.capacity
    usable = mds.capacity
    used = mds.used
    return Capacity(
        total_bytes=usable,
        used_bytes=used,
        volume_bytes=mds.volume_bytes,
        total=format_size(usable),
        used=format_size(used),
    )


def _slots_to_report(settings: ClusterSettings, observed: ObservedCluster, layout: ClusterLayout) -> Sequence[Slot]:
    """Return the chunkserver disks to list in the cluster's status.

    Later reconciles rely on the status to know which disks hold this cluster's data. While the cluster is paused or
    invalid, it must therefore not list disks that the cluster has not started to use.
    """
    # Until the status has a cluster ID, its disks count as merely requested, so it is harmless to list them all.
    if not observed.cluster_id or not (settings.problems or settings.paused):
        return layout.slots
    known = {item.name for item in (*observed.existing("chunkserver"), *observed.recorded_in_status("chunkserver"))}
    return [slot for slot in layout.slots if slot.name in known]


def _started(metaservers: Sequence[Slot], observed: ObservedCluster) -> list[Slot]:
    """Return those of the planned metaservers that exist or have existed, and so may have data on a node."""
    known = {item.name for item in (*observed.existing("metaserver"), *observed.recorded_in_status("metaserver"))}
    return [slot for slot in metaservers if slot.name in known]


def _count_filesystems_in_use(observed: ObservedCluster) -> int:
    """Return the number of file systems that block the cluster's deletion."""
    if not observed.mds.known:
        return observed.status.filesystems_in_use
    unmanaged = set(observed.mds.filesystems) - {item.name for item in observed.filesystems}
    # CurveFilesystems that are in use count even if the MDS no longer knows them.
    return len(unmanaged) + sum(bool(item.in_use) for item in observed.filesystems)


def _disks(
    slots: Sequence[Slot], removed: Sequence[ExistingDaemon], observed: ObservedCluster, plan: Plan, now: datetime
) -> list[DiskStatus]:
    known = match_daemon_ids(observed)
    # The time of a removal is carried over, because the grace period before the disk's drain is counted from it.
    removed_at = {name: entry.removed_at for name, entry in status_entries(observed).items()}
    found = [_disk(slot, observed) for slot in slots] + [
        DiskStatus(
            name=item.name,
            node=item.node,
            path=item.path,
            pool=item.pool,
            zone=item.zone,
            server=item.server,
            target_zone=item.target_zone,
            state="Removed",
            message=plan.removal_messages.get(item.name, ""),
            removed_at=removed_at.get(item.name) or now.strftime("%Y-%m-%dT%H:%M:%SZ"),
        )
        for item in removed
    ]
    return [_with_ids(disk, known.get(disk.name, DaemonIds()), observed) for disk in found]


def _with_ids(disk: DiskStatus, identity: DaemonIds, observed: ObservedCluster) -> DiskStatus:
    """Add the daemon's ID in the MDS, and the IDs of its earlier disks that the MDS has yet to retire."""
    update: dict[str, object] = {"id": identity.id, "replaces": list(identity.replaces)}
    # An ID is stored on its disk, and the MDS retires it once the disk has been drained. Waiting will not help then.
    if identity.id in observed.mds.retired and disk.state in ("Waiting", "Preparing"):
        update |= {"state": "Failed", "message": f"daemon ID {identity.id} is retired: empty the disk to reuse it"}
    return disk.model_copy(update=update)


def _disk(slot: Slot, observed: ObservedCluster) -> DiskStatus:
    # What the MDS reports about the daemon, if anything. Only an online daemon's report outranks the state of its pod.
    view = observed.view_of(slot.name)
    base = DiskStatus(
        name=slot.name,
        node=slot.node,
        path=slot.disk.path,
        pool=slot.disk.pool,
        zone=slot.zone,
        server=slot.server,
        target_zone=slot.target_zone,
    )
    why = next((text for text in (pod_failure(pod) for pod in observed.pods_of(slot.name)) if text), "")
    if view is not None and view.online:
        if view.state == "error":
            return base.model_copy(update={"state": "Failed", "message": why or "the disk reports I/O errors"})
        if view.missed_heartbeats:
            return base.model_copy(
                update={"state": "Failed", "message": why or "the daemon has missed heartbeats to the MDS"}
            )
        state = "Formatting" if view.state == "formatting" else "Ready"
        message = "the disk is full: reads continue, writes are blocked" if view.state == "full" else ""
        return base.model_copy(update={"state": state, "progress": view.format_percent, "message": message})
    if why:
        return base.model_copy(update={"state": "Failed", "message": why})
    pods = observed.pods_of(slot.name)
    return base.model_copy(update={"state": "Preparing" if pods else "Waiting"})
