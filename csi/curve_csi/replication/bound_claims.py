"""Assess a PVC of a replication that is bound to a PersistentVolume. This performs no I/O.

The *source* of a PVC is the block volume (`entry.volume`) or directory (`entry.shared`) that is replicated under its
name. At the primary, a bound PVC's volume normally becomes the source. At a standby, it is only compared with it.

`case.entry` is the PVC's status in the making, and `case.last` its status in the previous round. A user can *exempt* a
PVC from the replication with an annotation. The states are:

    Bound        It has the replicated data.
    Reserved     The data waits for it.
    Releasing    It was deleted, but it or its PersistentVolume still exists.
    Missing      It waits, but there is no data.
    Conflict     It has other data, or cannot use the replicated data.
    Unsupported  It cannot be replicated.
"""

from __future__ import annotations

import json

from curve_csi.replication.claim_case import ClaimCase, Standing
from curve_csi.replication.claims import (
    OPT_OUT,
    is_exempt,
)
from curve_csi.snapshots.claims import labels_of
from curve_kube.replication import ClaimStatus, SharedSource
from curve_storage.telemetry.claims import MANIFEST_LABEL


def assess_bound(case: ClaimCase, *, is_selected: bool) -> ClaimStatus | None:
    """Return the PVC's status, or None to leave it out. `is_selected` means that the spec's selector matches it."""
    if case.standing is Standing.STANDBY or _has_missed_its_data(case):
        return _compare_with_source(case)
    if is_selected:
        return _make_source(case)
    if is_exempt(case.observed.claims[case.entry.name]) or (entry := _make_source(case)) is None:
        return None
    # The PVC stays in the replication although the selector does not match it, because labels that were added by hand
    # are missing after a failover, or after Git has been applied again.
    note = f"it is replicated, but does not match the selector. Label it or, to leave it out, {OPT_OUT}"
    return entry.model_copy(update={"message": entry.message or note})


def _has_missed_its_data(case: ClaimCase) -> bool:
    """Return whether a PVC at the primary should have received the replicated data, but is bound to another volume.

    Making that volume the source would lose the data.
    """
    entry = case.entry
    last = case.last
    claim = case.observed.claims[entry.name]
    if is_exempt(claim):
        return False
    differs_from_source = case.has_source and not case.is_bound_to_source
    if last is None:
        # Normally the PVC is new, and is accepted. But if the resource is new, nobody has given up the source.
        return case.standing is Standing.NEW_PRIMARY and differs_from_source
    if last.state == "Conflict" and last.bound_to == entry.bound_to:
        # A conflict lasts for as long as the PVC keeps that volume, even after a promotion.
        return True
    was_accepted = bool(last.bound_to) and last.state != "Conflict"
    if was_accepted:
        # The last data that arrives before a promotion may bring another source.
        return case.standing is Standing.JUST_PROMOTED and differs_from_source
    # The PVC has just been bound, and Kubernetes may have chosen any available PersistentVolume of its class. Unless a
    # block volume was waiting for it, one that was provisioned for this very PVC is right too, as after the restore of
    # a backup. The provisioner names that after the PVC's UID.
    is_provisioned_for_it = not entry.volume and entry.bound_to.endswith(claim.uid)
    return not is_provisioned_for_it and not case.is_bound_to_source


def _compare_with_source(case: ClaimCase) -> ClaimStatus | None:
    """Return the state of a bound PVC, which depends on whether it has the replicated data, or None to ignore it."""
    entry = case.entry
    claim = case.observed.claims[entry.name]
    if case.is_bound_to_source:
        if claim.is_deleting:
            return case.with_state("Releasing", "it is being deleted. Delete the pods that use it")
        # A standby's block volume cannot be attached, but nothing keeps a pod from writing to a shared directory.
        note = "" if entry.volume else "what is written to it is not replicated. Repeat the demotion to delete it"
        return case.with_state("Bound", note)
    if case.has_source:
        problem = f"it is bound to {entry.bound_to}, which does not have the primary's data"
        return case.with_state("Conflict", f"{problem}. Save what you need from it, and delete the PVC and its pods")
    if is_exempt(claim):
        return None
    problem = f"it is bound to {entry.bound_to}, but the primary has sent no such PVC"
    return case.with_state("Conflict", f"{problem}. Delete it or, to keep it, {OPT_OUT}")


def _make_source(case: ClaimCase) -> ClaimStatus | None:
    """Return the entry that makes a bound PVC's volume the source of its data, or None to leave the PVC out."""
    entry = case.entry
    last = case.last
    observed = case.observed
    claim = observed.claims[entry.name]
    # The standby creates its PVC from these fields.
    portable = json.loads(labels_of(claim)[MANIFEST_LABEL])
    portable["size"] = claim.spec.resources.requests.storage
    manifest = json.dumps(portable, separators=(",", ":"))
    bound = ClaimStatus(name=entry.name, state="Bound", bound_to=entry.bound_to, manifest=manifest)
    if volume := observed.find_block_volume(entry.name):
        return bound.model_copy(update={"volume": volume})
    if path := observed.find_directory(entry.name):
        # `origin`, the backup from which the volume was restored, stands in for it until it has a backup of its own.
        origin = last.backup if last and last.state == "Reserved" and not is_exempt(claim) else ""
        # In later rounds the PVC is no longer Reserved, and the origin is carried over from the description.
        if entry.shared and case.is_bound_to_source:
            origin = entry.shared.origin
        return bound.model_copy(update={"shared": SharedSource(cluster=observed.cluster, path=path, origin=origin)})
    if is_exempt(claim):
        return None
    # The PVC's volume cannot be replicated. That is a conflict if other data is waiting for this name.
    if case.has_source:
        return _compare_with_source(case)
    note = f"this cluster cannot replicate its volume. To leave it out, {OPT_OUT}"
    return bound.model_copy(update={"state": "Unsupported", "message": note})
