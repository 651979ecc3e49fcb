"""Decide which VolumeSnapshots a schedule creates and deletes, and what its status says. This performs no I/O.

A *run* is one point in time of the schedule, for which each selected PVC gets a VolumeSnapshot. A *round* is one call
of `plan_schedule`. A *history* is the schedule's VolumeSnapshots of one PersistentVolume. Times are UTC strings, which
compare chronologically.

Depending on its class, a VolumeSnapshot is a backup or a *local* snapshot, which is stored with its volume. If a limit
refuses a new local snapshot, the schedule *makes room* by deleting older ones early. While a class has a *hold*, none
of its ready snapshots expires, because they may be the last copy of writes that a rescue of the cluster has lost.

`observed.claims` are the selected PVCs. `observed.bound` names the PersistentVolumes that still have a PVC, and the PVC
of any other history is *gone*. A *default* schedule is one that the operator creates, so that PVCs get backups without
any action of their tenant. For it, a PVC that it no longer covers counts as gone too.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from curve_kube import selectors
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import Manifest
from curve_kube.selectors import Selector
from curve_operator import names
from curve_operator.api.snapshot_schedule import LabelSelector, ScheduleSpec, ScheduleStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.snapshot_schedule import retention, runs
from curve_operator.controllers.snapshot_schedule.observed import Claim, Observed
from curve_operator.controllers.snapshot_schedule.retention import Ages, MadeRoom, ScheduledSnapshot, timestamp
from curve_operator.controllers.snapshot_schedule.timetable import runs_around
from curve_storage.model.snapshot_space import LIMIT_REACHED, PARAMETER
from curve_storage.untrusted import shell_word

MAX_LOCAL_KEEP = 200
"""A block volume can have 250 snapshots, some of which backups, clones and other schedules need."""
_MAX_RUN_DELAY = timedelta(days=1)
"""If a run is later than this, the clock may have jumped ahead."""

Histories = Mapping[str, Sequence[ScheduledSnapshot]]
"""The VolumeSnapshots of each PersistentVolume, oldest first."""


@dataclass(frozen=True)
class SchedulePlan:
    """The VolumeSnapshots that a schedule must create, delete or annotate, and its status once that has succeeded.

    `mark` has, by the name of a VolumeSnapshot, the new value of the annotation that records when its PVC was found to
    be gone. None removes the annotation. `made_room` has the new value of `retention.ANNOTATION_MADE_ROOM` for
    each VolumeSnapshot that a limit has refused.
    """

    status: ScheduleStatus
    create: list[Manifest] = field(default_factory=list)
    delete: list[str] = field(default_factory=list)
    mark: dict[str, str | None] = field(default_factory=dict)
    made_room: dict[str, MadeRoom] = field(default_factory=dict)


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
    # These are the latest scheduled time up to now, and the one after it.
    due, following = runs_around(spec.schedule, spec.time_zone, now)
    counts = {"claims": len(observed.claims), "snapshots": sum(each.ready for each in observed.snapshots)}
    status = status.model_copy(update=counts)
    if spec.suspend:
        suspended = {"phase": "Suspended", "message": "spec.suspend is true", "next_schedule_time": None}
        return SchedulePlan(status.model_copy(update=suspended))

    # No age counts from before the last jump of the clock, so a jump makes nothing expire early.
    last_jump = timestamp(now) if _has_clock_jumped(status, now) else status.ages_restart_time or ""
    ages = Ages(now, restarted=last_jump)
    histories = _group_histories(observed, ages)
    newest = [histories[claim.volume][-1] for claim in observed.claims if claim.volume in histories]

    status, create = _plan_run(resource, status, observed, newest, due=due, ages=ages)
    held_classes = {name for name, each in observed.classes.items() if each.hold}
    made_room = {}
    for snapshot in newest:
        may_make_room = observed.classes[snapshot.class_name].local and snapshot.class_name not in held_classes
        if may_make_room and (room := retention.make_room(histories[snapshot.volume], ages)):
            made_room[snapshot.name] = room
    expired = _find_expired(spec, observed, histories, made_room, ages)
    expired = [each for each in expired if not (each.ready and each.class_name in held_classes)]
    delete, note = _apply_minimum_age(expired, observed, ages)
    problems = [
        *_find_blocking_snapshots(histories, observed, newest),
        *_find_problems(spec, observed, newest, status.last_schedule_time),
    ]
    summary = {
        "phase": "Failing" if problems else "Active",
        "message": observed.join_with_holds(problems[:3]) or note,
        "next_schedule_time": timestamp(following),
        "ages_restart_time": last_jump or None,
        "deleted_claims": sum(volume not in observed.bound for volume in histories),
    }
    marks = _plan_marks(observed, histories, ages)
    return SchedulePlan(status.model_copy(update=summary), create, delete, marks, made_room)


def _plan_run(
    resource: CurveSnapshotSchedule,
    status: ScheduleStatus,
    observed: Observed,
    newest: Sequence[ScheduledSnapshot],
    *,
    due: datetime,
    ages: Ages,
) -> tuple[ScheduleStatus, list[Manifest]]:
    """Start a scheduled run, or else a requested one, or else complete the last run or record its success.

    `newest` has the newest VolumeSnapshot of each selected PVC. Return the status and the VolumeSnapshots to create.
    """
    last_run = status.last_schedule_time
    # A PVC is *busy* while its newest snapshot is in progress.
    busy = {each.volume for each in newest if not each.ready and not each.error}

    # A scheduled run skips the busy PVCs. A previous run in the future means that the clock has jumped back, and must
    # not hold up the schedule.
    previous = last_run or _find_start(resource, observed)
    if timestamp(due) > previous or ages.is_future(previous):
        run = runs.start_scheduled_run(resource, observed, busy=busy, due=due)
        return status.model_copy(update={"last_schedule_time": run.time}), run.create

    # A user requests a run by changing an annotation. That run must cover every PVC, so it waits until none is busy.
    request = resource.metadata.annotations.get(names.ANNOTATION_RUN_NOW)
    if request and request != status.started_request and not busy:
        run = runs.start_requested_run(resource, observed, request=request, previous_run=last_run, now=ages.now)
        return status.model_copy(update={"last_schedule_time": run.time, "started_request": request}), run.create

    # The last run has succeeded once every selected PVC has a ready snapshot from it.
    if observed.claims and sum(each.ready and each.run == last_run for each in newest) == len(observed.claims):
        succeeded = {"last_successful_time": last_run, "completed_request": status.started_request}
        return status.model_copy(update=succeeded), []
    # Otherwise, try again within the same run for each PVC whose backup has failed permanently.
    return status, runs.replace_failed(resource, observed.claims, newest, ages.now)


def _find_start(resource: CurveSnapshotSchedule, observed: Observed) -> str:
    """Return the time after which the first run is due.

    A default schedule stands for all runs since its PVCs were created. It thus begins at once when a cluster gets a
    backup target, and deleting it does not skip a run.
    """
    created = [claim.created for claim in observed.claims] if observed.is_default else []
    return min([resource.metadata.creation_timestamp, *created])


def is_idle(resource: CurveSnapshotSchedule, claims: int, now: datetime) -> bool:
    """Return whether a schedule that selects this many PVCs has finished its last run, and only waits for the next."""
    status = read_status(ScheduleStatus, resource.status)
    request = resource.metadata.annotations.get(names.ANNOTATION_RUN_NOW)
    is_status_current = status.observed_generation == resource.metadata.generation and status.claims == claims
    if status.phase != "Active" or not is_status_current:
        return False
    if request and request != status.started_request:
        return False
    if claims and status.last_successful_time != status.last_schedule_time:
        return False
    spec = ScheduleSpec.model_validate(resource.spec)
    _, following = runs_around(spec.schedule, spec.time_zone, now)
    return status.next_schedule_time == timestamp(following)


def choose_for_quota(observed: Observed, count: int) -> list[str]:
    """Return up to `count` VolumeSnapshots to delete, oldest first, because a ResourceQuota refuses new ones.

    Their backups stay in the bucket, like those of any deleted VolumeSnapshot. Each PVC keeps its newest intact one.
    """
    # A class is *retained* if it has the policy Retain. Deleting the VolumeSnapshots of others would delete their data.
    retained = {name for name, each in observed.classes.items() if each.retained}
    ready = sorted(each for each in observed.snapshots if each.ready and each.class_name in retained)
    newest = {each.volume: each for each in ready if not each.lost and each.volume in observed.bound}
    return [each.name for each in ready if each != newest.get(each.volume)][:count]


def _group_histories(observed: Observed, ages: Ages) -> Histories:
    histories: dict[str, list[ScheduledSnapshot]] = defaultdict(list)
    for each in sorted(observed.snapshots, key=ages.sort_key):
        # Snapshots of an earlier class are left alone, so that local snapshots never displace backups.
        if each.class_name in observed.classes:
            histories[each.volume].append(each)
    return histories


def _has_clock_jumped(status: ScheduleStatus, now: datetime) -> bool:
    """Return whether the time since the last round is unknown. A long outage or suspension looks the same as a jump."""
    if any(time and Ages(now).is_future(time) for time in (status.last_schedule_time, status.ages_restart_time)):
        return True
    # There is no next run in the status of a new schedule, or of one that has just been resumed.
    if status.next_schedule_time is None:
        return status.phase == "Suspended"
    return status.next_schedule_time < timestamp(now - _MAX_RUN_DELAY)


def _find_blocking_snapshots(
    histories: Histories, observed: Observed, newest: Sequence[ScheduledSnapshot]
) -> Iterator[str]:
    """Yield the remedy for each PVC whose only snapshot has reached the limit on space, and so prevents any other.

    The schedule does not delete that snapshot itself. It may be the last copy of data that was overwritten by mistake.
    """
    for refused in newest:
        ready = [each for each in histories[refused.volume] if each.ready]
        if LIMIT_REACHED in refused.error and len(ready) == 1 and observed.classes[refused.class_name].local:
            yield (
                f"the limit on snapshot space refuses {refused.name}, and a schedule never deletes the last snapshot "
                f"of a PVC. If you do not need it, run `kubectl delete volumesnapshot {shell_word(ready[0].name)}`. "
                f"A schedule needs a {PARAMETER} above 100 for a PVC that is overwritten completely"
            )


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
        if each.lost:
            yield (
                f"the backup {each.name} is damaged, because bytes {each.lost} of its PVC cannot be read. The last "
                "intact backup is kept. Overwrite or delete that data, or restore the PVC"
            )
        # The snapshots with one `set_key` should have been taken at one instant.
        if each.set_key and each.taken:
            instants[each.set_key].add(each.taken)
    for times in instants.values():
        if len(times) > 1:
            yield (
                f"the block PVCs were cut between {min(times)} and {max(times)} instead of at one instant. See the log "
                "of the CSI controller and run the schedule again, or give each application a schedule of its own"
            )
    if not observed.claims and not observed.is_default:
        yield f"no bound PVC matches the selector and the driver of {' or '.join(observed.classes)}"
    if any(_keep(spec, observed, claim) < spec.keep for claim in observed.claims):
        yield f"only {MAX_LOCAL_KEEP} local snapshots of a block PVC are kept. Lower spec.keep, or use a backup class"


def _keep(spec: ScheduleSpec, observed: Observed, claim: Claim) -> int:
    return min(spec.keep, MAX_LOCAL_KEEP) if claim.block and observed.classes[claim.class_name].local else spec.keep


def _gone_since(history: Sequence[ScheduledSnapshot], ages: Ages) -> str | None:
    """Return when the PVC of a history was marked as gone, or None if it has no mark or one from a wrong clock."""
    # `volume_deleted` is the time in the annotation of `SchedulePlan.mark`, or "".
    marked = max(each.volume_deleted for each in history)
    return marked if marked and not ages.is_future(marked) else None


def _plan_marks(observed: Observed, histories: Histories, ages: Ages) -> dict[str, str | None]:
    """Mark the newest snapshot of each PVC that is newly gone, and remove outdated marks. See `SchedulePlan.mark`."""
    mark: dict[str, str | None] = {}
    for volume, history in histories.items():
        is_gone = volume not in observed.bound
        if is_gone and _gone_since(history, ages):
            continue
        mark.update({each.name: None for each in history if each.volume_deleted})
        if is_gone:
            mark[history[-1].name] = timestamp(ages.now)
    return mark


def _find_expired(
    spec: ScheduleSpec, observed: Observed, histories: Histories, made_room: Mapping[str, MadeRoom], ages: Ages
) -> list[ScheduledSnapshot]:
    """Return the snapshots beyond the number to keep, and all of a PVC that has been gone for `keepDeletedDays`."""
    expired: list[ScheduledSnapshot] = []
    keep = {claim.volume: _keep(spec, observed, claim) for claim in observed.claims}
    for volume, history in histories.items():
        gone_since = None if volume in observed.bound else _gone_since(history, ages)
        if gone_since and ages.has_reached(gone_since, spec.keep_deleted_days):
            expired += history
        else:
            # After making room, the schedule keeps only `room.kept` snapshots for as long as the refused one exists.
            # Otherwise every run would be refused at first, and the PVC would never be snapshotted at the same instant
            # as the others.
            rooms = (made_room.get(each.name, each.made_room) for each in history)
            limits = [room.kept for room in rooms if room and observed.classes[history[-1].class_name].local]
            surplus = retention.find_surplus(history, min([keep.get(volume, spec.keep), *limits]))
            # A failed VolumeSnapshot keeps Kubernetes from deleting its PVC. If a default schedule no longer covers
            # the PVC, no later run will replace its failed snapshots, and the tenant has never asked for them.
            if observed.is_default and volume not in observed.bound:
                surplus += [each for each in history if each.error and each not in surplus]
            expired += surplus
    return expired


def _apply_minimum_age(expired: Sequence[ScheduledSnapshot], observed: Observed, ages: Ages) -> tuple[list[str], str]:
    """Return the names of the expired snapshots that may be deleted, and a note on those that are too young."""
    # Whatever the spec says, a ready snapshot stays until it has the minimum age that the administrator has set.
    minimum = {each.name: observed.classes[each.class_name].minimum_days for each in expired if each.ready}
    young = {each.name for each in expired if each.ready and not ages.is_old_enough(each, minimum[each.name])}
    note = ""
    if young:
        note = (
            f"{len(young)} more VolumeSnapshots are kept than the spec asks for, because their class has a minimum "
            f"age of {max(minimum[name] for name in young)} days"
        )
    return [each.name for each in expired if each.name not in young], note
