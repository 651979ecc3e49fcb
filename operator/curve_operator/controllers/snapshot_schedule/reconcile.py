"""Carry out the CurveSnapshotSchedules of all namespaces.

Schedules are polled, because time drives them. The names of their VolumeSnapshots are deterministic, so a round can be
repeated after a crash, or by a second operator.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime

from curve_kube.client import Manifest
from curve_operator import names
from curve_operator.api.cluster_status import Condition, ConditionStatus
from curve_operator.api.snapshot_schedule import ScheduleSpec, ScheduleStatus
from curve_operator.controllers.snapshot_schedule import plan
from curve_operator.kube.client import KubeClient
from curve_operator.metrics import FAILING_SCHEDULES, SCHEDULED_SNAPSHOTS
from curve_storage.aio.pacing import cooperatively
from curve_storage.clock import Clock
from curve_storage.errors import AlreadyExists, CurveError, NotFound
from curve_storage.telemetry import logs

log = logs.get("curve_operator.snapshot_schedule")

POLL_SECONDS = 20.0
SECONDS_PER_NAMESPACE = 10.0
"""The time after which a round leaves the remaining schedules of a namespace to later rounds."""
ANNOTATION_DELETE_EXPIRED = f"{names.GROUP}/delete-expired"
"""On a VolumeSnapshotClass, "true" lets schedules delete the data of expired snapshots despite the policy Retain."""
ANNOTATION_COMPANION = f"{names.GROUP}/companion-class"
"""On a VolumeSnapshotClass, this names the class that its schedules use for the PVCs of another driver."""
_MAX_MESSAGE_LENGTH = 2000


async def serve(kube: KubeClient, clock: Clock) -> None:
    """Reconcile all schedules periodically, until cancelled."""
    while True:
        try:
            await reconcile_all(kube, datetime.fromtimestamp(clock.wall(), UTC))
        except CurveError as error:
            log.warning("failed to read the snapshot schedules; retrying", reason=str(error))
        await asyncio.sleep(POLL_SECONDS - clock.wall() % POLL_SECONDS)


async def reconcile_all(kube: KubeClient, now: datetime) -> None:
    """Reconcile each schedule once. The failure of one is reported in its status and does not affect the others.

    A namespace with very many schedules delays only its own. The order is random, so that each of them gets its turn.
    """
    schedules = await kube.list_custom(names.SCHEDULE_KIND)
    drivers = await _drivers_of_volumes(kube) if schedules else {}
    failing = 0
    spent: dict[str, float] = defaultdict(float)
    for resource in random.sample(schedules, len(schedules)):
        namespace, started = resource["metadata"]["namespace"], time.monotonic()
        if spent[namespace] > SECONDS_PER_NAMESPACE:
            failing += (resource.get("status") or {}).get("phase") == "Failing"
            continue
        try:
            status = await _reconcile(kube, resource, drivers, now)
            await _publish(kube, resource, status, now)
            failing += status.phase == "Failing"
        # A resource in any namespace must not be able to stop the operator.
        except Exception as error:
            failing += 1
            name = f"{namespace}/{resource['metadata']['name']}"
            log.error("failed to reconcile a snapshot schedule; retrying", schedule=name, exc_info=error)
        spent[namespace] += time.monotonic() - started
    FAILING_SCHEDULES.set(failing)


async def _drivers_of_volumes(kube: KubeClient) -> dict[str, str]:
    """Return the CSI driver of each PersistentVolume by the volume's name."""

    def summarize(item: Manifest) -> Manifest:
        return {"name": item["metadata"]["name"], "driver": item["spec"].get("csi", {}).get("driver", "")}

    return {each["name"]: each["driver"] for each in await kube.list("v1", "PersistentVolume", keep=summarize)}


async def _reconcile(kube: KubeClient, resource: Manifest, drivers: dict[str, str], now: datetime) -> ScheduleStatus:
    namespace, name = resource["metadata"]["namespace"], resource["metadata"]["name"]
    try:
        spec = ScheduleSpec.model_validate(resource["spec"])
        classes, missing = await _get_classes(kube, spec.volume_snapshot_class_name)
        # The schedule's own class takes precedence over a companion of the same driver.
        by_driver = {each["driver"]: class_name for class_name, each in reversed(classes.items())}
        claims = {
            claim["metadata"]["name"]: by_driver[driver]
            for claim in await kube.list("v1", "PersistentVolumeClaim", namespace, plan.selector_query(spec.selector))
            if claim["status"].get("phase") == "Bound"
            and not claim["metadata"].get("deletionTimestamp")
            and (driver := drivers.get(claim["spec"].get("volumeName"))) in by_driver
        }
        items = await kube.list(names.SNAPSHOT_API, "VolumeSnapshot", namespace, f"{plan.LABEL_SCHEDULE}={name}")
        snapshots = [each async for item in cooperatively(items) if (each := plan.parse_snapshot(item))]
        planned = await asyncio.to_thread(plan.plan_schedule, resource, [*by_driver.values()], claims, snapshots, now)
        to_delete = set(planned.delete)
        expired = [item async for item in cooperatively(items) if item["metadata"]["name"] in to_delete]
        await _apply(kube, classes, expired, planned.create)
    except CurveError as error:
        # The time of the last run does not advance, so the next round tries again.
        before = ScheduleStatus.model_validate(resource.get("status") or {})
        return before.model_copy(update={"phase": "Failing", "message": str(error)})
    if missing and planned.status.phase == "Active":
        message = (
            f"the VolumeSnapshotClass {missing} does not exist, so the PVCs of its driver are skipped. Create it, or "
            f"remove the annotation {ANNOTATION_COMPANION} from {spec.volume_snapshot_class_name}"
        )
        return planned.status.model_copy(update={"phase": "Failing", "message": message})
    return planned.status


async def _get_classes(kube: KubeClient, name: str) -> tuple[dict[str, Manifest], str]:
    """Return a class and its companion by name, and the name of the companion if it is missing. Raises NotFound."""
    snapshot_class = await kube.get(names.SNAPSHOT_API, "VolumeSnapshotClass", name)
    if snapshot_class is None:
        raise NotFound(
            f"the VolumeSnapshotClass {name} does not exist",
            where="spec.volumeSnapshotClassName",
            todo="Choose one from `kubectl get volumesnapshotclasses`",
        )
    other = (snapshot_class["metadata"].get("annotations") or {}).get(ANNOTATION_COMPANION, "")
    if other and (companion := await kube.get(names.SNAPSHOT_API, "VolumeSnapshotClass", other)):
        return {name: snapshot_class, other: companion}, ""
    return {name: snapshot_class}, other


async def _apply(kube: KubeClient, classes: dict[str, Manifest], expired: list[Manifest], new: list[Manifest]) -> None:
    """Attempt every change, so that one refusal does not affect the other PVCs, and then raise the first error."""
    errors = []
    for item in expired:
        try:
            await _expire(kube, classes[item["spec"]["volumeSnapshotClassName"]], item["metadata"])
        except CurveError as error:
            errors.append(error)
    for manifest in new:
        try:
            with suppress(AlreadyExists):
                await kube.create(manifest)
                SCHEDULED_SNAPSHOTS.inc()
        except CurveError as error:
            errors.append(error)
    if errors:
        raise errors[0]


async def _expire(kube: KubeClient, snapshot_class: Manifest, metadata: Manifest) -> None:
    """Delete the VolumeSnapshot with this metadata, and also its retained data if its class allows that."""
    if (snapshot_class["metadata"].get("annotations") or {}).get(ANNOTATION_DELETE_EXPIRED) == "true":
        # The snapshot controller uses this name. Unlike the one in the status, it cannot refer to another's content.
        name = f"snapcontent-{metadata['uid']}"
        content = await kube.get(names.SNAPSHOT_API, "VolumeSnapshotContent", name)
        spec = content["spec"] if content is not None else {}
        # A tenant can change the class of a VolumeSnapshot, but not that of its content.
        is_same_class = spec.get("volumeSnapshotClassName") == snapshot_class["metadata"]["name"]
        if is_same_class and spec["deletionPolicy"] == "Retain":
            change = {"spec": {"deletionPolicy": "Delete"}}
            await kube.patch(names.SNAPSHOT_API, "VolumeSnapshotContent", name, "", change)
            # The snapshot controller reads the policy from its cache, so the deletion waits for the next round.
            return
    await kube.delete(names.SNAPSHOT_API, "VolumeSnapshot", metadata["name"], metadata["namespace"])
    log.info("deleted an expired VolumeSnapshot", snapshot=f"{metadata['namespace']}/{metadata['name']}")


async def _publish(kube: KubeClient, resource: Manifest, status: ScheduleStatus, now: datetime) -> None:
    """Add the Ready condition to the status, and write it if it has changed."""
    metadata, message = resource["metadata"], status.message[:_MAX_MESSAGE_LENGTH]
    ready: ConditionStatus = "False" if status.phase == "Failing" else "True"
    unchanged = (each.last_transition_time for each in status.conditions if each.status == ready)
    condition = Condition(
        type="Ready",
        status=ready,
        reason=status.phase,
        message=message,
        last_transition_time=next(unchanged, plan.timestamp(now)),
        observed_generation=metadata["generation"],
    )
    status = status.model_copy(
        update={"conditions": [condition], "message": message, "observed_generation": metadata["generation"]}
    )
    if status.model_dump(by_alias=True, exclude_none=True) != resource.get("status"):
        body = {"status": status.model_dump(by_alias=True)}
        with suppress(NotFound):
            await kube.patch(
                names.API, names.SCHEDULE_KIND, metadata["name"], metadata["namespace"], body, subresource="status"
            )
