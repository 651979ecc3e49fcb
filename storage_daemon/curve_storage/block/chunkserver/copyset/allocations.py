"""Record which chunks of a copyset the MDS has allocated, and to which volumes.

The table is part of the replicated state and changes only through Raft commands, so all replicas make the same
decisions. It is complete from the creation of the copyset: a chunk without an entry belongs to no volume.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Any


class AllocationTable:
    """Records to which volume the MDS has allocated each chunk of a copyset, so that other volumes cannot use it.

    Attributes:
        volumes: The volume ID of each allocated chunk ID, whether or not the chunk is written.
    """

    __slots__ = ("volumes",)

    def __init__(self) -> None:
        self.volumes: dict[int, int] = {}

    def permits(self, chunk: int, volume: int) -> bool:
        """Return whether the volume may change the chunk."""
        return self.volumes.get(chunk) == volume

    def is_foreign(self, chunk: int, volume: int) -> bool:
        """Return whether the chunk is allocated to another volume. True is reliable even on a lagging replica."""
        return self.volumes.get(chunk, volume) != volume

    def add(self, allocations: Iterable[tuple[int, int]]) -> None:
        """Record the (chunk ID, volume ID) allocations that the MDS has sent. An allocated chunk keeps its volume."""
        for chunk, volume in allocations:
            self.volumes.setdefault(chunk, volume)

    def remove_volume(self, volume: int) -> None:
        self.volumes = {chunk: owner for chunk, owner in self.volumes.items() if owner != volume}

    def dump(self) -> dict[str, Any]:
        """Return the chunk allocations as a dictionary for a checkpoint."""
        return {"chunks": array("Q", self.volumes).tobytes(), "volumes": array("Q", self.volumes.values()).tobytes()}

    def restore(self, state: dict[str, Any]) -> None:
        """Replace all chunk allocations with those in `state`, which `dump` produced for a checkpoint."""
        self.volumes = dict(zip(array("Q", state["chunks"]), array("Q", state["volumes"]), strict=True))
