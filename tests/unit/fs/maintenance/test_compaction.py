"""Tests for compaction, with the real client, metadata rules and compactor."""

import os
import random
from typing import Any

import pytest

from curve_storage.errors import Corruption
from curve_storage.fs.maintenance import plans, policy
from curve_storage.fs.maintenance.policy import Conditions
from curve_storage.fs.protocol.model import CHUNK_SIZE, ROOT_INO, Slice, SliceObjects
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, AcquireLease, ReplayJournal
from curve_storage.fs.protocol.requests.quotas import GetUsage, SetQuota
from curve_storage.fs.protocol.requests.slices import Allocate, Write
from curve_storage.units import KiB, MiB

PART = 20 * KiB


async def write_parts(writer: Any, count: int, step: int = PART) -> bytes:
    """Commit `count` writes of PART bytes that start `step` bytes apart, and return the file's content."""
    content = bytearray()
    for number in range(count):
        content[number * step :] = data = os.urandom(PART)
        await writer.write(data, number * step, os.O_DSYNC)
    return bytes(content)


async def truncate(world: Any, writer: Any, size: int) -> None:
    await writer.files.flush_and_execute(0, SetAttributes(world.node, 1, size=size))


async def test_thirty_rewrites_become_one_slice_with_the_same_content_and_times(world: Any, worker: Any) -> None:
    content = await write_parts(world.mount(1), 30, step=1)
    before = await worker.chunk()
    await worker.compact()
    after = await worker.chunk()
    assert (len(before.slices), len(after.slices)) == (30, 1) and await world.mount(2).read() == content
    for field in ("version", "truncations", "last_slice_seq", "size", "mtime", "ctime"):
        assert getattr(after.inode, field) == getattr(before.inode, field)


async def test_new_object_has_next_version_and_old_ones_go_after_the_retention(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    for version in (1, 2):
        await write_parts(writer, 21, step=3 - version)
        await worker.compact()
        ((seq, merged),) = (await worker.chunk()).slices
        (name,) = merged.objects.names(world.node, merged.length)
        assert seq == 21 * version and name.endswith(f"_0_{version}")
    assert await worker.collect(early=False) == 0
    world.wait(602)
    await worker.collect(early=False)
    assert list(worker.objects()) == [name]


@pytest.mark.parametrize(("threshold", "count", "left"), [(20, 20, 20), (20, 21, 1), (3, 3, 3), (3, 4, 1)])
async def test_only_a_chunk_above_the_threshold_is_compacted(
    world: Any, worker: Any, threshold: int, count: int, left: int
) -> None:
    await write_parts(world.mount(1), count)
    await worker.compact(threshold)
    assert len((await worker.chunk()).slices) == left


async def test_truncated_and_punched_data_leaves_the_store_and_the_quota(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    data = os.urandom(MiB)
    await writer.write(data, flags=os.O_DSYNC)
    await truncate(world, writer, 3 * PART)
    await writer.files.flush_and_execute(0, Allocate(world.node, PART, PART, True, True, 1))
    await worker.compact()
    await worker.collect()
    assert sum(worker.objects().values()) == (await worker.ask(GetUsage())).usage.bytes == 2 * PART
    assert await world.mount(2).read() == data[:PART] + bytes(PART) + data[2 * PART : 3 * PART]


async def test_file_that_stays_open_is_readable_after_its_old_objects_are_deleted(world: Any, worker: Any) -> None:
    content = await write_parts(world.mount(1), 21)
    reader = world.mount(2)
    await reader.open()
    assert await reader.files.read(world.node, 0, 1, 0) == content[:1]
    await worker.compact()
    await worker.collect()
    assert await reader.read() == content


async def test_warm_cache_needs_no_object_after_a_compaction(world: Any, worker: Any) -> None:
    content = await write_parts(world.mount(1), 21)
    world.cache_size = 16 * MiB
    reader = world.mount(2)
    await reader.read()
    await worker.compact()
    for name in worker.objects():
        (world.store / name).unlink()
    assert await reader.read() == content


async def test_staged_writes_of_a_crashed_process_are_committed_after_a_compaction(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    content = await write_parts(writer, 21)
    await writer.write(b"staged")
    await worker.compact()
    await world.mount(1, 2).flush()
    assert await world.mount(2).read() == b"staged" + content[6:]


async def test_live_lease_blocks_compaction_and_late_journal_is_accepted_after_it(world: Any, worker: Any) -> None:
    writer = world.mount(1)
    content = await write_parts(writer, 21)
    chunk = await worker.chunk()
    plan = policy.choose(chunk.slices, Conditions(idle=True))
    execute = writer.files.metadata.execute
    lease = (await execute(world.node, AcquireLease(world.node))).grant.lease
    assert not await worker.compactor.execute(chunk, plan) and len(worker.objects()) == 21
    world.wait(int(LEASE_TTL) + 1)
    assert await worker.compactor.execute(chunk, plan)
    await execute(world.node, ReplayJournal(lease, 0, [Write(world.node, [Slice(0, 4, data=b"late")], 1)], True))
    assert await world.mount(2).read() == b"late" + content[4:]


async def test_acknowledged_write_survives_when_compaction_frees_the_quota_it_counted_on(
    world: Any, worker: Any
) -> None:
    writer = world.mount(1)
    handle = await writer.open()
    await write_parts(writer, 21, step=1)
    await truncate(world, writer, 10 * PART)
    await writer.write(b"x" * PART, 9 * PART)
    await worker.compact()
    await worker.do(SetQuota(PART + 20, None))
    await writer.sync(handle)
    assert (await world.mount(2).read())[9 * PART :] == b"x" * PART


@pytest.mark.parametrize("damage", [os.unlink, lambda path: path.write_bytes(bytes(PART))], ids=["missing", "corrupt"])
async def test_damaged_object_is_reported_and_not_copied(world: Any, worker: Any, damage: Any) -> None:
    await write_parts(world.mount(1), 21)
    damage(world.store / (name := min(worker.objects())))
    with pytest.raises(Corruption, match=name):
        await worker.compact()
    assert len((await worker.chunk()).slices) == 21


async def test_file_that_is_deleted_during_its_compaction_leaves_no_objects(world: Any, worker: Any) -> None:
    await write_parts(world.mount(1), 21)
    other = worker.another()

    async def delete_file(_: Command) -> None:
        await other.do(Remove(ROOT_INO, b"file", False, 1))
        world.wait(3)
        await other.collect()

    worker.metadata.calls.before = delete_file
    await worker.compact()
    assert worker.objects() == {}


@pytest.mark.parametrize("seed", range(4))
async def test_content_is_right_when_changes_and_two_workers_interleave(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(plans, "_USUAL_WINDOW", 4 << seed)
    rng = random.Random(seed)
    writer = world.mount(1)
    reader = world.mount(2)
    expected = bytearray()
    workers = [worker, worker.another()]
    planned = []
    outcomes = set()
    await reader.open()
    for _ in range(200):
        action = rng.choices(["write", "truncate", "punch", "plan", "commit", "collect"], [12, 1, 1, 4, 5, 1])[0]
        start = rng.randrange(200 * KiB)
        length = rng.randrange(1, 30 * KiB)
        if action == "write":
            expected = expected.ljust(start, b"\0")
            expected[start : start + length] = data = rng.randbytes(length)
            await writer.write(data, start, os.O_DSYNC)
        elif action == "truncate":
            expected = expected[:start].ljust(start, b"\0")
            await truncate(world, writer, start)
        elif action == "punch":
            expected[start : start + length] = bytes(len(expected[start : start + length]))
            await writer.files.flush_and_execute(0, Allocate(world.node, start, length, True, True, 1))
        elif action == "plan":
            chunk = await worker.chunk()
            if plan := policy.choose(chunk.slices, Conditions(2, *(rng.random() < 0.3 for _ in range(3)))):
                planned.append((chunk, plan))
        elif action == "commit" and planned:
            outcomes.add(await rng.choice(workers).compactor.execute(*planned.pop()))
            assert await reader.read(os.O_DIRECT) == expected
        else:
            await worker.collect()
    await worker.compact(1)
    await worker.collect()
    assert await world.mount(3).read() == expected and outcomes == {True, False}
    assert sum(worker.objects().values()) == sum(
        each.length for _, each in (await worker.chunk()).slices if each.objects
    )


def rewritten_bytes(slices: list[plans.NumberedSlice], conditions: Conditions) -> int:
    """Apply the policy's next plan to a list of slices, and return its cost."""
    if (plan := policy.choose(slices, conditions)) is None:
        return 0
    numbers = [seq for seq, _ in plan.removed]
    added = zip(reversed(numbers), reversed(plan.ranges), strict=False)
    kept = set(slices) - set(plan.removed)
    slices[:] = sorted([*kept, *((seq, stored(start, end - start)) for seq, (start, end) in added)])
    return plan.rewritten_bytes


def stored(offset: int, length: int) -> Slice:
    return Slice(offset, length, SliceObjects(1, 1))


@pytest.mark.parametrize(("size", "is_random", "limit"), [(4 * KiB, False, 10), (16 * KiB, True, 5)])
def test_write_amplification_and_slice_count_are_bounded(size: int, is_random: bool, limit: int) -> None:
    rng = random.Random(1)
    rewritten = 0
    count = 4000
    slices = [(0, stored(0, CHUNK_SIZE))] if is_random else []
    for seq in range(1, count):
        slices.append((seq, stored(size * (rng.randrange(CHUNK_SIZE // size) if is_random else seq), size)))
        if not seq % 50:
            rewritten += rewritten_bytes(slices, Conditions())
            assert len(slices) < 1200
    assert 0 < rewritten <= limit * count * size


def test_chunk_whose_oldest_slices_do_not_touch_each_other_is_still_merged() -> None:
    pages = [*range(0, 5000, 2), *range(1, 5000, 2)]
    slices = [(seq, stored(page * 4096, 4096)) for seq, page in enumerate(pages)]
    assert policy.choose(slices[:2500], Conditions(idle=True)) is None
    rewritten_bytes(slices, Conditions(idle=True))
    assert slices == [(4999, stored(0, 5000 * 4096))]


@pytest.mark.parametrize(
    "offsets", [[100, 101, 102, 103, 104, 105, 0, 1], [0, 1, 16, 32, 8, 24, 100, 101]], ids=["before", "after"]
)
async def test_partly_compacted_range_stays_below_its_newer_slices_despite_another_range(
    world: Any, worker: Any, monkeypatch: pytest.MonkeyPatch, offsets: list[int]
) -> None:
    monkeypatch.setattr(plans, "_USUAL_WINDOW", 4)
    for number, offset in enumerate(offsets, 1):
        await worker.do(Write(world.node, [Slice(offset, 10, data=bytes([number]) * 10)], 1))
    before = await world.mount(1).read()
    await worker.compact(1)
    assert await world.mount(2).read() == before and len((await worker.chunk()).slices) == 2


async def test_cold_read_needs_one_request_after_compaction(world: Any, worker: Any) -> None:
    content = await write_parts(world.mount(1), 30)
    before, after = world.mount(2), world.mount(3)
    assert await before.read() == content
    await worker.compact()
    assert await after.read() == content
    assert [each.files.objects.stores.statistics[0].reads.total for each in (before, after)] == [30, 1]
