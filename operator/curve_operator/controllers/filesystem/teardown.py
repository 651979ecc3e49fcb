"""Plan the teardown of a file system whose deletion nothing blocks.

Each reconcile plans the first of these steps that is unfinished:

1. Delete the file system in the MDS.
2. Delete the Kubernetes objects of its object servers.
3. Delete the block volumes on which those servers have kept its object stores. A file system in S3 has none.
4. Remove the finalizer, which has kept the resource until then.

If the cluster cannot be reached, steps 1 and 3 are skipped, and the condition DataRemoved says what remains.

`desired.confirmed` means that an administrator has accepted the loss of data. `observed.reported` is what the cluster
has answered.

Each store has its own object servers and volume. The *first* store is the one in which the file system was created, and
`observed.objects` and `observed.volume` describe it. `added_objects` and `added_volumes` describe the others, by their
numbers. `observed.volume` is None if the cluster has not reported the volume, or if it is not this file system's.
`observed.volume.data` is a label with the file system's ID, which step 1 replaces with DELETED.
"""

from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.controllers.filesystem import added_servers
from curve_operator.controllers.filesystem.actions import DeleteFilesystem, DeleteVolume, FilesystemPlan, LabelVolume
from curve_operator.controllers.filesystem.observed import DELETED, FilesystemRecord, ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import ConditionUpdate, Delete, SetFinalizers
from curve_operator.model.observed import parse_time
from curve_storage.untrusted import shell_word

MDS_TIMEOUT = timedelta(minutes=2)
"""How long a confirmed deletion waits for an unreachable MDS."""


def plan_teardown(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> None:
    """Plan the next step of the teardown."""
    if _is_cluster_reached(observed):
        if _plan_filesystems(desired, observed, plan):
            return
    elif _is_mds_worth_waiting_for(observed, now):
        plan.wait_for(observed.reported.error)
        return
    else:
        plan.conditions.append(ConditionUpdate("DataRemoved", False, "NoCluster", _describe_remains(desired, observed)))
    if _plan_object_servers(desired, observed, now, plan) or _plan_first_volume(desired, observed, now, plan):
        return
    rest = tuple(name for name in observed.finalizers if name != names.FILESYSTEM_FINALIZER)
    plan.add(SetFinalizers(rest, "all objects of the file system have been deleted"))


def _is_cluster_reached(observed: ObservedFilesystem) -> bool:
    """Return whether the cluster in which the file system was created still exists and has answered."""
    return observed.cluster_resource is not None and not observed.reported.error and not observed.is_from_other_cluster


def _is_mds_worth_waiting_for(observed: ObservedFilesystem, now: datetime) -> bool:
    """Return whether the MDS may only have a short outage, which should leave no data behind."""
    waited = now - parse_time(observed.resource.metadata.deletion_timestamp)
    return observed.cluster_resource is not None and bool(observed.reported.error) and waited < MDS_TIMEOUT


def _plan_filesystems(desired: FilesystemSettings, observed: ObservedFilesystem, plan: FilesystemPlan) -> bool:
    """Plan the deletion of this file system and of others that were created in its stores. Return whether any is left.

    Other file systems can depend on these stores in two ways. Both block a deletion until it is confirmed:

    - One that was created in such a store is deleted too.
    - One that was given such a store in addition to its own stays, and loses the data that it has there.
    """
    record = observed.own_record(desired.store)
    created_in_own_stores = observed.reported.sharing
    # Label the volume first. Without the label, the next reconcile would take a volume whose file system is gone for
    # lost data, and block the deletion.
    if record and observed.volume and observed.volume.data != DELETED:
        plan.calls.append(
            LabelVolume(desired.name, observed.volume.id, DELETED, "the file system is about to be deleted")
        )
    to_delete = [*created_in_own_stores, *([record] if record else [])]
    for each in to_delete:
        plan.calls.append(_make_deletion(desired, each))
    if to_delete:
        plan.wait_for(f"file system {names.abbreviate([each.name for each in to_delete])} to be deleted")
    return bool(to_delete)


def _make_deletion(desired: FilesystemSettings, record: FilesystemRecord) -> DeleteFilesystem:
    """Return the call that deletes a file system.

    The call normally deletes the data objects one by one. It is told to skip the stores on this resource's volumes,
    because those volumes are deleted whole, and because it could hang if their object servers are not running.
    """
    stores_on_volumes = tuple(store_id for store_id, url in record.locations.items() if _is_on_own_volume(desired, url))
    # An unfinished creation may never have reached its store.
    skips_all_stores = len(stores_on_volumes) == len(record.locations) or record.state == "creating"
    return DeleteFilesystem(
        name=record.name,
        leave_objects=skips_all_stores,
        leave_stores=() if skips_all_stores else stores_on_volumes,
        force=desired.confirmed,
        reason="the CurveFilesystem is being deleted",
    )


def _is_on_own_volume(desired: FilesystemSettings, url: str) -> bool:
    """Return whether one of this resource's object servers provides the store at `url`."""
    return desired.spec.s3 is None and desired.store_number(url) is not None


def _describe_remains(desired: FilesystemSettings, observed: ObservedFilesystem) -> str:
    """Say what is left behind because the cluster was not reached."""
    has_volume = desired.spec.s3 is None
    # Without a confirmation, the teardown gets here only if the cluster is gone. Nobody has given up the data.
    if has_volume and not desired.confirmed:
        return (
            f"the cluster is gone, so {observed.store_description} is kept. "
            "A cluster that is recreated from the same disks will find the data there"
        )
    text = (
        "the cluster was not reached, so the file system's metadata remains. To remove it: curve fs delete "
        f"{shell_word(desired.name)} --yes --leave-objects"
    )
    if has_volume:
        text += f"; {observed.store_description} also remains: use `curve volume release`, then `curve volume delete`"
    return text


def _may_hold_other_data(desired: FilesystemSettings, observed: ObservedFilesystem) -> bool:
    """Return whether the volumes must be kept for another file system.

    This one has been deleted by now, so one that the MDS still lists under the same name is another.
    """
    return observed.reported.record is not None and not desired.confirmed


def _plan_object_servers(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> bool:
    """Plan the deletion of all object servers, and of the additional stores' volumes. Return whether any is left."""
    for item in reversed(list(observed.objects)):
        plan.add(Delete(type(item), item.name, "the file system is being deleted"))
    is_any_left = bool(observed.objects)
    keep_volumes = _may_hold_other_data(desired, observed) or not _is_cluster_reached(observed)
    for number in sorted({*observed.added_objects, *observed.reported.added_volumes}):
        is_any_left |= added_servers.plan_removal(observed, number, now, plan, keep_volume=keep_volumes)
    if is_any_left:
        plan.wait_for("the object store's Kubernetes objects to be deleted")
    return is_any_left


def _plan_first_volume(
    desired: FilesystemSettings, observed: ObservedFilesystem, now: datetime, plan: FilesystemPlan
) -> bool:
    """Plan the deletion of the first store's volume, and return whether the teardown must wait for that."""
    # The volume has been deleted, there never was one, or the cluster was not reached.
    if observed.volume is None:
        return False
    if _may_hold_other_data(desired, observed):
        text = f"{observed.store_description} is kept because it may hold the data of another file system"
        plan.conditions.append(ConditionUpdate("DataRemoved", False, "VolumeConflict", text))
        return False
    # The object servers write to the volume until their pods have ended.
    if running := observed.running_pods(now):
        plan.wait_for(f"pods to terminate: {names.abbreviate(running)}")
    else:
        plan.calls.append(DeleteVolume(desired.name, observed.volume.id, "the file system is being deleted"))
        plan.wait_for(f"{observed.store_description} to be deleted")
    return True
