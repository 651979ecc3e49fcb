"""Tests for the data port over real connections: authorization, leadership, fencing and limits."""

import asyncio
import errno
import os
import traceback
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from curve_storage.block.chunkserver.copyset import state_machine
from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.chunkserver.integrity.repair import FetchRequest, Repairer
from curve_storage.block.chunkserver.integrity.verified_read import read as read_any
from curve_storage.consensus.api import Membership
from curve_storage.errors import (
    ChunkNotExist,
    Corruption,
    DiskFailed,
    Fenced,
    InvalidArgument,
    NoSpace,
    NotFound,
    NotLeader,
    Overloaded,
    PermissionDenied,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType
from curve_storage.wire.replica_reads import REPLICA_READ_PREFIX
from curve_storage.wire.token import Keyring, volume_scope
from tests.unit.block.chunkserver.data_port_node import (
    VOLUME,
    Node,
    block,
    call,
    packed,
    read,
    running_node,
    vector,
    write,
)
from tests.unit.block.chunkserver.replica_pair import copied
from tests.unit.block.chunkserver.single_replica import Replica
from tests.unit.block.chunkserver.system_call_faults import miss_page_cache
from tests.unit.block.chunkserver.test_state_machine import apply

__all__ = ["running_node"]


async def test_write_read_discard_delete(node: Node) -> None:
    channel = node.client()
    big = b"".join(map(block, range(1, 257)))
    await write(node, channel, 1, 0, big)
    assert await read(node, channel, 1, 0, len(big)) == big
    await write(node, channel, 1, CHUNK_SIZE - BLOCK_SIZE, block(9))
    assert await read(node, channel, 1, CHUNK_SIZE - BLOCK_SIZE, BLOCK_SIZE) == block(9)
    await call(channel, MessageType.CHUNK_DISCARD, node.meta(1, BLOCK_SIZE, BLOCK_SIZE))
    assert await read(node, channel, 1, 0, 3 * BLOCK_SIZE) == block(1) + bytes(BLOCK_SIZE) + block(3)
    with pytest.raises(ChunkNotExist):
        await read(node, channel, 2, 0, BLOCK_SIZE)
    table = await call(channel, MessageType.CHUNK_CHECKSUMS, packed(group=node.parts.GROUP, chunk=1))
    assert len(table) == 16384
    assert table[4:8] == bytes(4) != table[0:4]
    await call(channel, MessageType.CHUNK_DELETE, node.meta(1, 0, 0))
    with pytest.raises(ChunkNotExist):
        await read(node, channel, 1, 0, BLOCK_SIZE)
    await write(node, channel, 1, 0, block(1))
    assert await read(node, channel, 1, 0, 2 * BLOCK_SIZE) == block(1) + bytes(BLOCK_SIZE)
    assert (node.statistics.writes, node.statistics.reads) == (3, 4)


async def test_concurrent_writes_are_applied_in_order(node: Node) -> None:
    channel = node.client()
    async with asyncio.TaskGroup() as group:
        for number in range(300):
            group.create_task(write(node, channel, number % 3 + 1, (number // 3 % 20) * BLOCK_SIZE, block(number)))
    for number in range(240, 300):
        assert await read(node, channel, number % 3 + 1, (number // 3 % 20) * BLOCK_SIZE, BLOCK_SIZE) == block(number)


@pytest.mark.parametrize(
    ("offset", "length"), [(1, 4096), (0, 100), (0, 0), (CHUNK_SIZE, 4096), (CHUNK_SIZE - 4096, 8192), (512, 4096)]
)
async def test_unaligned_or_out_of_bounds_ranges_are_rejected(node: Node, offset: int, length: int) -> None:
    channel = node.client()
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_WRITE, node.meta(1, offset, length), bytes(length))
    with pytest.raises(InvalidArgument):
        await read(node, channel, 1, offset, length)
    if length:
        with pytest.raises(InvalidArgument):
            await call(channel, MessageType.CHUNK_DISCARD, node.meta(1, offset, length))


@pytest.mark.parametrize("reopened", [False, True])
async def test_chunk_is_accessible_only_to_its_volume(node: Node, reopened: bool) -> None:
    """Tokens name a volume but no chunks, so the chunkserver must check ownership itself."""
    group = node.parts.GROUP
    owner = node.client()
    other = node.client(volume_scope(6))
    await write(node, owner, 1, 0, block(1))
    await call(node.client("cluster"), MessageType.ALLOCATE, packed(group=group, chunks=[(200, 6), (1, 6)]))
    vector = VECTOR.pack(group, 6, 1, 1, 0, 1) + EXTENT.pack(1, 1, 0, BLOCK_SIZE)
    for kind, meta, payload in (
        (MessageType.CHUNK_READ, node.meta(1, 0, BLOCK_SIZE, volume=6), b""),
        (MessageType.CHUNK_WRITE, node.meta(1, 0, BLOCK_SIZE, volume=6), block(2)),
        (MessageType.CHUNK_DISCARD, node.meta(1, 0, BLOCK_SIZE, volume=6), b""),
        (MessageType.CHUNK_DELETE, node.meta(1, 0, 0, volume=6), b""),
        (MessageType.CHUNK_READV, vector, b""),
        (MessageType.REPLICA_READ, REPLICA_READ_PREFIX.pack(0, 1) + vector, b""),
        (MessageType.CHUNK_WRITEV, vector, block(2)),
    ):
        if reopened:  # as after a restart
            await node.machine.checkpoint()
            node.machine.load()
        node.machine.stamp = 1
        with pytest.raises(PermissionDenied, match="chunk 1 is not allocated to volume 6"):
            await call(other, kind, meta, payload)
    assert await read(node, owner, 1, 0, BLOCK_SIZE) == block(1)
    await write(node, other, 200, 0, block(3), volume=6)


async def test_new_copyset_refuses_chunks_that_are_not_allocated(node: Node) -> None:
    node.machine.load()  # Return to the state in which the copyset was created.
    with pytest.raises(PermissionDenied, match="chunk 1 is not allocated to volume 5"):
        await write(node, node.client(), 1, 0, block(1))
    assert not node.machine.chunks.exists(1)


async def test_remaining_chunk_of_a_deleted_volume_cannot_be_read_by_another(node: Node) -> None:
    """The MDS deletes chunks in batches, and the first batch drops all of the volume's allocations."""
    await write(node, node.client(), 1, 0, block(1))
    await call(node.client("cluster"), MessageType.DELETE_VOLUME, packed(group=node.parts.GROUP, volume=5, chunks=[2]))
    await node.machine.checkpoint()
    node.machine.load()
    with pytest.raises(PermissionDenied, match="belongs to volume 5"):
        await read(node, node.client(volume_scope(6)), 1, 0, BLOCK_SIZE, volume=6)


@pytest.mark.parametrize("kind", [MessageType.CHUNK_READ, MessageType.CHUNK_READV, MessageType.CHUNK_DISCARD])
async def test_chunk_owner_check_does_not_block_event_loop_on_disk(
    node: Node, monkeypatch: pytest.MonkeyPatch, kind: MessageType
) -> None:
    channel = node.client()
    await write(node, channel, 1, 0, block(1))
    await node.machine.checkpoint()
    node.machine.load()
    in_executor: list[bool] = []
    pread = os.pread

    def record_reader(descriptor: int, length: int, position: int) -> bytes:
        if (position, length) == (0, DATA_START):
            # The executors of this node run their work inline, within `submit`.
            in_executor.append("submit" in [frame.name for frame in traceback.extract_stack()])
        return pread(descriptor, length, position)

    monkeypatch.setattr(os, "pread", record_reader)
    if kind is MessageType.CHUNK_READV:
        meta = VECTOR.pack(node.parts.GROUP, 5, 1, 1, 0, 1) + EXTENT.pack(1, 0, 0, BLOCK_SIZE)
        assert bytes(await call(channel, kind, meta)) == block(1)
    elif kind is MessageType.CHUNK_DISCARD:
        await call(channel, kind, node.meta(1, 0, CHUNK_SIZE))
        assert not node.machine.chunks.exists(1)
    else:
        assert await read(node, channel, 1, 0, BLOCK_SIZE) == block(1)
    assert in_executor == [True]


async def test_deferred_writes_are_served_to_peers_but_do_not_count_as_stored(node: Node) -> None:
    """A peer must not drop its own copy because of data that is only deferred here."""
    node.disk.file_system_full = True
    machine = node.machine
    seq = 100
    for chunk in range(1, 10):  # there are eight files
        for number in (0, 2):
            seq += 1
            header, data = node.parts.write(chunk, number * BLOCK_SIZE, block(chunk + number), seq)
            machine.apply(machine.applied + 1, 1, header, memoryview(data))
        machine.flush_applied()
    assert machine.deferred.chunks() == [9]
    own = node.parts.Disk(node.disk.root / "other", files=2).create()
    own.on_membership(Membership(voters=(1, 2)))
    own.chunks.missing_chunks.add(9)
    node.addresses[1] = node.address
    repairer = Repairer(2, node.repairer._replicas)
    assert bytes(await read_any(own, 9, 0, 3 * BLOCK_SIZE, repairer)) == block(9) + bytes(BLOCK_SIZE) + block(11)
    entries, _ = await repairer.fetch(own, 9, 0, 3)
    assert [entry > 0 for entry in entries] == [True, False, True]
    assert not await repairer.peers_hold(own, 9, {0}, 1)


async def test_blocks_that_are_repaired_during_the_checkpoint_for_a_peer_do_not_count_as_stored(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer would drop its own copy of a block that is only in the page cache here."""
    machine = node.machine
    await write(node, node.client(), 1, 0, block(1) + block(2))
    machine.chunks.get(1).mark_bad([0, 1])
    await machine.checkpoint()
    machine.install(1, 0, [1], block(1), [0])
    write_meta = state_machine._write_meta

    def repair_and_write_meta(*arguments: Any) -> None:
        machine.install(1, 1, [1], block(2), set(machine.chunks.get(1).bad))
        write_meta(*arguments)

    monkeypatch.setattr(state_machine, "_write_meta", repair_and_write_meta)
    request = msgspec.msgpack.encode(FetchRequest(machine.group, 1, 0, 2 * BLOCK_SIZE, durable=True))
    peer = node.client("cluster")
    with pytest.raises(Unavailable):
        await call(peer, MessageType.CHUNK_FETCH, request)
    assert await call(peer, MessageType.CHUNK_FETCH, request) == block(1) + block(2)
    assert not machine.chunks.has_dirty


async def test_fetch_that_a_raft_snapshot_interrupts_does_not_report_written_blocks_as_unwritten(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sender had no space for chunk 3, so the snapshot replaces its file here with a deferred write."""
    sender = Replica(node.parts, tmp_path / "sender", files=2)
    sender.disk.file_system_full = True
    for chunk in (1, 2, 3):
        apply(node.machine, sender.write(chunk, 0, chunk))
    sender.write(1, 1, 1)
    assert sender.machine.deferred.chunks() == [3]
    track_read = node.machine.context.threads.track_read

    async def install_during_read(reading: Any) -> Any:
        monkeypatch.undo()
        await copied(sender, SimpleNamespace(machine=node.machine))
        return await track_read(reading)

    miss_page_cache(monkeypatch)
    monkeypatch.setattr(node.machine.context.threads, "track_read", install_during_read)
    request = msgspec.msgpack.encode(FetchRequest(node.machine.group, 3, 0, BLOCK_SIZE, 3, deferred=True))
    assert await call(node.client("cluster"), MessageType.CHUNK_FETCH, request) == block(3)
    assert node.machine.applied == sender.machine.applied


async def test_malformed_requests(node: Node) -> None:
    channel = node.client()
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_WRITE, node.meta(1, 0, 8192), bytes(4096))
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.CHUNK_WRITE, b"short", bytes(4096))
    with pytest.raises(InvalidArgument):
        await call(channel, MessageType.GET_LEADER, b"\xc1")
    with pytest.raises(InvalidArgument):
        await write(node, channel, 1, 0, block(1), seq=0)
    with pytest.raises(Overloaded):
        await write(node, channel, 1, 0, block(1), seq=1 << 20, low=1)
    assert node.machine.chunks.ids() == []


async def test_a_token_covers_its_volume_epoch_and_rights_only(node: Node) -> None:
    await write(node, node.client(), 1, 0, block(1))
    other = node.client(volume_scope(6))
    with pytest.raises(PermissionDenied):
        await read(node, other, 1, 0, BLOCK_SIZE)
    with pytest.raises(PermissionDenied):
        await write(node, other, 1, 0, block(2))
    with pytest.raises(PermissionDenied):
        await call(other, MessageType.CHUNK_CHECKSUMS, packed(group=node.parts.GROUP, chunk=1))
    reader = node.client(rights="r")
    assert await read(node, reader, 1, 0, BLOCK_SIZE) == block(1)
    for kind in (MessageType.CHUNK_DISCARD, MessageType.CHUNK_DELETE):
        with pytest.raises(PermissionDenied):
            await call(reader, kind, node.meta(1, 0, BLOCK_SIZE))
    with pytest.raises(PermissionDenied):
        await write(node, reader, 1, 0, block(2))
    with pytest.raises(PermissionDenied):
        await write(node, node.client(epoch=1), 1, 0, block(2), epoch=2)
    with pytest.raises(PermissionDenied):
        await call(reader, MessageType.FENCE, packed(group=node.parts.GROUP, volume=VOLUME, epoch=9))
    assert await read(node, reader, 1, 0, BLOCK_SIZE) == block(1)


async def test_a_fence_refuses_the_old_epoch_reads_too(node: Node) -> None:
    old, new = node.client(), node.client(epoch=2)
    await write(node, old, 1, 0, block(1))
    cluster = node.client("cluster")
    await call(cluster, MessageType.FENCE, packed(group=node.parts.GROUP, volume=VOLUME, epoch=2))
    with pytest.raises(Fenced):
        await write(node, old, 1, 0, block(2))
    with pytest.raises(Fenced):
        await read(node, old, 1, 0, BLOCK_SIZE)
    assert await read(node, new, 1, 0, BLOCK_SIZE, epoch=2) == block(1)
    await write(node, new, 1, 0, block(3), epoch=2)
    await call(cluster, MessageType.DELETE_VOLUME, packed(group=node.parts.GROUP, volume=VOLUME, chunks=[1, 2]))
    with pytest.raises(Fenced):
        await write(node, new, 1, 0, block(4), epoch=2)
    assert node.machine.chunks.ids() == []


async def test_follower_rejects_io_with_leader_hint(node: Node) -> None:
    channel = node.client()
    await write(node, channel, 1, 0, block(1))
    node.host.leading = False
    node.host.leader_elsewhere = 3
    node.machine.on_role(False, 2)
    for attempt in (write(node, channel, 1, 0, block(2)), read(node, channel, 1, 0, BLOCK_SIZE)):
        with pytest.raises(NotLeader) as caught:
            await attempt
        assert caught.value.leader == "3"
    reply = await channel.call(MessageType.GET_LEADER, packed(group=node.parts.GROUP), timeout=30)
    assert msgspec.msgpack.decode(reply.meta) == {"leader": 3, "term": 1}
    with pytest.raises(NotFound):
        await call(channel, MessageType.GET_LEADER, packed(group=12345))
    node.service.context.loading = True
    with pytest.raises(Unavailable):
        await call(channel, MessageType.GET_LEADER, packed(group=12345))


async def test_without_a_lease_a_read_waits_for_the_barrier(node: Node) -> None:
    channel = node.client()
    await write(node, channel, 1, 0, block(1))
    node.host.leased = False
    assert await read(node, channel, 1, 0, BLOCK_SIZE) == block(1)


async def test_a_full_pool_refuses_new_chunks_only_and_recovers(tmp_path: Path, parts: SimpleNamespace) -> None:
    node = Node(tmp_path / "data", parts, 1, Keyring.generate(), files=3)
    await node.start()
    try:
        channel = node.client()
        for chunk in (1, 2, 3):
            await write(node, channel, chunk, 0, block(chunk))
        with pytest.raises(NoSpace, match="used up"):
            await write(node, channel, 4, 0, block(4))
        assert node.disk.monitor.state()[1].startswith("the chunk files are used up")
        await write(node, channel, 1, 0, block(11))
        assert await read(node, channel, 2, 0, BLOCK_SIZE) == block(2)
        await call(channel, MessageType.CHUNK_DELETE, node.meta(2, 0, 0))
        node.disk.settle()
        await write(node, channel, 4, 0, block(4))
        assert await read(node, channel, 4, 0, BLOCK_SIZE) == block(4)
        node.disk.monitor.exhausted("the meta file cannot be written")
        with pytest.raises(StoreReadOnly):
            await write(node, channel, 1, 0, block(1))
        assert await read(node, channel, 1, 0, BLOCK_SIZE) == block(11)
        node.disk.monitor.probe_free_space()
        await write(node, channel, 1, 0, block(1))
    finally:
        await node.stop()


async def test_new_chunks_are_admitted_only_while_each_has_a_file(tmp_path: Path, parts: SimpleNamespace) -> None:
    """This also holds for concurrent and vectored writes. A failed write releases its reservation."""
    node = Node(tmp_path / "data", parts, 1, Keyring.generate(), files=5)
    node.disk.file_system_full = True
    await node.start()
    try:
        channel = node.client()
        with pytest.raises(NoSpace):
            await call(
                channel, MessageType.CHUNK_WRITEV, vector(node, [(c, 0, 4096) for c in range(1, 7)]), bytes(24576)
            )
        node.host.leading = False
        for _ in range(3):
            with pytest.raises(NotLeader):
                await call(channel, MessageType.CHUNK_WRITEV, vector(node, [(c, 0, 4096) for c in (1, 2)]), bytes(8192))
        node.host.leading = True
        commits = list[Callable[[], None]]()
        submit = node.host.submit

        def later(*arguments: Any) -> None:
            commits.append(lambda: submit(*arguments))

        node.host.submit = later
        writes = [asyncio.ensure_future(write(node, channel, chunk, 0, block(chunk))) for chunk in range(1, 10)]
        done, _ = await asyncio.wait(writes, timeout=30, return_when=asyncio.FIRST_COMPLETED)
        while len(commits) + len(done) < len(writes):
            await asyncio.sleep(0.01)
            done = {task for task in writes if task.done()}
        assert len(commits) == 5
        for commit in commits:
            commit()
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert [type(result) for result in results] == [type(None)] * 5 + [NoSpace] * 4
        assert not node.machine.has_deferred_writes and node.machine.chunks.ids() == [1, 2, 3, 4, 5]
    finally:
        await node.stop()


async def test_a_bad_block_is_repaired_over_the_wire(tmp_path: Path, parts: SimpleNamespace) -> None:
    keyring = Keyring.generate()
    nodes = [Node(tmp_path / str(number), parts, number, keyring) for number in (1, 2)]
    try:
        for node in nodes:
            await node.start()
            await write(node, node.client(), 1, 0, b"".join(map(block, range(1, 301))))
        first, second = nodes
        first.machine.on_membership(Membership(voters=(1, 2)))
        first.addresses[2] = second.address
        path = first.machine.path / f"chunk_{1:016x}"
        with open(path, "r+b") as file:
            for number in (3, 4, 299):
                file.seek(20480 + number * BLOCK_SIZE)
                file.write(b"rotten")
        channel = first.client()
        expected = b"".join(map(block, range(1, 301)))
        assert await read(first, channel, 1, 0, len(expected)) == expected
        await second.stop()
        assert await read(first, channel, 1, 0, len(expected)) == expected
        assert path.read_bytes()[20480:][: len(expected)] == expected
        with open(path, "r+b") as file:
            file.seek(20480)
            file.write(b"rotten")
        first.machine.on_membership(Membership(voters=(1,)))
        with pytest.raises(Corruption, match="chunk 1 block 0"):
            await read(first, channel, 1, 0, BLOCK_SIZE)
    finally:
        for node in nodes:
            await node.stop()


async def test_read_error_marks_disk_as_failed(
    tmp_path: Path, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path / "data", parts, 1, Keyring.generate())
    await node.start()
    try:
        channel = node.client()
        await write(node, channel, 1, 0, block(1))

        def broken(*arguments: Any) -> int:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

        monkeypatch.setattr(chunk_file.os, "preadv", broken)
        with pytest.raises(DiskFailed, match="Input/output error"):
            await read(node, channel, 1, 0, BLOCK_SIZE)
        monkeypatch.undo()
        assert [failure.code for failure in node.disk.failures] == ["disk_failed"]
        assert node.disk.monitor.state()[0] == mds_pb2.DISK_STATE_ERROR
    finally:
        await node.stop()
