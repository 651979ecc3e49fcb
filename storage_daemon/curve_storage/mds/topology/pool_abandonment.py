"""Abandon a local pool that has lost a disk: delete it with its volumes and snapshots, without asking any copyset.

1. Mark the pool as abandoned. Nothing new is placed in it, and a repeated request continues even if the disk is back.
2. Mark each volume as purged and delete its snapshots. Only then delete segments, whose absence would read as zeros.
3. Retire the chunkservers that are down.
4. Delete the pool. Its tombstone makes a returning chunkserver delete its replicas; see `pool_deletion`.

A *local* pool has one replica on the disks of one node, so nothing can rebuild a lost disk, and the ordinary deletion
of its volumes would wait for that disk forever. A *tombstone* is the record that remains of a deleted pool. A *restore*
is one of the MDS's metadata from a backup, and a *finding* is a notice that it leaves for the administrator.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.errors import FailedPrecondition, NotFound, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import DELETING, ChunkServerRecord, EntryRecord, EtcdRecord, PoolRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology.pool_deletion import finish_deletion
from curve_storage.mds.view import local_disks
from curve_storage.mds.view.builder import READWRITE, RETIRED
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word

_POLL_SECONDS = 0.05


def find_pool(context: MdsContext, name: str, pool_id: int = 0) -> PoolRecord:
    """Return the newest pool with this name, even if it has been deleted, or raise NotFound.

    A `pool_id` other than 0 must match too.
    """
    context.state.check()
    every = (*context.tables.pools.values(), *context.tables.deleted_pools.values())
    found = [pool for pool in every if pool.name == name and pool_id in (0, pool.id)]
    if not found:
        raise NotFound("there is no such pool", where=f"pool {name}", todo="List the pools: curve pool list")
    return max(found, key=lambda pool: pool.id)


def check_abandonable(context: MdsContext, pool: PoolRecord) -> str:
    """Check that a local pool may be given up with its volumes, and return the reason, such as a lost disk.

    Raises:
        FailedPrecondition: It is not local, or all its disks work.
        Unavailable: The state of its disks is not known yet.
    """
    where = f"pool {pool.name}"
    if not pool.is_local:
        raise FailedPrecondition(
            "cannot abandon the pool: it is not a local pool",
            where=where,
            todo="To replace a lost disk of this pool: curve chunkserver drain ID",
        )
    if pool.deleting:
        return "it has already been deleted" if pool.deleted else "its deletion was interrupted"
    if cause := context.describe_local_losses(pool):
        return cause
    if context.monitor.in_grace(context.members_of_pool(pool), context.clock.monotonic()):
        raise Unavailable(
            "cannot abandon the pool yet: this MDS has just become leader and does not know the state of its disks",
            where=where,
            todo="Retry in a few seconds",
        )
    raise FailedPrecondition(
        "cannot abandon the pool: all its disks work",
        where=where,
        todo=f"To remove it anyway, delete its volumes and run: curve pool delete {shell_word(pool.name)}",
    )


def find_volumes(tables: Tables, pool: PoolRecord) -> list[EntryRecord]:
    """Return the volumes of a local pool, including deleted ones, with each clone before its source."""
    if pool.id not in tables.pools:
        return []
    # A restore renames a pool whose name was reused after the backup, but its volumes still have the old name. So a
    # volume also counts if it or a snapshot has a segment in this pool's copysets, whose keys begin with the pool's ID.
    # A clone has a higher ID than its source, which gives the order.
    return [
        entry
        for _, entry in sorted(tables.entries.items(), reverse=True)
        if entry.pool == pool.name
        or (is_local_pool(entry.pool) and any(key[0] == pool.id for key in tables.copysets_with_layers(entry.id)))
    ]


class PoolAbandonment:
    """Abandons local pools, one at a time.

    Attributes:
        lock: Held while a pool is abandoned, and while a restore stores what it has found. It is taken before all other
            locks.
    """

    def __init__(self, context: MdsContext, namespace: Namespace, space: PoolSpace) -> None:
        self._context = context
        self._namespace = namespace
        self._space = space
        self.lock = asyncio.Lock()

    async def abandon_pool(self, name: str, pool_id: int = 0) -> None:
        """Permanently delete a local pool that has lost a disk, with its volumes and snapshots, or resume doing so.

        Errors are those of `find_pool` and `check_abandonable`.
        """
        context = self._context
        async with self.lock:
            async with context.topology_lock:
                pool = find_pool(context, name, pool_id)
                cause = check_abandonable(context, pool)
                if pool.deleted:
                    return
                # This is step 1. `complete` means that all of the pool's copysets are stored.
                pool = replace(pool, complete=False, deleting=True, abandoned=True)
                await context.state.commit(pool)
            context.on_event("pool_abandoned", {"pool": name, "id": pool.id, "why": cause})
            # Requests that were admitted before the pool was closed may still add volumes.
            while self._space.has_reservations(name):
                await asyncio.sleep(_POLL_SECONDS)
            for entry in find_volumes(context.tables, pool):
                await _remove_volume(context, self._namespace, entry.id)
            async with context.topology_lock:
                await _retire_lost_disks(context, pool)
                await finish_deletion(context, pool)


async def _remove_volume(context: MdsContext, namespace: Namespace, volume: int) -> None:
    """Delete all records of a volume, without deleting its chunks. This is step 2."""
    tables = context.tables
    async with context.locks.hold(volume):
        if (entry := tables.entries.get(volume)) is None:
            return
        # The status DELETING is what marks the volume as purged.
        entry = replace(namespace.as_trashed(entry, tables.path(entry)), status=DELETING, holder=None)
        await context.state.commit(replace(entry, sources=(), pending_clone=None, pending_restore=None))
        await _delete(context, [*tables.snapshots_of(volume), *tables.sessions.get(volume, {}).values()])
        await _delete(context, tables.segments_of(volume).copy().values())
        # *Held* segments are kept for snapshots, and *freed* ones await the deletion of their chunks. The entry goes
        # last, because it is how a repeated request finds the volume.
        freed = [each for each in tables.freed.values() if each.volume == volume]
        kinds = restore_findings.VOLUME, restore_findings.DATA_SKIPPED
        findings = [tables.findings[kind, volume] for kind in kinds if (kind, volume) in tables.findings]
        await _delete(context, [*tables.held.get(volume, {}).values(), *freed, *findings, entry])
    context.on_event("volume_removed", {"volume": volume, "path": entry.original_path})


async def _delete(context: MdsContext, records: Iterable[EtcdRecord]) -> None:
    async for batch in batches(records, MAX_CHANGES):
        await context.state.commit(delete=batch)


async def _retire_lost_disks(context: MdsContext, pool: PoolRecord) -> None:
    """Retire the pool's chunkservers that are down or have failed, and hold no copyset of another pool."""
    tables = context.tables
    members = context.members_of_pool(pool)

    def is_lost(record: ChunkServerRecord) -> bool:
        # A disk belongs to the pool if it has registered under the pool's kind and name (`place`), or is a member.
        belongs_to_pool = record.place == pool.place or record.id in members
        if record.admin == RETIRED or not belongs_to_pool:
            return False
        has_other_copysets = any(pool_id != pool.id for pool_id, _ in tables.copysets_of.get(record.id, ()))
        now = context.clock.monotonic()
        return not has_other_copysets and bool(local_disks.describe_failure(context.monitor, record.id, now))

    def retire(record: ChunkServerRecord) -> ChunkServerRecord:
        # A disk that was not being drained may be used again if it returns. None of its data is needed any more, so it
        # may even be an older copy of itself. The MDS normally refuses a disk whose age counter is far behind the
        # recorded `kept_ms`, so that is reset.
        return replace(record, admin=RETIRED, may_return=record.admin == READWRITE, kept_ms=0)

    await context.state.commit_in_batches([retire(each) for each in tables.chunkservers.values() if is_lost(each)])
