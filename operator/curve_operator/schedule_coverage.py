"""Find the CurveSnapshotSchedules that select each PVC of a namespace.

A tenant can create thousands of both, so a selector is evaluated once for all PVCs, as a bitmap of their positions.

A `Claim` is a PVC, and is passed with its labels. A schedule's `kind` says whether it makes snapshots or backups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from curve_kube.objects.meta import LabelSelector
from curve_storage.diagnosis.kube import Claim, Schedule


class Candidate(NamedTuple):
    """A snapshot schedule to match against PVCs, with its label selector and the CSI drivers that it covers.

    `drivers` is None if the schedule's VolumeSnapshotClass is missing.
    """

    schedule: Schedule
    selector: LabelSelector
    drivers: Collection[str] | None


def assign_schedules(claims: Sequence[tuple[Claim, Mapping[str, str]]], candidates: Sequence[Candidate]) -> None:
    """Record in each PVC one snapshot schedule and one backup schedule whose selectors match it, if there are any.

    Among several, one that is neither suspended nor failing is preferred.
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
    for schedule, selector, drivers in sorted(candidates, key=_rank):
        selected = uncovered[schedule.kind]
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


def _rank(candidate: Candidate) -> tuple[bool, bool, float, str]:
    schedule = candidate.schedule
    return schedule.suspended, bool(schedule.error), -schedule.last_run, schedule.name


def _list_positions(bitmap: int) -> Iterator[int]:
    while bitmap:
        yield (position := bitmap.bit_length() - 1)
        bitmap ^= 1 << position
