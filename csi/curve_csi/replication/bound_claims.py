"""Assess a PVC of a replication that is bound to a PersistentVolume. This performs no I/O.

A replication's status has an *entry* for each PVC, and is rebuilt in every *round*. `case.entry` is the entry in the
making, and `case.last` that of the previous round. An entry names two things, which are normally the same:

- The *source*: the block volume (`volume`) or directory (`shared`) that is replicated under the PVC's name, if any.
- `bound_to`: the PersistentVolume that the PVC has.

If they differ, one must give way. At the primary, the PVC's volume normally becomes the new source, because a user has
created the PVC again. But suppose that after a failover, Kubernetes binds the PVC to an empty volume instead of the
replicated one. Adopting that would lose the data, so the PVC has the state Conflict. A standby never adopts a volume.

A user can *exempt* a PVC from the replication with an annotation. `case.standing` is this site's role: NEW_PRIMARY is
the first round of a new resource, as in a rebuilt Kubernetes cluster, and JUST_PROMOTED the first after a promotion.
"""

from curve_csi.replication.claim_case import ClaimCase, Standing
from curve_csi.replication.claims import (
    OPT_OUT,
    is_exempt,
)
from curve_kube import claim_record
from curve_kube.replication import ClaimStatus, SharedSource


def assess_bound(case: ClaimCase, *, is_selected: bool) -> ClaimStatus | None:
    """Return the PVC's status, or None to leave it out. `is_selected` means that the spec's selector matches it."""
    if case.standing is Standing.STANDBY or _has_missed_its_data(case):
        return _compare_with_source(case)
    if is_selected:
        return _adopt_as_source(case)
    if _is_exempt(case):
        return None
    if (entry := _adopt_as_source(case)) is None:
        return None
    # The PVC stays in the replication although the selector does not match it, because labels that were added by hand
    # are missing after a failover, or after Git has been applied again.
    note = f"it is replicated, but does not match the selector. Label it or, to leave it out, {OPT_OUT}"
    return entry.model_copy(update={"message": entry.message or note})


def _is_exempt(case: ClaimCase) -> bool:
    return is_exempt(case.observed.claims[case.entry.name])


def _has_missed_its_data(case: ClaimCase) -> bool:
    """Return whether a PVC at the primary should have received the replicated data, but is bound to another volume."""
    if _is_exempt(case):
        return False
    last = case.last
    differs_from_source = case.has_source and not case.is_bound_to_source
    # The PVC had no entry, so it is new and is adopted. But if the resource itself is new, no PVC had an entry, and
    # nothing shows that a user has given up the source.
    if last is None:
        return case.standing is Standing.NEW_PRIMARY and differs_from_source
    # A conflict lasts for as long as the PVC keeps that volume, even after a promotion.
    if last.state == "Conflict" and last.bound_to == case.entry.bound_to:
        return True
    # The PVC was bound without a conflict. Only the last data that arrives before a promotion can bring another source.
    if last.state != "Conflict" and last.bound_to:
        return case.standing is Standing.JUST_PROMOTED and differs_from_source
    # The PVC has got this volume since the last round. Before, it was waiting for the data: either unbound, or in a
    # conflict over another volume, after which the user has created it again.
    return not _has_got_the_awaited_volume(case)


def _has_got_the_awaited_volume(case: ClaimCase) -> bool:
    """Return False if Kubernetes has bound a waiting PVC to some other available PersistentVolume of its class."""
    if case.is_bound_to_source:
        return True
    # A replicated block volume was waiting, and no other will do.
    if case.entry.volume:
        return False
    # A directory is restored from a backup into a volume that is provisioned for this PVC, and named after its UID.
    return case.entry.bound_to.endswith(case.observed.claims[case.entry.name].uid)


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
    if _is_exempt(case):
        return None
    problem = f"it is bound to {entry.bound_to}, but the primary has sent no such PVC"
    return case.with_state("Conflict", f"{problem}. Delete it or, to keep it, {OPT_OUT}")


def _adopt_as_source(case: ClaimCase) -> ClaimStatus | None:
    """Return the entry that makes a bound PVC's volume the source of its data, or None to leave the PVC out."""
    name = case.entry.name
    observed = case.observed
    record = claim_record.encode(observed.claims[name])
    bound = ClaimStatus(name=name, state="Bound", bound_to=case.entry.bound_to, manifest=record)
    if volume := observed.find_block_volume(name):
        return bound.model_copy(update={"volume": volume})
    if path := observed.find_directory(name):
        shared = SharedSource(cluster=observed.cluster, path=path, origin=_find_origin(case))
        return bound.model_copy(update={"shared": shared})
    # The volume is not one that this cluster can replicate.
    if _is_exempt(case):
        return None
    # Replicated data is waiting for this name, which makes it a conflict.
    if case.has_source:
        return _compare_with_source(case)
    note = f"this cluster cannot replicate its volume. To leave it out, {OPT_OUT}"
    return bound.model_copy(update={"state": "Unsupported", "message": note})


def _find_origin(case: ClaimCase) -> str:
    """Return the backup from which a PVC's directory was restored, or "".

    Directories reach the standby as backups. The origin stands in until the directory has a backup of its own.
    """
    # The directory is already the source, so it keeps the origin that an earlier round has recorded.
    if case.entry.shared and case.is_bound_to_source:
        return case.entry.shared.origin
    # In the last round, a backup was *reserved* for the PVC. It was restored unless the PVC is exempt.
    if case.last and case.last.state == "Reserved" and not _is_exempt(case):
        return case.last.backup
    return ""
