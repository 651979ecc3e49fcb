"""Decide from the status of the CurveReplications what the driver may do with a PVC or volume. This performs no I/O.

A replication copies PVCs from a primary site to a standby. A site is *serving* while it is the primary and is not being
demoted. No PVC may silently get an empty or outdated volume in place of its replicated data, unless a user has
*exempted* it with an annotation. A *drill* tests a failover on clones, in another namespace.

The status has an *entry* for each PVC. Its data is the block volume `entry.volume` or, if `entry.shared` is set, the
backup `entry.backup`. The PVC is in one of these states:

    Bound        It has the replicated data.
    Reserved     The data waits for it.
    Releasing    It was deleted, but it or its PersistentVolume still exists.
    Missing      It waits, but there is no data.
    Conflict     It has other data, or cannot use the replicated data.
    Unsupported  It cannot be replicated.
"""

from collections.abc import Iterable, Sequence

from curve_csi.block import volume_id
from curve_csi.replication.claims import (
    OPT_OUT,
    Observed,
    bound_volume,
    has_waited,
    is_exempt,
    is_selected,
    status_of,
)
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.replication import ClaimStatus, SiteStatus
from curve_storage.errors import FailedPrecondition
from curve_storage.telemetry.claims import NOT_PRIMARY
from curve_storage.untrusted import shell_word


class RoleUndecided(FailedPrecondition):
    """A PVC cannot be provisioned yet, because it is not certain that this site is the primary of its replication.

    If the site turns out to be the primary and has no replicated data for the PVC, the PVC gets an ordinary volume.
    """


def choose_source(
    resources: Sequence[CurveReplication], claim: PersistentVolumeClaim
) -> tuple[ClaimStatus, bool] | None:
    """Choose the replicated volume or backup for a new PVC, or return None if it gets an ordinary volume.

    The second value of the result says whether the PVC belongs to a drill (a test of a failover).

    Raises:
        FailedPrecondition: The PVC must wait.
    """
    for resource in resources:
        drill = next((each for each in status_of(resource).drills if each.namespace == claim.namespace), None)
        if drill is not None:
            entry = _entry_in_drill(drill.claims, claim)
        elif resource.settings.claims.namespace == claim.namespace:
            entry = _entry_at_site(resource, claim)
        else:
            continue
        if entry is None:
            continue
        if entry.state == "Reserved" and (entry.volume or entry.backup):
            return entry, drill is not None
        _check_may_be_ordinary(claim, entry, resource.name)
    # No replication has claimed the PVC, but it was marked while it waited at a standby. The mark outlives the
    # CurveReplication, so deleting that or changing its selector does not give the PVC an empty volume.
    if has_waited(claim):
        raise FailedPrecondition(
            "the PVC has waited for replicated data, but no CurveReplication has any for it",
            todo=f"Restore it from a backup. For an empty volume, {OPT_OUT}",
        )
    return None


def _entry_in_drill(entries: Iterable[ClaimStatus], claim: PersistentVolumeClaim) -> ClaimStatus | None:
    """Return the entry of a PVC in a drill's namespace, or None if it has none or is exempt."""
    if is_exempt(claim):
        return None
    return next((each for each in entries if each.name == claim.name), None)


def _entry_at_site(resource: CurveReplication, claim: PersistentVolumeClaim) -> ClaimStatus | None:
    """Return the entry of a PVC in the replicated namespace, or None if it has none or is exempt.

    Raises FailedPrecondition if the PVC must wait until this site is serving.
    """
    status = status_of(resource)
    entry = next((each for each in status.claims if each.name == claim.name), None)
    if status.is_serving:
        return None if is_exempt(claim) else entry
    # Git or Velero may have copied the exemption from the primary, so here it counts only if it discards no data.
    has_data = entry is not None and bool(entry.volume or entry.shared)
    if is_exempt(claim) and not has_data:
        return None
    if entry is not None or is_selected(resource.settings, claim):
        raise _not_serving_error(resource)
    return None


def _not_serving_error(resource: CurveReplication) -> FailedPrecondition:
    status = status_of(resource)
    # A primary is not serving while its resource is new, although the snapshotclone service may have data for it, or
    # during a demotion, which may still be refused. One that the other site has superseded has certainly lost the role.
    if (status.role or resource.settings.initial_role) == "Primary" and status.phase != "Superseded":
        return RoleUndecided(
            f"the PVC waits until it is certain that this site is the primary of {resource.name}",
            todo="See `kubectl curve replication status`",
        )
    return FailedPrecondition(
        f"the PVC waits for its replicated data, because {NOT_PRIMARY} {resource.name}",
        todo=f"It is bound after `kubectl curve replication promote {shell_word(resource.name)}`",
    )


def _check_may_be_ordinary(claim: PersistentVolumeClaim, entry: ClaimStatus, replication: str) -> None:
    """Raise FailedPrecondition if a PVC for which the replication has no data to give must keep waiting."""
    # A PVC with a data source of its own does not end up empty.
    if entry.state == "Missing" and not claim.spec.data_source:
        raise FailedPrecondition(
            f"{replication} has no data for the PVC",
            todo=f"See `kubectl curve replication status`. For an empty volume, {OPT_OUT}",
        )
    if entry.state in ("Reserved", "Releasing", "Conflict"):
        reason = entry.message or "its backup has not been found yet"
        raise FailedPrecondition(f"the PVC cannot get its data from {replication}: {reason}")


def list_ordinary_claims(status: SiteStatus, observed: Observed) -> list[str]:
    """Return the UIDs of the unbound PVCs that expect no replicated data.

    Kubernetes can bind a PVC to an existing PersistentVolume without asking the driver. An admission policy of the Helm
    chart allows that only for these PVCs.
    """
    members = {each.name for each in status.claims}
    return sorted(
        claim.uid
        for name, claim in observed.claims.items()
        if not bound_volume(claim) and (name not in members or (status.is_serving and is_exempt(claim)))
    )


def find_standby_of(resources: Sequence[CurveReplication], csi_id: str) -> str:
    """Return the name of the replication for which this site keeps a block volume as a standby copy, or "".

    Such a volume must not be deleted or expanded.
    """
    for resource in resources:
        status = status_of(resource)
        if not status.is_serving and any(each.volume == csi_id for each in status.claims if each.volume):
            return resource.name
    return ""


def list_outdated_volumes(resources: Sequence[CurveReplication]) -> set[str]:
    """Return the paths of the block volumes whose PVCs the other site has replaced or deleted.

    Such a volume has left the replication and is only retained, while this site's PVC is still bound to it. The driver
    refuses to attach it, because pods would start on outdated data.
    """
    return {
        path
        for status in map(status_of, resources)
        for each in status.claims
        if each.state == "Conflict" and each.bound_to and (path := volume_id.path_for(each.bound_to)) in status.retained
    }
