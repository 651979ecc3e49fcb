"""Report the space of a file system's object store, and whether a worker frees it. This module performs no I/O.

The worker is the maintenance worker, which compacts files and deletes unused objects. A store's *capacity* is its
present size, and its *limit* is the size to which it can still grow. Both are unknown for S3.
"""

from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.api.filesystem import SpaceStatus
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import ConditionUpdate
from curve_operator.model.observed import parse_time
from curve_storage.fs.admin.space import SpaceReport
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

WORKER_GRACE = timedelta(minutes=2)
"""How long a worker may take to report on a file system that is new or has been unavailable."""


def space_status(report: SpaceReport) -> SpaceStatus:
    """Convert a report on the capacity and usage of a file system's object store to the field `status.space`.

    Live data can be read by applications. Hidden data has been overwritten and awaits compaction. Pending data awaits
    the deletion of its objects.
    """
    return SpaceStatus(
        capacity_bytes=report.capacity or 0,
        free_bytes=report.free or 0,
        limit_bytes=report.limit or 0,
        live_bytes=report.usage.live,
        hidden_bytes=report.usage.hidden,
        pending_bytes=report.usage.pending,
        trash_bytes=report.usage.trash,
        capacity=format_size(report.capacity) if report.capacity else "",
        free="" if report.free is None else format_size(report.free),
    )


def plan_conditions(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> None:
    """Add the conditions WorkerActive and SpaceAvailable, unless the metaservers did not answer."""
    if (report := observed.reported.space) is not None:
        plan.conditions += [
            _worker_condition(desired, observed, report, now),
            _space_condition(desired, observed, report),
        ]


def _worker_condition(
    desired: FilesystemSettings, observed: ObservedFilesystem, report: SpaceReport, now: datetime
) -> ConditionUpdate:
    if report.worker_active:
        return ConditionUpdate("WorkerActive", True, "Reporting")
    # The condition itself times the grace period. It is absent while the metaservers do not answer, then starts as
    # Unknown, and becomes False if it has stayed so for WORKER_GRACE.
    before = next((each for each in observed.status.conditions if each.type == "WorkerActive"), None)
    if before is None or (before.status == "Unknown" and now - parse_time(before.last_transition_time) < WORKER_GRACE):
        return ConditionUpdate("WorkerActive", None, "Starting", "the worker has not reported yet")
    text = (
        "no worker is active, so the space of deleted and overwritten data is not freed. Check that it runs and "
        f"reaches the store: kubectl logs -n {shell_word(desired.namespace)} "
        f"deploy/{shell_word(names.worker_name(desired.spec.cluster_name))}"
    )
    return ConditionUpdate("WorkerActive", False, "NoWorker", text)


def _space_condition(desired: FilesystemSettings, observed: ObservedFilesystem, report: SpaceReport) -> ConditionUpdate:
    volume = observed.volume
    below_max_size = volume is not None and volume.size < desired.max_volume_size
    # The spec would let the volume grow, but the store reports that it cannot. The pool must be what limits it.
    is_pool_full = below_max_size and bool(report.capacity) and report.limit == report.capacity
    cannot_grow = "its volume cannot grow to objectServer.maxSize because the pool has no space"
    if not report.nearly_full:
        if is_pool_full:
            text = f"the object store has free space, but {cannot_grow}"
            return ConditionUpdate("SpaceAvailable", True, "PoolFull", text)
        return ConditionUpdate("SpaceAvailable", True, "Sufficient", "the object store is not short of space")
    if is_pool_full:
        remedy = f", and {cannot_grow}. Add disks, delete volumes or files, or empty the trash"
    elif desired.spec.s3 is not None:
        remedy = ". Raise the bucket's quota, or delete files"
    else:
        remedy = ". Raise objectServer.maxSize, or delete files"
    reason = "PoolFull" if is_pool_full else "NearlyFull"
    amount = f" ({format_size(report.free or 0)} of {format_size(report.capacity)} free)" if report.capacity else ""
    return ConditionUpdate("SpaceAvailable", False, reason, f"the object store is nearly full{amount}{remedy}")
