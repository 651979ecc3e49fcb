"""The PVCs, VolumeSnapshots and VolumeSnapshotClasses that one snapshot schedule concerns."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from curve_operator import names
from curve_operator.controllers.snapshot_schedule.retention import ScheduledSnapshot

LABEL_SCHEDULE = f"{names.GROUP}/snapshot-schedule"


@dataclass(frozen=True)
class SnapshotClass:
    """What a schedule needs to know about a VolumeSnapshotClass.

    Attributes:
        minimum_days: The age before which a ready VolumeSnapshot never expires.
        local: Whether its snapshots are stored with their volume.
        delete_expired: Whether expiry deletes the data despite the policy Retain.
        retained: Whether its policy is Retain, so that the data outlives a VolumeSnapshot.
    """

    minimum_days: int = 0
    local: bool = False
    delete_expired: bool = False
    retained: bool = False


@dataclass(frozen=True, order=True)
class Claim:
    """A PVC that a schedule selects, its PersistentVolume, and the class of its VolumeSnapshots.

    `block` means that it is one of Curve's block volumes, whose snapshots are taken in sets, each at one instant. If
    the PVCs do not all fit into one set, those with the same `application` are kept together.
    """

    name: str
    volume: str
    class_name: str
    block: bool
    application: str = ""
    created: str = ""


@dataclass(frozen=True)
class Observed:
    """The objects that a schedule concerns.

    `bound` names the PersistentVolumes whose snapshots do not count as those of a deleted PVC. For a default schedule,
    these are the ones that it covers, and otherwise all that have a PVC.

    `rescue_time` is the time of a rescue that has not been accepted, the present if there may be one, or else "".
    """

    classes: Mapping[str, SnapshotClass]
    claims: Sequence[Claim]
    snapshots: Sequence[ScheduledSnapshot]
    bound: Collection[str]
    is_default: bool = False
    rescue_time: str = ""

    def predates_rescue(self, snapshot: ScheduledSnapshot) -> bool:
        """Return whether a snapshot must not expire, because it may be the last copy of what a rescue has lost."""
        return snapshot.ready and bool(self.rescue_time) and snapshot.created <= self.rescue_time
