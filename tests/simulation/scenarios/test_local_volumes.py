"""Test local pools beside a replicated one: lost, returning and damaged disks, and declaring them lost."""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset.external_payloads import ExternalPayloads
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.errors import Corruption, DataLost, FailedPrecondition, Fenced
from curve_storage.mds import health
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.heartbeat import sender
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB
from tests.simulation.cluster.administrator import Administrator, run_to_end
from tests.simulation.cluster.lost_disks import declare_lost
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.runtime.file import File
from tests.simulation.runtime.patches import simulated

pytestmark = pytest.mark.timeout(600)
POOL = "local@node"
LOCAL = pb.VolumeRef(path="/local")


class LocalAdministrator(Administrator):
    """Starts with the volumes /local and /replicated. `machine` has the local disk."""

    async def prepare(self) -> None:
        self.machine = self.add_local_disk()
        await super().prepare()
        await self.create_local_pool()
        self.disk_id = self.machine.host.member_id
        await self.create("/local", "abcd", POOL)
        await self.create("/replicated", "r...")

    def add_local_disk(self) -> StorageMachine:
        machine = StorageMachine(self.world, len(self.world.chunkservers) + 1, pool=POOL, server="node")
        self.world.chunkservers.append(machine)
        self.start(machine)
        return machine

    def start(self, machine: StorageMachine) -> None:
        self.world.scheduler.later(0.01, machine.process.start)

    async def create_local_pool(self) -> None:
        await retry_until_ready(lambda: self.mds.topology.CreatePool(pb.CreatePoolRequest(name=POOL), timeout=10))

    def reasons(self) -> list[health.HealthReason]:
        return self.world.term().health.evaluate()

    async def until_healthy(self) -> None:
        try:
            await self.until("the cluster is healthy", lambda: not self.reasons())
        except AssertionError as error:
            error.add_note(str(self.reasons()))
            raise

    async def expect_local_fault(self, text: str) -> None:
        """Wait for a reason with this text, and check that nothing but the local pool is affected."""
        await self.until(text, lambda: any(text in each.message for each in self.reasons()))
        assert {(each.pool_id, each.critical) for each in self.reasons()} == {(self.tables.pool_named(POOL).id, False)}
        await self.write("/replicated", "s...")

    async def lose_node(self) -> None:
        self.world.kill(self.machine.process, power=True)
        await self.expect_local_fault("has sent no heartbeat")

    async def give_up_disk(self) -> None:
        await declare_lost(self, [self.disk_id])

    async def check_pool_can_be_used_again(self) -> None:
        """Check that /local is lost, and replace it with a new volume on a disk that the caller has added."""
        with pytest.raises(DataLost):
            await self.read("/local")
        await self.delete("/local")
        await self.until("the pool has copysets", lambda: all(e.successor for e in self.tables.lost_copysets.values()))
        await self.create("/local", "x...", POOL)
        await self.expect({"/local": "x...", "/replicated": "s..."})
        await self.until_healthy()

    async def drain(self, chunkserver: int) -> None:
        request = pb.SetChunkServerStateRequest(chunkserver_id=chunkserver, admin=pb.ADMIN_STATE_PENDING)
        await self.call(self.mds.topology.SetChunkServerState, request)

    async def checkpoint(self) -> None:
        """Make the checkpoints of the local disk due, and wait for them, even across a restart."""
        while True:
            if self.machine.serving:
                groups = self.machine.host.engine.groups.values()
                if not (due := [each for each in groups if each.needs_checkpoint or each.checkpointing]):
                    return
                for group in due:
                    group.checkpointed_at = -math.inf
            await asyncio.sleep(0.02)

    def local_files(self, part: str) -> list[File]:
        return [file for path, file in self.machine.disk.files(self.machine.disk.root) if part in path]


def run(scenario: Callable[[Any], Awaitable[None]], *, encrypted: bool = False) -> None:
    world = World(5)
    world.storm = False
    world.min_external_bytes = 16 * KiB
    if encrypted:
        world.rotate_key()
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(LocalAdministrator(world, scenario), simulated(world))


def test_node_that_returns_has_its_data_unless_its_disk_was_declared_lost() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.snapshot("/local@s")
        await admin.clone("/local@s", "/clone")
        await admin.lose_node()
        await asyncio.sleep(10)
        admin.start(admin.machine)
        await admin.expect({"/local": "abcd", "/clone": "abcd"})
        await admin.until_healthy()
        with pytest.raises(FailedPrecondition, match="it is online"):
            await admin.call(admin.mds.topology.Rescue, pb.RescueRequest(disks=["node"]))

        device = await admin.open("/local")
        await admin.lose_node()
        write = asyncio.ensure_future(device.write(0, bytes(BLOCK_SIZE)))
        await admin.give_up_disk()
        with pytest.raises(DataLost):
            await asyncio.wait_for(write, 10)
        await device.close()
        await admin.expect_local_fault("has lost data of /local (up to 2 GiB, 1 snapshot(s)), /clone")
        with pytest.raises(FailedPrecondition, match="too few disks"):
            await admin.call(admin.mds.topology.AcceptLoss, LOCAL)
        await admin.delete("/clone")
        await admin.delete("/local@s")
        admin.world.chunkservers.remove(admin.machine)
        admin.add_local_disk()
        await admin.check_pool_can_be_used_again()
        await admin.check_nothing_leaks()

    run(scenario)


@pytest.mark.slow
def test_backup_of_an_encrypted_volume_is_restored_onto_the_disk_that_replaces_a_destroyed_one() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        service = await BackupService.start(admin)
        backup = await service.back_up("/local")
        await admin.write("/local", "efgh")
        service.store.on_upload = lambda _: admin.world.kill(admin.machine.process, power=True)
        stuck = await service.start_backup("/local", "stuck")
        await admin.expect_local_fault("has sent no heartbeat")
        service.store.on_upload = lambda _: None
        await service.back_up("/replicated")
        admin.machine.format()
        admin.start(admin.machine)
        await admin.until("the new disk has registered", lambda: len(admin.tables.chunkservers) == 5)
        await admin.expect_local_fault("I/O waits on /local")
        await admin.give_up_disk()
        assert (await service.finish(stuck, check=False)).error
        await admin.settle()
        await admin.check_pool_can_be_used_again()
        await service.finish((await service.manager.restore(backup, TargetVolume(path="/back", pool=POOL))).id)
        await admin.expect({"/back": "abcd"})

    run(scenario, encrypted=True)


@pytest.mark.slow
def test_lost_node_delays_neither_fencing_nor_removal_nor_key_rotation_of_replicated_volumes() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.create("/purged", "a...", POOL)
        await admin.create("/other", "a...")
        devices = []
        volumes = []
        for path in ("/local", "/other"):
            request = pb.AttachVolumeRequest(volume=pb.VolumeRef(path=path), holder=holder_messages.for_node("node"))
            volumes.append((await admin.call(admin.mds.namespace.AttachVolume, request)).volume.id)
            devices.append(await admin.open(path))
            await devices[-1].write(0, b"a" * BLOCK_SIZE)
            devices[-1]._session._renewal.cancel()
        await admin.lose_node()
        await admin.delete("/purged")
        admin.world.rotate_key()
        await asyncio.sleep(7)
        await admin.mds.admin.FenceNode(pb.FenceNodeRequest(node="node", volumes=volumes), timeout=2)
        await admin.delete("/replicated")
        await asyncio.sleep(5)
        assert [each.original_path for each in admin.tables.trashed()] == ["/purged"]
        await admin.until("the key is new", lambda: admin.tables.entries[volumes[1]].key_version)
        await admin.until("the old key is unused", lambda: not admin.tables.entries[volumes[1]].data_key.previous)

        admin.start(admin.machine)
        await admin.expect({"/local": "abcd"})
        for device in devices:
            with pytest.raises(Fenced):
                await device.write(0, bytes(BLOCK_SIZE))

    run(scenario, encrypted=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_restore_of_the_metadata_continues_when_the_disk_is_declared_lost(is_replaced: bool) -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        backup = admin.back_up_metadata()
        await admin.lose_node()
        if is_replaced:
            await admin.give_up_disk()
            admin.add_local_disk()
            await admin.check_pool_can_be_used_again()
        device = await admin.open("/replicated")
        restore = asyncio.ensure_future(admin.restore_metadata(backup))
        if not is_replaced:
            advice = "If they are permanently lost: curve rescue"
            await admin.until("it waits", lambda: advice in admin.world.term().restore.status)
            await admin.give_up_disk()
        assert "data_missing" in await asyncio.wait_for(restore, 30)
        await device.write(0, bytes(BLOCK_SIZE))
        if is_replaced:
            await admin.expect({"/local": "x..."})
        else:
            with pytest.raises(DataLost):
                await admin.read("/local")
        for entry in list(admin.tables.entries.values()):
            if entry.pool == POOL:
                await admin.delete(str(entry.id))
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
def test_pool_grows_with_a_second_disk_and_a_drain_moves_the_data_there() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        first, second = admin.machine.host.member_id, admin.add_local_disk()
        await admin.until("the pool has grown", lambda: admin.tables.pool_named(POOL).copysets == 8)
        await admin.drain(first)
        await admin.write("/local", "e..f")
        await admin.until("it is retired", lambda: admin.tables.chunkservers[first].admin == pb.ADMIN_STATE_RETIRED)
        admin.world.kill(admin.machine.process, power=True)
        assert len(admin.tables.copysets_of[second.host.member_id]) == 8
        await admin.expect({"/local": "ebcf"})
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
def test_hung_disk_broken_link_wrong_clock_and_full_disk_stay_local(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "LOCAL_HUNG_WRITE_SECONDS", 3.0)

    async def scenario(admin: LocalAdministrator) -> None:
        process = admin.machine.process
        network = admin.world.network
        device = await admin.open("/local")
        others = [each.name for each in (*admin.world.daemons(), admin.process)]
        links = {link for other in others for link in ((other, process.name), (process.name, other))}
        faults: dict[str, Callable[[bool], None]] = {
            "has not returned": process.hang,
            "has sent no heartbeat": lambda on: network.set_cut(links if on else set()),
            "the clock of server node": lambda on: setattr(process, "wall_offset", on * 86400),
        }
        for text, switch in faults.items():
            switch(True)
            write = asyncio.ensure_future(device.write(0, data := text.encode().ljust(BLOCK_SIZE)))
            await admin.expect_local_fault(text)
            switch(False)
            await write
            assert bytes(await device.read(0, BLOCK_SIZE)) == data
            await admin.until_healthy()

        offsets = range(0, 45 * CHUNK_SIZE, CHUNK_SIZE)
        writes = asyncio.gather(*(device.write(offset, b"f" * BLOCK_SIZE) for offset in offsets))
        await admin.expect_local_fault("is full")
        admin.world.scheduler.later(0.01, lambda: admin.machine.enlarge(30))
        await writes
        assert {bytes(await device.read(offset, BLOCK_SIZE)) for offset in offsets} == {b"f" * BLOCK_SIZE}

    run(scenario)


@pytest.mark.slow
def test_scrub_reports_the_volume_of_a_bad_block_until_it_is_overwritten() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        for file in admin.local_files("chunk_"):
            if file.read(DATA_START, 1) == b"a":
                file.flip(DATA_START, 0)
        await admin.expect_local_fault("corrupt blocks of /local")
        with pytest.raises(Corruption):
            await asyncio.wait_for(admin.read("/local"), 5)
        await admin.write("/local", "e...")
        await admin.expect({"/local": "ebcd"})
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["wal", "checkpoint"])
def test_damaged_replica_is_not_replaced_by_an_empty_one(damage: str) -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.lose_node()
        for file in admin.local_files("log/" if damage == "wal" else "/meta"):
            position = file.read(0, file.size).find(b"a" * BLOCK_SIZE) if damage == "wal" else file.size // 2
            if position >= 0 and (damage == "wal" or file in admin.local_files("copysets/")):
                file.flip(position, 0)
        admin.start(admin.machine)
        admin.add_local_disk()
        await admin.expect_local_fault("corrupt or missing replica")
        with pytest.raises((TimeoutError, Corruption)):
            await asyncio.wait_for(admin.read("/local"), 15)
        await admin.give_up_disk()
        admin.world.chunkservers.remove(admin.machine)
        await admin.check_pool_can_be_used_again()
        await admin.check_nothing_leaks()

    run(scenario)


@pytest.mark.slow
def test_iops_limit_applies() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.call(admin.mds.namespace.UpdateVolume, pb.UpdateVolumeRequest(volume=LOCAL, throttle={"iops": 10}))
        device = await admin.open("/local")
        began = admin.world.scheduler.time
        for _ in range(40):
            await device.read(0, BLOCK_SIZE)
        assert admin.world.scheduler.time - began > 2.5

    run(scenario)


@pytest.mark.slow
def test_power_loss_at_every_disk_operation_keeps_acknowledged_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each round has a write that bypasses the WAL, its partial overwrite, a discard and a checkpoint."""
    external = []
    place = ExternalPayloads.place

    def record_placement(*arguments: Any) -> Any:
        if write := place(*arguments):
            external.append(write.reference)
        return write

    monkeypatch.setattr(ExternalPayloads, "place", record_placement)

    async def scenario(admin: LocalAdministrator) -> None:
        machine = admin.machine
        device = await admin.open("/local")
        stored = dict[int, bytes]()
        check = machine.disk.check
        left = 0

        def lose_power() -> None:
            admin.world.fell(machine.process, power=True)
            admin.start(machine)

        def count_operation() -> None:
            nonlocal left
            left -= 1
            if left == 0:
                machine.process.crash_after = 1
                admin.world.scheduler.later(0.001, lose_power)
            check()

        async def write(offset: int, size: int) -> None:
            block = admin.world.rng.randbytes(BLOCK_SIZE)
            await device.write(offset, block * (size // BLOCK_SIZE))
            stored.update(dict.fromkeys(range(offset, offset + size, BLOCK_SIZE), block))

        machine.disk.check = count_operation
        for step in itertools.count(1):
            left = step
            chunk = (2 + step % 3) * CHUNK_SIZE
            large = chunk + 64 * KiB
            placed = len(external)
            await write(0, BLOCK_SIZE)
            await write(large, 32 * KiB)
            assert left <= 0 or len(external) > placed, f"step {step}: the large write went to the WAL"
            await write(large + BLOCK_SIZE, BLOCK_SIZE)
            following = (2 + (step + 1) % 3) * CHUNK_SIZE
            await device.discard(following, CHUNK_SIZE)
            stored.update({offset: bytes(BLOCK_SIZE) for offset in stored if 0 <= offset - following < CHUNK_SIZE})
            # Only a checkpoint lets the next large write into the discarded chunk.
            await admin.checkpoint()
            has_crashed = left <= 0
            left = 0
            assert has_crashed or step > 1, "the disk operations are not being counted"
            if not has_crashed:
                admin.world.kill(machine.process, power=True)
                admin.start(machine)
            for offset, data in stored.items():
                assert bytes(await device.read(offset, BLOCK_SIZE)) == data, f"step {step}, offset {offset}"
            await admin.checkpoint()
            # New WAL segments make some rounds longer than others.
            if not has_crashed and step >= 60:
                break
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
def test_empty_mount_point_that_stands_in_for_a_disk_gets_no_copysets() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.lose_node()
        stand_in = admin.add_local_disk()
        await asyncio.sleep(15)
        number = stand_in.host.member_id
        admin.world.kill(stand_in.process, power=False)
        admin.start(admin.machine)
        await asyncio.sleep(12)
        assert not admin.tables.copysets_of.get(number)
        await admin.expect({"/local": "abcd"})

    run(scenario)


@pytest.mark.slow
def test_drain_moves_no_data_to_the_empty_mount_point_of_another_disk() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        first, second = admin.machine.host.member_id, admin.add_local_disk()
        await admin.until("the pool has grown", lambda: admin.tables.pool_named(POOL).copysets == 8)
        await admin.until_healthy()
        admin.world.kill(second.process, power=True)
        stand_in = admin.add_local_disk()
        await admin.drain(first)
        await asyncio.sleep(15)
        assert not admin.tables.copysets_of.get(stand_in.host.member_id)
        admin.world.kill(stand_in.process, power=False)
        admin.start(second)
        await admin.until("it is empty", lambda: not admin.tables.copysets_of.get(first))
        await admin.expect({"/local": "abcd"})

    run(scenario)


@pytest.mark.slow
def test_volume_without_data_on_the_lost_disk_is_kept_when_that_disk_is_declared_lost() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        service = await BackupService.start(admin)
        second = admin.add_local_disk()
        await admin.until("the pool has grown", lambda: admin.tables.pool_named(POOL).copysets == 8)
        await asyncio.sleep(5)
        second_id = second.host.member_id
        admin.world.kill(second.process, power=True)
        await admin.expect_local_fault("has sent no heartbeat")
        await admin.create("/spared", "ebcd", POOL)
        assert not any("/spared" in each.message for each in admin.reasons())
        backup = await service.back_up("/spared")
        await declare_lost(admin, [second_id])
        await service.finish((await service.manager.restore(backup, TargetVolume(path="/back", pool=POOL))).id)
        await admin.expect({"/back": "ebcd", "/spared": "ebcd"})
        await admin.delete("/local")
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
def test_data_is_rescued_if_the_target_of_a_move_is_lost_in_joint_consensus() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.drain(admin.machine.host.member_id)
        target = admin.add_local_disk()
        while not any(each.membership.outgoing for each in admin.machine.host.statuses()):
            await asyncio.sleep(0.0005)
        target_id = target.host.member_id
        admin.world.kill(target.process, power=True)
        await asyncio.sleep(10)
        assert any(f"curve rescue {target_id}" in each.message for each in admin.reasons()), admin.reasons()
        await admin.call(admin.mds.topology.Rescue, pb.RescueRequest(disks=[str(target_id)]))
        await asyncio.sleep(10)
        await admin.expect({"/local": "abcd"})

    run(scenario)


@pytest.mark.slow
def test_drain_to_a_disk_that_fills_up_loses_nothing() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        device = await admin.open("/local")
        first = admin.machine.host.member_id
        offsets = range(2 * CHUNK_SIZE, 30 * CHUNK_SIZE, CHUNK_SIZE)
        await admin.drain(first)
        admin.world.pool_files = 10
        admin.world.spare_files = (0,)
        target = admin.add_local_disk()
        while not admin.world.term().context.operations.by_target.get(first + 1):
            await asyncio.sleep(0.01)
        writes = asyncio.gather(*(device.write(offset, b"f" * BLOCK_SIZE) for offset in offsets))
        await asyncio.sleep(10)
        assert any(each.has_deferred_writes for each in target.server.copysets.by_group.values())
        admin.world.scheduler.later(0.01, lambda: target.enlarge(60))
        await writes
        await admin.until("it is retired", lambda: admin.tables.chunkservers[first].admin == pb.ADMIN_STATE_RETIRED)
        for offset in offsets:
            assert bytes(await asyncio.wait_for(device.read(offset, BLOCK_SIZE), 10)) == b"f" * BLOCK_SIZE

    run(scenario)


@pytest.mark.slow
def test_restore_keeps_the_new_volumes_on_the_disk_that_has_replaced_a_lost_one() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        await admin.lose_node()
        await admin.give_up_disk()
        backup = admin.back_up_metadata()
        admin.add_local_disk()
        await admin.check_pool_can_be_used_again()
        await asyncio.wait_for(admin.restore_metadata(backup), 30)
        await admin.expect({"/local": "x..."})
        # No copyset was left to record the deletion of the old volume, so it is reported again.
        (reason,) = admin.reasons()
        await admin.delete(str(*reason.volume_ids))
        await admin.until_healthy()

    run(scenario)


@pytest.mark.slow
def test_drains_with_power_losses_keep_acknowledged_writes() -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        device = await admin.open("/local")
        stored = dict[int, bytes]()
        rng = admin.world.rng

        async def write(is_done: asyncio.Event) -> None:
            while not is_done.is_set():
                offset = rng.randrange(2, 6) * CHUNK_SIZE + rng.randrange(64) * 32 * KiB
                stored[offset] = rng.randbytes(rng.choice((512, BLOCK_SIZE, 32 * KiB)))
                await device.write(offset, stored[offset])
                await asyncio.sleep(0.1)

        async def move(source: StorageMachine) -> StorageMachine:
            number = source.host.member_id
            seen = set()
            is_done = asyncio.Event()
            await admin.drain(number)
            target = admin.add_local_disk()
            writer = asyncio.ensure_future(write(is_done))
            while admin.tables.copysets_of.get(number):
                await asyncio.sleep(0.002)
                if source.serving and (new := {(s.group, s.membership) for s in source.host.statuses()} - seen):
                    seen |= new
                    await asyncio.sleep(rng.choice((0, 0.002, 0.02)))
                    for machine in rng.sample((source, target), rng.randint(1, 2)):
                        if machine.process.alive:
                            admin.world.kill(machine.process, power=True)
                            admin.start(machine)
            admin.world.kill(source.process, power=True)
            is_done.set()
            await writer
            return target

        for _ in range(3):
            admin.machine = await asyncio.wait_for(move(admin.machine), 200)
            for offset, data in stored.items():
                assert bytes(await device.read(offset, len(data))) == data, f"offset {offset}"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("later_writes", [0, 150], ids=["from_log", "from_snapshot"])
def test_bad_block_does_not_stop_a_drain(later_writes: int) -> None:
    async def scenario(admin: LocalAdministrator) -> None:
        first = admin.machine.host.member_id
        device = await admin.open("/local")
        await device.write(3 * CHUNK_SIZE, b"z" * 32 * KiB)
        for _ in range(later_writes):
            await device.write(3 * CHUNK_SIZE + 64 * KiB, bytes(32 * KiB))
        # The leader would otherwise send the intact copy in its memory.
        admin.world.kill(admin.machine.process, power=True)
        admin.start(admin.machine)
        for file in admin.local_files("chunk_"):
            if file.read(DATA_START, 1) == b"z":
                file.flip(DATA_START, 0)
        await admin.drain(first)
        admin.add_local_disk()
        await admin.until("it is retired", lambda: admin.tables.chunkservers[first].admin == pb.ADMIN_STATE_RETIRED)
        assert bytes(await device.read(3 * CHUNK_SIZE + BLOCK_SIZE, BLOCK_SIZE)) == b"z" * BLOCK_SIZE
        with pytest.raises(Corruption):
            await asyncio.wait_for(device.read(3 * CHUNK_SIZE, BLOCK_SIZE), 5)

    run(scenario)
