"""Test that a metadata replica catches up after an outage while clients keep writing, with real files and sockets."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from curve_storage.consensus.api import SnapshotPiece
from curve_storage.consensus.config import ConsensusConfig, LogConfig, RaftConfig
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.metaserver.kv_store import shared_cache
from curve_storage.fs.metaserver.replica_store import MetadataReplicaFactory
from curve_storage.fs.metaserver.state_machine import MAX_APPLY_ENTRIES, ReplicaContext
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.base import RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, decode_reply
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.partitions import FormatPartition
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.units import KiB, MiB
from tests.integration.consensus import hosts

LOG_BYTES = 512 * KiB
VALUE_BYTES = 16 * KiB


class Metaservers(hosts.Cluster):
    """Three Raft hosts whose state machines are metadata replicas."""

    def __init__(self, directory: Path) -> None:
        log = LogConfig(segment_size=LOG_BYTES // 8, max_size=LOG_BYTES)
        super().__init__(directory, ConsensusConfig(RaftConfig(max_apply_entries=MAX_APPLY_ENTRIES), log))
        self._numbers = itertools.count(1)

    async def do(self, command: Command, session: int = 1) -> Any:
        number = next(self._numbers)
        header = state_machine.encode_header(RequestHeader(1, 1, 0, session, 1, number, number).pack(), 1000.0)
        reply = decode_reply(command, (await self.propose(header, encode(command))).result)
        assert not reply.errno
        return reply

    async def overwrite(self, ino: int) -> None:
        await self.do(SetXattr(ino, b"user.x", random.randbytes(VALUE_BYTES), 1))

    async def stop_follower(self) -> Any:
        leader = await self.wait_leader()
        follower = next(each for each in self.nodes.values() if each is not leader)
        await follower.stop()
        return follower

    async def wait_until_equal(self) -> None:
        machines: list[Any] = [each.machine for each in self.nodes.values()]
        await hosts.until(lambda: len({each.applied for each in machines}) == 1, "the replicas to catch up")
        first, *others = (each.kv_store.scan(b"", b"\xff", 1 << 30) for each in machines)
        assert all(each == first for each in others)


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Metaservers]:
    with ThreadPoolExecutor(1) as io:
        factory = MetadataReplicaFactory(ReplicaContext(shared_cache(MiB), io))

        def load(path: Path) -> Any:
            factory._close(path)
            if not path.exists():
                factory.create(path, hosts.GROUP)
            return factory.load(path, hosts.GROUP)

        monkeypatch.setattr(hosts, "Commands", load)
        made = Metaservers(tmp_path)
        try:
            await made.start(1, 2, 3)
            await made.do(FormatPartition(1, 60), session=0)
            yield made
        finally:
            await made.stop()
    factory.close()


async def test_one_snapshot_is_enough_although_the_log_is_overwritten_during_each_transfer(
    cluster: Metaservers,
) -> None:
    follower = await cluster.stop_follower()
    files = [(await cluster.do(CreateInode(ROOT_INO, b"%d" % n, 0o100644, 0, 0, 0, 1))).inode.ino for n in range(100)]
    for ino in files:
        await cluster.overwrite(ino)
    written: list[int] = []

    async def restore() -> Any:
        """Let the clients write a tenth of the log's size for each piece of a snapshot."""
        sink = await original()
        transfer = len(written)
        store_piece = sink.piece
        written.append(0)

        async def piece(received: SnapshotPiece) -> None:
            for ino in random.sample(files, 3):
                await cluster.overwrite(ino)
                written[transfer] += VALUE_BYTES
            await store_piece(received)

        sink.piece = piece
        return sink

    await follower.start()
    original = follower.machine.restore
    follower.machine.restore = restore
    behind = (await cluster.wait_leader()).status().commit

    def has_ended() -> bool:
        leader = cluster.leader()
        is_current = leader is not None and behind < follower.status().applied == leader.status().commit
        return is_current or len(written) > 3

    await hosts.until(has_ended, "the follower to catch up")
    assert len(written) == 1 and written[0] > LOG_BYTES
    await cluster.wait_until_equal()


async def test_backlog_is_applied_a_few_commands_at_a_time(cluster: Metaservers) -> None:
    """A whole backlog of garbage collection would stop the server's other groups for many seconds."""
    follower = await cluster.stop_follower()
    for _ in range(12):
        await asyncio.gather(*(cluster.do(RenewSession(), session) for session in range(1, 51)))
    await follower.start()
    steps = []
    machine = follower.machine
    while machine.applied < 600:
        before = machine.applied
        await asyncio.sleep(0)
        steps.append(machine.applied - before)
    # The group also gets a turn after a timer tick, a sync and the leader's messages.
    assert max(steps) <= 5 * 2 * MAX_APPLY_ENTRIES < 100
    await cluster.wait_until_equal()
