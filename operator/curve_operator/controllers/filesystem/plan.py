"""Compute a file system's plan from its settings and its observed state, without I/O.

The order is: the finalizer, the object store that holds the file data, the file system in the MDS, and then its quota,
further stores and metadata partitions. Each step waits for the one before it, usually until a later reconcile.

`observed.reported` is what the MDS and the metaservers say now. Without S3, the object store is on the block volume
`observed.volume`. A file system is *lost* if it once existed but the MDS no longer has it, for example after a restore
of an older metadata backup. If the restore has found it, an administrator can *adopt* it to register it again.
"""

from datetime import datetime

from curve_operator import names
from curve_operator.controllers.filesystem import added_stores, adoption, deletion, space
from curve_operator.controllers.filesystem.actions import (
    AddPartitions,
    CreateFilesystem,
    FilesystemPlan,
    LabelVolume,
    SetLimits,
    SetOptions,
)
from curve_operator.controllers.filesystem.objectserver import plan_object_servers
from curve_operator.controllers.filesystem.observed import FilesystemRecord, ObservedFilesystem
from curve_operator.controllers.filesystem.rejection import find_rejection
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.controllers.filesystem.teardown import plan_teardown
from curve_operator.model.actions import ConditionUpdate, SetFinalizers
from curve_storage.fs.protocol.model import MAX_PARTITIONS
from curve_storage.units import format_size

_DEFAULT_COPYSETS = 6
"""The number of copysets in the smallest pool of metaservers that the MDS creates by default."""


def make_plan(desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime) -> FilesystemPlan:
    """Return the actions, the calls to the cluster and the conditions for one reconcile of a file system."""
    plan = FilesystemPlan(notes=list(desired.notes))
    if observed.deleting:
        if not _has_started(observed):
            return plan
        blockers = deletion.find_deletion_blockers(desired, observed)
        if not blockers:
            plan_teardown(desired, observed, now, plan)
            return plan
        # A file system whose deletion is blocked must keep working, so planning continues.
        deletion.plan_blocked(desired, blockers, plan)
    rejection = find_rejection(desired, observed)
    plan.conditions.append(rejection or ConditionUpdate("Accepted", True, "Valid"))
    if rejection is not None:
        holds_lost_data = rejection.reason == "Lost" and observed.has_orphaned_data and observed.volume is not None
        if holds_lost_data and not desired.paused and not _is_too_late_to_start(observed):
            # Keep the object store running, because adopting the file system reads from it.
            _plan_store(desired, observed, now, plan)
    elif desired.paused:
        plan.wait_for(f"annotation {names.ANNOTATION_PAUSE} to be removed; until then the operator changes nothing")
    else:
        _plan_accepted(desired, observed, now, plan)
    return plan


def _has_started(observed: ObservedFilesystem) -> bool:
    """Return whether the operator may have created anything. It adds the finalizer first."""
    return names.FILESYSTEM_FINALIZER in observed.finalizers


def _is_too_late_to_start(observed: ObservedFilesystem) -> bool:
    """Return whether nothing has been created yet, and the cluster is being deleted."""
    cluster = observed.cluster_resource
    return not _has_started(observed) and cluster is not None and cluster.is_deleting


def _plan_accepted(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> None:
    cluster_error = observed.reported.error
    if _is_too_late_to_start(observed):
        cluster_error = f"cluster {desired.spec.cluster_name} is being deleted"
    _add_condition(
        plan,
        ConditionUpdate("ClusterReady", not cluster_error, "NotReady" if cluster_error else "Reachable", cluster_error),
    )
    # A file system that has been started keeps its object servers even while the cluster does not answer.
    if observed.cluster is None or (cluster_error and not _has_started(observed)):
        return
    store_ready = _plan_store(desired, observed, now, plan)
    # The options have the S3 address and credentials, and are None if the Secret is unusable. That prevents only the
    # creation: an existing file system continues with the credentials that the MDS already has.
    if observed.options is None:
        _add_condition(plan, ConditionUpdate("CredentialsRead", False, "BadSecret", observed.options_error))
    record = observed.own_record(desired.store)
    exists = record is not None and record.state == "ready"
    # A problem of the store is always reported, but success only once the file system exists.
    if exists or not store_ready.ok:
        _add_condition(plan, store_ready)
    if cluster_error:
        return
    if record is not None and exists:
        _plan_existing(desired, observed, record, plan)
        added_stores.plan_stores(desired, observed, record, now, plan)
        _plan_partitions(desired, observed, record, plan)
        space.plan_conditions(desired, observed, now, plan)
    elif store_ready.ok:
        _plan_creation(desired, observed, plan)


def _plan_creation(desired: FilesystemSettings, observed: ObservedFilesystem, plan: FilesystemPlan) -> None:
    if advice := adoption.adoption_advice(desired, observed):
        # A restore has found file systems without names. This may be one of them, so no empty one is created.
        _add_condition(plan, ConditionUpdate("MetadataReady", False, "Restored", advice))
    elif observed.options is not None and not observed.deleting:
        plan.calls.append(
            CreateFilesystem(
                desired.name,
                desired.store,
                observed.options,
                _partition_count(desired, observed),
                "the file system does not exist yet",
                encrypted=desired.spec.encrypted,
            )
        )
        plan.wait_for("the file system to be created")


def _plan_store(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> ConditionUpdate:
    """Plan the finalizer and the object servers in an existing cluster, and return the condition StoreReady."""
    assert observed.cluster is not None
    if not _has_started(observed):
        finalizers = (*observed.finalizers, names.FILESYSTEM_FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must first check whether the file system holds data"))
    # The object servers report False if they are down, True if only their standby is missing, and otherwise nothing.
    servers = plan_object_servers(desired, observed.cluster, observed, now, plan) if desired.spec.s3 is None else None
    if servers is not None and not servers.ok:
        return servers
    if observed.reported.store_error:
        return ConditionUpdate("StoreReady", False, "Unreachable", observed.reported.store_error)
    return servers or ConditionUpdate("StoreReady", True, "Reachable", desired.store)


def _partition_count(desired: FilesystemSettings, observed: ObservedFilesystem) -> int:
    """Return the desired number of metadata partitions. By default, each can have a leader of its own.

    That takes a metaserver and a copyset for each. A partition never leaves its copyset, so if there were more
    partitions than copysets, some would share a leader for ever.
    """
    if desired.spec.metadata_partitions:
        return desired.spec.metadata_partitions
    metaservers = observed.cluster.metaserver if observed.cluster else None
    if not metaservers:
        return 1
    # Unless the cluster's spec fixes the number of copysets, the pool gets more as metaservers are added.
    copysets = metaservers.copysets or _meta_copysets(observed)
    return min(metaservers.count, copysets, MAX_PARTITIONS)


def _meta_copysets(observed: ObservedFilesystem) -> int:
    """Return the number of copysets that the metaservers' pool has grown to.

    Such a pool begins with at least _DEFAULT_COPYSETS, even if the status does not show them yet.
    """
    counts = [pool.copysets for pool in observed.cluster_status.pools if pool.name == names.META_POOL]
    return max([_DEFAULT_COPYSETS, *counts])


def _plan_partitions(
    desired: FilesystemSettings, observed: ObservedFilesystem, record: FilesystemRecord, plan: FilesystemPlan
) -> None:
    count = _partition_count(desired, observed)
    # A known usage shows that the metaservers answer.
    if count > record.partitions and observed.reported.usage is not None and not observed.deleting:
        plan.calls.append(AddPartitions(record.name, count, f"it has {record.partitions} of {count} partitions"))
    elif count < record.partitions and desired.spec.metadata_partitions:
        plan.notes.append(f"the file system keeps its {record.partitions} metadata partitions: they cannot be removed")


def _add_condition(plan: FilesystemPlan, condition: ConditionUpdate) -> None:
    """Add the condition to the plan and, unless it is True, wait for it."""
    plan.conditions.append(condition)
    if not condition.ok:
        plan.wait_for(condition.message)


def _plan_existing(
    desired: FilesystemSettings, observed: ObservedFilesystem, record: FilesystemRecord, plan: FilesystemPlan
) -> None:
    """Plan the labels, quota and object store options of an existing file system, and report its conditions."""
    reported = observed.reported
    usage = reported.usage
    _add_condition(
        plan,
        ConditionUpdate(
            "MetadataReady", usage is not None, "Reachable" if usage else "Unreachable", reported.usage_error
        ),
    )
    if (backlog := reported.backlog) is not None and backlog.objects:
        text = (
            f"the object store has refused to delete {backlog.objects} objects ({format_size(backlog.size)}) for "
            f"{backlog.age_seconds // 60} minutes. Check the bucket's permissions and object locks"
        )
        plan.conditions.append(ConditionUpdate("GarbageCollected", False, "DeletionRefused", text))
    volume = observed.volume
    # `store_of` and `data` are labels of the volume: the name of the file system for which it was made, and the ID of
    # the one that uses it. The latter tells a volume with lost data from one that has never been used.
    if volume is not None and volume.store_of == desired.name and volume.data != str(record.id):
        plan.calls.append(
            LabelVolume(
                desired.name, volume.id, str(record.id), "recording that the volume holds the file system's data"
            )
        )
    if usage is not None and (usage.max_bytes, usage.max_files) != desired.limits:
        plan.calls.append(SetLimits(record.name, *desired.limits, "the quota differs from spec"))
    if observed.options is not None and observed.options != reported.options:
        plan.calls.append(SetOptions(record.name, observed.options, "the S3 address or credentials have changed"))
