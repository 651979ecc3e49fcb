"""Remove the temporary pods and PVCs that a migration no longer needs. This performs no I/O.

A migration has a temporary PVC for its *source*, the PersistentVolume that it copies and that holds its record, and one
for the new volume. Its `destination` is empty until the copy is verified, and names the source after a cancellation.
"""

from __future__ import annotations

from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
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


def plan_clean_up(observed: Observed, migration: Migration | None, source_name: str = "") -> Step | None:
    """Return a step that removes a temporary object which no migration needs any more, if there is any."""
    needed: set[str] = set()
    if migration:
        # Keep the source bound, so that deleting it cannot remove the record.
        needed = {migration.source_claim}
        # The objects of the copy are needed until it is verified. After a cancellation, they are removed only when the
        # record is gone.
        if migration.destination in ("", source_name):
            needed |= {migration.target_claim, migration.pod, migration.binding_pod}
    leftovers = [item for name, item in sorted(observed.temporary.items()) if name not in needed]
    # Deleting a PVC applies the reclaim policy of its volume, so that must be Retain unless the volume is an unused
    # copy. All policies are set before anything is deleted, because the deletion of a pod can complete that of a PVC.
    for item in leftovers:
        if isinstance(item, PersistentVolumeClaim) and (volume := observed.volume_of(item)):
            is_destination = migration and volume.name == migration.destination
            is_unused = not is_destination and _is_redundant_copy(observed, item, volume)
            policy, action = ("Delete", "discarding the unused copy") if is_unused else ("Retain", "retaining")
            if policy_of(volume) != policy:
                return patch_volume(volume, f"{action} pv/{volume.name}", persistentVolumeReclaimPolicy=policy)
    remaining = [each for each in leftovers if not each.is_deleting]
    return delete_object(remaining[0], "deleting the temporary pod and PVCs") if remaining else None


def _is_redundant_copy(observed: Observed, claim: PersistentVolumeClaim, volume: PersistentVolume) -> bool:
    """Return whether the volume of a temporary PVC was provisioned for a copy whose source still exists."""
    source = observed.volumes.get(claim.metadata.annotations.get(MIGRATION_SOURCE_KEY, ""))
    has_source = source is not None and not is_being_reclaimed(source)
    return has_source and is_provisioned(volume) and not has_existed_before_claim(volume)
