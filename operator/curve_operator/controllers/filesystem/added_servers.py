"""Plan the creation or deletion of one additional object store: a block volume, and the object servers that serve it.

`added_stores` decides which such stores a file system has. Each has a *number*, from which its names are derived. Store
2 of the file system `shared` is planned as if it were the first store of a file system named `shared.2`, so it gets the
volume /object-stores/shared.2 and the Deployment shared-objects-2.

`observed.reported` is what the MDS says. A *restore* is that of a metadata backup, which can lose volumes or labels.
"""

from dataclasses import replace
from datetime import datetime

import msgspec

from curve_operator import names
from curve_operator.controllers.filesystem.actions import DeleteVolume, FilesystemPlan
from curve_operator.controllers.filesystem.objectserver import plan_object_servers
from curve_operator.controllers.filesystem.observed import ObservedFilesystem, StoreObjects
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.model.actions import Delete
from curve_storage.untrusted import shell_word


def plan_servers(
    desired: FilesystemSettings,
    observed: ObservedFilesystem,
    number: int,
    now: datetime,
    plan: FilesystemPlan,
    *,
    has_data: bool,
) -> list[str]:
    """Plan the volume and the object servers of one store, and return why they are not ready.

    `has_data` means that the store has been added to the file system, so a missing volume must not be recreated.
    """
    assert observed.cluster is not None
    settings = desired.for_added_store(number)
    volume = observed.reported.added_volumes.get(number)
    path = names.store_volume(settings.name)
    if volume is None and has_data:
        return [
            f"volume {path} with some of the file system's data is missing. If it was deleted: curve volume recover "
            f"{shell_word(path)}; if a restore has found it (curve metadata status): curve metadata adopt ID "
            f"{shell_word(path)}"
        ]
    # `store_of` is the label that names the volume's owner. A restore can lose it, so an unlabelled volume is accepted,
    # but only for a store that has been added already.
    if volume is not None:
        has_lost_label = has_data and not volume.store_of
        if volume.store_of != settings.name and not has_lost_label:
            return [f"volume {path} does not belong to this file system: rename it"]
    view = view_of(observed, number, volume.id if volume else 0)
    condition = plan_object_servers(settings, observed.cluster, view, now, plan)
    return [] if condition is None or condition.ok else [condition.message]


def plan_removal(
    observed: ObservedFilesystem, number: int, now: datetime, plan: FilesystemPlan, *, keep_volume: bool = False
) -> bool:
    """Plan the deletion of an additional object store: first its Kubernetes objects, and then its volume.

    Return whether anything remains to be deleted.
    """
    view = view_of(observed, number)
    reason = "the store is no longer in use"
    for item in view.objects:
        plan.add(Delete(type(item), item.name, reason))
    if view.objects or view.volume is None or keep_volume:
        return bool(view.objects)
    # Pods outlive their Deployment for a while, and may still have the volume attached.
    if not view.running_pods(now):
        plan.calls.append(DeleteVolume(view.volume.store_of, view.volume.id, reason))
    return True


def view_of(observed: ObservedFilesystem, number: int, volume_id: int = 0) -> ObservedFilesystem:
    """Return the observed state of one additional object store, in the form of a file system of its own.

    That file system appears not to exist yet. This lets the code that plans the first store plan the others too. That
    code uses only the volume that the status names, so `volume_id` is put there. `stray` (a lost volume) and `sharing`
    (other file systems in the store) are cleared, because they were observed for the real file system.
    """
    store = observed.added_objects.get(number, StoreObjects())
    metadata = msgspec.structs.replace(
        observed.resource.metadata, name=names.added_store(observed.resource.name, number)
    )
    return replace(
        observed,
        resource=msgspec.structs.replace(observed.resource, metadata=metadata, status={"volumeId": volume_id}),
        reported=replace(observed.reported, volume=observed.reported.added_volumes.get(number), stray=None, sharing=()),
        objects=store.objects,
        pods=store.pods,
    )
