"""Read and patch the Kubernetes objects that both the reconciles of schedules and the sweeps need.

A *schedule* is a CurveSnapshotSchedule, which takes VolumeSnapshots of PVCs and deletes them when they *expire*. Any
tenant can create one, so the operator keeps only the parts of a schedule that have a bounded size.

A *sweep* is a periodic pass that expires the snapshots which no schedule manages any more.

A *companion* is the VolumeSnapshotClass that a schedule uses for the PVCs of Curve's other CSI driver. The class that
the schedule names refers to it with an annotation.
"""

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.snapshots import VolumeSnapshotClass, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume
from curve_operator import names
from curve_operator.controllers.snapshot_schedule import retention
from curve_operator.controllers.snapshot_schedule.holds import Holds
from curve_operator.controllers.snapshot_schedule.observed import SnapshotClass
from curve_operator.schedule_coverage import is_default_schedule
from curve_storage.errors import CurveError, InvalidArgument, NotFound

ANNOTATION_DELETE_EXPIRED = f"{names.GROUP}/delete-expired"
"""On a VolumeSnapshotClass, "true" lets schedules delete the data of expired snapshots despite the policy Retain."""
ANNOTATION_MINIMUM_DAYS = f"{names.GROUP}/minimum-days"
"""On a VolumeSnapshotClass, which tenants cannot change, the age before which schedules delete no ready snapshot."""
DEFAULT_MINIMUM_DAYS = 7
"""The minimum age in a class that lets schedules delete retained data."""
MAX_SELECTOR_BYTES = 8192


@dataclass(frozen=True)
class ListedSchedule:
    """A schedule without the parts whose size a tenant controls.

    `is_oversized` means that its selector was dropped, and `is_default` that the operator has created it.
    """

    resource: CurveSnapshotSchedule
    is_oversized: bool = False
    is_default: bool = False


@dataclass(frozen=True, slots=True)
class BoundVolume:
    """A PersistentVolume that has a PVC, with its CSI driver and the ID that the driver has given to it."""

    name: str
    driver: str
    handle: str


@dataclass(frozen=True)
class ScheduleClasses:
    """A schedule's class and its companion, by name. `missing_companion` names one that does not exist, or is ""."""

    found: dict[str, VolumeSnapshotClass]
    missing_companion: str = ""


async def list_schedules(kube: KubeClient) -> list[ListedSchedule]:
    """Return the schedules of all namespaces."""
    return [summarize_schedule(item) async for item in kube.list(CurveSnapshotSchedule, missing_ok=True)]


def summarize_schedule(item: CurveSnapshotSchedule) -> ListedSchedule:
    """Drop the parts of a schedule whose size a tenant controls."""
    request = item.metadata.annotations.get(names.ANNOTATION_RUN_NOW, "")[: retention.MAX_VALUE_LENGTH]
    metadata = ObjectMeta(
        name=item.name,
        namespace=item.namespace,
        generation=item.metadata.generation,
        creation_timestamp=item.metadata.creation_timestamp,
        annotations={names.ANNOTATION_RUN_NOW: request},
    )
    is_oversized = len(json.dumps(item.spec.get("selector"))) > MAX_SELECTOR_BYTES
    spec = {**item.spec, "selector": None} if is_oversized else item.spec
    resource = CurveSnapshotSchedule(metadata=metadata, spec=spec, status=item.status)
    return ListedSchedule(resource, is_oversized, is_default_schedule(item))


async def list_bound_volumes(kube: KubeClient) -> dict[str, BoundVolume]:
    """Return the PersistentVolumes that have a PVC, by name."""
    # The list is strict, because the snapshots of a volume that is missing from the result expire.
    return {
        item.name: BoundVolume(item.name, item.driver, item.handle)
        async for item in kube.list(PersistentVolume, strict=True)
        if item.status.phase == "Bound"
    }


async def get_classes(kube: KubeClient, name: str) -> ScheduleClasses:
    """Return a class and its companion. Raises NotFound."""
    snapshot_class = await kube.get(VolumeSnapshotClass, name)
    if snapshot_class is None:
        raise NotFound(
            f"the VolumeSnapshotClass {name} does not exist",
            where="spec.volumeSnapshotClassName",
            todo="Choose one from `kubectl get volumesnapshotclasses`",
        )
    other = snapshot_class.metadata.annotations.get(names.ANNOTATION_COMPANION, "")
    if other and (companion := await kube.get(VolumeSnapshotClass, other)):
        return ScheduleClasses({name: snapshot_class, other: companion})
    return ScheduleClasses({name: snapshot_class}, missing_companion=other)


def parse_class(snapshot_class: VolumeSnapshotClass, holds: Holds) -> SnapshotClass:
    """Summarize a VolumeSnapshotClass. Raises InvalidArgument if its minimum age is not a number.

    `holds` says for each CSI driver why none of its ready snapshots may expire at present, or "" if they may. They are
    held while they may be the last copy of writes that the cluster has lost in a rescue from a minority of replicas.
    """
    annotations = snapshot_class.metadata.annotations
    delete_expired = annotations.get(ANNOTATION_DELETE_EXPIRED) == "true"
    days = annotations.get(ANNOTATION_MINIMUM_DAYS, str(DEFAULT_MINIMUM_DAYS if delete_expired else 0))
    if not re.fullmatch("[0-9]{1,5}", days):
        raise InvalidArgument(
            f"the annotation {ANNOTATION_MINIMUM_DAYS} is {days!r}",
            where=f"VolumeSnapshotClass {snapshot_class.name}",
            todo="Set it to a whole number of days",
        )
    # A snapshot that is not a backup is stored with its volume. This is unrelated to local volumes.
    is_local = snapshot_class.parameters.get("type") != "backup"
    is_retained = snapshot_class.deletion_policy == "Retain"
    return SnapshotClass(int(days), is_local, delete_expired, is_retained, holds.get(snapshot_class.driver))


async def patch_content(kube: KubeClient, name: str, **metadata: Mapping[str, str | None]) -> None:
    with suppress(NotFound):
        await kube.patch(VolumeSnapshotContent, name, "", {"metadata": metadata})


async def attempt_all(changes: Sequence[Callable[[], Awaitable[None]]]) -> CurveError | None:
    """Attempt every change, so that one refusal does not affect the other PVCs, and return the first error."""
    errors = []
    for change in changes:
        try:
            await change()
        except CurveError as error:
            errors.append(error)
    return errors[0] if errors else None
