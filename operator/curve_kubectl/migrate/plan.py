"""Choose the next step of a migration from the observed objects. This performs no I/O.

Each step is one request to the API server. An update or a deletion applies only to the observed version of its object,
so a step that a concurrent command has overtaken fails. At worst it creates a temporary object again, which a later
step deletes.

The *source* is the PersistentVolume that the PVC has at the start. An annotation on it holds the *record* of the
migration (`state.Migration`). The *target* is the new volume to which a pod copies the source. The *destination* is the
volume that the PVC ends up with: the target once the copy is verified, an old volume for `--back-to`, or the source
itself after a cancellation.

A migration goes through four stages. `_start` writes the record and takes the source away from the PVC. `_copy` fills
the target and records the destination. `_switch` creates the PVC again, bound to the destination. `_finish` restores
the reclaim policy and removes the record.

All of this works through the `claimRef` of a PersistentVolume, which Kubernetes interprets as follows:

- With a PVC's name but no UID, the volume is *reserved*: it is Available, but only a PVC of that name can bind to it.
- With the UID of an existing PVC, it belongs to that PVC.
- With any other UID, it is *Released*. Nothing can bind to it, and its data survives only under the policy Retain.

`_start` points the source's `claimRef` at a temporary PVC in Curve's namespace. The user's PVC thereby loses its
volume, so no pod can start with it. The copy can be trusted only while the source stays *held* in this way. A PVC's
volume and class are immutable, so `_switch` has to delete the PVC and create it again.

If something else gives the source back to the PVC, a pod may write to it after the copy. When that is noticed too late
to cancel, the source is marked as *diverged*, and the user must choose between it and the copy.

`observed.labelled` are the volumes with this PVC's migration label: the source, a reserved destination, and the *old*
volumes, which are the retained sources of earlier migrations.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec.structs import replace

from curve_kube.objects.meta import KubeObject, Manifest, ObjectMeta
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageAmount, VolumeSpec
from curve_kubectl.migrate import checks, manifests
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    Request,
    claim_ref_of,
    class_of,
    find_migration,
    has_existed_before_claim,
    is_being_reclaimed,
    is_provisioned,
    is_reserved_for,
    phase_of,
    policy_of,
)
from curve_operator import names
from curve_operator.names import MIGRATION_DIVERGED_KEY, MIGRATION_KEY, MIGRATION_SOURCE_KEY, MIGRATION_TARGET_KEY
from curve_storage.errors import AlreadyExists, FailedPrecondition
from curve_storage.untrusted import shell_word

_POLICY = "persistentVolumeReclaimPolicy"


@dataclass(frozen=True)
class Step:
    """The next step of a PVC's migration, and the message that describes it to the user.

    Attributes:
        subject: The manifest to create, or the kind, name and version of the object to patch or delete.
        patch: A JSON merge patch.
        planned: The objects that later steps will create. The API server must accept them in a dry run first.
        warning: The reason for a wait. Unlike a new message, a new warning does not count as progress.
    """

    action: Literal["create", "patch", "delete", "wait", "done"]
    message: str
    subject: Manifest = field(default_factory=dict)
    patch: Manifest = field(default_factory=dict)
    planned: Sequence[Manifest] = ()
    warning: str = ""


def choose_step(request: Request, observed: Observed, *, is_new_command: bool) -> Step:
    """Return the next step in the migration of a PVC, given the current Kubernetes objects.

    Args:
        is_new_command: Whether this command has not seen the record of a migration yet. Only then does it start one or
            repeat a failed copy, so that it neither loops nor restarts what another command has cancelled.

    Raises:
        CurveError: The migration cannot begin, or cannot continue without the user.
    """
    found = find_migration(observed.labelled)
    if found is None:
        return _delete_leftover(observed, None) or _start(request, observed, is_new_command=is_new_command)
    source, migration = found
    if step := _delete_leftover(observed, migration, source.name):
        return step
    destination = observed.volumes.get(migration.destination)
    is_cancelled = migration.destination == source.name
    # `migration.destination` is the recorded name, which is empty until the copy stage ends. `destination` is that
    # volume, if it exists. `has_destination` also requires that the PVC can still get it.
    has_destination = destination is not None and (is_cancelled or _is_usable(request, migration, destination))
    # If the source is no longer held, someone has given it back to the PVC, and a pod may have written to it since the
    # copy. That is expected after a cancellation. Once the PVC names the destination it is too late to stop, and
    # `_finish` marks the source as diverged instead.
    has_switched = destination and observed.claim and observed.claim.spec.volume_name == migration.destination
    is_held = is_reserved_for(source, request.curve_namespace, migration.source_claim)
    is_stale = not is_held and not is_cancelled and not has_switched
    # Going back to the source cancels the migration, unless it has a sound destination. Such a migration must be
    # finished first, because the PVC may already use that volume.
    if request.back_to == source.name and (is_stale or not has_destination):
        return _cancel(request, observed, source, migration, destination if has_destination else None)
    # A destination was recorded, but has been lost since.
    if migration.destination and not has_destination:
        raise FailedPrecondition(
            f"cannot switch to pv/{migration.destination}, because it has been deleted or given to another PVC",
            todo=explain_cancelling(request, source),
        )
    if is_stale:
        raise FailedPrecondition(
            f"cannot trust the copy: something else has changed the claimRef of pv/{source.name}, so a pod may "
            "have written to it",
            todo=f"Suspend the tool that manages the PersistentVolume. {explain_cancelling(request, source)}",
        )
    _check_same_request(request, source, migration)
    if destination:
        return _switch(request, observed, source, migration, destination)
    return _copy(request, observed, source, migration, retry=is_new_command)


def _is_usable(request: Request, migration: Migration, destination: PersistentVolume) -> bool:
    """Return whether the destination keeps its data and is reserved for the PVC or for the copy's temporary PVC."""
    owners = ((request.namespace, request.name), (request.curve_namespace, migration.target_claim))
    return not is_being_reclaimed(destination) and any(is_reserved_for(destination, *each) for each in owners)


def _find_original(observed: Observed, migration: Migration) -> PersistentVolumeClaim | None:
    """Return the PVC with which the migration began, unless it has been deleted."""
    return observed.claim if observed.claim and observed.claim.uid == migration.claim["uid"] else None


def _cancel(
    request: Request,
    observed: Observed,
    source: PersistentVolume,
    migration: Migration,
    destination: PersistentVolume | None,
) -> Step:
    """Return the next step in cancelling a migration, which retains both volumes and gives the PVC its old one."""
    if policy_of(source) != "Retain":
        return _patch(source, f"retaining pv/{source.name}", persistentVolumeReclaimPolicy="Retain")
    # Withdraw the destination's reservation, or the PVC could bind to it. `_release` uses the volume's own UID.
    if destination and claim_ref_of(destination).uid != destination.uid:
        return _release(request, destination)
    # The source gets its former policy back only if the original PVC is intact. Whatever has deleted that PVC may
    # delete the new one too, and the policy Delete would then destroy the data.
    original = _find_original(observed, migration)
    policy = migration.source_policy if original and not original.is_deleting else "Retain"
    cancelled = replace(migration, destination=source.name, destination_policy=policy, size="")
    return _record(source, cancelled, "cancelling the migration")


def explain_cancelling(request: Request, source: PersistentVolume) -> str:
    return f"To cancel the migration, run: {request.format_command('--back-to', source.name)}"


def _check_same_request(request: Request, source: PersistentVolume, migration: Migration) -> None:
    """Refuse a command whose options differ from those of the unfinished migration."""
    back_to = source.name if migration.destination == source.name else migration.back_to
    option = "--back-to" if back_to else "--to-class"
    is_same = request.back_to == back_to if back_to else request.to_class == migration.to_class
    if not is_same or request.size not in ("", migration.size) or request.node not in ("", migration.node):
        cancelling = "" if migration.destination else f". {explain_cancelling(request, source)}"
        raise FailedPrecondition(
            "the PVC has an unfinished migration with other options",
            todo=f"To finish it, run: {request.format_command(option, back_to or migration.to_class)}{cancelling}",
        )


def _identify(item: KubeObject) -> Manifest:
    """Return the subject of a step that changes an existing object."""
    version = item.metadata.resource_version
    metadata = {"namespace": item.namespace, "name": item.name, "uid": item.uid, "resourceVersion": version}
    return {"kind": item.resource.kind, "metadata": metadata}


def _delete(item: KubeObject, message: str) -> Step:
    return Step("delete", message, _identify(item))


def _patch(volume: PersistentVolume, message: str, metadata: Manifest | None = None, **spec: Any) -> Step:
    version = {"resourceVersion": volume.metadata.resource_version}
    return Step("patch", message, _identify(volume), {"metadata": {**version, **(metadata or {})}, "spec": spec})


def _record(source: PersistentVolume, migration: Migration, message: str) -> Step:
    """Return the step that writes the record of the migration to the source."""
    return _patch(source, message, {"annotations": {MIGRATION_KEY: migration.encode()}})


def _reference(namespace: str, name: str, uid: str | None = None) -> dict[str, str | None]:
    """Return the patch of a `claimRef`. Without a UID, it reserves the volume for the next PVC of this name."""
    return {"namespace": namespace, "name": name, "uid": uid, "resourceVersion": None}


def _release(request: Request, volume: PersistentVolume) -> Step:
    """Return the step that retains a PersistentVolume and prevents any new PVC from binding to its stale data."""
    return _patch(
        volume,
        f"retaining pv/{volume.name}",
        {"labels": {MIGRATION_KEY: request.key}},
        # No PVC has the volume's UID.
        claimRef=_reference(request.namespace, request.name, volume.uid),
        persistentVolumeReclaimPolicy="Retain",
    )


def _delete_leftover(observed: Observed, migration: Migration | None, source_name: str = "") -> Step | None:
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
                return _patch(volume, f"{action} pv/{volume.name}", persistentVolumeReclaimPolicy=policy)
    remaining = [each for each in leftovers if not each.is_deleting]
    return _delete(remaining[0], "deleting the temporary pod and PVCs") if remaining else None


def _is_redundant_copy(observed: Observed, claim: PersistentVolumeClaim, volume: PersistentVolume) -> bool:
    """Return whether the volume of a temporary PVC was provisioned for a copy whose source still exists."""
    source = observed.volumes.get(claim.metadata.annotations.get(MIGRATION_SOURCE_KEY, ""))
    has_source = source is not None and not is_being_reclaimed(source)
    return has_source and is_provisioned(volume) and not has_existed_before_claim(volume)


def _start(request: Request, observed: Observed, *, is_new_command: bool) -> Step:
    """Return the step that records a new migration, or the result if the PVC already has the requested volume."""
    claim, source = checks.find_source(request, observed)
    # If a record was lost, its destination is still reserved, and a new PVC of this name would bind to that stale copy.
    for old in observed.labelled:
        if is_reserved_for(old, request.namespace, request.name) and not claim_ref_of(old).uid:
            return _release(request, old)
    # Going back to another volume is one of the remedies for a diverged volume, so that is not refused.
    if request.back_to in ("", source.name):
        _check_old_volumes(request, observed)
    # Nothing is left to do if the PVC has the requested volume, or a volume of the requested class. Every migration
    # ends here.
    #
    # The PVC itself can still name the old class, if a controller has created it again. The command that did the
    # migration ends anyway, and reports this. A new command migrates once more to correct it.
    if request.back_to == source.name or (
        request.to_class
        and request.to_class == class_of(source)
        and (request.to_class == class_of(claim) or not is_new_command)
    ):
        return Step("done", _summarize(request, observed, claim, source))
    if not is_new_command:
        raise FailedPrecondition("another command has cancelled the migration", todo="Repeat it if it is still wanted")
    checks.check_start(request, observed, claim, source)
    attempt = f"{source.uid}/{source.metadata.resource_version}"
    provisioner = observed.classes[request.to_class].provisioner if request.to_class else ""
    is_same_driver = bool(provisioner) and source.driver == provisioner
    migration = Migration(
        prefix=f"migrate-{hashlib.sha256(attempt.encode()).hexdigest()[:12]}",
        claim=_summarize_claim(observed),
        source_policy=policy_of(source),
        to_class=request.to_class,
        back_to=request.back_to,
        size=request.size,
        node=request.node,
        attributes_class=claim.spec.volume_attributes_class_name if is_same_driver else "",
    )
    # These objects are only created in a dry run, so that a refusal comes before the PVC has lost its volume. A
    # placeholder stands for the new volume.
    if request.back_to:
        planned = [manifests.build_final_claim(migration, observed.volumes[request.back_to])]
    else:
        capacity = StorageAmount(request.size or manifests.capacity_of(source))
        spec = VolumeSpec(storage_class_name=request.to_class, capacity=capacity)
        planned = [manifests.build_final_claim(migration, PersistentVolume(ObjectMeta(migration.prefix), spec=spec))]
        planned += _build_claims(request, source, migration)
        planned.append(manifests.build_copy_pod(request, migration, source, migration.prefix))
    step = _patch(
        source,
        f"retaining pv/{source.name}. From now on, no pod can start with the PVC until the migration has ended",
        {"labels": {MIGRATION_KEY: request.key}, "annotations": {MIGRATION_KEY: migration.encode()}},
        claimRef=_reference(request.curve_namespace, migration.source_claim),
        persistentVolumeReclaimPolicy="Retain",
    )
    return Step(step.action, step.message, step.subject, step.patch, planned)


def _summarize_claim(observed: Observed) -> Manifest:
    assert observed.claim_manifest is not None
    return manifests.summarize_claim(observed.claim_manifest)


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


def _build_claims(request: Request, source: PersistentVolume, migration: Migration) -> list[dict[str, Any]]:
    return [
        manifests.build_source_claim(request, migration, source),
        manifests.build_target_claim(request, migration, source),
    ]


def _copy(request: Request, observed: Observed, source: PersistentVolume, migration: Migration, *, retry: bool) -> Step:
    """Return the next step towards a verified copy, and finally the one that makes the copy the destination."""
    # A pod may have started between the checks and the first update of the source.
    if users := checks.find_users(request, observed):
        return _wait_for_deletion(users)
    # An old volume needs no copy, and becomes the destination at once.
    if migration.back_to:
        return _decide(observed, source, migration, migration.back_to, "Retain", "no pod uses the PVC")
    source_claim = observed.temporary_claims.get(migration.source_claim)
    if step := _reserve(request, source, request.curve_namespace, migration.source_claim, source_claim):
        return step
    pod = observed.temporary_pods.get(migration.pod)
    for item in _build_claims(request, source, migration):
        if item["metadata"]["name"] not in observed.temporary_claims:
            # The result of a pod says nothing about a volume that is created after it.
            if pod:
                return _delete(pod, "repeating the copy, because a temporary PVC has been deleted")
            return Step("create", f"creating the temporary PVCs in {request.curve_namespace}", item)
    # The copy erases what its target holds, so its pod is created only when that is known to be a new volume.
    target = observed.volume_of(observed.temporary_claims[migration.target_claim])
    binding_pod = observed.temporary_pods.get(migration.binding_pod)
    if target is None:
        # A class with WaitForFirstConsumer provisions only for a pod, so a pod that does nothing stands in.
        if binding_pod is None:
            return Step("create", "waiting for the new volume.", manifests.build_binding_pod(request, migration))
        return Step("wait", "waiting for the new volume.", warning=observed.pod_warning)
    if has_existed_before_claim(target):
        raise FailedPrecondition(
            f"cannot copy to pv/{target.name}: Kubernetes has chosen this existing volume instead of a new one",
            todo="Cancel the migration, which retains that volume with its data, and start it again. "
            f"{explain_cancelling(request, source)}",
        )
    if ending := [f"{request.curve_namespace}/{each.name}" for each in (binding_pod, pod) if each and each.is_deleting]:
        return _wait_for_deletion(ending)
    if binding_pod:
        return _delete(binding_pod, f"the new volume is pv/{target.name}")
    if pod is None:
        manifest = manifests.build_copy_pod(request, migration, source, target.name)
        return Step("create", "creating the pod that copies", manifest)
    if pod.metadata.annotations.get(MIGRATION_TARGET_KEY) != target.name:
        return _delete(pod, "repeating the copy, because the new volume has been replaced")
    if phase_of(pod) == "Failed":
        if retry:
            return _delete(pod, "repeating the copy, which has failed")
        raise FailedPrecondition(
            f"the copy has failed: {pod.status.message or observed.pod_report or observed.pod_warning}",
            todo=f"The old volume is unchanged. Repeat the command to try again. {explain_cancelling(request, source)}",
        )
    if phase_of(pod) == "Succeeded":
        # Data that was retained stays so. Otherwise the new volume keeps the policy of its class.
        policy = "Retain" if migration.source_policy == "Retain" else policy_of(target)
        return _decide(observed, source, migration, target.name, policy, observed.pod_report or "copied")
    if phase_of(pod) == "Pending":
        return Step("wait", f"waiting for the pod {migration.pod} to start.", warning=observed.pod_warning)
    return Step("wait", observed.pod_report or "copying", warning=observed.pod_warning)


def _wait_for_deletion(pods: Sequence[str]) -> Step:
    return Step("wait", f"waiting until these pods have been deleted: {names.abbreviate(pods)}")


def _decide(
    observed: Observed, source: PersistentVolume, migration: Migration, destination: str, policy: str, message: str
) -> Step:
    """Return the step that records the destination and its reclaim policy, which ends the copy stage."""
    # The labels and owners of the PVC may have changed during a long copy.
    if _find_original(observed, migration):
        migration = replace(migration, claim=_summarize_claim(observed))
    return _record(source, replace(migration, destination=destination, destination_policy=policy), message)


def _reserve(
    request: Request,
    volume: PersistentVolume,
    namespace: str,
    name: str,
    claim: PersistentVolumeClaim | None,
    **spec: Any,
) -> Step | None:
    """Return the step that lets the PVC `name` bind to a volume, or None if it can. The PVC need not exist."""
    # `needed` is the UID to write into the `claimRef`. One that has `uid` already is correct too.
    #     The PVC                           uid      needed
    #     is missing                        None     None     The reservation is for the next PVC of this name.
    #     names another volume              None     None     Likewise.
    #     is Pending                        its UID  None     Kubernetes fills in the UID when it binds the PVC.
    #     is bound, or has lost the volume  its UID  its UID  Kubernetes would not fill it in.
    is_candidate = claim is not None and claim.spec.volume_name in ("", volume.name)
    uid = claim.uid if claim and is_candidate else None
    needed = uid if claim and phase_of(claim) != "Pending" else None
    if is_reserved_for(volume, namespace, name) and (claim_ref_of(volume).uid or None) in (uid, needed):
        return None
    return _patch(
        volume,
        f"reserving pv/{volume.name} for the PVC",
        # The label lets a later command find the reservation even if the record has been lost.
        {"labels": {MIGRATION_KEY: request.key}},
        claimRef=_reference(namespace, name, needed),
        persistentVolumeReclaimPolicy="Retain",
        **spec,
    )


def _switch(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration, destination: PersistentVolume
) -> Step:
    """Return the next step towards a PVC that is bound to the destination, and finally the one that ends the record."""
    claim = observed.claim
    is_cancelled = destination.name == source.name
    # A concurrent command may have started the copy again, which would undo the application's writes. Kubernetes keeps
    # the temporary PVC of the copy until no pod uses it, and no pod can start without that PVC.
    if not is_cancelled and migration.target_claim in observed.temporary:
        name = f"{request.curve_namespace}/{migration.target_claim}"
        return Step("wait", f"waiting until no pod or finalizer holds the temporary PVC {name}")
    # The volume for a read-only PVC was provisioned as a writable one.
    modes = {} if is_cancelled else {"accessModes": migration.claim["spec"]["accessModes"]}
    if step := _reserve(request, destination, request.namespace, request.name, claim, **modes):
        return step
    if claim is None:
        final = manifests.build_final_claim(migration, destination, observed.deleted_owners)
        return Step("create", "creating the PVC again", final)
    if claim.is_deleting:
        if users := checks.find_users(request, observed):
            return _wait_for_deletion(users)
        finalizers = ", ".join(claim.metadata.finalizers)
        return Step("wait", f"waiting for the finalizers of the PVC: {finalizers}")
    # The PVC names another volume. It must be deleted, which is done only if it is the original one.
    if (bound := claim.spec.volume_name or destination.name) != destination.name:
        if claim.uid != migration.claim["uid"]:
            raise AlreadyExists(
                f"cannot give the PVC its data: it was created again by someone else, for pv/{bound}",
                todo="Suspend the tool that has created it, save anything that was written to it, delete it, and "
                f"repeat the command. The data is retained in pv/{destination.name}",
            )
        # The phase shows that Kubernetes knows of the reservation, and would not provision an empty volume instead.
        if phase_of(destination) != "Available":
            return Step("wait", f"waiting for pv/{destination.name} to become available")
        # The deletion below applies only to the observed version of the PVC. A PVC that is still Bound would keep its
        # version through a concurrent cancellation, and a late deletion would then succeed. An unbound one gets a new
        # version when it is bound again.
        if phase_of(claim) == "Bound":
            return Step("wait", f"waiting for Kubernetes to unbind the PVC from pv/{source.name}")
        return _delete(claim, "deleting the PVC, whose volume is retained")
    if observed.volume_of(claim) is None:
        return Step("wait", "waiting for Kubernetes to bind the PVC")
    return _finish(request, source, migration, destination)


def _finish(request: Request, source: PersistentVolume, migration: Migration, destination: PersistentVolume) -> Step:
    """Return the next step after the PVC is bound: unmark the destination first, then remove the record."""
    unmarked = {"labels": {MIGRATION_KEY: None}, "annotations": {MIGRATION_KEY: None, MIGRATION_DIVERGED_KEY: None}}
    policy = {_POLICY: migration.destination_policy}
    message = f"the PVC is bound to pv/{destination.name}"
    if destination.name == source.name:
        return _patch(source, message, unmarked, **policy)
    is_labelled = MIGRATION_KEY in destination.metadata.labels
    if is_labelled or policy_of(destination) != migration.destination_policy:
        return _patch(destination, message, unmarked, **policy)
    # With the UID of the deleted PVC, the source is Released. Nothing can bind to it, and it shows whose it was.
    reference = _reference(request.namespace, request.name, migration.claim["uid"])
    # It is too late to cancel if a controller has bound a new PVC to the copy after the source was given back.
    is_held = is_reserved_for(source, request.curve_namespace, migration.source_claim)
    metadata = {"annotations": {MIGRATION_KEY: None, MIGRATION_DIVERGED_KEY: None if is_held else "true"}}
    return _patch(source, message, metadata, claimRef=reference, persistentVolumeReclaimPolicy="Retain")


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
            f"""kubectl patch pv {shell_word(old.name)} --patch '{{"spec":{{"{_POLICY}":"Delete"}}}}'"""
            if is_provisioned(old)
            else f"kubectl delete pv {shell_word(old.name)}, and then erase its data on the storage system"
        )
        lines += [
            f"Its old volume pv/{old.name} is retained.",
            f"  To go back to it, without the later writes: {request.format_command('--back-to', old.name)}",
            f"  To delete it: {deletion}",
        ]
    return "\n".join(lines)
