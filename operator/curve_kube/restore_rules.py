"""The rules by which `kubectl curve restore` and the PVCs that restore themselves choose a source. No I/O.

A *source* holds the data that a PVC had at some time. It is a backup, a snapshot or a former volume of the PVC. Times
are in milliseconds since 1970.

A *manual* backup is one that `curve backup create` has made. Unlike the backup of a VolumeSnapshot, it stores neither
the manifest of its PVC nor the UID of the namespace. An *orphan* is a volume that has lost its PersistentVolume.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from curve_storage.errors import Corruption
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import format_quantity

_CLOCK_TOLERANCE_MS = 86_400_000
BIND_ORPHAN = (
    "To use that volume, create its PersistentVolume as in examples/existing-volume.yaml of Curve's repository"
)


class Recency(NamedTuple):
    """The sort key that puts the newest source last.

    A source that was made while a clock was ahead would count as the newest for a long time. It therefore has
    `is_plausible` unset, and comes first.
    """

    is_plausible: bool
    taken_ms: int

    @classmethod
    def of(cls, taken_ms: int, now_ms: int) -> Recency:
        return cls(taken_ms <= now_ms + _CLOCK_TOLERANCE_MS, taken_ms)


def is_as_of(taken_ms: int, at_ms: int | None) -> bool:
    """Return whether a source was taken in or before the second that a user has named, if they have named one."""
    return at_ms is None or taken_ms // 1000 <= at_ms // 1000


class Condition(Enum):
    """What a listed backup means for the choice of a source."""

    COMPLETE = auto()
    UNREADABLE = auto()
    """Only its ID is known, so it may be the newest one of a PVC."""
    VANISHED = auto()
    """It was complete, but its index is no longer in the bucket."""
    IRRELEVANT = auto()
    """It has never been complete, or is being deleted."""

    @classmethod
    def of(cls, *, is_done: bool, has_failed: bool, name: str, error_code: str) -> Condition:
        # The name is stored in the backup's index, so it is missing if that cannot be read.
        if has_failed and not name:
            return cls.UNREADABLE
        if has_failed and error_code == Corruption.code:
            return cls.VANISHED
        return cls.COMPLETE if is_done else cls.IRRELEVANT


def claim_of_backup(labels: Mapping[str, str], volume_labels: Mapping[str, str]) -> str:
    """Return the PVC of a backup as NAMESPACE/NAME, or "". In a manual one, only the labels of the volume name it."""
    return labels.get(CLAIM_LABEL) or volume_labels.get(CLAIM_LABEL, "")


def describe_orphan(name: str, handle: str, size: int) -> str:
    """Return why a PVC must not get another source, with the values that the volume's PersistentVolume needs."""
    return (
        f"its newest data may be in the volume {name}, which has no PersistentVolume (volumeHandle: {handle}, "
        f"storage: {format_quantity(max(size, 1))})"
    )


class NamespaceHistory:
    """Tells apart the namespaces that have had the same name, by the UIDs that their sources record.

    A namespace may have been deleted and created again for another tenant, who must not get the earlier tenant's data.
    """

    def __init__(self) -> None:
        self._spans: dict[str, tuple[Recency, Recency]] = {}
        """The oldest and the newest source for each UID."""

    def add(self, uid: str, source: Recency) -> None:
        """Note a source of the namespace with this UID. It is ignored if the UID is "", which means unknown."""
        if uid:
            oldest, newest = self._spans.get(uid, (source, source))
            self._spans[uid] = min(oldest, source), max(newest, source)

    @property
    def was_recreated(self) -> bool:
        return len(self._spans) > 1

    @property
    def latest_uid(self) -> str:
        """The UID of the namespace that has made the newest source, or "" if none is known."""
        return max(reversed(self._spans), key=lambda uid: self._spans[uid][1], default="")

    def is_of_latest(self, source: Recency) -> bool:
        """Return whether the time of a source shows that it belongs to the latest namespace."""
        if not (latest := self.latest_uid):
            return False
        is_after_others = all(source > newest for uid, (_, newest) in self._spans.items() if uid != latest)
        return is_after_others and source >= self._spans[latest][0]
