"""Test checking the index of a volume-backed object store, and rebuilding it from the objects' footers."""

import random
from unittest.mock import AsyncMock

import pytest

from curve_storage.errors import Corruption, FailedPrecondition, NoSpace, Unavailable
from curve_storage.fs.objectserver.volume_backend import extents, footer, repair
from curve_storage.fs.objectserver.volume_backend.index import IndexEntry
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.objectstore.api import MARKER_NAME
from tests.support.memory_blocks import MemoryBlocks
from tests.support.small_store import SMALL, STRIPE, B, audit, content, fill, made, opened


def corrupt(blocks: MemoryBlocks, addresses: set[int]) -> MemoryBlocks:
    """Return the next writer's view, in which these blocks are unreadable until they are overwritten."""

    async def before(kind: str, offset: int, length: int) -> None:
        touched = addresses.intersection(range(offset // B, (offset + length) // B))
        if kind == "read" and touched:
            raise Corruption("no replica has a good copy")
        addresses.difference_update(touched)

    blocks = blocks.successor()
    blocks.before = before
    return blocks


async def rebuilt(blocks: MemoryBlocks) -> dict[str, bytes]:
    await repair.rebuild(blocks, "/volume", SMALL, epoch=9, marks={})
    report = await repair.check(blocks, "/volume", SMALL)
    assert not report.index_problems and not report.damaged
    store, directory = await opened(blocks)
    await audit(store)
    return await content(directory)


async def rebuild_with_crashes(blocks: MemoryBlocks) -> list[MemoryBlocks]:
    """Rebuild a store, and return what a crash before each write would have left."""
    crashes = list[MemoryBlocks]()

    async def crash(kind: str, offset: int, length: int) -> None:
        if kind == "write":
            crashes.append(blocks.after_crash(random.Random(len(crashes))))

    blocks.before = crash
    await repair.rebuild(blocks, "/volume", SMALL, epoch=1, marks={})
    return crashes


@pytest.mark.parametrize("lost", ["index", "first stripe's metadata"])
async def test_a_rebuild_finds_live_objects_and_no_deleted_or_replaced_ones(lost: str) -> None:
    blocks, _, directory = await made(5 * STRIPE)
    names = await fill(directory)
    await directory.delete(names[::2])
    expected = dict.fromkeys(names[1::2], b"x")
    # The list of the large object's extents is longer than a block.
    for name, size in {"large": 400 * B, "empty": 0, "block": B, names[1]: 7}.items():
        expected[name] = random.Random(size).randbytes(size)
        await directory.put(name, expected[name])
    await directory.delete([names[1]])
    del expected[names[1]]
    assert await repair.check(blocks, "/volume", SMALL) == repair.Report(len(expected))
    blocks = corrupt(blocks, set(range(1, SMALL.backup) if lost == "index" else range(SMALL.data(0))))
    assert (await repair.check(blocks, "/volume", SMALL)).index_problems
    assert await rebuilt(blocks) == expected


async def test_a_check_finds_an_unreadable_page_that_opening_does_not_need() -> None:
    blocks, store, directory = await made(4 * STRIPE)
    names = await fill(directory, "n" * 800)
    blocks = corrupt(blocks, {SMALL.home(store._pages.count // 2)})
    await opened(blocks)
    assert (await repair.check(blocks, "/volume", SMALL, data=False)).index_problems
    assert sorted(await rebuilt(blocks)) == names


def find_page(store: VolumeObjectStore, text: bytes) -> int:
    """Return the number of the last index page that contains `text`."""
    return max(number for number in range(store._pages.count) if text in (store._pages.get(number) or b""))


async def test_an_index_with_a_page_of_another_table_is_reported_and_can_be_rebuilt() -> None:
    """A rescue can leave a page as it was before or after SQLite used it for something else."""
    blocks, store, directory = await made()
    names = [f"{number:0200}" for number in range(60)]
    for name in names:
        await directory.put(name, b"d" * B)
    await directory.delete(names[:4])
    ((root,),) = store._database.sql.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'free_by_length'")
    store._pages.set(find_page(store, names[-1].encode()), store._pages.get(root - 1))
    await store._pages.sync()
    assert (await repair.check(blocks := blocks.successor(), "/volume", SMALL)).index_problems
    assert await rebuilt(blocks) == dict.fromkeys(names[4:], b"d" * B)


async def test_an_index_with_extents_outside_the_volume_is_reported_and_can_be_rebuilt() -> None:
    """The end of a long list of extents has a page of its own, which can have any other content after a rescue."""
    blocks, store, directory = await made(5 * STRIPE)
    names = await fill(directory)
    await directory.delete(names[::2])
    await directory.put("large", large := b"l" * 400 * B)
    page = find_page(store, extents.encode(store._index.find(1, "large").extents[-9:]))
    store._pages.set(page, bytes(4).ljust(B, b"\x01"))
    await store._pages.sync()
    assert (await repair.check(blocks := blocks.successor(), "/volume", SMALL)).index_problems
    assert await rebuilt(blocks) == dict.fromkeys(names[1::2], b"x") | {"large": large}


async def test_a_rebuild_copies_an_object_once_although_a_damaged_index_lists_it_twice() -> None:
    """A page from before a split has the same entries as the one that was split off."""
    blocks, store, directory = await made()
    expected = {f"{number:0200}": b"d" * B for number in range(40)}
    for name, data in expected.items():
        await directory.put(name, data)
    first, last = (find_page(store, name.encode()) for name in (min(expected), max(expected)))
    store._pages.set(first, store._pages.get(last))
    await store._pages.sync()
    del blocks.content[footer.address(store._index.find(1, max(expected)))]
    assert await rebuilt(blocks.successor()) == expected


async def test_file_content_cannot_imitate_a_footer() -> None:
    blocks, store, directory = await made()
    await directory.put("victim", b"true")
    at = SMALL.data(0) + 1
    forged = footer.Footer(1, "victim", (99, 0), IndexEntry(0, 0, [(at, 1)]))
    await directory.put("attack", attack := footer.append(bytes(16), b"", forged) + blocks.content[SMALL.data(0)])
    assert blocks.content[at] == attack[:B] and store._pages.key != bytes(16)
    assert await rebuilt(blocks.successor()) == {"victim": b"true", "attack": attack}


async def test_a_footer_that_a_crash_left_behind_displaces_no_live_object(monkeypatch: pytest.MonkeyPatch) -> None:
    blocks, store, directory = await made()

    async def crashed(_: object) -> None:
        await store._pages.sync()

    monkeypatch.setattr(store._io, "erase", crashed)
    await directory.put(MARKER_NAME, b"first")
    await directory.put("deleted", (zeros := bytes(B)) * 5)
    await directory.put(MARKER_NAME, b"second")
    await directory.delete(["deleted"])
    directory = (await VolumeObjectStore.open(blocks := blocks.successor(), "/volume", SMALL, epoch=1)).store_for(1)
    await directory.put("new", zeros * 2)
    assert await rebuilt(blocks.successor()) == {MARKER_NAME: b"second", "new": zeros * 2}


async def test_damaged_objects_are_reported_and_a_lost_mark_is_written_again() -> None:
    blocks, _, directory = await made()
    for name, data in {MARKER_NAME: b"mark", "damaged": bytes(2 * B), "intact": b"i"}.items():
        await directory.put(name, data)
    blocks = corrupt(blocks, {SMALL.data(0), SMALL.data(0) + 1})
    assert await repair.check(blocks, "/volume", SMALL) == repair.Report(1, [], ["1/damaged", f"1/{MARKER_NAME}"])
    report = await repair.rebuild(blocks, "/volume", SMALL, epoch=1, marks={1: b"mark", 2: b"other"})
    assert report == repair.Report(1, [], ["1/damaged"], 2)
    assert await content((await opened(blocks))[1]) == {MARKER_NAME: b"mark", "intact": b"i"}


@pytest.mark.parametrize("size", [2 * B, 2 * B - 1])
async def test_a_rebuild_keeps_a_readable_object_that_has_lost_only_its_footer(size: int) -> None:
    """The survivor of a rescue can have an object's data and index entry, but lack the footer that came between."""
    blocks, _, directory = await made()
    expected = {"without footer": b"a" * size, "next": b"b"}
    for name, data in expected.items():
        await directory.put(name, data)
    assert blocks.content.pop(SMALL.data(0) + 2).endswith(footer.MAGIC)
    assert await content((await opened(blocks := blocks.successor()))[1]) == expected
    assert await rebuilt(blocks.successor()) == expected


async def test_a_rebuild_keeps_a_readable_object_whose_footer_block_still_holds_a_deleted_one() -> None:
    """A copyset that has missed a footer has also missed the deletion that had freed its block."""
    blocks, _, directory = await made()
    at = SMALL.data(0) + 2
    await directory.put("first", bytes(B))
    await directory.put("deleted", b"d")
    stale = blocks.content[at]
    await directory.delete(["first", "deleted"])
    await directory.put("live", data := b"a" * 2 * B)
    assert stale.startswith(b"d") and blocks.content[at].endswith(footer.MAGIC)
    blocks.content[at] = stale
    blocks = blocks.successor()
    assert await content((await opened(blocks))[1]) == {"live": data}
    # The same blocks result if the index has missed the deletion of "live", so both objects must stay.
    expected = {"live": data, "deleted": b"d"}
    for interrupted in await rebuild_with_crashes(blocks.successor()):
        assert await rebuilt(interrupted) == expected


async def test_a_rebuild_without_room_for_an_object_that_has_lost_its_footer_keeps_the_old_index() -> None:
    blocks, _, directory = await made()
    expected = dict.fromkeys(await fill(directory, "n", data := b"d" * 2 * B), data)
    assert blocks.content.pop(SMALL.data(0) + 2).endswith(footer.MAGIC)
    with pytest.raises(NoSpace, match="volume extend"):
        await repair.rebuild(blocks := blocks.successor(), "/volume", SMALL, epoch=1, marks={})
    assert await content((await opened(blocks.successor()))[1]) == expected
    blocks = blocks.successor()
    blocks.size += STRIPE
    assert await rebuilt(blocks) == expected


async def test_an_interrupted_rebuild_never_leaves_a_partial_index() -> None:
    blocks, _, directory = await made(2 * STRIPE)
    expected = dict.fromkeys(await fill(directory, "n" * 300, data := b"d" * 9 * B), data)
    refused = 0
    for copy in await rebuild_with_crashes(blocks.successor()):
        try:
            assert await content((await opened(copy))[1]) == expected
        except Corruption:
            refused += 1
            assert await rebuilt(copy) == expected
    assert refused


async def test_a_volume_that_does_not_answer_is_not_reported_as_damaged() -> None:
    blocks, _, _ = await made()

    async def fail(kind: str, offset: int, length: int) -> None:
        if offset:
            raise Unavailable("no leader")

    blocks.before = fail
    with pytest.raises(Unavailable):
        await repair.check(blocks, "/volume", SMALL)


async def test_a_volume_without_a_store_is_not_written() -> None:
    blocks = MemoryBlocks(STRIPE)
    for call in (repair.check(blocks, "/v", SMALL), repair.rebuild(blocks, "/v", SMALL, epoch=1, marks={})):
        with pytest.raises(FailedPrecondition):
            await call
    assert not blocks.content


async def test_index_is_checked_once_for_each_rescue(monkeypatch: pytest.MonkeyPatch) -> None:
    blocks, _, _ = await made()
    monkeypatch.setattr(repair, "check", check := AsyncMock(wraps=repair.check))
    for epoch, (rescued_epoch, checks) in enumerate([(0, 0), (5, 1), (5, 1), (9, 2), (9, 2)], 1):
        blocks = blocks.successor()
        store = await repair.open_checked(blocks, "/volume", SMALL, epoch=epoch, rescued_epoch=rescued_epoch)
        await store.store_for(1).put(f"object{epoch}", b"x")
        assert check.await_count == checks

    await store._allocator.change(lambda: store._database.sql.execute("UPDATE free SET start = start + 1"))
    await store._pages.sync()
    # A failed check is not recorded.
    for _ in range(2):
        with pytest.raises(Corruption, match="damaged after a rescue"):
            await repair.open_checked(blocks := blocks.successor(), "/volume", SMALL, epoch=9, rescued_epoch=12)
