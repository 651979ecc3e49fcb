"""Mutations of the way in which copysets keep track of the blocks that an instant restore has yet to fill."""

import asyncio

import pytest

from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.mds.volumes.instant_restores import InstantRestores
from curve_storage.snapshotclone.maintenance import series
from curve_storage.snapshotclone.store.missing_objects import MissingObjects
from tests.simulation.mutations.registry import INSTANT_RESTORE, RESTORE_INDEPENDENCE, mutation


@mutation("Data from the backup replaces blocks that were written or discarded since", INSTANT_RESTORE, "crashes")
def fill_overwrites_newer_blocks(patch: pytest.MonkeyPatch) -> None:
    mark = AllocationTable.mark_restored

    def mark_all(self: AllocationTable, chunk: int, changed: int) -> int:
        return mark(self, chunk, changed) | changed

    patch.setattr(AllocationTable, "mark_restored", mark_all)


@mutation("A block that is still in the backup reads as zeros", INSTANT_RESTORE, "crashes")
def unrestored_blocks_are_readable(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllocationTable, "check_restored", lambda *_: None)


@mutation("A checkpoint forgets which blocks are still in the backup", INSTANT_RESTORE, "checkpoints")
def checkpoint_lacks_unrestored_blocks(patch: pytest.MonkeyPatch) -> None:
    dump = AllocationTable.dump
    patch.setattr(AllocationTable, "dump", lambda self: dump(self) | {"restored": {}})


@mutation("A write after a snapshot keeps the backup's data from reaching that snapshot", INSTANT_RESTORE, "snapshots")
def write_to_a_layer_ends_the_restore_of_its_block(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LayerTable, "changes_base", lambda *_: True)


@mutation("Data from the backup replaces blocks that were merged from a layer", INSTANT_RESTORE, "merges")
def fill_overwrites_merged_blocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LayerTable, "merges_into_base", lambda *_: 0)


@mutation("A snapshot lacks the segments that its volume's restore has not reached", INSTANT_RESTORE, "snapshots")
def snapshot_lacks_unallocated_segments(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(InstantRestores, "allocate_all", lambda *_: asyncio.sleep(0))


@mutation("The collector deletes the data that a running restore needs", RESTORE_INDEPENDENCE, "deletion")
def collector_ignores_holds(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(series, "_read_holds", lambda *_: asyncio.sleep(0))


@mutation("A backup object counts as missing after one answer of the bucket", RESTORE_INDEPENDENCE, "empty")
def first_not_found_is_believed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MissingObjects, "read", lambda self, name, request: request())


@mutation("A backup object counts as missing although the bucket lists it", RESTORE_INDEPENDENCE, "listed")
def listed_object_is_missing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MissingObjects, "check_unlisted", lambda *_: asyncio.sleep(0))
