"""Compute a cluster's `status` from its observed state and its plan."""

from __future__ import annotations

from collections.abc import Sequence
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
from curve_operator.components import ROLES
from curve_operator.components.base import MISSING, Situation
from curve_operator.controllers.cluster.backup import last_success
from curve_operator.etcd.member_list import recalled
from curve_operator.model.actions import Finding, Plan
from curve_operator.model.daemon_ids import Identity, identities, recorded
from curve_operator.model.observed import Observed, trouble
from curve_operator.model.placement import Existing, Layout, Slot
from curve_operator.model.settings import Settings
from curve_operator.names import META_POOL
from curve_operator.planning import downgrade_guard, legacy_certificate, zone_spread
from curve_operator.status.publisher import REPORTS, conditions
from curve_storage.units import format_size


def make_status(
    settings: Settings, observed: Observed, plan: Plan, where: Layout, now: datetime, errors: Sequence[str] = ()
) -> ClusterStatus:
    """Return the new status. `errors` are the messages of the actions that failed in this reconcile."""
    mds = observed.mds
    before = observed.status
    here = Situation(settings, observed, where, now)
    # If the plan is not applied, the status must not record etcd members that were only planned.
    idle = settings.problems or settings.paused or observed.deleting
    roster = recalled(settings, observed) if idle else here.roster
    counts = {role.NAME: role.count(here) for role in ROLES}
    wanted = sum(count.desired for count in counts.values())
    running = sum(count.ready for count in counts.values())
    meta_pool_created = bool(before.get("metaPoolCreated") or mds.pool(META_POOL))
    pool_created = bool(before.get("poolCreated") or mds.pool(settings.storage.pool.name))
    if not settings.storage.wanted:
        pool_created = meta_pool_created
    waiting = [*plan.waiting]
    findings = list(plan.findings)
    if errors:
        findings.append(Finding("Reconciled", False, "ActionFailed", "; ".join(errors)))
        waiting.extend(f"a failed action to be retried: {error}" for error in errors)
    else:
        findings.append(Finding("Reconciled", True, "Succeeded"))
    ready = pool_created and mds.known and mds.health != "unavailable" and not settings.problems
    phase = _phase(settings, observed, plan, ready=ready, pool_created=pool_created)
    health, reasons = _health(observed, plan, pool_created=pool_created)
    message = _message(settings, phase, health, waiting, reasons)
    findings.append(Finding("Ready", ready, "Serving" if ready else "NotServing", message))
    findings.append(
        Finding("Progressing", bool(waiting or plan.actions), "Working" if waiting or plan.actions else "Settled",
                "; ".join(waiting[:3]))
    )  # fmt: skip
    return ClusterStatus(
        observed_generation=settings.generation,
        phase=phase,
        health=health,
        message=message,
        reasons=reasons,
        waiting_for=waiting,
        notes=[
            *settings.notes,
            *where.notes,
            *legacy_certificate.notes(settings, observed),
            *downgrade_guard.notes(plan.held),
        ],
        ready=f"{running}/{wanted}",
        daemons=Daemons(**counts),
        disks=_disks(_shown(settings, observed, where), where.removed, observed, plan, now),
        metaservers=_disks(_started(where.metaservers, observed), where.metaservers_removed, observed, plan, now),
        metaservers_released=sorted(
            {*(before.get("metaserversReleased") or ()), *(plan.released & {m.name for m in where.metaservers_removed})}
        ),
        etcd_members=[
            EtcdMember(name=each.name, node=each.node, state="Voter" if each.votes else "Learner")
            for each in roster.members
        ],
        etcd_former_members=[
            EtcdMember(name=each.name, node=each.node, state="Kept" if each.kept else "Removed")
            for each in roster.former
        ],
        copysets=CopysetCount(total=mds.copysets, healthy=mds.copysets_healthy, available=mds.copysets_available),
        capacity=_capacity(observed),
        pools=[
            PoolStatus(
                name=item.name,
                replicas=item.replicas,
                copysets=item.copysets,
                copysets_healthy=item.copysets_healthy,
                capacity=format_size(item.capacity),
                used=format_size(item.used),
            )
            for item in mds.pools
        ],
        volumes=mds.volumes if mds.known else int(before.get("volumes") or 0),
        store_volumes=len(observed.stores) + len(observed.store_volumes)
        if mds.known
        else int(before.get("storeVolumes") or 0),
        filesystems=len(mds.filesystems) if mds.known else int(before.get("filesystems") or 0),
        filesystems_in_use=_in_use(observed),
        cluster_id=observed.cluster_id,
        pool_created=pool_created,
        meta_pool_created=meta_pool_created,
        feature_level=mds.level or int(before.get("featureLevel") or 0),
        last_backup=last_success(settings, observed),
        mds_leader=mds.leader,
        version=", ".join(mds.versions) or str(before.get("version") or ""),
        versions=list(mds.versions),
        endpoints=Endpoints(
            mds=settings.mds_addresses,
            etcd=here.etcd_endpoints,
            client_config_map=settings.client_config,
            client_secret=settings.client_secret if settings.tls else "",
        ),
        conditions=conditions(findings, before.get("conditions") or [], settings.generation, now),
    )


def _phase(settings: Settings, observed: Observed, plan: Plan, *, ready: bool, pool_created: bool) -> Phase:
    """Return the phase. It is Ready only while the cluster can serve I/O."""
    if observed.deleting:
        return "Deleting"
    if settings.problems:
        return "Failed"
    if not pool_created:
        return "Creating" if observed.workloads("etcd") or observed.workloads("mds") else "Pending"
    if plan.updating:
        return "Updating"
    if observed.status.get("phase") in (None, "Pending", "Creating"):
        # A new cluster gets its block pool before its metaservers have started. That is not an outage.
        starting = any(each.ok is False and each.type in ("MetaserverReady", "MetaPoolReady") for each in plan.findings)
        if starting or not ready:
            return "Creating"
    return "Ready" if ready else "Unavailable"


def _health(observed: Observed, plan: Plan, *, pool_created: bool) -> tuple[Health, list[str]]:
    """Return the cluster's health, and the reasons why it is not Healthy."""
    mds = observed.mds
    trouble_found = [
        finding.message
        for finding in plan.findings
        if (finding.ok is False or finding.reason == MISSING)
        and finding.message
        and finding.type not in (*REPORTS, zone_spread.CONDITION)
    ]
    if not mds.known:
        if pool_created:
            why = observed.another_cluster or f"the MDS is unreachable: {mds.error}"
            # Without etcd no MDS can start, so the advice for a lost etcd comes first.
            advice = [text for text in trouble_found if names.ANNOTATION_ETCD_ANEW in text]
            return "Unavailable", list(dict.fromkeys([*advice, why, *trouble_found]))
        return "Unknown", trouble_found
    reasons = [*mds.reasons, *trouble_found]
    if not pool_created:
        return "Unknown", reasons
    named: dict[str, Health] = {"healthy": "Healthy", "degraded": "Degraded", "unavailable": "Unavailable"}
    health = named.get(mds.health, "Unknown")
    if health == "Healthy" and trouble_found:
        health = "Degraded"
    return health, list(dict.fromkeys(reasons))


def _message(settings: Settings, phase: str, health: str, waiting: list[str], reasons: list[str]) -> str:
    """Return the one-line summary that `kubectl get -o wide` shows."""
    if phase == "Deleting":
        return f"deletion is blocked: {waiting[0]}" if waiting else "the cluster is being deleted"
    if settings.problems:
        return settings.problems[0]
    if phase not in ("Ready", "Unavailable") and waiting:
        return f"waiting for {waiting[0]}"
    if health == "Healthy":
        paused = "; the operator is paused" if settings.paused else ""
        return f"the cluster serves {'volumes' if settings.storage.wanted else 'file systems'}{paused}"
    if reasons:
        return reasons[0]
    return f"waiting for {waiting[0]}" if waiting else "the cluster is being created"


def _capacity(observed: Observed) -> Capacity:
    mds = observed.mds
    if not mds.known:
        return Capacity.model_validate(observed.status.get("capacity") or {})
    # Use the MDS's totals. Pools may share disks, so their sum would be too high.
    usable, used = mds.capacity, mds.used
    return Capacity(
        total_bytes=usable,
        used_bytes=used,
        volume_bytes=mds.volume_bytes,
        total=format_size(usable),
        used=format_size(used),
    )


def _shown(settings: Settings, observed: Observed, where: Layout) -> Sequence[Slot]:
    """Return the chunkserver slots to list in the status.

    The status is the record of which disks hold this cluster's data. While the cluster is paused or invalid, it must
    not list disks that the cluster has not started to use.
    """
    if not observed.cluster_id or not (settings.problems or settings.paused):
        return where.slots
    known = {item.name for item in (*observed.existing("chunkserver"), *observed.remembered("chunkserver"))}
    return [slot for slot in where.slots if slot.name in known]


def _started(metaservers: Sequence[Slot], observed: Observed) -> list[Slot]:
    """Return the metaservers that exist or have existed. One that is only planned has no data to record."""
    known = {item.name for item in (*observed.existing("metaserver"), *observed.remembered("metaserver"))}
    return [slot for slot in metaservers if slot.name in known]


def _in_use(observed: Observed) -> int:
    """Return the number of file systems that block the cluster's deletion."""
    if not observed.mds.known:
        return int(observed.status.get("filesystemsInUse") or 0)
    by_hand = set(observed.mds.filesystems) - {item.name for item in observed.filesystems}
    # CurveFilesystems count even if the MDS has lost their record.
    return len(by_hand) + sum(bool(item.in_use) for item in observed.filesystems)


def _disks(
    slots: Sequence[Slot], removed: Sequence[Existing], observed: Observed, plan: Plan, now: datetime
) -> list[DiskStatus]:
    known, before = identities(observed), recorded(observed)
    found = [_disk(slot, observed) for slot in slots] + [
        DiskStatus(
            name=item.name,
            node=item.node,
            path=item.path,
            zone=item.zone,
            server=item.server,
            target_zone=item.joins,
            state="Removed",
            message=plan.leaving.get(item.name, ""),
            removed_at=before.get(item.name, {}).get("removedAt") or now.strftime("%Y-%m-%dT%H:%M:%SZ"),
        )
        for item in removed
    ]
    return [_identified(disk, known.get(disk.name, Identity()), observed) for disk in found]


def _identified(disk: DiskStatus, identity: Identity, observed: Observed) -> DiskStatus:
    update: dict[str, object] = {"id": identity.id, "replaces": list(identity.replaces)}
    if identity.id in observed.mds.retired and disk.state in ("Waiting", "Preparing"):
        update |= {"state": "Failed", "message": f"daemon ID {identity.id} is retired: empty the disk to reuse it"}
    return disk.model_copy(update=update)


def _disk(slot: Slot, observed: Observed) -> DiskStatus:
    seen = observed.view_of(slot.name)
    base = DiskStatus(
        name=slot.name, node=slot.node, path=slot.disk.path, zone=slot.zone, server=slot.server, target_zone=slot.joins
    )
    why = next((text for text in (trouble(pod) for pod in observed.pods_of(slot.name)) if text), "")
    if seen is not None and seen.online:
        if seen.state == "error":
            return base.model_copy(update={"state": "Failed", "message": why or "the disk reports I/O errors"})
        if seen.silent:
            return base.model_copy(
                update={"state": "Failed", "message": why or "the daemon has missed heartbeats to the MDS"}
            )
        state = "Formatting" if seen.state == "formatting" else "Ready"
        message = "the disk is full: reads continue, writes are blocked" if seen.state == "full" else ""
        return base.model_copy(update={"state": state, "progress": seen.format_percent, "message": message})
    if why:
        return base.model_copy(update={"state": "Failed", "message": why})
    pods = observed.pods_of(slot.name)
    return base.model_copy(update={"state": "Preparing" if pods else "Waiting"})
