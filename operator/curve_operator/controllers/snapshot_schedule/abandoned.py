"""Decide when abandoned snapshots expire, which a schedule has created but none manages.

A snapshot consists of two objects: the VolumeSnapshot in a tenant's namespace, and the cluster-wide
VolumeSnapshotContent (the *content*), which stands for the data. The state is kept on the content, which outlives the
namespace and which tenants cannot change. A *sweep* is one periodic pass over all contents.

A snapshot is abandoned in two cases, and expires when that has lasted for its schedule's `keepDeletedDays`:

- The VolumeSnapshot exists, but its PVC is gone and no schedule manages it. Expiry deletes the VolumeSnapshot, and the
  deletion policy decides about the data.
- The VolumeSnapshot was deleted, as with its namespace, and the policy Retain has kept the content. Expiry deletes the
  content and the data, if the class allows that. The policy stays Retain until then, so a tenant never triggers the
  deletion of a backup.

A *backup* is a snapshot whose data is in the backup target. If a schedule deletes an old one's VolumeSnapshot under
the policy Retain, that is the second case too, but `LABEL_EXPIRED` lets it expire at once.

The *class* is the snapshot's VolumeSnapshotClass, in which an administrator sets two rules: `minimum_days`, the age
before which a ready snapshot never expires, and `delete_expired`, which allows expiry to delete data despite Retain.

There are two exemptions from expiry. An administrator can set `ANNOTATION_NEVER_EXPIRE`. A tenant can remove the
schedule's label from the VolumeSnapshot, which a sweep records on the content as `FOREVER`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from random import Random

from curve_kube.objects.snapshots import VolumeSnapshotContent
from curve_operator import names
from curve_operator.api.snapshot_schedule import DEFAULT_KEEP_DELETED_DAYS
from curve_operator.controllers.snapshot_schedule.plan import SnapshotClass
from curve_operator.controllers.snapshot_schedule.retention import Ages, timestamp

ANNOTATION_KEEP = f"{names.GROUP}/keep-deleted-days"
"""How long an abandoned snapshot is kept. This copy of the schedule's `keepDeletedDays` outlasts the schedule.

    "" (no annotation)        DEFAULT_KEEP_DELETED_DAYS
    a number                  that many days
    FOREVER, or other text    no expiry
"""
ANNOTATION_ABANDONED = f"{names.GROUP}/abandoned-days"
"""DAYS/TIME: the snapshot had been abandoned for DAYS at TIME. Days are counted one by one, because clocks can jump."""
ANNOTATION_NEVER_EXPIRE = f"{names.GROUP}/never-expire"
"""Set by an administrator, with any value, to keep a backup. The operator never writes it."""
LABEL_EXPIRED = f"{names.GROUP}/expired"
"""A schedule has deleted the VolumeSnapshot, which was "ready" or had "failed", so `keepDeletedDays` does not apply.

This is not an annotation, because the snapshot controller replaces those with a cached copy during the deletion.
"""
FOREVER = "forever"
MAX_EXAMINED = 50_000
"""The limit on the contents that one sweep holds in memory. Of more, it examines a random sample."""
_SCHEDULED_NAME = re.compile(r"(.+)-[0-9]{8}-[0-9]{4}-[0-9a-f]{10}")
_DAYS = re.compile("[0-9]{1,5}")


@dataclass(frozen=True, slots=True)
class Content:
    """A VolumeSnapshotContent, with the `namespace`, name and `uid` of its VolumeSnapshot.

    `series` is equal for the snapshots that one schedule has taken of one PVC. `handle` identifies the volume,
    and `snapshot_handle` the snapshot. `keep`, `abandoned` and `expired` are the values of its annotations and label.
    """

    name: str
    namespace: str
    snapshot: str
    uid: str
    series: str
    class_name: str
    handle: str
    snapshot_handle: str
    keep: str
    abandoned: str
    expired: str
    created: str
    ready: bool


Managed = Mapping[tuple[str, str], Collection[str] | None]
"""The classes whose snapshots each schedule manages, by the schedule's namespace and name.

None means that the schedule is suspended or that its classes are unknown. All its snapshots are then left alone.
"""


@dataclass(frozen=True)
class Observed:
    """The VolumeSnapshots, schedules and bound volumes of all namespaces, for finding abandoned snapshots.

    A snapshot is abandoned if a schedule has created it but none manages it any more. This state is read before the
    VolumeSnapshotContents, so a snapshot that is taken in between looks abandoned once. That is harmless, because only
    whole days count towards its expiry.

    Attributes:
        labels: The name of the schedule, or "", for the UID of every VolumeSnapshot.
        keep_days: The `keepDeletedDays` of the schedules by namespace and name.
        bound: The handles of the PersistentVolumes that have a PVC.
    """

    labels: Mapping[str, str]
    keep_days: Mapping[tuple[str, str], int]
    bound: Collection[str]


class Selection:
    """Collects the VolumeSnapshotContents that may have been abandoned by their schedule or need new annotations.

    The others are dropped, because all contents together may not fit into the operator's memory.

    Attributes:
        class_names: The classes of all contents that schedules have caused.
        imported: The handles of the snapshots for which somebody has created a content.
        longest: The highest `ANNOTATION_KEEP` in each series that has any.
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
        # The common case needs no examination: the VolumeSnapshot and its PVC exist, and the annotations are right.
        is_in_use = content.uid in self.observed.labels and content.handle in self.observed.bound
        if is_in_use and not content.abandoned and content.keep == _keep_of(self.observed, content):
            return
        self._candidates += 1
        if len(self.contents) < MAX_EXAMINED:
            self.contents.append(content)
        # This is reservoir sampling: every candidate has the same chance of being kept.
        elif (position := self._rng.randrange(self._candidates)) < MAX_EXAMINED:
            self.contents[position] = content


@dataclass(frozen=True)
class SweepPlan:
    """The changes that one search for abandoned snapshots makes to VolumeSnapshotContents.

    `annotate` has the new annotations by the content's name, where None removes one. `expired` are those to delete
    now, whether or not they have `LABEL_EXPIRED`.
    """

    annotate: dict[str, dict[str, str | None]] = field(default_factory=dict)
    expired: list[Content] = field(default_factory=list)


def parse_content(item: VolumeSnapshotContent) -> Content | None:
    """Summarize a VolumeSnapshotContent, or return None if it is being deleted, is exempt, or is not a schedule's."""
    snapshot = item.spec.volume_snapshot_ref
    annotations = item.metadata.annotations
    match = _SCHEDULED_NAME.fullmatch(snapshot.name)
    # One that an administrator or Velero has created for an existing snapshot has no volume handle.
    if not match or not item.spec.source.volume_handle or not snapshot.uid:
        return None
    if item.is_deleting or ANNOTATION_NEVER_EXPIRE in annotations:
        return None
    return Content(
        name=item.name,
        namespace=snapshot.namespace,
        snapshot=snapshot.name,
        uid=snapshot.uid,
        series=f"{snapshot.namespace}/{match[1]}",
        class_name=item.spec.volume_snapshot_class_name,
        handle=item.spec.source.volume_handle,
        snapshot_handle=item.status.snapshot_handle,
        keep=annotations.get(ANNOTATION_KEEP, ""),
        abandoned=annotations.get(ANNOTATION_ABANDONED, ""),
        expired=item.metadata.labels.get(LABEL_EXPIRED, ""),
        created=item.metadata.creation_timestamp,
        ready=item.status.ready_to_use,
    )


def plan_sweep(
    selection: Selection, classes: Mapping[str, SnapshotClass], managed: Managed, now: datetime
) -> SweepPlan:
    """Decide which snapshots have expired among those that a schedule has created but none manages any more.

    The plan also annotates VolumeSnapshotContents with the days for which they have been abandoned, and with their
    schedule's `keepDeletedDays`, which is still needed after the schedule is gone.
    """
    result = SweepPlan()
    for each in selection.contents:
        keep = _keep_of(selection.observed, each)
        # This stays empty, which removes the annotation and resets the count, unless the snapshot is abandoned now.
        abandoned = ""
        # The test passes for a number and for "". The "0" serves only to let "" pass, and is not a number of days.
        if _DAYS.fullmatch(keep or "0") and _is_abandoned(selection, classes, managed, each):
            days, time = _count_days(each.abandoned, Ages(now))
            abandoned = f"{days}/{time}"
            minimum = classes[each.class_name].minimum_days
            # A schedule records a raised `keepDeletedDays` at once, but only on the newest snapshot of each PVC. The
            # highest value in the series therefore applies to all, in case the schedule is gone before a sweep.
            longest = max(int(keep or DEFAULT_KEEP_DELETED_DAYS), selection.longest.get(each.series, 0))
            if days >= max(longest, minimum) or _is_expiry_confirmed(each, minimum, Ages(now)):
                result.expired.append(each)
        values = ((ANNOTATION_KEEP, each.keep, keep), (ANNOTATION_ABANDONED, each.abandoned, abandoned))
        if changes := {key: new or None for key, old, new in values if new != old}:
            result.annotate[each.name] = changes
    return result


def _is_expiry_confirmed(content: Content, minimum_days: int, ages: Ages) -> bool:
    """Return whether a schedule has expired a snapshot and its content agrees, so that it can be deleted at once.

    The schedule has decided from the VolumeSnapshot, which a tenant can influence, so the content is checked too.
    """
    # `content.expired` is the value of `LABEL_EXPIRED`: the state of the VolumeSnapshot when the schedule deleted it.
    # `content.ready` is the state of the backup now.
    #
    #   Backup now   Label      Deleted at once?
    #   complete     "ready"    Yes, at the minimum age. A tenant may have changed the VolumeSnapshot's class.
    #   complete     "failed"   No. It has completed since, or a tenant has provoked the error.
    #   incomplete   either     Yes. Nothing is lost.
    #   either       none       No.
    if content.ready:
        return content.expired == "ready" and ages.has_reached(content.created, minimum_days)
    return bool(content.expired)


def _keep_of(observed: Observed, content: Content) -> str:
    """Return the value that `ANNOTATION_KEEP` should have.

    That depends on the label of the VolumeSnapshot that names its schedule:

        `label`   Meaning                                     Result
        ""        A tenant has removed the label to keep it.  FOREVER
        a name    The schedule exists.                        its `keepDeletedDays`, or "" for the default
        a name    The schedule is gone.                       the recorded value
        None      The VolumeSnapshot is gone.                 the recorded value
    """
    label = observed.labels.get(content.uid)
    if label == "":
        return FOREVER
    # No schedule is named "", so the lookup finds nothing if `label` is None.
    days = observed.keep_days.get((content.namespace, label or ""))
    if days is None:
        # A recorded FOREVER is outdated if a schedule has expired the snapshot. A schedule expires only what has its
        # label, so the tenant must have put that back since the last sweep.
        return "" if content.expired and content.keep == FOREVER else content.keep
    return "" if days == DEFAULT_KEEP_DELETED_DAYS else str(days)


def _is_abandoned(
    selection: Selection, classes: Mapping[str, SnapshotClass], managed: Managed, content: Content
) -> bool:
    """Return whether no schedule manages a snapshot any more, and its class allows it to expire."""
    observed = selection.observed
    # The class is missing or invalid, so its rules are unknown, or another content still uses the snapshot.
    if content.class_name not in classes or content.snapshot_handle in selection.imported:
        return False
    # The VolumeSnapshot is gone, so expiry would delete data that the policy Retain has kept. Only a class with
    # `delete_expired` permits that.
    if content.uid not in observed.labels:
        return classes[content.class_name].delete_expired
    # The VolumeSnapshot exists. Expiry would delete only that and leave the data to the policy, which needs no
    # permission. It is abandoned if its PVC is gone, and its schedule is gone too or now uses other classes.
    managed_classes = managed.get((content.namespace, observed.labels[content.uid]), ())
    return (
        managed_classes is not None
        and content.class_name not in managed_classes
        and content.handle not in observed.bound
    )


def _count_days(recorded: str, ages: Ages) -> tuple[int, str]:
    """Return the days for which a snapshot has been abandoned, and when they were last counted.

    `recorded` is the value of `ANNOTATION_ABANDONED`. Each call adds at most one day, so a clock that jumps a year
    ahead costs only one. A recorded time in the future starts the count again.
    """
    days, _, time = recorded.partition("/")
    if not _DAYS.fullmatch(days) or ages.is_future(time):
        return 0, timestamp(ages.now)
    return (int(days) + 1, timestamp(ages.now)) if ages.has_reached(time, 1) else (int(days), time)
