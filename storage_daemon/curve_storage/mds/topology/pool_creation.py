"""Create a pool and its copysets on the daemons that have registered with its name.

The pool's record is stored first, then its copysets in batches, and finally the pool is marked as `complete`. If that
is interrupted, the same request resumes it. The chunkservers learn of their new replicas in the replies to their next
heartbeats.

A *local* pool has one replica, on one machine, and a name of the form NAME@NODE.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import BLOCK, CopysetRecord, Place, PoolRecord
from curve_storage.mds.topology import placement
from curve_storage.mds.topology.pool_growth import MAX_COPYSETS, as_candidates, copysets_per_disk
from curve_storage.mds.topology.registry import check_separate_disks
from curve_storage.mds.view.builder import build_chunkserver_view
from curve_storage.model.pool_names import is_local_pool, split_pool_name
from curve_storage.untrusted import shell_word

DEFAULT_REPLICAS = 3
_MAX_REPLICAS = 7


@dataclass(frozen=True, slots=True)
class _PoolRequest:
    """The valid settings of a pool to create. A `copysets` or `scatter_width` of 0 leaves the choice to the MDS."""

    name: str
    kind: int
    replicas: int
    zones: int
    copysets: int
    scatter_width: int


class PoolCreation:
    """Creates pools."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context

    async def create_pool(
        self,
        name: str,
        *,
        replicas: int = 0,
        copysets: int = 0,
        scatter_width: int = 0,
        zones: int = 0,
        kind: int = BLOCK,
    ) -> PoolRecord:
        """Create a pool, or resume an interrupted creation. Return an equal pool that exists already.

        `scatter_width` is the number of other chunkservers with which each should share a copyset. For all counts, 0
        selects the default.
        """
        if not name:
            raise InvalidArgument("a pool needs a name", todo="Specify a name")
        if is_local_pool(name) and (replicas > 1 or kind != BLOCK):
            raise InvalidArgument(
                "cannot create the pool: only a local pool, whose volumes have one replica, may have @ in its name",
                where=name,
                todo="Choose a name without @, or create a pool for volumes with one replica",
            )
        replicas = replicas or (1 if is_local_pool(name) else DEFAULT_REPLICAS)
        zones = zones or replicas
        if not 1 <= zones <= replicas <= _MAX_REPLICAS:
            raise InvalidArgument(
                f"cannot create the pool: {replicas} replicas in {zones} zones are not possible",
                where=name,
                todo=f"Use 1 to {_MAX_REPLICAS} replicas, and between 1 and that many zones",
            )
        if copysets > MAX_COPYSETS:
            raise InvalidArgument(
                f"cannot create the pool: {copysets} copysets are too many", where=name, todo=f"At most {MAX_COPYSETS}"
            )
        request = _PoolRequest(
            name=name, kind=kind, replicas=replicas, zones=zones, copysets=copysets, scatter_width=scatter_width
        )
        async with self._context.topology_lock:
            pool = self._context.tables.pool_named(name)
            if pool is not None:
                _check_existing(pool, request)
                if pool.complete:
                    return pool
            self._check_name_unambiguous(name)
            for record in self._context.tables.chunkservers.values():
                if record.place == (kind, name):
                    check_separate_disks(record, replicas=replicas, zones=zones)
            # A resumed creation plans all copysets again, but stores only those whose numbers are missing.
            plan = await self._plan_copysets(request)
            if pool is None:
                pool = await self._store_pool(request, plan)
            return await self._store_copysets(pool, plan)

    async def _plan_copysets(self, request: _PoolRequest) -> placement.Placement:
        place = (request.kind, request.name)
        # Planning takes seconds for thousands of chunkservers. Run it in a thread, so that the etcd lease can still be
        # renewed.
        return await asyncio.to_thread(
            placement.plan,
            self._candidates(place, request.replicas, request.zones),
            replicas=request.replicas,
            zones=request.zones,
            count=request.copysets,
            scatter_width=request.scatter_width,
            per_chunkserver=copysets_per_disk(self._context.config, place),
            where=f"pool {request.name}",
            rng=self._context.rng,
        )

    async def _store_pool(self, request: _PoolRequest, plan: placement.Placement) -> PoolRecord:
        pool = PoolRecord(
            # Take one ID from the counter in etcd. A larger batch would leave a gap after a change of the leader.
            id=await self._context.state.reserve("pool", batch=1),
            name=request.name,
            replicas=request.replicas,
            copysets=len(plan.copysets),
            scatter_width=plan.min_scatter_width,
            zones=request.zones,
            requested_scatter=request.scatter_width,
            # Unless their number was requested, the pool gets more copysets as chunkservers are added.
            grows=not request.copysets,
            kind=request.kind,
        )
        await self._context.state.commit(pool)
        return pool

    def _check_name_unambiguous(self, name: str) -> None:
        """Raise FailedPrecondition if the name in a StorageClass would stand for both replicated and local pools."""
        short = split_pool_name(name)[0]
        local = is_local_pool(name)
        for other in self._context.tables.pools.values():
            if other.is_local != local and split_pool_name(other.name)[0] == short:
                raise FailedPrecondition(
                    f"cannot create the pool: pool {other.name} exists, and a local pool cannot share the name {short} "
                    "with a replicated one",
                    where=f"pool {name}",
                    todo="Choose another name",
                )

    async def _store_copysets(self, pool: PoolRecord, plan: placement.Placement) -> PoolRecord:
        """Store the planned copysets that do not exist yet, and mark the pool as complete."""
        tables = self._context.tables
        present = {copyset for pool_id, copyset in (*tables.copysets, *tables.lost_copysets) if pool_id == pool.id}
        missing = [
            CopysetRecord(pool=pool.id, id=number, members=members)
            for number, members in enumerate(plan.copysets, start=1)
            if number not in present
        ]
        await self._context.state.commit_in_batches(missing)
        pool = msgspec.structs.replace(pool, complete=True, copysets=len(plan.copysets))
        await self._context.state.commit(pool)
        self._context.on_event("pool_created", {"pool": pool.name, "id": pool.id, "copysets": pool.copysets})
        return pool

    def _candidates(self, place: Place, replicas: int, zones: int) -> Sequence[placement.PlacementCandidate]:
        """Return the online daemons that have registered for the pool, given as its (kind, name)."""
        context = self._context
        now = self._context.clock.monotonic()
        ids = [record.id for record in context.tables.chunkservers.values() if record.place == place]
        if not ids:
            kind, name = place
            daemon = "chunkserver" if kind == BLOCK else "metaserver"
            raise FailedPrecondition(
                f"cannot create the pool: no {daemon} has registered for it",
                where=f"pool {name}",
                todo=f"Start {daemon}s with `pool: {name}` in their configuration, or use a name from "
                "`curve chunkserver list`",
            )
        nodes = [build_chunkserver_view(context.tables, context.monitor, each, now) for each in ids]
        return as_candidates([node for node in nodes if node.online and not node.draining], replicas, zones)

    async def wait_until_available(self, pool: PoolRecord, timeout: float) -> None:
        """Wait until every copyset of the pool can take data, or until `timeout` seconds have passed."""
        context = self._context
        deadline = context.clock.monotonic() + timeout
        while True:
            now = context.clock.monotonic()
            records = (context.tables.copysets[key] for key in context.tables.pool_copysets.get(pool.id, ()))
            if now >= deadline or all(context.monitor.is_available(each, now) for each in records):
                return
            await asyncio.sleep(0.1)


def _check_existing(pool: PoolRecord, request: _PoolRequest) -> None:
    """Raise an error if the pool with the requested name is being deleted or has other settings."""
    if pool.deleting:
        raise FailedPrecondition(
            "the pool is being deleted",
            where=pool.name,
            todo=f"Finish that first: curve pool delete {shell_word(pool.name)}",
        )
    differs = [
        f"{what} {have}, not {want}"
        for what, have, want in (
            ("kind", pool.kind, request.kind),
            ("replicas", pool.replicas, request.replicas),
            ("zones", pool.zones, request.zones),
            ("copysets", pool.copysets, request.copysets or pool.copysets),
            ("scatter width", pool.requested_scatter, request.scatter_width or pool.requested_scatter),
        )
        if have != want
    ]
    if differs:
        raise AlreadyExists(
            f"a pool with this name already exists with {' and '.join(differs)}",
            where=pool.name,
            todo="Use the same settings, or delete the pool first",
        )
