"""Test the allocation unit of a volume-backed store, and the check of its free map."""

from dataclasses import replace

import pytest

from curve_storage.fs.objectserver.config import VolumeConfig
from curve_storage.fs.objectserver.volume_backend import repair
from tests.support.small_store import SMALL, STRIPE, B, audit, content, fill, made, opened


@pytest.mark.parametrize("unit", [4, 16])
async def test_unit_is_kept_by_the_volume_and_freed_space_is_reused(unit: int) -> None:
    blocks, _, _ = await made(2 * STRIPE, replace(SMALL, unit=unit))
    store, directory = await opened(blocks := blocks.successor())
    names = await fill(directory)
    assert len(names) == store.space().total // (unit * B)
    await directory.delete(names[::2])
    assert len(await fill(directory, "again")) == len(names[::2])
    await audit(store)
    expected = await content(directory)
    await repair.rebuild(blocks := blocks.successor(), "/volume", SMALL, epoch=9, marks={})
    report = await repair.check(blocks, "/volume", SMALL, now=iter((1.0, 3.5)).__next__)
    assert (report, report.allocation_unit, report.free_map_seconds) == (repair.Report(len(names)), unit * B, 2.5)
    assert await content((await opened(blocks))[1]) == expected


async def test_check_finds_a_wrong_free_map_whose_totals_are_right() -> None:
    blocks, store, directory = await made()
    await directory.put("object", b"x")
    await store._allocator.change(lambda: store._database.sql.execute("UPDATE free SET start = start + 1"))
    await store._pages.sync()
    (problem,) = (await repair.check(blocks.successor(), "/volume", SMALL)).index_problems
    assert "free map differs" in problem


@pytest.mark.parametrize("unit", ["0", "2KiB", "12KiB", "2MiB"])
def test_invalid_unit_is_refused(unit: str) -> None:
    with pytest.raises(ValueError, match="power of two"):
        VolumeConfig(path="/volume", mds=["mds:1"], service="store:1", allocation_unit=unit)
