"""Plan the stores of a file system beyond its first: further volumes with object servers, and the cold bucket.

The *cold* store is the S3 bucket in `spec.tiering`, to which files move when they have not changed for `after_days`.

Each further volume has a number that is never used again, and is planned like the first under the name that
`names.added_store` returns. While the file system exists, a volume is deleted only if its store has the phase
`removed`. That phase is final, so even an outdated store table cannot cause the loss of data.

A store has two numbers. Its ID is its position in the file system's store table, which also lists buckets. Its number
appears in the names of its volume and Kubernetes objects, and is 0 for the first store.

A store goes through the phases `open`, `draining` while its objects are copied to another store, `moved` until every
mount knows of that, and `removed`. A *guest* is another file system to which an administrator has given the store. A
*restore* is that of a metadata backup, after which the MDS may find file systems whose stores it does not know.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import msgspec

from curve_operator import names
from curve_operator.controllers.filesystem.actions import AddStore, DeleteVolume, DrainStore, FilesystemPlan
from curve_operator.controllers.filesystem.objectserver import plan_object_servers
from curve_operator.controllers.filesystem.observed import FilesystemRecord, ObservedFilesystem, StoreObjects
from curve_operator.controllers.filesystem.settings import FilesystemSettings, bucket_location
from curve_operator.model.actions import ConditionUpdate, Delete
from curve_storage.fs.protocol.store_table import StorePhase
from curve_storage.untrusted import shell_word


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


def plan_stores(
    desired: FilesystemSettings,
    observed: ObservedFilesystem,
    record: FilesystemRecord,
    now: datetime,
    plan: FilesystemPlan,
) -> None:
    """Plan the creation, draining and deletion of an existing file system's object stores other than its first.

    This also plans their object servers, and sets the condition StoresConfigured.
    """
    pending = _plan_tiering(desired, observed, record, plan)
    # Only a file system that is stored on a volume, and not in S3, can have further volumes.
    if desired.spec.s3 is None:
        pending += _plan_volumes(desired, observed, record, now, plan)
    for store_id in record.stores.in_phase(StorePhase.DRAINING, StorePhase.MOVED):
        pending.append(f"store {store_id} is being drained: see `curve fs store list {shell_word(record.name)}`")
    if outage := observed.reported.cold_store_error:
        pending.insert(0, f"the files in the cold store cannot be read: {outage}")
    for text in pending:
        plan.wait_for(text)
    # A file system whose store table has never changed does not get the condition.
    if pending or record.stores.version:
        if outage:
            reason = "ColdStoreUnreachable"
        else:
            reason = "Pending" if pending else "Configured"
        plan.conditions.append(ConditionUpdate("StoresConfigured", not pending, reason, "; ".join(pending)))


def _plan_tiering(
    desired: FilesystemSettings, observed: ObservedFilesystem, record: FilesystemRecord, plan: FilesystemPlan
) -> list[str]:
    """Plan the cold store, and return what is still pending."""
    tiering = desired.spec.tiering
    cold = record.stores.cold
    if tiering is None:
        if cold is not None:
            plan.notes.append(
                f"spec.tiering is not set, but unchanged files still move to store {cold}. To end that and move them "
                f"back: curve fs store drain {shell_word(record.name)} {shell_word(cold)}"
            )
        return []
    if observed.cold_options_error:
        return [observed.cold_options_error]
    location = bucket_location(tiering.s3)
    seconds = int(timedelta(days=tiering.after_days).total_seconds())
    entry = None if cold is None else record.stores.entries[cold]
    # The options include the credentials. AddStore for a location that is in the table already updates its entry.
    has_options = observed.reported.added_options.get(location) == observed.cold_options
    if entry is not None and (entry.location, entry.cold_after) == (location, seconds) and has_options:
        return []
    plan.calls.append(AddStore(record.name, location, observed.cold_options, seconds, "spec.tiering has changed"))
    return [f"the cold store {location} is being configured"]


def _plan_volumes(
    desired: FilesystemSettings,
    observed: ObservedFilesystem,
    record: FilesystemRecord,
    now: datetime,
    plan: FilesystemPlan,
) -> list[str]:
    """Plan the stores on volumes, adding or draining one at a time, and return what is still pending."""
    table = record.stores
    reported = observed.reported
    # This list is indexed by store ID, and has None for a store that this resource does not provide.
    numbers = [desired.store_number(location) for location in table.locations(record.store)]
    phases = {number: entry.phase for number, entry in zip(numbers, table.entries, strict=True) if number is not None}
    pending = []
    # Keep the object servers of every added store that may hold data, and remove the others.
    for number in sorted(phases.keys() - {0}):
        # Even a removed store keeps its volume and its servers while it has a guest. Any file system that a restore has
        # found may be one, so until that is settled, all stores whose volumes still exist are kept.
        is_shared = number in reported.guests or (reported.found_filesystems and number in reported.added_volumes)
        if phases[number] is not StorePhase.REMOVED or is_shared:
            pending += _plan_servers(desired, observed, number, now, plan, has_data=True)
        elif plan_removal(observed, number, now, plan):
            pending.append(f"the volume of the drained store {numbers.index(number)} is being deleted")
    open_numbers = [number for number, phase in phases.items() if phase is StorePhase.OPEN]
    wanted = desired.spec.object_server.stores
    # The table keeps removed stores, so this number has never been in it.
    next_number = max(phases) + 1
    reason = f"objectServer.stores is {wanted}"
    if len(open_numbers) < wanted:
        location = desired.for_added_store(next_number).store
        # The store enters the table only when its object servers are ready, because mounts then write to it.
        if not (problems := _plan_servers(desired, observed, next_number, now, plan, has_data=False)):
            plan.calls.append(AddStore(record.name, location, {}, 0, reason))
        return pending + (problems or [f"the store {location} is being added"])
    if next_number in reported.added_volumes and next_number not in reported.guests:
        # A store was being prepared, but is no longer wanted. Its pods go, but its volume stays: the table that was
        # read from the MDS may be outdated, and the store may in fact have been added.
        plan_removal(observed, next_number, now, plan, keep_volume=True)
        plan.notes.append(f"volume {reported.added_volumes[next_number].path} is kept for the next store that is added")
    # There are too many stores, so drain the newest. `numbers.index` converts its number to its ID.
    if len(open_numbers) > wanted and not table.in_phase(StorePhase.DRAINING):
        plan.calls.append(DrainStore(record.name, numbers.index(max(open_numbers)), reason))
        pending.append(f"store {numbers.index(max(open_numbers))} has yet to be drained")
    return pending


def _plan_servers(
    desired: FilesystemSettings,
    observed: ObservedFilesystem,
    number: int,
    now: datetime,
    plan: FilesystemPlan,
    *,
    has_data: bool,
) -> list[str]:
    """Plan the volume and the object servers of one store, and return why they are not ready.

    `has_data` means that the store is in the table, so that a missing volume must not be replaced by an empty one.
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
    # but only for a store that is already in the table.
    if volume is not None and volume.store_of != settings.name and (volume.store_of or not has_data):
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
