"""Report the PVCs that would be lost with the cluster, although nobody has opted out of their backups."""

from collections.abc import Iterator
from typing import Final

from curve_storage.diagnosis.catalog import make_finding, threshold
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.protection import UNPROTECTED, assess_protection
from curve_storage.diagnosis.report import Finding

_FIRST_BACKUP_SECONDS: Final = threshold("claims_unprotected", "hours") * 3600
"""The time that a new PVC has for its first night and the upload."""


def check_backups(state: ClusterState, objects: Kubernetes) -> Iterator[Finding]:
    """Yield a finding for each unprotected PVC that is old enough to have a backup."""
    old = {claim.key for claim in objects.claims if 0 < claim.created < state.time - _FIRST_BACKUP_SECONDS}
    # Without the namespaces, it is unknown which PVCs have opted out.
    if not old or "namespaces" in objects.unknown:
        return
    for row in assess_protection(state):
        if row.verdict == UNPROTECTED and row.name in old:
            evidence = f"{row.name}: {row.reason}"
            yield make_finding("claims_unprotected", f"claim/{row.name}", evidence, [row.name], name=row.name)
