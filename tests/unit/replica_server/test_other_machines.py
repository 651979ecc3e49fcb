"""Test the shared replica server with a state machine other than the chunkserver's."""

import asyncio
import json
import shutil
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from curve_storage.consensus.api import CheckpointPolicy, Membership, Role, SnapshotSink, SnapshotSource
from curve_storage.consensus.entry import pack_membership
from curve_storage.consensus.host.snapshot_sender import SnapshotBegin
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import Corruption, CurveError, DiskFailed, NotFound, Unavailable
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.replica_server.config import DaemonConfig, LogConfig
from curve_storage.replica_server.copysets import Copysets
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk.health import DiskHealth
from curve_storage.replica_server.leader_handover import ReachMeta
from curve_storage.replica_server.store import DiskUsage
from curve_storage.rpc.server import create_server, listen
from curve_storage.system.atomic_file import write_atomic
from curve_storage.units import MiB
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, group_id

GROUP = group_id(1, 7)
Order = mds_pb2.CopysetOrder


class Words:
    """A state machine that maps words to definitions, and stores its checkpoint in one file."""

    def __init__(self, path: Path) -> None:
        self.file = path / "words"
        try:
            state = json.loads(self.file.read_bytes())
        except ValueError as error:
            raise Corruption("not a map of words", where=str(path)) from error
        self.words: dict[str, str] = state["words"]
        self.index = self.durable = state["index"]

    def durable_index(self) -> int:
        return self.durable

    def apply(self, index: int, term: int, header: bytes, payload: memoryview) -> Any:
        if header:
            self.words[header.decode()] = bytes(payload).decode()
        self.index = index
        return len(self.words)

    def flush_applied(self) -> None: ...

    def on_role(self, leader: bool, term: int) -> None: ...

    def on_membership(self, membership: Membership) -> None: ...

    def checkpoint_policy(self) -> CheckpointPolicy:
        return CheckpointPolicy(after_bytes=1, after_seconds=3600.0)

    async def checkpoint(self) -> int:
        index = self.index
        write_atomic(self.file, json.dumps({"words": self.words, "index": index}).encode())
        self.durable = index
        return index

    async def snapshot(self) -> SnapshotSource:
        raise AssertionError("there is one member")

    async def restore(self) -> SnapshotSink:
        raise AssertionError("there is one member")


class Directories:
    def create(self, path: Path, group: int) -> None:
        path.mkdir()
        write_atomic(path / "words", b'{"words": {}, "index": 0}')

    def load(self, path: Path, group: int) -> Words:
        return Words(path)

    async def end(self, machine: Words, move_directory: Callable[[], None]) -> None:
        move_directory()

    def discard(self, path: Path) -> None:
        shutil.rmtree(path, ignore_errors=True)


class Mds(mds_pb2_grpc.TopologyServicer, mds_pb2_grpc.HeartbeatServicer):
    def __init__(self) -> None:
        self.orders: list[Any] = []
        self.beats: list[Any] = []
        self.now_ms = 0
        self.registers = asyncio.Event()
        self.registers.set()

    async def RegisterChunkServer(self, request: Any, context: Any) -> Any:
        assert request.kind == mds_pb2.POOL_KIND_META
        await self.registers.wait()
        return mds_pb2.RegisterChunkServerReply(chunkserver_id=4, secret="secret", cluster_id="cluster")

    async def Report(self, request: Any, context: Any) -> Any:
        self.beats.append(request)
        mark = mds_pb2.MetadataMark(cluster_id="cluster", term=1, stamp=1)
        return mds_pb2.HeartbeatReply(orders=self.orders, mark=mark, now_ms=self.now_ms)


class Dictionary:
    """A replica server for `Words`, assembled from the same parts as a chunkserver."""

    def __init__(self, config: DaemonConfig) -> None:
        self.failures: list[CurveError] = []
        self.daemon = ReplicaDaemon(
            config, "dictionary", mds_pb2.POOL_KIND_META, missing=lambda: None, on_failed=self.failures.append
        )
        self.disk = DiskHealth(config.data, self.daemon.failed)

    async def start(self) -> None:
        daemon = self.daemon
        await daemon.open()
        self.copysets = Copysets(daemon.config.data, Directories(), trash_retention=0.0)
        await daemon.connect()
        await daemon.join(lambda: 1000)
        self.host = daemon.create_host(self.disk.failed)
        await daemon.replay(self.copysets)
        daemon.start_heartbeats(self.copysets, self)
        daemon.started(self.copysets)

    def usage(self) -> DiskUsage:
        state, message = self.disk.state()
        return DiskUsage(
            state, message, capacity=1000, used=sum(len(one.words) for one in self.copysets.by_group.values())
        )

    async def housekeeping(self) -> None:
        self.disk.probe_free_space()
        self.copysets.empty_trash(self.daemon.clock.monotonic(), urgent=False)

    def failed(self, error: CurveError) -> None:
        self.disk.failed(error)


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


@pytest.fixture
async def mds() -> AsyncIterator[tuple[Mds, str]]:
    found = Mds()
    server = create_server()
    mds_pb2_grpc.add_TopologyServicer_to_server(found, server)
    mds_pb2_grpc.add_HeartbeatServicer_to_server(found, server)
    address = f"127.0.0.1:{listen(server, '127.0.0.1:0')}"
    await server.start()
    yield found, address
    await server.stop(grace=0)


async def test_replicas_with_a_custom_state_machine_survive_a_restart_and_can_be_removed(
    tmp_path: Path, mds: tuple[Mds, str]
) -> None:
    heard, address = mds
    data = tmp_path / "data"
    config = DaemonConfig(
        data=data, listen="127.0.0.1:0", http="127.0.0.1:0", mds=[address], heartbeat_interval=0.02,
        election_timeout_ms=200, log=LogConfig(segment_size=9 * MiB, max_size=27 * MiB),
    )  # fmt: skip
    first = Dictionary(config)
    heard.orders = [Order(kind=Order.CREATE, pool_id=1, copyset_id=7, members=[4], epoch=1)]
    await first.start()
    assert first.daemon._readiness() is None
    await until(lambda: GROUP in first.copysets.by_group and first.host.status(GROUP).role is Role.LEADER)
    assert await first.host.propose(GROUP, b"curve", b"a line") == 1
    await until(lambda: first.copysets.by_group[GROUP].durable)
    assert await first.host.propose(GROUP, b"disk", b"a plate") == 2
    await until(lambda: heard.beats[-1].used == 2)
    await first.daemon.stop()

    second = Dictionary(config)
    await second.start()
    assert second.daemon.identity.chunkserver_id == 4
    await until(lambda: len(second.copysets.by_group[GROUP].words) == 2)
    heard.orders = [Order(kind=Order.REMOVE_REPLICA, pool_id=1, copyset_id=7)]
    await until(lambda: second.host.status(GROUP).role is Role.LEADER)
    await asyncio.sleep(0.1)
    assert GROUP in second.copysets.by_group, "an order must not remove the replica that is the leader"
    await second.copysets.remove(GROUP, second.host)
    assert not second.copysets.path(GROUP).exists()
    second.copysets.empty_trash(second.daemon.clock.monotonic(), urgent=False)
    assert not list((data / "trash").iterdir())
    assert not second.failures

    second.failed(DiskFailed("broken"))
    await until(lambda: heard.beats[-1].disk == mds_pb2.DISK_STATE_ERROR)
    assert [error.code for error in second.failures] == ["disk_failed"]
    assert second.daemon._readiness() is not None
    await second.daemon.stop()


async def test_requests_that_need_the_wal_are_retryable_during_wal_recovery(
    tmp_path: Path, mds: tuple[Mds, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = LogConfig(segment_size=9 * MiB, max_size=27 * MiB)
    config = DaemonConfig(data=tmp_path, listen="127.0.0.1:0", http="127.0.0.1:0", mds=[mds[1]], log=log)
    one = Dictionary(config)
    read = threading.Event()
    open_log = SharedLog.open

    def slowly(log: SharedLog) -> None:
        read.wait(10)
        open_log(log)

    monkeypatch.setattr(SharedLog, "open", slowly)
    start = asyncio.create_task(one.start())
    channels = ChannelPool(token=None, client="another")
    try:
        await until(lambda: one.daemon.status == "replaying the log")
        channel = channels.channel(one.daemon.address)
        begin = SnapshotBegin(GROUP, 5, 4, 1, 9, 1, pack_membership(Membership(voters=(4, 5))))
        requests = ((MessageType.SNAPSHOT_BEGIN, begin), (MessageType.REACH, ReachMeta(GROUP, "client", [5])))
        for kind, meta in requests:
            with pytest.raises(Unavailable, match="is starting"):
                await channel.call(kind, msgspec.msgpack.encode(meta), timeout=5)
        read.set()
        await start
        for kind, meta in requests:
            with pytest.raises(NotFound):
                await channel.call(kind, msgspec.msgpack.encode(meta), timeout=5)
    finally:
        read.set()
        await start
        await channels.close()
        await one.daemon.stop()


async def test_disk_timestamp_is_not_updated_until_registration_has_checked_it_for_rollback(
    tmp_path: Path, mds: tuple[Mds, str]
) -> None:
    """Heartbeats may precede registration, and must not update the disk's recorded time.

    Otherwise a rolled-back disk would be admitted at its next start, and a good one that was offline for hours would be
    refused.
    """
    heard, address = mds
    log = LogConfig(segment_size=9 * MiB, max_size=27 * MiB)
    config = DaemonConfig(
        data=tmp_path, listen="127.0.0.1:0", http="127.0.0.1:0", mds=[address], heartbeat_interval=0.02, log=log
    )
    day = 86_400_000
    heard.now_ms = day
    first = Dictionary(config)
    await first.start()
    await until(lambda: heard.beats and heard.beats[-1].kept_ms == day)
    await first.daemon.stop()
    heard.now_ms = 2 * day
    heard.registers.clear()
    second = Dictionary(config)
    await second.start()
    heard.beats.clear()
    await until(lambda: len(heard.beats) > 3)
    assert {beat.kept_ms for beat in heard.beats} == {day}
    heard.registers.set()
    await until(lambda: heard.beats[-1].kept_ms == 2 * day)
    await second.daemon.stop()


async def test_restart_with_a_shorter_election_timeout_remembers_the_longer_one(
    tmp_path: Path, mds: tuple[Mds, str]
) -> None:
    log = LogConfig(segment_size=9 * MiB, max_size=27 * MiB)
    for timeout_ms, former_lease in ((2000, 0.0), (100, 1.2), (100, 1.2), (3000, 1.2), (100, 1.8)):
        config = DaemonConfig(
            data=tmp_path, listen="127.0.0.1:0", http="127.0.0.1:0", mds=[mds[1]], heartbeat_interval=0.02, log=log,
            election_timeout_ms=timeout_ms,
        )  # fmt: skip
        one = Dictionary(config)
        await one.start()
        assert one.host.config.raft.former_lease == pytest.approx(former_lease)
        kept = max(timeout_ms, round(former_lease / 0.6 * 1000))
        await until(lambda: one.daemon.mark._stored_timeout_ms == kept)  # noqa: B023
        await one.daemon.stop()
