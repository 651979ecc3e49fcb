"""Compute the `Reconciling` and `Stalled` conditions, on which kstatus clients such as Flux and Helm wait."""

from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.model.actions import ConditionUpdate

TYPES = ("Reconciling", "Stalled")


def kstatus_conditions(
    before: ClusterStatus | FilesystemStatus, after: ClusterStatus | FilesystemStatus
) -> list[ConditionUpdate]:
    """Return the `Reconciling` and `Stalled` conditions, of which at most one is True.

    `Reconciling` is True from a change of the spec until that change is fully applied. Later failures are reported
    through `Ready` and `health` instead.
    """
    conditions = {item.type: item for item in after.conditions}
    # `Accepted` is False if the spec is rejected, and `Reconciled` if the last reconcile has failed.
    failed = [
        conditions[name]
        for name in ("Accepted", "Reconciled")
        if name in conditions and conditions[name].status == "False"
    ]
    # A rejected spec or a bug in the operator needs a person. Any other failure may pass when it is retried.
    stuck = next((item for item in failed if item.type == "Accepted" or item.reason == "InternalError"), None)
    if stuck:
        return [
            ConditionUpdate("Reconciling", False, "Stalled"),
            ConditionUpdate("Stalled", True, stuck.reason, stuck.message),
        ]
    # A change of the spec shows in the generation for only one reconcile. The previous conditions carry it on until
    # there is nothing left to wait for.
    was_unsettled = any(item.type in TYPES and item.status == "True" for item in before.conditions)
    unfinished = was_unsettled or before.observed_generation != after.observed_generation
    busy = bool(after.waiting_for) or ("Progressing" in conditions and conditions["Progressing"].status == "True")
    if failed:
        working = ConditionUpdate("Reconciling", True, failed[0].reason, failed[0].message)
    elif after.phase in ("Pending", "Creating", "Updating", "Deleting"):
        working = ConditionUpdate("Reconciling", True, after.phase, after.message)
    elif unfinished and busy:
        working = ConditionUpdate("Reconciling", True, "SpecChanged", "; ".join(after.waiting_for[:3]))
    else:
        working = ConditionUpdate("Reconciling", False, "Settled")
    return [working, ConditionUpdate("Stalled", False, "NotStalled")]
