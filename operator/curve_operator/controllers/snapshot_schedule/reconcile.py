"""Carry out the CurveSnapshotSchedules of all namespaces.

Schedules are polled, because time drives them. The names of their VolumeSnapshots are deterministic, so a round can be
repeated after a crash, or by a second operator.

A round reconciles every schedule once: `plan` decides, and this module reads and writes. A sweep is a separate, slower
pass for the snapshots that no schedule manages any more (see `abandoned`). A companion class is the VolumeSnapshotClass
that a schedule uses for the PVCs of Curve's other CSI driver.

A run is one due time of a schedule, for which each selected PVC gets a VolumeSnapshot. A set is a group of block PVCs
whose snapshots the driver takes at one instant. A backup is a VolumeSnapshot whose class has the parameter
`type: backup`, so that its data is stored outside the cluster.

Tenants create schedules and can change their VolumeSnapshots. Only administrators can change a VolumeSnapshotClass or a
VolumeSnapshotContent (a *content*), the cluster-wide object that stands for a snapshot's data. With the policy Retain,
a content outlives its VolumeSnapshot. A backup therefore expires in two steps: a round deletes the VolumeSnapshot and
labels the content, and a sweep deletes the content with the data. The sweep first checks the content itself, because
the round has decided from objects that a tenant can influence.

A schedule's `keepDeletedDays` is how long its snapshots outlive their PVC or their namespace. A tenant can also request
a run at once by changing an annotation, and `status.started_request` is the last value that has started one.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import Manifest, ObjectMeta
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_operator import names
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS, ScheduleSpec, ScheduleStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.snapshot_schedule import abandoned, plan, retention
from curve_operator.metrics import EXPIRED_SNAPSHOTS, FAILING_SCHEDULES, SCHEDULED_SNAPSHOTS
from curve_operator.model.actions import ConditionUpdate
from curve_operator.status.publisher import merge_conditions
from curve_storage.aio.repeat import repeat
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.snapshot_schedule")

POLL_SECONDS = 20.0
SWEEP_SECONDS = 300.0
SECONDS_PER_NAMESPACE = 10.0
"""The time after which a round leaves the remaining schedules of a namespace to later rounds."""
ANNOTATION_DELETE_EXPIRED = f"{names.GROUP}/delete-expired"
"""On a VolumeSnapshotClass, "true" lets schedules delete the data of expired snapshots despite the policy Retain."""
ANNOTATION_MINIMUM_DAYS = f"{names.GROUP}/minimum-days"
"""On a VolumeSnapshotClass, which tenants cannot change, the age before which schedules delete no ready snapshot."""
DEFAULT_MINIMUM_DAYS = 7
"""The minimum age in a class that lets schedules delete retained data."""
_BLOCK_HANDLE = re.compile(r"1\.[\w-]+\.[\w@-]+\.[0-9a-f]+")
"""The CSI ID of a block volume: version, cluster, pool and number. The pool of a local volume is POOL@NODE."""
_MAX_SELECTOR_BYTES = 8192
_BEING_DELETED = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"
"""The sidecar deletes a content only if it has this annotation, which is missing if finalizers were removed by hand."""


@dataclass(frozen=True)
class ListedSchedule:
    """A schedule without the parts whose size a tenant controls. `is_oversized` means that its selector was dropped."""

    resource: CurveSnapshotSchedule
    is_oversized: bool = False


@dataclass(frozen=True, slots=True)
class BoundVolume:
    """A PersistentVolume that has a PVC, with its CSI driver and the ID that the driver has given to it."""

    name: str
    driver: str
    handle: str


async def serve(kube: KubeClient, clock: Clock) -> None:
    """Reconcile all schedules periodically, until cancelled."""
    await repeat(
        "snapshot schedules",
        lambda: reconcile_all(kube, datetime.fromtimestamp(clock.wall(), UTC)),
        interval=lambda: POLL_SECONDS - clock.wall() % POLL_SECONDS,
        restart_helps=True,
        log=log,
        failure="failed to read the snapshot schedules; retrying",
    )


async def keep_sweeping(kube: KubeClient, clock: Clock) -> None:
    """Periodically expire the snapshots that a schedule has created but none manages any more, until cancelled."""
    await repeat(
        "abandoned snapshots",
        lambda: sweep(kube, datetime.fromtimestamp(clock.wall(), UTC)),
        interval=SWEEP_SECONDS,
        restart_helps=True,
        log=log,
        failure="failed to expire abandoned snapshots; retrying",
    )


async def sweep(kube: KubeClient, now: datetime) -> None:
    """Find the snapshots that no schedule manages any more, count their age, and delete those that have expired.

    This also deletes the data of backups that a schedule has expired. Raises the first error.

    The steps are:

    1. List the VolumeSnapshots, the schedules and the bound volumes.
    2. List the contents, and select those that may be abandoned or have outdated annotations.
    3. Find out which classes each schedule still manages.
    4. Let `abandoned.plan_sweep` decide, and then annotate and delete.

    A snapshot that is taken between steps 1 and 2 looks abandoned in this sweep. That is harmless, because only whole
    days count towards its expiry.
    """
    # The keys of `labels` are the UIDs of all VolumeSnapshots. Each value is the name of its schedule, or "".
    try:
        labels = {
            item.uid: sys.intern(item.metadata.labels.get(plan.LABEL_SCHEDULE, ""))
            async for item in kube.list(VolumeSnapshot)
        }
    # The VolumeSnapshot CRDs are not installed.
    except NotFound:
        return
    specs = await _list_specs(kube)
    bound = {each.handle for each in (await _list_bound_volumes(kube)).values()}
    observed = abandoned.Observed(labels, {key: spec.keep_deleted_days for key, spec in specs.items()}, bound)
    # To bound its memory, the selection keeps a random sample if there are too many. Later sweeps get the others.
    selection = abandoned.Selection(observed, random.Random())
    # A strict list fails on an object that cannot be decoded, instead of skipping it. Such a content might refer to the
    # backup of another one, as the content for a restore does, and that backup must then be kept.
    async for content in kube.list(VolumeSnapshotContent, strict=True):
        selection.add(content)
    # A schedule may have recorded a higher keepDeletedDays during that long list, which must not be overwritten.
    specs = await _list_specs(kube)
    selection.observed = replace(observed, keep_days={key: spec.keep_deleted_days for key, spec in specs.items()})
    classes: dict[str, plan.SnapshotClass] = {}
    # A schedule names one class, but manages the snapshots of its companion too. `covered` maps the one to both.
    covered: dict[str, list[str]] = {}
    for name in selection.class_names:
        # The snapshots of a class that is missing or invalid are kept.
        with suppress(NotFound, InvalidArgument):
            found, missing = await _get_classes(kube, name)
            classes[name] = _parse_class(found[name])
            # `missing` names a companion that does not exist. Otherwise it is "", which matches no class.
            covered[name] = [*found, missing]
    # `managed` maps each schedule to the classes whose snapshots it expires itself, so the sweep must skip them. None
    # makes the sweep skip all its snapshots, because it is suspended or its classes are not known here.
    managed = {
        key: None if spec.suspend else covered.get(spec.volume_snapshot_class_name) for key, spec in specs.items()
    }
    planned = await asyncio.to_thread(abandoned.plan_sweep, selection, classes, managed, now)
    changes = [partial(_patch_content, kube, name, annotations=each) for name, each in planned.annotate.items()]
    changes += [partial(_expire_abandoned, kube, each, each.uid in labels) for each in planned.expired]
    if failure := await _attempt_all(changes):
        raise failure


async def _list_specs(kube: KubeClient) -> dict[tuple[str, str], ScheduleSpec]:
    """Return the spec of each schedule by namespace and name."""
    resources = (each.resource for each in await _list_schedules(kube))
    return {(each.namespace, each.name): ScheduleSpec.model_validate(each.spec) for each in resources}


def _summarize_schedule(item: CurveSnapshotSchedule) -> ListedSchedule:
    """Drop the parts of a schedule whose size a tenant controls."""
    request = item.metadata.annotations.get(names.ANNOTATION_RUN_NOW, "")[: retention.MAX_VALUE_LENGTH]
    metadata = ObjectMeta(
        name=item.name,
        namespace=item.namespace,
        generation=item.metadata.generation,
        creation_timestamp=item.metadata.creation_timestamp,
        annotations={names.ANNOTATION_RUN_NOW: request},
    )
    is_oversized = len(json.dumps(item.spec.get("selector"))) > _MAX_SELECTOR_BYTES
    spec = {**item.spec, "selector": None} if is_oversized else item.spec
    return ListedSchedule(CurveSnapshotSchedule(metadata=metadata, spec=spec, status=item.status), is_oversized)


async def _list_schedules(kube: KubeClient) -> list[ListedSchedule]:
    """Return the schedules of all namespaces."""
    return [_summarize_schedule(item) async for item in kube.list(CurveSnapshotSchedule, missing_ok=True)]


async def _patch_content(kube: KubeClient, name: str, **metadata: Mapping[str, str | None]) -> None:
    with suppress(NotFound):
        await kube.patch(VolumeSnapshotContent, name, "", {"metadata": metadata})


async def _expire_abandoned(kube: KubeClient, content: abandoned.Content, has_snapshot: bool) -> None:
    """Delete the VolumeSnapshot. If that is gone and has left its content, delete the content and its data."""
    # A long sweep may have listed it many minutes ago. An administrator may have exempted it from expiry since, in
    # which case `parse_content` returns None. Or it has completed, and must no longer be deleted as a failed backup.
    item = await kube.get(VolumeSnapshotContent, content.name)
    if item is None or (current := abandoned.parse_content(item)) is None or current.ready != content.ready:
        return
    if has_snapshot:
        await kube.delete(VolumeSnapshot, content.snapshot, content.namespace)
        EXPIRED_SNAPSHOTS.inc()
    else:
        change = {"metadata": {"annotations": {_BEING_DELETED: "yes"}}, "spec": {"deletionPolicy": "Delete"}}
        await kube.patch(VolumeSnapshotContent, content.name, "", change, version=item.metadata.resource_version)
        await kube.delete(VolumeSnapshotContent, content.name)
    log.info("deleted an expired snapshot", snapshot=f"{content.namespace}/{content.snapshot}", content=content.name)


async def reconcile_all(kube: KubeClient, now: datetime) -> None:
    """Reconcile each schedule once. The failure of one is reported in its status and does not affect the others.

    Each namespace has a time limit, so one with very many schedules does not delay the others. The order is random, so
    that the same schedules are not skipped every time.
    """
    schedules = await _list_schedules(kube)
    volumes = await _list_bound_volumes(kube) if schedules else {}
    failing = 0
    spent: dict[str, float] = defaultdict(float)
    for schedule in random.sample(schedules, len(schedules)):
        resource = schedule.resource
        namespace = resource.namespace
        started = time.monotonic()
        if spent[namespace] > SECONDS_PER_NAMESPACE:
            failing += resource.status.get("phase") == "Failing"
            continue
        try:
            status = await _reconcile(kube, schedule, volumes, now)
            await _publish(kube, resource, status, now)
            failing += status.phase == "Failing"
        # A resource in any namespace must not be able to stop the operator.
        except Exception as error:
            failing += 1
            name = f"{namespace}/{resource.name}"
            log.error("failed to reconcile a snapshot schedule; retrying", schedule=name, exc_info=error)
        spent[namespace] += time.monotonic() - started
    FAILING_SCHEDULES.set(failing)


async def _list_bound_volumes(kube: KubeClient) -> dict[str, BoundVolume]:
    """Return the PersistentVolumes that have a PVC, by name."""
    # The list is strict, because the snapshots of a volume that is missing from the result expire.
    return {
        item.name: BoundVolume(item.name, item.driver, item.handle)
        async for item in kube.list(PersistentVolume, strict=True)
        if item.status.phase == "Bound"
    }


async def _reconcile(
    kube: KubeClient, schedule: ListedSchedule, volumes: Mapping[str, BoundVolume], now: datetime
) -> ScheduleStatus:
    """Create and expire the VolumeSnapshots of one schedule, and return its new status."""
    resource = schedule.resource
    namespace = resource.namespace
    before = read_status(ScheduleStatus, resource.status)
    try:
        if schedule.is_oversized:
            raise InvalidArgument(
                "the label selector is too large",
                where="spec.selector",
                todo=f"Shorten it to {_MAX_SELECTOR_BYTES} bytes",
            )
        spec = ScheduleSpec.model_validate(resource.spec)
        classes, missing = await _get_classes(kube, spec.volume_snapshot_class_name)
        observed = await _observe(kube, resource, spec, classes, volumes)
        planned = await asyncio.to_thread(plan.plan_schedule, resource, observed, now)
    except CurveError as error:
        return before.model_copy(update={"phase": "Failing", "message": str(error)})
    # The snapshots of a run come first, because the driver waits only briefly for the members of a set.
    failure = await _attempt_all([partial(_create, kube, each) for each in planned.create])
    # A failed step is retried by not recording it in the status. The two steps are independent:
    #
    #   Error           Step                                  Fields that keep their old values
    #   failure         creating the snapshots of the run     those in `undone`, so the run stays due
    #   later_failure   marking, expiring and annotating      `observed_generation`, so an edit still counts as new
    undone = before.model_dump(include={"last_schedule_time", "started_request"}) if failure else {}
    changes = [partial(_mark, kube, namespace, *each) for each in planned.mark.items()]
    expired = set(planned.delete)
    changes += [
        partial(_expire, kube, namespace, each, observed) for each in observed.snapshots if each.name in expired
    ]
    # `keepDeletedDays` must outlast the schedule, so sweeps copy it to the contents. But the namespace may be deleted
    # before the next sweep. The value is therefore recorded now, on the newest ready snapshot of each PVC:
    #
    #   - After an edit, because the value may have changed.
    #   - After a run, if it exceeds the default. The new contents have no value yet, and so would get the default.
    has_succeeded = planned.status.last_successful_time != before.last_successful_time
    is_edited = resource.metadata.generation != before.observed_generation
    if is_edited or (has_succeeded and spec.keep_deleted_days > DEFAULT_KEEP_DELETED_DAYS):
        # Snapshots sort by the time of their run, so the newest of each volume is stored last.
        newest = {each.volume: each.content for each in sorted(observed.snapshots) if each.ready}
        record = {abandoned.ANNOTATION_KEEP: str(spec.keep_deleted_days)}
        changes += [partial(_patch_content, kube, each, annotations=record) for each in newest.values()]
    later_failure = await _attempt_all(changes)
    generation = before.observed_generation if later_failure else resource.metadata.generation
    status = planned.status.model_copy(update={"observed_generation": generation})
    if failure := failure or later_failure:
        return status.model_copy(update={**undone, "phase": "Failing", "message": str(failure)})
    if missing and status.phase == "Active":
        message = (
            f"the VolumeSnapshotClass {missing} does not exist, so the PVCs of its driver are skipped. Create it, or "
            f"remove the annotation {names.ANNOTATION_COMPANION} from {spec.volume_snapshot_class_name}"
        )
        return status.model_copy(update={"phase": "Failing", "message": message})
    return status


async def _observe(
    kube: KubeClient,
    schedule: CurveSnapshotSchedule,
    spec: ScheduleSpec,
    classes: Mapping[str, VolumeSnapshotClass],
    volumes: Mapping[str, BoundVolume],
) -> plan.Observed:
    """Read and summarize the PVCs and VolumeSnapshots of a schedule."""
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
            claims.append(plan.Claim(claim.name, volume.name, class_name, _is_block(volume), application))
    snapshots = []
    selector = selectors.match_labels({plan.LABEL_SCHEDULE: schedule.name})
    async for item in kube.list(VolumeSnapshot, schedule.namespace, labels=selector, strict=True):
        if snapshot := retention.parse_snapshot(item):
            snapshots.append(snapshot)
    return plan.Observed({each: _parse_class(classes[each]) for each in by_driver.values()}, claims, snapshots, volumes)


async def _get_classes(kube: KubeClient, name: str) -> tuple[dict[str, VolumeSnapshotClass], str]:
    """Return a class and its companion by name, and the name of the companion if it is missing. Raises NotFound."""
    snapshot_class = await kube.get(VolumeSnapshotClass, name)
    if snapshot_class is None:
        raise NotFound(
            f"the VolumeSnapshotClass {name} does not exist",
            where="spec.volumeSnapshotClassName",
            todo="Choose one from `kubectl get volumesnapshotclasses`",
        )
    other = snapshot_class.metadata.annotations.get(names.ANNOTATION_COMPANION, "")
    if other and (companion := await kube.get(VolumeSnapshotClass, other)):
        return {name: snapshot_class, other: companion}, ""
    return {name: snapshot_class}, other


def _is_block(volume: BoundVolume) -> bool:
    """Return whether a PersistentVolume is one of Curve's block volumes. The name of their driver can be changed."""
    return bool(_BLOCK_HANDLE.fullmatch(volume.handle))


def _parse_class(snapshot_class: VolumeSnapshotClass) -> plan.SnapshotClass:
    """Summarize a VolumeSnapshotClass. Raises InvalidArgument if its minimum age is not a number."""
    annotations = snapshot_class.metadata.annotations
    delete_expired = annotations.get(ANNOTATION_DELETE_EXPIRED) == "true"
    days = annotations.get(ANNOTATION_MINIMUM_DAYS, str(DEFAULT_MINIMUM_DAYS if delete_expired else 0))
    if not re.fullmatch("[0-9]{1,5}", days):
        raise InvalidArgument(
            f"the annotation {ANNOTATION_MINIMUM_DAYS} is {days!r}",
            where=f"VolumeSnapshotClass {snapshot_class.name}",
            todo="Set it to a whole number of days",
        )
    is_local = snapshot_class.parameters.get("type") != "backup"
    return plan.SnapshotClass(int(days), is_local, delete_expired)


async def _attempt_all(changes: Sequence[Callable[[], Awaitable[None]]]) -> CurveError | None:
    """Attempt every change, so that one refusal does not affect the other PVCs, and return the first error."""
    errors = []
    for change in changes:
        try:
            await change()
        except CurveError as error:
            errors.append(error)
    return errors[0] if errors else None


async def _create(kube: KubeClient, manifest: Manifest) -> None:
    """Create a VolumeSnapshot. AlreadyExists is a failure, because somebody else may have taken the name."""
    await kube.create(VolumeSnapshot, manifest)
    SCHEDULED_SNAPSHOTS.inc()


async def _mark(kube: KubeClient, namespace: str, name: str, deleted: str | None) -> None:
    """Record on a VolumeSnapshot when its PVC was found to be gone. None removes that annotation."""
    change = {"metadata": {"annotations": {retention.ANNOTATION_VOLUME_DELETED: deleted}}}
    with suppress(NotFound):
        await kube.patch(VolumeSnapshot, name, namespace, change)


async def _expire(
    kube: KubeClient, namespace: str, snapshot: retention.ScheduledSnapshot, observed: plan.Observed
) -> None:
    """Delete a VolumeSnapshot, and let `sweep` delete its retained data if its class allows that."""
    await kube.delete(VolumeSnapshot, snapshot.name, namespace)
    EXPIRED_SNAPSHOTS.inc()
    log.info("deleted an expired VolumeSnapshot", snapshot=f"{namespace}/{snapshot.name}")
    # The label comes last, so it never has to be taken back. After a crash here, the backup expires as abandoned.
    if observed.classes[snapshot.class_name].delete_expired:
        state = "ready" if snapshot.ready else "failed"
        await _patch_content(kube, snapshot.content, labels={abandoned.LABEL_EXPIRED: state})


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
