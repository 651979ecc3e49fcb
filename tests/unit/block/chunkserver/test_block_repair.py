"""Tests for repairing corrupt blocks from an up-to-date replica, on read and during scrub."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.disk.block_bitmap import block_runs
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.chunkserver.integrity import scrub, verified_read
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, verify_reply
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Buffer, SnapshotPiece
from curve_storage.errors import ChunkNotExist, Corruption, Unavailable
from curve_storage.units import BLOCK_SIZE
from tests.unit.block.chunkserver.replica_group import Group, block


@pytest.fixture
def group(tmp_path: Path, parts: SimpleNamespace) -> Group:
    return Group(tmp_path, parts)


async def test_corrupt_block_is_read_from_peer_and_repaired(group: Group) -> None:
    group.write(1, 0, *range(1, 9))
    group.rot(1, 3)
    group.rot(1, 6)
    assert verified_read.read_cached(group.mine, 1, 0, 8 * BLOCK_SIZE) is None
    assert bytes(await group.read(1, 0, 8)) == b"".join(map(block, range(1, 9)))
    group.replicas.down = {2, 3}
    assert bytes(await group.read(1, 0, 8)) == b"".join(map(block, range(1, 9))), "healed on the disk, nobody asked"
    assert bytes(verified_read.read_cached(group.mine, 1, 3 * BLOCK_SIZE, BLOCK_SIZE) or b"") == block(4)


async def test_each_corrupt_block_is_fetched_from_a_peer_with_a_good_copy(group: Group) -> None:
    group.write(1, 0, *range(1, 9))
    for number in range(8):
        group.rot(1, number)
        group.rot(1, number, node=2 + number % 2)
    assert bytes(await group.read(1, 0, 8)) == b"".join(map(block, range(1, 9)))


async def test_read_without_good_copy_raises_corruption_with_chunk_and_block(group: Group) -> None:
    group.write(17, 0, 1, 2, 3)
    for node in (1, 2, 3):
        group.rot(17, 1, node=node)
    with pytest.raises(Corruption, match=r"chunk 17 block 1"):
        await group.read(17, 0, 3)
    assert bytes(await group.read(17, 2, 1)) == block(3), "the others are still readable"
    group.write(17, 1, 22)
    assert bytes(await group.read(17, 0, 3)) == block(1) + block(22) + block(3), "and writing it anew heals it"


async def test_corrupt_block_is_unavailable_while_good_replica_is_down(group: Group) -> None:
    group.write(1, 0, 1)
    group.rot(1, 0)
    group.rot(1, 0, node=2)
    group.replicas.down = {3}
    with pytest.raises(Unavailable, match="connection refused"):
        await group.read(1, 0, 1)
    group.replicas.down = set()
    assert bytes(await group.read(1, 0, 1)) == block(1)


async def test_repair_waits_for_up_to_date_replica(group: Group) -> None:
    group.write(1, 0, 1)
    newer = group.write(1, 0, 2, nodes=(1,))
    group.rot(1, 0)
    caught_up = False

    def catch_up() -> None:
        nonlocal caught_up
        if group.slept == 2 and not caught_up:
            group.apply(newer, (3,))
            caught_up = True

    group.while_sleeping = catch_up
    assert bytes(await group.read(1, 0, 1)) == block(2), "waited for a replica that has the newer write"
    assert caught_up


async def test_a_write_during_the_repair_wins(group: Group) -> None:
    group.write(1, 0, 1)
    group.rot(1, 0)
    done = False

    def overwrite() -> None:
        nonlocal done
        if not done:
            done = True
            group.write(1, 0, 2, nodes=(1,))

    group.replicas.before = overwrite
    # The peer was up to date when the fetch began, so it replies with the old block.
    assert bytes(await group.read(1, 0, 1)) == block(2)
    assert done


async def test_copy_fetched_before_an_incomplete_write_is_not_installed(group: Group) -> None:
    group.write(1, 0, 1)
    group.rot(1, 0)

    def overwrite() -> None:
        group.replicas.before = lambda: None
        group.apply(group.parts.discard(1, 0, BLOCK_SIZE, 2), (1, 3))
        header, payload = group.parts.write(1, 0, block(2), 3)
        group.apply((header, payload), (3,))
        group.apply((commands.incomplete(header, 1), b""), (1,))

    group.replicas.before = overwrite
    # Replica 2 replies with the old block, and the block is still bad here when the reply arrives.
    assert bytes(await group.read(1, 0, 1)) == block(2)


async def test_chunk_without_data_is_read_from_peers_and_filled_when_space_returns(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    assert group.mine.chunks.missing_chunks == {3}
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(13) + bytes(BLOCK_SIZE)
    assert group.mine.chunks.missing_chunks == {3}
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    clock = ManualClock()
    scrubber = group.scrubber(clock)
    await scrubber.scrub_copyset(group.mine)
    assert group.mine.chunks.missing_chunks == set()
    group.replicas.down = {2, 3}
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(13) + bytes(BLOCK_SIZE)


async def test_known_bad_blocks_are_fetched_without_being_read(tmp_path: Path, parts: SimpleNamespace) -> None:
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.seq += 1
    group.apply(parts.delete(1, group.seq))
    group.disks[1].settle()
    group.write(3, 1, 77)  # gives the hollow chunk a file, block 0 is still missing
    group.replicas.down = {2, 3}
    clock = ManualClock()
    scrubber = group.scrubber(clock)
    assert group.mine.chunks.with_bad_blocks() == [3]
    await scrubber.scrub_copyset(group.mine)
    asked = len(group.replicas.asked)
    assert asked > 0
    await scrubber.scrub_copyset(group.mine)
    assert len(group.replicas.asked) == asked, "not again at once"
    group.replicas.down = set()
    clock.advance(61)
    await scrubber.scrub_copyset(group.mine)
    assert group.mine.chunks.with_bad_blocks() == []
    group.replicas.down = {2, 3}
    assert bytes(await group.read(3, 0, 3)) == block(3) + block(77) + bytes(BLOCK_SIZE)


async def test_scrub_repairs_cold_chunks_when_due(group: Group) -> None:
    for chunk in (1, 2):
        group.write(chunk, 0, *range(1, 300))
    await group.mine.checkpoint()
    group.rot(1, 250)
    group.rot(2, 7)
    clock = ManualClock()
    scrubber = group.scrubber(clock, interval=1000.0)
    await scrubber.scrub_copyset(group.mine)
    assert group.replicas.asked == []
    clock.advance(1001)
    await scrubber.scrub_copyset(group.mine)
    assert {(offset // BLOCK_SIZE) for _, offset, _ in group.replicas.asked} == {250, 7}
    group.replicas.down = {2, 3}
    assert bytes(await group.read(1, 250, 1)) == block(251)
    assert bytes(await group.read(2, 7, 1)) == block(8)


@pytest.mark.parametrize("wrong_at_start", [False, True])
async def test_scrub_resumes_within_one_interval_after_clock_is_set_back(group: Group, wrong_at_start: bool) -> None:
    group.write(1, 0, *range(1, 30))
    await group.mine.checkpoint()

    class Ahead(ManualClock):
        ahead = 1e8 if wrong_at_start else 0.0

        def wall(self) -> float:
            return super().wall() + self.ahead

    clock = Ahead()
    scrubber = group.scrubber(clock, interval=1000.0)
    await scrubber.scrub_copyset(group.mine)
    clock.ahead = 1e8
    await scrubber.scrub_copyset(group.mine)
    clock.ahead = 0.0
    await scrubber.scrub_copyset(group.mine)
    group.rot(1, 7)
    await scrubber.scrub_copyset(group.mine)
    assert group.replicas.asked == [], "not due twice for one correction"
    clock.advance(1000)
    await scrubber.scrub_copyset(group.mine)
    assert [offset // BLOCK_SIZE for _, offset, _ in group.replicas.asked] == [7]


@pytest.mark.parametrize("blank_sectors", [1, 2])
async def test_scrub_reports_and_rewrites_a_lost_backup_of_the_header(
    group: Group, monkeypatch: pytest.MonkeyPatch, blank_sectors: int
) -> None:
    found = Mock()
    monkeypatch.setattr(scrub, "_corruption_found", found)
    group.write(1, 0, 1)
    await group.mine.checkpoint()
    chunk = group.mine.chunks.get(1)
    os.pwrite(chunk.fd, bytes(512 * blank_sectors), 1024)
    await group.scrubber(ManualClock()).scrub_chunk(group.mine, 1)
    await group.mine.checkpoint()
    assert found.inc.call_count == 1
    assert not chunk.head_on_disk_differs()


async def test_scrub_repairs_header_checksum_table_and_meta_file(group: Group) -> None:
    group.write(1, 0, *range(1, 30))
    await group.mine.checkpoint()
    chunk = group.mine.chunks.get(1)
    assert chunk is not None
    good = os.pread(chunk.fd, DATA_START, 0)
    meta = group.mine.path / "meta"
    clock = ManualClock()
    scrubber = group.scrubber(clock, interval=1000.0)
    await scrubber.scrub_copyset(group.mine)
    for position in (3, 30, 100, 4096 + 5, 4096 + 4000):
        os.pwrite(chunk.fd, bytes([good[position] ^ 0x20]), position)
        corrupted = bytearray(meta.read_bytes())
        corrupted[position % len(corrupted)] ^= 1
        meta.write_bytes(corrupted)
        clock.advance(1000)
        await scrubber.scrub_copyset(group.mine)
        await group.mine.checkpoint()
        assert os.pread(chunk.fd, DATA_START, 0) == good, f"byte {position} is still rotten"
        assert group.disks[1].load().applied == group.mine.applied
    assert group.replicas.asked == [], "what this process knows needs no other replica"


async def test_scrub_covers_every_chunk_despite_frequent_restarts(group: Group) -> None:
    for chunk in (1, 2, 3):
        group.write(chunk, 0, 5)
    await group.mine.checkpoint()
    clock = ManualClock()
    healed: list[float] = []
    for chunk in (1, 2, 3):
        group.rot(chunk, 0)
    # Each scrubber simulates a process that runs for less than one interval.
    for _ in range(40):
        scrubber = group.scrubber(clock, interval=1000.0)
        for _ in range(3):
            asked = len(group.replicas.asked)
            await scrubber.scrub_copyset(group.mine)
            healed += [clock.monotonic()] * (len(group.replicas.asked) - asked)
            clock.advance(10)
    assert len(healed) == 3


async def test_read_of_unwritten_chunk_raises_chunk_not_exist(group: Group) -> None:
    with pytest.raises(ChunkNotExist):
        await group.read(5, 0, 1)
    with pytest.raises(ChunkNotExist):
        verified_read.read_cached(group.mine, 5, 0, BLOCK_SIZE)


@given(st.lists(st.integers(0, 4095), max_size=400))
def test_runs_cover_exactly_the_blocks(blocks: list[int]) -> None:
    found = block_runs(blocks, 256)
    assert [first + n for first, count in found for n in range(count)] == sorted(set(blocks))
    assert all(0 < count <= 256 for _, count in found)


def test_block_corrupted_in_transit_is_rejected() -> None:
    with pytest.raises(Corruption):
        verify_reply(b"\x01\0\0\0", block(1), 1, "here")
    with pytest.raises(Corruption):
        verify_reply(b"\x01\0\0\0", b"", 1, "here")
    assert verify_reply(bytes(4), b"", 1, "here")[1] == bytes(BLOCK_SIZE)


async def test_repair_overtaken_by_snapshot_does_not_restore_old_block(
    group: Group,
) -> None:
    """The newer block is corrupt at the snapshot sender, and the repair source has not applied that write yet."""
    group.write(1, 0, 10, 20)
    later = group.write(1, 0, 11, nodes=(2,))
    for node in (1, 2):
        group.rot(1, 0, node)
    taken = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    fetch = group.replicas.fetch

    async def overtaken(node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        found = await fetch(node, request)
        await sink.commit(taken.index)
        return found

    group.replicas.down = {2}
    group.replicas.fetch = overtaken  # type: ignore[method-assign]
    await group.repairer.repair(group.mine, 1, [0])
    group.replicas.fetch = fetch  # type: ignore[method-assign]
    group.apply(later, nodes=(3,))
    assert await group.read(1, 0, 2) == block(11) + block(20)


async def test_chunk_installed_early_from_snapshot_is_not_repaired_with_old_blocks(group: Group) -> None:
    group.write(1, 0, 10, 20)
    later = group.write(1, 0, 11, nodes=(2,))
    group.rot(1, 0, node=2)
    taken = await group.machines[2].snapshot()
    sink = await group.mine.restore()
    async for piece in taken.pieces():
        await sink.piece(SnapshotPiece(piece.name, piece.offset, bytes(piece.data)))
    assert await sink._space.replace_early()  # as for the next chunk, on a full disk
    group.replicas.down = {2}
    with pytest.raises(Unavailable):
        await group.repairer.repair(group.mine, 1, [0])
    group.apply(later, nodes=(3,))
    await group.repairer.repair(group.mine, 1, [0])
    await sink.commit(taken.index)
    assert await group.read(1, 0, 2) == block(11) + block(20)


@pytest.mark.virtual_time
async def test_repair_that_arrives_as_the_lock_passes_to_a_waiter_does_not_repeat_its_fetch(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    group.write(1, 0, 10, 11)
    for number in (0, 1):
        group.rot(1, number)
    fetch = group.replicas.fetch

    async def slow_fetch(node: int, request: FetchRequest) -> object:
        await asyncio.sleep(0.01)
        return await fetch(node, request)

    monkeypatch.setattr(group.replicas, "fetch", slow_fetch)

    async def repair_both_blocks() -> None:
        for number in (0, 1):
            await group.repairer.repair(group.mine, 1, [number])

    await asyncio.gather(repair_both_blocks(), group.repairer.repair(group.mine, 1, [1]))
    assert [offset for _, offset, _ in group.replicas.asked] == [0, BLOCK_SIZE]
