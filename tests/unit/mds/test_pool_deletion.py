"""Tests for deleting an empty pool together with its replicas."""

from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, InUse, NotFound
from curve_storage.mds.restore.pools import unrecorded
from curve_storage.mds.state.records import SegmentRecord, pack_ids
from curve_storage.units import GiB


def holders(cluster: Any, pool: int) -> set[int]:
    return {disk for key, disks in cluster.holders.items() if key[0] == pool for disk in disks}


async def test_deleted_pool_replicas_are_removed_after_mds_failover(pooled: Any) -> None:
    pool = await pooled.add_pool("second")
    await pooled.term.namespace.create_volume("/a", GiB)
    await pooled.term.pool_deletion.delete_pool("second")
    # Deletion is idempotent.
    await pooled.term.pool_deletion.delete_pool("second")
    assert len(holders(pooled, pool.id)) == 3
    assert not unrecorded(pooled.term.context.tables, pooled.term.context.monitor), (
        "a restore would bring the pool back"
    )
    await pooled.lead()
    await pooled.beats(3)
    assert not holders(pooled, pool.id)
    assert [each.name for each in pooled.term.context.tables.pools.values()] == ["default"]
    assert pooled.words() == ("healthy", [])
    assert (await pooled.add_pool("second")).id != pool.id


async def test_pool_in_use_is_not_deleted(pooled: Any) -> None:
    core = pooled.term.context
    with pytest.raises(NotFound):
        await pooled.term.pool_deletion.delete_pool("other")
    volume = await pooled.term.namespace.create_volume("/a", GiB)
    with pytest.raises(InUse, match="such as /a"):
        await pooled.term.pool_deletion.delete_pool("default")
    await pooled.term.namespace.delete("/a", 0, force=False)
    with pytest.raises(InUse, match="such as /a"):
        await pooled.term.pool_deletion.delete_pool("default")
    pool = await pooled.add_pool("second")
    with pooled.term.space.reserve_space("second", GiB), pytest.raises(InUse):
        await pooled.term.pool_deletion.delete_pool("second")
    with pooled.term.pools.allocating_in(pool.id), pytest.raises(InUse, match="data in it"):
        await pooled.term.pool_deletion.delete_pool("second")
    await core.state.commit(
        SegmentRecord(volume=volume.id, index=0, pool=pool.id, first_chunk=1, copysets=pack_ids([1]))
    )
    with pytest.raises(InUse, match="data in it"):
        await pooled.term.pool_deletion.delete_pool("second")


async def test_interrupted_pool_deletion_blocks_recreation_and_can_be_resumed(pooled: Any) -> None:
    pool = await pooled.add_pool("second")
    core = pooled.term.context
    await core.state.commit(replace(pool, complete=False, deleting=True), delete=[core.tables.copysets[pool.id, 1]])
    with pytest.raises(FailedPrecondition, match="being deleted"):
        await pooled.term.pool_creation.create_pool("second", copysets=4)
    await pooled.term.pool_deletion.delete_pool("second")
    assert pool.id not in core.tables.pools
