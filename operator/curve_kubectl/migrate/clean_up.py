"""Remove the temporary pods and PVCs that a migration no longer needs. This performs no I/O.

A migration copies a PVC's PersistentVolume, the *source*, to a new one. Its *record* is an annotation on the source,
and is removed at the end. The temporary objects are kept as follows:

    Object                                                    Copying   Switching   Cancelled   No record
    source_claim   The PVC for reading the source             kept      kept        kept        removed
    target_claim   The PVC of the new volume                  kept      removed     kept        removed
    pod            The pod that copies                        kept      removed     kept        removed
    binding_pod    An idle pod with the new volume            kept      removed     kept        removed
    alias_volume   A second PersistentVolume of the source    kept      kept        kept        removed
    alias_claim    Its PVC, for a first pass                  kept      kept        kept        removed

The *first pass* is a copy that is made while the application still runs. The reasons for the table are:

- `source_claim` keeps the source bound. Kubernetes does not remove a bound volume, so the record cannot be deleted.
- The pods and `target_claim` must be gone before the user's PVC switches to the copy, which a pod could overwrite.
- After a cancellation, the user's PVC returns to the source. The pod only reads that, so the clean-up can wait.

There is one exception. A source is *unguarded* if nothing keeps two nodes from mounting it, which would destroy its
file system. A cancellation then removes both pods before the application gets the source back.
"""

from enum import Enum, auto

from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl.migrate.state import (
    Observed,
    RecordedMigration,
    has_existed_before_claim,
    is_being_reclaimed,
    is_provisioned,
    policy_of,
)
from curve_kubectl.migrate.steps import (
    Step,
    delete_object,
    patch_volume,
)
from curve_operator.names import MIGRATION_SOURCE_KEY


class _Stage(Enum):
    COPYING = auto()
    SWITCHING = auto()
    CANCELLED = auto()


def plan_clean_up(observed: Observed, recorded: RecordedMigration | None) -> Step | None:
    """Return a step that removes a temporary object which no migration needs any more, if there is any."""
    needed = _list_needed(recorded) if recorded else set()
    leftovers = [item for name, item in sorted(observed.temporary.items()) if name not in needed]
    # All reclaim policies are set before anything is deleted, because the deletion of a pod can complete that of a PVC.
    for item in leftovers:
        if isinstance(item, PersistentVolumeClaim) and (step := _set_reclaim_policy(observed, recorded, item)):
            return step
    remaining = [each for each in leftovers if not each.is_deleting]
    return delete_object(remaining[0], "deleting the temporary pod and PVCs") if remaining else None


def _list_needed(recorded: RecordedMigration) -> set[str]:
    migration = recorded.migration
    for_source = {migration.source_claim, migration.alias_volume, migration.alias_claim}
    if _find_stage(recorded) is _Stage.SWITCHING:
        return for_source
    if _find_stage(recorded) is _Stage.CANCELLED and migration.is_unguarded:
        return for_source | {migration.target_claim}
    return for_source | {migration.target_claim, migration.pod, migration.binding_pod}


def _find_stage(recorded: RecordedMigration) -> _Stage:
    """Derive the stage from the record's `destination`, the volume that the user's PVC will have, once it is known."""
    destination = recorded.migration.destination
    if not destination:
        return _Stage.COPYING
    return _Stage.CANCELLED if destination == recorded.source.name else _Stage.SWITCHING


def _set_reclaim_policy(
    observed: Observed, recorded: RecordedMigration | None, claim: PersistentVolumeClaim
) -> Step | None:
    """Return the step after which deleting a temporary PVC deletes its volume if, and only if, it is an unused copy."""
    if (volume := observed.volume_of(claim)) is None:
        return None
    is_destination = recorded is not None and volume.name == recorded.migration.destination
    is_unused = not is_destination and _is_redundant_copy(observed, claim, volume)
    policy, action = ("Delete", "discarding the unused copy") if is_unused else ("Retain", "retaining")
    if policy_of(volume) == policy:
        return None
    return patch_volume(volume, f"{action} pv/{volume.name}", persistentVolumeReclaimPolicy=policy)


def _is_redundant_copy(observed: Observed, claim: PersistentVolumeClaim, volume: PersistentVolume) -> bool:
    """Return whether the volume of a temporary PVC was provisioned for a copy whose source still exists."""
    # The PVC of a copy names its source in this annotation. Without the source, the copy may be all that is left.
    source = observed.volumes.get(claim.metadata.annotations.get(MIGRATION_SOURCE_KEY, ""))
    if source is None or is_being_reclaimed(source):
        return False
    # Kubernetes may have bound the PVC to an available volume instead of provisioning one. That is not ours to delete.
    if has_existed_before_claim(volume):
        return False
    return is_provisioned(volume)
