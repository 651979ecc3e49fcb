"""Compute a file system's `status` from its observed state and its plan."""

from collections.abc import Sequence
from datetime import datetime

from curve_operator import names
from curve_operator.api.filesystem import FilesystemStatus, StoreStatus
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.deletion import find_users
from curve_operator.controllers.filesystem.observed import FilesystemRecord, ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.controllers.filesystem.space import space_status
from curve_operator.model.actions import ConditionUpdate
from curve_operator.status.publisher import merge_conditions
from curve_storage.units import format_size


def build_status(
    desired: FilesystemSettings,
    observed: ObservedFilesystem,
    plan: FilesystemPlan,
    now: datetime,
    errors: Sequence[str] = (),
) -> FilesystemStatus:
    """Return the new status. Fields that could not be observed keep their previous values.

    `errors` are the messages of the actions that failed in this reconcile.
    """
    before = observed.status
    generation = observed.resource.metadata.generation
    # `reported` is what the cluster has answered, and `record` is the MDS's record of this file system.
    reported = observed.reported
    record = observed.own_record(desired.store)
    created = record if record is not None and record.state == "ready" else None
    usage = reported.usage if created else None
    false_conditions = {update.type: update.message for update in plan.conditions if update.ok is False}
    # Only these conditions keep the file system from being ready. Others, such as low space, appear in the message.
    problems = [
        false_conditions[name]
        for name in ("Accepted", "ClusterReady", "StoreReady", "MetadataReady")
        if name in false_conditions
    ]
    problems += [text for text in (reported.error, reported.store_error, reported.usage_error) if text]
    ready = usage is not None and not problems
    if observed.deleting:
        phase = "Deleting"
        message = f"deletion is waiting: {next(iter([*errors, *plan.waiting]), 'the finalizer is being removed')}"
    elif "Accepted" in false_conditions:
        phase = "Failed"
        message = false_conditions["Accepted"]
    elif ready:
        phase = "Ready"
        message = next(iter([*errors, *false_conditions.values()]), "the file system can be mounted")
    else:
        started = names.FILESYSTEM_FINALIZER in observed.finalizers
        # The status gets an ID when the file system has been created, so this is an outage.
        if before.id or created:
            phase = "Unavailable"
        else:
            phase = "Creating" if started else "Pending"
        message = next(iter([*errors, *problems, *plan.waiting]), "")
    updates = [
        *plan.conditions,
        ConditionUpdate("Reconciled", not errors, "ActionFailed" if errors else "Succeeded", "; ".join(errors)),
        ConditionUpdate("Ready", ready, "Serving" if ready else "NotServing", message),
    ]
    in_use = _describe_use(desired, observed)
    changes: dict[str, object] = {
        "observed_generation": generation,
        "phase": phase,
        "message": message,
        "waiting_for": plan.waiting,
        "notes": plan.notes,
        "store": desired.store,
        "in_use": in_use,
        "conditions": merge_conditions(updates, before.conditions, generation, now),
    }
    if created:
        changes |= _describe_created(created, observed)
    return before.model_copy(update=changes)


def _describe_use(desired: FilesystemSettings, observed: ObservedFilesystem) -> str:
    """Return what a deletion would lose, or "". The cluster's reconcile reads it from the status."""
    if observed.cluster_resource is None:
        return ""
    if users := "; ".join(find_users(desired, observed)):
        return users
    # A file system that cannot be examined stays in use, so that its cluster's deletion remains blocked.
    if observed.reported.error or observed.reported.usage_error:
        return observed.status.in_use
    return ""


def _describe_created(record: FilesystemRecord, observed: ObservedFilesystem) -> dict[str, object]:
    """Return the status fields that only an existing file system has, as far as they could be observed."""
    reported = observed.reported
    fields: dict[str, object] = {
        "id": record.id,
        "cluster_id": reported.cluster_id,
        "mounts": len(record.mounts),
        "stores": _store_statuses(record),
        "metadata_partitions": record.partitions,
    }
    if reported.space:
        fields["space"] = space_status(reported.space)
    if observed.volume:
        fields["volume_id"] = observed.volume.id
    if usage := reported.usage:
        # The root directory does not count as a file.
        fields |= {"used_bytes": usage.bytes, "used": format_size(usage.bytes), "files": usage.files - 1}
    return fields


def _store_statuses(record: FilesystemRecord) -> list[StoreStatus]:
    entries = record.stores.entries
    return [
        StoreStatus(id=key, location=location, phase=entries[key].phase.value, cold=bool(entries[key].cold_after))
        for key, location in sorted(record.locations.items())
    ]
