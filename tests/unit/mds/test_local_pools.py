"""Tests for the rules of local pools, their abandonment and their cost."""

from __future__ import annotations

import itertools
import time
from typing import Any

import pytest

from curve_storage.errors import FailedPrecondition, InvalidArgument, NotLeader
from curve_storage.mds.api import convert
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.state.records import DELETING, META, PoolRecord, SegmentRecord, SnapshotRecord, pack_ids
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
    with pytest.raises(FailedPrecondition, match="not a local pool"):
        await term.pool_abandonment.abandon_pool("default")


async def test_lost_disk_has_one_reason_that_names_its_claims(pooled: Any) -> None:
    pool = await add_local_pool(pooled)
    volume = await pooled.term.namespace.create_volume("/a", GiB, pool=POOL, labels={CLAIM_LABEL: "db/data-0"})
    await pooled.term.namespace.create_volume("/b", GiB)
    await lose_last_disk(pooled)
    (reason,) = pooled.term.health.evaluate()
    assert pooled.words() == ("degraded", ["local_volumes_unavailable"])
    assert (reason.pool_id, reason.volume_ids) == (pool.id, (volume.id,))
    assert "PVC db/data-0" in reason.message and f"curve pool abandon {POOL}" in reason.message


async def test_abandonment_resumes_after_a_failover_at_every_commit(pooled: Any) -> None:
    for step in itertools.count():
        pool = await add_local_pool(pooled)
        term = pooled.term
        volume = (await term.namespace.create_volume("/a", GiB, pool=POOL)).id
        segment = SegmentRecord(volume=volume, index=0, pool=pool.id, first_chunk=1, copysets=pack_ids([1] * 64))
        await term.context.state.commit(segment, SnapshotRecord(volume=volume, name="s", sn=1))
        await lose_last_disk(pooled)

        async def commit(*changes: Any, last: int = pooled.store.commits + step) -> None:
            pooled.store.leader = pooled.store.commits < last
            await type(pooled.store).commit(pooled.store, *changes)

        pooled.store.commit = commit
        try:
            await term.pool_abandonment.abandon_pool(POOL)
            break
        except NotLeader:
            term = await pooled.lead()
        await pooled.beats(12)
        tables = term.context.tables
        assert tables.segments or all(each.status == DELETING for each in tables.entries.values())
        assert any("curve pool abandon" in each.message for each in term.health.evaluate())
        await term.pool_abandonment.abandon_pool(POOL)
        assert not (tables.entries or tables.segments or tables.snapshots or term.space.provisioned_bytes(POOL))
        assert pooled.words() == ("healthy", [])
    assert step >= 7


async def test_repeated_request_spares_a_later_pool_of_the_same_name(pooled: Any) -> None:
    first = await add_local_pool(pooled)
    term = pooled.term
    await lose_last_disk(pooled)
    await term.pool_abandonment.abandon_pool(POOL, first.id)
    second = await add_local_pool(pooled)
    await lose_last_disk(pooled)
    await term.pool_abandonment.abandon_pool(POOL, first.id)
    assert term.pools.find_pool(POOL) == second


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
