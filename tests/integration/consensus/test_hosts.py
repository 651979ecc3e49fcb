"""Test Raft hosts in one process, with real sockets, threads and log files."""

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from curve_storage.consensus.api import CheckpointPolicy, Membership, Role
from curve_storage.consensus.config import ConsensusConfig, LogConfig, RaftConfig
from curve_storage.consensus.entry import pack_membership
from curve_storage.consensus.host.snapshot_sender import SnapshotBegin
from curve_storage.consensus.wal.writer import SyncLatencyEstimator
from curve_storage.errors import Aborted, DiskFailed, NotLeader, Overloaded, Unavailable
from tests.integration.consensus import hosts
from tests.integration.consensus.hosts import GROUP, SMALL, Cluster, until


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    await made.stop()


def texts(node: hosts.Node) -> list[str]:
    assert node.machine is not None
    return [text for _, text in node.machine.commands]


async def all_equal(cluster: Cluster, numbers: tuple[int, ...], last: str) -> None:
    await until(
        lambda: all(texts(cluster.nodes[n])[-1:] == [last] for n in numbers),
        f"{last} on all of {numbers}",
        error=AssertionError,
    )
    assert len({tuple(texts(cluster.nodes[number])) for number in numbers}) == 1, "the replicas differ"


async def test_periodic_tick_runs_under_constant_load(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands must not postpone periodic work such as checkpoints and log space checks."""
    await cluster.start(1, 2, 3)
    leader = (await cluster.wait_leader()).live
    looks: list[float] = []
    look = leader._run_maintenance
    monkeypatch.setattr(leader, "_run_maintenance", lambda now: (looks.append(now), look(now)))
    end = time.monotonic() + 2
    while time.monotonic() < end:
        await cluster.propose(b"again")
    assert len(looks) >= 4


async def test_follower_with_a_fast_disk_syncs_a_command_before_it_applies_the_previous_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both happen on the event loop, and the leader waits only for the sync."""
    monkeypatch.setattr(SyncLatencyEstimator, "is_fast", True)
    await cluster.start(1, 2)
    await cluster.propose(b"first")
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    log = follower.live.engine.raft_of(GROUP).log
    was_sync_pending: list[bool] = []
    monkeypatch.setattr(follower.machine, "flush_applied", lambda: was_sync_pending.append(log.persisted < log.last))
    for _ in range(50):
        await cluster.propose(b"again")
    # A heartbeat that arrives just before a sync can still make the follower apply first.
    assert was_sync_pending.count(False) >= 40


async def test_commands_are_replicated_and_results_returned_to_proposer(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    first = await cluster.propose(b"one", b"x" * 5000)
    results = await asyncio.gather(*[cluster.propose(b"n%d" % number) for number in range(200)])
    assert sorted(results) == list(range(first + 1, first + 201))
    leader = await cluster.wait_leader()
    with pytest.raises(Overloaded, match="refused by the state machine"):
        await leader.live.propose(GROUP, b"refuse")
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    with pytest.raises(NotLeader) as refusal:
        await follower.live.propose(GROUP, b"no")
    assert refusal.value.leader == str(leader.number)


async def test_only_leader_serves_lease_reads_and_read_barriers(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()
    await until(lambda: leader.live.lease_valid(GROUP), "a lease")
    await asyncio.gather(*[leader.live.read_barrier(GROUP) for _ in range(50)])
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    assert not follower.live.lease_valid(GROUP)
    with pytest.raises(NotLeader):
        await follower.live.read_barrier(GROUP)


async def test_killed_leader_is_replaced_and_catches_up_after_restart(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    acknowledged = [text for number in range(50) if (text := f"a{number}") and await cluster.propose(text.encode())]
    old = await cluster.wait_leader()
    await old.kill()
    await cluster.propose(b"after the kill")
    assert (await cluster.wait_leader()).number != old.number
    await old.start()
    await cluster.propose(b"after the return")
    await all_equal(cluster, (1, 2, 3), "after the return")
    assert [text for text in texts(old) if text in acknowledged] == acknowledged, "acknowledged commands are missing"


async def test_committed_commands_survive_killing_all_members(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    for number in range(20):
        await cluster.propose(b"a%d" % number)
    for node in cluster.nodes.values():
        await node.kill()
    for node in cluster.nodes.values():
        await node.start()
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")
    expected = [f"a{number}" for number in range(20)] + ["end"]
    assert texts(cluster.nodes[1]) == expected, "acknowledged commands are missing"


async def test_briefly_offline_member_catches_up_from_log_without_snapshot(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"first")
    leader = await cluster.wait_leader()
    away = next(node for node in cluster.nodes.values() if node is not leader)
    await away.kill()
    # Write half of the log's capacity.
    for number in range(11):
        await asyncio.gather(*[cluster.propose(b"b%d-%d" % (number, part), b"y" * 8000) for part in range(10)])
    for node in cluster.nodes.values():
        if node is not away:
            await node.live._checkpointer.checkpoint(node.live.engine.groups[GROUP])
            node.live._checkpointer.release()
    assert len(leader.live.engine.log.segments) > 3
    await away.start()
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")
    assert away.machine is not None and away.machine.restores == 0


async def test_member_behind_truncated_log_receives_snapshot(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"first")
    leader = await cluster.wait_leader()
    away = next(node for node in cluster.nodes.values() if node is not leader)
    await away.kill()
    # Write several times the log's capacity.
    for number in range(40):
        await asyncio.gather(*[cluster.propose(b"b%d-%d" % (number, part), b"y" * 8000) for part in range(10)])
    await until(lambda: all(n is away or n.status().first_index > 100 for n in cluster.nodes.values()), "released log")
    await away.start()
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")
    assert away.machine is not None and away.machine.restores >= 1
    # The installed snapshot must survive a crash.
    await away.kill()
    await away.start()
    await all_equal(cluster, (1, 2, 3), "end")


async def test_snapshot_transfer_completes_after_connection_loss(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    leader = await cluster.wait_leader()
    away = next(node for node in cluster.nodes.values() if node is not leader)
    await away.kill()
    for number in range(40):
        await asyncio.gather(*[cluster.propose(b"b%d-%d" % (number, part), b"y" * 8000) for part in range(10)])
    await until(lambda: leader.status().first_index > 100, "released log")
    await away.start()

    def started() -> bool:
        return any(incoming.next > 2 for incoming in away.live._receiver._incoming.values())

    await until(lambda: started() or (away.machine is not None and away.machine.restores), "a transfer")
    address = cluster.address(away.number)
    assert address is not None
    for node in cluster.nodes.values():
        if node is not away:
            await node.pool.drop(address)
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")


async def test_member_is_replaced_by_a_new_one(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    for number in range(30):
        await cluster.propose(b"c%d" % number, b"z" * 3000)
    leader = await cluster.wait_leader()
    gone = next(node for node in cluster.nodes.values() if node is not leader)
    await gone.kill()
    await cluster.add(4, Membership(voters=(1, 2, 3)))
    voters = tuple(sorted({1, 2, 3, 4} - {gone.number}))
    leader.live.change_members(GROUP, voters)
    await until(lambda: leader.status().change == "done", "the change")
    assert leader.status().membership == Membership(voters=voters, epoch=2)
    await cluster.propose(b"end")
    await all_equal(cluster, voters, "end")
    assert cluster.nodes[4].status().role is Role.FOLLOWER


async def test_removed_leader_transfers_leadership(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()
    await cluster.add(4, Membership(voters=(1, 2, 3)))
    voters = tuple(sorted({1, 2, 3, 4} - {leader.number}))
    leader.live.change_members(GROUP, voters)
    successor = await cluster.wait_leader(other_than=leader.number)
    await until(lambda: successor.status().membership.voters == voters, "the new membership")
    await leader.live.remove_group(GROUP)
    assert GROUP not in leader.live.known_groups()
    await cluster.propose(b"end")
    await all_equal(cluster, voters, "end")


async def test_leadership_is_transferred(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()
    target = next(number for number in cluster.nodes if number != leader.number)
    leader.live.transfer_leader(GROUP, target)
    assert (await cluster.wait_leader(other_than=leader.number)).number == target


async def test_idle_group_hibernates_and_wakes_on_proposal_or_leader_failure(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, ConsensusConfig(raft=RaftConfig(hibernate_after=0.3), log=SMALL.log))
    try:
        await cluster.start(1, 2, 3)
        await cluster.propose(b"one")
        await until(lambda: all(node.status().hibernating for node in cluster.nodes.values()), "sleep")
        await cluster.propose(b"two")
        await until(lambda: all(node.status().hibernating for node in cluster.nodes.values()), "sleep again")
        leader = await cluster.wait_leader()
        # The followers must detect the failure without a proposal waking them.
        await leader.kill()
        await cluster.wait_leader(other_than=leader.number)
        await cluster.propose(b"three")
    finally:
        await cluster.stop()


async def test_host_heartbeat_is_answered_immediately(cluster: Cluster) -> None:
    """Idle processes on the same machine then wake up at the same time."""
    await cluster.start(1, 2)
    await cluster.wait_leader()
    first, second = cluster.nodes[1].live, cluster.nodes[2].live
    await until(lambda: second.status(GROUP).hibernating and first.status(GROUP).hibernating, "sleep")
    assert second._ticker._timer is not None
    second._ticker._timer.cancel()
    # With its timer stopped, only an incoming heartbeat can make the host tick.
    second._ticker.next_tick_at = 0.0
    peer = second._transport.peers.known[1]
    peer.sent = before = peer.sent - 10
    # Simulate a reconnect in progress, during which another tick would declare the peer dead.
    peer.lost_ticks = 1
    heard = peer.last_seen
    first._transport._send(2, [], time.monotonic())
    await until(lambda: peer.last_seen > heard, "pulse")
    assert peer.sent == before
    peer.lost_ticks = 0
    first._transport._send(2, [], time.monotonic())
    await until(lambda: peer.sent > before + 10, "answer")
    assert second._ticker.next_tick_at > time.monotonic(), "its own time goes on"


@pytest.mark.parametrize("slow", [False, True])
async def test_full_log_error_names_blocking_group_and_clears_after_checkpoint(slow: bool, tmp_path: Path) -> None:
    config = ConsensusConfig(log=LogConfig(segment_size=1 << 18, max_size=3 << 18), raft=RaftConfig(window_bytes=0))
    cluster = Cluster(tmp_path, config)
    try:
        await cluster.start(1)
        await cluster.propose(b"one")
        node = cluster.nodes[1]
        assert node.machine is not None
        node.machine.wanted = CheckpointPolicy(after_bytes=1 << 17, after_seconds=3600.0, slow=slow)
        node.machine.blocked = True
        refused = False
        for number in range(400):
            try:
                await asyncio.wait_for(node.live.propose(GROUP, b"d%d" % number, b"y" * 8000), 2)
            except Overloaded as error:
                assert str(GROUP) in str(error)
                refused = True
                break
            except TimeoutError:
                continue
        assert refused
        assert node.live.engine.log.pool.files == 3, "it has its limit"
        node.machine.blocked = False
        await cluster.propose(b"end")
        assert texts(node)[-1] == "end"
    finally:
        await cluster.stop()


async def test_slow_checkpoint_does_not_delay_checkpoints_of_other_groups(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.start(1)
    await cluster.propose(b"one")
    node = cluster.nodes[1]
    slow = node.machine
    assert slow is not None
    assert SMALL.checkpoint_interval > 30, "none comes by itself in the time of this test"
    slow.blocked = True
    slow.wanted = CheckpointPolicy(after_bytes=1, after_seconds=3600.0, slow=True)
    others = [hosts.Commands(tmp_path / str(number)) for number in (1, 2)]
    for number, machine in enumerate(others, GROUP + 1):
        machine.wanted = CheckpointPolicy(after_bytes=1 << 30, after_seconds=0.05)
        node.live.add_group(number, machine, Membership(voters=(1,)))
    await cluster.propose(b"two")

    async def write(group: int, text: bytes) -> None:
        await until(lambda: node.live.status(group).role is Role.LEADER, "a leader")
        await node.live.propose(group, text)

    for number, machine in enumerate(others, GROUP + 1):
        await write(number, b"three")
        await until(lambda machine=machine: machine.durable == machine.index, "a checkpoint beside the slow one")
    assert slow.durable < slow.index
    slow.blocked = False
    await until(lambda: slow.durable == slow.index, "the slow checkpoint")


@pytest.mark.parametrize("size", [0, 20_000])
async def test_group_without_quorum_does_not_fill_shared_log(size: int, cluster: Cluster, tmp_path: Path) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()
    host = leader.live
    others = [node for node in cluster.nodes.values() if node is not leader]
    host.add_group(GROUP + 1, hosts.Commands(tmp_path / "other"), Membership(voters=(leader.number,)))
    await until(lambda: host.lease_valid(GROUP + 1), "the other group's leader")
    for node in others:
        await node.kill()
    waiting = [host.propose(GROUP, b"waits %d" % number, bytes(size)) for number in range(40 if size else 5)]
    await until(lambda: leader.status().last_index >= 6, "entries in the log")
    refused = [each for each in waiting if each.done() and isinstance(each.exception(), Overloaded)]
    assert bool(refused) == (size > 0), "clients wait with more than can be moved"
    # Write three times the log's capacity.
    for _ in range(100):
        await asyncio.wait_for(host.propose(GROUP + 1, b"w", bytes(60_000)), 10)
    assert host.engine.log.pool.files <= SMALL.log.max_size // SMALL.log.segment_size
    assert host.engine.log.segments[0].sequence > 8
    await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), 10)
    await leader.kill()
    for node in cluster.nodes.values():
        await node.start()
    assert leader.status().last_index >= 6, "what the member had promised to keep"
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")


async def test_one_snapshot_suffices_while_other_groups_fill_shared_log(tmp_path: Path) -> None:
    """The entries that follow the snapshot are retained although several times the log's capacity is written."""
    cluster = Cluster(tmp_path, dataclasses.replace(SMALL, snapshot_bytes_per_second=4000))
    try:
        await cluster.start(1, 2, 3)
        leader = await cluster.wait_leader()
        host = leader.live
        host.add_group(GROUP + 1, hosts.Commands(tmp_path / "other"), Membership(voters=(leader.number,)))
        await until(lambda: host.lease_valid(GROUP + 1), "the other group's leader")
        for number in range(50):
            await cluster.propose(b"%200d" % number)

        async def load(writes: int) -> None:
            for _ in range(writes):
                await host.propose(GROUP + 1, b"w", bytes(60_000))

        await load(50)
        assert leader.status().first_index > 1, "the new member needs a copy"
        joined = await cluster.add(4, Membership(voters=(1, 2, 3)))
        host.change_members(GROUP, (1, 2, 3, 4))
        await until(lambda: joined.live._receiver._incoming, "a transfer")
        await cluster.propose(b"meanwhile")
        while not (joined.machine and joined.machine.restores):
            await load(10)
        assert host.engine.log.segments[0].sequence > 16
        await until(lambda: leader.status().change == "done", "the change")
        await cluster.propose(b"end")
        await all_equal(cluster, (1, 2, 3, 4), "end")
        assert joined.machine.restores == 1
    finally:
        await cluster.stop()


async def test_failed_sync_is_fatal(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()

    def broken(offset: int, buffers: object) -> None:
        raise DiskFailed("simulated EIO", where="log")

    for segment in leader.live.engine.log.segments:
        monkeypatch.setattr(segment.file, "write_synced", broken)
    with pytest.raises((DiskFailed, Unavailable)):
        await leader.live.propose(GROUP, b"two")
    assert [type(error) for error in leader.fatal] == [DiskFailed]
    with pytest.raises(Unavailable):
        await leader.live.propose(GROUP, b"three")
    await leader.stop()
    await cluster.propose(b"the others go on")


async def test_replica_with_corrupt_log_is_reported_and_rebuilt_from_peers(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.start(1, 2, 3)
    for number in range(30):
        await cluster.propose(b"e%d" % number, b"z" * 2000)
    leader = await cluster.wait_leader()
    damaged = next(node for node in cluster.nodes.values() if node is not leader)
    position = damaged.live.engine.groups[GROUP].log._positions[10] & 0xFFFFFFFF
    name = damaged.live.engine.log.segments[0].file.name
    await damaged.kill()
    path = tmp_path / f"node{damaged.number}" / "log" / name
    # Flip a bit in a synced entry that is not the last one, so that it cannot pass for a torn write.
    with path.open("r+b") as file:
        file.seek(position + 500)
        byte = file.read(1)
        file.seek(position + 500)
        file.write(bytes([byte[0] ^ 1]))
    await damaged.start()
    assert damaged.status().corrupt
    await cluster.propose(b"goes on without it")
    rest = tuple(sorted({1, 2, 3} - {damaged.number}))
    leader = await cluster.wait_leader()
    leader.live.change_members(GROUP, rest)
    await until(lambda: leader.status().change == "done", "its removal")
    await damaged.live.remove_group(GROUP)
    (tmp_path / f"node{damaged.number}" / "state" / "state.json").unlink(missing_ok=True)
    damaged.machine = hosts.Commands(tmp_path / f"node{damaged.number}" / "state")
    damaged.live.add_group(GROUP, damaged.machine, leader.status().membership)
    leader.live.change_members(GROUP, (1, 2, 3))
    await until(lambda: leader.status().membership == Membership(voters=(1, 2, 3), epoch=3), "its return")
    await cluster.propose(b"end")
    await all_equal(cluster, (1, 2, 3), "end")


async def test_full_log_admits_one_command_so_that_a_hung_disk_is_noticed(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    host = (await cluster.wait_leader()).live
    host.engine.log.suspend_appends()
    assert host.engine.log.stalled
    first, second = host.propose(GROUP, b"first", b""), host.propose(GROUP, b"second", b"")
    host.engine.log.allow_appends()
    assert not first.done()
    assert isinstance(second.exception(), Overloaded)
    await asyncio.gather(first, return_exceptions=True)


async def test_leader_refuses_a_snapshot_of_a_later_term_until_it_has_stepped_down(cluster: Cluster) -> None:
    await cluster.start(1, 2, 3)
    await cluster.propose(b"one")
    leader = await cluster.wait_leader()
    status = leader.status()
    host = leader.live
    index = status.last_index + 100
    term = status.term + 1
    begin = SnapshotBegin(
        GROUP, leader.number % 3 + 1, leader.number, 1, index, term, pack_membership(status.membership)
    )
    with pytest.raises(Aborted, match="still the leader of an earlier term"):
        await host._receiver._begin(begin)
    assert not host.engine.begin_install(host.engine.group(GROUP), index, term, status.membership, lambda: None)
