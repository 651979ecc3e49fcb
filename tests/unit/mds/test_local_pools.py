"""Tests for the rules of local pools and their cost."""

import time
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.errors import DataLost, FailedPrecondition, InvalidArgument
from curve_storage.mds.api import convert
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.state.records import META, PoolRecord, SegmentRecord, pack_ids
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import GiB

POOL = "local@a"


async def add_local_pool(cluster: Any) -> PoolRecord:
    await cluster.add_disks(1, pool=POOL)
    pool = await cluster.term.pool_creation.create_pool(POOL)
    await cluster.beats(3)
    return pool


async def lose_last_disk(cluster: Any) -> None:
    cluster.disks[-1].up = False
    await cluster.beats(12)


async def test_local_pool_refuses_what_needs_several_nodes(pooled: Any) -> None:
    pool = await add_local_pool(pooled)
    term = pooled.term
    assert (pool.replicas, pool.copysets) == (1, 4)
    with pytest.raises(FailedPrecondition, match="cannot have a disk on"):
        await pooled.add_disks(1, pool=POOL)
    with pytest.raises(FailedPrecondition, match="a metaserver"):
        await pooled.add_disks(1, pool="local@b", kind=META)
    with pytest.raises(InvalidArgument, match="one replica"):
        await term.pool_creation.create_pool("local@b", replicas=3)
    for name in ("local", "default@a"):
        with pytest.raises(FailedPrecondition, match="a local pool cannot share the name"):
            await term.pool_creation.create_pool(name)
    with pytest.raises(InvalidArgument, match="shared file system"):
        await term.namespace.create_volume("/a", GiB, pool=POOL, labels={VOLUME_LABEL: "x"})
    await term.namespace.create_volume("/a", GiB, pool=POOL)
    with pytest.raises(InvalidArgument, match="cannot share"):
        await term.attachments.attach_shared("/a", 0, node="a", explicit=False, read_only=False, timeout=1)


async def test_lost_disk_has_one_reason_that_names_its_claims(pooled: Any) -> None:
    pool = await add_local_pool(pooled)
    volume = await pooled.term.namespace.create_volume("/a", GiB, pool=POOL, labels={CLAIM_LABEL: "db/data-0"})
    await pooled.term.namespace.create_volume("/b", GiB)
    await lose_last_disk(pooled)
    (reason,) = pooled.term.health.evaluate()
    assert pooled.words() == ("degraded", ["local_volumes_unavailable"])
    assert (reason.pool_id, reason.volume_ids) == (pool.id, (volume.id,))
    assert "PVC db/data-0" in reason.message and "curve rescue " in reason.message


async def test_pool_without_disks_is_healthy_and_can_be_deleted_once_its_lost_volumes_are(pooled: Any) -> None:
    pool = await add_local_pool(pooled)
    term = pooled.term
    volume = (await term.namespace.create_volume("/a", GiB, pool=POOL)).id
    segment = SegmentRecord(volume=volume, index=0, pool=pool.id, first_chunk=1, copysets=pack_ids([1] * 64))
    await term.context.state.commit(segment)
    await lose_last_disk(pooled)
    await term.rescue.declare_lost(term.context.members_of_pool(pool))
    await term.rescue.run_once()
    assert pooled.words() == ("degraded", ["data_lost"])
    with pytest.raises(DataLost):
        term.segments.choose(term.context.tables.entries[volume])
    await term.namespace.delete("/a", 0, force=True)
    assert pooled.words() == ("healthy", [])
    assert await term.garbage_collector.run_once() == 1
    await term.pool_deletion.delete_pool(POOL)


async def test_copyset_is_not_given_up_while_another_disk_of_its_pool_may_have_it(pooled: Any) -> None:
    pool = await add_local_pool(pooled)
    term = pooled.term
    tables = term.context.tables
    (first,) = term.context.members_of_pool(pool)
    tables.put(replace(tables.chunkservers[first], id=99, uuid="target of a move"))
    await lose_last_disk(pooled)
    for disk, lost_copysets in ((first, 0), (99, 4)):
        await term.rescue.declare_lost([disk])
        await term.rescue.run_once()
        assert len(tables.lost_copysets) == lost_copysets


@pytest.mark.slow
async def test_periodic_work_is_cheap_with_500_local_pools(pooled: Any) -> None:
    term = pooled.term
    # The fake disks recompute all reports after each order.
    sync = pooled.sync
    pooled.sync = lambda: None
    for node in range(500):
        await pooled.add_disks(1, pool=f"local@{node}")
        await term.pool_creation.create_pool(f"local@{node}")
        await term.namespace.create_volume(f"/{node}", GiB, pool=f"local@{node}")
    await pooled.beats()
    sync()
    await pooled.beats()
    await lose_last_disk(pooled)
    metrics = MdsMetrics(lambda: term, lambda: True)
    began = time.process_time()
    assert pooled.words() == ("degraded", ["local_volumes_unavailable"])
    assert len(convert.pools(pooled.term)) == 501
    term.scheduler_loop.run_once()
    assert not await pooled.term.pool_growth.grow_pools()
    await term.purger.limit_trashed_segments()
    assert sum("curve_volume_local_fault" in str(each) for each in metrics.samples()) == 1
    print(seconds := time.process_time() - began)
    assert seconds < 1
