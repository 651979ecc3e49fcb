"""Calculate the number of volumes that the scheduler may place on a node."""

from curve_storage.units import MiB

VOLUME_MEMORY = 96 * MiB
"""The memory, in bytes, to budget for each attached volume.

The process that serves a volume's I/O uses about 48 MiB, and up to 32 MiB more for large reads.
"""
MEMORY_DIVISOR = 4
"""Volumes may use the node's memory divided by this number. The rest is left for pods."""
MIN_VOLUMES = 8
MAX_VOLUMES = 256


def volumes_per_node(memory: int) -> int:
    """Return the volume limit for a node with `memory` bytes of RAM."""
    return max(MIN_VOLUMES, min(MAX_VOLUMES, memory // MEMORY_DIVISOR // VOLUME_MEMORY))
