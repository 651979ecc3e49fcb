"""Decide which VolumeSnapshots a schedule creates and deletes, and what its status says.

A run is one point in time of the schedule, for which each selected PVC gets a VolumeSnapshot. A round is one call of
`plan_schedule`. A set is a group of block PVCs whose snapshots the CSI driver takes at one instant. Times are UTC
strings, which compare chronologically. This module performs no I/O.

A history is the schedule's VolumeSnapshots of one PersistentVolume. The name of a VolumeSnapshot ends with a digest of
its schedule, volume and run, so a round that is repeated finds those that already exist.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from curve_kube import selectors
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import Manifest
from curve_kube.selectors import Selector
from curve_operator import names
from curve_operator.api.snapshot_schedule import LabelSelector, ScheduleSpec, ScheduleStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.snapshot_schedule import retention
from curve_operator.controllers.snapshot_schedule.retention import Ages, ScheduledSnapshot, timestamp
from curve_operator.controllers.snapshot_schedule.timetable import runs_around
from curve_storage.telemetry.claims import MAX_SET_SIZE, SET_ANNOTATION

LABEL_SCHEDULE = f"{names.GROUP}/snapshot-schedule"
MAX_LOCAL_KEEP = 200
"""A block volume can have 250 snapshots, some of which backups, clones and other schedules need."""
_MAX_RUN_DELAY = timedelta(days=1)
"""If a run is later than this, the clock may have jumped ahead."""

Histories = Mapping[str, Sequence[ScheduledSnapshot]]
"""The VolumeSnapshots of each PersistentVolume, oldest first."""


@dataclass(frozen=True)
class SnapshotClass:
    """What a schedule needs to know about a VolumeSnapshotClass.

    Attributes:
        minimum_days: The age before which a ready VolumeSnapshot never expires.
        local: Whether its snapshots are stored with their volume.
        delete_expired: Whether expiry deletes the data despite the policy Retain.
    """

    minimum_days: int = 0
    local: bool = False
    delete_expired: bool = False


@dataclass(frozen=True, order=True)
class Claim:
    """A PVC that a schedule selects, its PersistentVolume, and the class of its VolumeSnapshots.

    `block` means that it is one of Curve's block volumes, whose snapshots are taken in sets, each at one instant. If
    the PVCs do not all fit into one set, those with the same `application` are kept together.
    """

    name: str
    volume: str
    class_name: str
    block: bool
    application: str = ""


@dataclass(frozen=True)
class Observed:
    """The objects that a schedule concerns. `bound` names all PersistentVolumes that have a PVC, selected or not."""

    classes: Mapping[str, SnapshotClass]
    claims: Sequence[Claim]
    snapshots: Sequence[ScheduledSnapshot]
    bound: Collection[str]


@dataclass(frozen=True)
class SchedulePlan:
    """The VolumeSnapshots that a schedule must create, delete or annotate, and its status once that has succeeded.

    `mark` has, by the name of a VolumeSnapshot, the new value of the annotation that records when its PVC was found to
    be gone. None removes the annotation.
    """

    status: ScheduleStatus
    create: list[Manifest] = field(default_factory=list)
    delete: list[str] = field(default_factory=list)
    mark: dict[str, str | None] = field(default_factory=dict)


def selector_query(selector: LabelSelector | None) -> Selector:
    """Convert a label selector into the syntax of a list request. Raises InvalidArgument for an impossible label."""
    if selector is None:
        return selectors.EVERYTHING
    terms = [selectors.match_expression(each.key, each.operator, each.values) for each in selector.match_expressions]
    return selectors.match_all(selectors.match_labels(selector.match_labels), *terms)


def plan_schedule(resource: CurveSnapshotSchedule, observed: Observed, now: datetime) -> SchedulePlan:
    """Decide which VolumeSnapshots a schedule must create now and which have expired, and compute its status.

    Of several missed runs, only the last is made up for. Raises InvalidArgument for a bad schedule or time zone.
    """
    spec = ScheduleSpec.model_validate(resource.spec)
    status = read_status(ScheduleStatus, resource.status)
    due, following = runs_around(spec.schedule, spec.time_zone, now)
    changes: dict[str, Any] = {"claims": len(observed.claims), "snapshots": sum(s.ready for s in observed.snapshots)}
    if spec.suspend:
        changes.update(phase="Suspended", message="spec.suspend is true", next_schedule_time=None)
        return SchedulePlan(status.model_copy(update=changes))

    # `Ages` measures how old a snapshot is, but never from before its second argument, `ages.restarted`. That is the
    # time at which the clock was last seen to jump, so a jump makes nothing expire early. `ages.sort_key` orders
    # snapshots by their run, oldest first.
    ages = Ages(now, timestamp(now) if _has_clock_jumped(status, now) else status.ages_restart_time or "")
    # Snapshots of an earlier class are left alone, so that local snapshots never displace backups.
    histories: dict[str, list[ScheduledSnapshot]] = defaultdict(list)
    for each in sorted(observed.snapshots, key=ages.sort_key):
        if each.class_name in observed.classes:
            histories[each.volume].append(each)
    newest = [histories[claim.volume][-1] for claim in observed.claims if claim.volume in histories]
    # A PVC whose newest snapshot is still in progress is skipped by a run.
    busy = {each.volume for each in newest if not each.ready and not each.error}

    run = status.last_schedule_time
    create: list[Manifest] = []
    previous = run or resource.metadata.creation_timestamp
    request = resource.metadata.annotations.get(names.ANNOTATION_RUN_NOW)
    # `due` is the latest scheduled time up to now. Start that run unless it has been started. A previous run in the
    # future means that the clock has jumped back, and must not hold up the schedule.
    if timestamp(due) > previous or ages.is_future(previous):
        run, create = _start_run(resource, observed, busy, due)
    # A user requests a run by changing an annotation. It must cover every PVC, so it waits until none is busy.
    elif request and request != status.started_request and not busy:
        run, create = _start_run(resource, observed, busy, now, f"{request}/{run}")
        changes.update(started_request=request)
    # The latest run has succeeded once every selected PVC has a ready snapshot from it.
    elif observed.claims and sum(each.ready and each.run == run for each in newest) == len(observed.claims):
        changes.update(last_successful_time=run, completed_request=status.started_request)

    problems = [*_find_problems(spec, observed, newest, run)]
    delete, mark, note = _plan_expiry(spec, observed, histories, ages)
    changes.update(
        phase="Failing" if problems else "Active",
        message="; ".join(problems[:3]) or note,
        last_schedule_time=run,
        next_schedule_time=timestamp(following),
        ages_restart_time=ages.restarted or None,
        deleted_claims=sum(volume not in observed.bound for volume in histories),
    )
    return SchedulePlan(status.model_copy(update=changes), create, delete, mark)


def _has_clock_jumped(status: ScheduleStatus, now: datetime) -> bool:
    """Return whether the time since the last round is unknown. A long outage or suspension looks the same as a jump."""
    if any(time and Ages(now).is_future(time) for time in (status.last_schedule_time, status.ages_restart_time)):
        return True
    # There is no next run in the status of a new schedule, or of one that has just been resumed.
    if status.next_schedule_time is None:
        return status.phase == "Suspended"
    return status.next_schedule_time < timestamp(now - _MAX_RUN_DELAY)


def _start_run(
    schedule: CurveSnapshotSchedule, observed: Observed, busy: Collection[str], time: datetime, request: str = ""
) -> tuple[str, list[Manifest]]:
    """Return the time of a run and the VolumeSnapshots that it still lacks.

    An interrupted round may have created some of them already. They are found by the digest in their names, which
    comes from `key`. The key must therefore be the same in every round that attempts the run.

                    Scheduled run        Requested run
        `time`      when it was due      now, which differs in each round
        `request`   ""                   ANNOTATION/PREVIOUS-RUN, so that a reused annotation yields new names
        `key`       `time`               `request`
        `run`       `time`               `time` of the first round that created a VolumeSnapshot
    """
    key = request or timestamp(time)
    # The names of a scheduled run are predictable. A VolumeSnapshot that was made in advance under one of them has
    # older data, and must not pass for its result. A requested run has no fixed time to compare with.
    earliest = "" if request else timestamp(time - retention.CLOCK_TOLERANCE)
    # The hash also tells the schedule a-b with the PVC c from the schedule a with the PVC b-c.
    digests = {claim: _digest(schedule.name, claim.volume, key) for claim in observed.claims}
    by_digest = {each.name.rpartition("-")[2]: each for each in observed.snapshots if each.created >= earliest}
    existing = {claim: by_digest[digest] for claim, digest in digests.items() if digest in by_digest}
    # For a scheduled run, `if request` empties the generator, so the default applies.
    run = min((each.run for each in existing.values() if request), default=timestamp(time))
    missing = sorted(claim for claim in observed.claims if claim not in existing and claim.volume not in busy)

    # Each member of a set is annotated with KEY/SIZE, and the driver waits until SIZE of them have arrived. Those that
    # an interrupted round has created are already waiting, so they count towards their set.
    sets = {}
    for number, members in enumerate(_form_sets(claim for claim in (*existing, *missing) if claim.block)):
        if len(members) > 1:
            sets.update(dict.fromkeys(members, f"{_digest(schedule.name, str(number), key)}/{len(members)}"))
    return run, [
        _manifest(schedule, claim, f"{time:%Y%m%d-%H%M}-{digests[claim]}", run, sets.get(claim, ""))
        for claim in missing
    ]


def _form_sets(claims: Iterable[Claim]) -> list[list[Claim]]:
    """Divide PVCs into sets of at most MAX_SET_SIZE, splitting only the applications that have more than that."""
    applications: dict[str, list[Claim]] = defaultdict(list)
    for claim in sorted(claims):
        # The PVCs of a StatefulSet differ only in their number.
        applications[claim.application or claim.name.rstrip("0123456789")].append(claim)
    sets: list[list[Claim]] = [[]]
    for members in applications.values():
        for start in range(0, len(members), MAX_SET_SIZE):
            part = members[start : start + MAX_SET_SIZE]
            if len(sets[-1]) + len(part) > MAX_SET_SIZE:
                sets.append([])
            sets[-1] += part
    return sets


def _digest(*parts: str) -> str:
    return hashlib.sha256("/".join(parts).encode()).hexdigest()[:10]


def _manifest(schedule: CurveSnapshotSchedule, claim: Claim, suffix: str, run: str, set_key: str) -> Manifest:
    """Build a VolumeSnapshot. It has no owner, because deleting a schedule must not delete its backups."""
    annotations = {retention.ANNOTATION_RUN: run, retention.ANNOTATION_VOLUME: claim.volume}
    return {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshot",
        "metadata": {
            "name": f"{schedule.name}-{claim.name[:160].rstrip('.')}-{suffix}",
            "namespace": schedule.namespace,
            "labels": {LABEL_SCHEDULE: schedule.name},
            "annotations": {**annotations, SET_ANNOTATION: set_key} if set_key else annotations,
        },
        "spec": {
            "volumeSnapshotClassName": claim.class_name,
            "source": {"persistentVolumeClaimName": claim.name},
        },
    }


def _find_problems(
    spec: ScheduleSpec, observed: Observed, newest: Sequence[ScheduledSnapshot], run: str | None
) -> Iterator[str]:
    """Yield the reasons for the phase Failing, given the newest VolumeSnapshot of each selected PVC."""
    instants: dict[str, set[str]] = defaultdict(set)
    for each in newest:
        # One that is in progress is a problem only if it belongs to an earlier run, so that its PVC has missed this
        # one.
        if each.error or (not each.ready and each.run != run):
            cause = each.error or "its PVC is skipped until it has finished"
            yield f"VolumeSnapshot {each.name} is not ready: {cause}"
        if each.set_key and each.taken:
            instants[each.set_key].add(each.taken)
    for times in instants.values():
        if len(times) > 1:
            yield (
                f"the block PVCs were cut between {min(times)} and {max(times)} instead of at one instant. See the log "
                "of the CSI controller and run the schedule again, or give each application a schedule of its own"
            )
    if not observed.claims:
        yield f"no bound PVC matches the selector and the driver of {' or '.join(observed.classes)}"
    if any(_keep(spec, observed, claim) < spec.keep for claim in observed.claims):
        yield f"only {MAX_LOCAL_KEEP} local snapshots of a block PVC are kept. Lower spec.keep, or use a backup class"


def _keep(spec: ScheduleSpec, observed: Observed, claim: Claim) -> int:
    return min(spec.keep, MAX_LOCAL_KEEP) if claim.block and observed.classes[claim.class_name].local else spec.keep


def _plan_expiry(
    spec: ScheduleSpec, observed: Observed, histories: Histories, ages: Ages
) -> tuple[list[str], dict[str, str | None], str]:
    """Return the expired VolumeSnapshots, the changes to marks (see `SchedulePlan`), and a note on those too young."""
    expired: list[ScheduledSnapshot] = []
    mark: dict[str, str | None] = {}
    keep = {claim.volume: _keep(spec, observed, claim) for claim in observed.claims}
    # When a PVC is gone, its newest snapshot is marked with the time. `keepDeletedDays` later, all of them expire.
    for volume, history in histories.items():
        # The surplus is what exceeds the number of snapshots to keep.
        surplus = retention.find_surplus(history, keep.get(volume, spec.keep))
        deleted = max(each.volume_deleted for each in history)
        # The PVC exists, so any mark is outdated.
        if volume in observed.bound:
            mark.update({each.name: None for each in history if each.volume_deleted})
        # The PVC is gone, and there is no mark yet, or only one from a wrong clock.
        elif not deleted or ages.is_future(deleted):
            mark.update({each.name: None for each in history if each.volume_deleted})
            mark[history[-1].name] = timestamp(ages.now)
        elif ages.has_reached(deleted, spec.keep_deleted_days):
            surplus = [*history]
        expired += surplus
    # Whatever the spec says, a ready snapshot stays until it has the minimum age that the administrator has set.
    minimum = {each.name: observed.classes[each.class_name].minimum_days for each in expired if each.ready}
    young = {each.name for each in expired if each.ready and not ages.is_old_enough(each, minimum[each.name])}
    note = ""
    if young:
        note = (
            f"{len(young)} more VolumeSnapshots are kept than the spec asks for, because their class has a minimum "
            f"age of {max(minimum[name] for name in young)} days"
        )
    return [each.name for each in expired if each.name not in young], mark, note
