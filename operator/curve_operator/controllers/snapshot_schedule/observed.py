"""The PVCs, VolumeSnapshots and VolumeSnapshotClasses that one snapshot schedule concerns."""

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
        hold: Why none of its ready snapshots may expire at present, or "". See `holds`.
    """

    minimum_days: int = 0
    local: bool = False
    delete_expired: bool = False
    retained: bool = False
    hold: str = ""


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
    """

    classes: Mapping[str, SnapshotClass]
    claims: Sequence[Claim]
    snapshots: Sequence[ScheduledSnapshot]
    bound: Collection[str]
    is_default: bool = False

    def join_with_holds(self, problems: Sequence[str]) -> str:
        """Return the message of a schedule that has these problems, preceded by any reason why nothing expires."""
        holds = dict.fromkeys(each.hold for each in self.classes.values() if each.hold)
        return "; ".join([*holds, *problems])
