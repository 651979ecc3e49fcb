"""Move files that have not changed for a long time to the cold store.

The cold store is an optional, cheaper object store. A move is a compaction that replaces each slice (the record of a
written range) with an equal one whose objects are in that store, so mounts and their caches do not notice it. Reading a
file does not move it back, and new writes to it go to the regular stores.

A snapshot keeps the original objects until it is deleted. Data that a clone has borrowed stays for as long as it is
shared, because every clone would otherwise get its own copy.

A `Chunk` here is 64 MiB of a file. `chunk.shared` has the numbers of its slices that snapshots or clones refer to.
`partition_ino` is any inode number of the partition.
"""

from collections.abc import Callable
from typing import Final

from curve_storage.aio.repeat import note_progress
from curve_storage.errors import Corruption
from curve_storage.fs.maintenance import plans
from curve_storage.fs.maintenance.compactor import Chunk, Compactor, chunk_indexes, load_chunk
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.requests.stores import ListUnchangedFiles
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.units import MiB

MIN_FILE_BYTES = MiB
"""Smaller files stay in the regular stores, because S3 is slow and expensive for small objects."""
_SCANS_PER_AGE: Final = 10
_MAX_SCAN_INTERVAL: Final = 86400.0


def scan_interval(cold_after: int) -> float:
    """Return the seconds between two searches for files that have been unchanged for `cold_after` seconds."""
    return min(_MAX_SCAN_INTERVAL, cold_after / _SCANS_PER_AGE)


async def move_unchanged(
    session: MaintenanceSession,
    compactor: Compactor,
    partition_ino: int,
    on_moved: Callable[[int], None] = lambda _: None,
) -> None:
    """Move a partition's unchanged files to the cold store, if there is one. `on_moved` receives numbers of bytes.

    Raises CurveError. Corruption is raised only after the intact files have been moved.
    """
    metadata = session.metadata
    table = session.stores.table
    if table.cold is None:
        return
    changed_before = int((metadata.clock.wall() - table.entries[table.cold].cold_after) * 1e9)

    async def move_chunk(ino: int, index: int) -> None:
        while (chunk := await load_chunk(metadata, ino, index)) is not None and chunk.inode.ctime < changed_before:
            plan = plans.move(_movable_slices(chunk, session.stores.table))
            if plan is None or not await compactor.execute(chunk, plan, cold=True):
                return
            on_moved(plan.rewritten_bytes)

    after = 0
    damage = None
    while True:
        page = await metadata.query(partition_ino, ListUnchangedFiles(changed_before, MIN_FILE_BYTES, after))
        note_progress()
        for ino in page.inos:
            async for index in chunk_indexes(metadata, ino):
                try:
                    await move_chunk(ino, index)
                except Corruption as error:
                    damage = error
        after = page.next_after
        if not after:
            break
    if damage is not None:
        raise damage


def _movable_slices(chunk: Chunk, table: StoreTable) -> list[plans.NumberedSlice]:
    """Return the slices of a chunk whose objects are outside the cold store, and are not borrowed by a clone."""
    movable = []
    for seq, each in chunk.slices:
        # `resolve` leads from a drained store to the one that has its objects now.
        if each.objects is None or table.resolve(each.objects.store) == table.cold:
            continue
        # `origin` is set if the objects were written for another file, of which this one is a clone.
        is_borrowed = each.objects.origin != 0 and seq in chunk.shared
        if not is_borrowed:
            movable.append((seq, each))
    return movable
