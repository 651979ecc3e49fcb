"""Repeat the deletions of pools and the retirements of disks that the restored metadata lacks.

Both are permanent, and possible only once no data is left. A restore must therefore neither wait for such a pool or
disk, nor report its data as missing. The disks remember their IDs (see `topology.metadata_mark`). Being absent from the
disks' lists would prove nothing, because those can be older than the backup.
"""

from collections.abc import Iterator, Set

from msgspec.structs import replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.restore.volume_restorer import delete_in_batches
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EtcdRecord, PoolRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology.pool_deletion import finish_deletion
from curve_storage.mds.view.builder import RETIRED


async def repeat(context: MdsContext, retired: Set[int], deleted_pools: Set[int]) -> None:
    """Delete these pools, and retire these chunkservers. The caller must hold the topology lock."""
    tables = context.tables
    for pool in sorted(deleted_pools - tables.deleted_pools.keys()):
        await _delete_pool(context, pool)
    # A disk stays while a copyset's record names it, so that declaring it lost can still give that copyset up.
    disks = [each for each in tables.disks() if each[0].id in retired and each[0].admin != RETIRED]
    for processes in disks:
        if not tables.copysets_on_disk(processes[0].id):
            await context.state.commit(*(replace(each, admin=RETIRED) for each in processes))


async def _delete_pool(context: MdsContext, pool_id: int) -> None:
    """Remove the records of a pool's volumes, file systems and copysets, and store its tombstone."""
    tables = context.tables
    # A pool that the backup lacks needs a tombstone too, because a disk that was down may still have its replicas.
    unknown = PoolRecord(id=pool_id, name=f"deleted-{pool_id}", replicas=0, copysets=0, scatter_width=0, zones=0)
    pool = tables.pools.get(pool_id, unknown)
    await delete_in_batches(context, list(_records_of_volumes(tables, pool)))
    for record in [each for each in tables.filesystems.values() if each.partitions[0][0] == pool_id]:
        await delete_in_batches(context, [each for each in tables.mounts.values() if each.filesystem == record.id])
        finding = restore_findings.filesystem_deleted(record.id, record.name, f"{record.store}/{record.prefix}")
        await context.state.commit(finding, delete=[record])
    await finish_deletion(context, replace(pool, complete=False, deleting=True))


def _records_of_volumes(tables: Tables, pool: PoolRecord) -> Iterator[EtcdRecord]:
    """Yield all records of a pool's volumes. Each entry comes last, so that an interrupted removal finds the rest."""
    yield from (each for each in tables.freed.values() if each.pool == pool.id)
    for entry in tables.entries.values():
        if entry.directory:
            continue
        home = tables.homes.get(entry.id)
        copysets = tables.copysets_with_layers(entry.id)
        # The copysets decide, because a later pool may have taken over the name.
        if any(key[0] == pool.id for key in copysets) if copysets else entry.pool == pool.name:
            yield from tables.segments_of(entry.id).values()
            yield from tables.held.get(entry.id, {}).values()
            yield from tables.snapshots_of(entry.id)
            yield from tables.sessions.get(entry.id, {}).values()
            yield from [home, entry] if home else [entry]
