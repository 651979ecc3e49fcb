"""Plan the last stage of a migration, which binds the PVC to its new volume. This performs no I/O.

The *source* is the PVC's old PersistentVolume, and has the *record* of the migration in an annotation. The
*destination* is the volume that the PVC will have. After a cancellation, that is the source itself.

A PVC's volume and class are immutable, so the PVC is deleted and created again. The destination is first *reserved* for
its name, so that any PVC of that name binds to it, even one that a controller has created.

Until the end, the source is reserved for a temporary PVC, which keeps pods away from it. If something has changed that,
a pod may have written to it after the copy. It is then marked as *diverged*, and the user must choose between the two.

The command calls `plan_switch` again after each step. `claim` is the user's PVC as it is now, which may be the original
one, the new one or None. `migration.claim` has the UID and the needed fields of the original.
"""

from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl import recreate
from curve_kubectl.migrate import checks, manifests
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    Request,
    is_reserved_for,
    phase_of,
    policy_of,
)
from curve_kubectl.migrate.steps import (
    POLICY_FIELD,
    Step,
    claim_ref_patch,
    delete_object,
    hand_over,
    patch_volume,
    refuse_replacement,
    reserve_volume,
    touch_claim,
    wait_for_deletion,
)
from curve_operator.names import MIGRATION_DIVERGED_KEY, MIGRATION_KEY


def plan_switch(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration, destination: PersistentVolume
) -> Step:
    """Return the next step towards a PVC that is bound to the destination, and finally the one that ends the record."""
    claim = observed.claim
    is_cancelled = destination.name == source.name
    # The copy pod writes to the destination through the temporary PVC `target_claim`. A concurrent command may have
    # started that pod again, and it would overwrite what the application writes. `plan_clean_up` has deleted that PVC,
    # and once it is gone, no such pod runs or can start.
    if not is_cancelled and migration.target_claim in observed.temporary:
        name = f"{request.curve_namespace}/{migration.target_claim}"
        return Step("wait", f"waiting until no pod or finalizer holds the temporary PVC {name}")
    # Nothing keeps two nodes from mounting an *unguarded* source. The migration's own pods may have it mounted on
    # another node than the one on which the application will start, so they must be gone first.
    if is_cancelled and migration.is_unguarded and observed.temporary_pods:
        return wait_for_deletion([f"{request.curve_namespace}/{name}" for name in observed.temporary_pods])
    # The destination was provisioned as writable for the copy, so it gets the PVC's own access modes now.
    modes = {} if is_cancelled else {"accessModes": migration.claim["spec"]["accessModes"]}
    if step := reserve_volume(request, destination, request.namespace, request.name, claim, **modes):
        return step
    if claim is None:
        final = manifests.build_final_claim(migration, destination, observed.deleted_owners)
        return Step("create", "creating the PVC again", final)
    # As the creator of the new PVC, this command manages its fields. It gives them up, so that Helm can change them.
    if recreate.needs_handover(claim):
        return hand_over(claim)
    if claim.is_deleting:
        if users := checks.find_users(request, observed):
            return wait_for_deletion(users)
        finalizers = ", ".join(claim.metadata.finalizers)
        return Step("wait", f"waiting for the finalizers of the PVC: {finalizers}")
    if claim.spec.volume_name not in ("", destination.name):
        return _delete_original(request, claim, source, migration, destination)
    # The PVC's phase may be outdated, and the policy Delete would destroy a volume whose phase is still Released.
    if observed.volume_of(claim) is None or phase_of(destination) != "Bound":
        return Step("wait", "waiting for Kubernetes to bind the PVC")
    return _finish(request, source, migration, destination)


def _delete_original(
    request: Request,
    claim: PersistentVolumeClaim,
    source: PersistentVolume,
    migration: Migration,
    destination: PersistentVolume,
) -> Step:
    """Return the next step towards deleting a PVC that names another volume. Only the original PVC is ever deleted."""
    if claim.uid != migration.claim["uid"]:
        raise refuse_replacement(request, claim, destination)
    # The phase shows that Kubernetes knows of the reservation, and would not provision an empty volume instead.
    if phase_of(destination) != "Available":
        return Step("wait", f"waiting for pv/{destination.name} to become available")
    # The deletion must fail if another command cancels the migration concurrently, and fails if the PVC's version has
    # changed. A cancellation changes the version of an unbound PVC, by binding it again, but not that of a PVC that is
    # still Bound. So wait for the unbinding. `touch_claim` annotates the PVC, so that Kubernetes looks at it sooner.
    if phase_of(claim) == "Bound":
        message = f"waiting for Kubernetes to unbind the PVC from pv/{source.name}"
        is_touched = claim.metadata.annotations.get(MIGRATION_KEY) == migration.prefix
        return Step("wait", message) if is_touched else touch_claim(claim, migration.prefix, message)
    return delete_object(claim, "deleting the PVC, whose volume is retained")


def _finish(request: Request, source: PersistentVolume, migration: Migration, destination: PersistentVolume) -> Step:
    """Return the next step after the PVC is bound: unmark the destination first, then remove the record."""
    unmarked = {"labels": {MIGRATION_KEY: None}, "annotations": {MIGRATION_KEY: None, MIGRATION_DIVERGED_KEY: None}}
    policy = {POLICY_FIELD: migration.destination_policy}
    message = f"the PVC is bound to pv/{destination.name}"
    if destination.name == source.name:
        return patch_volume(source, message, unmarked, **policy)
    is_labelled = MIGRATION_KEY in destination.metadata.labels
    if is_labelled or policy_of(destination) != migration.destination_policy:
        return patch_volume(destination, message, unmarked, **policy)
    # With the UID of the deleted PVC, the source is Released. Nothing can bind to it, and it shows whose it was.
    reference = claim_ref_patch(request.namespace, request.name, migration.claim["uid"])
    # If the source has lost its reservation, a pod may have written to it. The PVC already uses the copy, so it is too
    # late to stop the migration, and the source is marked as diverged instead.
    is_untouched = is_reserved_for(source, request.curve_namespace, migration.source_claim)
    metadata = {"annotations": {MIGRATION_KEY: None, MIGRATION_DIVERGED_KEY: None if is_untouched else "true"}}
    return patch_volume(source, message, metadata, claimRef=reference, persistentVolumeReclaimPolicy="Retain")
