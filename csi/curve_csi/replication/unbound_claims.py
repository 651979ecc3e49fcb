"""Assess a PVC of a replication that is not bound, or does not exist. This performs no I/O.

The aim is that it does not silently get an empty volume in place of its replicated data, unless a user has *exempted*
it with an annotation. `case.entry` is its status in the making, and `case.last` its status in the previous round. The
data is this site's *copy* of a block volume or, if `entry.shared` is set, a backup. The PVC gets one of these states:

    Reserved     The data waits for it. This is the state with which `case.entry` starts.
    Releasing    It was deleted, but its PersistentVolume still exists.
    Missing      It waits, but there is no data.
    Conflict     It cannot use the data.

`case.standing` is this site's role: STANDBY, JUST_PROMOTED (its first round as the primary), SERVING (an established
primary), NEW_PRIMARY (a primary whose resource is new, so earlier rounds are unknown) or STEPPING_DOWN (still the
primary, but it is being demoted, or the other site has been promoted since).
"""

from curve_csi.replication.claim_case import ClaimCase, Standing
from curve_csi.replication.claims import (
    OPT_OUT,
    VolumeCopy,
    check_pending,
    has_waited,
    is_exempt,
)
from curve_csi.replication.description import is_served_here
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.replication import AWAITS_DATA, ClaimStatus


def assess_unbound(case: ClaimCase) -> ClaimStatus | None:
    """Return the PVC's status, or None if it is no part of the replication."""
    claim = case.observed.claims.get(case.entry.name)
    copy = case.observed.copies.get(case.entry.name)
    if copy is None and case.entry.shared is None:
        return _assess_without_data(case, claim)
    # Only a PVC that is deleted while this site serves it takes its data out of the replication. A new PVC of that name
    # must not get the old data. This first test for a deletion needs no PersistentVolume, which may be gone already.
    if _was_deleted_while_served(case, copy):
        return None
    may_be_serving = case.standing in (Standing.SERVING, Standing.NEW_PRIMARY)
    if copy and (volume := copy.persistent_volume):
        if not may_be_serving:
            # The PersistentVolume of the deleted PVC must go too before another PVC can get the copy.
            return case.with_state("Releasing", f"its PersistentVolume {volume.name} still exists")
        # This second test covers what the first cannot tell: a NEW_PRIMARY, or a PVC that was not Bound in the last
        # round. Either the PVC has been deleted, or the provisioner has just created the PersistentVolume for it.
        is_deleted = volume.status.phase in ("Released", "Failed") or (case.last and case.last.state == "Bound")
        if is_deleted:
            return None
    # The annotation may have been copied from the primary, so it must not discard the data.
    if claim and is_exempt(claim) and not may_be_serving:
        return case.with_state("Conflict", f"it would get an empty volume. Remove its annotation {AWAITS_DATA}")
    if claim and (problem := check_pending(claim, case.entry, copy, case.observed)):
        return case.with_state("Conflict", f"{problem}. Correct that, and create the PVC again")
    return case.entry


def _was_deleted_while_served(case: ClaimCase, copy: VolumeCopy | None) -> bool:
    """Return whether a user has deleted the PVC at the serving primary, although its data is still listed."""
    if case.standing is not Standing.SERVING:
        return False
    # A PVC that was Bound has just been deleted. One without an entry was deleted earlier. Any other is still waiting.
    if case.last is not None and case.last.state != "Bound":
        return False
    # Data that this site has never served cannot have lost a PVC here, so it still waits for its first one.
    return copy.had_claim if copy else is_served_here(case.entry, case.observed.cluster)


def _assess_without_data(case: ClaimCase, claim: PersistentVolumeClaim | None) -> ClaimStatus | None:
    if claim and is_exempt(claim):
        return None
    # This site has kept (`retained`) the copy of a volume that left the replication, so the name stays listed. That is
    # a problem only once a PVC asks for it.
    if path := case.observed.retained.get(case.entry.name):
        note = f"it has left the replication, and {path} is its last copy. For an empty volume, {OPT_OUT}"
        return case.with_state("Missing", note if claim else "")
    if claim is None:
        return None
    # A new PVC at an established primary gets an ordinary volume.
    # The exception is one that the driver has already marked as waiting for replicated data (`has_waited`).
    expects_data = case.standing in (Standing.STANDBY, Standing.JUST_PROMOTED) or has_waited(claim)
    if not expects_data:
        return None
    return case.with_state("Missing", f"no data has arrived for it. For an empty volume, {OPT_OUT}")
