"""The volume of a store, at the MDS: whether it is there and whose it is, its size, its end. Pure."""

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
    """Why no object server can use it; None: they can, or nothing new is known to those that do."""
    path, answers = names.store_volume(wanted.name), seen.answers
    if not cluster.storage.wanted:
        text = (
            f"{cluster.kind} {cluster.name} has no chunkservers, so no volume for the data: delete this resource, and "
            "make it again with s3, or with objectServer.storageClassName of another driver"
        )
        return _wrong("NoVolumes", text)
    if answers.error:
        running = seen.get("Deployment", names.store_name(wanted.name)) and seen.status.get("volumeId")
        return None if running else _wrong("Starting", f"volume {path} waits for the cluster")
    size = -(-parse_size(wanted.spec.object_server.size) // GiB) * GiB
    if answers.volume is None:
        return _plan_missing(wanted, seen, size, plan)
    volume = seen.volume
    if volume is None and answers.stray is not None:
        return _wrong("VolumeLost", whereabouts(wanted, seen))
    if volume is None:
        text = (
            f"{path} is not known as this file system's volume: rename it, or give the file system another name. If it "
            f"does have its data, as after a restore: kubectl annotate curvefilesystem {wanted.name} "
            f"-n {wanted.namespace} {names.ANNOTATION_STORE_VOLUME}={answers.volume.id} --overwrite"
        )
        return _wrong("VolumeOfAnother", text)
    if size > volume.size:
        plan.calls.append(GrowVolume(wanted.name, volume.id, size, f"it is to hold {format_size(size)}"))
    elif size < volume.size:
        plan.notes.append(
            f"objectServer.size {wanted.spec.object_server.size} is not acted on: the volume has "
            f"{format_size(volume.size)}, and cannot shrink"
        )
    if volume.store_of != wanted.name:
        if size <= volume.size:  # one that was found ends with its last data: no server may see it so
            plan.calls.append(MarkVolume(wanted.name, volume.id, volume.content, "a restore has lost its labels"))
        return _wrong("Starting", f"volume {path} is being taken back")
    return None


def whereabouts(wanted: Wanted, seen: Seen) -> str:
    """How to get back a volume that is not at its path."""
    path, stray = names.store_volume(wanted.name), seen.answers.stray
    if stray is None:
        return (
            f"volume {path} with the file system's data is gone. If they lie on a claim, bring back "
            f"PersistentVolumeClaim {names.store_claim(wanted.name)}; if a restore has found them (curve metadata "
            f"status): curve metadata adopt ID {path}; else delete this resource"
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
    path, answers = names.store_volume(wanted.name), seen.answers
    if seen.has_data(wanted.store) or answers.sharing:
        return _wrong("VolumeLost", whereabouts(wanted, seen))
    if text := adoption.adoption(wanted, seen):
        return _wrong("Restored", f"{text}. If it had a volume, that comes first: curve metadata adopt ID {path}")
    if not seen.cluster_status.get("poolCreated"):
        return _wrong("Starting", f"volume {path} waits for the pool of chunkservers: see the cluster's status")
    if not seen.deleting:
        plan.calls.append(MakeVolume(wanted.name, size, "it does not exist yet"))
    return _wrong("Starting", f"volume {path} is being made")


def _wrong(reason: str, text: str) -> Finding:
    return Finding("StoreReady", False, reason, text)
