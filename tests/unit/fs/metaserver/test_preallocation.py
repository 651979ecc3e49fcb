"""Test how fallocate(2) is charged to the quotas."""

import errno
import random
from typing import Any

import pytest

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import CHUNK_SIZE, MAX_INT64, MAX_PREALLOCATED_RANGES, ROOT_INO, overlap
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.slices import Allocate, Write
from curve_storage.units import BLOCK_SIZE, GiB, MiB
from tests.unit.fs.metaserver.test_quotas import problems, tree
from tests.unit.fs.metaserver.test_slices import finish, record


def preallocate(ino: int, offset: int, length: int, *, keep_size: bool = False, clear: bool = False) -> Allocate:
    return Allocate(ino, offset, length, clear, keep_size, 1, preallocate=True)


def punch(ino: int, offset: int, length: int) -> Allocate:
    return Allocate(ino, offset, length, True, True, 1)


def write(ino: int, offset: int, length: int, number: int = 1) -> Write:
    return Write(ino, [record(offset, length, number)], 1)


def used(replica: Any, ino: int) -> int:
    return int(replica.ask(GetUsage(ino)).usage.bytes)


@pytest.mark.parametrize("keep_size", [False, True])
@pytest.mark.parametrize("start", [0, GiB])
def test_writes_into_preallocated_space_need_no_quota(replica: Any, start: int, keep_size: bool) -> None:
    ino = replica.make(b"file", parent=tree(replica, b"a", 8 * MiB))
    assert replica.do(preallocate(ino, start, 8 * MiB + 1, keep_size=keep_size)).errno == errno.ENOSPC
    assert used(replica, ino) == 0
    for _ in range(2):
        assert not replica.do(preallocate(ino, start, 8 * MiB, keep_size=keep_size)).errno
    for number in range(20):
        assert not replica.do(write(ino, start + number, 4 * MiB, number), session=2).errno
    assert replica.do(write(ino, start + 8 * MiB, 1)).errno == errno.ENOSPC
    assert used(replica, ino) == 8 * MiB and not problems(replica)
    assert Partition(replica.machine.kv_store, 1, 0).space().live <= 8 * MiB


def test_existing_data_is_not_charged_twice(replica: Any) -> None:
    ino = replica.make(b"file", parent=tree(replica, b"a", 3 * MiB))
    replica.do(write(ino, GiB, 2 * MiB))
    assert not replica.do(preallocate(ino, GiB + MiB, 2 * MiB)).errno
    assert used(replica, ino) == 3 * MiB and not problems(replica)


def test_charge_ends_with_hole_punching_truncation_and_deletion(replica: Any) -> None:
    top = tree(replica, b"a", 8 * MiB)
    ino = replica.make(b"file", parent=top)
    replica.do(preallocate(ino, 0, 8 * MiB, keep_size=True))
    for command, expected in (
        (SetAttributes(ino, 1, size=4 * MiB), 8 * MiB),
        (punch(ino, 7 * MiB, MiB), 7 * MiB),
        (punch(ino, MiB - 1, MiB + 2), 6 * MiB),
        (SetAttributes(ino, 1, size=4 * MiB), 3 * MiB),
        (SetAttributes(ino, 1, size=1), BLOCK_SIZE),
        (preallocate(ino, 0, 8 * MiB, clear=True), 8 * MiB),
        (Remove(top, b"file", False, 1), 0),
    ):
        assert not replica.do(command).errno
        assert used(replica, top) == expected and not problems(replica)
    assert Partition(replica.machine.kv_store, 1, 0).get_quota_dir(top).deleted.bytes == 0


def test_hole_punching_and_truncation_work_although_they_uncover_overwritten_data(replica: Any) -> None:
    ino = replica.make(b"file", parent=tree(replica, b"a", 8 * MiB))
    replica.do(preallocate(ino, GiB, 8 * MiB))
    for number in range(5):
        replica.do(write(ino, GiB + number, 7 * MiB, number))
    assert not replica.do(punch(ino, GiB + MiB, MiB)).errno
    assert not replica.do(SetAttributes(ino, 1, size=GiB + MiB)).errno
    assert not problems(replica)


def test_number_of_ranges_is_limited_and_every_promise_is_kept(replica: Any) -> None:
    ino = replica.make(b"file")
    offsets = [number * MiB for number in range(2 * MAX_PREALLOCATED_RANGES, 0, -1)]
    for offset in offsets:
        replica.do(preallocate(ino, offset, 3 * BLOCK_SIZE))
    for offset in offsets:
        replica.do(punch(ino, offset + BLOCK_SIZE, BLOCK_SIZE))
    for _ in range(2):
        replica.do(punch(ino, 0, 2 * BLOCK_SIZE))
        replica.do(preallocate(ino, 0, 1))
    ranges = replica.ask(GetInode(ino)).inode.preallocated
    assert len(ranges) <= MAX_PREALLOCATED_RANGES and not problems(replica)
    assert all(overlap(ranges, offset, offset + BLOCK_SIZE) == BLOCK_SIZE for offset in offsets)


def test_file_with_many_slices_is_preallocated_in_steps(replica: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "MAX_SLICES_PER_STEP", 2)
    ino = replica.make(b"file")
    for chunk in range(8):
        replica.do(write(ino, chunk * CHUNK_SIZE, MiB, chunk))
    assert finish(replica, preallocate(ino, 0, GiB)) == 5
    assert used(replica, ino) == replica.ask(GetInode(ino)).inode.size == GiB and not problems(replica)


def test_preallocation_without_a_quota_cannot_overflow_the_usage(replica: Any) -> None:
    assert replica.do(preallocate(replica.make(b"file"), 0, MAX_INT64)).errno == errno.ENOSPC


def test_check_finds_wrong_preallocation(replica: Any) -> None:
    ino = replica.make(b"file")
    replica.do(write(ino, 0, MiB))
    inode = replica.do(preallocate(ino, 0, MiB)).inode
    inode.stored_in_preallocated = 0
    inode.preallocated = ((0, 4096), (4096, MiB))
    replica.machine.kv_store.write({keys.prefix(1, 0) + keys.key(keys.INODE, ino): encode(inode)})
    assert len([what for _, what in problems(replica) if "preallocated ranges" in what]) == 2


@pytest.mark.parametrize("seed", range(4))
def test_random_operations_agree_with_a_set_of_blocks(replica: Any, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(slices, "MAX_SLICES_PER_STEP", 3)
    rng = random.Random(seed)
    ino = replica.make(b"file")
    unit = CHUNK_SIZE // 8
    promised = set[int]()
    written = set[int]()
    for number in range(100):
        first = rng.randrange(40)
        kind = rng.choice(("write", "write", "allocate", "zero", "punch", "truncate"))
        count = rng.randint(1, 8 - first % 8 if kind == "write" else 20)
        units = set(range(first, first + count))
        before = replica.ask(GetInode(ino)).inode
        if kind == "write":
            replica.do(write(ino, first * unit, count * unit, number))
            written |= units
            assert not units <= promised or used(replica, ROOT_INO) <= before.charged_bytes
        elif kind == "truncate":
            finish(replica, SetAttributes(ino, 1, size=first * unit))
            if first * unit <= before.size:
                promised = promised & set(range(first))
                written = written & set(range(first))
        elif kind == "punch":
            finish(replica, punch(ino, first * unit, count * unit))
            promised = promised - units
            written = written - units
        else:
            keep_size = rng.random() < 0.5
            finish(replica, preallocate(ino, first * unit, count * unit, keep_size=keep_size, clear=kind == "zero"))
            promised |= units
        ranges = replica.ask(GetInode(ino)).inode.preallocated
        assert {at for low, high in ranges for at in range(low // unit, high // unit)} == promised
        assert used(replica, ROOT_INO) >= len(promised | written) * unit and not problems(replica)
