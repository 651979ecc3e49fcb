"""Begin a migration, or report that the PVC already has the requested volume. This performs no I/O.

The *source* is the PersistentVolume that the PVC has now. One update writes the *record* of the migration into its
annotation. If no pod uses the PVC, that update also points its `claimRef` at a temporary PVC. The user's PVC thereby
loses its volume, so no pod can start. Otherwise the PVC stays *in service*, and `stage_copy` does that later.

A *first pass* begins to copy while the application still runs, on the application's node. It reads through an *alias*,
a second PersistentVolume for the storage of the source. `observed.source_kind` says what that storage allows:

    allows_first_pass   A pod can read the source while the application runs.
    lacks_node          It is a path that may have other data on each node, so the copy must run on the right one.
    is_unguarded        Only the order of the pods keeps two nodes from mounting it, which would destroy its data.

`observed.labelled` has the *old* volumes, which are the retained sources of earlier migrations. One is marked as
*diverged* if a pod may have written to it after it was copied.

A request has either `to_class`, the StorageClass to copy to, or `back_to`, the name of an old volume to return to.
`release_volume` puts a UID that no PVC has into a volume's `claimRef`, so that none can bind to it.
"""

import dataclasses
import hashlib

from curve_kube.objects.meta import Manifest, ObjectMeta
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageAmount, VolumeSpec
from curve_kubectl.migrate import checks, manifests
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    Request,
    claim_ref_of,
    class_of,
    is_provisioned,
    is_reserved_for,
    policy_of,
)
from curve_kubectl.migrate.steps import (
    POLICY_FIELD,
    Step,
    build_claims,
    patch_volume,
    release_volume,
    summarize_claim,
    take_source,
)
from curve_operator.names import MIGRATION_DIVERGED_KEY, MIGRATION_KEY
from curve_storage.errors import FailedPrecondition
from curve_storage.untrusted import shell_word


def plan_start(request: Request, observed: Observed, *, is_new_command: bool) -> Step:
    """Return the step that records a new migration, or the result if the PVC already has the requested volume.

    This is called whenever there is no record: before a migration, and again after it has ended. `is_new_command` tells
    the two apart. It is true until the running `kubectl curve migrate` has seen a record.
    """
    claim, source = checks.find_source(request, observed)
    # If a record was lost, its new volume is still reserved, and a new PVC of this name would bind to that stale copy.
    for old in observed.labelled:
        if is_reserved_for(old, request.namespace, request.name) and not claim_ref_of(old).uid:
            return release_volume(request, old)
    # Going back to another volume is one of the remedies for a diverged volume, so that is not refused.
    if request.back_to in ("", source.name):
        _check_old_volumes(request, observed)
    if _is_fulfilled(request, claim, source, is_new_command=is_new_command):
        return Step("done", _summarize(request, observed, claim, source))
    if not is_new_command:
        raise FailedPrecondition("another command has cancelled the migration", todo="Repeat it if it is still wanted")
    checks.check_start(request, observed, claim, source)
    # Concurrent commands that observe the same version of the source derive the same names for the temporary objects.
    attempt = f"{source.uid}/{source.metadata.resource_version}"
    provisioner = observed.classes[request.to_class].provisioner if request.to_class else ""
    # A VolumeAttributesClass belongs to one CSI driver, so the PVC keeps its own only if the driver stays the same.
    is_same_driver = bool(provisioner) and source.driver == provisioner
    application_node = checks.find_application_node(request, observed)
    kind = observed.source_kind
    is_on_application_node = bool(application_node) and request.node in ("", application_node)
    has_first_pass = kind.allows_first_pass and is_on_application_node and not request.offline
    migration = Migration(
        prefix=f"migrate-{hashlib.sha256(attempt.encode()).hexdigest()[:12]}",
        claim=summarize_claim(observed),
        source_policy=policy_of(source),
        to_class=request.to_class,
        back_to=request.back_to,
        size=request.size,
        node=request.node or (application_node if has_first_pass or kind.lacks_node else ""),
        is_in_service=bool(checks.find_users(request, observed)),
        has_first_pass=has_first_pass,
        is_unguarded=kind.is_unguarded,
        lacks_node=kind.lacks_node,
        attributes_class=claim.spec.volume_attributes_class_name if is_same_driver else "",
    )
    # Both branches store the record on the source. `take_source` also takes the source away from the PVC.
    if migration.is_in_service:
        metadata = {"labels": {MIGRATION_KEY: request.key}, "annotations": {MIGRATION_KEY: migration.encode()}}
        step = patch_volume(source, f"retaining pv/{source.name}", metadata, persistentVolumeReclaimPolicy="Retain")
    else:
        step = take_source(request, source, migration)
    return dataclasses.replace(step, planned=_build_dry_run(request, observed, source, migration))


def _is_fulfilled(
    request: Request, claim: PersistentVolumeClaim, volume: PersistentVolume, *, is_new_command: bool
) -> bool:
    """Return whether the PVC has the requested volume, or a volume of the requested class."""
    if request.back_to:
        return request.back_to == volume.name
    if request.to_class != class_of(volume):
        return False
    # The PVC itself can still name the old class, if a controller has created it again. The command that did the
    # migration ends anyway, and reports this. A new command migrates once more to correct it.
    return request.to_class == class_of(claim) or not is_new_command


def _build_dry_run(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration
) -> list[Manifest]:
    """Return the objects that later steps create, so that a refusal comes before the PVC has lost its volume."""
    if request.back_to:
        return [manifests.build_final_claim(migration, observed.volumes[request.back_to])]
    capacity = StorageAmount(request.size or manifests.capacity_of(source))
    spec = VolumeSpec(storage_class_name=request.to_class, capacity=capacity)
    placeholder = PersistentVolume(ObjectMeta(migration.prefix), spec=spec)
    original = observed.source_manifest if migration.has_first_pass else None
    return [
        manifests.build_final_claim(migration, placeholder),
        *([manifests.build_alias_volume(request, migration, original)] if original else []),
        *build_claims(request, source, migration),
        manifests.build_copy_pod(request, migration, migration.prefix),
    ]


def _check_old_volumes(request: Request, observed: Observed) -> None:
    """Raise FailedPrecondition while an old volume is marked as diverged, until the user chooses it or the copy."""
    for old in observed.labelled:
        if MIGRATION_DIVERGED_KEY in old.metadata.annotations:
            raise FailedPrecondition(
                f"the PVC has the copy, but its old volume pv/{old.name} may have newer data: something else "
                "changed that volume's claimRef during the migration, so a pod may have written to it",
                todo=f"To use the old volume, run: {request.format_command('--back-to', old.name)}. To keep "
                f"the copy, run: kubectl annotate pv {shell_word(old.name)} {MIGRATION_DIVERGED_KEY}-",
            )


def _summarize(request: Request, observed: Observed, claim: PersistentVolumeClaim, volume: PersistentVolume) -> str:
    """Return the result, with the commands that go back to each old volume or delete it."""
    lines = [f"The PVC {request.namespace}/{request.name} uses pv/{volume.name} of the class {class_of(volume)!r}."]
    if class_of(claim) != class_of(volume):
        lines.append(
            f"Something else has created the PVC again, with the class {class_of(claim)!r}. It has the right data. To "
            "correct its class, change the manifest that it came from, and repeat the migration."
        )
    for old in observed.labelled:
        # Someone may have bound an old volume to another PVC by hand.
        if old.name == volume.name or not is_reserved_for(old, request.namespace, request.name):
            continue
        deletion = (
            f"""kubectl patch pv {shell_word(old.name)} --patch '{{"spec":{{"{POLICY_FIELD}":"Delete"}}}}'"""
            if is_provisioned(old)
            else f"kubectl delete pv {shell_word(old.name)}, and then erase its data on the storage system"
        )
        lines += [
            f"Its old volume pv/{old.name} is retained.",
            f"  To go back to it, without the later writes: {request.format_command('--back-to', old.name)}",
            f"  To delete it: {deletion}",
        ]
    return "\n".join(lines)
