"""Choose the next step of a migration from the observed objects. This performs no I/O.

The *source* is the PersistentVolume that the PVC has at the start. An annotation on it holds the *record* of the
migration. The *destination* is the volume that the PVC ends up with: a verified copy of the source, an old volume for
`--back-to`, or the source itself after a cancellation. There are three stages:

1. `plan_start` writes the record, and *reserves* the source for a temporary PVC by changing its `claimRef`. The user's
   PVC thereby loses its volume, so no pod can write to the source. While pods use the PVC, it only writes the record.
2. `plan_copy` copies the data, reserves the source before the last pass if need be, and records the destination.
3. `plan_switch` creates the PVC again, bound to the destination, and removes the record.

This module finds the stage, and handles cancellations and interference by others.

`request` has the options of the present command, and `migration` is the record. In the record, `source_claim` and
`target_claim` name the temporary PVCs for the source and for the copy, which are in Curve's namespace. `is_in_service`
means that the user's PVC still has the source, so that its pods can run. `observed.labelled` lists the
PersistentVolumes among which the source with the record is found.
"""

import dataclasses
from enum import Enum, auto

from msgspec.structs import replace

from curve_kube.objects.storage import PersistentVolume
from curve_kubectl.migrate import checks
from curve_kubectl.migrate.clean_up import plan_clean_up
from curve_kubectl.migrate.stage_copy import plan_copy
from curve_kubectl.migrate.stage_start import plan_start
from curve_kubectl.migrate.stage_switch import plan_switch
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    RecordedMigration,
    Request,
    claim_ref_of,
    find_migration,
    is_being_reclaimed,
    is_reserved_for,
    phase_of,
    policy_of,
)
from curve_kubectl.migrate.steps import (
    Step,
    explain_cancelling,
    find_original,
    patch_volume,
    refuse_replacement,
    release_volume,
    write_record,
)
from curve_operator.names import MIGRATION_KEY
from curve_storage.errors import FailedPrecondition
from curve_storage.untrusted import shell_word


class _Destination(Enum):
    """The state of a migration's destination."""

    UNDECIDED = auto()
    """The copy stage has not ended."""
    USABLE = auto()
    LOST = auto()
    """The recorded volume has been deleted or given to another PVC."""


def choose_step(request: Request, observed: Observed, *, is_new_command: bool, until_ready: bool = False) -> Step:
    """Return the next step in the migration of a PVC, given the current Kubernetes objects.

    Args:
        is_new_command: Whether this command has not seen the record of a migration yet. Only then does it start one or
            repeat a failed copy, so that it neither loops nor restarts what another command has cancelled.
        until_ready: Whether to go only as far as is possible while the application runs.

    Raises:
        CurveError: The migration cannot begin, or cannot continue without the user.
    """
    found = find_migration(observed.labelled)
    if step := plan_clean_up(observed, found):
        return step
    if request.cancel:
        request = _resolve_cancellation(request, observed, found)
    if found is None:
        return plan_start(request, observed, is_new_command=is_new_command)
    source, migration = found
    _check_no_other_claim(request, source, migration)
    if step := _plan_for_replacement(request, observed, source, migration):
        return step
    state = _assess_destination(request, observed, source, migration)
    destination = observed.volumes[migration.destination] if state is _Destination.USABLE else None
    is_copy_stale = _may_source_have_changed(request, observed, source, migration)
    # Going back to the source cancels the migration, unless it has a sound destination. Such a migration must be
    # finished first, because the PVC may already use that volume.
    if request.back_to == source.name and (is_copy_stale or destination is None):
        return _cancel(request, observed, source, migration, destination)
    if state is _Destination.LOST:
        raise FailedPrecondition(
            f"cannot switch to pv/{migration.destination}, because it has been deleted or given to another PVC",
            todo=explain_cancelling(request, source),
        )
    if is_copy_stale:
        raise FailedPrecondition(
            f"cannot trust the copy: something else has changed the claimRef of pv/{source.name}, so a pod may "
            "have written to it",
            todo=f"Suspend the tool that manages the PersistentVolume. {explain_cancelling(request, source)}",
        )
    _check_same_request(request, source, migration)
    if destination:
        # A StatefulSet creates a missing PVC for a pod that waits, with the old class. It should be stopped first.
        is_wanted = any(request.name in pod.claim_names for pod in observed.pods)
        if until_ready and is_wanted and destination.name != source.name:
            return Step("ready", "the copy is complete")
        return plan_switch(request, observed, source, migration, destination)
    return plan_copy(request, observed, source, migration, retry=is_new_command, until_ready=until_ready)


def _resolve_cancellation(request: Request, observed: Observed, found: RecordedMigration | None) -> Request:
    """Return the request that ends a migration soonest without losing a write.

    `--cancel` becomes a request to go back to the source. If it is too late for that, because a usable destination has
    been recorded, it becomes the original request, which finishes the migration.
    """
    if found is None:
        return dataclasses.replace(request, back_to=checks.find_source(request, observed)[1].name)
    source, migration = found
    is_usable = _assess_destination(request, observed, source, migration) is _Destination.USABLE
    is_decided = is_usable and not _may_source_have_changed(request, observed, source, migration)
    # The PVC may already use the destination.
    if is_decided and migration.destination != source.name:
        return dataclasses.replace(request, to_class=migration.to_class, back_to=migration.back_to)
    return dataclasses.replace(request, back_to=source.name)


def _check_no_other_claim(request: Request, source: PersistentVolume, migration: Migration) -> None:
    """Raise FailedPrecondition while another PVC is bound to the source. Every end of a migration would unbind it."""
    holder = claim_ref_of(source)
    own = ((request.namespace, request.name), (request.curve_namespace, migration.source_claim))
    if holder.name and (holder.namespace, holder.name) not in own and phase_of(source) == "Bound":
        raise FailedPrecondition(
            f"cannot continue or cancel the migration, because the PVC {holder.namespace}/{holder.name} has been "
            f"bound to pv/{source.name}",
            todo="Make sure that the volume's reclaim policy is Retain, delete that PVC, and repeat the command. To "
            "leave the volume with that PVC instead, cancel the migration after you have run: "
            f"kubectl annotate pv {shell_word(source.name)} {MIGRATION_KEY}-",
        )


def _plan_for_replacement(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration
) -> Step | None:
    """Return the step that ends the migration if the PVC was created again on another volume, and is to keep that.

    The application may have been installed again on purpose, or a tool may have replaced the PVC with an empty one.
    Only the user knows which, so not even a cancellation chooses. Raises AlreadyExists.
    """
    claim, present = observed.claim, observed.volume_of(observed.claim)
    if claim is None or claim.is_deleting or present is None or present.name in (source.name, migration.destination):
        return None
    if request.back_to == present.name:
        return release_volume(request, source, annotations={MIGRATION_KEY: None})
    # The application must not be stopped for a switch that would be refused. If it has been stopped, the switch first
    # reserves the destination, so that a controller cannot replace the PVC with an empty one again.
    if migration.is_in_service:
        raise refuse_replacement(request, claim, source)
    return None


def _assess_destination(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration
) -> _Destination:
    if not migration.destination:
        return _Destination.UNDECIDED
    if (volume := observed.volumes.get(migration.destination)) is None:
        return _Destination.LOST
    if volume.name == source.name:
        return _Destination.USABLE
    is_for_claim = is_reserved_for(volume, request.namespace, request.name)
    is_for_copy = is_reserved_for(volume, request.curve_namespace, migration.target_claim)
    return (
        _Destination.USABLE if (is_for_claim or is_for_copy) and not is_being_reclaimed(volume) else _Destination.LOST
    )


def _may_source_have_changed(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration
) -> bool:
    """Return whether someone has given the source back to the PVC, so that the migration must stop."""
    if is_reserved_for(source, request.curve_namespace, migration.source_claim):
        return False
    # The last pass has yet to begin.
    if migration.is_in_service and is_reserved_for(source, request.namespace, request.name):
        return False
    # A cancellation gives it back on purpose.
    if migration.destination == source.name:
        return False
    # Once the PVC names the destination, it is too late to stop. The last stage then warns the user instead.
    claim = observed.claim
    names_destination = claim is not None and claim.spec.volume_name == migration.destination
    return not (names_destination and migration.destination in observed.volumes)


def _cancel(
    request: Request,
    observed: Observed,
    source: PersistentVolume,
    migration: Migration,
    destination: PersistentVolume | None,
) -> Step:
    """Return the next step in cancelling a migration, which retains both volumes and gives the PVC its old one."""
    if policy_of(source) != "Retain":
        return patch_volume(source, f"retaining pv/{source.name}", persistentVolumeReclaimPolicy="Retain")
    # Withdraw the destination's reservation, or the PVC could bind to it. `release_volume` does that by putting the
    # volume's own UID, which no PVC has, into its `claimRef`. That UID thus shows that this step is done.
    if destination and claim_ref_of(destination).uid != destination.uid:
        return release_volume(request, destination)
    # The source gets its former policy back only if the original PVC is intact. Whatever has deleted that PVC may
    # delete the new one too, and the policy Delete would then destroy the data.
    original = find_original(observed, migration)
    policy = migration.source_policy if original and not (original.is_deleting or source.is_deleting) else "Retain"
    cancelled = replace(migration, destination=source.name, destination_policy=policy, size="")
    return write_record(source, cancelled, "cancelling the migration")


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
