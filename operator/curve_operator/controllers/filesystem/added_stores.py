"""Decide which object stores to add to an existing file system, and which to drain and delete.

The spec can ask for two kinds of stores beyond the first. `objectServer.stores` is the number of stores on block
volumes. `tiering` names the *cold* store, an S3 bucket to which files move when they have long been unchanged.

The MDS lists a file system's stores in its *store table*, `record.stores`. A store's ID is its position there. A store
on a volume also has a *number*, which is in the names of its volume and pods. Neither is used again. For example:

    ID   Number   Phase      Store
    0    0        open       the first volume
    1    -        open       the cold bucket
    2    1        draining   a volume that was added, and is no longer wanted

A store is `open`, then `draining` while its objects are copied to another store, `moved` until every mount knows of
the move, and at last `removed`. Only then is its volume deleted. A store never leaves the phase `removed`, so this is
safe even if the operator has read an outdated table.

The helpers return what is still *pending*, as messages for the status. `observed.reported` is what the MDS says now.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from curve_operator.controllers.filesystem.actions import AddStore, DrainStore, FilesystemPlan
from curve_operator.controllers.filesystem.added_servers import plan_removal, plan_servers
from curve_operator.controllers.filesystem.observed import FilesystemRecord, ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings, bucket_location
from curve_operator.model.actions import ConditionUpdate
from curve_storage.fs.protocol.store_table import StorePhase
from curve_storage.untrusted import shell_word


class _VolumeStore(NamedTuple):
    """An entry of the store table whose volume this CurveFilesystem provides."""

    id: int
    number: int
    phase: StorePhase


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
    has_table_ever_changed = record.stores.version > 0
    if pending or has_table_ever_changed:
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
    stores = _list_volume_stores(desired, record)
    pending = []
    for store in stores:
        # The caller plans the first store.
        if store.number == 0:
            continue
        # `plan_servers` plans a store's volume and object servers, and returns why they are not ready. With `has_data`,
        # it reports a missing volume instead of creating one. `plan_removal` returns whether anything is left.
        if store.phase is not StorePhase.REMOVED or _may_hold_other_data(observed, store.number):
            pending += plan_servers(desired, observed, store.number, now, plan, has_data=True)
        elif plan_removal(observed, store.number, now, plan):
            pending.append(f"the volume of the drained store {store.id} is being deleted")

    open_stores = [store for store in stores if store.phase is StorePhase.OPEN]
    wanted = desired.spec.object_server.stores
    reason = f"objectServer.stores is {wanted}"
    # The table keeps removed stores, so this number has never been in it.
    next_number = stores[-1].number + 1
    if len(open_stores) < wanted:
        # The store enters the table only when its object servers are ready, because mounts then write to it.
        if problems := plan_servers(desired, observed, next_number, now, plan, has_data=False):
            return [*pending, *problems]
        location = desired.for_added_store(next_number).store
        plan.calls.append(AddStore(record.name, location, options={}, cold_after=0, reason=reason))
        return [*pending, f"the store {location} is being added"]

    _cancel_unfinished_addition(observed, next_number, now, plan)
    if len(open_stores) > wanted and not record.stores.in_phase(StorePhase.DRAINING):
        newest = open_stores[-1]
        plan.calls.append(DrainStore(record.name, newest.id, reason))
        pending.append(f"store {newest.id} has yet to be drained")
    return pending


def _list_volume_stores(desired: FilesystemSettings, record: FilesystemRecord) -> list[_VolumeStore]:
    """Return the stores of the table that this resource provides, in the order of their numbers."""
    table = record.stores
    # For the example above, this is [0, None, 1]. A store that this resource does not provide has no number.
    numbers_by_id = [desired.store_number(location) for location in table.locations(record.store)]
    phase_by_number = {
        number: entry.phase for number, entry in zip(numbers_by_id, table.entries, strict=True) if number is not None
    }
    return [
        _VolumeStore(id=numbers_by_id.index(number), number=number, phase=phase_by_number[number])
        for number in sorted(phase_by_number)
    ]


def _may_hold_other_data(observed: ObservedFilesystem, number: int) -> bool:
    """Return whether another file system may use a store, which then keeps its volume and servers even if removed."""
    reported = observed.reported
    # A guest is another file system to which an administrator has given the store.
    if number in reported.guests:
        return True
    # The restore of a metadata backup has found file systems whose stores are not known yet. Any may be a guest.
    return bool(reported.found_filesystems) and number in reported.added_volumes


def _cancel_unfinished_addition(observed: ObservedFilesystem, number: int, now: datetime, plan: FilesystemPlan) -> None:
    """Stop the object servers of a store that is not in the table yet, if there is one and nobody else uses it.

    Its volume stays, because the table that was read may be outdated, and the store may in fact have been added.
    """
    volume = observed.reported.added_volumes.get(number)
    if volume is not None and number not in observed.reported.guests:
        plan_removal(observed, number, now, plan, keep_volume=True)
        plan.notes.append(f"volume {volume.path} is kept for the next store that is added")
