"""Test that the shared log stays bounded under load while a group without quorum retains its entries."""

import asyncio
from pathlib import Path

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.consensus.entry import COMMAND, HardState, LogEntry
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import DiskFailed, StoreReadOnly
from tests.integration.consensus.hosts import GROUP, SMALL, Cluster, Commands, Node

STALLED_GROUP = GROUP + 1
SEGMENT = SMALL.log.segment_size
LIMIT = SMALL.log.max_size // SEGMENT
DATA = bytes(8000)


def prepare(directory: Path, segments: float) -> int:
    """Write a log with `segments` segments of uncommitted entries for a group without quorum. Return its last index."""
    directory.mkdir(parents=True)
    log = SharedLog(RealDisk(directory), SMALL.log)
    log.open()
    group = log.create_group(STALLED_GROUP, Membership(voters=(1, 2, 3)))
    log.save(group, HardState(1, 1), [], None)
    last = int(segments * SEGMENT) // len(DATA)
    for index in range(1, last + 1):
        log.save(group, None, [LogEntry(index, 1, COMMAND, b"%d" % index, DATA)], None)
        log.pool.prepare()
        if (batch := log.take_batch()) is not None:
            batch.write()
            log.finish(batch)
    assert not log.stalled
    log.close()
    return last


async def load(cluster: Cluster, segments: int) -> int:
    """Write `segments` segments through another group and return the peak number of log files."""
    files = 0
    for _ in range(segments * SEGMENT // len(DATA) // 10):
        await asyncio.gather(*[cluster.propose(b"busy", DATA) for _ in range(10)])
        files = max(files, len(list((cluster.directory / "node1" / "log").glob("segment-*.log"))))
    return files


def check(node: Node, last: int) -> None:
    group = node.live.engine.groups[STALLED_GROUP]
    assert group.raft is not None and node.fatal == []
    entries = group.log.read(1, last, 1 << 30)
    assert [entry.header for entry in entries] == [b"%d" % index for index in range(1, last + 1)]
    assert all(entry.payload == DATA for entry in entries)


async def start(cluster: Cluster) -> Node:
    node = await cluster.add(1, Membership(voters=(1,)) if 1 not in cluster.nodes else None)
    node.live.add_group(STALLED_GROUP, Commands(cluster.directory / "still"))
    return node


# Retained entries are copied to a new file on top of a full log. If they need most of the log, it first doubles in
# size.
@pytest.mark.parametrize(("needed", "bound"), [(3, LIMIT + 3 + 1), (6, 3 * 6 + 3)], ids=["some", "most of the log"])
async def test_shared_log_stays_bounded_when_stalled_group_retains_many_segments(
    needed: int, bound: int, tmp_path: Path
) -> None:
    last = prepare(tmp_path / "node1" / "log", needed)
    cluster = Cluster(tmp_path)
    try:
        node = await start(cluster)
        assert await load(cluster, 60) <= bound
        check(node, last)
        await node.kill()
        check(await start(cluster), last)
    finally:
        await cluster.stop()


@pytest.mark.parametrize("needed", [0.1, 0.6])
async def test_other_groups_continue_when_no_new_log_segment_can_be_created(
    needed: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_room(*_: object) -> None:
        raise DiskFailed("cannot create: No space left on device")

    last = prepare(tmp_path / "node1" / "log", needed)
    for path in sorted((tmp_path / "node1" / "log").glob("segment-*.log"))[3:]:
        # Remove free segments, as if the log had not yet grown to its limit.
        path.unlink()
    monkeypatch.setattr(RealDisk, "create", no_room)
    cluster = Cluster(tmp_path)
    try:
        for _ in range(2):
            node = await start(cluster)
            assert await asyncio.wait_for(load(cluster, 6), 40) == 3
            check(node, last)
            await node.kill()
    finally:
        await cluster.stop()


def fill_file_system(directory: Path, files: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the log with exactly `files` segment files and make the creation of further ones fail."""

    def no_room(*_: object) -> None:
        raise DiskFailed("cannot create: No space left on device")

    for number in range(1, LIMIT + 1):
        path = directory / f"segment-{number:04d}.log"
        if number > files:
            path.unlink(missing_ok=True)
        elif not path.exists():
            path.write_bytes(bytes(SEGMENT))
    monkeypatch.setattr(RealDisk, "create", no_room)


@pytest.mark.parametrize("files", [3, LIMIT])
async def test_other_groups_resume_when_checkpoints_succeed_but_log_cannot_grow(
    files: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(_: Commands) -> int:
        raise StoreReadOnly("the file system is full")

    last = prepare(tmp_path / "node1" / "log", 0.1)
    fill_file_system(tmp_path / "node1" / "log", files, monkeypatch)
    cluster = Cluster(tmp_path)
    try:
        with monkeypatch.context() as full:
            full.setattr(Commands, "checkpoint", refused)
            node = await start(cluster)
            loading = asyncio.ensure_future(load(cluster, files + 3))
            log = node.live.engine.log
            while not (loading.done() or (log.stalled and len(log.segments) == files)):
                await asyncio.sleep(0.05)
            await asyncio.sleep(0.3)
        await asyncio.wait_for(loading, 40)
        check(node, last)
    finally:
        await cluster.stop()


@pytest.mark.parametrize("files", [3, LIMIT])
async def test_log_that_cannot_grow_drops_entries_pinned_for_snapshot_transfer(
    files: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = prepare(tmp_path / "node1" / "log", files * 0.4)
    fill_file_system(tmp_path / "node1" / "log", files, monkeypatch)
    cluster = Cluster(tmp_path)
    try:
        kept = (await start(cluster)).live.engine.groups[STALLED_GROUP].log
        kept.released = last
        kept.pinned = 0
        await asyncio.wait_for(load(cluster, files + 3), 40)
    finally:
        await cluster.stop()
