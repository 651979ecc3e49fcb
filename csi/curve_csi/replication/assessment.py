"""Compute the state of each PVC of a replication, which every round of the controller writes to the status.

A replication copies the PVCs of a namespace from a primary site to a standby. The aim is that no PVC silently gets an
empty or outdated volume in place of its data. This module performs no I/O.
"""

from curve_csi.replication.bound_claims import assess_bound
from curve_csi.replication.claim_case import ClaimCase, Standing
from curve_csi.replication.claims import (
    Observed,
    bound_volume,
    is_selected,
)
from curve_csi.replication.unbound_claims import assess_unbound
from curve_kube.objects.custom import ReplicationSpec
from curve_kube.replication import ClaimStatus, SiteStatus


def assess_claims(
    spec: ReplicationSpec, observed: Observed, before: SiteStatus, *, is_primary: bool
) -> list[ClaimStatus]:
    """Return the status of each PVC that the replication has or selects, such as Bound or Missing, sorted by name.

    `before` is the status of the previous round. The backups of shared PVCs are not looked up here.
    """
    standing = Standing.of(before, is_primary=is_primary)
    selected = {name for name, claim in observed.claims.items() if is_selected(spec, claim)}
    earlier = {each.name: each for each in before.claims}
    # A standby retains its copy of a volume that leaves the replication. Its PVC may have been deleted by mistake, when
    # the application was stopped at the other site. After a promotion, the name is therefore listed, so that a new PVC
    # does not silently get an empty volume.
    retained = {name for name in observed.retained if is_primary and not bound_volume(observed.claims.get(name))}
    found = []
    for name in sorted({*selected, *retained, *observed.copies, *observed.shared}):
        case = ClaimCase(_begin_entry(name, observed), last=earlier.get(name), standing=standing, observed=observed)
        entry = assess_bound(case, is_selected=name in selected) if case.entry.bound_to else assess_unbound(case)
        if entry is None:
            continue
        if not entry.message and (copy := observed.copies.get(name)) and copy.key_problem:
            entry = entry.model_copy(update={"message": copy.key_problem})
        found.append(entry)
    return found


def _begin_entry(name: str, observed: Observed) -> ClaimStatus:
    """Return a status with the replicated data for this name, if any, and the PersistentVolume that the PVC has."""
    entry = observed.shared.get(name, ClaimStatus(name=name))
    if copy := observed.copies.get(name):
        entry = ClaimStatus(name=name, volume=copy.csi_id, manifest=copy.manifest)
    return entry.model_copy(update={"bound_to": bound_volume(observed.claims.get(name))})
