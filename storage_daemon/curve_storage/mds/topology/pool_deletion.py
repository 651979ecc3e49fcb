"""Delete an empty pool.

The pool is first marked as being deleted, so that nothing new is placed in it, and then its copysets are deleted. Its
record remains as a tombstone, so that a chunkserver that was offline is instructed to delete its replicas when it
returns.
"""

from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, InUse, NotFound
from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.untrusted import shell_word


class PoolDeletion:
    """Deletes pools that hold no data, and in which no request is about to place any."""

    def __init__(self, context: MdsContext, pools: OpenPools, space: PoolSpace) -> None:
        self._context = context
        self._pools = pools
        self._space = space

    async def delete_pool(self, name: str) -> None:
        """Delete the pool, or resume an interrupted deletion.

        Raises:
            NotFound: There is no such pool.
            InUse: Volumes or file systems need the pool.
            FailedPrecondition: A restore is unfinished.
        """
        context = self._context
        tables = context.tables
        async with context.topology_lock:
            pool = tables.pool_named(name)
            if pool is None:
                if any(each.name == name for each in tables.deleted_pools.values()):
                    # The request is a repetition of one that has succeeded.
                    return
                raise NotFound("there is no such pool", where=f"pool {name}", todo="List the pools: curve pool list")
            self._check_empty(pool)
            # There is no await between the check and closing the pool, so no allocation can start in between.
            with self._pools.closing(pool.id):
                pool = replace(pool, complete=False, deleting=True)
                await context.state.commit(pool)
            await finish_deletion(context, pool)

    def _check_empty(self, pool: PoolRecord) -> None:
        """Raise InUse or FailedPrecondition unless it is certain that the pool holds no data."""
        context = self._context
        tables = context.tables
        where = f"pool {pool.name}"
        # A restore of the metadata is in progress, or has left findings that an administrator has yet to accept.
        if tables.findings or tables.restore is not None:
            raise FailedPrecondition(
                "cannot delete a pool before a restore has been accepted, because the restore may find data in it",
                where=where,
                todo="Finish the restore first: curve metadata status",
            )
        if unknown := [number for pool_id, number in context.unknown_copysets() if pool_id == pool.id]:
            raise FailedPrecondition(
                f"cannot delete the pool: its copyset {pool.id}/{unknown[0]} is not in the metadata, and may hold data",
                where=where,
                todo="Recover it first: curve metadata restore --in-place --force",
            )
        if volumes := [each for each in tables.entries.values() if not each.directory and each.pool == pool.name]:
            raise InUse(
                f"cannot delete the pool: it has {len(volumes)} volume(s), such as "
                f"{volumes[0].original_path or tables.path(volumes[0])}",
                where=where,
                todo="Bring its disk back, or declare it lost with `curve rescue`. Then delete its volumes"
                if context.describe_local_losses(pool)
                else "Delete its volumes and their snapshots first, and empty the trash: curve volume purge",
            )
        # No volume names the pool, but a request in progress may be about to place data in it, or segments may remain.
        # The `freed` ones are out of use, but their chunks are deleted only when their volume is removed.
        if (
            self._pools.is_allocating_in(pool.id)
            or self._space.has_reservations(pool.name)
            or tables.pool_segments[pool.id]
            or any(f.pool == pool.id for f in tables.freed.values())
        ):
            raise InUse(
                "cannot delete the pool: volumes have, or have had, data in it",
                where=where,
                todo="Delete those volumes first, and empty the trash: curve volume purge",
            )
        if names := [
            each.name for each in tables.filesystems.values() if any(p == pool.id for p, _ in each.partitions)
        ]:
            raise InUse(
                f"cannot delete the pool: it holds the metadata of the file system {names[0]}",
                where=where,
                todo=f"Delete its file systems first: curve fs delete {shell_word(names[0])}",
            )


async def finish_deletion(context: MdsContext, pool: PoolRecord) -> None:
    """Delete the copysets of a pool that is being deleted, and keep the pool's record only as a tombstone.

    The caller must hold the topology lock.
    """
    tables = context.tables
    keys = list(tables.pool_copysets.get(pool.id, ()))
    for start in range(0, len(keys), MAX_CHANGES):
        batch = keys[start : start + MAX_CHANGES]
        await context.state.commit(delete=[tables.copysets[key] for key in batch])
        context.operations.cancel(batch, "the pool was deleted", context.clock.monotonic())
    lost = [each for each in tables.lost_copysets.values() if each.pool == pool.id]
    for start in range(0, len(lost), MAX_CHANGES):
        await context.state.commit(delete=lost[start : start + MAX_CHANGES])
    await context.state.commit(replace(pool, copysets=0, deleted=True))
    context.on_event("pool_deleted", {"pool": pool.name, "id": pool.id})
