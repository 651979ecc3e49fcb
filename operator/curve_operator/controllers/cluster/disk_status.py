"""Compute `status.disks` and `status.metaservers`, which have an entry for each chunkserver and metaserver.

These lists are not only for users. Later reconciles learn from them which disks hold the cluster's data, which ID each
daemon has in the MDS, and when a disk was removed from the spec.

The `layout` has a *slot* for each disk that the spec asks for. A *removed* daemon still exists, but has no slot. Once
the cluster has an ID, every listed disk is assumed to hold data, so not every slot may be listed.
"""

from collections.abc import Sequence
from datetime import datetime

from curve_operator.api.cluster_status import (
    DiskStatus,
)
from curve_operator.model.actions import Plan
from curve_operator.model.daemon_ids import DaemonIds, match_daemon_ids, status_entries
from curve_operator.model.observed import ObservedCluster, pod_failure
from curve_operator.model.placement import ClusterLayout, ExistingDaemon, Slot
from curve_operator.model.settings import ClusterSettings


def describe_chunkservers(
    settings: ClusterSettings, observed: ObservedCluster, layout: ClusterLayout, plan: Plan, now: datetime
) -> list[DiskStatus]:
    """Return `status.disks`. A new disk is listed at once, unless it would count as holding data and not be started."""
    slots: Sequence[Slot] = layout.slots
    listed_disks_count_as_used = bool(observed.cluster_id)
    starts_no_daemons = bool(settings.problems) or settings.paused
    if listed_disks_count_as_used and starts_no_daemons:
        slots = _keep_started(slots, "chunkserver", observed)
    return _describe_all(slots, layout.removed, observed, plan, now)


def describe_metaservers(
    observed: ObservedCluster, layout: ClusterLayout, plan: Plan, now: datetime
) -> list[DiskStatus]:
    """Return `status.metaservers`. A new metaserver is listed only once it exists.

    Unlike a chunkserver's disk, its place may be the operator's choice, which each reconcile makes again until then.
    """
    slots = _keep_started(layout.metaservers, "metaserver", observed)
    return _describe_all(slots, layout.metaservers_removed, observed, plan, now)


def _keep_started(slots: Sequence[Slot], component: str, observed: ObservedCluster) -> list[Slot]:
    """Return the slots whose daemons exist or have existed, and so may have data."""
    started = {item.name for item in (*observed.existing(component), *observed.recorded_in_status(component))}
    return [slot for slot in slots if slot.name in started]


def _describe_all(
    slots: Sequence[Slot], removed: Sequence[ExistingDaemon], observed: ObservedCluster, plan: Plan, now: datetime
) -> list[DiskStatus]:
    disks = [_describe_slot(slot, observed) for slot in slots]
    # The time of a removal is carried over, because the grace period before the disk's drain is counted from it.
    removed_at = {name: entry.removed_at for name, entry in status_entries(observed).items()}
    disks += [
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
    ids = match_daemon_ids(observed)
    return [_with_ids(disk, ids.get(disk.name, DaemonIds()), observed) for disk in disks]


def _describe_slot(slot: Slot, observed: ObservedCluster) -> DiskStatus:
    """Take a daemon's state from the MDS's report if that has it as online, and otherwise from its pod."""
    disk = DiskStatus(
        name=slot.name,
        node=slot.node,
        path=slot.disk.path,
        pool=slot.disk.pool,
        zone=slot.zone,
        server=slot.server,
        target_zone=slot.target_zone,
    )
    pods = observed.pods_of(slot.name)
    failure = next(filter(None, map(pod_failure, pods)), "")
    report = observed.view_of(slot.name)
    if report is None or not report.online:
        if failure:
            return _as_failed(disk, failure)
        return disk.model_copy(update={"state": "Preparing" if pods else "Waiting"})
    if report.state == "error":
        return _as_failed(disk, failure or "the disk reports I/O errors")
    if report.missed_heartbeats:
        return _as_failed(disk, failure or "the daemon has missed heartbeats to the MDS")
    state = "Formatting" if report.state == "formatting" else "Ready"
    message = "the disk is full: reads continue, writes are blocked" if report.state == "full" else ""
    return disk.model_copy(update={"state": state, "progress": report.format_percent, "message": message})


def _as_failed(disk: DiskStatus, message: str) -> DiskStatus:
    return disk.model_copy(update={"state": "Failed", "message": message})


def _with_ids(disk: DiskStatus, identity: DaemonIds, observed: ObservedCluster) -> DiskStatus:
    """Add the daemon's ID in the MDS, and the IDs of its earlier disks that the MDS has yet to retire."""
    update: dict[str, object] = {"id": identity.id, "replaces": list(identity.replaces)}
    # An ID is stored on its disk, and the MDS retires it once the disk has been drained. Waiting will not help then.
    if identity.id in observed.mds.retired and disk.state in ("Waiting", "Preparing"):
        update |= {"state": "Failed", "message": f"daemon ID {identity.id} is retired: empty the disk to reuse it"}
    return disk.model_copy(update=update)
