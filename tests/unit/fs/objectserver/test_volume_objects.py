"""Test the volume-backed object store on an in-memory volume."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from curve_storage.errors import (
    Corruption,
    CurveError,
    DeadlineExceeded,
    FailedPrecondition,
    Fenced,
    NewerVersion,
    NoSpace,
    NotFound,
    Unavailable,
)
from curve_storage.fs.objectserver.volume_backend import page_journal
from curve_storage.fs.objectserver.volume_backend import store as objects
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore, release_marker
from curve_storage.units import GiB, MiB
from tests.support.memory_blocks import MemoryBlocks
from tests.support.small_store import SMALL, STRIPE, B, Gate, audit, content, fill, made, opened, yield_to_tasks

# ---- object store contract


async def test_objects_are_put_read_in_parts_listed_and_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(objects, "LISTING_PAGE_SIZE", 2)
    _, store, directory = await made()
    data = random.Random(0).randbytes(3 * B + 5)
    wanted = {"a/1": data, "a/2": b"", "b/1": b"1", MARKER_NAME: b"a long mark"}
    for name, value in wanted.items():
        await directory.put(name, memoryview(value))
    await directory.put(MARKER_NAME, b"mark")
    for offset, length in [(0, 1), (B - 1, 2), (B, B), (5, 9 * B), (3 * B + 4, 7), (3 * B + 5, 1), (9 * B, 1), (1, 0)]:
        assert await directory.get("a/1", offset, length) == data[offset : offset + length]
    assert await directory.listing("a/1") == [("a/2", 0), ("b/1", 1)]
    await directory.delete(["b/1", "c/1"])
    with pytest.raises(NotFound):
        await directory.get("b/1", 0, 1)
    assert await content(directory) == {"a/1": data, "a/2": b"", MARKER_NAME: b"mark"}
    await audit(store)


async def test_file_system_namespace_exists_from_prepare_to_clear_and_is_isolated() -> None:
    _, store, directory = await made(2 * STRIPE)
    other = store.store_for(2)
    await other.prepare()
    await other.put("00000", b"other")
    await fill(directory)
    await asyncio.gather(directory.clear(), directory.clear())
    for call in (directory.get("00000", 0, 1), directory.put("a", b"a"), directory.delete([]), directory.listing("")):
        with pytest.raises(Unavailable):
            await call
    assert await content(other) == {"00000": b"other"}
    assert store.space()[0] - store.space()[1] == B


async def test_marker_existence_check_needs_no_volume_io() -> None:
    blocks, _, directory = await made()
    await directory.put(MARKER_NAME, b"mark")
    blocks.log.clear()
    assert await directory.get(MARKER_NAME, 0, 0) == b""
    with pytest.raises(NotFound):
        await directory.get(release_marker(5), 0, 0)
    assert not blocks.log


# ---- crashes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_crash_in_any_write_keeps_what_was_acknowledged(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Four callers run concurrently, and a crashed copy of the volume is taken at every write.

    Each round continues from one of the previous round's copies.
    """
    monkeypatch.setattr(page_journal, "MAX_CACHED_PAGES", 48)
    chance = random.Random(seed)
    blocks = MemoryBlocks(STRIPE + 100 * B, chance)
    possible: dict[str, list[bytes | None]] = {f"{w}/{n}{'_' * 400}": [None] for w in range(4) for n in range(8)}
    crashes: list[tuple[MemoryBlocks, dict[str, list[bytes | None]]]] = []

    async def crash(kind: str, offset: int, length: int) -> None:
        if kind != "read":
            crashes.append((blocks.after_crash(chance), dict(possible)))

    async def work(directory: ObjectStore, names: list[str]) -> None:
        for _ in range(10):
            name = chance.choice(names)
            data = chance.randbytes(chance.choice([1, B, 3 * B + 1, 20 * B])) if chance.random() < 0.7 else None
            (before,) = possible[name]
            possible[name] = [before, data]
            try:
                await (directory.delete([name]) if data is None else directory.put(name, data))
            except NoSpace:
                data = before
            possible[name] = [data]
            if data is not None:
                assert await directory.get(name, 0, MiB) == data

    for _ in range(3):
        blocks.before = crash
        store, directory = await opened(blocks)
        await directory.prepare()
        await asyncio.gather(*(work(directory, list(possible)[8 * w : 8 * w + 8]) for w in range(4)))
        await audit(store)
        assert not store._io._reservations
        await store.close()
        outcomes = []
        for copy, allowed in crashes:
            copy.chance = None
            store, directory = await opened(copy)
            if not any(None not in values for values in allowed.values()):
                await directory.prepare()
            found = await content(directory)
            assert all(found.get(name) in values for name, values in allowed.items())
            await audit(store)
            await store.close()
            outcomes.append((copy, found))
        blocks, found = chance.choice(outcomes[len(outcomes) // 2 :])
        blocks.size = blocks.size + 100 * B
        blocks.chance = chance
        possible.update({name: [found.get(name)] for name in possible})
        crashes.clear()


async def test_torn_journal_record_is_not_completed_by_next_writer() -> None:
    """Both writers change the same pages, but with different data in one block."""
    blocks, _, directory = await made(layout=Layout(stripe=256, index=24, head=64, lap_blocks=48, chunk=8))
    await directory.put("first", b"1")
    _, directory = await opened(blocks := blocks.successor())
    await directory.put("torn", b"old")
    _, offset, length = blocks.log[-1]
    header = offset // B
    last = max(range(header + 1, header + length // B), key=lambda n: b"torn" not in blocks.content[n])
    del blocks.content[last]
    blocks = blocks.successor()
    _, directory = await opened(blocks)
    gate = Gate(blocks, "write", data=False)
    putting = asyncio.create_task(directory.put("torn", b"new"))
    await gate.reached.wait()
    await yield_to_tasks()
    for flying in blocks.in_flight.values():
        blocks.content.update({number: block for number, block in flying.items() if number == last})
    assert await content((await opened(blocks.successor()))[1]) == {"first": b"1"}
    putting.cancel()


async def test_transaction_larger_than_journal_lap_is_durable() -> None:
    blocks, _, directory = await made(layout=Layout(stripe=256, index=64, head=64, lap_blocks=8, chunk=8))
    await directory.put(name := "n" * 10 * B, b"data")
    assert blocks.log[-1][2] > 8 * B
    assert await content((await opened(blocks.successor()))[1]) == {name: b"data"}


# ---- space


async def test_full_store_accepts_deletes_and_repeated_puts_and_reuses_every_gap() -> None:
    blocks, store, directory = await made(2 * STRIPE)
    names = await fill(directory)
    assert store.space()[:2] == (len(names) * B, 0)
    await directory.put(names[0], b"x")
    with pytest.raises(NoSpace):
        await directory.put(names[0], b"y")
    await directory.delete(names[1::2])
    # Leave one block for the footer, which lists all the extents.
    data = random.Random(0).randbytes(store.space()[1] - B)
    await directory.put("large", data)
    store, directory = await opened(blocks.successor())
    assert await content(directory) == dict.fromkeys(names[::2], b"x") | {"large": data}
    assert await directory.get("large", 7 * B - 1, 2 * B) == data[7 * B - 1 : 9 * B - 1]
    await audit(store)


def data_writes(blocks: MemoryBlocks) -> list[int]:
    """Return the length in blocks of each logged write to a data region."""
    return [n // B for kind, at, n in blocks.log if kind == "write" and at // B >= SMALL.data(at // STRIPE)]


async def test_large_objects_stay_contiguous_and_small_ones_fill_the_gaps() -> None:
    blocks, store, directory = await made()
    deleted = (await fill(directory, data=bytes(2 * B)))[::2]
    await directory.delete(deleted)
    blocks.size += STRIPE
    blocks.log.clear()
    await asyncio.gather(*(directory.put(f"large{n}", bytes(40 * B)) for n in range(3)))
    assert data_writes(blocks) == [41] * 3
    highest = max(blocks.content)
    await asyncio.gather(*(directory.put(name, bytes(2 * B)) for name in deleted))
    assert data_writes(blocks)[3:] == [3] * len(deleted) and max(blocks.content) == highest
    await audit(store)


async def test_object_that_fits_no_gap_is_split_over_the_longest_gaps() -> None:
    blocks, _, directory = await made()
    names = await fill(directory)
    await directory.delete(names[:80:2] + names[90:110] + names[120:140])
    blocks.log.clear()
    await directory.put("large", bytes(39 * B))
    assert data_writes(blocks) == [20, 20]


async def test_batch_of_deletes_shares_journal_writes_and_frees_space_on_return() -> None:
    blocks, store, directory = await made()
    names = (await fill(directory))[:100]
    blocks.log.clear()
    gate = Gate(blocks, "discard", data=True)
    deleting = asyncio.create_task(directory.delete(names))
    await gate.reached.wait()
    assert store.space().free == 0
    gate.open.set()
    await deleting
    assert sum(kind == "write" and 0 < at // B <= SMALL.journal for kind, at, _ in blocks.log) < 5
    assert store.space().free == 100 * B and len(await fill(directory, "new")) == 100


async def test_a_full_index_refuses_puts_and_still_deletes() -> None:
    _, store, directory = await made(2 * STRIPE)
    names = await fill(directory, "n" * 800)
    assert store.space()[1] > 0 and store._pages.count > SMALL.index
    assert (await store.usable_space()).free == 0
    await directory.delete(names[::2])
    await directory.delete(names[1::2])
    assert len(await fill(directory, "n" * 800)) >= len(names) - 4
    await audit(store)


@pytest.mark.parametrize("more", [10 * B, 100 * B, 3 * STRIPE])
async def test_store_uses_space_of_expanded_volume(more: int) -> None:
    blocks, store, directory = await made(STRIPE - 20 * B)
    first = await fill(directory)
    blocks.size += more
    free = store.space()[1]
    assert len(await fill(directory, "more")) * B == free > 0
    assert len(await content(directory)) == len(first) + free // B
    await audit(store)


async def test_store_keeps_volume_thin_and_discards_free_chunks() -> None:
    blocks, _, directory = await made(100 * STRIPE)
    await directory.put("kept", b"k")
    await directory.put("large", b"l" * 29 * B)
    await directory.put("last", b"l")
    assert max(blocks.content) < SMALL.stripe
    await directory.delete(["large"])
    first = SMALL.data(0)
    chunks = [((first + n) * B, 8 * B) for n in (8, 16)]
    assert [each[1:] for each in blocks.log if each[0] == "discard"] == [((first + 1) * B, 30 * B), *chunks]
    assert await content(directory) == {"kept": b"k", "last": b"l"}


@pytest.mark.parametrize("what", ["reader", "delete", "replacement", "discard", "cancelled"])
async def test_blocks_are_not_reused_while_io_on_them_is_in_flight(what: str) -> None:
    blocks, _, directory = await made()
    await directory.put("old", old := b"o" * 8 * B)
    calls: dict[str, tuple[str, bool, Callable[[], Awaitable[object]]]] = {
        "reader": ("read", True, lambda: directory.get("old", 0, MiB)),
        "delete": ("write", False, lambda: directory.delete(["old"])),
        "replacement": ("write", False, lambda: directory.put("old", old)),
        "discard": ("discard", True, lambda: directory.delete(["old"])),
        "cancelled": ("write", True, lambda: directory.put("other", old)),
    }
    kind, data, call = calls[what]
    gate = Gate(blocks, kind, data=data)
    slow = asyncio.ensure_future(call())
    await gate.reached.wait()
    deleting = asyncio.ensure_future(directory.delete(["old"] if what == "reader" else []))
    await yield_to_tasks()
    if what == "cancelled":
        slow.cancel()
        await yield_to_tasks()
    putting = asyncio.create_task(directory.put("new", new := b"n" * 8 * B))
    await yield_to_tasks()
    if not data:
        assert (await content((await opened(blocks.after_crash(random.Random(1))))[1])).get("old", old) == old
        assert blocks.content[SMALL.data(0)] == old[:B]
    gate.open.set()
    await asyncio.gather(putting, deleting)
    with suppress(asyncio.CancelledError):
        assert await slow in (old, None)
    await yield_to_tasks()
    assert await directory.get("new", 0, MiB) == new


async def test_blocks_whose_discard_failed_are_not_reused() -> None:
    blocks, _, directory = await made()
    await directory.put("old", old := b"o" * B)
    Gate(blocks, "discard", data=True, error=DeadlineExceeded("no answer"))
    await directory.delete(["old"])
    await fill(directory)
    assert blocks.content[SMALL.data(0)] == old


@pytest.mark.parametrize("size", [MiB, 2 * MiB + B + 5])
async def test_large_object_is_written_across_gaps(size: int) -> None:
    _, store, directory = await made(8 * STRIPE)
    await directory.put("large", data := random.Random(0).randbytes(size))
    assert await content(directory) == {"large": data}
    await audit(store)


async def test_timed_out_write_landing_late_does_not_corrupt_other_objects() -> None:
    blocks, store, directory = await made()
    Gate(blocks, "write", data=True, error=DeadlineExceeded("no answer"))
    with pytest.raises(Unavailable):
        await directory.put("a", b"a")
    await directory.put("b", b"b")
    blocks.content.update(*blocks.in_flight.values())
    assert await content(directory) == {"b": b"b"} and store.broken is None


# ---- opening


async def test_open_needs_four_reads_regardless_of_object_count() -> None:
    blocks, store, directory = await made(1024 * GiB, Layout())
    for count in (0, 1500):
        await asyncio.gather(*(directory.put(f"{n:0140}", b"") for n in range(count)))
        await store.close()
        store, directory = await opened(blocks := blocks.successor())
        assert [kind for kind, _, _ in blocks.log] == ["read"] * 4
        assert sum(length for _, _, length in blocks.log) < 3 * MiB
    assert len(await directory.listing(f"{499:0140}")) == 1000


@pytest.mark.medium
async def test_index_larger_than_page_cache_stays_correct(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages are read while others are being written back, and transactions are restarted."""
    monkeypatch.setattr(page_journal, "MAX_CACHED_PAGES", 40)
    chance = random.Random(0)
    blocks = MemoryBlocks(8 * STRIPE, chance)
    store, directory = await opened(blocks, Layout(stripe=512, index=200, head=64, lap_blocks=24, chunk=8))
    store._database.sql.execute("PRAGMA cache_size = 10")
    await directory.prepare()

    async def slowly(kind: str, offset: int, length: int) -> None:
        blocks.lingering = 300 if chance.random() < 0.2 else 0

    blocks.before = slowly
    names = [f"{chance.random()}{'_' * 700}" for _ in range(600)]

    async def work(mine: list[str]) -> None:
        for name in mine:
            await directory.put(name, name.encode())
        await directory.delete(mine[::2])

    await asyncio.gather(*(work(names[n::6]) for n in range(6)))
    blocks.before = None
    blocks.lingering = 0
    blocks.chance = None
    assert await content(directory) == {name: name.encode() for n in range(6) for name in names[n::6][1::2]}
    monkeypatch.setattr(page_journal, "MAX_CACHED_PAGES", 1000)
    await audit(store)


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        ("foreign", FailedPrecondition),
        ("foreign further on", FailedPrecondition),
        ("superblock lost", FailedPrecondition),
        ("first stripe lost", FailedPrecondition),
        ("later format", NewerVersion),
        ("superblock damaged", Corruption),
        ("shrunk", Corruption),
        ("tiny", FailedPrecondition),
        ("unreadable", Unavailable),
    ],
)
async def test_open_rejects_foreign_or_damaged_volume_without_writing(damage: str, error: type[CurveError]) -> None:
    blocks, _, directory = await made(2 * STRIPE)
    await fill(directory, data=bytes(9 * B))
    blocks = blocks.successor()
    first = blocks.content[0]
    rest = {n: block for n, block in blocks.content.items() if n}
    blocks.content = {
        "foreign": {0: b"x" * B},
        "foreign further on": {16: b"x" * B},
        "superblock lost": rest,
        "first stripe lost": {n: block for n, block in rest.items() if n >= SMALL.stripe},
        "later format": rest | {0: first[:8] + b"\3" + first[9:]},
        "superblock damaged": rest | {0: first[:40] + bytes([first[40] ^ 1]) + first[41:]},
        "shrunk": blocks.content,
    }.get(damage, {})
    blocks.size = {"shrunk": STRIPE, "tiny": 10 * B}.get(damage, blocks.size)
    if damage == "unreadable":
        Gate(blocks, "read", data=False, error=NotFound("no such volume"))
    with pytest.raises(CurveError) as raised:
        await opened(blocks)
    assert raised.type is error
    assert {kind for kind, _, _ in blocks.log} == {"read"}


# ---- failures

CALLS: dict[str, Callable[[ObjectStore], Awaitable[object]]] = {
    "get": lambda directory: directory.get("a", 0, 1),
    "get nothing": lambda directory: directory.get("a", 1, 1),
    "get what is not there": lambda directory: directory.get("b", 0, 1),
    "put": lambda directory: directory.put("a", b"a"),
    "put too much": lambda directory: directory.put("a", bytes(MiB)),
    "delete what is not there": lambda directory: directory.delete(["b"]),
    "listing": lambda directory: directory.listing(""),
    "space": lambda directory: directory.space(),
    "prepare": lambda directory: directory.prepare(),
    "clear": lambda directory: directory.clear(),
}


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("call", CALLS)
async def test_fenced_store_fails_every_operation(call: str, number: int) -> None:
    blocks, store, directory = await made()
    await directory.put("a", b"a")
    blocks.successor()
    with pytest.raises(Fenced):
        await CALLS[call](store.store_for(number))
    assert isinstance(store.broken, Fenced)


async def test_failed_index_write_fails_all_later_operations() -> None:
    blocks, store, directory = await made()
    Gate(blocks, "write", data=False, error=NotFound("no such volume"))
    with pytest.raises(Unavailable):
        await directory.put("a", b"a")
    blocks.log.clear()
    for call in CALLS.values():
        with pytest.raises(Unavailable) as raised:
            await call(directory)
        assert raised.value is store.broken
    assert not blocks.log


@pytest.mark.parametrize("failure", [NotFound("no such volume"), Corruption("bad checksum"), None])
async def test_unreadable_index_raises_unavailable_instead_of_not_found(failure: CurveError | None) -> None:
    blocks, _, directory = await made(4 * STRIPE)
    names = await fill(directory, "n" * 800)
    store, directory = await opened(blocks := blocks.successor())
    if failure is None:
        blocks.content = {n: block for n, block in blocks.content.items() if n < SMALL.stripe}
    else:

        async def fail(kind: str, offset: int, length: int) -> None:
            if offset:
                raise failure

        blocks.before = fail
    with pytest.raises(Unavailable):
        await directory.get(names[len(names) // 2], 0, 1)
    blocks.before = None
    if failure is not None:
        assert len(await content(directory)) == len(names) and store.broken is None


async def test_open_tolerates_corruption_only_in_unused_blocks() -> None:
    blocks = MemoryBlocks(GiB)
    store = await objects.VolumeObjectStore.open(blocks, "store")
    await store.store_for(1).prepare()
    stored = {f"o{number}": b"x" * 100 for number in range(130)}
    for name, data in stored.items():
        await store.store_for(1).put(name, data)
    layout = Layout()
    used = store._pages._used
    length = store._pages.count
    assert 0 < used < layout.lap_blocks - 2 and length < 15

    async def open_without(block: int) -> ObjectStore:
        async def fail(kind: str, offset: int, length: int) -> None:
            if kind == "read" and offset <= block * B < offset + length:
                raise Corruption("no replica has a good copy")

        damaged = blocks.successor()
        damaged.before = fail
        return (await objects.VolumeObjectStore.open(damaged, "store")).store_for(1)

    for unused in (0, layout.backup, used, used + 1, used + 2, layout.lap_blocks, layout.home(15)):
        assert await content(await open_without(unused)) == stored
    # Acknowledged changes must not vanish silently.
    for needed in (1, 2, used - 1):
        with pytest.raises(Corruption):
            await open_without(needed)


async def test_discarded_object_data_raises_instead_of_reading_as_zeros() -> None:
    blocks, _, directory = await made()
    await directory.put("a", b"a")
    await directory.put(MARKER_NAME, b"mark")
    blocks.content = {n: block for n, block in blocks.content.items() if n < SMALL.data(0)}
    with pytest.raises(Corruption):
        await directory.get("a", 0, 1)
    with pytest.raises(Unavailable):
        await directory.get(MARKER_NAME, 0, 4)


async def test_close_fails_pending_calls_without_waiting_or_writing() -> None:
    blocks, store, directory = await made()
    await directory.put("a", b"a")

    async def hang(kind: str, offset: int, length: int) -> None:
        await asyncio.Event().wait()

    blocks.before = hang
    calls = asyncio.gather(*(call(directory) for call in CALLS.values()), return_exceptions=True)
    await yield_to_tasks()
    blocks.log.clear()
    await store.close()
    assert all(isinstance(result, Unavailable) for result in await calls)
    await yield_to_tasks()
    assert not blocks.log and asyncio.all_tasks() == {asyncio.current_task()}


async def test_fragmented_object_io_has_bounded_concurrency() -> None:
    blocks, _, directory = await made(2 * STRIPE)
    await directory.delete((await fill(directory))[::2])
    data = random.randbytes(150 * B)
    flying = 0
    limit = 0

    async def before(*_: object) -> None:
        nonlocal flying, limit
        flying += 1
        limit = max(limit, flying)
        await asyncio.sleep(0)
        flying -= 1

    blocks.before = before
    await directory.put("large", data)
    assert await directory.get("large", 0, len(data)) == data
    assert 1 < limit <= 32
