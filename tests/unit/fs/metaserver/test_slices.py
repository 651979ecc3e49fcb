"""Test file slices against a byte-level model, and the garbage collection of their objects."""

import errno
import random
from typing import Any
from unittest.mock import Mock

import pytest

from curve_storage.consensus.api import Role
from curve_storage.fs.client.data.extents import ExtentMap
from curve_storage.fs.metadata.ops import slices, zeroing
from curve_storage.fs.metaserver.metrics import DeletionBacklogCollector
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    MAX_INT64,
    MAX_JOURNALED_DATA,
    PIECE_SIZE,
    ROOT_INO,
    Slice,
    SliceObjects,
)
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.gc import (
    CollectGarbage,
    DeletionBacklog,
    FindUnlinked,
    GetDeletionBacklog,
    GetGcWork,
)
from curve_storage.fs.protocol.requests.quotas import GetUsage, SetQuota
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import Allocate, GetSlices, Write

UNIT = CHUNK_SIZE // 8


def record(offset: int, length: int, number: int) -> Slice:
    return Slice(offset, length, SliceObjects(1, number, bytes(4 * -(-length // PIECE_SIZE))))


def records_of(replica: Any, node: int, chunks: int) -> list[Slice]:
    return [one for chunk in range(chunks) for _, one in replica.ask(GetSlices(node, chunk)).slices]


def finish(replica: Any, command: Command) -> int:
    """Repeat the command until it no longer returns EINPROGRESS, and return the number of steps."""
    for steps in range(1, 100):
        if replica.do(command).errno != errno.EINPROGRESS:
            return steps
    raise AssertionError("it does not end")


def collect(replica: Any) -> set[int]:
    """Collect garbage for three retention periods and return the numbers of the deleted objects."""
    deleted = set()
    for _ in range(3):
        replica.wait(61)
        while (due := replica.ask(GetGcWork())).garbage or due.inodes_due:
            deleted |= {each.file_slice.objects.number for each in due.garbage}
            assert not replica.do(CollectGarbage([each.key for each in due.garbage])).errno
    return deleted


@pytest.mark.parametrize("seed", range(6))
def test_slices_show_latest_writes_and_no_object_leaks(
    replica: Any, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "MAX_SLICES_PER_STEP", 2)
    monkeypatch.setattr(zeroing, "MAX_SLICES_PER_CHUNK_STEP", 3)
    rng = random.Random(seed)
    nodes = [replica.make(name) for name in (b"a", b"b", b"c")]
    models: dict[int, list[int]] = {node: [] for node in nodes}
    written = set()
    for number in range(1, 200):
        node = rng.choice(nodes)
        start = rng.randrange(32)
        model = models[node]
        chance = rng.random()
        if chance < 0.7:
            end = rng.randint(start + 1, start // 8 * 8 + 8)
            replica.do(Write(node, [record(start * UNIT, (end - start) * UNIT, number)], 1))
            model += [0] * (end - len(model))
            model[start:end] = [number] * (end - start)
            written.add(number)
        elif chance < 0.85:
            finish(replica, SetAttributes(node, 1, size=start * UNIT))
            model[:] = (model + [0] * start)[:start]
        else:
            end = rng.randint(start + 1, 33)
            finish(replica, Allocate(node, start * UNIT, (end - start) * UNIT, True, True, 1))
            model[start:end] = [0] * len(model[start:end])
        for each, model in models.items():
            shown: ExtentMap[int] = ExtentMap()
            for one in records_of(replica, each, 5):
                shown.cover(one.offset, one.end, one.objects.number if one.objects else 0)
            units = [sum(what for _, _, what in shown.within(n * UNIT, n * UNIT + 1)) for n in range(40)]
            assert units == model + [0] * (40 - len(model))
            assert replica.ask(GetInode(each)).inode.size == len(model) * UNIT
    assert replica.ask(GetUsage()).usage.bytes == sum(replica.ask(GetInode(n)).inode.used_bytes for n in nodes)
    named = {one.objects.number for node in nodes for one in records_of(replica, node, 5) if one.objects}
    assert collect(replica) == written - named
    for name in (b"a", b"b", b"c"):
        replica.do(Remove(ROOT_INO, name, False, 1))
    assert collect(replica) == named
    replica.forget_changed_chunks()
    assert {key[8:9] for key, _ in replica.everything() if key[3]} == {b"p", b"i", b"s"}
    assert replica.ask(GetUsage()).usage.bytes == 0


def test_large_file_is_truncated_in_steps(replica: Any) -> None:
    node = replica.make(b"large")
    for first in range(0, 1280, 128):
        replica.do(Write(node, [record(n * CHUNK_SIZE, 1, n) for n in range(first, first + 128)], 1))
    assert finish(replica, SetAttributes(node, 1, size=0)) == 3


def test_chunk_with_many_small_slices_is_truncated_in_steps(replica: Any) -> None:
    node = replica.make(b"log")
    for first in range(0, 9216, 128):
        replica.do(Write(node, [record(n, 1, n) for n in range(first, first + 128)], 1))
    assert finish(replica, SetAttributes(node, 1, size=0)) == 2
    assert not records_of(replica, node, 1) and replica.ask(GetInode(node)).inode.stored_bytes == 0


@pytest.mark.parametrize("chunk", [0, MAX_INT64 // CHUNK_SIZE])
def test_each_truncation_step_removes_bounded_number_of_slices(
    replica: Any, monkeypatch: pytest.MonkeyPatch, chunk: int
) -> None:
    monkeypatch.setattr(zeroing, "MAX_SLICES_PER_CHUNK_STEP", 16)
    node = replica.make(b"log")
    start = chunk * CHUNK_SIZE
    replica.do(Write(node, [record(start + n, 1, n) for n in range(128)], 1))
    finish(replica, SetAttributes(node, 1, size=start + 1))
    assert replica.ask(GetInode(node)).inode.stored_bytes >= 128 - 16
    shown: ExtentMap[Slice] = ExtentMap()
    for _, each in replica.ask(GetSlices(node, chunk)).slices:
        shown.cover(each.offset, each.end, each)
    assert [part[:2] for part in shown.within(0, MAX_INT64) if not part[2].is_hole] == [(start, start + 1)]
    assert finish(replica, SetAttributes(node, 1, size=0)) > 5
    assert not replica.ask(GetSlices(node, chunk)).slices


@pytest.mark.parametrize(
    "wrong",
    [
        Slice(CHUNK_SIZE - 1, 2, SliceObjects(1, 1, bytes(4))),
        Slice(0, MAX_JOURNALED_DATA + 1, data=bytes(MAX_JOURNALED_DATA + 1)),
        Slice(0, 2, data=b"x"),
        Slice(0, 1, SliceObjects(1, 1)),
        Slice(MAX_INT64, 1, SliceObjects(1, 1, bytes(4))),
    ],
)
def test_invalid_slices_are_rejected(replica: Any, wrong: Slice) -> None:
    assert replica.do(Write(replica.make(b"file"), [wrong], 1)).errno == errno.EINVAL


def test_unlinked_file_is_kept_while_reported_open(replica: Any) -> None:
    held = replica.make(b"held")
    forgotten = replica.make(b"forgotten")
    for name in (b"held", b"forgotten"):
        replica.do(Remove(ROOT_INO, name, False, 1))
    replica.wait(50)
    replica.do(RenewSession(replica.ask(FindUnlinked([ROOT_INO, held])).unlinked))
    replica.wait(50)
    replica.do(CollectGarbage())
    assert [replica.ask(GetInode(node)).errno for node in (held, forgotten)] == [0, errno.ESTALE]


def test_wall_clock_jumps_do_not_expire_unlinked_inodes(replica: Any) -> None:
    replica.make(b"open")
    replica.do(Remove(ROOT_INO, b"open", False, 1))
    for jump in (86400, -2 * 86400, 86400):
        replica.wall += jump
        replica.wait(1)
    assert not replica.ask(GetGcWork()).inodes_due


def test_write_rejected_by_quota_changes_nothing(replica: Any) -> None:
    node = replica.make(b"file")
    replica.do(Write(node, [record(0, 100, 1)], 1))
    replica.do(SetQuota(150, None))
    assert replica.do(Write(node, [record(0, 200, 2)], 1)).errno == errno.ENOSPC
    assert records_of(replica, node, 1) == [record(0, 100, 1)] and not collect(replica)
    replica.do(SetQuota(50, None))
    assert not replica.do(Write(node, [record(0, 100, 3)], 1)).errno, "it takes no more than before"


def test_postponed_garbage_does_not_block_other_garbage(replica: Any) -> None:
    node = replica.make(b"file")
    for number in range(1, 301):
        replica.do(Write(node, [record(number * 10, 10, number)], 1))
    finish(replica, SetAttributes(node, 1, size=0))
    for _ in range(2):
        replica.wait(61)
        while due := replica.ask(GetGcWork()).garbage:
            locked = [each.key for each in due if each.file_slice.objects.number <= 200]
            assert not replica.do(CollectGarbage([each.key for each in due if each.key not in locked], locked)).errno
    backlog = replica.ask(GetDeletionBacklog()).backlog
    assert (backlog.objects, backlog.size) == (200, 2000) and backlog.age_seconds >= 60
    for role, expected in ((Role.LEADER, [200, 2000, backlog.age_seconds]), (Role.FOLLOWER, [])):
        host = Mock(status=Mock(return_value=Mock(role=role)))
        gauges = DeletionBacklogCollector(host, {1: replica.machine}).collect()
        assert [sample.value for gauge in gauges for sample in gauge.samples] == expected
    assert collect(replica) == set(range(1, 201))
    assert replica.ask(GetDeletionBacklog()).backlog == DeletionBacklog()
