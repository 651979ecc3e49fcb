"""Compute a file system's plan from its settings and its observed state, without I/O.

The order is: the finalizer, the object store that holds the file data, the file system in the MDS, and then its quota,
further stores and metadata partitions. Each step waits for the one before it, usually until a later reconcile.

A file system is *lost* if it once existed but the MDS no longer has it, for example after a restore of an older
metadata backup. The resource is then rejected. If the restore has found the file system on the metaservers, an
administrator can *adopt* it, which registers it under its name again.

`observed.reported` is what the MDS and the metaservers say now, and its `record` is the MDS's file system of this name.
`observed.status` is what earlier reconciles have stored in the resource. Without S3, the object store is on a block
volume. Its data is *orphaned* if it belongs to a lost file system. `observed.volume` is that volume, but is None if it
has been renamed. There can therefore be orphaned data without `observed.volume`.
"""

from __future__ import annotations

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
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.controllers.filesystem.store_volume import recovery_advice
from curve_operator.model.actions import ConditionUpdate, SetFinalizers
from curve_storage.fs.protocol.model import MAX_PARTITIONS
from curve_storage.units import format_size

_DEFAULT_COPYSETS = 6
"""The number of copysets in the smallest pool of metaservers that the MDS creates by default."""


def make_plan(desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime) -> FilesystemPlan:
    """Return the actions, the calls to the cluster and the conditions for one reconcile of a file system."""
    plan = FilesystemPlan(notes=list(desired.notes))
    # The finalizer is added before anything is created, so without it there is nothing to clean up.
    started = names.FILESYSTEM_FINALIZER in observed.finalizers
    if observed.deleting:
        if not started:
            return plan
        blockers = deletion.find_deletion_blockers(desired, observed)
        if not blockers:
            deletion.plan_teardown(desired, observed, now, plan)
            return plan
        # A file system whose deletion is blocked must keep working, so planning continues.
        deletion.plan_blocked(desired, blockers, plan)
    rejection = _rejection(desired, observed)
    plan.conditions.append(rejection or ConditionUpdate("Accepted", True, "Valid"))
    cluster_deleting = observed.cluster_resource is not None and observed.cluster_resource.is_deleting
    if rejection is not None:
        holds_lost_data = rejection.reason == "Lost" and observed.has_orphaned_data and observed.volume
        # A resource that has created nothing yet must not begin to do so in a cluster that is being deleted.
        if holds_lost_data and not desired.paused and (started or not cluster_deleting):
            # Keep the object store running. Adopting the file system reads from it, and deleting the resource removes
            # it. `observed.cluster` is set here, because only an answer of its MDS can show that data is orphaned.
            _plan_store(desired, observed, now, plan)
        return plan
    if desired.paused:
        plan.wait_for(f"annotation {names.ANNOTATION_PAUSE} to be removed; until then the operator changes nothing")
        return plan
    cluster_error = observed.reported.error
    if not started and cluster_deleting:
        cluster_error = f"cluster {desired.spec.cluster_name} is being deleted"
    _add_condition(
        plan,
        ConditionUpdate("ClusterReady", not cluster_error, "NotReady" if cluster_error else "Reachable", cluster_error),
    )
    # A file system that has been started keeps its object servers even while the cluster does not answer.
    if observed.cluster is None or (cluster_error and not started):
        return plan
    store_condition = _plan_store(desired, observed, now, plan)
    # `store_condition` is False if the store does not work, and only that is a `store_problem`. It is True if the store
    # works but lacks a standby pod, and None if there is nothing to report.
    store_problem = None if store_condition is None or store_condition.ok else store_condition
    # A file system of this name in another object store is not this resource's.
    record = observed.own_record(desired.store)
    created = record is not None and record.state == "ready"
    if store_problem is None and observed.reported.store_error:
        store_problem = ConditionUpdate("StoreReady", False, "Unreachable", observed.reported.store_error)
    # The options have the S3 address and credentials, and are None if the Secret is unusable. That prevents only the
    # creation: an existing file system continues with the credentials that the MDS already has.
    if observed.options is None:
        _add_condition(plan, ConditionUpdate("CredentialsRead", False, "BadSecret", observed.options_error))
    # Report the worst that applies: a problem, a missing standby, or a healthy store. The last two make StoreReady
    # True, so they are reported only once the file system exists.
    if store_problem is not None or created:
        _add_condition(
            plan, store_problem or store_condition or ConditionUpdate("StoreReady", True, "Reachable", desired.store)
        )
    if cluster_error:
        return plan
    if record is not None and created:
        _plan_existing(desired, observed, record, plan)
        added_stores.plan_stores(desired, observed, record, now, plan)
        _plan_partitions(desired, observed, record, plan)
        space.plan_conditions(desired, observed, now, plan)
    # A restore has found file systems without names. This may be one of them, so no empty one is created.
    elif store_problem is None and (text := adoption.adoption_advice(desired, observed)):
        _add_condition(plan, ConditionUpdate("MetadataReady", False, "Restored", text))
    elif store_problem is None and observed.options is not None and not observed.deleting:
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
    return plan


def _plan_store(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> ConditionUpdate | None:
    """Plan the finalizer and the object store, and return StoreReady if the store is down or lacks a standby."""
    assert observed.cluster is not None
    if names.FILESYSTEM_FINALIZER not in observed.finalizers:
        finalizers = (*observed.finalizers, names.FILESYSTEM_FINALIZER)
        plan.add(SetFinalizers(finalizers, "deletion must first check whether the file system holds data"))
    return plan_object_servers(desired, observed.cluster, observed, now, plan) if desired.spec.s3 is None else None


def _partition_count(desired: FilesystemSettings, observed: ObservedFilesystem) -> int:
    """Return the desired number of metadata partitions. By default, each metaserver can lead one."""
    servers = observed.cluster.metaserver if observed.cluster else None
    default = min(servers.count, servers.copysets or _meta_copysets(observed), MAX_PARTITIONS) if servers else 1
    return desired.spec.metadata_partitions or default


def _meta_copysets(observed: ObservedFilesystem) -> int:
    """Return the number of copysets that the metaservers' pool has grown to.

    The pool gets more copysets as metaservers are added, and each copyset has one leader. A partition never leaves its
    copyset, so if there were more partitions than copysets, some would share a leader for ever. _DEFAULT_COPYSETS
    applies while the status does not list the pool yet.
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


def _rejection(desired: FilesystemSettings, observed: ObservedFilesystem) -> ConditionUpdate | None:
    """Return the Accepted=False condition if the spec is invalid, the name is taken or the file system is lost.

    A lost file system is not recreated, because an empty one with the same name would hide the loss.
    """
    record = observed.reported.record
    if desired.problems:
        return ConditionUpdate("Accepted", False, "BadSpec", "; ".join(desired.problems))
    # The remaining checks need the MDS. Without its answer, a missing record means nothing.
    if observed.reported.error:
        return None
    recreate_hint = "delete and recreate this resource to get an empty file system"
    if observed.is_from_other_cluster:
        text = (
            f"the file system was created in cluster {observed.status.cluster_id}, but the current cluster is "
            f"{observed.reported.cluster_id}: {recreate_hint}"
        )
        return ConditionUpdate("Accepted", False, "Lost", text)
    if record is not None and record.store != desired.store:
        text = (
            f"the cluster already has a file system with this name, in the object store {record.store}: use "
            "another name"
        )
        return ConditionUpdate("Accepted", False, "NameTaken", text)
    if record is not None and desired.spec.encrypted and not record.encrypted:
        text = "the cluster already has a file system with this name, which is not encrypted: use another name"
        return ConditionUpdate("Accepted", False, "NameTaken", text)
    # The status has an ID only if the file system once existed. The remaining cases differ in what is left of it: the
    # objects on its volume, only the metadata that a restore has found, or nothing.
    if observed.has_orphaned_data:
        text = (
            "the file system was deleted in the MDS, or etcd was restored from an older backup. Its "
            f"{observed.store_description} still has its objects: adopt it (curve metadata status), restore a newer "
            f"backup, or {recreate_hint}"
        )
        if observed.volume is None:
            text += f". Before it is adopted, {recovery_advice(desired, observed)}"
        return ConditionUpdate("Accepted", False, "Lost", text)
    if record is None and (filesystem_id := observed.status.id) in observed.reported.found_filesystems:
        return ConditionUpdate(
            "Accepted",
            False,
            "Lost",
            f"a restore has found this file system; adopt it: {adoption.adopt_command(desired, str(filesystem_id))}",
        )
    if (record is None and observed.status.id) or (record is not None and record.state == "deleting"):
        return ConditionUpdate("Accepted", False, "Lost", f"the file system was deleted in the MDS: {recreate_hint}")
    return None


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
