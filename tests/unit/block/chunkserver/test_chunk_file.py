"""Tests for the chunk file format. No single fault may silently turn data into zeros."""

import os
from array import array
from pathlib import Path
from types import SimpleNamespace

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, DATA_START, FILE_SIZE, HEADER_SIZE, ChunkFile
from curve_storage.block.chunkserver.disk.crc_combine import combine_checksums
from curve_storage.block.chunkserver.integrity import verified_read
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE

ZEROS = bytes(BLOCK_SIZE)


def fresh(path: Path, old: bytes = b"") -> ChunkFile:
    """Create a blank chunk file whose data area still contains `old`, like a file recycled by the pool."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.ftruncate(descriptor, FILE_SIZE)
    if old:
        os.pwrite(descriptor, old, DATA_START)
    os.close(descriptor)
    return ChunkFile(path, 1, 2, 3, 0)


def content(chunk: ChunkFile, offset: int, length: int) -> tuple[bytes, list[int]]:
    data = chunk.read_cached(offset, length)
    if data is None:
        data = chunk.read_blocking(offset, length)
    bad = chunk.find_bad_blocks(offset, data)
    return bytes(data), bad


def block(number: int) -> bytes:
    return bytes([number % 251 + 1]) * BLOCK_SIZE


def test_reopened_file_reads_the_same(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    chunk = fresh(path)
    chunk.write(0, block(1))
    chunk.write(5 * BLOCK_SIZE, block(2) + block(3) + block(4))
    chunk.write(CHUNK_SIZE - BLOCK_SIZE, block(5))
    chunk.discard(6 * BLOCK_SIZE, BLOCK_SIZE)
    chunk.sn = 9
    chunk.flush()
    again = ChunkFile.open(path, 1, 2)
    assert (again.volume, again.sn, again.bad, again.written_mask.bit_count()) == (3, 9, set(), 4)
    data, bad = content(again, 0, 9 * BLOCK_SIZE)
    assert bad == []
    assert data == block(1) + ZEROS * 4 + block(2) + ZEROS + block(4) + ZEROS
    assert content(again, CHUNK_SIZE - BLOCK_SIZE, BLOCK_SIZE) == (block(5), [])


def test_recycled_file_never_exposes_previous_data(tmp_path: Path) -> None:
    chunk = fresh(tmp_path / "chunk", old=b"secret" * 4096)
    assert content(chunk, 0, 4 * BLOCK_SIZE) == (ZEROS * 4, [])
    chunk.write(BLOCK_SIZE, block(7))
    assert content(chunk, 0, 3 * BLOCK_SIZE) == (ZEROS + block(7) + ZEROS, [])
    chunk.discard(BLOCK_SIZE, BLOCK_SIZE)
    assert content(chunk, BLOCK_SIZE, BLOCK_SIZE) == (ZEROS, [])
    assert chunk.is_blank


def test_large_read_reports_block_with_flipped_bit(tmp_path: Path) -> None:
    chunk = fresh(tmp_path / "chunk")
    data = bytearray(os.urandom(64 * BLOCK_SIZE))
    chunk.write(3 * BLOCK_SIZE, data)
    assert content(chunk, 3 * BLOCK_SIZE, len(data)) == (data, [])
    for number in (0, 31, 63):
        place = number * BLOCK_SIZE + 77
        data[place] ^= 4
        assert chunk.find_bad_blocks(3 * BLOCK_SIZE, data) == [3 + number]
        data[place] ^= 4


def test_joined_checksums() -> None:
    data = os.urandom(20 * BLOCK_SIZE)
    entries = [crc32c(data[start : start + BLOCK_SIZE]) for start in range(0, len(data), BLOCK_SIZE)]
    for count in (1, 2, 20):
        assert combine_checksums(memoryview(array("I", entries[:count]))) == crc32c(data[: count * BLOCK_SIZE])
    # A discarded block's old bytes may have the checksum 0, too: its entry proves nothing.
    assert combine_checksums(memoryview(array("I", [entries[0], 0, entries[2]]))) == -1


@settings(max_examples=60, deadline=None)
@given(
    operations=st.lists(
        st.tuples(st.booleans(), st.integers(0, 80), st.integers(1, 24)),
        min_size=1,
        max_size=25,
    )
)
def test_random_writes_and_discards_match_model(tmp_path_factory: pytest.TempPathFactory, operations: list) -> None:
    path = tmp_path_factory.mktemp("model") / "chunk"
    chunk = fresh(path, old=b"x" * (120 * BLOCK_SIZE))
    model: dict[int, bytes] = {}
    for number, (write, first, count) in enumerate(operations):
        if write:
            data = b"".join(block(number * 31 + position) for position in range(count))
            chunk.write(first * BLOCK_SIZE, data)
            for position in range(count):
                model[first + position] = block(number * 31 + position)
        else:
            chunk.discard(first * BLOCK_SIZE, count * BLOCK_SIZE)
            for position in range(count):
                model.pop(first + position, None)
    expected = b"".join(model.get(number, ZEROS) for number in range(110))
    assert content(chunk, 0, 110 * BLOCK_SIZE) == (expected, [])
    chunk.flush()
    again = ChunkFile.open(path, 1, 2)
    assert content(again, 0, 110 * BLOCK_SIZE) == (expected, [])
    assert again.written_mask.bit_count() == len(model)
    assert sum(count for _, count in again.written_runs(7)) == len(model)
    assert all(count <= 7 for _, count in again.written_runs(7))


def spoil(path: Path, position: int, data: bytes) -> None:
    descriptor = os.open(path, os.O_RDWR)
    os.pwrite(descriptor, data, position)
    os.close(descriptor)


def flushed(path: Path) -> None:
    chunk = fresh(path)
    chunk.write(0, b"".join(block(n) for n in range(2048)))
    chunk.flush()


@pytest.mark.parametrize("flipped", range(0, HEADER_SIZE + 4 * BLOCKS, 2039))
def test_a_flipped_byte_in_header_or_table_loses_nothing(tmp_path: Path, flipped: int) -> None:
    path = tmp_path / "chunk"
    flushed(path)
    raw = path.read_bytes()[: HEADER_SIZE + 4 * BLOCKS]
    spoil(path, flipped, bytes([raw[flipped] ^ 0x41]))
    chunk = ChunkFile.open(path, 1, 2)
    for number in range(0, 2048, 64):
        data, bad = content(chunk, number * BLOCK_SIZE, 64 * BLOCK_SIZE)
        for position in range(64):
            at = data[position * BLOCK_SIZE : (position + 1) * BLOCK_SIZE]
            assert number + position in bad or at == block(number + position)


@pytest.mark.parametrize("sector", range(0, (HEADER_SIZE + 4 * BLOCKS) // 512, 3))
def test_a_zeroed_sector_in_header_or_table_loses_nothing(tmp_path: Path, sector: int) -> None:
    path = tmp_path / "chunk"
    flushed(path)
    spoil(path, sector * 512, bytes(512))
    chunk = ChunkFile.open(path, 1, 2)
    data, bad = content(chunk, 0, 2048 * BLOCK_SIZE)
    for number in range(2048):
        assert number in bad or data[number * BLOCK_SIZE : (number + 1) * BLOCK_SIZE] == block(number)


def test_a_flipped_bit_of_data_is_found_and_a_good_copy_heals_it(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    flushed(path)
    spoil(path, DATA_START + 70 * BLOCK_SIZE + 17, b"\xff")
    chunk = ChunkFile.open(path, 1, 2)
    assert content(chunk, 64 * BLOCK_SIZE, 32 * BLOCK_SIZE)[1] == [70]
    assert content(chunk, 70 * BLOCK_SIZE, BLOCK_SIZE)[1] == [70]
    chunk.install(70, 1, block(70))
    assert content(chunk, 70 * BLOCK_SIZE, BLOCK_SIZE) == (block(70), [])


def test_all_blocks_marked_bad_stay_bad_after_reopen(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    chunk = fresh(path)
    chunk.mark_all_bad()
    chunk.write(3 * BLOCK_SIZE, block(3))
    chunk.flush()
    again = ChunkFile.open(path, 1, 2)
    assert again.bad == set(range(BLOCKS)) - {3}
    _, bad = content(again, 2 * BLOCK_SIZE, 3 * BLOCK_SIZE)
    assert bad == [2, 4]
    again.install(2, 0, b"")
    assert content(again, 2 * BLOCK_SIZE, 2 * BLOCK_SIZE) == (ZEROS + block(3), [])
    assert not again.is_blank


@pytest.mark.parametrize("corrupt_backup", [[], [1024 + 100], [1536 + 100]])
def test_blocks_marked_bad_do_not_read_as_zeros_after_header_corruption(
    tmp_path: Path, corrupt_backup: list[int]
) -> None:
    path = tmp_path / "chunk"
    chunk = fresh(path)
    chunk.mark_all_bad()
    chunk.flush()
    for position in corrupt_backup:
        spoil(path, position, b"\0")
    raw = path.read_bytes()[:HEADER_SIZE]
    for flipped in (0, 20, 100, 500, 561):
        spoil(path, flipped, bytes([raw[flipped] ^ 4]))
        assert ChunkFile.open(path, 1, 2).bad == set(range(BLOCKS))
        spoil(path, flipped, raw[flipped : flipped + 1])


@pytest.mark.parametrize("new_sectors", range(16))
def test_header_torn_between_any_sectors_affects_only_the_blocks_that_the_replay_rewrites(
    tmp_path: Path, new_sectors: int
) -> None:
    path = tmp_path / "chunk"
    chunk = fresh(path)
    chunk.write(0, block(1))
    chunk.mark_bad([7, BLOCKS - 7])
    old = chunk.encode_head()
    replayed = {1, BLOCKS - 1}
    for number in replayed:
        chunk.write(number * BLOCK_SIZE, block(2))
    chunk.flush()
    for sector in range(4):
        if not new_sectors >> sector & 1:
            spoil(path, sector * 512, old[sector * 512 : (sector + 1) * 512])
    again = ChunkFile.open(path, 1, 2)
    assert (again.bad - replayed, again.volume) == ({7, BLOCKS - 7}, 3)


def test_a_blank_header_with_a_flipped_bit_is_still_blank(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    fresh(path)
    for flipped in (0, 100, HEADER_SIZE - 1):
        spoil(path, flipped, b"\x10")
        chunk = ChunkFile.open(path, 1, 2)
        assert chunk.is_blank and not chunk.bad
        spoil(path, flipped, b"\0")


def test_corruption_in_free_pool_file_does_not_affect_new_chunk(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    fresh(path)
    for flipped in (3, 100, HEADER_SIZE + 9, DATA_START - 1, DATA_START + 5 * BLOCK_SIZE):
        spoil(path, flipped, b"\x10")
    chunk = ChunkFile(path, 1, 2, 3, 0)
    chunk.write(0, block(7))
    chunk.flush()
    for found in (chunk, ChunkFile.open(path, 1, 2)):
        assert content(found, 0, CHUNK_SIZE) == (block(7) + bytes(CHUNK_SIZE - BLOCK_SIZE), [])


def test_file_with_wrong_chunk_id_is_treated_as_corrupt(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    flushed(path)
    stranger = ChunkFile.open(path, 1, 99)
    assert stranger.bad >= set(range(2048, BLOCKS))


async def test_uncached_chunk_is_not_opened_on_event_loop(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path, files=2)
    machine = disk.create()
    machine.apply(1, 1, *parts.write(1, 0, block(7), 1))
    machine.flush_applied()
    await machine.checkpoint()
    machine.chunks.close_all()
    cached = False
    really_preadv = os.preadv
    really_pread = os.pread

    def preadv(descriptor: int, buffers: list[bytearray], offset: int, flags: int = 0) -> int:
        if flags and not offset and not cached:
            raise BlockingIOError
        return really_preadv(descriptor, buffers, offset, flags)

    def pread(descriptor: int, length: int, offset: int) -> bytes:
        nonlocal cached
        cached = True
        return really_pread(descriptor, length, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    monkeypatch.setattr(os, "pread", pread)
    assert verified_read.read_cached(machine, 1, 0, BLOCK_SIZE) is None
    assert not verified_read.read_into(machine, 1, 0, memoryview(bytearray(BLOCK_SIZE)))
    assert not machine.chunks.is_open(1)
    assert bytes(await verified_read.read(machine, 1, 0, BLOCK_SIZE, None)) == block(7)  # type: ignore[arg-type]
    assert cached


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.integers(0, BLOCKS - 1), st.integers(0, 31), st.booleans()), max_size=40), st.booleans())
def test_every_block_whose_bit_and_checksum_contradict_each_other_is_bad(
    tmp_path_factory: pytest.TempPathFactory, faults: list[tuple[int, int, bool]], written: bool
) -> None:
    chunk = fresh(tmp_path_factory.mktemp("bits") / "c")
    if written:
        chunk.table[:] = memoryview(array("I", [1] * BLOCKS))
        chunk._fill_bits(0, BLOCKS, True)
    for number, bit, in_table in faults:
        if in_table:
            chunk.table[number] ^= 1 << bit
        else:
            chunk._set_bit(number, not written)
    chunk.flush()
    expected = {
        number
        for number in range(BLOCKS)
        if bool(chunk.table[number]) != bool(chunk._bitmap[number >> 3] >> (number & 7) & 1)
    }
    assert ChunkFile.open(chunk.path, 1, 2).bad == expected
    chunk.path.unlink()
