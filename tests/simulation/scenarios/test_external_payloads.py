"""Test large writes that bypass the WAL, with power losses and with followers that need them later."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import commands, layer_commands
from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.consensus.api import SnapshotPiece
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.multiraft import engine
from curve_storage.proto import mds_pb2 as pb
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.snapshots import CutRequest, RetireRequest
from tests.simulation.cluster import simulation
from tests.simulation.cluster.administrator import Administrator, run_to_end
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import ClientMachine, StorageMachine, World
from tests.simulation.crash import crash_sweep, external_payloads, layered_payloads
from tests.simulation.crash.member import GROUP, Member, SweepOs
from tests.simulation.crash.model import Command, State
from tests.simulation.crash.snapshots import encoded
from tests.simulation.fs.store import Store
from tests.simulation.runtime.disk import Disk
from tests.simulation.runtime.patches import simulated

SIZE = 96 * KiB
COPYSET = (1 << 32) | 1


class Writer(ClientMachine):
    """A client of one copyset with three replicas, which remembers what it has written."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "program")
        self.expected: dict[int, bytes] = {}
        self._orders: list[Callable[[BlockVolume], Awaitable[object]]] = []
        self._count = 0

    async def work(self, cluster: Cluster) -> None:
        mds = cluster.mds
        pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=1)
        await retry_until_ready(lambda: mds.topology.CreatePool(pool, timeout=10))
        volume = pb.CreateVolumeRequest(path="/v", size=GiB)
        await retry_until_ready(lambda: mds.namespace.CreateVolume(volume, timeout=5))
        device = await BlockVolume.open(cluster, path="/v", timeout=None)
        while True:
            if self._orders:
                await self._orders[0](device)
                del self._orders[0]
            await asyncio.sleep(0.01)

    def until(self, condition: Callable[[], object], seconds: float = 30.0) -> None:
        end = self.world.scheduler.time + seconds
        while not condition():
            assert self.world.scheduler.time < end, "\n".join(self.world.trace[-30:])
            self.world.step()

    def wait(self, seconds: float) -> None:
        end = self.world.scheduler.time + seconds
        self.until(lambda: self.world.scheduler.time >= end, seconds + 1)

    def run(self, order: Callable[[BlockVolume], Awaitable[object]], *, wait: bool = True) -> None:
        self._orders.append(order)
        self.until(lambda: not (wait and self._orders))

    def write(self, offset: int, length: int = SIZE, *, wait: bool = True) -> None:
        self._count += 1
        block = self._count.to_bytes(8) * (BLOCK_SIZE // 8)
        self.expected.update(dict.fromkeys(range(offset, offset + length, BLOCK_SIZE), block))
        self.run(lambda device: device.write(offset, block * (length // BLOCK_SIZE)), wait=wait)

    def discard(self, offset: int, length: int = SIZE) -> None:
        self.expected.update({at: bytes(BLOCK_SIZE) for at in self.expected if offset <= at < offset + length})
        self.run(lambda device: device.discard(offset, length))

    def verify(self) -> None:
        async def read(device: BlockVolume) -> None:
            for offset, block in self.expected.items():
                if bytes(await device.read(offset, BLOCK_SIZE)) != block:
                    self.world.fail(f"the block at {offset} lacks what was acknowledged")

        self.run(read)

    def roles(self) -> list[StorageMachine]:
        """Return the leader and then the followers."""
        return sorted(self.world.chunkservers, key=lambda machine: not replica(machine).leader)

    def until_equal(self, *machines: StorageMachine) -> None:
        """Wait until the replicas have the same contents, and no bad blocks."""

        def are_equal() -> bool:
            self.wait(0.2)
            states = {simulation._replica(each, COPYSET) if each.serving else "starting" for each in machines}
            return len(states) == 1 and not isinstance(states.pop(), str)

        self.until(are_equal)

    @property
    def placed(self) -> int:
        return self.world.counts["external payloads"]

    @property
    def snapshots(self) -> int:
        return sum("sending a snapshot" in line for line in self.world.trace)


def replica(machine: StorageMachine) -> Any:
    return machine.server.copysets.by_group[COPYSET]


def flip_bit(machine: StorageMachine, offset: int) -> None:
    """Damage the data at an offset of the volume's first chunk."""
    copyset = replica(machine)
    file: Any = machine.disk.get(copyset.path / chunk_file_name(min([*copyset.chunks.ids(), *copyset.chunks.pinned])))
    file.flip(DATA_START + offset, 0)


@contextmanager
def cluster() -> Iterator[Writer]:
    world = World(5)
    world.min_external_bytes = SIZE
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    for machine in world.chunkservers:
        machine.scrub_interval = 1e6
    writer = Writer(world)
    with simulated(world):
        try:
            for process in [*world.processes(), writer.process]:
                process.start()
            writer.write(CHUNK_SIZE - BLOCK_SIZE, BLOCK_SIZE)
            writer.wait(1.0)
            yield writer
        finally:
            world.dispose([writer.process])


def fill(writer: Writer, count: int = 4) -> None:
    """Write enough that the leader does not keep the entries in memory."""
    for number in range(count + 12):
        writer.write(number * SIZE)


def test_new_and_discarded_blocks_are_written_once_and_others_through_the_log() -> None:
    with cluster() as writer:
        writer.write(0)
        writer.write(CHUNK_SIZE + BLOCK_SIZE)
        writer.wait(1.0)
        assert writer.placed == 6
        writer.write(0)
        writer.discard(0)
        writer.write(0)
        writer.discard(0)
        writer.discard(CHUNK_SIZE, CHUNK_SIZE)
        assert writer.placed == 6
        writer.wait(13.0)
        writer.write(0)
        writer.write(CHUNK_SIZE)
        writer.wait(1.0)
        assert writer.placed == 12
        for machine in writer.roles():
            writer.world.kill(machine.process, power=True)
            machine.process.start()
        writer.verify()
        writer.until_equal(*writer.world.chunkservers)


@pytest.mark.quick
def test_restarted_leader_brings_its_only_follower_up_to_date_although_payloads_were_overwritten() -> None:
    """The leader cannot commit or apply anything until the follower has these entries, so a snapshot is no way out."""
    with cluster() as writer:
        (leader, other, lagging), world = writer.roles(), writer.world
        world.kill(lagging.process, power=True)
        fill(writer)
        writer.write(CHUNK_SIZE)
        writer.write(BLOCK_SIZE, BLOCK_SIZE)
        writer.write(SIZE)
        writer.discard(CHUNK_SIZE, CHUNK_SIZE)
        writer.wait(0.5)
        for machine in (other, leader):
            world.kill(machine.process, power=False)
        leader.process.start()
        lagging.process.start()
        writer.verify()
        writer.until_equal(leader, lagging)
        assert not writer.snapshots


def test_leader_repairs_a_damaged_payload_before_it_sends_it() -> None:
    with cluster() as writer:
        (leader, other, lagging), world = writer.roles(), writer.world
        world.kill(lagging.process, power=True)
        fill(writer)
        flip_bit(leader, BLOCK_SIZE)
        lagging.process.start()
        writer.until(lambda: lagging.serving and replica(lagging).applied == replica(leader).applied)
        world.kill(other.process, power=True)
        writer.until_equal(leader, lagging)
        writer.verify()


def test_block_that_the_leader_cannot_supply_is_bad_on_the_follower_until_it_is_repaired() -> None:
    with cluster() as writer:
        (leader, other, lagging), world = writer.roles(), writer.world
        world.kill(lagging.process, power=True)
        fill(writer)
        flip_bit(leader, BLOCK_SIZE)
        world.kill(other.process, power=True)
        lagging.process.start()
        writer.until(lambda: lagging.serving and replica(lagging).applied > 16)
        copyset = replica(lagging)
        assert copyset.chunks.get(copyset.chunks.ids()[0]).bad == {1}
        other.process.start()
        writer.verify()
        writer.until(lambda: not copyset.chunks.with_bad_blocks(), 120.0)
        writer.until_equal(leader, other, lagging)


def test_write_whose_only_copy_is_damaged_is_not_committed() -> None:
    with cluster() as writer:
        (leader, *followers), world = writer.roles(), writer.world
        for machine in followers:
            world.kill(machine.process, power=True)
        writer.write(0, wait=False)
        writer.until(lambda: writer.placed == 1)
        # None of these later entries can have destroyed the block that is damaged below.
        first = leader.host.engine.groups[COPYSET].raft.log.entries[-1]
        discard = commands.parse_chunk_meta(first.header)._replace(length=BLOCK_SIZE, generation=0)
        for command in (
            commands.delete_volume(999, []),
            layer_commands.encode(CutRequest(COPYSET, 998, 1, 1, [1])),
            (commands.DISCARD_PREFIX + discard.pack(), b""),
        ):
            leader.host.submit(COPYSET, *command, lambda *_: None)
        writer.wait(0.2)
        flip_bit(leader, BLOCK_SIZE)
        world.kill(leader.process, power=True)
        leader.process.start()
        followers[0].process.start()
        writer.until(lambda: leader.serving and any(status.corrupt for status in leader.host.statuses()))
        followers[1].process.start()
        writer.verify()


def test_uncommitted_retry_of_a_write_does_not_hide_the_damage_to_its_only_copy() -> None:
    """The retry covers the same blocks, but is skipped as a duplicate, so it would never replace the damaged one."""
    with cluster() as writer:
        (leader, *followers), world = writer.roles(), writer.world
        for machine in followers:
            world.kill(machine.process, power=True)
        writer.write(0, wait=False)
        writer.until(lambda: writer.placed == 1)
        first = leader.host.engine.groups[COPYSET].raft.log.entries[-1]
        leader.host.submit(COPYSET, first.header, bytes(first.payload), lambda *_: None)
        writer.wait(0.2)
        flip_bit(leader, BLOCK_SIZE)
        world.kill(leader.process, power=True)
        leader.process.start()
        followers[0].process.start()
        writer.wait(10.0)
        followers[1].process.start()
        writer.verify()


def test_retry_at_a_new_leader_does_not_hide_the_damage_to_the_only_copy_of_an_inherited_write() -> None:
    with cluster() as writer:
        (leader, *followers), world = writer.roles(), writer.world
        for machine in followers:
            world.kill(machine.process, power=True)
        writer.write(0, wait=False)
        writer.until(lambda: writer.placed == 1)
        first = leader.host.engine.groups[COPYSET].raft.log.entries[-1]
        retry = (first.header, bytes(first.payload))
        writer.wait(0.2)
        world.kill(leader.process, power=True)
        leader.process.start()
        followers[0].process.start()
        writer.wait(0.1)
        # Stop the follower between its vote and the arrival of the entry.
        while not replica(leader).leader:
            world.scheduler.run(1e-5)
        world.kill(followers[0].process, power=True)
        leader.host.submit(COPYSET, *retry, lambda *_: None)
        writer.wait(0.2)
        flip_bit(leader, BLOCK_SIZE)
        world.kill(leader.process, power=True)
        leader.process.start()
        followers[0].process.start()
        writer.wait(10.0)
        followers[1].process.start()
        writer.verify()


def write_without_followers(writer: Writer, offsets: list[int]) -> list[LogEntry]:
    """Stop both followers, start large writes together, and return the entries that the leader appends for them."""
    leader, *followers = writer.roles()
    for machine in followers:
        writer.world.kill(machine.process, power=True)
    log = leader.host.engine.groups[COPYSET].raft.log
    block = b"together" * (BLOCK_SIZE // 8)
    for offset in offsets:
        writer.expected.update(dict.fromkeys(range(offset, offset + SIZE, BLOCK_SIZE), block))
    data = block * (SIZE // BLOCK_SIZE)
    writer.run(lambda device: asyncio.gather(*[device.write(offset, data) for offset in offsets]), wait=False)
    writer.wait(0.2)
    return [entry for entry in log.entries if entry.index > log.commit]


@pytest.mark.parametrize(("offsets", "appended"), [([0, SIZE], 2), ([0, SIZE - BLOCK_SIZE], 1)])
def test_writes_to_one_chunk_wait_for_a_commit_only_if_they_overlap(offsets: list[int], appended: int) -> None:
    with cluster() as writer:
        assert len(write_without_followers(writer, offsets)) == appended


def test_uncommitted_write_to_the_next_blocks_does_not_hide_the_damage_to_the_only_copy() -> None:
    with cluster() as writer:
        (leader, *followers), world = writer.roles(), writer.world
        assert len(write_without_followers(writer, [0, SIZE])) == 2
        flip_bit(leader, SIZE - BLOCK_SIZE)
        world.kill(leader.process, power=True)
        leader.process.start()
        followers[0].process.start()
        writer.wait(10.0)
        followers[1].process.start()
        writer.verify()


def test_overlapping_large_writes_in_flight_complete_without_delay() -> None:
    async def write_together(device: BlockVolume) -> None:
        await asyncio.gather(*[device.write(0, bytes(SIZE)) for _ in range(4)], device.write(SIZE, bytes(BLOCK_SIZE)))

    with cluster() as writer:
        started = writer.world.scheduler.time
        writer.run(write_together)
        assert writer.world.scheduler.time - started < 0.5
        writer.write(0)
        writer.verify()
        writer.until_equal(*writer.world.chunkservers)


def test_follower_that_lacks_many_payloads_gets_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "MAX_RETAINED_EXTERNAL_ENTRIES", 3)
    with cluster() as writer:
        leader, other, lagging = writer.roles()
        writer.world.kill(lagging.process, power=True)
        fill(writer)
        writer.discard(0)
        writer.until(lambda: replica(leader).durable_index() > 16)
        lagging.process.start()
        writer.until_equal(leader, other, lagging)
        assert writer.snapshots


def test_writes_go_on_when_the_leaders_disk_hangs() -> None:
    with cluster() as writer:
        leader = writer.roles()[0]
        leader.process.hang(True)
        started = writer.world.scheduler.time
        fill(writer, 0)
        assert writer.world.scheduler.time - started < 10.0 and writer.placed >= 20
        leader.process.hang(False)
        leader.process.resume()
        writer.verify()
        writer.until_equal(*writer.world.chunkservers)


# ---- One replica


class Replica(crash_sweep.Workload):
    """A follower that receives given commands for chunk 80."""

    next: Command

    def command(self, before: State) -> Command:
        return self.next

    def receive(self, command: Command, *, commit: bool = True) -> None:
        self.next = command
        self.more(1)
        self.commit = len(self.entries) if commit else self.commit
        self.send(self.sent + 1, len(self.entries))

    def meta(self, block: int, count: int) -> ChunkMeta:
        return ChunkMeta(GROUP, 80, 5, 1, 1, block * BLOCK_SIZE, count * BLOCK_SIZE, 0, len(self.entries) + 1, 1)

    def write(self, block: int, count: int, *, commit: bool = True) -> None:
        self.receive(self.clients.write(self.meta(block, count)), commit=commit)

    async def verify(self, member: Member, disk: Disk, state: State, rng: random.Random) -> None:
        member.machine.retry_deferred()
        await super().verify(member, disk, state, rng)

    async def crash(self) -> None:
        """Verify what the replica would recover after a power loss."""
        self._copy()
        await crash_sweep.recover(self.points[-1], self, random.Random(1), False)


class LayeredReplica(Replica, layered_payloads.LayeredPayloadWorkload):
    """A `Replica` whose volume can have snapshots and is being restored."""

    def cut(self, sn: int, live: list[int], *, commit: bool = True) -> None:
        self.receive(encoded(CutRequest(GROUP, 5, len(self.entries), sn, live)), commit=commit)

    def write_with(self, sn: int, block: int, count: int, *, commit: bool = True) -> None:
        self.receive(self.clients.write(self.meta(block, count)._replace(sn=sn)), commit=commit)

    def fill(self, block: int, count: int) -> None:
        self.receive(self.make_fill(self.meta(block, count)), commit=False)


def on_one_replica(scenario: Callable[[Any], Awaitable[None]], kind: type[Replica] = Replica) -> None:
    os = SweepOs(random.Random(1))

    async def main() -> None:
        follower = kind(random.Random(1), os)
        await follower.run(0)
        with follower.at(follower.machine):
            follower.receive(follower.clients.allocation())
            await scenario(follower)

    with crash_sweep.on_simulated_disks(os):
        asyncio.run(main())


def test_deferred_discard_in_a_checkpoint_does_not_erase_a_later_payload() -> None:
    async def scenario(follower: Replica) -> None:
        copyset = follower.member.machine
        copyset._try_write = lambda *_: False  # type: ignore[method-assign]
        follower.write(0, 1)
        meta = follower.meta(0, 3)
        follower.receive(Command(commands.DISCARD_PREFIX + meta.pack(), b"", meta))
        await copyset.checkpoint()
        del copyset._try_write
        assert copyset.retry_deferred()
        follower.write(0, 3)
        await follower.crash()

    on_one_replica(scenario)


def test_snapshot_for_a_full_disk_does_not_replace_a_file_with_an_unapplied_payload() -> None:
    async def scenario(follower: Replica) -> None:
        follower.write(0, 1)
        await follower.member.machine.checkpoint()
        with follower.at(follower.peer):
            source = await follower.committed_source().snapshot()
            pieces = [SnapshotPiece(each.name, each.offset, bytes(each.data)) async for each in source.pieces()]
        sink: Any = await follower.member.machine.restore()
        for piece in pieces:
            await sink.piece(piece)
        follower.write(3, 3, commit=False)
        assert follower.member.placed == 1
        await sink._space.replace_early()
        await follower.crash()

    on_one_replica(scenario)


def test_file_with_an_unapplied_payload_outlives_its_emptied_chunk() -> None:
    async def scenario(follower: Replica) -> None:
        follower.write(0, 1)
        meta = follower.meta(0, 1)
        follower.receive(Command(commands.DISCARD_PREFIX + meta.pack(), b"", meta))
        follower.write(3, 3, commit=False)
        assert follower.member.placed == 1
        await follower.member.machine.checkpoint()
        while follower.member.pool.step():
            pass
        await follower.crash()

    on_one_replica(scenario)


@pytest.mark.parametrize("end", ["merge", "retire", "delete"])
def test_later_entries_explain_what_is_missing_of_a_payload_that_was_in_a_snapshot(end: str) -> None:
    async def scenario(follower: Replica) -> None:
        copyset = follower.member.machine
        log = follower.member.log.groups[GROUP]

        def commit(header: bytes, payload: bytes) -> None:
            follower.commit = len(follower.entries) + 1
            follower.entries.append(LogEntry(follower.commit, 1, COMMAND, header, payload))
            follower.send(follower.commit, follower.commit)

        follower.write(0, 3, commit=False)
        commit(*layer_commands.encode(CutRequest(GROUP, 5, 1, 1, [0])))
        new = b"n" * BLOCK_SIZE
        commit(commands.WRITE_PREFIX + follower.meta(1, 1)._replace(sn=1).pack(), new)
        commit(*layer_commands.encode(CutRequest(GROUP, 5, 2, 1, [])))
        move = copyset.layers.next_move(80)
        assert move is not None
        commit(
            *{
                "merge": (layer_commands.move_header(move), new),
                "retire": layer_commands.encode(RetireRequest(GROUP, 5, [80])),
                "delete": commands.delete_volume(5, []),
            }[end]
        )
        while follower.member.pool.step():
            pass
        (external,) = log.external_entries(0)
        assert (await copyset.payloads.load(external))[2] == (0b010 if end == "merge" else 0b111)
        await crash_sweep.check_resending(copyset, log.read(1, log.last_index, GiB))

    on_one_replica(scenario)


@pytest.mark.parametrize("cause", ["applied cut", "unapplied cut", "unapplied write", "own write"])
def test_payload_stays_out_of_a_file_that_a_snapshot_will_have_frozen(cause: str) -> None:
    async def scenario(follower: LayeredReplica) -> None:
        follower.write(0, 1)
        if cause == "own write":
            follower.write_with(1, 3, 3, commit=False)
        elif cause == "unapplied write":
            follower.write_with(1, 1, 1, commit=False)
            follower.fill(3, 3)
        elif cause == "unapplied cut":
            follower.cut(1, [0], commit=False)
            follower.fill(3, 3)
        else:
            follower.cut(1, [0])
            follower.write_with(1, 3, 3, commit=False)
        # A snapshot may see the data of a FILL, so the contents would not show that it has bypassed the WAL.
        assert follower.member.placed == 0
        await follower.crash()

    on_one_replica(scenario, LayeredReplica)


def test_incomplete_write_takes_its_blocks_from_the_layer_of_a_deleted_snapshot() -> None:
    async def scenario(follower: LayeredReplica) -> None:
        follower.write(0, 1)
        follower.cut(1, [0])
        follower.write_with(1, 3, 1)
        follower.cut(1, [])
        follower.write_with(1, 3, 3)
        follower.write_with(1, 4, 1)
        assert follower.member.placed == 1
        await follower.load_external_entries()
        await follower.check_late_follower()
        await follower.crash()

    on_one_replica(scenario, LayeredReplica)


def test_files_of_truncated_writes_return_to_the_pool() -> None:
    async def scenario(follower: Replica) -> None:
        pool = follower.member.pool
        follower.write(0, 3, commit=False)
        assert pool.used == 1 and not follower.member.machine.chunks.exists(80)
        follower.term += 1
        del follower.entries[1:]
        follower.sent = 1
        follower.receive(Command(commands.fence(5, 1), volume=5, epoch=1))
        await follower.member.machine.checkpoint()
        while pool.step():
            pass
        assert pool.used == 0

    on_one_replica(scenario)


def test_power_loss_at_any_disk_operation_loses_no_payload() -> None:
    written = crash_sweep.external_payloads_written
    written.clear()
    assert external_payloads.sweep(1, 30, 9) > 30
    crash_sweep.sweep(1, 30, 100)
    assert written["ExternalWorkload"] >= 5 and written["Workload"], written


def test_power_loss_changes_no_snapshot_and_loses_no_payload_of_a_write_or_restore() -> None:
    placed = layered_payloads.placed
    placed.clear()
    for seed in (1, 13):
        assert layered_payloads.sweep(seed, 50, 41) > 10
    assert all(placed[kind] for kind in ("fills", "beside snapshots", "after snapshots", "incomplete")), placed


# ---- With the MDS and the snapshotclone service

LARGE = 64 * KiB
"""The size in which a restore leaves out zeros. The simulated WAL is too small for twice as much."""


def run_with_small_limit(scenario: Callable[[Administrator], Awaitable[None]]) -> None:
    world = World(5)
    world.storm = False
    world.pool_files = 40
    world.min_external_bytes = LARGE
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(Administrator(world, scenario), simulated(world))


async def count_payloads(admin: Administrator, path: str, offset: int, character: bytes) -> int:
    """Make a large write to a volume, and return on how many replicas it bypassed the WAL."""
    before = admin.world.counts["external payloads"]
    device = await admin.open(path)
    # This allocates the segment. The followers must have applied that before they can place a payload.
    await device.write(offset // GiB * GiB + GiB - BLOCK_SIZE, bytes(BLOCK_SIZE))
    await asyncio.sleep(0.5)
    await device.write(offset, character * LARGE)
    await device.close()
    await asyncio.sleep(0.5)
    return admin.world.counts["external payloads"] - before


async def expect_after_power_loss(admin: Administrator, contents: dict[tuple[str, int], bytes]) -> None:
    for machine in admin.world.chunkservers:
        admin.crash(machine.process)
    for (name, offset), character in contents.items():
        source = await (admin.reader(name) if "@" in name else admin.open(name, read_only=True))
        assert bytes(await source.read(offset, LARGE)) == character * LARGE, (name, offset)
        await source.close()


def test_new_data_is_written_once_beside_a_snapshot_and_after_its_deletion() -> None:
    async def scenario(admin: Administrator) -> None:
        await admin.create("/v", "a...")
        await admin.snapshot("/v@s")
        await admin.settle()
        await asyncio.sleep(5)
        assert await count_payloads(admin, "/v", LARGE, b"f") == 0
        assert await count_payloads(admin, "/v", CHUNK_SIZE, b"e") == 3
        assert await count_payloads(admin, "/v", GiB, b"n") == 3
        await admin.snapshot("/v@t")
        assert await count_payloads(admin, "/v", CHUNK_SIZE + LARGE, b"l") == 0
        await expect_after_power_loss(
            admin,
            {
                ("/v@s", CHUNK_SIZE): b"\0", ("/v@s", GiB): b"\0", ("/v@t", CHUNK_SIZE): b"e", ("/v@t", GiB): b"n",
                ("/v@t", CHUNK_SIZE + LARGE): b"\0", ("/v", CHUNK_SIZE + LARGE): b"l",
            },
        )  # fmt: skip
        await admin.delete("/v@s")
        await admin.delete("/v@t")
        await admin.until("the layers are merged", lambda: not admin.count_layers())
        assert await count_payloads(admin, "/v", 2 * LARGE, b"d") == 3
        await admin.snapshot("/v@u")
        await count_payloads(admin, "/v", 2 * CHUNK_SIZE, b"x")
        await admin.rollback("/v@u")
        await expect_after_power_loss(
            admin, {("/v", LARGE): b"f", ("/v", 2 * LARGE): b"d", ("/v", GiB): b"n", ("/v", 2 * CHUNK_SIZE): b"\0"}
        )
        await admin.check_nothing_leaks()

    run_with_small_limit(scenario)


class DistantStore(Store):
    """A store whose downloads take so long that every follower has applied the allocation before the first fill."""

    async def get(self, name: str, offset: int, length: int) -> bytes:
        await asyncio.sleep(0.5)
        return await super().get(name, offset, length)


def test_instant_restore_and_writes_to_a_new_segment_after_a_backup_are_written_once() -> None:
    async def scenario(admin: Administrator) -> None:
        service = await BackupService.start(admin, DistantStore(admin.world))
        await admin.create("/v", "....")
        await count_payloads(admin, "/v", 0, b"a")
        backup = await service.back_up("/v")
        await admin.settle()
        await asyncio.sleep(5)
        assert await count_payloads(admin, "/v", GiB, b"n") == 3
        before = admin.world.counts["external payloads"]
        task = await service.manager.restore(backup, TargetVolume(path="/new"), instant=True)
        await service.finish(task.id)
        assert admin.world.counts["external payloads"] - before == 3
        await expect_after_power_loss(admin, {("/new", 0): b"a", ("/new", GiB): b"\0", ("/v", GiB): b"n"})

    run_with_small_limit(scenario)


@pytest.mark.slow
def test_random_cluster_runs_write_external_payloads() -> None:
    assert any(simulation.run(seed, 100).world.counts["external payloads"] for seed in range(1, 5))


CHECKS: dict[str, Callable[[], None]] = {
    "repair": test_leader_repairs_a_damaged_payload_before_it_sends_it,
    "missing": test_block_that_the_leader_cannot_supply_is_bad_on_the_follower_until_it_is_repaired,
    "only copy": test_write_whose_only_copy_is_damaged_is_not_committed,
    "retry": test_uncommitted_retry_of_a_write_does_not_hide_the_damage_to_its_only_copy,
    "inherited": test_retry_at_a_new_leader_does_not_hide_the_damage_to_the_only_copy_of_an_inherited_write,
    **{
        cause: partial(test_payload_stays_out_of_a_file_that_a_snapshot_will_have_frozen, cause)
        for cause in ("applied cut", "unapplied cut", "unapplied write", "own write")
    },
    "incomplete": test_incomplete_write_takes_its_blocks_from_the_layer_of_a_deleted_snapshot,
    "deferred": test_deferred_discard_in_a_checkpoint_does_not_erase_a_later_payload,
    "replaced": test_snapshot_for_a_full_disk_does_not_replace_a_file_with_an_unapplied_payload,
    "emptied": test_file_with_an_unapplied_payload_outlives_its_emptied_chunk,
}
