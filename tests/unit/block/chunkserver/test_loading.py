"""Test that a chunkserver with a full disk keeps its event loop running while it loads its replicas."""

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import registry
from curve_storage.clock import SystemClock
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.consensus.entry import HardState
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.server import Server
from tests.support.loop_steps import count_per_step
from tests.unit.consensus import log_harness


async def test_each_replica_is_read_once_and_in_a_step_of_its_own(
    disk: Any, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = parts.FakeHost()
    for group in range(1, 25):
        host.add_group(group, disk.create(group))
    (disk.path(1) / "meta").write_bytes(b"corrupt")
    # The compiled build would not call a replaced method of the class itself.
    with count_per_step(monkeypatch, registry, "Copyset") as loads:
        await disk.copysets.preload()
        assert not disk.copysets.by_group
        await disk.copysets.load(host)
    assert sum(loads) == 24 and max(loads) == 1
    assert list(disk.copysets.by_group) == list(range(2, 25)) and list(disk.copysets.damaged) == [1]


@pytest.mark.parametrize("is_end_lost", [False, True])
async def test_empty_replica_that_the_wal_does_not_know_is_damaged_if_the_wal_has_lost_its_end(
    disk: Any, parts: SimpleNamespace, is_end_lost: bool
) -> None:
    """It may have voted in the lost segment, so it must not be created again as if its creation was interrupted."""
    host = parts.FakeHost()
    host.may_have_lost_groups = lambda: is_end_lost
    disk.create(1)
    await disk.copysets.load(host)
    assert (1 in disk.copysets.damaged) == disk.path(1).exists() == is_end_lost


@pytest.mark.parametrize("loss", ["segment", "records"])
@pytest.mark.parametrize("earlier_starts", [0, 1, 2])
async def test_replica_whose_records_are_all_lost_is_damaged_even_if_earlier_starts_were_interrupted(
    disk: Any, tmp_path: Path, loss: str, earlier_starts: int
) -> None:
    path = tmp_path / "log"
    wal = log_harness.opened(path)
    wal.create_group(5, log_harness.MEMBERS)
    while len(wal.segments) < 2:
        log_harness.put(wal, 5, 1)
    newest = wal.segments[-1]
    disk.create(1)
    start = newest.tail
    wal.save(wal.create_group(1, log_harness.MEMBERS), HardState(4, 2), [], None)
    log_harness.commit(wal)
    end = newest.tail
    wal.remove_group(5)
    log_harness.commit(wal)
    if loss == "records":
        newest.file.write(start, [bytes(end - start)])
    wal.close()
    if loss == "segment":
        (path / newest.file.name).unlink()
    for _ in range(earlier_starts):
        # The server writes to its WAL, and crashes before it has looked at the directories of its replicas.
        wal = log_harness.opened(path)
        wal.remove_group(5)
        if wal.unwritten:
            log_harness.commit(wal)
        wal.close()
    host = RaftHost(
        1,
        path,
        Server(verifier=None),
        ChannelPool(token=None, client="test"),
        SimpleNamespace(address=lambda _: None),
        clock=SystemClock(),
        rng=random.Random(1),
        config=ConsensusConfig(log=log_harness.SMALL),
    )
    await host.start()
    try:
        await disk.copysets.load(host)
    finally:
        await host.stop()
    assert 1 in disk.copysets.damaged
