"""Plan the deletion of a file system: what blocks it, and the order of the teardown.

A finalizer keeps the resource until `plan_teardown` has finished. Anything that would be lost blocks the deletion,
until an administrator *confirms* it with an annotation.

Unless the file system uses S3, each of its object stores is on a block volume, which is deleted with it. Other file
systems may have data there. Both kinds block an unconfirmed deletion:

    Kind        Relation to these stores                    After a confirmation
    `sharing`   It was created in one of them.              It is deleted too.
    `guests`    It was given one as an additional store.    It stays, but loses its data in that store.

`observed.reported` is what the cluster has answered. Its `record` is whichever file system has this name in the MDS.
`own_record` returns that only if it is this resource's. `observed.volume` is the volume of the first store.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.controllers.filesystem import added_stores
from curve_operator.controllers.filesystem.actions import DeleteFilesystem, DeleteVolume, FilesystemPlan, LabelVolume
from curve_operator.controllers.filesystem.observed import DELETED, ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import ConditionUpdate, Delete, SetFinalizers
from curve_operator.model.observed import parse_time
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word

MDS_TIMEOUT = timedelta(minutes=2)
"""How long a confirmed deletion waits for an unreachable MDS."""


def find_users(desired: FilesystemSettings, observed: ObservedFilesystem) -> list[str]:
    """Describe everything that uses the file system or would be lost with it, such as mounts, files and snapshots."""
    found = []
    reported = observed.reported
    record = observed.own_record(desired.store)
    if volumes := observed.persistent_volumes:
        found.append(f"{len(volumes)} PersistentVolume(s) use the file system: {names.abbreviate(volumes)}")
    if record is not None and record.mounts:
        found.append(f"the file system is mounted at {names.abbreviate(record.mounts)}")
    # The count includes the root directory.
    if record is not None and reported.usage is not None and reported.usage.files > 1:
        found.append(
            f"the file system holds {reported.usage.files - 1} files and directories, "
            f"{format_size(reported.usage.bytes)}"
        )
    if record is not None and (snapshots := reported.snapshots):
        found.append(f"the file system has {len(snapshots)} snapshot(s): {names.abbreviate(snapshots)}")
    if reported.sharing:
        others = [each.name for each in reported.sharing]
        found.append(f"{len(others)} other file system(s) use the same object store: {names.abbreviate(others)}")
    if guests := sorted({name for each in reported.guests.values() for name in each}):
        found.append(f"{len(guests)} other file system(s) have data in its stores: {names.abbreviate(guests)}")
    # After a *restore* of an older metadata backup, the volumes may hold file systems that the MDS does not know.
    # Either this one is missing although it once existed, or the restore has found some without a record.
    if observed.has_orphaned_data:
        found.append(f"{observed.store_description} may hold the file system's data, but the MDS has no record of it")
    elif reported.found_filesystems and observed.volume:
        found.append(
            f"{observed.store_description} may hold file systems that a restore has found (curve metadata status)"
        )
    elif reported.found_filesystems and reported.added_volumes:
        found.append("its added stores may hold file systems that a restore has found (curve metadata status)")
    return found


def find_deletion_blockers(desired: FilesystemSettings, observed: ObservedFilesystem) -> list[str]:
    """Return a message for everything that blocks the deletion. An empty list means that it may proceed.

    If the cluster is gone, only the pods are removed, so no data can be lost and nothing blocks. An earlier cluster
    of the same name (`is_from_other_cluster`) counts as gone.
    """
    if desired.confirmed or observed.cluster_resource is None or observed.is_from_other_cluster:
        return []
    found = find_users(desired, observed)
    if unknown := observed.reported.error or observed.reported.usage_error:
        found.append(f"cannot check whether the file system is empty ({unknown})")
    return found


def plan_blocked(desired: FilesystemSettings, found: list[str], plan: FilesystemPlan) -> None:
    """Set the DeletionBlocked condition, with the command that forces the deletion."""
    text = (
        f"{'; '.join(found)}. Delete them first, or force the deletion and lose the data: kubectl annotate "
        f"curvefilesystem {shell_word(desired.name)} -n {shell_word(desired.namespace)} "
        f"{names.ANNOTATION_CONFIRM}={shell_word(desired.name)}"
    )
    plan.conditions.append(ConditionUpdate("DeletionBlocked", True, "InUse", text))
    plan.waiting.insert(0, found[0])


def plan_teardown(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> None:
    """Delete the file system, then its pods, then its volume, and finally remove the finalizer.

    The caller has found no blockers. The *pods* are the object servers, and `observed.objects` their Kubernetes
    objects. They write to the volume, so they must be gone before it is deleted.

    Each call plans the first of these steps that is unfinished. If the cluster cannot be reached, only the Kubernetes
    objects are deleted, and the condition DataRemoved says what remains.
    """
    reported = observed.reported
    own_store = desired.spec.s3 is None
    is_cluster_reached = (
        observed.cluster_resource is not None and not reported.error and not observed.is_from_other_cluster
    )
    if is_cluster_reached:
        record = observed.own_record(desired.store)
        # `guests` are not deleted. If there are any, the administrator has confirmed the loss of their data here.
        to_delete = [*reported.sharing, *([record] if record else [])]
        # Label the volume first. Without the label, the next reconcile would take a volume whose file system is gone
        # for lost data, and block the deletion.
        if record and observed.volume and observed.volume.data != DELETED:
            plan.calls.append(
                LabelVolume(desired.name, observed.volume.id, DELETED, "the file system is about to be deleted")
            )
        for each in to_delete:
            # Deleting a file system normally deletes its data objects one by one. That is needless in a store on this
            # resource's volumes, which are deleted whole. It could also hang, if the object servers are not running.
            # `locations` maps the ID of each store to its URL, and `store_number` recognizes this resource's URLs.
            stores_on_volumes = tuple(
                key for key, at in each.locations.items() if own_store and desired.store_number(at) is not None
            )
            # `leave_objects` skips all stores. That also applies to an unfinished creation, which may never have
            # reached its store.
            leave_objects = len(stores_on_volumes) == len(each.locations) or each.state == "creating"
            plan.calls.append(
                DeleteFilesystem(
                    each.name,
                    leave_objects,
                    desired.confirmed,
                    "the CurveFilesystem is being deleted",
                    # The individual stores to skip.
                    () if leave_objects else stores_on_volumes,
                )
            )
        if to_delete:
            plan.wait_for(f"file system {names.abbreviate([each.name for each in to_delete])} to be deleted")
            return
    # From here on, there are three cases:
    #
    #   The cluster was reached    The file system is deleted. Delete the pods and the volumes.
    #   The cluster is gone        Delete only the pods.
    #   The MDS is unreachable     The deletion is confirmed, or it would have been blocked. Wait for MDS_TIMEOUT, so
    #                              that a short outage leaves no data behind. Then delete only the pods.
    waited = now - parse_time(observed.resource.metadata.deletion_timestamp)
    if reported.error and observed.cluster_resource is not None and waited < MDS_TIMEOUT:
        plan.wait_for(reported.error)
        return
    if not is_cluster_reached:
        text = (
            "the cluster was not reached, so the file system's metadata remains. To remove it: curve fs delete "
            f"{shell_word(desired.name)} --yes --leave-objects"
        )
        if own_store:
            text += (
                f"; {observed.store_description} also remains: use `curve volume release`, then `curve volume delete`"
            )
        # Without a confirmation, the cluster must be gone. Nobody has given up the data, so the advice on deleting it
        # is replaced.
        if own_store and not desired.confirmed:
            text = (
                f"the cluster is gone, so {observed.store_description} is kept. "
                "A cluster that is recreated from the same disks will find the data there"
            )
        plan.conditions.append(ConditionUpdate("DataRemoved", False, "NoCluster", text))
    # While the MDS lists this resource's own file system, the function returns above. One that is still listed under
    # this name is therefore another. Its data may be on the volumes, which are kept unless the deletion is confirmed.
    name_conflict = reported.record is not None and not desired.confirmed
    for item in reversed(list(observed.objects)):
        plan.add(Delete(type(item), item.name, "the file system is being deleted"))
    # Plan the removal of each additional store. The result says whether anything of it is left to wait for.
    left = [
        added_stores.plan_removal(observed, number, now, plan, keep_volume=name_conflict or not is_cluster_reached)
        for number in sorted({*observed.added_objects, *reported.added_volumes})
    ]
    if observed.objects or any(left):
        plan.wait_for("the object store's Kubernetes objects to be deleted")
        return
    if observed.volume is not None and name_conflict:
        text = f"{observed.store_description} is kept because it may hold the data of another file system"
        plan.conditions.append(ConditionUpdate("DataRemoved", False, "VolumeConflict", text))
    elif observed.volume is not None:
        if running := observed.running_pods(now):
            plan.wait_for(f"pods to terminate: {names.abbreviate(running)}")
        else:
            plan.calls.append(DeleteVolume(desired.name, observed.volume.id, "the file system is being deleted"))
            plan.wait_for(f"{observed.store_description} to be deleted")
        return
    rest = tuple(name for name in observed.finalizers if name != names.FILESYSTEM_FINALIZER)
    plan.add(SetFinalizers(rest, "all objects of the file system have been deleted"))
