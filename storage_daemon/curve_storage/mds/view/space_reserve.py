"""Keep the last part of each disk for the volumes that store no more than their size. This module performs no I/O.

A snapshot reserves nothing, so a volume that is overwritten afterwards can take space that has been promised to others.
That is harmless while the disks have room. Once they run short, only that volume's writes wait.
"""

from collections.abc import Mapping
from typing import NamedTuple

from curve_storage.diagnosis.catalog import threshold

RESERVED_ABOVE = threshold("snapshots_block_writes", "percent") / 100
"""The used fraction of a disk from which the rest is reserved."""
WARNING_MARGIN = 0.05
"""A volume is at risk if it would be blocked with this fraction of each disk used in addition."""


class SpaceReserve(NamedTuple):
    """The IDs of the volumes that get no more space on the nearly full disks, and the IDs of those disks."""

    volumes: tuple[int, ...] = ()
    disks: tuple[int, ...] = ()


def choose_volumes(excess: Mapping[int, int], missing: int) -> list[int]:
    """Choose the volumes that get no more space on nearly full disks, because they store more than their size.

    Those with the largest excess come first, until their excess adds up to `missing`.

    Args:
        excess: By how many bytes each volume and its snapshots exceed its size.
        missing: By how many bytes the charges of the pool exceed its capacity.
    """
    chosen = []
    for volume in sorted(excess, key=lambda each: (-excess[each], each)):
        if missing <= 0:
            break
        chosen.append(volume)
        missing -= excess[volume]
    return chosen
