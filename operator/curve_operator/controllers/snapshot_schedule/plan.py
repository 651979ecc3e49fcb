"""Decide which VolumeSnapshots a schedule creates and deletes, and what its status says."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.api.snapshot_schedule import LabelSelector, ScheduleSpec, ScheduleStatus
from curve_operator.controllers.snapshot_schedule.timetable import runs_around

LABEL_SCHEDULE = f"{names.GROUP}/snapshot-schedule"
ANNOTATION_RUN = f"{names.GROUP}/scheduled-at"


@dataclass(frozen=True, order=True)
class ScheduledSnapshot:
    """A VolumeSnapshot that a schedule created for the run at the time `run`.

    `taken` means that its content is fixed, although a backup may still be uploading.
    """

    run: str
    name: str
    claim: str
    class_name: str
    ready: bool
    error: str = ""
    taken: bool = False


@dataclass(frozen=True)
class SchedulePlan:
    """The manifests to create, the names to delete, and the status once both have succeeded."""

    status: ScheduleStatus
    create: list[dict[str, Any]] = field(default_factory=list)
    delete: list[str] = field(default_factory=list)


def timestamp(time: datetime) -> str:
    """Format a time in UTC as Kubernetes does. Such strings sort chronologically."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_snapshot(item: Mapping[str, Any]) -> ScheduledSnapshot | None:
    """Summarize a VolumeSnapshot, or return None if it is being deleted or no schedule created it."""
    metadata, spec, status = item["metadata"], item["spec"], item.get("status") or {}
    run = (metadata.get("annotations") or {}).get(ANNOTATION_RUN)
    claim = spec["source"].get("persistentVolumeClaimName")
    if not run or not claim or metadata.get("deletionTimestamp"):
        return None
    ready = bool(status.get("readyToUse"))
    error = "" if ready else (status.get("error") or {}).get("message", "")
    class_name, taken = spec.get("volumeSnapshotClassName", ""), bool(status.get("creationTime"))
    return ScheduledSnapshot(run, metadata["name"], claim, class_name, ready, error, taken)


def selector_query(selector: LabelSelector | None) -> str:
    """Convert a label selector into the syntax of a list request."""
    if selector is None:
        return ""
    forms = {"In": "{} in ({})", "NotIn": "{} notin ({})", "Exists": "{}", "DoesNotExist": "!{}"}
    terms = [f"{key}={value}" for key, value in selector.match_labels.items()]
    terms += [forms[each.operator].format(each.key, ",".join(each.values)) for each in selector.match_expressions]
    return ",".join(terms)


def plan_schedule(
    resource: Mapping[str, Any],
    classes: Collection[str],
    claims: Mapping[str, str],
    snapshots: Sequence[ScheduledSnapshot],
    now: datetime,
) -> SchedulePlan:
    """Plan one round for a schedule, given its classes, the class for each of its PVCs, and its VolumeSnapshots.

    Of several missed runs, only the last is made up for. Raises InvalidArgument for a bad schedule or time zone.
    """
    spec = ScheduleSpec.model_validate(resource["spec"])
    before = ScheduleStatus.model_validate(resource.get("status") or {})
    last, following = runs_around(spec.schedule, spec.time_zone, now)
    status: dict[str, Any] = {"claims": len(claims), "snapshots": sum(each.ready for each in snapshots)}
    if spec.suspend:
        status.update(phase="Suspended", message="spec.suspend is true", next_schedule_time=None)
        return SchedulePlan(before.model_copy(update=status))

    # Snapshots of an earlier class are left alone, so that local snapshots never displace backups.
    histories: dict[str, list[ScheduledSnapshot]] = defaultdict(list)
    for each in sorted(snapshots):
        if each.class_name in classes:
            histories[each.claim].append(each)
    newest = {claim: histories[claim][-1] for claim in claims if claim in histories}

    run, create = before.last_schedule_time, []
    if timestamp(last) > (run or resource["metadata"]["creationTimestamp"]):
        run = timestamp(last)
        for claim, class_name in claims.items():
            previous = newest.get(claim)
            if previous is None or (previous.run < run and (previous.ready or previous.error)):
                create.append(_manifest(resource["metadata"], class_name, claim, last))
    elif claims and sum(each.ready and each.run == run for each in newest.values()) == len(claims):
        status.update(last_successful_time=run)

    problems = [
        f"VolumeSnapshot {each.name} is not ready: {each.error or 'its PVC is skipped until it has finished'}"
        for each in newest.values()
        if each.error or (not each.ready and each.run != run)
    ]
    if not claims:
        problems.append(f"no bound PVC matches the selector and the driver of {' or '.join(classes)}")
    status.update(
        phase="Failing" if problems else "Active",
        message="; ".join(problems[:3]),
        last_schedule_time=run,
        next_schedule_time=timestamp(following),
    )
    delete = [each.name for history in histories.values() for each in _expired(history, spec.keep)]
    return SchedulePlan(before.model_copy(update=status), create, delete)


def _expired(history: Sequence[ScheduledSnapshot], keep: int) -> list[ScheduledSnapshot]:
    """Return the snapshots to delete from one PVC's history. Failures never displace a snapshot that is ready."""
    ready = [each for each in history if each.ready]
    # Kubernetes clears an error only when the snapshot becomes ready, so the oldest unfinished backup may be uploading
    # again. Deleting it would discard its progress, and an upload that outlasts the interval might never finish.
    uploading = next((each for each in history if each.taken and (not ready or each.run > ready[-1].run)), None)
    return ready[:-keep] + [each for each in history[:-1] if each.error and each != uploading]


def _manifest(schedule: Mapping[str, Any], class_name: str, claim: str, run: datetime) -> dict[str, Any]:
    """Build a VolumeSnapshot. It has no owner, because deleting a schedule must not delete its backups."""
    # The hash tells the schedule a-b with the PVC c from the schedule a with the PVC b-c.
    digest = hashlib.sha256(f"{schedule['name']}/{claim}".encode()).hexdigest()[:6]
    return {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshot",
        "metadata": {
            "name": f"{schedule['name']}-{claim[:160].rstrip('.')}-{run:%Y%m%d-%H%M}-{digest}",
            "namespace": schedule["namespace"],
            "labels": {LABEL_SCHEDULE: schedule["name"]},
            "annotations": {ANNOTATION_RUN: timestamp(run)},
        },
        "spec": {
            "volumeSnapshotClassName": class_name,
            "source": {"persistentVolumeClaimName": claim},
        },
    }
