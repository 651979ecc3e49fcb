"""Tests for the admission of clones, and for what the deletion of their sources does and does not start."""

import asyncio

import pytest

from curve_storage.errors import FullCopyRequired
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.snapshots import admission, chains
from curve_storage.mds.snapshots.clones import CloneTarget
from curve_storage.mds.state.records import EntryRecord, SnapshotRecord
from curve_storage.units import GiB
from curve_storage.wire.messages import MessageType
from tests.unit.mds.conftest import MiniCluster
from tests.unit.mds.test_snapshots import open_writer, take


@pytest.fixture
def config(config: MdsConfig) -> MdsConfig:
    return config.model_copy(update={"copysets_per_segment": 1})


async def create_allocated(cluster: MiniCluster, path: str, segments: int = 1) -> int:
    term = cluster.term
    entry = await term.namespace.create_volume(path, segments * GiB)
    session = (await open_writer(cluster, entry.id)).session
    for index in range(segments):
        await term.segments.allocate(entry.id, index * GiB, session=session.id, epoch=session.epoch, timeout=5)
    await term.opener.close(entry.id, session.id)
    return entry.id


async def clone(cluster: MiniCluster, snapshot: SnapshotRecord, path: str) -> EntryRecord:
    return await cluster.term.clones.clone(snapshot.volume, snapshot.sn, CloneTarget(path), 5)


async def use(cluster: MiniCluster, volume: int, used: int) -> None:
    """Make the disks of a volume report this many used bytes."""
    tables = cluster.term.context.tables
    for disk in cluster.disks:
        if disk.id in admission.bytes_by_disk(tables, tables.segments_of(volume)):
            disk.used = used
    await cluster.beats()


@pytest.fixture
async def image(cluster: MiniCluster) -> SnapshotRecord:
    """Return the snapshot of a volume of 1 GiB, which is on three of six disks of 3 GiB."""
    await cluster.with_pool(disks=6, capacity=3 * GiB)
    return await take(cluster, await create_allocated(cluster, "/image"))


async def test_clones_are_admitted_while_the_disks_of_their_source_have_room(
    cluster: MiniCluster, image: SnapshotRecord
) -> None:
    results = await asyncio.gather(*(clone(cluster, image, f"/vm{n}") for n in range(4)), return_exceptions=True)
    assert [type(each) for each in results] == [EntryRecord, EntryRecord, FullCopyRequired, FullCopyRequired]
    assert "it needs 1 GiB on chunkserver" in str(results[2])
    await cluster.term.namespace.delete("/vm0", 0, force=False)
    await cluster.lead()
    await cluster.beats()
    await clone(cluster, image, "/vm2")
    await cluster.term.namespace.recover("/vm0", 0, target_path="")
    await cluster.term.namespace.delete("/vm1", 0, force=False)
    with pytest.raises(FullCopyRequired):
        await clone(cluster, image, "/vm3")


async def test_used_space_refuses_a_clone_unless_it_replaces_its_deleted_source(
    cluster: MiniCluster, image: SnapshotRecord
) -> None:
    await use(cluster, image.volume, 5 * GiB // 2)
    with pytest.raises(FullCopyRequired, match="room for 512 MiB"):
        await clone(cluster, image, "/first")
    await cluster.term.namespace.delete("/image", 0, force=False, keep_snapshots=True)
    await clone(cluster, image, "/first")
    with pytest.raises(FullCopyRequired):
        await clone(cluster, image, "/second")


async def test_no_full_copy_is_asked_for_if_it_would_use_the_same_disks(cluster: MiniCluster) -> None:
    await cluster.with_pool(capacity=3 * GiB)
    snapshot = await take(cluster, await create_allocated(cluster, "/v"))
    await use(cluster, snapshot.volume, 5 * GiB // 2)
    await clone(cluster, snapshot, "/c")


async def test_deleting_a_source_copies_nothing_and_leaves_no_recurring_work(
    cluster: MiniCluster, image: SnapshotRecord
) -> None:
    term = cluster.term
    tables = cluster.term.context.tables
    await clone(cluster, image, "/vm")
    await term.snapshots.delete([image])
    await term.namespace.delete("/image", 0, force=True)
    cluster.frames.clear()
    for _ in range(3):
        await term.snapshot_cleaner.run_once()
        assert await term.garbage_collector.run_once() == 0
    assert [kind for kind, _, _ in cluster.frames] == [MessageType.FACTS, MessageType.FACTS, MessageType.RETIRE]
    assert not tables.changed_layered and not any(each.flattening for each in tables.entries.values())
    await term.namespace.delete("/vm", 0, force=True)
    assert [await term.garbage_collector.run_once() for _ in range(2)] == [1, 1]
    assert not (tables.entries or tables.snapshots or tables.changed_layered or +tables.unwritable_chunks_on)


async def test_200_cycles_of_snapshot_clone_and_delete_fit_next_to_a_third_of_the_pool(cluster: MiniCluster) -> None:
    await cluster.with_pool(disks=6, capacity=3 * GiB)
    term = cluster.term
    source = await create_allocated(cluster, "/data")
    await term.namespace.extend("/data", 0, 2 * GiB)
    for cycle in range(200):
        snapshot = await take(cluster, source, name=str(cycle))
        copy = await clone(cluster, snapshot, "/copy")
        await term.namespace.delete("/copy", 0, force=False)
        await term.snapshots.delete([snapshot])
        await term.meter.measure(copy.id)
    await term.namespace.create_volume("/neighbour", 4 * GiB)


async def test_cleaner_retries_the_work_that_has_failed(cluster: MiniCluster, image: SnapshotRecord) -> None:
    await cluster.term.namespace.delete("/image", 0, force=True, keep_snapshots=True)
    for is_up in (False, True):
        for disk in cluster.disks:
            disk.up = is_up
        await cluster.term.snapshot_cleaner.run_once()
        assert cluster.term.context.tables.entries[image.volume].retired == is_up
        assert bool(cluster.term.snapshot_cleaner.blocked) != is_up


async def test_chain_is_flattened_at_every_fourth_link_and_has_a_limit(pooled: MiniCluster) -> None:
    chain = [await create_allocated(pooled, "/0")]
    for number in range(1, chains.MAX_CHAIN + 1):
        chain.append((await pooled.term.clones.clone(chain[-1], 0, CloneTarget(f"/{number}"), 5)).id)
    entries = pooled.term.context.tables.entries
    assert [number for number, volume in enumerate(chain) if entries[volume].flattening] == list(range(4, 32, 4))
    with pytest.raises(FullCopyRequired, match="chain of 32"):
        await pooled.term.clones.clone(chain[-1], 0, CloneTarget("/more"), 5)
