"""Plan the block volume that holds a file system's object store: its creation, ownership and size."""

from __future__ import annotations

from curve_operator import names
from curve_operator.controllers.filesystem import adoption
from curve_operator.controllers.filesystem.actions import FilesystemPlan, GrowVolume, MakeVolume, MarkVolume
from curve_operator.controllers.filesystem.observed import Seen
from curve_operator.controllers.filesystem.settings import Wanted
from curve_operator.model.actions import Finding
from curve_operator.model.settings import Settings
from curve_storage.units import GiB, format_size, parse_size


def plan_volume(wanted: Wanted, cluster: Settings, seen: Seen, plan: FilesystemPlan) -> Finding | None:
    """Plan the volume, and return a StoreReady=False condition if the object servers cannot use it.

    If the MDS is unreachable, object servers that already run are assumed to be unaffected.
    """
    path, answers = names.store_volume(wanted.name), seen.answers
    if not cluster.storage.wanted:
        text = (
            f"{cluster.kind} {cluster.name} has no chunkservers, so it cannot provide a volume for the data: delete "
            "this resource and recreate it with s3, or with the objectServer.storageClassName of another driver"
        )
        return _wrong("NoVolumes", text)
    if answers.error:
        running = seen.get("Deployment", names.store_name(wanted.name)) and seen.status.get("volumeId")
        return (
            None if running else _wrong("Starting", f"volume {path} cannot be checked until the cluster is reachable")
        )
    size = -(-parse_size(wanted.spec.object_server.size) // GiB) * GiB
    if answers.volume is None:
        return _plan_missing(wanted, seen, size, plan)
    volume = seen.volume
    if volume is None and answers.stray is not None:
        return _wrong("VolumeLost", whereabouts(wanted, seen))
    if volume is None:
        text = (
            f"volume {path} is not known to belong to this file system: rename the volume, or give the file system "
            "another name. If it does hold this file system's data, for example after a restore: kubectl annotate "
            f"curvefilesystem {wanted.name} -n {wanted.namespace} "
            f"{names.ANNOTATION_STORE_VOLUME}={answers.volume.id} --overwrite"
        )
        return _wrong("VolumeConflict", text)
    if size > volume.size:
        plan.calls.append(GrowVolume(wanted.name, volume.id, size, f"spec requests {format_size(size)}"))
    elif size < volume.size:
        plan.notes.append(
            f"objectServer.size {wanted.spec.object_server.size} is ignored: the volume has "
            f"{format_size(volume.size)} and cannot shrink"
        )
    if volume.store_of != wanted.name:
        # A volume that a restore has found is only as large as its last written data. Extend it first, because no
        # object server may see it truncated.
        if size <= volume.size:
            plan.calls.append(
                MarkVolume(wanted.name, volume.id, volume.content, "a restore has lost the volume's labels")
            )
        return _wrong("Starting", f"volume {path} is being relabeled after a restore")
    return None


def whereabouts(wanted: Wanted, seen: Seen) -> str:
    """Return instructions for recovering a volume that is not at its path."""
    path, stray = names.store_volume(wanted.name), seen.answers.stray
    if stray is None:
        return (
            f"volume {path} with the file system's data is gone. If the data is on a claim, restore "
            f"PersistentVolumeClaim {names.store_claim(wanted.name)}; if a restore has found it (curve metadata "
            f"status): curve metadata adopt ID {path}; otherwise delete this resource"
        )
    first = f"rename the other volume at {path}, then " if seen.answers.volume else ""
    if stray.recycled:
        which = stray.id if first else path
        return (
            f"volume {path} with the file system's data was deleted. Before it is purged: "
            f"{first}curve volume recover {which}"
        )
    if stray.id in seen.answers.found:
        return (
            f"a restore has found the volume with the file system's data: {first}curve metadata adopt {stray.id} {path}"
        )
    return f"the volume with the file system's data is at {stray.path}: {first}curve volume rename {stray.path} {path}"


def _plan_missing(wanted: Wanted, seen: Seen, size: int, plan: FilesystemPlan) -> Finding:
    """Plan the creation of the volume, unless it would replace one that held data."""
    path, answers = names.store_volume(wanted.name), seen.answers
    if seen.has_data(wanted.store) or answers.sharing:
        return _wrong("VolumeLost", whereabouts(wanted, seen))
    if text := adoption.adoption(wanted, seen):
        return _wrong(
            "Restored", f"{text}. If the file system had a volume, adopt that first: curve metadata adopt ID {path}"
        )
    if not seen.cluster_status.get("poolCreated"):
        return _wrong(
            "Starting", f"volume {path} cannot be created until the chunkserver pool exists: see the cluster's status"
        )
    if not seen.deleting:
        plan.calls.append(MakeVolume(wanted.name, size, "the volume does not exist yet"))
    return _wrong("Starting", f"volume {path} is being created")


def _wrong(reason: str, text: str) -> Finding:
    return Finding("StoreReady", False, reason, text)
