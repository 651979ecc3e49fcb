"""Plan the block volume that holds a file system's object store: its creation, ownership and size.

The volume is expected at a path that is derived from the file system's name, and has a label with that name
(`store_of`). If it has been renamed or deleted, it is reported as the *stray* volume. A volume that has held data is
never replaced by an empty one, which would hide the loss. The condition then tells the administrator how to get it
back.

A *restore* is that of a metadata backup. It can *find* volumes on the chunkservers that the backup does not contain.
These have lost their path and labels, until an administrator *adopts* them under a path.
"""

from curve_kube.objects.workloads import Deployment
from curve_operator import names
from curve_operator.controllers.filesystem import adoption
from curve_operator.controllers.filesystem.actions import CreateVolume, ExtendVolume, FilesystemPlan, LabelVolume
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import ConditionUpdate
from curve_operator.model.settings import ClusterSettings
from curve_storage.units import GiB, format_size, parse_size
from curve_storage.untrusted import shell_word


def plan_volume(
    desired: FilesystemSettings, cluster: ClusterSettings, observed: ObservedFilesystem, plan: FilesystemPlan
) -> ConditionUpdate | None:
    """Plan the creation, labeling or expansion of the block volume on which the object servers store their data.

    Return a StoreReady=False condition if they cannot use it. If the MDS is unreachable, object servers that already
    run are assumed to be unaffected.
    """
    path = names.store_volume(desired.name)
    reported = observed.reported
    if not cluster.storage.enabled:
        text = (
            f"CurveCluster {cluster.name} has no chunkservers, so it cannot provide a volume for the data: delete "
            "this resource and recreate it with s3"
        )
        return _store_not_ready("NoVolumes", text)
    if reported.error:
        if observed.get(Deployment, names.store_name(desired.name)) and observed.status.volume_id:
            return None
        return _store_not_ready("Starting", f"volume {path} cannot be checked until the cluster is reachable")
    # Round up to whole GiB.
    size = -(-parse_size(desired.spec.object_server.size) // GiB) * GiB
    # Three volumes must be told apart:
    #
    #   reported.volume   whichever volume is at the path
    #   observed.volume   the same volume, but only if it is this file system's
    #   reported.stray    this file system's volume, if it is elsewhere or in the trash
    if reported.volume is None:
        return _plan_missing(desired, observed, size, plan)
    volume = observed.volume
    if volume is None and reported.stray is not None:
        return _store_not_ready("VolumeLost", recovery_advice(desired, observed))
    if volume is None:
        text = (
            f"volume {path} is not known to belong to this file system: rename the volume, or give the file system "
            "another name. If it does hold this file system's data, for example after a restore: kubectl annotate "
            f"curvefilesystem {shell_word(desired.name)} -n {shell_word(desired.namespace)} "
            f"{names.ANNOTATION_STORE_VOLUME}={shell_word(reported.volume.id)} --overwrite"
        )
        return _store_not_ready("VolumeConflict", text)
    if size > volume.size:
        plan.calls.append(ExtendVolume(desired.name, volume.id, size, f"spec requests {format_size(size)}"))
    elif max(size, desired.max_volume_size) < volume.size:
        plan.notes.append(
            f"the volume has {format_size(volume.size)}, more than objectServer.size and objectServer.maxSize, and "
            "cannot shrink"
        )
    if volume.pool != desired.pool:
        plan.notes.append(f"volume {path} stays in pool {volume.pool}: objectServer.pool applies only to new stores")
    if volume.store_of != desired.name:
        # A volume that a restore has found is only as large as its last written data. Extend it first, because no
        # object server may see it truncated.
        if size <= volume.size:
            plan.calls.append(
                LabelVolume(desired.name, volume.id, volume.content, "a restore has lost the volume's labels")
            )
        return _store_not_ready("Starting", f"volume {path} is being relabeled after a restore")
    return None


def recovery_advice(desired: FilesystemSettings, observed: ObservedFilesystem) -> str:
    """Return instructions for getting back an object store's block volume that was deleted, renamed or lost."""
    path = names.store_volume(desired.name)
    stray = observed.reported.stray
    if stray is None:
        return (
            f"volume {path} with the file system's data is gone. If a restore has found it (curve metadata status): "
            f"curve metadata adopt ID {shell_word(path)}; otherwise delete this resource"
        )
    is_path_occupied = observed.reported.volume is not None
    first = f"rename the other volume at {path}, then " if is_path_occupied else ""
    if stray.trashed:
        which = stray.id if is_path_occupied else path
        return (
            f"volume {path} with the file system's data was deleted. Before it is purged: "
            f"{first}curve volume recover {shell_word(which)}"
        )
    if stray.id in observed.reported.found_volumes:
        return (
            f"a restore has found the volume with the file system's data: {first}curve metadata adopt "
            f"{shell_word(stray.id)} {shell_word(path)}"
        )
    return (
        f"the volume with the file system's data is at {stray.path}: {first}curve volume rename "
        f"{shell_word(stray.path)} {shell_word(path)}"
    )


def _plan_missing(
    desired: FilesystemSettings, observed: ObservedFilesystem, size: int, plan: FilesystemPlan
) -> ConditionUpdate:
    """Plan the creation of the volume, unless it would replace one that held data."""
    path = names.store_volume(desired.name)
    reported = observed.reported
    # `sharing` are other file systems that were created in this store, so it has held data in that case too.
    if observed.has_data(desired.store) or reported.sharing:
        return _store_not_ready("VolumeLost", recovery_advice(desired, observed))
    if text := adoption.adoption_advice(desired, observed):
        return _store_not_ready(
            "Restored",
            f"{text}. If the file system had a volume, adopt that first: curve metadata adopt ID {shell_word(path)}",
        )
    if not observed.cluster_status.pool_created:
        return _store_not_ready(
            "Starting", f"volume {path} cannot be created until the chunkserver pool exists: see the cluster's status"
        )
    pool = observed.cluster.storage.pools.get(desired.pool) if observed.cluster else None
    if pool is not None and pool.local:
        return _store_not_ready(
            "LocalPool",
            f"volume {path} cannot be in the local pool {pool.name}, because all files would be lost with one node: "
            "set objectServer.pool to another pool",
        )
    if not observed.deleting:
        plan.calls.append(CreateVolume(desired.name, size, desired.pool, "the volume does not exist yet"))
    return _store_not_ready("Starting", f"volume {path} is being created")


def _store_not_ready(reason: str, text: str) -> ConditionUpdate:
    return ConditionUpdate("StoreReady", False, reason, text)
