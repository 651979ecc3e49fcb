"""Mutations of the way in which copysets keep track of the blocks that an instant restore has yet to fill."""

from __future__ import annotations

import pytest

from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from tests.simulation.mutations.registry import INSTANT_RESTORE, mutation


@mutation("Data from the backup replaces blocks that were written or discarded since", INSTANT_RESTORE, "crashes")
def fill_overwrites_newer_blocks(patch: pytest.MonkeyPatch) -> None:
    mark = AllocationTable.mark_restored

    def mark_all(self: AllocationTable, chunk: int, offset: int, length: int) -> int:
        return mark(self, chunk, offset, length) | mask_of(offset, length)

    patch.setattr(AllocationTable, "mark_restored", mark_all)


@mutation("A block that is still in the backup reads as zeros", INSTANT_RESTORE, "crashes")
def unrestored_blocks_are_readable(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllocationTable, "check_restored", lambda *_: None)


@mutation("A checkpoint forgets which blocks are still in the backup", INSTANT_RESTORE, "checkpoints")
def checkpoint_lacks_unrestored_blocks(patch: pytest.MonkeyPatch) -> None:
    dump = AllocationTable.dump
    patch.setattr(AllocationTable, "dump", lambda self: dump(self) | {"restored": {}})
