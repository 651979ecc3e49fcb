"""Tests for the cost of a scrub round on an idle chunkserver."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.config import ScrubConfig
from curve_storage.block.chunkserver.integrity import scrub
from curve_storage.block.chunkserver.integrity.repair import Repairer
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership
from curve_storage.errors import NewerVersion, Unavailable
from curve_storage.units import BLOCK_SIZE

COPYSETS = 50


class Chunks:
    """A fake chunk directory that counts full listings, which are expensive on a large disk."""

    def __init__(self) -> None:
        self.missing_chunks: set[int] = set()
        self.asked = 0

    def with_bad_blocks(self) -> list[int]:
        return []

    def with_files(self) -> list[int]:
        self.asked += 1
        return []


async def rounds(copysets: dict[int, Any], count: int, after: Callable[[scrub.Scrubber, int], None]) -> None:
    scrubber = scrub.Scrubber(
        SimpleNamespace(by_group=copysets, groups_with_bad_blocks=set),  # type: ignore[arg-type]
        Repairer(1, None),  # type: ignore[arg-type]
        SimpleNamespace(),  # type: ignore[arg-type]
        ScrubConfig(interval=1e9),
        ManualClock(),
    )
    for done in range(1, count + 1):
        await scrubber.scrub_due()
        after(scrubber, done)


async def test_chunks_are_listed_once_per_time_slot() -> None:
    """A time slot of the scrub interval lasts minutes, whereas a round runs every second."""
    copysets = {number: SimpleNamespace(group=number, chunks=Chunks()) for number in range(1, COPYSETS + 1)}
    await rounds(copysets, 5, lambda _scrubber, _done: None)
    assert {copyset.chunks.asked for copyset in copysets.values()} == {1}


async def test_scrubber_drops_state_of_removed_copysets() -> None:
    copysets = {number: SimpleNamespace(group=number, chunks=Chunks()) for number in range(1, 3001)}
    known: list[int] = []

    def after(scrubber: scrub.Scrubber, done: int) -> None:
        known.append(len(scrubber._verified_slot))
        for number in list(copysets)[10:]:
            del copysets[number]

    await rounds(copysets, 2, after)
    assert known[0] > 3000 and known[1] <= 11


@pytest.mark.parametrize("error", [NewerVersion("a newer chunk file"), OSError("fadvise"), ValueError("a bug")])
@pytest.mark.parametrize("failing", [scrub.META, 1])
async def test_lasting_error_does_not_keep_later_chunks_and_copysets_from_being_scrubbed(
    error: Exception, failing: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = SimpleNamespace(missing_chunks=set(), with_bad_blocks=list, with_files=lambda: [1, 2])
    copysets: Any = SimpleNamespace(
        by_group={group: SimpleNamespace(group=group, chunks=chunks) for group in (1, 2)}, groups_with_bad_blocks=set
    )
    unused: Any = None
    clock = ManualClock()
    scrubber = scrub.Scrubber(copysets, Repairer(1, unused), unused, ScrubConfig(interval=1009.0), clock)
    broken = {(1, failing)}
    scrubbed: set[tuple[int, int]] = set()
    completed: list[float] = []

    async def check(copyset: Any, chunk: int = scrub.META) -> None:
        if (copyset.group, chunk) in broken:
            raise error
        scrubbed.add((copyset.group, chunk))

    monkeypatch.setattr(scrubber, "scrub_chunk", check)
    monkeypatch.setattr(scrubber, "_scrub_meta", check)
    monkeypatch.setattr(scrub, "_completed", SimpleNamespace(set=completed.append))
    everything = {(group, chunk) for group in (1, 2) for chunk in (scrub.META, 1, 2)}
    clock.advance(1009)
    with pytest.raises(type(error)):
        await scrubber.scrub_due()
    assert scrubbed == everything - broken
    await scrubber.scrub_due()
    assert not completed, "the scrub is not complete while a chunk is unverified"
    broken.clear()
    clock.advance(1)
    await scrubber.scrub_due()
    assert scrubbed == everything and completed


@pytest.mark.parametrize("made_anew", [False, True])
async def test_replica_removal_during_scrub_is_not_a_disk_failure(
    disk: Any, parts: SimpleNamespace, made_anew: bool
) -> None:
    """The removed replica must not touch its directory, which a new replica may now use."""
    host = parts.FakeHost()
    voters = Membership(voters=(1,))
    clock = ManualClock()
    disk.copysets.create(parts.GROUP, voters, host)
    copyset = disk.copysets.by_group[parts.GROUP]
    copyset.allocations.add(parts.ALLOCATIONS)
    for chunk in (1, 2):
        header, data = parts.write(chunk, 0, bytes([chunk]) * BLOCK_SIZE, chunk)
        copyset.apply(chunk, 1, header, memoryview(data))
        copyset.flush_applied()
    await copyset.checkpoint()
    copyset.apply(3, 1, b"", memoryview(b""))  # what the next checkpoint would write
    events: list[str] = []

    async def sleep(seconds: float) -> None:
        if "removed" not in events:
            assert len(copyset.chunks) == 2, "between two chunks"
            events.append("removed")
            await disk.copysets.remove(parts.GROUP, host)
            if made_anew:
                assert disk.copysets.create(parts.GROUP, voters, host)

    scrubber = scrub.Scrubber(
        disk.copysets,
        Repairer(1, None),  # type: ignore[arg-type]
        disk.monitor,
        ScrubConfig(interval=1000.0),
        clock,
        sleep=sleep,
    )
    await scrubber.scrub_due()
    assert not events
    clock.advance(1001)
    await scrubber.scrub_due()
    assert events == ["removed"] and disk.failures == []
    assert await copyset.checkpoint() == 2 and not await copyset.repair_meta()
    copyset.chunks.missing_chunks.add(9)
    with pytest.raises(Unavailable, match="removed"):
        copyset.chunks.materialize(9)
    assert disk.failures == []
    if made_anew:
        assert disk.load(parts.GROUP).applied == 0
    else:
        assert not disk.path(parts.GROUP).exists()
