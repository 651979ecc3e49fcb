"""Track which pools accept new data, so that nothing is placed in a pool while it is being deleted."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import BLOCK, PoolRecord
from curve_storage.model.pool_names import split_pool_name
from curve_storage.untrusted import shell_word


class OpenPools:
    """Finds the pools in which new data may be placed, and counts the allocations that are in progress in each."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        # The number of allocations in progress, by pool ID.
        self._allocating: Counter[int] = Counter()
        # The IDs of the pools whose deletion is being committed.
        self._closing: set[int] = set()

    def block_pools(self) -> list[PoolRecord]:
        """Return the pools in which volumes can allocate segments."""
        return [p for p in self._state.tables.pools.values() if p.kind == BLOCK and self.is_open(p)]

    def is_open(self, pool: PoolRecord) -> bool:
        """Return whether new data may be placed in the pool."""
        # A pool is not `complete` until all of its copysets are stored, nor once its deletion has begun.
        return pool.complete and pool.id not in self._closing

    def find_pool(self, name: str, kind: int = BLOCK) -> PoolRecord | None:
        """Return the pool with this name and kind if new data may be placed in it."""
        pool = self._state.tables.pool_named(name)
        return pool if pool is not None and pool.kind == kind and self.is_open(pool) else None

    def require_pool(self, name: str) -> PoolRecord:
        """Return the volume pool with this name, or raise FailedPrecondition if there is none that accepts new data."""
        pool = self.find_pool(name)
        if pool is None:
            names = {f"{split_pool_name(p.name)[0]}@NODE" if p.is_local else p.name for p in self.block_pools()}
            known = ", ".join(sorted(names))
            hint = (
                f"Create it, or use one of: {known}"
                if known
                else f"Create it first: curve pool create {shell_word(name)}"
            )
            raise FailedPrecondition(f"there is no pool {name!r} for volumes", where=f"pool {name}", todo=hint)
        return pool

    @contextmanager
    def allocating_in(self, pool: int) -> Iterator[None]:
        """Prevent the pool's deletion between choosing it and committing the allocation."""
        self._allocating[pool] += 1
        try:
            yield
        finally:
            self._allocating[pool] -= 1

    def is_allocating_in(self, pool: int) -> bool:
        """Return whether an allocation in this pool is in progress. Such a pool cannot be deleted."""
        return self._allocating[pool] > 0

    @contextmanager
    def closing(self, pool: int) -> Iterator[None]:
        """Keep new data out of a pool while its deletion is being committed. Its record does so afterwards."""
        self._closing.add(pool)
        try:
            yield
        finally:
            self._closing.discard(pool)
