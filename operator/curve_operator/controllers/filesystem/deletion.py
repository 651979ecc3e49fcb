"""Find out what blocks the deletion of a file system. Once nothing does, `teardown` plans it.

Anything that would be lost blocks the deletion, until an administrator *confirms* it with an annotation. Unless the
file system uses S3, each of its object stores is on a block volume, which is deleted with it. The data of other file
systems on those volumes therefore counts too.

`observed.reported` is what the cluster has answered. `observed.volume` is the volume of the first store.
"""

from curve_operator import names
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import ConditionUpdate
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word


def find_users(desired: FilesystemSettings, observed: ObservedFilesystem) -> list[str]:
    """Describe everything that uses the file system or would be lost with it, such as mounts, files and snapshots."""
    found = []
    reported = observed.reported
    # This is None if the MDS has no file system of this name, or one with another store or in another cluster.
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
    # These were created in one of its stores.
    if reported.sharing:
        others = [each.name for each in reported.sharing]
        found.append(f"{len(others)} other file system(s) use the same object store: {names.abbreviate(others)}")
    # These were given one of its stores in addition to their own.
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
