"""How many volumes a node may have attached, for the scheduler. Pure."""

from __future__ import annotations

from curve_storage.units import MiB

VOLUME_MEMORY = 96 * MiB
"""An attached volume is a process: 37 MB idle, 90 MB under load."""
SHARE = 4
"""One part in so many of a node's memory may go to volumes; pods need the rest."""
LEAST, MOST = 8, 256


def volumes_per_node(memory: int) -> int:
    """memory: the node's, in bytes."""
    return max(LEAST, min(MOST, memory // SHARE // VOLUME_MEMORY))
