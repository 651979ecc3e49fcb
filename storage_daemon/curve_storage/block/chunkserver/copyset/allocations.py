"""Record which chunks of a copyset the MDS has allocated, and to which volumes.

The table is part of the replicated state and changes only through Raft commands, so all replicas make the same
decisions. It is complete from the creation of the copyset: a chunk without an entry belongs to no volume.

A volume can be used while it is restored from a backup, so the table also records which blocks are still missing from
each chunk's ordinary file. Such a set of blocks is a *mask*: an integer in which bit `b` stands for the chunk's 4 KiB
block number `b`. Writes after a snapshot go to *layer* files on top of the ordinary file. The backup's data always goes
to the ordinary file, so snapshots and clones see it even if it arrives after they were taken.
"""

from array import array
from collections.abc import Iterable
from typing import Any

from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS, to_bitmap, to_mask
from curve_storage.errors import NotRestored


class AllocationTable:
    """Records to which volume the MDS has allocated each chunk of a copyset, so that other volumes cannot use it.

    Attributes:
        volumes: The volume ID of each allocated chunk ID, whether or not the chunk is written.
        unrestored: The mask of the blocks that are still only in a backup, for each chunk that has any.
        generations: A number that orders the allocations of each chunk that was allocated again after a restore of the
            metadata; see `wire.inventory.SegmentPart`.
    """

    __slots__ = ("generations", "unrestored", "volumes")

    def __init__(self) -> None:
        self.volumes: dict[int, int] = {}
        self.unrestored: dict[int, int] = {}
        self.generations: dict[int, int] = {}

    def permits(self, chunk: int, volume: int) -> bool:
        """Return whether the volume may change the chunk."""
        return self.volumes.get(chunk) == volume

    def is_foreign(self, chunk: int, volume: int) -> bool:
        """Return whether the chunk is allocated to another volume.

        True is reliable even on a lagging replica, because a chunk never passes to another volume. False is not,
        because the replica may have yet to apply the allocation.
        """
        return self.volumes.get(chunk, volume) != volume

    def add(self, allocations: Iterable[tuple[int, int]], unrestored: bool = False, generation: int = 0) -> None:
        """Record the (chunk ID, volume ID) allocations that the MDS has sent. An allocated chunk keeps its volume."""
        for chunk, volume in allocations:
            # A repeated request must not mark blocks that have been written since.
            if unrestored and chunk not in self.volumes:
                self.unrestored[chunk] = ALL_BLOCKS
            self.volumes.setdefault(chunk, volume)
            if generation > self.generations.get(chunk, 0):
                self.generations[chunk] = generation

    def check_restored(self, chunk: int, blocks: int) -> None:
        """Raise NotRestored if some of these blocks of a chunk's file have not been copied from the backup yet."""
        if self.unrestored.get(chunk, 0) & blocks:
            raise NotRestored("the data has not been restored from the backup yet", where=f"chunk {chunk}")

    def mark_restored(self, chunk: int, changed: int) -> int:
        """Record that blocks of a chunk's file no longer wait for data from a backup. Return those that did."""
        before = self.unrestored.get(chunk, 0)
        blocks = before & changed
        # The chunk keeps its entry only while other unrestored blocks remain.
        if blocks != before:
            self.unrestored[chunk] = before ^ blocks
        elif before:
            del self.unrestored[chunk]
        return blocks

    def remove_volume(self, volume: int) -> None:
        self.volumes = {chunk: owner for chunk, owner in self.volumes.items() if owner != volume}
        self.unrestored = {chunk: blocks for chunk, blocks in self.unrestored.items() if chunk in self.volumes}
        self.generations = {chunk: each for chunk, each in self.generations.items() if chunk in self.volumes}

    def dump(self) -> dict[str, Any]:
        """Return the chunk allocations as a dictionary for a checkpoint."""
        state: dict[str, Any] = {
            "chunks": array("Q", self.volumes).tobytes(),
            "volumes": array("Q", self.volumes.values()).tobytes(),
        }
        if self.unrestored:
            # Store the restored blocks instead. Most of these chunks have none, and an empty bitmap takes no space.
            state["restored"] = {chunk: to_bitmap(blocks ^ ALL_BLOCKS) for chunk, blocks in self.unrestored.items()}
        if self.generations:
            state["generations"] = dict(self.generations)
        return state

    def restore(self, state: dict[str, Any]) -> None:
        """Replace all chunk allocations with those in `state`, which `dump` produced for a checkpoint."""
        self.volumes = dict(zip(array("Q", state["chunks"]), array("Q", state["volumes"]), strict=True))
        self.unrestored = {chunk: to_mask(bitmap) ^ ALL_BLOCKS for chunk, bitmap in state.get("restored", {}).items()}
        self.generations = dict(state.get("generations", {}))
