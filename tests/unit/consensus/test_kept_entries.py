"""Test that a Raft snapshot's sender retains later entries until the receiver has had time to fetch them."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from curve_storage.clock import ManualClock
from curve_storage.consensus.host.snapshot_sender import SnapshotSender
from tests.unit.consensus.log_harness import MEMBERS, opened, put


async def test_entries_are_retained_for_catch_up_after_a_long_snapshot_transfer() -> None:
    clock = ManualClock()
    raft = SimpleNamespace(progress={4: SimpleNamespace(match=7)}, log=SimpleNamespace(last=50))
    group: Any = SimpleNamespace(id=1, raft=raft, log=SimpleNamespace(pinned=None, base_index=5))
    host: Any = SimpleNamespace(clock=clock, engine=SimpleNamespace(groups={1: group}))
    sender = SnapshotSender(host)
    sender._pins.pin(group, 4, 7)
    sender._running[1, 4] = asyncio.ensure_future(asyncio.sleep(0))
    for seconds in range(300):
        clock.advance(1.0)
        sender.unpin(clock.monotonic())
        assert group.log.pinned == 7, f"after {seconds} seconds of the transfer"
    await sender._running.pop((1, 4))
    clock.advance(10.0)
    sender.unpin(clock.monotonic())
    assert group.log.pinned == 7
    clock.advance(60.0)
    sender.unpin(clock.monotonic())
    assert group.log.pinned is None


async def test_entries_dropped_for_lack_of_space_are_not_retained_for_the_next_snapshot_receiver(
    tmp_path: Path,
) -> None:
    """Otherwise the last segments would stay pinned despite relocation, and the WAL would grow without bound."""
    log = opened(tmp_path)
    still = log.create_group(1, MEMBERS)
    group: Any = SimpleNamespace(id=1, raft=None, log=still)
    host: Any = SimpleNamespace(clock=ManualClock(), engine=SimpleNamespace(groups={1: group}))
    sender = SnapshotSender(host)
    put(log, 1, 7)
    sender._pins.pin(group, 4, 7)
    put(log, 1, 60)
    still.released = 60
    assert still.releasable() == 7 and not log.reclaim_segments()[0]
    still.pinned = None
    assert log.reclaim_segments()[0] and still.base_index > 7
    sender._pins.pin(group, 5, 60)
    assert still.releasable() == 60
    log.close()
