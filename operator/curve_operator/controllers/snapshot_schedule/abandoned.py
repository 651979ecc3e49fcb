"""Decide when abandoned snapshots expire, which a schedule has created but none manages.

A snapshot is abandoned if its VolumeSnapshot was deleted, as with its namespace, or if both its schedule and its PVC
are gone. The state is kept on the VolumeSnapshotContent, which outlives the namespace and which tenants cannot change.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS
from curve_operator.controllers.snapshot_schedule.plan import SnapshotClass
from curve_operator.controllers.snapshot_schedule.retention import Ages, timestamp

ANNOTATION_KEEP = f"{names.GROUP}/keep-deleted-days"
"""The `keepDeletedDays` of the schedule unless that is the default. Any value other than a number prevents expiry."""
ANNOTATION_ABANDONED = f"{names.GROUP}/abandoned-days"
"""DAYS/TIME: the snapshot had been abandoned for DAYS at TIME. Days are counted one by one, because clocks can jump."""
FOREVER = "forever"
_SCHEDULED_NAME = re.compile(r"(.+)-[0-9]{8}-[0-9]{4}-[0-9a-f]{10}")
_DAYS = re.compile("[0-9]{1,5}")


@dataclass(frozen=True, slots=True)
class Content:
    """A VolumeSnapshotContent, with the `namespace`, name and `uid` of its VolumeSnapshot.

    `series` is equal for the snapshots that one schedule has taken of one PVC.
    """

    name: str
    namespace: str
    snapshot: str
    uid: str
    series: str
    class_name: str
    handle: str
    keep: str
    abandoned: str


@dataclass(frozen=True)
class Owner:
    """A schedule. `classes` has those whose snapshots it manages, or is None if they must all be left to it."""

    keep_deleted_days: int
    classes: Collection[str] | None


@dataclass(frozen=True)
class Observed:
    """The state of all namespaces.

    Attributes:
        labels: The name of the schedule, or "", for the UID of every VolumeSnapshot. It was read after `contents`.
        owners: The schedules by namespace and name.
        bound: The handles of the PersistentVolumes that have a PVC.
    """

    contents: Sequence[Content]
    labels: Mapping[str, str]
    owners: Mapping[tuple[str, str], Owner]
    classes: Mapping[str, SnapshotClass]
    bound: Collection[str]


@dataclass(frozen=True)
class SweepPlan:
    """The new annotations of contents by name, where None removes one, and the contents that have expired."""

    annotate: dict[str, dict[str, str | None]] = field(default_factory=dict)
    expired: list[Content] = field(default_factory=list)


def parse_content(item: Mapping[str, Any]) -> Content | None:
    """Summarize a VolumeSnapshotContent, or return None if it is being deleted or no schedule has requested it."""
    metadata, spec = item["metadata"], item["spec"]
    reference, annotations = spec["volumeSnapshotRef"], metadata.get("annotations") or {}
    match = _SCHEDULED_NAME.fullmatch(reference.get("name", ""))
    # One that an administrator or Velero has created for an existing snapshot has no volume handle.
    if (
        not match
        or not spec["source"].get("volumeHandle")
        or not reference.get("uid")
        or "deletionTimestamp" in metadata
    ):
        return None
    return Content(
        name=metadata["name"],
        namespace=reference["namespace"],
        snapshot=reference["name"],
        uid=reference["uid"],
        series=f"{reference['namespace']}/{match[1]}",
        class_name=spec.get("volumeSnapshotClassName", ""),
        handle=spec["source"]["volumeHandle"],
        keep=annotations.get(ANNOTATION_KEEP, ""),
        abandoned=annotations.get(ANNOTATION_ABANDONED, ""),
    )


def plan_sweep(observed: Observed, now: datetime) -> SweepPlan:
    """Record what must be known once a schedule is gone, and age the abandoned snapshots."""
    # The newest snapshot may have been abandoned before anything was recorded on it.
    longest: dict[str, int] = defaultdict(lambda: DEFAULT_KEEP_DELETED_DAYS)
    for each in observed.contents:
        if _DAYS.fullmatch(each.keep):
            longest[each.series] = max(longest[each.series], int(each.keep))
    result = SweepPlan()
    for each in observed.contents:
        label = observed.labels.get(each.uid)
        keep, abandoned = each.keep, ""
        if label == "":
            keep = FOREVER
        elif owner := observed.owners.get((each.namespace, label or "")):
            keep = "" if owner.keep_deleted_days == DEFAULT_KEEP_DELETED_DAYS else str(owner.keep_deleted_days)
        if _DAYS.fullmatch(keep or "0") and _is_abandoned(observed, each):
            days, time = _count_days(each.abandoned, Ages(now))
            abandoned = f"{days}/{time}"
            if days >= max(int(keep or longest[each.series]), observed.classes[each.class_name].minimum_days):
                result.expired.append(each)
        if (keep, abandoned) != (each.keep, each.abandoned):
            result.annotate[each.name] = {ANNOTATION_KEEP: keep or None, ANNOTATION_ABANDONED: abandoned or None}
    return result


def _is_abandoned(observed: Observed, content: Content) -> bool:
    if content.class_name not in observed.classes:
        return False
    if content.uid not in observed.labels:
        return observed.classes[content.class_name].delete_expired
    owner = observed.owners.get((content.namespace, observed.labels[content.uid]))
    is_managed = owner is not None and (owner.classes is None or content.class_name in owner.classes)
    return not is_managed and content.handle not in observed.bound


def _count_days(recorded: str, ages: Ages) -> tuple[int, str]:
    """Return the days for which a snapshot has been abandoned, and when they were last counted."""
    days, _, time = recorded.partition("/")
    if not _DAYS.fullmatch(days) or ages.is_future(time):
        return 0, timestamp(ages.now)
    return (int(days) + 1, timestamp(ages.now)) if ages.has_reached(time, 1) else (int(days), time)
