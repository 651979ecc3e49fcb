"""Test copysets without a surviving replica: their data fails with an error and is reported, and nothing waits."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from curve_storage.cli.output import message_to_dict
from curve_storage.client import metadata_backup
from curve_storage.errors import Corruption, CurveError, DataLost, FailedPrecondition, NotFound, Unavailable
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.objectserver import maintenance
from curve_storage.fs.objectserver.volume_backend import repair
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.mds.rescue import volumes
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.mds.state.records import EPOCH_JUMP
from curve_storage.mds.topology.heartbeat import HeartbeatHandler
from curve_storage.model.lost_ranges import LOST_LABEL, REPLICATION_LABEL
from curve_storage.objectstore.api import MARKER_NAME, VOLUME_LABEL
from curve_storage.proto import filesystems_pb2, metadata_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, SEGMENT_SIZE, GiB, KiB
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_to_end
from tests.simulation.cluster.lost_disks import declare_lost
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.fs import object_servers
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld, MetaMachine
from tests.simulation.runtime.patches import simulated
from tests.unit.operator.test_restore_claims import RETAINED_SHARED, plan, trash_labels, usage, with_live

pytestmark = pytest.mark.timeout(600)


class LossAdministrator(Administrator):
    """Has two copysets on disjoint disks, between which the chunks of each segment alternate."""

    def codes(self) -> list[str]:
        return [each.code for each in self.world.term().health.evaluate()]

    async def until_reasons(self, *codes: str) -> None:
        await self.until(f"the reasons are {codes}", lambda: sorted(self.codes()) == sorted(codes))

    def copyset_at(self, path: str, offset: int) -> tuple[int, int]:
        segment = self.tables.segments_of(self.world.term().namespace.find(path, 0).id)[offset // SEGMENT_SIZE]
        return segment.pool, segment.copyset_ids()[offset % SEGMENT_SIZE // CHUNK_SIZE]

    def destroy(self, path: str) -> None:
        """Cut the power of all disks that have the second chunk of a volume, and note which blocks it loses."""
        key = self.copyset_at(path, CHUNK_SIZE)
        self._is_lost = [self.copyset_at(path, offset) == key for offset in OFFSETS]
        self.lost_ids = self.tables.copysets[key].members
        self.lost_machines = [each for each in self.world.chunkservers if each.host.member_id in self.lost_ids]
        for machine in self.lost_machines:
            self.world.kill(machine.process, power=True)

    async def lose(self, path: str) -> None:
        self.destroy(path)
        await declare_lost(self, self.lost_ids)

    def damaged(self, contents: str, mark: str = "!") -> str:
        """Return `contents` with `mark` in place of the lost blocks."""
        return "".join(mark if is_lost else each for each, is_lost in zip(contents, self._is_lost, strict=True))

    async def read(self, name: str) -> str:
        """Return the contents, with "!" for each block that fails with DataLost."""
        source = await (self.reader(name) if "@" in name else self.open(name, read_only=True))
        found = ""
        for offset in OFFSETS:
            try:
                found += chr((await source.read(offset, BLOCK_SIZE))[0] or ord("."))
            except DataLost:
                found += "!"
        await source.close()
        return found

    async def accept(self, path: str) -> None:
        await self.call(self.mds.topology.AcceptLoss, pb.VolumeRef(path=path))

    async def label(self, path: str, name: str, value: str) -> None:
        request = pb.UpdateVolumeRequest(volume=pb.VolumeRef(path=path), labels={name: value})
        await self.call(self.mds.namespace.UpdateVolume, request)

    async def check_nothing_leaks(self) -> None:
        self.world.chunkservers = [each for each in self.world.chunkservers if each not in self.lost_machines]
        await super().check_nothing_leaks()
        await self.until_reasons()
        await self.call(self.mds.topology.DeletePool, pb.DeletePoolRequest(name="default"))
        assert not self.tables.lost_copysets


def run(scenario: Callable[[Any], Awaitable[None]], *, encrypted: bool = False) -> None:
    world = World(5)
    world.storm = False
    if encrypted:
        world.rotate_key()
    world.chunkservers += [StorageMachine(world, number + 1, zone=f"zone{number % 3}") for number in range(6)]
    run_to_end(LossAdministrator(world, scenario), simulated(world))


async def create_family(admin: LossAdministrator) -> None:
    """Create /v with a snapshot of replaced segments, one of its present segments, and a clone."""
    await admin.until("all disks have registered", lambda: len(admin.tables.chunkservers) == 6)
    await admin.create("/v", "abcd")
    await admin.snapshot("/v@old")
    await admin.rollback("/v@old")
    await admin.write("/v", "efgh")
    await admin.snapshot("/v@new")
    await admin.clone("/v@new", "/copy")
    await admin.settle()


FAMILY = {"/v": "efgh", "/v@old": "abcd", "/v@new": "efgh", "/copy": "efgh"}


def test_restore_refuses_a_volume_in_the_trash_that_has_lost_data(capsys: pytest.CaptureFixture[str]) -> None:
    rows: list[dict[str, Any]] = []

    async def scenario(admin: LossAdministrator) -> None:
        await admin.create("/v", "abcd")
        volume = pb.VolumeRef(id=admin.world.term().namespace.find("/v", 0).id)
        await admin.lose("/v")
        namespace = admin.mds.namespace
        await admin.call(namespace.UpdateVolume, pb.UpdateVolumeRequest(volume=volume, labels=trash_labels(volume.id)))
        await admin.call(namespace.DeleteVolume, pb.DeleteVolumeRequest(volume=volume, keep_snapshots=True))
        rows.extend(map(message_to_dict, (await admin.call(namespace.ListTrash, pb.ListTrashRequest())).entries))

    run(scenario)
    assert plan(curve=with_live(volume=rows)).result == "failed" and "lost disks" in capsys.readouterr().err


async def describe_filesystem(admin: LossAdministrator) -> dict[str, Any]:
    """Return the row of `curve fs list` for the only file system."""
    (only,) = (await admin.call(admin.mds.filesystems.List, filesystems_pb2.ListRequest())).filesystems
    return message_to_dict(only)


def test_restore_reports_a_shared_volume_whose_store_has_lost_data(capsys: pytest.CaptureFixture[str]) -> None:
    world = FilesWorld(5)
    world.storm = False
    world.chunkservers += [StorageMachine(world, number + 1, zone=f"zone{number % 3}") for number in range(6)]
    world.chunkservers += [MetaMachine(world, number + 1) for number in range(3)]
    rows: list[dict[str, Any]] = []

    async def scenario(admin: LossAdministrator) -> None:
        pool = pb.CreatePoolRequest(name="fs_meta", copysets=1, kind=pb.POOL_KIND_META)
        await retry_until_ready(lambda: admin.mds.topology.CreatePool(pool, timeout=10))
        await admin.create("/objects", "abcd")
        await admin.label("/objects", VOLUME_LABEL, "shared")
        await lifecycle.create(admin.connection, "shared", store="/store", options={})
        rows.append(await describe_filesystem(admin))
        await admin.lose("/objects")
        lost_copysets = admin.tables.lost_copysets
        rows.append(await describe_filesystem(admin))
        await admin.until("the copysets are replaced", lambda: all(each.successor for each in lost_copysets.values()))
        await retry_until_ready(lambda: admin.accept("/objects"))
        rows.append(await describe_filesystem(admin))

    run_to_end(LossAdministrator(world, scenario), simulated_files(world))
    intact, lost, accepted = (with_live(fs=[row], shared=usage("pvc-1")) for row in rows)
    assert not plan(*RETAINED_SHARED, curve=intact).source.defects
    assert plan(*RETAINED_SHARED, curve=lost).result == "failed" and "lost disks" in capsys.readouterr().err
    assert plan(*RETAINED_SHARED, curve=accepted).result == "planned" and "with zeros" in capsys.readouterr().err


def test_lost_data_is_reported_and_fails_until_the_loss_is_accepted() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await create_family(admin)
        await admin.label("/v", "csi.claim", "shop/data")
        device = await admin.open("/v")
        admin.destroy("/v")
        waiting = asyncio.ensure_future(device.write(CHUNK_SIZE, bytes(BLOCK_SIZE)))
        listed = (await declare_lost(admin, admin.lost_ids)).volumes[0]
        assert (listed.claim, listed.lost_bytes, listed.lost_snapshots) == ("shop/data", GiB, ["old", "new"])
        with pytest.raises(DataLost):
            await asyncio.wait_for(waiting, 10)
        await device.close()
        await admin.until_reasons("data_lost")
        (reason,) = admin.world.term().health.evaluate()
        assert "PVC shop/data (up to 1 GiB, 2 snapshot(s)), /copy (up to 1 GiB)" in reason.message
        await admin.expect({name: admin.damaged(contents) for name, contents in FAMILY.items()})
        for refused in (admin.snapshot("/v@late"), admin.clone("/v@old", "/late"), admin.rollback("/v@old")):
            with pytest.raises(DataLost, match="--accept-loss"):
                await refused

        await admin.label("/v", REPLICATION_LABEL, "x")
        with pytest.raises(FailedPrecondition, match="the other site may still have the data"):
            await admin.accept("/v")
        await admin.label("/v", REPLICATION_LABEL, "")
        await admin.accept("/v")
        assert admin.world.term().namespace.find("/v", 0).labels[LOST_LABEL]
        await admin.write("/v", "ijkl")
        await admin.clone("/v@old", "/late")
        zeros = partial(admin.damaged, mark=".")
        await admin.expect({"/v": "ijkl", "/v@new": zeros("efgh"), "/late": zeros("abcd")})
        await admin.expect({"/copy": admin.damaged("efgh")})
        await admin.delete("/copy")
        await admin.until_reasons()
        await admin.check_nothing_leaks()

    run(scenario)


@pytest.mark.slow
def test_volume_with_both_rescued_and_lost_copysets_keeps_what_has_survived() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await admin.create("/v", "abcd")
        await admin.snapshot("/v@s")
        await asyncio.sleep(2)
        await admin.lose("/v")
        await admin.until("the rest is rescued", lambda: admin.tables.rescued_volumes and not admin.tables.rescuing)
        await admin.expect({"/v": admin.damaged("abcd"), "/v@s": admin.damaged("abcd")})
        assert "a" in admin.damaged("abcd") and "recovery_stuck" in admin.codes()
        for number in (5, 6):
            world.chunkservers.append(machine := StorageMachine(world, number))
            world.scheduler.later(0.01, machine.process.start)
        await admin.until_reasons("data_rescued", "data_lost")
        await admin.call(admin.mds.topology.AcceptRescue, pb.Empty())
        await admin.expect({"/v": admin.damaged("abcd")})
        await admin.accept("/v")
        await admin.expect({"/v": admin.damaged("abcd", ".")})
        await admin.check_nothing_leaks()

    world = World(5)
    world.storm = False
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(4)]
    run_to_end(LossAdministrator(world, scenario), simulated(world))


@pytest.mark.slow
@pytest.mark.parametrize("accepted", ["/v", "/copy"])
def test_rescue_of_a_successor_repeats_a_clone_only_in_its_own_copysets(
    accepted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With many volumes, a clone is repaired in a later batch of the same round as its source."""

    async def scenario(admin: LossAdministrator) -> None:
        await create_family(admin)
        await admin.lose("/v")
        await admin.until("there is a successor", lambda: len(admin.tables.copysets) == 2)
        await admin.accept(accepted)
        contents = {path: admin.damaged("efgh", "." if path == accepted else "!") for path in ("/v", "/copy")}
        machines = admin.world.chunkservers
        _survivor, *others = (each for each in machines if each not in admin.lost_machines)
        disks = [each.host.member_id for each in others]
        admin.lost_machines += others
        for machine in others:
            admin.world.kill(machine.process, power=True)
        await declare_lost(admin, disks)
        await admin.until("the rest is rescued", lambda: admin.tables.rescued_volumes and not admin.tables.rescuing)
        await admin.expect(contents)
        await admin.flatten("/copy")
        source = admin.world.term().namespace.find("/v", 0).id
        for name in ("/v@old", "/v@new", "/v"):
            await admin.delete(name)
        await admin.until("the source is removed", lambda: source not in admin.tables.entries)
        await admin.expect({"/copy": contents["/copy"]})

    monkeypatch.setattr(volumes, "_CONCURRENT_VOLUMES", 1)
    run(scenario)


@pytest.mark.slow
def test_backup_fails_instead_of_storing_zeros_and_the_earlier_one_is_restored() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        service = await BackupService.start(admin)
        await create_family(admin)
        good = await service.back_up("/v")
        await admin.lose("/v")
        sn = (await admin.reader("/v@new")).snapshot.sn
        with pytest.raises(DataLost):
            await service.start_backup("/v", "present")
        task = await service.finish(await service.start_backup("/v", "snapshot", sn), check=False)
        assert "lost disks" in task.error.what
        await service.restore(good, "/back")
        await admin.until_reasons("data_lost")
        await admin.accept("/v")
        await service.restore(await service.back_up("/v", "accepted"), "/zeros")
        await admin.expect({"/back": "efgh", "/zeros": admin.damaged("efgh", ".")})

    run(scenario, encrypted=True)


@pytest.mark.slow
def test_background_work_and_deletion_finish_without_an_acceptance() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await create_family(admin)
        admin.destroy("/v")
        interrupted = asyncio.ensure_future(admin.clone("/v@old", "/interrupted"))
        await asyncio.sleep(1)
        await declare_lost(admin, admin.lost_ids)
        with suppress(CurveError):
            await interrupted
        await admin.flatten("/copy")
        admin.world.rotate_key()
        volumes = admin.tables.entries.values()
        await admin.until("the keys are new", lambda: all(e.key_version and not e.data_key.previous for e in volumes))
        await admin.delete("/v", keep_snapshots=True)
        await admin.settle()
        await admin.expect({"/copy": admin.damaged("efgh"), "/interrupted": admin.damaged("abcd")})
        await admin.check_nothing_leaks()

    run(scenario, encrypted=True)


@pytest.mark.slow
def test_mds_failure_at_every_commit_and_returning_disks_never_reveal_zeros_or_old_data() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await create_family(admin)
        admin.destroy("/v")
        crashes = 0

        async def crash_after_each_change() -> None:
            nonlocal crashes
            seen = None
            while True:
                await asyncio.sleep(0.001)
                if (term := admin.world.term()) is None:
                    continue
                tables = term.context.tables
                lost = [(each.id, each.successor) for each in tables.lost_copysets.values()]
                labels = [each.labels.get(LOST_LABEL) for _, each in sorted(tables.entries.items())]
                state = len(tables.lost), lost, labels, sorted(tables.chunks_in.items())
                if seen not in (None, state):
                    crashes += 1
                    admin.crash(next(each.process for each in admin.world.mds if each.daemon._term is term))
                seen = state

        crashing = asyncio.ensure_future(crash_after_each_change())
        await declare_lost(admin, admin.lost_ids)
        for machine in admin.lost_machines:
            admin.world.scheduler.later(0.01, machine.process.start)
        await admin.until_reasons("data_lost")
        await admin.expect({name: admin.damaged(contents) for name, contents in FAMILY.items()})
        for path in ("/v", "/copy"):
            await admin.accept(path)
        await admin.until_reasons()
        crashing.cancel()
        assert crashes >= 6
        await admin.expect({name: admin.damaged(contents, ".") for name, contents in FAMILY.items()})
        await admin.check_nothing_leaks()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("is_backup_later", "is_accepted"), list(itertools.product([False, True], repeat=2)))
def test_restore_of_the_metadata_keeps_the_loss_and_its_acceptance(is_backup_later: bool, is_accepted: bool) -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await create_family(admin)
        backup = admin.back_up_metadata()
        await admin.lose("/v")
        await admin.until_reasons("data_lost")
        if is_backup_later:
            backup = admin.back_up_metadata()
        expected = {name: admin.damaged(contents) for name, contents in FAMILY.items()}
        if is_accepted:
            await admin.accept("/copy")
            await admin.write("/copy", "ijkl")
            expected["/copy"] = "ijkl"
        findings = await asyncio.wait_for(admin.restore_metadata(backup), 60)
        # Nothing tells which segments the lost copyset got after an earlier backup.
        assert ("data_missing" in findings) != is_backup_later
        await admin.call(admin.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await admin.until_reasons("data_lost")
        await admin.expect(expected)

    run(scenario)


@pytest.mark.slow
def test_restore_of_metadata_from_before_a_lost_copyset_existed_keeps_the_rest_and_reports_the_gap() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        await admin.create("/v", "abcd")
        await admin.lose("/v")
        await admin.until_reasons("data_lost")
        await asyncio.sleep(5)
        await retry_until_ready(lambda: metadata_backup.load(admin.mds, blank[0], force=True))
        await admin.until("the restore ends", lambda: admin.tables.cluster.restored_ms)
        await asyncio.sleep(5)
        findings = await asyncio.wait_for(admin.restore_metadata(admin.back_up_metadata()), 60)
        assert "data_missing" in findings
        await admin.until_reasons("data_lost")
        await admin.expect({"/v": admin.damaged("abcd")})
        await admin.until("it has a successor", lambda: all(e.successor for e in admin.tables.lost_copysets.values()))
        await admin.accept("/v")
        await admin.expect({"/v": admin.damaged("abcd", ".")})

    class EarlyBackup(LossAdministrator):
        async def prepare(self) -> None:
            await self.until("all disks have registered", lambda: len(self.tables.chunkservers) == 6)
            blank.append(self.back_up_metadata())
            await super().prepare()

    blank: list[dict[str, bytes]] = []
    world = World(5)
    world.storm = False
    world.chunkservers += [StorageMachine(world, number + 1, zone=f"zone{number % 3}") for number in range(6)]
    run_to_end(EarlyBackup(world, scenario), simulated(world))


async def write_outside(admin: LossAdministrator, key: tuple[int, int]) -> int:
    """Allocate the second segment of /v, write "e" to a block of it that is not in `key`, and return its offset."""
    device = await admin.open("/v")
    for offset in (GiB, GiB + CHUNK_SIZE):
        await device.write(offset, b"e" * BLOCK_SIZE)
    await device.close()
    return next(each for each in (GiB, GiB + CHUNK_SIZE) if admin.copyset_at("/v", each) != key)


class MissedAllocation:
    """A volume's second segment has data in an intact copyset. The backup and the other one's survivor both lack it."""

    def __init__(self, admin: LossAdministrator) -> None:
        self._admin = admin

    async def prepare(self, contents: str = "a...") -> None:
        admin = self._admin
        world = admin.world
        world.ledger = SimpleNamespace(applied=lambda *_: None)  # The ledger would object to the loss of commands.
        await admin.create("/v", contents)
        await asyncio.sleep(1)
        self.backup = admin.back_up_metadata()
        self._key = key = max(admin.tables.copysets)
        ids = admin.tables.copysets[key].members
        self.survivor, *others = (each for each in world.chunkservers if each.host.member_id in ids)
        self._disks = [str(each.host.member_id) for each in others]
        world.kill(self.survivor.process, power=True)
        self._offset = await write_outside(admin, key)
        for machine in others:
            world.kill(machine.process, power=True)
        world.scheduler.later(0.01, self.survivor.process.start)
        await asyncio.sleep(5)

    async def rescue(self) -> None:
        admin = self._admin
        await admin.call(admin.mds.topology.Rescue, pb.RescueRequest(disks=self._disks))
        await admin.until("the survivor has taken over", lambda: admin.tables.copysets[self._key].epoch > EPOCH_JUMP)
        await asyncio.sleep(3)

    async def check(self) -> None:
        await asyncio.sleep(5)
        assert bytes(await (await self._admin.open("/v")).read(self._offset, BLOCK_SIZE))[:1] == b"e"
        assert "data_rescued" in self._admin.codes()
        assert not self._admin.tables.rescuing


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [False, True], ids=["prompt", "late"])
def test_restore_of_metadata_from_before_an_unfinished_rescue_keeps_the_data_of_intact_copysets(is_late: bool) -> None:
    async def scenario(admin: LossAdministrator) -> None:
        case = MissedAllocation(admin)
        await case.prepare()
        # The repair of a volume waits for as long as any of its copysets is unavailable.
        with patch.object(VolumeRescue, "_is_available", return_value=False):
            await case.rescue()
            if is_late:
                # The survivor answers the inventory between a heartbeat from before its election and the next one.
                report = HeartbeatHandler.report

                async def delay(handler: Any, chunkserver: int, *args: Any, **kwargs: Any) -> Any:
                    context = handler._context
                    is_early = context.clock.monotonic() < context.monitor.started + context.config.heartbeat.grace + 3
                    if chunkserver == case.survivor.host.member_id and is_early:
                        kwargs["replicas"] = [(key, replace(each, leader=False)) for key, each in kwargs["replicas"]]
                    return await report(handler, chunkserver, *args, **kwargs)

                with patch.object(HeartbeatHandler, "report", delay):
                    await admin.restore_metadata(case.backup)
            else:
                await admin.restore_metadata(case.backup)
        await case.check()

    run(scenario)


@pytest.mark.slow
def test_restore_waits_for_the_heartbeat_of_a_survivor_that_alone_remembers_the_loss() -> None:
    report = HeartbeatHandler.report

    async def scenario(admin: LossAdministrator) -> None:
        async def delay(handler: Any, chunkserver: int, *args: Any, **kwargs: Any) -> Any:
            context = handler._context
            if chunkserver != case.survivor.host.member_id:
                kwargs["beat"] = replace(kwargs["beat"], lost=frozenset(context.tables.lost))
            elif context.clock.monotonic() < context.monitor.started + context.config.heartbeat.grace + 5:
                kwargs["beat"] = replace(kwargs["beat"], lost=frozenset())
                kwargs["replicas"] = [(key, replace(each, leader=False)) for key, each in kwargs["replicas"]]
            return await report(handler, chunkserver, *args, **kwargs)

        case = MissedAllocation(admin)
        await case.prepare()
        with patch.object(VolumeRescue, "_is_available", return_value=False):
            await case.rescue()
            with patch.object(HeartbeatHandler, "report", delay):
                await admin.restore_metadata(case.backup)
        await case.check()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("contents", ["a...", "...."], ids=["used", "blank"])
def test_rescue_during_a_restore_and_a_second_restore_keep_intact_data(contents: str) -> None:
    async def scenario(admin: LossAdministrator) -> None:
        case = MissedAllocation(admin)
        await case.prepare(contents)
        await retry_until_ready(lambda: metadata_backup.load(admin.mds, case.backup, force=True))
        await admin.until("the restore waits", lambda: "curve rescue" in admin.world.term().restore.status)
        await case.rescue()
        await asyncio.sleep(5)
        await admin.restore_metadata(admin.back_up_metadata())
        await case.check()

    run(scenario)


@pytest.mark.slow
def test_restore_after_a_rescue_waits_for_a_copyset_that_is_only_down() -> None:
    async def scenario(admin: LossAdministrator) -> None:
        world = admin.world
        await admin.create("/v", "a...")
        await asyncio.sleep(1)
        backup = admin.back_up_metadata()
        silent, rescued = sorted(admin.tables.copysets)
        offset = await write_outside(admin, rescued)
        machines = {each.host.member_id: each for each in world.chunkservers}
        down, lost = admin.tables.copysets[silent].members, admin.tables.copysets[rescued].members[1:]
        for member in lost:
            world.kill(machines[member].process, power=True)
        await asyncio.sleep(5)
        await admin.call(admin.mds.topology.Rescue, pb.RescueRequest(disks=map(str, lost)))
        await admin.until("the survivor is chosen", lambda: admin.tables.rescuing)
        for member in down:
            world.kill(machines[member].process, power=True)
        await admin.until("the survivor has taken over", lambda: admin.tables.copysets[rescued].epoch > EPOCH_JUMP)
        await retry_until_ready(lambda: metadata_backup.load(admin.mds, backup, force=True))
        await asyncio.sleep(20)
        assert "curve rescue" in admin.world.term().restore.status
        for member in down:
            world.scheduler.later(0.01, machines[member].process.start)
        await admin.until("the restore ends", lambda: admin.tables.cluster.restored_ms)
        entries = admin.tables.entries
        await admin.until("the repair ends", lambda: any(e.rescued_ms and not e.needs_repair for e in entries.values()))
        await admin.restore_metadata(admin.back_up_metadata())
        assert bytes(await (await admin.open("/v")).read(offset, BLOCK_SIZE))[:1] == b"e"

    run(scenario)


@pytest.mark.slow
def test_mount_fails_when_its_metadata_is_lost_and_the_file_system_can_be_deleted() -> None:
    world = FilesWorld(5)
    world.storm = False
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    world.chunkservers += [MetaMachine(world, number + 1) for number in range(3)]
    outcomes: list[OSError] = []

    async def use(node: FileNode) -> None:
        try:
            for number in itertools.count(1):
                await node.kernel.mkdir(ROOT_INO, b"%d" % number, number)
                await node.kernel.sync_directory(ROOT_INO)
                await asyncio.sleep(0.5)
        except OSError as error:
            outcomes.append(error)

    node = FileNode(world, "node", use)
    fenced: list[str] = []

    async def scenario(admin: LossAdministrator) -> None:
        create = partial(lifecycle.create, admin.connection, FILESYSTEM, store="/store", options={})
        pool = pb.CreatePoolRequest(name="fs_meta", copysets=1, kind=pb.POOL_KIND_META)
        await retry_until_ready(lambda: admin.mds.topology.CreatePool(pool, timeout=10))
        await create()
        world.scheduler.later(0, node.boot)
        await asyncio.sleep(5)
        assert node.mounted and not outcomes
        world.fail = fenced.append
        ids = [each.host.member_id for each in world.metaservers]
        for machine in world.metaservers:
            world.kill(machine.process, power=True)
        await declare_lost(admin, ids)
        await admin.until("the program gets an error", lambda: outcomes)
        assert ["lost disks" in each for each in fenced] == [True]
        await admin.until_reasons("files_lost", "recovery_stuck")
        reasons = (await admin.call(admin.mds.admin.GetStatus, pb.Empty())).reasons
        assert [list(each.filesystems) for each in reasons if each.code == "files_lost"] == [[FILESYSTEM]]
        assert (await describe_filesystem(admin))["has_lost_data"]
        with pytest.raises(DataLost):
            await lifecycle.usage(admin.connection, FILESYSTEM)
        node.process.loop.call_soon(lambda: asyncio.ensure_future(node._served.finish()))
        await admin.until("the mount is released", lambda: not admin.tables.mounts)
        await lifecycle.delete(admin.connection, FILESYSTEM)

        for number in range(4, 7):
            world.chunkservers.append(machine := MetaMachine(world, number))
            world.scheduler.later(0.01, machine.process.start)
        await admin.until_reasons()
        await create()

    run_to_end(LossAdministrator(world, scenario), simulated_files(world), node.process, node.programs)


@pytest.mark.slow
def test_object_store_returns_errors_for_lost_objects_and_is_rebuilt_with_the_others() -> None:
    world = World(5)
    world.storm = False
    world.chunkservers += [StorageMachine(world, number + 1, zone=f"zone{number % 3}") for number in range(6)]

    async def script(scenario: object_servers.Scenario) -> None:
        tables = world.term().context.tables
        # The objects fill chunk 3, which is lost together with the index in chunk 1, and continue in chunk 4.
        objects = {f"{1:016x}/big{number}": bytes([number % 255 + 1]) * (60 * KiB) for number in range(280)}
        for name, data in objects.items():
            await object_servers.retry(partial(scenario.store.put, name, data))
        scenario.objects.clear()
        (segments,) = tables.segments.values()
        ids = tables.copysets[segments[0].pool, segments[0].copyset_ids()[3]].members
        for machine in [each for each in world.chunkservers if each.host.member_id in ids]:
            world.kill(machine.process, power=True)
        admin = LossAdministrator(world, script)
        admin.mds = scenario.cluster.mds
        await declare_lost(admin, ids)
        await admin.until_reasons("files_lost")

        async def count_readable() -> int:
            count = 0
            for name, data in objects.items():
                with suppress(Corruption, NotFound):
                    get = object_servers.retry(partial(scenario.store.get, name, 0, len(data)))
                    assert await asyncio.wait_for(get, 60) == data
                    count += 1
            return count

        assert await count_readable() < len(objects)
        await admin.accept("/store")
        async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
            report = await repair.rebuild(volume, "/store", epoch=volume.epoch, marks={1: b"mark"})
        assert 0 < await count_readable() < min(len(objects), report.objects + 1)
        assert await scenario.store.get(MARKER_NAME, 0, 4) == b"mark"
        await scenario.longest_wait(1)
        await admin.until_reasons()

    object_servers.run(script, world=world)


@pytest.mark.slow
def test_object_store_whose_index_is_torn_by_a_rescue_does_not_serve_until_it_is_rebuilt() -> None:
    world = World(5)
    world.storm = False
    world.ledger = SimpleNamespace(applied=lambda *_: None)  # The ledger would object to the loss of commands.
    world.chunkservers += [StorageMachine(world, number + 1, zone=f"zone{number % 3}") for number in range(6)]

    async def script(scenario: object_servers.Scenario) -> None:
        admin = LossAdministrator(world, script)
        admin.mds = scenario.cluster.mds
        names = [f"{1:016x}/{number:03}{'x' * 100}" for number in range(160)]
        old = names[::2]

        async def put(batch: list[str]) -> None:
            for name in batch:
                await object_servers.retry(partial(scenario.store.put, name, name.encode()))

        async def count_readable() -> int:
            count = 0
            for name in old:
                # NotFound would tell the file system that the object is gone.
                with suppress(Unavailable):
                    count += await scenario.store.get(name, 0, len(name)) == name.encode()
            return count

        await put(old)
        await asyncio.sleep(1)
        # The journal is in the first chunk, and the pages' homes are in the second. Only that copyset falls behind.
        ids = admin.tables.copysets[admin.copyset_at("/store", CHUNK_SIZE)].members
        survivor, *others = (each for each in world.chunkservers if each.host.member_id in ids)
        disks = [str(each.host.member_id) for each in others]
        world.kill(survivor.process, power=True)
        await put(names[1::2] + [names[1], names[81]] * 70)
        for machine in others:
            world.kill(machine.process, power=True)
        world.scheduler.later(0.01, survivor.process.start)
        await asyncio.sleep(5)
        await admin.call(admin.mds.topology.Rescue, pb.RescueRequest(disks=disks))
        await admin.until("the rescue ends", lambda: admin.tables.rescued_volumes and not admin.tables.rescuing)
        await asyncio.sleep(10)
        assert not await count_readable()
        # Accepting the rescue repairs nothing, and servers that start afterwards must find the damage too.
        await admin.call(admin.mds.topology.AcceptRescue, pb.Empty())
        for process in scenario.pair.machines.values():
            admin.crash(process)
        await asyncio.sleep(15)
        assert not await count_readable()

        async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
            await repair.rebuild(volume, "/store", epoch=volume.epoch, marks={1: b"mark"})
        await scenario.longest_wait(1)
        assert await count_readable() == len(old)

    object_servers.run(script, world=world)
