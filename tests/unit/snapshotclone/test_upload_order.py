"""Test the order in which concurrent backups upload and finish."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from curve_storage.block.client.snapshot_reader import ChunkChange
from curve_storage.snapshotclone.steps import parent_check, uploader
from curve_storage.snapshotclone.steps.context import MAX_UPLOADS
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES
from curve_storage.units import BLOCK_SIZE
from tests.unit.snapshotclone.rig import Service, Volume

PAGE = VOLUME_PAGE_BYTES // PIECE_BYTES
LONG = 60
"""The pages of a backup that takes several turns."""


class WatchedVolume(Volume):
    """A volume with one block in each page, which knows whether a backup is reading its snapshot."""

    def __init__(self, number: int, pages: int) -> None:
        super().__init__(number)
        self.fill(*range(0, pages * PAGE, PAGE))
        self.is_open = False

    async def estimate_chunks(self) -> AsyncIterator[ChunkChange]:
        self.is_open = True
        async for chunk in super().estimate_chunks():
            yield chunk

    async def aclose(self) -> None:
        self.is_open = False


@pytest.fixture(autouse=True)
def _short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploader, "CHECKPOINT_SECONDS", 0)
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 0)


async def test_equal_backups_finish_one_after_another_and_waiting_ones_keep_nothing_open() -> None:
    service = Service()
    volumes = [WatchedVolume(number, LONG) for number in range(3 * MAX_UPLOADS)]
    read_at_end: list[int] = []

    async def back_up(volume: WatchedVolume) -> None:
        await service.back_up(volume)
        read_at_end.append(sum(each.read_bytes for each in volumes))
        assert sum(each.is_open for each in volumes) <= MAX_UPLOADS

    await asyncio.gather(*map(back_up, volumes))
    total = len(volumes) * LONG * BLOCK_SIZE
    assert read_at_end[-1] == total, "a backup that gives way repeats no work"
    assert read_at_end[1] < 0.45 * total
    assert read_at_end[3] < 0.75 * total


async def test_huge_backups_in_every_slot_let_later_ones_through() -> None:
    service = Service()
    huge = [WatchedVolume(number, 2 * LONG) for number in range(MAX_UPLOADS + 1)]
    running = [asyncio.create_task(service.back_up(volume)) for volume in huge]
    await asyncio.sleep(0)
    await asyncio.gather(*(service.back_up(WatchedVolume(number, 1)) for number in range(10, 16)))
    assert not any(each.done() for each in running)
    backups = await asyncio.gather(*running)
    assert await service.restores_to(backups[MAX_UPLOADS - 1], huge[MAX_UPLOADS - 1].pieces())
