"""Sum up a cluster's state in the fields `phase`, `health` and `message` of its status.

`phase` says where the cluster is in its life cycle, and `health` whether its data is safe and available. Both are
derived from what the MDS reports, and from the conditions that this reconcile's `plan` has set for the components.

`pool_created` means that the cluster's first pool exists or has existed. Until then there is no data, so a component
that is down is no outage. `settings.problems` are errors in the spec.
"""

from curve_operator import names
from curve_operator.api.cluster_status import (
    Health,
    Phase,
)
from curve_operator.components import etcd, snapshotclone
from curve_operator.components.base import SOME_MISSING
from curve_operator.controllers.cluster import replacement, tls_mode
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import zone_spread
from curve_storage.diagnosis.kube import NEGATIVE_CONDITIONS


def find_phase(
    settings: ClusterSettings, observed: ObservedCluster, plan: Plan, *, ready: bool, pool_created: bool
) -> Phase:
    """Return the phase. `ready` means that the cluster can serve I/O."""
    if observed.deleting:
        return "Deleting"
    if settings.problems:
        return "Failed"
    if not pool_created:
        return "Creating" if observed.workloads("etcd") or observed.workloads("mds") else "Pending"
    if plan.updating:
        return "Updating"
    if observed.status.phase in ("Pending", "Creating"):
        # A new cluster gets its block pool before its other daemons have started. That is not an outage.
        started_last = ("MetaserverReady", "MetaPoolReady", snapshotclone.CONDITION)
        is_starting = any(each.ok is False and each.type in started_last for each in plan.conditions)
        if is_starting or not ready:
            return "Creating"
    return "Ready" if ready else "Unavailable"


def assess_health(observed: ObservedCluster, plan: Plan, *, pool_created: bool) -> tuple[Health, list[str]]:
    """Return the cluster's health, and the reasons why it is not Healthy."""
    mds = observed.mds
    problems = [update.message for update in plan.conditions if _degrades_health(update) and update.message]
    if not pool_created:
        return "Unknown", [*mds.reasons, *problems] if mds.known else problems
    if not mds.known:
        why = observed.cluster_id_mismatch or f"the MDS is unreachable: {mds.error}"
        # Without etcd no MDS can start, so the advice for a lost etcd comes first.
        etcd_advice = [text for text in problems if etcd.NO_QUORUM in text]
        return "Unavailable", list(dict.fromkeys([*etcd_advice, why, *problems]))
    named: dict[str, Health] = {"healthy": "Healthy", "degraded": "Degraded", "unavailable": "Unavailable"}
    health = named.get(mds.health, "Unknown")
    if health == "Healthy" and problems:
        health = "Degraded"
    return health, list(dict.fromkeys([*mds.reasons, *problems]))


def _degrades_health(condition: ConditionUpdate) -> bool:
    # For these, False is the good value.
    if condition.type in NEGATIVE_CONDITIONS:
        return False
    # These only report the progress of spreading replicas, of replacing credentials, and of changing the TLS mode.
    if condition.type in (zone_spread.CONDITION, replacement.CONDITION, tls_mode.CONDITION):
        return False
    # Having no backups is the administrator's choice.
    if condition.reason == names.NO_BACKUP_TARGET:
        return False
    # SOME_MISSING marks a component that still serves, but with fewer daemons than desired.
    return condition.ok is False or condition.reason == SOME_MISSING


def summarize(settings: ClusterSettings, phase: str, health: str, waiting: list[str], reasons: list[str]) -> str:
    """Return the one-line summary that `kubectl get -o wide` shows."""
    if phase == "Deleting":
        return f"deletion is waiting: {waiting[0]}" if waiting else "the cluster is being deleted"
    if settings.problems:
        return settings.problems[0]
    # No update can proceed without etcd, so the advice for it matters more than what the update waits for.
    if phase == "Updating" and reasons and etcd.NO_QUORUM in reasons[0]:
        return reasons[0]
    if phase not in ("Ready", "Unavailable") and waiting:
        return f"waiting for {waiting[0]}"
    if health == "Healthy":
        paused = "; the operator is paused" if settings.paused else ""
        return f"the cluster serves {'volumes' if settings.storage.enabled else 'file systems'}{paused}"
    if reasons:
        return reasons[0]
    return f"waiting for {waiting[0]}" if waiting else "the cluster is being created"
