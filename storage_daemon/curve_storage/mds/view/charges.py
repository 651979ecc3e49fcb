"""The rules for how much of its pool's space one volume is charged. All sizes are in bytes per replica.

A deleted volume stays in the *trash* until it is *purged*. Even then, its data remains for as long as snapshots or
clones need it. *Reclaimable* is the part of a charge that purging the trash would free.

An existing volume is charged its size, plus what it stores only for its snapshots (`usage.held`). A volume of 10 GiB
that has overwritten 3 GiB since a snapshot is charged 13 GiB. Sizes count in whole chunks, as disks store them.

A deleted volume is charged only what it stores, and nothing once it is purged and no longer needed.
"""

from enum import Enum
from typing import NamedTuple

from curve_storage.wire.snapshots import VolumeUsage


class Need(Enum):
    """Whether a volume's data is needed by a volume or snapshot in use, only by the trash, or by nothing."""

    IN_USE = "a volume or a snapshot needs it"
    TRASH = "only volumes in the trash need it"
    NONE = "it is being freed"


class Charge(NamedTuple):
    """What one volume is charged.

    Attributes:
        need: Why the volume's data is kept.
        reclaimable: The part of `charged` that only the trash needs.
        retained: The part of a deleted volume's `charged` that snapshots and clones in use need.
        excess: By how much an existing volume and its snapshots store more than its size, not counting what only the
            trash needs. It is negative if they store less.
    """

    need: Need
    charged: int = 0
    reclaimable: int = 0
    retained: int = 0
    excess: int = 0


def charge_existing(size: int, usage: VolumeUsage, snapshot_need: Need, *, has_clones: bool) -> Charge:
    """Return the charge of a volume that is not deleted. `has_clones` includes deleted and purged clones."""
    # If only purged clones refer to its snapshots, what those hold is about to be freed.
    is_being_freed = snapshot_need is Need.NONE and has_clones
    charged = size if is_being_freed else size + usage.held
    reclaimable = usage.held if snapshot_need is Need.TRASH else 0
    # A volume of 10 GiB that stores 13 GiB has an excess of 3 GiB, but of 0 if only the trash needs its snapshots.
    excess = min(usage.stored, charged - reclaimable) - size
    return Charge(Need.IN_USE, charged=charged, reclaimable=reclaimable, excess=excess)


def charge_deleted(usage: VolumeUsage, snapshot_need: Need, *, is_purged: bool, inherited: int) -> Charge:
    """Return the charge of a volume that is in the trash or purged.

    `inherited` is the most that any one of its clones reads from it. These bytes count within that clone's size, and
    are not charged twice. For example, a deleted volume stores 12 GiB, and its clones read 6 GiB and 4 GiB of that:

        2 GiB  are in no snapshot or clone (`usage.unshared`)  reclaimable until it is purged
        6 GiB  are inherited by the first clone                not charged
        4 GiB  remain                                          retained
    """
    if snapshot_need is Need.IN_USE:
        reclaimable = 0 if is_purged else usage.unshared
        retained = max(0, usage.stored - usage.unshared - inherited)
        return Charge(Need.IN_USE, charged=retained + reclaimable, reclaimable=reclaimable, retained=retained)
    if snapshot_need is Need.TRASH or not is_purged:
        return Charge(Need.TRASH, charged=usage.stored, reclaimable=usage.stored)
    return Charge(Need.NONE)
