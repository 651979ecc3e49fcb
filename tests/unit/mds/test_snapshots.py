"""Tests for the rules of snapshots and clones. The simulations test what happens to the data."""

import asyncio
from typing import Any

import pytest

from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    OutOfRange,
    PoolFull,
    Unavailable,
)
from curve_storage.mds.snapshots import flushes, registry
from curve_storage.mds.snapshots.clones import CloneTarget
from curve_storage.mds.state.records import SnapshotRecord
from curve_storage.mds.volumes.opening import OpenedVolume
from curve_storage.model.holder import NodeHolder
from curve_storage.model.standby import POINT_LABEL
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import GiB
from curve_storage.wire.messages import MessageType
from tests.unit.mds.conftest import MiniCluster


async def open_writer(cluster: MiniCluster, volume: int) -> OpenedVolume:
    return await cluster.term.opener.open(
        "", volume, epoch=0, write=True, client="db-host:42", timeout=5, host="machine"
    )


async def take(cluster: MiniCluster, *volumes: int, name: str = "s", **options: Any) -> SnapshotRecord:
    return (await cluster.term.snapshots.create(volumes, name, timeout=0.2, **options))[0]


@pytest.fixture
async def volume(pooled: MiniCluster) -> int:
    """Return the ID of the volume /v, which has one segment and no writer."""
    term = pooled.term
    entry = await term.namespace.create_volume("/v", 2 * GiB)
    session = (await open_writer(pooled, entry.id)).session
    await term.segments.allocate(entry.id, 0, session=session.id, epoch=session.epoch, timeout=5)
    await term.opener.close(entry.id, session.id)
    return entry.id


@pytest.mark.parametrize("name", ["", "a/b", "a@b", "a\n", "x" * 256])
async def test_invalid_snapshot_name_is_rejected(pooled: MiniCluster, volume: int, name: str) -> None:
    with pytest.raises(InvalidArgument, match="not a valid snapshot name"):
        await take(pooled, volume, name=name)


async def test_name_is_idempotent_per_volume_and_unique_on_request(pooled: MiniCluster, volume: int) -> None:
    other = (await pooled.term.namespace.create_volume("/w", GiB)).id
    first, second = await asyncio.gather(take(pooled, volume), take(pooled, volume))
    await pooled.lead()
    assert first == second == await take(pooled, volume)
    for request in (take(pooled, other, unique_name=True), take(pooled, volume, other)):
        with pytest.raises(AlreadyExists, match="/v@s"):
            await request
    assert (await take(pooled, other)).volume == other


async def test_group_is_found_without_reading_other_volumes(pooled: MiniCluster, volume: int) -> None:
    class Unread(dict[int, SnapshotRecord]):
        def items(self) -> Any:
            raise AssertionError("the snapshots of another volume were read")

    snapshots = pooled.term.snapshots
    tables = pooled.term.context.tables
    tables.snapshots[999] = Unread()
    taken = await take(pooled, volume, group=True)
    assert snapshots.select(group="s") == [taken]
    await snapshots.delete([taken])
    assert not tables.snapshots_named
    del tables.snapshots[999]


async def test_number_of_snapshots_is_limited(pooled: MiniCluster, volume: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(registry, "MAX_SNAPSHOTS_PER_VOLUME", 1)
    await take(pooled, volume)
    with pytest.raises(FailedPrecondition, match="maximum of 1"):
        await take(pooled, volume, name="more")
    await pooled.term.snapshots.create([volume], "backup", timeout=1, for_backup=True)
    await pooled.term.snapshots.create([volume], "point", timeout=1, labels={POINT_LABEL: "1"})


async def test_failed_snapshot_is_withdrawn_by_the_next_leader(pooled: MiniCluster, volume: int) -> None:
    pooled.disks[0].up = False
    with pytest.raises(Unavailable, match="/v@s"):
        await take(pooled, volume)
    pooled.disks[0].up = True
    pooled.frames = []
    term = await pooled.lead()
    await pooled.beats(2)
    await term.snapshot_cleaner.run_once()
    sent = {key: body["live"] for kind, key, body in pooled.frames if kind == MessageType.CUT}
    assert sent == {key: [] for key in pooled.groups} and not term.snapshots.select()


async def test_group_holds_no_writer_if_a_copyset_is_down(pooled: MiniCluster, volume: int) -> None:
    other = await pooled.term.namespace.create_volume("/w", GiB)
    pooled.disks[0].up = False
    with pytest.raises(Unavailable):
        await take(pooled, volume, other.id)
    assert MessageType.CUT not in {kind for kind, _, _ in pooled.frames}


@pytest.mark.parametrize(
    ("target", "error"),
    [
        (CloneTarget("/c", size=GiB), OutOfRange),
        (CloneTarget("/c", size=1000 * GiB), PoolFull),
        (CloneTarget("/c", pool="fast"), InvalidArgument),
        (CloneTarget("/none/c"), NotFound),
        (CloneTarget("/v"), AlreadyExists),
    ],
)
async def test_refused_clone_leaves_nothing(pooled: MiniCluster, volume: int, target: CloneTarget, error: Any) -> None:
    before = dict(pooled.pairs)
    with pytest.raises(error):
        await pooled.term.clones.clone(volume, 0, target, 5)
    assert pooled.pairs == before


async def test_unfinished_clone_cannot_be_opened_until_the_cleaner_ends_it(pooled: MiniCluster, volume: int) -> None:
    snapshot = await take(pooled, volume)
    pooled.disks[0].up = False
    with pytest.raises(Unavailable):
        await pooled.term.clones.clone(volume, snapshot.sn, CloneTarget("/c"), 0.2)
    pooled.disks[0].up = True
    clone = pooled.term.namespace.find_volume("/c", 0)
    with pytest.raises(Unavailable, match="still being cloned"):
        await open_writer(pooled, clone.id)
    await pooled.term.snapshot_cleaner.run_once()
    assert (await open_writer(pooled, clone.id)).entry.sn > snapshot.sn


async def test_object_store_is_not_rolled_back_and_its_label_is_not_cloned(pooled: MiniCluster, volume: int) -> None:
    await pooled.term.namespace.update("", volume, throttle=None, labels={VOLUME_LABEL: "files"})
    snapshot = await take(pooled, volume)
    with pytest.raises(FailedPrecondition, match="objects of a file system"):
        await pooled.term.rollbacks.rollback(volume, snapshot.sn, "", 5)
    assert not (await pooled.term.clones.clone(volume, snapshot.sn, CloneTarget("/c"), 5)).labels


async def test_rollback_needs_an_unused_volume_and_is_not_repeated(pooled: MiniCluster, volume: int) -> None:
    snapshot = await take(pooled, volume)
    rollbacks = pooled.term.rollbacks
    done = await rollbacks.rollback(volume, snapshot.sn, "first", 5)
    await open_writer(pooled, volume)
    assert (await rollbacks.rollback(volume, snapshot.sn, "first", 5)).epoch == done.epoch
    with pytest.raises(InUse, match="db-host:42"):
        await rollbacks.rollback(volume, snapshot.sn, "second", 5)


async def test_purged_volume_keeps_its_chunks_until_its_last_snapshot_goes(pooled: MiniCluster, volume: int) -> None:
    snapshot = await take(pooled, volume)
    term = pooled.term
    await term.namespace.delete("/v", 0, force=True, keep_snapshots=True)
    assert await term.garbage_collector.run_once() == 0
    assert term.snapshots.find("/v", 0, 0, "s") == snapshot and term.space.provisioned_bytes("default") == GiB
    await term.snapshots.delete([snapshot])
    assert await term.garbage_collector.run_once() == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("node", ["own", "other"])
async def test_only_the_attached_node_sees_and_confirms_a_flush(
    pooled: MiniCluster, volume: int, node: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(flushes, "FLUSH_TIMEOUT_SECONDS", 60 if node == "own" else 0.2)
    term = pooled.term
    await term.attachments.attach("", volume, holder=NodeHolder("own"), read_only=False, force=False, timeout=5)
    await open_writer(pooled, volume)
    taking = asyncio.ensure_future(take(pooled, volume))
    requests = await term.flushes.poll("machine", "own", [], 60)
    assert await term.flushes.poll("machine", node, [], 0) == (requests if node == "own" else {})
    for number in requests:
        term.flushes.finish(number, node, flushed=True)
    assert (await taking).flushed == (node == "own")
