"""Find the CurveSnapshotSchedules that select each PVC of a namespace, and the PVCs that need no backups.

A tenant can create thousands of both, so a selector is evaluated once for all PVCs, as a bitmap of their positions.

A `Claim` is a PVC, and is passed with its labels. A schedule's `kind` says whether it makes snapshots or backups.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveReplication, CurveSnapshotSchedule
from curve_kube.objects.meta import LabelSelector
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_storage.diagnosis.kube import Claim, Schedule

_TEMPORARY_OWNERS = frozenset({"Pod", "DataUpload", "DataDownload", "ReplicationSource"})
"""The kinds that own generic ephemeral volumes, and the working copies of Velero and VolSync."""


class OptOuts:
    """Decides which PVCs the default schedule leaves out, given the namespaces and the CurveReplications."""

    def __init__(self) -> None:
        self._namespaces: set[str] = set()
        self._standby: set[tuple[str, str]] = set()

    def add_namespace(self, item: Namespace) -> None:
        if item.metadata.labels.get(names.LABEL_BACKUP) == "false":
            self._namespaces.add(item.name)

    def add_replication(self, item: CurveReplication) -> None:
        # A demoted site keeps its bound PVCs, but the primary has their current data, and they refuse snapshots.
        if item.status.get("role") == "Standby":
            namespace = item.settings.claims.namespace
            self._standby.update((namespace, each["name"]) for each in item.status.get("claims") or ())

    def explain(self, claim: PersistentVolumeClaim) -> str:
        """Return why a PVC needs no backups, or "" if it does."""
        labels = claim.metadata.labels
        if labels.get(names.LABEL_BACKUP) == "false":
            return f"it has the label {names.LABEL_BACKUP}=false"
        if claim.namespace in self._namespaces:
            return f"its namespace has the label {names.LABEL_BACKUP}=false"
        if (claim.namespace, claim.name) in self._standby:
            return "this site is its standby"
        owners = {owner.kind for owner in claim.metadata.owner_references}
        if owners & _TEMPORARY_OWNERS or names.MIGRATION_KEY in labels:
            return "it is temporary"
        return ""


def is_default_schedule(item: CurveSnapshotSchedule) -> bool:
    """Return whether the operator has created a schedule for the PVCs that no other one backs up."""
    return item.metadata.labels.get(names.LABEL_DEFAULT_SCHEDULE) == item.name


class Candidate(NamedTuple):
    """A snapshot schedule to match against PVCs, with its label selector and the CSI drivers that it covers.

    `drivers` is None if the schedule's VolumeSnapshotClass is missing.
    """

    schedule: Schedule
    selector: LabelSelector
    drivers: Collection[str] | None
    is_default: bool = False


def assign_schedules(claims: Sequence[tuple[Claim, Mapping[str, str]]], candidates: Sequence[Candidate]) -> None:
    """Record in each PVC one snapshot schedule and one backup schedule whose selectors match it, if there are any.

    Among several, one that is neither suspended nor failing is preferred. A default schedule gets only the PVCs that
    have neither opted out nor another active schedule.
    """
    by_label: dict[tuple[str, str | None], list[int]] = defaultdict(list)
    by_driver: dict[str, int] = defaultdict(int)
    for position, (claim, labels) in enumerate(claims):
        by_driver[claim.driver] |= 1 << position
        for key, value in labels.items():
            by_label[key, value].append(position)
            by_label[key, None].append(position)
    bitmaps: dict[tuple[str, str | None], int] = {}

    def having(key: str, value: str | None) -> int:
        """Return the bitmap of the PVCs that have a label with this value, or with any value for None."""
        if (key, value) in by_label and (key, value) not in bitmaps:
            bitmaps[key, value] = sum(1 << position for position in by_label[key, value])
        return bitmaps.get((key, value), 0)

    # Bit N of a bitmap stands for claims[N]. The bitmaps that are summed have no bit in common, so each sum is a union.
    everything = (1 << len(claims)) - 1
    # For each kind of schedule, these PVCs have none yet. The best schedules come first and take theirs.
    uncovered: dict[str, int] = defaultdict(lambda: everything)
    opted_out = sum(1 << position for position, (claim, _) in enumerate(claims) if claim.opt_out)
    for schedule, selector, drivers, is_default in sorted(candidates, key=_rank):
        selected = uncovered[schedule.kind]
        if is_default:
            selected &= ~opted_out
        if drivers is not None:
            selected &= sum(by_driver[each] for each in set(drivers))
        for key, value in selector.match_labels.items():
            selected &= having(key, value)
        for each in selector.match_expressions:
            # Exists and DoesNotExist have no values. None stands for any value.
            values: Collection[str | None] = set(each.values) or {None}
            matching = sum(having(each.key, value) for value in values)
            selected &= matching if each.operator in ("In", "Exists") else ~matching
        uncovered[schedule.kind] &= ~selected
        for position in _list_positions(selected):
            claims[position][0].schedules.append(schedule)


def _rank(candidate: Candidate) -> tuple[bool, bool, bool, float, str]:
    """Return the sort key that prefers, in this order: not suspended, not a default, not failing, latest run."""
    schedule = candidate.schedule
    return schedule.suspended, candidate.is_default, bool(schedule.error), -schedule.last_run, schedule.name


def _list_positions(bitmap: int) -> Iterator[int]:
    while bitmap:
        yield (position := bitmap.bit_length() - 1)
        bitmap ^= 1 << position
