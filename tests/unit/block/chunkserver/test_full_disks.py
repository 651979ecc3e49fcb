"""Tests for a copyset that runs out of space: new writes are rejected and acknowledged writes are kept."""

import asyncio
import errno
import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.config import ChunkFilesConfig
from curve_storage.block.chunkserver.copyset.deferred_writes import ChunkChange, DeferredWrites
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool, PoolStatus
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.integrity.verified_read import read, read_cached, read_into
from curve_storage.block.chunkserver.space.admission import ChunkAdmission
from curve_storage.block.chunkserver.space.deferred_drain import DeferredWriteDrainer
from curve_storage.block.chunkserver.space.notice import PLENTY
from curve_storage.block.chunkserver.space.peer_chunks import PeerChunkCache
from curve_storage.block.chunkserver.space.peer_space import OfflineMembers, SpaceNotices
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Buffer, Membership
from curve_storage.errors import ChunkNotExist, StoreReadOnly, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, MiB
from tests.unit.block.chunkserver.replica_group import Group

SPAN = 6


def block(number: int) -> bytes:
    return number.to_bytes(4, "little") * (BLOCK_SIZE // 4)


def apply(machine: Copyset, command: tuple[bytes, bytes]) -> None:
    assert machine.apply(machine.applied + 1, 1, command[0], memoryview(command[1])) is None
    machine.flush_applied()


class Nobody:
    """A replica source whose peers are all unavailable."""

    async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
        raise Unavailable("nobody is there")


async def instantly(_: float) -> None: ...


async def content(machine: Copyset, chunk: int) -> bytes:
    """Return the first blocks of a chunk as a client would read them."""
    target = bytearray(SPAN * BLOCK_SIZE)
    if read_into(machine, chunk, 0, memoryview(target)):
        return bytes(target)
    try:
        return bytes(await read(machine, chunk, 0, len(target), Repairer(1, Nobody(), sleep=instantly)))
    except ChunkNotExist:
        return bytes(len(target))


# --- Admission control


def test_admitted_chunks_are_reserved_until_released(tmp_path: Path, parts: SimpleNamespace) -> None:
    disk = parts.Disk(tmp_path, files=6, reserve=2)
    new = ChunkAdmission(disk.pool)
    assert not new.admit(1, range(5), PLENTY) and len(new) == 0, "all or none"
    assert not new.admit(1, {1, 2, 3}, 2), "another member has less"
    assert new.admit(1, {1, 2, 3}, 3)
    assert new.admit(2, {1}, PLENTY), "another copyset's chunk"
    assert not new.admit(1, {4}, PLENTY)
    assert new.admit(1, {3, 1}, 0), "the same chunks once more take nothing"
    new.release(1, {1, 2, 3})
    assert len(new) == 3 and new.admit(1, {5}, PLENTY) and not new.admit(1, {6}, PLENTY)
    for group, chunks in ((1, {3, 1}), (2, {1}), (1, {5})):
        new.release(group, chunks)
    assert len(new) == 0


def test_offline_member_capacity_is_estimated_from_its_last_report(tmp_path: Path, parts: SimpleNamespace) -> None:
    """Chunks created or deleted during its absence adjust the estimate."""
    disk = parts.Disk(tmp_path, files=8)
    machine = disk.create()
    machine.on_membership(Membership(voters=(1, 2, 3)))
    notices = {2: 1 + 5}
    last = {3: 1 + 2}
    placed = PeerChunkCache(Repairer(1, Nobody(), sleep=instantly).has_file)
    space = SpaceNotices(disk.pool, notices, set(), placed, OfflineMembers(last, {parts.GROUP: machine}))
    rooms = [space.peer_capacity(machine)]
    for chunk in (1, 2, 3):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))
        rooms.append(space.peer_capacity(machine))
    apply(machine, parts.delete(1, 4))
    apply(machine, parts.delete(2, 5))
    assert [*rooms, space.peer_capacity(machine)] == [2, 1, 0, 0, 1]
    last[3] = 1 + 4  # it was back, and is away again
    assert space.peer_capacity(machine) == 4
    last.clear()
    assert space.peer_capacity(machine) == 5
    apply(machine, parts.delete(3, 6))
    # The member goes offline a third time, with the same report as before.
    last[3] = 1 + 4
    assert space.peer_capacity(machine) == 4
    apply(machine, parts.write(9, 0, block(9), 7))
    assert space.peer_capacity(machine) == 3
    last[3] = 1 << 15
    assert space.peer_capacity(machine) == 0, "it took no writes at all"


def test_pool_still_formatting_is_not_mistaken_for_small_pool(tmp_path: Path, parts: SimpleNamespace) -> None:
    disk = parts.Disk(tmp_path / "data", files=20)
    young = ChunkPool(
        tmp_path / "young", ChunkFilesConfig(size=20 * FILE_SIZE, first_batch=3, reserve=0), disk.failures.append
    )
    young.step()
    placed = PeerChunkCache(Repairer(1, Nobody(), sleep=instantly).has_file)
    said = SpaceNotices(young, {}, set(), placed, OfflineMembers({}, {})).local_notice()
    copyset: Any = SimpleNamespace(membership=Membership(voters=(1, 2)))
    assert SpaceNotices(disk.pool, {2: said}, set(), placed, OfflineMembers({}, {})).peer_capacity(copyset) == 3
    assert SpaceNotices(disk.pool, {}, set(), placed, OfflineMembers({2: said}, {})).peer_capacity(copyset) == PLENTY


# --- beyond the pool -------------------------------------------------------------------------------------------------


def test_committed_chunk_temporarily_grows_exhausted_pool(tmp_path: Path, parts: SimpleNamespace) -> None:
    disk = parts.Disk(tmp_path / "data", files=2)
    machine = disk.create()
    for chunk in (1, 2, 3):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))
    assert not machine.has_deferred_writes and disk.pool.status().total == 3
    chunk = machine.chunks.get(3)
    assert chunk is not None and os.fstat(chunk.fd).st_blocks * 512 >= FILE_SIZE
    apply(machine, parts.delete(1, 4))
    disk.settle()
    assert disk.pool.status().total == 2 and disk.pool.free == 0


def test_usable_capacity_excludes_reserve(tmp_path: Path, parts: SimpleNamespace) -> None:
    assert parts.Disk(tmp_path / "data", files=6, reserve=2).pool.status().usable == 4
    assert PoolStatus(3, 3, 5000, 16, 0, "the file system is full").usable == 0, "less than the reserve"


def test_allocated_file_is_removed_if_rename_fails(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data", files=2)
    machine = disk.create()
    for chunk in (1, 2):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))

    def refuse(*_: Any) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "rename", refuse)
    apply(machine, parts.write(3, 0, block(3), 3))
    assert machine.has_deferred_writes and os.listdir(disk.root / "pool" / "new") == []


async def test_deferred_discard_frees_chunk(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = parts.Disk(tmp_path / "data", files=2)
    machine = disk.create()
    with monkeypatch.context() as patch:
        patch.setattr(chunk_file.ChunkFile, "write", lambda *_: False)
        apply(machine, parts.write(1, 0, block(1), 1))
        apply(machine, parts.discard(1, 0, BLOCK_SIZE, 2))
    assert machine.retry_deferred()
    await machine.checkpoint()
    assert machine.chunks.ids() == []


# --- without any space -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("checkpointed", [True, False])
async def test_acknowledged_writes_are_deferred_until_space_is_available(
    checkpointed: bool, tmp_path: Path, parts: SimpleNamespace
) -> None:
    disk = parts.Disk(tmp_path / "data", files=2)
    disk.file_system_full = True
    machine = disk.create()
    commands = [parts.write(chunk, 0, block(chunk), chunk) for chunk in (1, 2, 3)]
    for command in commands:
        apply(machine, command)
    assert machine.has_deferred_writes and machine.chunks.missing_chunks == set()
    assert read_cached(machine, 3, 0, BLOCK_SIZE) is None
    assert (await content(machine, 3))[:BLOCK_SIZE] == block(3)
    if checkpointed:
        assert await machine.checkpoint() == 3
    disk.open()  # the process starts again, and the log is replayed
    machine = disk.load()
    for command in commands[machine.applied :]:
        apply(machine, command)
    assert machine.has_deferred_writes
    assert (await content(machine, 3))[:BLOCK_SIZE] == block(3)
    apply(machine, parts.delete(1, 4))
    disk.settle()
    assert machine.retry_deferred() and not machine.has_deferred_writes
    assert await machine.checkpoint() == 4
    assert (await content(machine, 3))[:BLOCK_SIZE] == block(3)


async def test_leader_rejects_writes_when_a_member_is_out_of_space(tmp_path: Path, parts: SimpleNamespace) -> None:
    """New chunks need a free file on every member, and writes stop once too much is deferred. Deletes always apply."""
    disk = parts.Disk(tmp_path / "data", files=6, reserve=4)
    disk.file_system_full = True
    machine = disk.create()
    notices: dict[int, int] = {}
    placed = PeerChunkCache(Repairer(2, Nobody(), sleep=instantly).has_file)
    here = SpaceNotices(disk.pool, {}, disk.around.with_deferred_writes, placed, OfflineMembers({}, {}))
    other = parts.Disk(tmp_path / "other", files=2)
    there = SpaceNotices(other.pool, notices, set(), placed, OfflineMembers({}, {}))
    leader = SimpleNamespace(membership=Membership(voters=(1, 2)), path=tmp_path, group=parts.GROUP, applied=0)

    def told() -> SpaceNotices:
        notices[1] = here.local_notice()
        return there

    assert there.peer_capacity(leader) == PLENTY  # type: ignore[arg-type]
    big = bytes(MiB)
    rooms = []
    for chunk in range(1, 12):
        told().check(leader, [chunk])  # type: ignore[arg-type]
        rooms.append(there.peer_capacity(leader))  # type: ignore[arg-type]
        apply(machine, parts.write(chunk, 0, big, chunk))
    assert rooms == [2, 1] + [0] * 9 and machine.deferred.size == 5 * MiB
    for refusing, copyset in ((told(), leader), (here, machine)):
        with pytest.raises(StoreReadOnly, match="new writes are rejected"):
            refusing.check(copyset, [11])  # type: ignore[arg-type]
    for chunk in range(1, 7):
        apply(machine, parts.delete(chunk, 11 + chunk))
    disk.settle()
    assert machine.retry_deferred()
    told().check(leader, [11])  # type: ignore[arg-type]
    await placed.stop()


@pytest.mark.parametrize("seed", range(3))
async def test_reads_are_correct_under_random_out_of_space_errors(
    seed: int, tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Chunk files run out and even overwrites fail, as on a copy-on-write file system."""
    rng = random.Random(seed)
    disk = parts.Disk(tmp_path / "data", files=2)
    disk.file_system_full = True
    machine = disk.create()
    expected: dict[int, list[int]] = {}
    refusing = False
    pwrite = os.pwrite

    def write(descriptor: int, data: Any, offset: int) -> int:
        if refusing and len(data) < 5 * MiB and offset >= chunk_file.DATA_START:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    crowded = 0
    for seq in range(1, 120):
        refusing = rng.random() < 0.4
        chunk = rng.randint(1, 4)
        first = rng.randrange(SPAN)
        action = rng.random()
        count = rng.randint(1, SPAN - first)
        blocks = expected.setdefault(chunk, [0] * SPAN)
        if action < 0.75:
            blocks[first : first + count] = range(seq * 10, seq * 10 + count)
            data = b"".join(map(block, blocks[first : first + count]))
            apply(machine, parts.write(chunk, first * BLOCK_SIZE, data, seq))
        elif action < 0.9:
            blocks[first : first + count] = [0] * count
            apply(machine, parts.discard(chunk, first * BLOCK_SIZE, count * BLOCK_SIZE, seq))
        else:
            expected[chunk] = [0] * SPAN
            apply(machine, parts.delete(chunk, seq))
        disk.settle()
        crowded += machine.has_deferred_writes
        if seq % 10 == 0:
            await machine.checkpoint()
            if rng.random() < 0.5:
                disk.open()
                machine = disk.load()
        for number, wanted in expected.items():
            assert await content(machine, number) == b"".join(map(block, wanted)), (seq, number)
    assert crowded > 10
    refusing = disk.file_system_full = False
    assert machine.retry_deferred() and not machine.has_deferred_writes and machine.deferred.size == 0
    await machine.checkpoint()
    disk.open()
    machine = disk.load()
    for number, wanted in expected.items():
        assert await content(machine, number) == b"".join(map(block, wanted))
    assert not disk.failures


def test_deferred_discards_count_towards_memory_usage() -> None:
    deferred = DeferredWrites()
    for _ in range(1000):
        deferred.add(7, ChunkChange(5, 0, 0, BLOCK_SIZE, None))
    assert deferred.size > 100_000
    deferred.drop(7)
    assert deferred.size == 0


def test_changes_are_dropped_from_the_front() -> None:
    deferred = DeferredWrites()
    for number in (1, 2, 3):
        deferred.add(7, ChunkChange(5, 0, 0, BLOCK_SIZE, block(number)))
    deferred.drop(7, 2)
    assert [change.data for change in deferred.changes_of(7)] == [block(3)] and deferred.size == BLOCK_SIZE
    deferred.drop(7)
    assert 7 not in deferred and deferred.size == 0


async def test_deferred_writes_set_disk_state_to_full(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This can happen with free chunk files, because a copy-on-write file system can reject overwrites."""
    disk = parts.Disk(tmp_path / "data", files=4)
    machine = disk.create()

    def refuse(*_: Any) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", refuse)
        apply(machine, parts.write(1, 0, block(1), 1))

        copysets: Any = SimpleNamespace(by_group={parts.GROUP: machine})
        relief = DeferredWriteDrainer(copysets, Repairer(1, Nobody(), sleep=instantly), disk.monitor, ManualClock())
        await relief.drain_and_resume()
        assert disk.monitor.state() == (
            mds_pb2.DISK_STATE_FULL,
            "acknowledged writes of 1 copysets wait for space",
        )
    await relief.drain_and_resume()
    assert disk.monitor.state()[0] == mds_pb2.DISK_STATE_NORMAL and not machine.has_deferred_writes


async def test_full_replica_drops_data_only_after_two_peers_confirm_it(tmp_path: Path, parts: SimpleNamespace) -> None:
    disk = parts.Disk(tmp_path / "data", files=2)
    disk.file_system_full = True
    machine = disk.create()
    for chunk in (1, 2, 3):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))
    good = (chunk_file.crc32c(block(3)).to_bytes(4, "little"), block(3))
    answers: dict[int, Any] = {2: good, 3: Unavailable("no space here either")}

    class Others:
        async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
            assert request.applied == machine.applied
            if isinstance(answers[node], Exception):
                raise answers[node]
            return answers[node]  # type: ignore[no-any-return]

    repairer = Repairer(1, Others(), sleep=instantly)
    machine.membership = Membership(voters=(1,))  # type: ignore[assignment]
    assert not await repairer.peers_hold(machine, 3, [0], machine.applied), "there are no others"
    machine.membership = Membership(voters=(1, 2))  # type: ignore[assignment]
    assert not await repairer.peers_hold(machine, 3, [0], machine.applied), "one copy would be left"
    machine.membership = Membership(voters=(1, 2, 3))  # type: ignore[assignment]
    assert not await repairer.peers_hold(machine, 3, [0], machine.applied)
    answers[3] = good
    assert await repairer.peers_hold(machine, 3, [0], machine.applied)
    old = machine.deferred.changes_of(3)
    machine.drop_deferred(3, old, machine.applied)
    assert machine.chunks.missing_chunks == {3} and not machine.has_deferred_writes
    await asyncio.wait_for(machine.checkpoint(), 10)
    machine.drop_deferred(3, old, machine.applied)
    assert machine.chunks.missing_chunks == {3}


async def test_unresponsive_peer_does_not_keep_copyset_paused(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("curve_storage.block.chunkserver.space.deferred_drain._MAX_PAUSE_SECONDS", 0.01)
    disk = parts.Disk(tmp_path / "data", files=2)
    disk.file_system_full = True
    machine = disk.create()
    machine.membership = Membership(voters=(1, 2))  # type: ignore[assignment]
    went_on = asyncio.Event()
    paused = []

    class Silent:
        async def fetch(self, node: int, request: FetchRequest) -> tuple[Buffer, Buffer]:
            await asyncio.Event().wait()
            raise AssertionError

    def pause(group: int, holds: bool) -> None:
        paused.append(holds)
        if not holds:
            went_on.set()

    copysets: Any = SimpleNamespace(by_group={parts.GROUP: machine})
    relief = DeferredWriteDrainer(copysets, Repairer(1, Silent()), disk.monitor, ManualClock(), pause=pause)
    monkeypatch.setattr(relief, "_pause_threshold", 0)
    disk.around.on_deferred = relief.on_deferred
    for chunk in (1, 2, 3):
        apply(machine, parts.write(chunk, 0, block(chunk), chunk))
    running = asyncio.create_task(relief.run())
    await asyncio.wait_for(went_on.wait(), 5)
    assert paused == [True, False] and machine.deferred.chunks() == [3]
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_dropped_blocks_do_not_read_as_zeros_after_the_disk_has_zeroed_the_header_page(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """The file has no checksum yet, so it then looks like one that was never written."""
    group = Group(tmp_path, parts, files=2)
    await group.run_out_of_space()
    group.apply(parts.delete(1, group.seq + 1))
    group.disks[1].settle()
    assert group.mine.chunks.materialize(3)
    await group.mine.checkpoint()
    os.pwrite(group.mine.chunks.get(3).fd, bytes(chunk_file.HEADER_SIZE), 0)
    group.machines[1] = group.disks[1].load()
    group.mine.on_membership(Membership(voters=(1, 2, 3)))
    assert bytes(await group.read(3, 0, 1)) == block(3)


async def test_idle_copyset_asks_for_a_checkpoint_once_its_deferred_writes_have_found_space(
    tmp_path: Path, parts: SimpleNamespace
) -> None:
    """No log entry would cause one, and the files cannot be closed without it."""
    disk = parts.Disk(tmp_path, files=2)
    requests: list[int] = []
    disk.around.request_checkpoint = requests.append
    disk.file_system_full = True
    machine = disk.create()
    for chunk in (1, 2, 3):
        header, data = parts.write(chunk, 0, block(chunk), chunk)
        machine.apply(chunk, 1, header, memoryview(data))
    machine.flush_applied()
    await machine.checkpoint()
    requests.clear()
    disk.file_system_full = False
    assert machine.retry_deferred()
    assert requests == [machine.group]
