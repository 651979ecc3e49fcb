"""Carry out the CurveSnapshotSchedules of all namespaces.

Schedules are polled, because time drives them. A *round* reconciles every schedule once: `plan` decides, and this
module reads and writes. The names of VolumeSnapshots are deterministic, so a round can be repeated after a crash. A
*run* is one due time of a schedule, for which each selected PVC gets a VolumeSnapshot.

A VolumeSnapshotContent (a *content*) is the cluster-wide object that stands for a snapshot's data. With the policy
Retain, it outlives its VolumeSnapshot. A separate, slower pass, the *sweep*, deletes such contents. A round leaves it
two notes on them: that a snapshot has expired, and the schedule's `keepDeletedDays`, which is how long snapshots
outlive their PVC or namespace.

A *companion* is the VolumeSnapshotClass that a schedule uses for the PVCs of Curve's other CSI driver. A *default
schedule* is one that the operator creates for the PVCs that no other one backs up (see `defaults`).

A *hold* keeps the ready snapshots of a cluster from expiring. It lasts while a *rescue* (a recovery from lost disks
that may have lost writes) has not been accepted, or while `is_stale` says that the cluster's status may not show one.
"""

import asyncio
import random
import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

from pydantic import ValidationError

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import Manifest
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS, ScheduleSpec, ScheduleStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.snapshot_schedule import contents, defaults, plan, retention
from curve_operator.controllers.snapshot_schedule.holds import NONE, UNKNOWN, Holds, IsStale
from curve_operator.controllers.snapshot_schedule.kube_objects import (
    MAX_SELECTOR_BYTES,
    BoundVolume,
    ListedSchedule,
    attempt_all,
    get_classes,
    list_bound_volumes,
    list_schedules,
    parse_class,
    patch_content,
)
from curve_operator.controllers.snapshot_schedule.observed import LABEL_SCHEDULE, Claim, Observed
from curve_operator.metrics import EXPIRED_SNAPSHOTS, FAILING_SCHEDULES, SCHEDULED_SNAPSHOTS
from curve_operator.model.actions import ConditionUpdate
from curve_operator.status.publisher import merge_conditions
from curve_storage.aio.repeat import repeat
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.snapshot_schedule")

POLL_SECONDS = 20.0
SECONDS_PER_NAMESPACE = 10.0
"""The time after which a round leaves the remaining schedules of a namespace to later rounds."""
DEFAULT_SNAPSHOTS_PER_ROUND = 32
"""The number of new VolumeSnapshots after which a round leaves the remaining default schedules to later rounds.

All default schedules are due at once. The CSI driver waits only briefly for the snapshots that it must take at one
instant, and in a long queue they would reach it too far apart.
"""
_BLOCK_HANDLE = re.compile(r"1\.[\w-]+\.[\w@-]+\.[0-9a-f]+")
"""The CSI ID of a block volume: version, cluster, pool and number. The pool of a local volume is POOL@NODE."""


async def serve(kube: KubeClient, clock: Clock, is_stale: IsStale) -> None:
    """Reconcile all schedules periodically, until cancelled."""
    await repeat(
        "snapshot schedules",
        lambda: reconcile_all(kube, datetime.fromtimestamp(clock.wall(), UTC), is_stale),
        interval=lambda: POLL_SECONDS - clock.wall() % POLL_SECONDS,
        restart_helps=True,
        log=log,
        failure="failed to read the snapshot schedules; retrying",
    )


async def reconcile_all(kube: KubeClient, now: datetime, is_stale: IsStale | None = None) -> None:
    """Reconcile each schedule once. The failure of one is reported in its status and does not affect the others.

    Each namespace has a time limit, so one with very many schedules does not delay the others. The order is random, so
    that the same schedules are not skipped every time.
    """
    schedules = await list_schedules(kube)
    clusters = await _read_clusters(kube, is_stale)
    volumes = await list_bound_volumes(kube) if schedules or (clusters and clusters.by_driver) else {}
    wanted = await _find_defaults(kube, clusters, schedules, volumes, now) if clusters else None
    failing = await _create_defaults(kube, wanted, schedules) if wanted else 0
    # A cluster that cannot be read may have been rescued.
    holds = clusters.holds if clusters else UNKNOWN
    default_snapshots = 0
    spent: dict[str, float] = defaultdict(float)
    for schedule in random.sample(schedules, len(schedules)):
        resource = schedule.resource
        namespace = resource.namespace
        started = time.monotonic()
        must_wait = schedule.is_default and (wanted is None or default_snapshots >= DEFAULT_SNAPSHOTS_PER_ROUND)
        if must_wait or spent[namespace] > SECONDS_PER_NAMESPACE:
            failing += resource.status.get("phase") == "Failing"
            continue
        try:
            if wanted and schedule.is_default:
                status = await _reconcile_default(kube, schedule, wanted, volumes, now, holds)
                if status.last_schedule_time != resource.status.get("lastScheduleTime"):
                    default_snapshots += status.claims
            else:
                status = await _reconcile(kube, schedule, volumes, now, holds)
                await _publish(kube, resource, status, now)
            failing += status.phase == "Failing"
        # A resource in any namespace must not be able to stop the operator.
        except Exception as error:
            failing += 1
            name = f"{namespace}/{resource.name}"
            log.error("failed to reconcile a snapshot schedule; retrying", schedule=name, exc_info=error)
        spent[namespace] += time.monotonic() - started
    FAILING_SCHEDULES.set(failing)


async def _read_clusters(kube: KubeClient, is_stale: IsStale | None) -> defaults.Clusters | None:
    """Return the clusters, or None after a failure, which must not hold up the tenants' own schedules."""
    try:
        return await defaults.read_clusters(kube, is_stale)
    except (CurveError, ValidationError) as error:
        log.error("failed to read the clusters; the default schedules wait", error=str(error))
        return None


async def _find_defaults(
    kube: KubeClient,
    clusters: defaults.Clusters,
    schedules: Sequence[ListedSchedule],
    volumes: Mapping[str, BoundVolume],
    now: datetime,
) -> defaults.Defaults | None:
    """Return the default schedules that should exist, or None after a failure."""
    try:
        return await defaults.find_defaults(kube, clusters, schedules, volumes, now)
    except CurveError as error:
        log.error("failed to find the PVCs that need backups; the default schedules wait", error=str(error))
        return None


async def _create_defaults(kube: KubeClient, wanted: defaults.Defaults, schedules: list[ListedSchedule]) -> int:
    """Create the missing default schedules and add them to `schedules`. Return how many were refused."""
    refused = 0
    existing = {(each.resource.namespace, each.resource.name) for each in schedules}
    for namespace, name in wanted.volumes.keys() - existing:
        try:
            schedules.append(await defaults.create_schedule(kube, namespace, name, wanted.specs[name]))
        except CurveError as error:
            refused += 1
            log.error("failed to create a default schedule; retrying", schedule=f"{namespace}/{name}", error=str(error))
    return refused


async def _reconcile_default(
    kube: KubeClient,
    schedule: ListedSchedule,
    wanted: defaults.Defaults,
    volumes: Mapping[str, BoundVolume],
    now: datetime,
    holds: Holds,
) -> ScheduleStatus:
    """Reconcile a default schedule and return its status, or delete it if it is no longer needed."""
    namespace, name = schedule.resource.namespace, schedule.resource.name
    if spec := wanted.specs.get(name):
        schedule = await defaults.enforce_spec(kube, schedule, spec)
        covered = wanted.volumes.get((namespace, name), ())
        # Every namespace has such a schedule, so one that has nothing to do must not cost any requests.
        # It has something to do if its message still reports a hold that has ended.
        status = read_status(ScheduleStatus, schedule.resource.status)
        if not plan.is_idle(schedule.resource, len(covered), now) or holds.has_ended(status.message):
            status = await _reconcile(kube, schedule, {each: volumes[each] for each in covered}, now, holds)
            await _publish(kube, schedule.resource, status, now)
        # Without PVCs, it still has to expire their VolumeSnapshots.
        if covered or status.deleted_claims or status.phase != "Active":
            return status
    await defaults.delete_unfinished_backups(kube, namespace, name)
    await kube.delete(CurveSnapshotSchedule, name, namespace)
    return ScheduleStatus()


async def _reconcile(
    kube: KubeClient, schedule: ListedSchedule, volumes: Mapping[str, BoundVolume], now: datetime, holds: Holds = NONE
) -> ScheduleStatus:
    """Create and expire the VolumeSnapshots of one schedule, and return its new status.

    It backs up only PVCs whose PersistentVolume is in `volumes`, and treats the other ones as deleted.
    """
    resource = schedule.resource
    namespace = resource.namespace
    before = read_status(ScheduleStatus, resource.status)
    try:
        if schedule.is_oversized:
            raise InvalidArgument(
                "the label selector is too large",
                where="spec.selector",
                todo=f"Shorten it to {MAX_SELECTOR_BYTES} bytes",
            )
        spec = ScheduleSpec.model_validate(resource.spec)
        classes = await get_classes(kube, spec.volume_snapshot_class_name)
        observed = await _observe(kube, schedule, spec, classes.found, volumes, holds)
        planned = await asyncio.to_thread(plan.plan_schedule, resource, observed, now)
    except CurveError as error:
        return before.model_copy(update={"phase": "Failing", "message": str(error)})
    # New snapshots come first, because the driver waits only briefly for those that it must take at one instant.
    over_quota: list[Manifest] = []
    creation_error = await attempt_all([partial(_create, kube, each, over_quota) for each in planned.create])
    # The *upkeep* is all other changes. `mark` records when a snapshot's PVC was found to be gone. `made_room` records,
    # on a snapshot that a limit has refused, how many older ones are deleted for it.
    annotate = partial(_annotate, kube, namespace)
    upkeep = [partial(annotate, name, retention.ANNOTATION_VOLUME_DELETED, at) for name, at in planned.mark.items()]
    upkeep += [
        partial(annotate, name, retention.ANNOTATION_MADE_ROOM, str(each)) for name, each in planned.made_room.items()
    ]
    expired = set(planned.delete)
    upkeep += [partial(_expire, kube, namespace, each, observed) for each in observed.snapshots if each.name in expired]
    # The tenant has not chosen the default schedule's `keep`, so it may exceed the namespace's ResourceQuota. The quota
    # would then refuse all new backups forever, unless older VolumeSnapshots make room.
    if schedule.is_default:
        surplus = plan.choose_for_quota(observed, len(over_quota))
        upkeep += [partial(kube.delete, VolumeSnapshot, name, namespace) for name in surplus if name not in expired]
    if _must_record_keep_days(resource, spec, before=before, after=planned.status):
        # Snapshots sort by the time of their run, so the newest of each volume is stored last.
        newest = {each.volume: each.content for each in sorted(observed.snapshots) if each.ready}
        record = {contents.ANNOTATION_KEEP: str(spec.keep_deleted_days)}
        upkeep += [partial(patch_content, kube, each, annotations=record) for each in newest.values()]
    upkeep_error = await attempt_all(upkeep)

    # A step that has failed is left out of the status, so that the next round repeats it.
    generation = before.observed_generation if upkeep_error else resource.metadata.generation
    status = planned.status.model_copy(update={"observed_generation": generation})
    if creation_error:
        status = status.model_copy(update=before.model_dump(include={"last_schedule_time", "started_request"}))
    if failure := creation_error or upkeep_error:
        # A hold may be the reason why a ResourceQuota is exhausted.
        return status.model_copy(update={"phase": "Failing", "message": observed.join_with_holds([str(failure)])})
    if (missing := classes.missing_companion) and status.phase == "Active":
        message = (
            f"the VolumeSnapshotClass {missing} does not exist, so the PVCs of its driver are skipped. Create it, or "
            f"remove the annotation {names.ANNOTATION_COMPANION} from {spec.volume_snapshot_class_name}"
        )
        return status.model_copy(update={"phase": "Failing", "message": observed.join_with_holds([message])})
    return status


def _must_record_keep_days(
    resource: CurveSnapshotSchedule, spec: ScheduleSpec, *, before: ScheduleStatus, after: ScheduleStatus
) -> bool:
    """Return whether to copy `keepDeletedDays` to the newest content of each PVC now.

    The sweep copies it to all contents, but the namespace may be deleted with the schedule before the next sweep.
    """
    is_edited = resource.metadata.generation != before.observed_generation
    has_new_snapshots = after.last_successful_time != before.last_successful_time
    # A content without the value is kept for the default time, which is a risk only if the schedule asks for more.
    return is_edited or (has_new_snapshots and spec.keep_deleted_days > DEFAULT_KEEP_DELETED_DAYS)


async def _observe(
    kube: KubeClient,
    listed: ListedSchedule,
    spec: ScheduleSpec,
    classes: Mapping[str, VolumeSnapshotClass],
    volumes: Mapping[str, BoundVolume],
    holds: Holds,
) -> Observed:
    """Read and summarize the PVCs and VolumeSnapshots of a schedule."""
    schedule = listed.resource
    # The schedule's own class takes precedence over a companion of the same driver.
    by_driver = {each.driver: class_name for class_name, each in reversed(list(classes.items()))}
    # The lists are strict, so an object that cannot be decoded fails the schedules of its namespace, and no others.
    claims = []
    selector = plan.selector_query(spec.selector)
    async for claim in kube.list(PersistentVolumeClaim, schedule.namespace, labels=selector, strict=True):
        volume = volumes.get(claim.spec.volume_name)
        is_bound = claim.status.phase == "Bound" and not claim.is_deleting
        if is_bound and volume and (class_name := by_driver.get(volume.driver)):
            application = claim.metadata.labels.get(names.LABEL_INSTANCE, "")
            created = claim.metadata.creation_timestamp
            claims.append(Claim(claim.name, volume.name, class_name, _is_block(volume), application, created))
    snapshots = []
    selector = selectors.match_labels({LABEL_SCHEDULE: schedule.name})
    async for item in kube.list(VolumeSnapshot, schedule.namespace, labels=selector, strict=True):
        if snapshot := retention.parse_snapshot(item):
            snapshots.append(snapshot)
    parsed = {each: parse_class(classes[each], holds) for each in by_driver.values()}
    return Observed(parsed, claims, snapshots, volumes, listed.is_default)


def _is_block(volume: BoundVolume) -> bool:
    """Return whether a PersistentVolume is one of Curve's block volumes. The name of their driver can be changed."""
    return bool(_BLOCK_HANDLE.fullmatch(volume.handle))


async def _create(kube: KubeClient, manifest: Manifest, over_quota: list[Manifest]) -> None:
    """Create a VolumeSnapshot, and add it to `over_quota` if a ResourceQuota refuses it.

    AlreadyExists is a failure too, because somebody else may have taken the name.
    """
    try:
        await kube.create(VolumeSnapshot, manifest)
    except CurveError as error:
        if "exceeded quota" in error.what:
            over_quota.append(manifest)
        raise
    SCHEDULED_SNAPSHOTS.inc()


async def _annotate(kube: KubeClient, namespace: str, name: str, annotation: str, value: str | None) -> None:
    """Set an annotation of a VolumeSnapshot. None removes it."""
    change = {"metadata": {"annotations": {annotation: value}}}
    with suppress(NotFound):
        await kube.patch(VolumeSnapshot, name, namespace, change)


async def _expire(kube: KubeClient, namespace: str, snapshot: retention.ScheduledSnapshot, observed: Observed) -> None:
    """Delete a VolumeSnapshot, and let the sweep delete its retained data if its class allows that."""
    await kube.delete(VolumeSnapshot, snapshot.name, namespace)
    EXPIRED_SNAPSHOTS.inc()
    log.info("deleted an expired VolumeSnapshot", snapshot=f"{namespace}/{snapshot.name}")
    # The label lets the sweep delete the content without waiting for `keepDeletedDays`. It is set after the deletion,
    # so it never has to be taken back. After a crash here, the content merely stays for those days.
    if observed.classes[snapshot.class_name].delete_expired:
        state = "ready" if snapshot.ready else "failed"
        await patch_content(kube, snapshot.content, labels={contents.LABEL_EXPIRED: state})


async def _publish(kube: KubeClient, resource: CurveSnapshotSchedule, status: ScheduleStatus, now: datetime) -> None:
    """Add the Ready condition to the status, and write it if it has changed."""
    message = status.message[: retention.MAX_MESSAGE_LENGTH]
    ready = ConditionUpdate("Ready", status.phase != "Failing", status.phase, message)
    before = read_status(ScheduleStatus, resource.status).conditions
    conditions = merge_conditions([ready], before, resource.metadata.generation, now)
    status = status.model_copy(update={"conditions": conditions, "message": message})
    if status.model_dump(by_alias=True, exclude_none=True) != resource.status:
        body = {"status": status.model_dump(by_alias=True)}
        with suppress(NotFound):
            await kube.patch(CurveSnapshotSchedule, resource.name, resource.namespace, body, subresource="status")
