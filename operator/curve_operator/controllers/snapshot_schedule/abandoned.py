"""Decide when abandoned snapshots expire, which a schedule has created but none manages. This performs no I/O.

A snapshot consists of a VolumeSnapshot in a tenant's namespace, and a cluster-wide VolumeSnapshotContent (the
*content*), which stands for the data. A *sweep* is one periodic pass over all contents. A snapshot is abandoned in two
cases, and expires when that has lasted for its schedule's `keepDeletedDays`:

- The VolumeSnapshot exists, but its PVC is gone and no schedule manages it. Expiry deletes the VolumeSnapshot.
- The VolumeSnapshot was deleted, as with its namespace, and the policy Retain has kept the content. Expiry deletes the
  content and the data, if the snapshot's VolumeSnapshotClass allows that with `delete_expired`.

A sweep keeps two annotations on each content, because they must outlast the schedule and the VolumeSnapshot:

    content.keep        A copy of `keepDeletedDays`: a number, "" for the default, or FOREVER.
    content.abandoned   "DAYS/TIME": for how many days it has been abandoned, and when the last one was counted.

For example, a schedule has `keepDeletedDays: 7`, and a sweep records "7". Then the namespace is deleted, with the
schedule and the VolumeSnapshot. The next sweep records "0/TIME", later ones count up, and at 7 the content expires.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from random import Random

from curve_kube.objects.snapshots import VolumeSnapshotContent
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS
from curve_operator.controllers.snapshot_schedule.contents import (
    ANNOTATION_ABANDONED,
    ANNOTATION_KEEP,
    FOREVER,
    Content,
    parse_content,
)
from curve_operator.controllers.snapshot_schedule.observed import SnapshotClass
from curve_operator.controllers.snapshot_schedule.retention import Ages, timestamp

MAX_EXAMINED = 50_000
"""The limit on the contents that one sweep holds in memory. Of more, it examines a random sample."""
_DAYS = re.compile("[0-9]{1,5}")


Managed = Mapping[tuple[str, str], Collection[str] | None]
"""The classes whose snapshots each schedule manages, by the schedule's namespace and name.

None means that the schedule is suspended or that its classes are unknown. All its snapshots are then left alone.
"""


@dataclass(frozen=True)
class Observed:
    """The VolumeSnapshots, schedules and bound volumes of all namespaces, for finding abandoned snapshots.

    This is read before the contents, so a snapshot that is taken in between looks abandoned once. That is harmless,
    because only whole days count towards its expiry.

    Attributes:
        schedule_names: For the UID of every VolumeSnapshot, the schedule that its label names, or "" without a label.
        keep_days: The `keepDeletedDays` of the schedules by namespace and name.
        bound: The handles of the PersistentVolumes that have a PVC.
    """

    schedule_names: Mapping[str, str]
    keep_days: Mapping[tuple[str, str], int]
    bound: Collection[str]

    def has_volume_snapshot(self, content: Content) -> bool:
        # `content.uid` is the UID of the content's VolumeSnapshot.
        return content.uid in self.schedule_names

    def has_claim(self, content: Content) -> bool:
        """Return whether the PVC of which the snapshot was taken still exists."""
        return content.volume_handle in self.bound


class Selection:
    """Collects the VolumeSnapshotContents that may have been abandoned by their schedule or need new annotations.

    The others are dropped, because all contents together may not fit into the operator's memory.

    Attributes:
        class_names: The classes of all contents that schedules have caused.
        imported: The handles of the snapshots for which somebody has created a content.
        longest: The highest `ANNOTATION_KEEP` in each series (one schedule's snapshots of one PVC) that has any.
    """

    def __init__(self, observed: Observed, rng: Random) -> None:
        self.observed = observed
        self.contents: list[Content] = []
        self.class_names: set[str] = set()
        self.imported: set[str] = set()
        self.longest: dict[str, int] = {}
        self._rng = rng
        self._candidates = 0

    def add(self, item: VolumeSnapshotContent) -> None:
        """Keep a VolumeSnapshotContent for examination if it may be abandoned or its annotations are out of date.

        Beyond MAX_EXAMINED such contents, a random sample is kept.
        """
        # This content gives access to an existing snapshot, as for a restore, so that snapshot must not be deleted.
        if handle := item.spec.source.snapshot_handle:
            self.imported.add(handle)
        if (content := parse_content(item)) is None:
            return
        self.class_names.add(content.class_name)
        if _DAYS.fullmatch(content.keep) and int(content.keep) > self.longest.get(content.series, 0):
            self.longest[content.series] = int(content.keep)
        if self._needs_examination(content):
            self._sample(content)

    def _needs_examination(self, content: Content) -> bool:
        """Return False in the common case: the VolumeSnapshot and its PVC exist, and the annotations are right."""
        if not self.observed.has_volume_snapshot(content) or not self.observed.has_claim(content):
            return True
        return bool(content.abandoned) or content.keep != _choose_keep(self.observed, content)

    def _sample(self, content: Content) -> None:
        self._candidates += 1
        if len(self.contents) < MAX_EXAMINED:
            self.contents.append(content)
        # This is reservoir sampling: every candidate has the same chance of being kept.
        elif (position := self._rng.randrange(self._candidates)) < MAX_EXAMINED:
            self.contents[position] = content


@dataclass(frozen=True)
class SweepPlan:
    """The changes that one search for abandoned snapshots makes to VolumeSnapshotContents.

    `annotate` has the new annotations by the content's name, where None removes one. `expired` are to be deleted.
    """

    annotate: dict[str, dict[str, str | None]] = field(default_factory=dict)
    expired: list[Content] = field(default_factory=list)


def plan_sweep(
    selection: Selection, classes: Mapping[str, SnapshotClass], managed: Managed, now: datetime
) -> SweepPlan:
    """Decide which snapshots have expired among those that a schedule has created but none manages any more.

    The plan also annotates VolumeSnapshotContents with the days for which they have been abandoned, and with their
    schedule's `keepDeletedDays`, which is still needed after the schedule is gone.
    """
    result = SweepPlan()
    ages = Ages(now)
    for content in selection.contents:
        keep = _choose_keep(selection.observed, content)
        keep_days = _parse_keep(keep)
        # An empty value removes the annotation, so the count starts again if the snapshot is abandoned later.
        count = ""
        if keep_days is not None and _is_abandoned(selection, classes, managed, content):
            days, counted_at = _count_days(content.abandoned, ages)
            count = f"{days}/{counted_at}"
            # The VolumeSnapshotClass sets this as the age before which a ready snapshot never expires.
            minimum_days = classes[content.class_name].minimum_days
            is_due = days >= max(minimum_days, _find_days_to_keep(selection, content, keep_days))
            is_expired = is_due or _is_expired_by_schedule(content, minimum_days, ages)
            # A class has a *hold* while disks may have been lost and no administrator has checked the data. Its ready
            # snapshots may then be the last copy, so none expires (see `holds`).
            if is_expired and not (content.ready and classes[content.class_name].hold):
                result.expired.append(content)
        if keep != content.keep:
            result.annotate.setdefault(content.name, {})[ANNOTATION_KEEP] = keep or None
        if count != content.abandoned:
            result.annotate.setdefault(content.name, {})[ANNOTATION_ABANDONED] = count or None
    return result


def _find_days_to_keep(selection: Selection, content: Content, own_days: int) -> int:
    """Return the highest `keepDeletedDays` that is recorded on a snapshot or on another one of its series.

    A schedule records a raised value at once only on the newest snapshot of each PVC, and may be deleted before a sweep
    has copied it to the others.
    """
    return max(own_days, selection.longest.get(content.series, 0))


def _is_expired_by_schedule(content: Content, minimum_days: int, ages: Ages) -> bool:
    """Return whether the schedule itself has deleted the VolumeSnapshot, so that the content need not wait any days.

    The schedule then records in `state_at_expiry` whether the snapshot was "ready" or had "failed". It decides from
    objects that a tenant can influence, so this is checked against the content, which a tenant cannot change.
    """
    if not content.state_at_expiry:
        return False
    # The snapshot has never completed, so there is no data to protect.
    if not content.ready:
        return True
    # It was deleted as a failed one, but has completed since, or a tenant has provoked the error.
    if content.state_at_expiry != "ready":
        return False
    return ages.has_reached(content.created, minimum_days)


def _parse_keep(keep: str) -> int | None:
    """Return the days that a value of `ANNOTATION_KEEP` stands for, or None if the snapshot never expires."""
    if keep == "":
        return DEFAULT_KEEP_DELETED_DAYS
    return int(keep) if _DAYS.fullmatch(keep) else None


def _choose_keep(observed: Observed, content: Content) -> str:
    """Return the value that `ANNOTATION_KEEP` should have."""
    if observed.has_volume_snapshot(content):
        schedule = observed.schedule_names[content.uid]
        # A tenant keeps a snapshot by removing the schedule's label.
        if not schedule:
            return FOREVER
        if (days := observed.keep_days.get((content.namespace, schedule))) is not None:
            return "" if days == DEFAULT_KEEP_DELETED_DAYS else str(days)
    # A schedule sets `state_at_expiry` when it deletes a snapshot that has its label. So the label was put back after
    # FOREVER was recorded.
    if content.keep == FOREVER and content.state_at_expiry:
        return ""
    # The VolumeSnapshot or its schedule is gone, so the recorded value stays.
    return content.keep


def _is_abandoned(
    selection: Selection, classes: Mapping[str, SnapshotClass], managed: Managed, content: Content
) -> bool:
    """Return whether no schedule manages a snapshot any more, and its class allows it to expire."""
    observed = selection.observed
    # The class is missing or invalid, so its rules are unknown.
    if content.class_name not in classes:
        return False
    # Another content still uses the data.
    if content.snapshot_handle in selection.imported:
        return False
    # Expiry would delete data that the policy Retain has kept, which needs the permission of the class.
    if not observed.has_volume_snapshot(content):
        return classes[content.class_name].delete_expired
    # Expiry would delete only the VolumeSnapshot and leave the data to the policy, which needs no permission.
    return not observed.has_claim(content) and not _is_managed(observed, managed, content)


def _is_managed(observed: Observed, managed: Managed, content: Content) -> bool:
    """Return whether the schedule of an existing VolumeSnapshot still exists, and may still use its class."""
    schedule = (content.namespace, observed.schedule_names[content.uid])
    if schedule not in managed:
        return False
    class_names = managed[schedule]
    return class_names is None or content.class_name in class_names


def _count_days(recorded: str, ages: Ages) -> tuple[int, str]:
    """Return the days for which a snapshot has been abandoned, and when they were last counted.

    `recorded` is the value of `ANNOTATION_ABANDONED`. Each call adds at most one day, so a clock that jumps a year
    ahead costs only one. A recorded time in the future starts the count again.
    """
    days, _, time = recorded.partition("/")
    if not _DAYS.fullmatch(days) or ages.is_future(time):
        return 0, timestamp(ages.now)
    if ages.has_reached(time, 1):
        return int(days) + 1, timestamp(ages.now)
    return int(days), time
