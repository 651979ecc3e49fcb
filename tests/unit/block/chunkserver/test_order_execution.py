"""Tests for heartbeat reports and for executing MDS orders, over a real gRPC connection."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.statistics import IoStatistics
from curve_storage.block.chunkserver.store import ChunkStore
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership
from curve_storage.errors import DiskFailed, Unavailable
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.feature_level import LEVEL, FeatureLevel
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.replica_server import copysets
from curve_storage.replica_server.disk.address_book import AddressBook
from curve_storage.replica_server.disk.identity import DiskIdentity
from curve_storage.replica_server.disk.metadata_version import MetadataVersionFile
from curve_storage.replica_server.heartbeat.sender import HeartbeatSender
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.messages import group_id

Order = mds_pb2.CopysetOrder


class Mds(mds_pb2_grpc.HeartbeatServicer):
    def __init__(self) -> None:
        self.reply = mds_pb2.HeartbeatReply()
        self.requests: list[Any] = []
        self.down = False

    async def Report(self, request: Any, context: Any) -> Any:
        if self.down:
            raise Unavailable("electing")
        self.requests.append(request)
        return self.reply


class HeartbeatHarness:
    def __init__(self, tmp_path: Path, parts: SimpleNamespace) -> None:
        self.mds = Mds()
        self.clock = ManualClock()
        self.disk = parts.Disk(tmp_path / "data")
        self.host = parts.FakeHost(3)
        self.copysets = self.disk.copysets
        self.book = AddressBook(tmp_path / "addresses.json")
        self.server = create_server()
        mds_pb2_grpc.add_HeartbeatServicer_to_server(self.mds, self.server)
        self.client = MdsClient([f"127.0.0.1:{listen(self.server, '127.0.0.1:0')}"])
        self.level = FeatureLevel()
        self.heartbeat = HeartbeatSender(
            self.client,
            DiskIdentity("uuid", 3, "secret", "cluster"),
            "here:8200",
            self.host,
            self.copysets,
            ChunkStore(self.copysets, self.disk.pool, self.disk.monitor, IoStatistics(), self.clock),
            self.book,
            MetadataVersionFile(tmp_path / "metadata.json", parts.InlineExecutor()),
            ClusterClock(self.clock),
            interval=0.02,
            full_every=4,
            level=self.level,
        )

    async def beat(self, *orders: Any) -> Any:
        """Send one heartbeat, have the MDS reply with `orders`, and return the request."""
        del self.mds.reply.orders[:]
        self.mds.reply.orders.extend(orders)
        assert await self.heartbeat.beat()
        return self.mds.requests[-1]

    async def settled(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                await asyncio.sleep(0.005)


@pytest.fixture
async def node(tmp_path: Path, parts: SimpleNamespace) -> AsyncIterator[HeartbeatHarness]:
    made = HeartbeatHarness(tmp_path, parts)
    await made.server.start()
    yield made
    await made.client.close()
    await made.server.stop(grace=0)
    assert not made.disk.failures


def order(kind: int, copyset: int = 7, **fields: Any) -> Any:
    return Order(kind=kind, pool_id=1, copyset_id=copyset, **fields)  # type: ignore[arg-type]


GROUP = group_id(1, 7)


async def test_metadata_version_is_persisted_and_reported(
    node: HeartbeatHarness, tmp_path: Path, parts: SimpleNamespace
) -> None:
    mark = mds_pb2.MetadataMark(cluster_id="cluster", term=1 << 62, stamp=9, chunkservers=b"\x0e", pools=b"\x02")
    assert not (await node.beat()).mark.term, "an MDS that tells none"
    node.mds.reply.mark.CopyFrom(mark)
    await node.beat()
    file = tmp_path / "metadata.json"
    await node.settled(file.exists)
    assert (await node.beat()).mark == mark
    whole = file.read_bytes()
    assert MetadataVersionFile(file, parts.InlineExecutor()).stored == mark
    for bit in range(8 * len(whole)):
        corrupted = bytearray(whole)
        corrupted[bit // 8] ^= 1 << bit % 8
        file.write_bytes(corrupted)
        assert not MetadataVersionFile(file, parts.InlineExecutor()).stored.term, "a wrong mark would stop the cluster"


async def test_requested_report_is_sent_immediately(node: HeartbeatHarness) -> None:
    node.mds.reply.quiet_ms = 1 << 30
    node.heartbeat._interval = 3600.0
    node.heartbeat._full_every = 1000
    running = asyncio.create_task(node.heartbeat.run())
    await node.settled(lambda: len(node.mds.requests) == 1)
    node.heartbeat.report()
    await node.settled(lambda: len(node.mds.requests) == 2)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_idle_heartbeats_are_skipped_within_mds_quiet_period(node: HeartbeatHarness) -> None:
    clock = node.clock
    # A full report would count as a change.
    node.heartbeat._full_every = 1000
    sent = []
    for quiet in (0, 65):
        node.mds.reply.quiet_ms = quiet
        for _ in range(2):
            assert await node.heartbeat.beat()
        before = len(node.mds.requests)
        for _ in range(6):
            clock.advance(0.02)
            assert await node.heartbeat.beat(may_skip=True)
            sent.append(len(node.mds.requests) - before)
    assert sent == [1, 2, 3, 4, 5, 6, 0, 0, 1, 1, 1, 2]
    before = len(node.mds.requests)
    node.disk.monitor.failed(DiskFailed("broken"))
    assert await node.heartbeat.beat(may_skip=True)
    assert len(node.mds.requests) == before + 1, "news leave at once"
    node.disk.failures.clear()


async def test_create_is_done_once_and_reported(node: HeartbeatHarness) -> None:
    create = order(Order.CREATE, members=[1, 2, 3], epoch=1)
    first = await node.beat(create)
    assert first.full
    assert list(first.copysets) == []
    assert (first.chunkserver_id, first.secret, first.address) == (3, "secret", "here:8200")
    assert first.format_percent == 100
    second = await node.beat(create)
    assert [(one.pool_id, one.copyset_id, list(one.voters)) for one in second.copysets] == [(1, 7, [1, 2, 3])]
    assert not second.full
    third = await node.beat()
    assert list(third.copysets) == [], "unchanged: not sent again"
    assert list(node.host.machines) == [GROUP]
    fourth = await node.beat()
    fifth = await node.beat()
    assert not fourth.full
    assert fifth.full
    assert len(fifth.copysets) == 1


async def test_follower_reports_the_end_of_its_log_when_it_loses_its_leader(node: HeartbeatHarness) -> None:
    node.host.leading = False
    node.host.leader_elsewhere = 1
    await node.beat(order(Order.CREATE, members=[1, 2, 3], epoch=1))
    await node.beat()
    node.host.logs[GROUP].append((b"", b""))
    assert not (await node.beat()).copysets
    node.host.leader_elsewhere = 0
    request = await node.beat()
    assert not request.full
    assert [each.last_index for each in request.copysets] == [1]


async def test_a_joining_replica_is_not_its_own_voter(node: HeartbeatHarness) -> None:
    await node.beat(order(Order.CREATE, members=[1, 2, 4], epoch=9))
    assert node.host.memberships[GROUP] == Membership(voters=(1, 2, 4), epoch=9)


@pytest.mark.virtual_time
async def test_changes_are_reported_at_once_and_in_full_after_a_failure(node: HeartbeatHarness) -> None:
    await node.beat(order(Order.CREATE, members=[3], epoch=1))
    await node.beat()
    node.host.leading = False
    changed = await node.beat()
    assert [one.leader for one in changed.copysets] == [False]
    node.mds.down = True
    node.heartbeat._interval = 0.01
    assert not await node.heartbeat.beat()
    assert "electing" in node.heartbeat.problem
    node.mds.down = False
    assert (await node.beat()).full
    node.mds.reply.want_full = True
    await node.beat()
    assert (await node.beat()).full


@pytest.mark.parametrize("today", [None, 5.0])
async def test_removed_replica_goes_to_trash_and_is_purged_later(
    node: HeartbeatHarness, monkeypatch: pytest.MonkeyPatch, today: float | None
) -> None:
    if today is not None:  # a clock without a battery begins in 1970
        monkeypatch.setattr(copysets, "time", SimpleNamespace(time=lambda: today))
    await node.beat(order(Order.CREATE, members=[3, 1, 2], epoch=4))
    machine = node.copysets.by_group[GROUP]
    machine.chunks.for_write(1, 5, 0)
    remove = order(Order.REMOVE_REPLICA, epoch=4)
    await node.beat(remove)
    await node.beat()
    assert GROUP in node.host.machines, "the leader of a group with itself as a voter stays"
    node.host.leading = False
    await node.beat(order(Order.REMOVE_REPLICA, epoch=3))
    await node.beat()
    assert GROUP in node.host.machines, "ordered for an older configuration"
    await node.beat(remove)
    await node.settled(lambda: GROUP not in node.host.machines and not node.copysets.by_group)
    assert not node.disk.path(GROUP).exists()
    gone = await node.beat()
    assert gone.full
    free = node.disk.pool.free
    for now in (5e9, 5e9 + 299):
        assert node.copysets.empty_trash(now, urgent=False) == 0, "kept for a while, whatever the clock says"
    assert node.copysets.empty_trash(5e9 + 301, urgent=False) == 1
    node.disk.settle()
    assert node.disk.pool.free == free + 1
    await node.beat(remove)  # repeated: nothing left to do
    await node.beat(order(Order.CREATE, members=[3], epoch=1))
    assert GROUP in node.host.machines


async def test_only_leader_with_current_epoch_executes_membership_orders(node: HeartbeatHarness) -> None:
    await node.beat(order(Order.CREATE, members=[1, 2, 3], epoch=4))
    await node.beat(
        order(Order.TRANSFER_LEADER, epoch=3, target=1),
        order(Order.ADD_PEER, epoch=5, target=4),
        order(Order.ADD_PEER, copyset=99, epoch=4, target=4),
        order(Order.ADD_PEER, epoch=4, target=2),
    )
    assert (node.host.transfers, node.host.changes) == ([], [])
    await node.beat(order(Order.TRANSFER_LEADER, epoch=4, target=1), order(Order.CHANGE_PEER, epoch=4, old=1, target=4))
    await node.beat(order(Order.REMOVE_PEER, epoch=4, target=2), order(Order.ADD_PEER, epoch=4, target=5))
    assert node.host.transfers == [(GROUP, 1)]
    assert node.host.changes == [(GROUP, (2, 3, 4)), (GROUP, (1, 3)), (GROUP, (1, 2, 3, 5))]
    node.host.change_state[GROUP] = "running"
    await node.beat(order(Order.ADD_PEER, epoch=4, target=6))
    node.host.change_state.clear()
    node.host.leading = False
    await node.beat(order(Order.ADD_PEER, epoch=4, target=6))
    assert len(node.host.changes) == 3


async def test_addresses_and_disk_state(node: HeartbeatHarness) -> None:
    node.mds.reply.addresses[5] = "five:8200"
    await node.beat()
    assert node.book.address(5) == "five:8200"
    node.disk.monitor.exhausted("no checkpoint")
    full = await node.beat()
    assert full.disk == mds_pb2.DISK_STATE_FULL
    assert "no checkpoint" in full.disk_message
    node.disk.monitor.probe_free_space()
    assert (await node.beat()).disk == mds_pb2.DISK_STATE_NORMAL
    assert full.capacity == 8 * 16 * 1024 * 1024
    assert full.used == 0


async def test_a_damaged_replica_is_reported_kept_out_and_replaced_only_after_removal(
    node: HeartbeatHarness, parts: SimpleNamespace
) -> None:
    await node.beat(order(Order.CREATE, members=[1, 2, 3], epoch=1))
    machine = node.copysets.by_group[GROUP]
    machine.apply(1, 1, *[part if i == 0 else memoryview(part) for i, part in enumerate(
        parts.write(1, 0, bytes(BLOCK_SIZE), 1))])  # fmt: skip
    machine.flush_applied()
    await machine.checkpoint()
    meta = node.disk.path(GROUP) / "meta"
    meta.write_bytes(meta.read_bytes()[:-1])
    for _ in range(2):  # also after another restart, when the log has already forgotten it
        node.disk.open()
        node.copysets = node.disk.copysets
        node.heartbeat._copysets = node.heartbeat.orders._copysets = node.copysets
        node.host.machines.clear()
        await node.copysets.load(node.host)
        assert node.copysets.by_group == {}
        assert node.host.memberships == {}
        node.heartbeat._want_full = True
        report = await node.beat(order(Order.CREATE, members=[1, 2, 3], epoch=1))
        assert [(one.copyset_id, one.corrupt) for one in report.copysets] == [(7, True)]
        assert node.host.machines == {}
        mark = node.disk.path(GROUP) / "damaged"
        # Corruption of the marker file must have no effect.
        mark.write_bytes(bytes(byte ^ 0x80 for byte in mark.read_bytes()))
    await node.beat(order(Order.REMOVE_REPLICA, epoch=1))
    await node.settled(lambda: not node.copysets.damaged)
    await node.beat(order(Order.CREATE, members=[1, 2], epoch=2))
    assert node.host.memberships[GROUP].voters == (1, 2)
    assert node.copysets.by_group[GROUP].durable_index() == 0


async def test_interrupted_replica_creation_is_not_reported_as_damage(node: HeartbeatHarness) -> None:
    """The process was killed before the first checkpoint, so the replica can safely be created again."""
    for names in ((), ("meta.tmp",)):
        node.disk.path(GROUP).mkdir()
        for name in names:
            (node.disk.path(GROUP) / name).touch()
        node.disk.open()
        node.copysets = node.disk.copysets
        node.heartbeat._copysets = node.heartbeat.orders._copysets = node.copysets
        await node.copysets.load(node.host)
        assert not node.copysets.damaged
    await node.beat(order(Order.CREATE, members=[1, 2, 3], epoch=1))
    assert GROUP in node.copysets.by_group


async def test_the_loop_beats_until_cancelled(node: HeartbeatHarness) -> None:
    task = asyncio.create_task(node.heartbeat.run())
    await node.settled(lambda: len(node.mds.requests) > 5)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_unknown_orders_are_skipped_and_halted_replicas_are_reported(
    node: HeartbeatHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.mds.reply.cluster_level = 2
    request = await node.beat(order(77), order(Order.CREATE, members=[1, 2, 3], epoch=4))
    assert request.level == LEVEL and GROUP in node.copysets.by_group
    assert node.level.number == 2
    (report,) = (await node.beat()).copysets
    assert not report.halted
    status = node.host.status
    node.clock.advance(100)
    monkeypatch.setattr(
        node.host,
        "status",
        lambda group: replace(status(group), halted="command 9", halted_since=node.clock.monotonic() - 40),
    )
    (report,) = (await node.beat()).copysets
    assert report.halted == "command 9" and not report.corrupt
    assert report.halted_ms == pytest.approx(1000 * (node.clock.wall() - 40), abs=1000)
