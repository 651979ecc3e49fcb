"""Build the VolumeSnapshots of a *run*, in which a schedule takes one of each selected PVC. This performs no I/O.

The operator can be interrupted in the middle of a run, and then attempts it again. The name of a VolumeSnapshot ends
with a digest of its schedule, its volume and the run's *key*. The key is the same in every attempt, so an attempt finds
the VolumeSnapshots that already exist.

A *set* is a group of block PVCs whose snapshots the CSI driver takes at one instant. A *busy* PersistentVolume still
has a snapshot in progress, and is skipped. Times are UTC strings, which compare chronologically.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.controllers.snapshot_schedule import retention
from curve_operator.controllers.snapshot_schedule.observed import LABEL_SCHEDULE, Claim, Observed
from curve_operator.controllers.snapshot_schedule.retention import ScheduledSnapshot, timestamp
from curve_storage.telemetry.claims import MAX_SET_SIZE, SET_ANNOTATION

REPLACEMENT_INTERVAL = timedelta(minutes=30)
"""The least time between two attempts to back up a PVC in one run."""


@dataclass(frozen=True)
class Run:
    """The time of a run, and the VolumeSnapshots that it still lacks."""

    time: str
    create: list[Manifest]


def start_scheduled_run(
    schedule: CurveSnapshotSchedule, observed: Observed, *, busy: Collection[str], due: datetime
) -> Run:
    """Start or continue the run that was due at a scheduled time, which is also its key."""
    key = timestamp(due)
    # These names are predictable. A VolumeSnapshot that was made in advance under one of them has older data, and must
    # not pass for the run's result.
    earliest = timestamp(due - retention.CLOCK_TOLERANCE)
    recent = [each for each in observed.snapshots if each.created >= earliest]
    existing = _find_existing(schedule, observed.claims, recent, key)
    missing = sorted(claim for claim in observed.claims if claim not in existing and claim.volume not in busy)
    create = _build_snapshots(schedule, missing, existing, key=key, run_time=timestamp(due), name_time=due)
    return Run(timestamp(due), create)


def start_requested_run(
    schedule: CurveSnapshotSchedule, observed: Observed, *, request: str, previous_run: str | None, now: datetime
) -> Run:
    """Start or continue the run that a user has asked for by setting an annotation to `request`. No PVC may be busy."""
    # The key includes the previous run, so that a value that is used again yields new names.
    key = f"{request}/{previous_run}"
    existing = _find_existing(schedule, observed.claims, observed.snapshots, key)
    # The run keeps the time of the first attempt that has created a VolumeSnapshot.
    run_time = min((each.run for each in existing.values()), default=timestamp(now))
    missing = sorted(claim for claim in observed.claims if claim not in existing)
    return Run(run_time, _build_snapshots(schedule, missing, existing, key=key, run_time=run_time, name_time=now))


def replace_failed(
    schedule: CurveSnapshotSchedule, claims: Iterable[Claim], newest: Iterable[ScheduledSnapshot], now: datetime
) -> list[Manifest]:
    """Return a new VolumeSnapshot for each PVC whose `newest` backup has failed, as after a long outage of the bucket.

    The replacement keeps the run and the set of the failed one. It is taken later than the rest of that set, so the
    schedule then reports that the PVCs were not captured at one instant.
    """
    by_volume = {claim.volume: claim for claim in claims}
    manifests = []
    for failed in newest:
        if failed.has_failed and failed.created <= timestamp(now - REPLACEMENT_INTERVAL):
            # With this time in its name, it sorts after the failed one, and every attempt chooses the same name.
            name_time = datetime.fromisoformat(failed.created) + REPLACEMENT_INTERVAL
            suffix = f"{name_time:%Y%m%d-%H%M}-{_digest(schedule.name, failed.volume, failed.name)}"
            claim = by_volume[failed.volume]
            manifests.append(_manifest(schedule, claim, suffix=suffix, run=failed.run, set_key=failed.set_key))
    return manifests


def _find_existing(
    schedule: CurveSnapshotSchedule, claims: Iterable[Claim], snapshots: Iterable[ScheduledSnapshot], key: str
) -> dict[Claim, ScheduledSnapshot]:
    """Return the VolumeSnapshots that earlier attempts of a run have created, by their PVCs."""
    by_digest = {each.name.rpartition("-")[2]: each for each in snapshots}
    digests = {claim: _digest(schedule.name, claim.volume, key) for claim in claims}
    return {claim: by_digest[digest] for claim, digest in digests.items() if digest in by_digest}


def _build_snapshots(
    schedule: CurveSnapshotSchedule,
    missing: Sequence[Claim],
    existing: Iterable[Claim],
    *,
    key: str,
    run_time: str,
    name_time: datetime,
) -> list[Manifest]:
    """Return the VolumeSnapshots of the `missing` PVCs, which have `name_time` in their names."""
    # Each member of a set is annotated with ID/SIZE, and the driver waits until SIZE of them have arrived. Those that
    # an earlier attempt has created are already waiting, so they count towards their set.
    set_keys = {}
    for number, members in enumerate(_form_sets(claim for claim in (*existing, *missing) if claim.block)):
        if len(members) > 1:
            set_keys.update(dict.fromkeys(members, f"{_digest(schedule.name, str(number), key)}/{len(members)}"))
    manifests = []
    for claim in missing:
        # The digest also tells the schedule a-b with the PVC c from the schedule a with the PVC b-c.
        suffix = f"{name_time:%Y%m%d-%H%M}-{_digest(schedule.name, claim.volume, key)}"
        manifests.append(_manifest(schedule, claim, suffix=suffix, run=run_time, set_key=set_keys.get(claim, "")))
    return manifests


def _form_sets(claims: Iterable[Claim]) -> list[list[Claim]]:
    """Divide PVCs into sets of at most MAX_SET_SIZE, splitting only the applications that have more than that."""
    applications: dict[str, list[Claim]] = defaultdict(list)
    for claim in sorted(claims):
        # The PVCs of a StatefulSet differ only in their number.
        applications[claim.application or claim.name.rstrip("0123456789")].append(claim)
    sets: list[list[Claim]] = [[]]
    for members in applications.values():
        for start in range(0, len(members), MAX_SET_SIZE):
            part = members[start : start + MAX_SET_SIZE]
            if len(sets[-1]) + len(part) > MAX_SET_SIZE:
                sets.append([])
            sets[-1] += part
    return sets


def _digest(*parts: str) -> str:
    return hashlib.sha256("/".join(parts).encode()).hexdigest()[:10]


def _manifest(schedule: CurveSnapshotSchedule, claim: Claim, *, suffix: str, run: str, set_key: str) -> Manifest:
    """Build a VolumeSnapshot. It has no owner, because deleting a schedule must not delete its backups."""
    annotations = {retention.ANNOTATION_RUN: run, retention.ANNOTATION_VOLUME: claim.volume}
    return {
        "apiVersion": names.SNAPSHOT_API,
        "kind": "VolumeSnapshot",
        "metadata": {
            "name": f"{schedule.name}-{claim.name[:160].rstrip('.')}-{suffix}",
            "namespace": schedule.namespace,
            "labels": {LABEL_SCHEDULE: schedule.name},
            "annotations": {**annotations, SET_ANNOTATION: set_key} if set_key else annotations,
        },
        "spec": {
            "volumeSnapshotClassName": claim.class_name,
            "source": {"persistentVolumeClaimName": claim.name},
        },
    }
