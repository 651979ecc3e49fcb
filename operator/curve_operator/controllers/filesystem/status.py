"""Compute a file system's `status` from its observed state and its plan."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from curve_operator import names
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.controllers.filesystem.actions import FilesystemPlan
from curve_operator.controllers.filesystem.deletion import in_use
from curve_operator.controllers.filesystem.observed import Seen
from curve_operator.controllers.filesystem.settings import Wanted
from curve_operator.model.actions import Finding
from curve_operator.status.publisher import conditions
from curve_storage.units import format_size


def make_status(
    wanted: Wanted, seen: Seen, plan: FilesystemPlan, now: datetime, errors: Sequence[str] = ()
) -> FilesystemStatus:
    """Return the new status. Fields that could not be observed keep their previous values.

    `errors` are the messages of the actions that failed in this reconcile.
    """
    before = FilesystemStatus.model_validate(seen.status)
    generation = int(seen.resource["metadata"].get("generation") or 0)
    answers, record = seen.answers, seen.own(wanted.store)
    made = record if record is not None and record.state == "ready" else None
    usage = answers.usage if made else None
    bad = {finding.type: finding.message for finding in plan.findings if finding.ok is False}
    trouble = [bad[name] for name in ("Accepted", "ClusterReady", "StoreReady", "MetadataReady") if name in bad]
    trouble += [text for text in (answers.error, answers.store_error, answers.usage_error) if text]
    ready = usage is not None and not trouble
    if seen.deleting:
        phase, message = (
            "Deleting",
            f"deletion is blocked: {next(iter([*errors, *plan.waiting]), 'the finalizer is being removed')}",
        )
    elif "Accepted" in bad:
        phase, message = "Failed", bad["Accepted"]
    elif ready:
        phase, message = "Ready", next(iter([*errors, *bad.values()]), "the file system can be mounted")
    else:
        started = names.FILESYSTEM_FINALIZER in seen.finalizers
        phase = "Unavailable" if before.id or made else "Creating" if started else "Pending"
        message = next(iter([*errors, *trouble, *plan.waiting]), "")
    findings = [
        *plan.findings,
        Finding("Reconciled", not errors, "ActionFailed" if errors else "Succeeded", "; ".join(errors)),
        Finding("Ready", ready, "Serving" if ready else "NotServing", message),
    ]
    unknown = seen.cluster_resource is not None and (answers.error or answers.usage_error)
    return before.model_copy(
        update={
            "observed_generation": generation,
            "phase": phase,
            "message": message,
            "waiting_for": plan.waiting,
            "notes": plan.notes,
            "store": wanted.store,
            "in_use": ""
            if seen.cluster_resource is None
            else "; ".join(in_use(wanted, seen)) or (before.in_use if unknown else ""),
            "conditions": conditions(findings, seen.status.get("conditions") or [], generation, now),
            **({"id": made.id, "cluster_id": answers.cluster_id, "mounts": len(made.mounts)} if made else {}),
            **({"volume_id": seen.volume.id} if made and seen.volume else {}),
            **(
                {"used_bytes": usage.bytes, "used": format_size(usage.bytes), "files": usage.files - 1} if usage else {}
            ),
        }
    )
