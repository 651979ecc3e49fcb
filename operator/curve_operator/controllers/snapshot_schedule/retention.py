"""Decide which of a schedule's VolumeSnapshots have expired.

A *run* is one scheduled time, at which the schedule takes a VolumeSnapshot of each PVC. The *history* of a
PersistentVolume is the list of its snapshots. Each has its own, so a PVC that is created again never displaces its
predecessor.

Depending on its class, a VolumeSnapshot is a local snapshot or a *backup*. A backup first fixes its instant (`taken`),
and becomes ready only when its upload has finished.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from curve_kube.objects.snapshots import VolumeSnapshot
from curve_operator import names
from curve_storage.model.snapshot_space import LIMIT_REACHED
from curve_storage.telemetry.claims import BACKUP_FAILED, LOST_ANNOTATION, SET_ANNOTATION, WAITING_FOR_SET

ANNOTATION_RUN = f"{names.GROUP}/scheduled-at"
ANNOTATION_VOLUME = f"{names.GROUP}/persistent-volume"
ANNOTATION_VOLUME_DELETED = f"{names.GROUP}/volume-deleted-at"
"""On the newest VolumeSnapshot of a history, when the schedule noticed that its PVC was gone."""
ANNOTATION_MADE_ROOM = f"{names.GROUP}/made-room"
"""A `MadeRoom`, on a VolumeSnapshot that a limit has refused."""
_MAKE_ROOM_INTERVAL = timedelta(minutes=6)
"""Kubernetes retries a refused snapshot at least every five minutes, so an older refusal has been repeated."""
CLOCK_TOLERANCE = timedelta(minutes=10)
"""How far a time may lie in the future, because the clocks of two nodes differ."""
MAX_VALUE_LENGTH = 253
"""Names and annotations are cut off here, because a tenant can make them large enough to exhaust the memory."""
MAX_MESSAGE_LENGTH = 2000


@dataclass(frozen=True)
class MadeRoom:
    """How many snapshots of a volume were last `deleted` at its limit, how many were `kept`, and when."""

    deleted: int
    kept: int
    time: str

    def __str__(self) -> str:
        return f"{self.deleted}/{self.kept}/{self.time}"

    @classmethod
    def parse(cls, text: str) -> MadeRoom | None:
        match = re.fullmatch("([1-9][0-9]{0,4})/([1-9][0-9]{0,4})/(.{20})", text)
        return cls(int(match[1]), int(match[2]), match[3]) if match else None


@dataclass(frozen=True, order=True)
class ScheduledSnapshot:
    """A VolumeSnapshot that a schedule created for the run at the time `run`.

    Tenants can change all fields that come from annotations, but not `created`, `ready`, `error` and `taken`.

    Attributes:
        created: When Kubernetes created the object.
        taken: The instant whose data it holds, or "" until that is fixed. A backup may still be uploading.
        set_key: Equal for the snapshots that should have been taken at one instant, and otherwise "".
        content: The name of its VolumeSnapshotContent.
        lost: The byte ranges that a damaged backup lacks, or "".
        made_room: Which older snapshots were deleted because a limit refused this one.
    """

    run: str
    name: str
    volume: str
    class_name: str
    created: str
    ready: bool
    error: str = ""
    taken: str = ""
    set_key: str = ""
    volume_deleted: str = ""
    content: str = ""
    lost: str = ""
    made_room: MadeRoom | None = field(default=None, compare=False)

    @property
    def has_failed(self) -> bool:
        """Whether it is a backup that can never become ready. After any other error, a retry may succeed."""
        return BACKUP_FAILED in self.error


@dataclass(frozen=True)
class Ages:
    """Computes the age of timestamps without trusting a clock that has jumped.

    Attributes:
        restarted: When the schedule last noticed a jump of the clock, or "". No age counts from before that time, so a
            jump forward never deletes anything early.
    """

    now: datetime
    restarted: str = ""

    def is_future(self, time: str) -> bool:
        return time > timestamp(self.now + CLOCK_TOLERANCE)

    def has_reached(self, time: str, days: int) -> bool:
        """Return whether at least `days` have passed since a time."""
        if not days:
            # No minimum age is required, so even a time in the future passes.
            return True
        counted_from = max(time, self.restarted)
        return counted_from <= timestamp(self.now - timedelta(days=days))

    def sort_key(self, snapshot: ScheduledSnapshot) -> tuple[str, ScheduledSnapshot]:
        """Return the key that sorts a volume's snapshots by their scheduled time, oldest first.

        A time in the future sorts first, because it was forged or was recorded before the clock jumped back.
        """
        return ("" if self.is_future(snapshot.run) else snapshot.run), snapshot

    def is_old_enough(self, snapshot: ScheduledSnapshot, days: int) -> bool:
        """Return whether a VolumeSnapshot has reached the minimum age of `days`."""
        # The snapshot was taken before the clock jumped back, so its age counts from the jump. Otherwise it would not
        # age until the clock had caught up.
        predates_jump = self.restarted and self.is_future(snapshot.run) and self.is_future(snapshot.created)
        return self.has_reached(self.restarted if predates_jump else snapshot.created, days)


def timestamp(time: datetime) -> str:
    """Format a time in UTC as Kubernetes does. Such strings sort chronologically."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_snapshot(item: VolumeSnapshot) -> ScheduledSnapshot | None:
    """Summarize a VolumeSnapshot, or return None if it is being deleted or no schedule created it."""
    annotations = item.metadata.annotations
    run = annotations.get(ANNOTATION_RUN)
    volume = annotations.get(ANNOTATION_VOLUME)
    if not run or not volume or not item.spec.source.persistent_volume_claim_name or item.is_deleting:
        return None
    ready = item.status.ready_to_use
    error = item.status.error.message if item.status.error else ""
    return ScheduledSnapshot(
        run=run[:MAX_VALUE_LENGTH],
        name=item.name,
        volume=volume[:MAX_VALUE_LENGTH],
        class_name=item.spec.volume_snapshot_class_name[:MAX_VALUE_LENGTH],
        created=item.metadata.creation_timestamp,
        ready=ready,
        # Kubernetes reports the wait for the other snapshots of a set as an error, although nothing has failed.
        error="" if ready or WAITING_FOR_SET in error else error[:MAX_MESSAGE_LENGTH],
        taken=item.status.creation_time,
        set_key=annotations.get(SET_ANNOTATION, "")[:MAX_VALUE_LENGTH],
        volume_deleted=annotations.get(ANNOTATION_VOLUME_DELETED, "")[:MAX_VALUE_LENGTH],
        # The name in the status could refer to the content of another snapshot.
        content=f"snapcontent-{item.uid}",
        lost=annotations.get(LOST_ANNOTATION, "")[:MAX_VALUE_LENGTH],
        made_room=MadeRoom.parse(annotations.get(ANNOTATION_MADE_ROOM, "")),
    )


def find_surplus(history: Sequence[ScheduledSnapshot], keep: int) -> list[ScheduledSnapshot]:
    """Return the snapshots of one volume that can be deleted: ready ones beyond the newest `keep`, and failed ones.

    `history` is ordered oldest first. Failed snapshots do not count towards `keep`, which is at least 1. The newest
    snapshot is never returned, and neither is the newest intact one, or a backup that may be uploading again.
    """
    ready = [each for each in history if each.ready]
    # These are the snapshots after the last ready one. One with `taken` has begun to upload.
    newer = history[history.index(ready[-1]) + 1 :] if ready else history
    # Kubernetes clears an error only when the snapshot becomes ready, so the oldest unfinished backup may be uploading
    # again. Deleting it would discard its progress, and an upload that outlasts the interval might never finish.
    uploading = next((each for each in newer if each.taken and not each.has_failed), None)
    last_intact = next((each for each in reversed(ready) if not each.lost), None)
    surplus = [each for each in ready[:-keep] if each != last_intact]
    return surplus + [each for each in history[:-1] if each.error and each != uploading]


def make_room(history: Sequence[ScheduledSnapshot], ages: Ages) -> MadeRoom | None:
    """Return how many local snapshots of one volume must go now because a limit refuses its newest one, if any.

    It is unknown how much space each holds, so one is deleted at first, and twice as many after each further refusal.
    The newest ready one stays.
    """
    refused = history[-1]
    ready = sum(each.ready for each in history)
    if LIMIT_REACHED not in refused.error or ready < 2:
        return None
    earlier = refused.made_room
    if earlier and earlier.time > timestamp(ages.now - _MAKE_ROOM_INTERVAL) and not ages.is_future(earlier.time):
        return None
    deleted = min(2 * earlier.deleted if earlier else 1, ready - 1)
    return MadeRoom(deleted=deleted, kept=ready - deleted, time=timestamp(ages.now))
