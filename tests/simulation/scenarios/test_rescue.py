"""Test `curve rescue`: lagging survivors, interruptions at every step, and lost disks that return."""

import asyncio
import errno
import os
import stat
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import combinations
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from crc32c import crc32c
from typer.testing import CliRunner

from curve_storage.block.client.volume import BlockVolume
from curve_storage.cli.commands import filesystem_partitions, filesystem_space, object_store
from curve_storage.cli.commands.rescue import accept_rescue
from curve_storage.cli.main import app
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.consensus.api import GroupStatus, Role
from curve_storage.errors import Corruption, DataLost, FailedPrecondition, Fenced, NotFound, PoolFull, Unavailable
from curve_storage.fs.admin import eviction, fsck, lifecycle, partitions, quotas, snapshot_list, stores
from curve_storage.fs.client.cache.cached_file import ContentStamp
from curve_storage.fs.client.cache.retained import filesystem_identity
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.maintenance import trash as file_trash
from curve_storage.fs.maintenance import undelete
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.orphans import OrphanReport
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.metadata.ops import trash as trash_ops
from curve_storage.fs.objectserver import growth
from curve_storage.fs.objectserver.volume_backend import repair
from curve_storage.fs.protocol.model import ROOT_INO, Inode, Slice, SliceObjects
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Remove
from curve_storage.fs.protocol.requests.referrals import AddReferral
from curve_storage.fs.protocol.requests.restores import ListAbandonedRestores
from curve_storage.fs.protocol.requests.sessions import EndSession, RenewMaintenance, RenewSession
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.snapshots import CommitSnapshot
from curve_storage.fs.protocol.requests.trash import SetTrashRetention
from curve_storage.fs.protocol.store_table import StorePhase
from curve_storage.fs.snapshots import capture, catalog, restore
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EPOCH_JUMP
from curve_storage.mds.view import trash
from curve_storage.mds.volumes.purging import SEGMENT_LIMIT_INTERVAL
from curve_storage.model.holder import NodeHolder
from curve_storage.objectstore.api import MARKER_NAME, VOLUME_LABEL, StoreSpace
from curve_storage.proto import filesystems_pb2, metadata_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.copysets import _write_damage_marker
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, GiB, KiB
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_to_end
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import MDS, ClientMachine, StorageMachine
from tests.simulation.fs.object_servers import SERVICE, ObjectServers, retry
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.store import Store
from tests.simulation.fs.workers import WorkerMachine
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld, MetaMachine
from tests.simulation.runtime.disk import Disk
from tests.simulation.runtime.patches import simulated

pytestmark = pytest.mark.timeout(600)
slow = pytest.mark.slow


class Rescuer(Administrator):
    """Administers one pool of `disks`, and checks all the time that no copyset has two leaders."""

    def __init__(self, world: FilesWorld, scenario: Callable[[Any], Awaitable[None]], replicas: int) -> None:
        super().__init__(world, scenario)
        self.disks = list(world.chunkservers)
        self.survivor = self.disks[0]
        self.allows_cut_off_leaders = False
        self._replicas = replicas
        self._leaders: dict[tuple[int, int], int] = {}

    async def prepare(self) -> None:
        self._watch_leaders()
        is_meta = isinstance(self.survivor, MetaMachine)
        pool = pb.CreatePoolRequest(name="fs_meta" if is_meta else "default", replicas=self._replicas, copysets=2)
        pool.kind = pb.POOL_KIND_META if is_meta else pb.POOL_KIND_BLOCK
        await self.until("all disks have registered", lambda: all(each.serving for each in self.disks))
        await retry_until_ready(lambda: self.mds.topology.CreatePool(pool, timeout=10))
        await self.until("all replicas exist", lambda: not self.tables.unestablished)
        self.ids = {each: each.host.member_id for each in self.disks}

    def _watch_leaders(self) -> None:
        leaders = defaultdict(list)
        for machine in self.disks:
            for status in self.statuses(machine):
                if status.role is Role.LEADER:
                    member = machine.host.member_id
                    leaders[status.group].append(status.membership.epoch > EPOCH_JUMP)
                    if self._leaders.setdefault((status.group, status.term), member) != member:
                        self.world.fail(f"group {status.group} has two leaders in term {status.term}")
        if not self.allows_cut_off_leaders and any(len(set(each)) > 1 for each in leaders.values()):
            self.world.fail("a copyset has two leaders: one from before its rescue, and one from after it")
        self.world.scheduler.later(0.05, self._watch_leaders)

    def statuses(self, machine: StorageMachine) -> list[GroupStatus]:
        return machine.host.statuses() if machine.serving else []

    def reasons(self) -> dict[str, str]:
        return {each.code: each.message for each in self.world.term().health.evaluate()}

    def stop(self, *machines: StorageMachine) -> None:
        for machine in machines:
            self.world.kill(machine.process, power=True)

    def start(self, *machines: Any) -> None:
        for machine in machines:
            self.world.scheduler.later(0.01, machine.process.start)

    def cut(self, first: list[Any], second: list[Any]) -> None:
        """Cut all links between two groups of machines, and restore the others."""
        links = {(a.process.name, b.process.name) for a in first for b in second}
        self.world.network.set_cut(links | {(b, a) for a, b in links})

    async def lose(self, *machines: StorageMachine) -> None:
        self.stop(*machines)
        await asyncio.sleep(4)

    def replace(self, *machines: StorageMachine) -> None:
        for machine in machines:
            machine.format()
        self.start(*machines)

    async def rescue(self, *machines: StorageMachine, dry_run: bool = False) -> pb.RescueReply:
        request = pb.RescueRequest(disks=[each.process.name for each in machines], dry_run=dry_run)
        return await self.call(self.mds.topology.Rescue, request)

    async def until_rescued(self) -> None:
        def is_rescued() -> bool:
            intact = {each.host.member_id for each in self.world.metaservers if each not in self.disks}
            copysets = [each for each in self.tables.copysets.values() if intact.isdisjoint(each.members)]
            return all(each.epoch > EPOCH_JUMP and not each.rescue for each in copysets)

        await self.until("all copysets are rescued", is_rescued)

    async def rescue_after(
        self,
        missed: Callable[[], Awaitable[object]],
        outage: Callable[[], Awaitable[object]] | None = None,
        *,
        by_id: bool = False,
    ) -> None:
        """Do something while the survivor is down, erase the other disks, run `outage`, and rescue the pool.

        Disks that are newer than a restored backup can be declared lost only `by_id`.
        """
        others = self.disks[1:]
        names = [str(each.host.member_id) if by_id else each.process.name for each in others]
        await asyncio.sleep(1)
        self.stop(self.survivor)
        await missed()
        await self.lose(*others)
        self.start(self.survivor)
        self.replace(*others)
        if outage is not None:
            await outage()
        await asyncio.sleep(3)
        await self.call(self.mds.topology.Rescue, pb.RescueRequest(disks=names))
        await self.until_rescued()

    async def accept(self, name: str) -> None:
        """Check that the only remaining problem is the report of `name`, and that accepting it ends that."""
        await self.until("the replicas are rebuilt", lambda: self.reasons().keys() <= {"data_rescued"})
        assert name in self.reasons().get("data_rescued", ""), f"the rescue of {name} is not reported"
        await self.call(self.mds.topology.AcceptRescue, pb.Empty())
        assert not self.reasons()

    def interrupt(self, step: str, victim: str) -> list[str]:
        """Crash the MDS or the survivor as soon as a step has been taken. The result lists the step once it has."""
        done: list[str] = []

        def check() -> None:
            term = self.world.term()
            if term is None or not STEPS[step](self):
                self.world.scheduler.later(0.001, check)
                return
            done.append(step)
            leader = next(each for each in self.world.mds if each.daemon._term is term)
            self.crash((leader if victim == "mds" else self.survivor).process)

        check()
        return done

    def rescues(self) -> list[Any]:
        return [each.rescue for each in self.tables.copysets.values() if each.rescue]

    def taken_over(self) -> list[GroupStatus]:
        return [each for each in self.statuses(self.survivor) if each.membership.epoch > EPOCH_JUMP]

    # ---- Clients

    async def attach(self, path: str) -> BlockVolume:
        """Attach a volume to a node, and open it as its device would."""
        holder = holder_messages.encode(NodeHolder("node"))
        request = pb.AttachVolumeRequest(volume=pb.VolumeRef(path=path), holder=holder)
        epoch = (await self.call(self.mds.namespace.AttachVolume, request)).epoch
        return await BlockVolume.open(self.connection, path=path, epoch=epoch, timeout=None)

    async def mount(self, number: int) -> RemoteMetadataClient:
        """Register a mount, and return its client. It never renews its token, so only the metaservers can stop it."""
        wish = filesystems_pb2.Mount(id=number, node="node", path="/mnt")
        request = partial(
            self.call, self.mds.filesystems.OpenMount, filesystems_pb2.MountRequest(name=FILESYSTEM, mount=wish)
        )
        grant = AccessGrant(await request(), request, 1)
        monitor = StallMonitor(self.connection.clock, grant.where)
        return RemoteMetadataClient(self.connection, grant, monitor, session=number, timeout=None)


STEPS: dict[str, Callable[[Rescuer], object]] = {
    "declared": lambda site: site.tables.lost,
    "ignored": lambda site: site.survivor.serving and site.survivor.server.daemon.heartbeat.lost,
    "chosen": lambda site: site.rescues(),
    "clients fenced": lambda site: (
        site.tables.rescued_volumes or any(each.rescued_ms for each in site.tables.filesystems.values())
    ),
    "fence recorded": lambda site: any(each.is_fenced for each in site.rescues()),
    "ordered": lambda site: site.taken_over(),
    "elected": lambda site: any(each.role is Role.LEADER for each in site.taken_over()),
    "reported": lambda site: any(each.epoch > EPOCH_JUMP for each in site.tables.copysets.values()),
    "finished": lambda site: site.taken_over() and not site.rescues(),
    "rebuilding": lambda site: any(each.membership.learners for each in site.taken_over()),
}


def run(
    scenario: Callable[[Any], Awaitable[None]],
    *,
    files: bool = False,
    disks: int = 3,
    seed: int = 5,
    replicas: int = 0,
    intact_metaservers: int = 0,
    object_servers: bool = False,
) -> None:
    world = FilesWorld(seed)
    world.storm = False
    world.min_external_bytes = 16 * KiB
    world.ledger = SimpleNamespace(applied=lambda *_: None)  # The ledger would object to the loss of commands.
    if seed % 2:
        world.rotate_key()
    world.chunkservers += [(MetaMachine if files else StorageMachine)(world, number + 1) for number in range(disks)]
    site = Rescuer(world, scenario, replicas or disks)
    world.chunkservers += [MetaMachine(world, disks + number + 1) for number in range(intact_metaservers)]
    world.object_servers = ObjectServers(world) if object_servers else None
    servers = world.object_servers.machines.values() if world.object_servers else ()
    run_to_end(site, simulated_files(world) if files or intact_metaservers else simulated(world), *servers)


async def lose_majority_of_volumes(site: Rescuer, *, step: str = "", victim: str = "") -> None:
    """The survivor has missed writes, a snapshot, an allocation and a fence. Its peers are erased."""
    survivor, *others = site.disks
    await site.create("/v", "abc.")
    await site.create("/taken", "t...")
    former = await site.attach("/taken")
    await asyncio.sleep(1)
    site.stop(survivor)
    await site.write("/v", "..xy")
    missed = await site.snapshot("/v@missed")
    await site.call(site.mds.namespace.ReleaseVolume, pb.ReleaseVolumeRequest(volume=pb.VolumeRef(path="/taken")))
    await site.attach("/taken")
    device = await site.attach("/v")
    await site.lose(*others)
    site.start(survivor)
    site.replace(*others)
    await site.until("the erasure is noticed", lambda: "disk_erased" in site.reasons() and survivor.serving)
    await asyncio.sleep(1)
    assert "curve rescue" in site.reasons()["copyset_unavailable"]
    erased = " ".join(map(str, sorted(site.ids[each] for each in others)))
    assert f"`curve rescue {erased}`" in site.reasons()["disk_erased"]
    assert not any("Restart it" in message for message in site.reasons().values())
    waiting = [asyncio.ensure_future(each.write(0, b"!" * BLOCK_SIZE)) for each in (device, former)]

    preview = await site.rescue(*others, dry_run=True)
    assert {each.id for each in preview.disks} == {site.ids[each] for each in others}
    assert {each.name for each in preview.volumes} == {"/v", "/taken"}
    assert {each.survivor for each in preview.copysets} == {site.ids[survivor]}
    assert not any(each.HasField("missing_entries") and not each.missing_entries for each in preview.copysets)
    assert not site.tables.lost

    interrupted = site.interrupt(step, victim) if step else [""]
    await site.rescue(*others)
    await site.until_rescued()
    for write in waiting:
        with pytest.raises(Fenced):
            await write
    await site.expect({"/v": "abc.", "/v@missed": "abc.", "/taken": "t..."})
    await (await site.attach("/v")).write(GiB, b"z" * BLOCK_SIZE)
    # A copy of the missed snapshot has "x", so the next increment must replace that block.
    await site.snapshot("/v@next")
    changed = await site.extents("/v@next", missed.sn)
    assert any(start <= OFFSETS[2] < start + length for start, length in changed), "an increment lacks a block"
    await site.accept("/v")
    assert interrupted
    site.stop(survivor)
    await site.expect({"/v": "abcz", "/v@next": "abcz"})


async def create_file(mount: RemoteMetadataClient, name: str) -> int:
    command = CreateInode(ROOT_INO, name.encode(), stat.S_IFREG | 0o644, 0, 0, 0, 0)
    return (await mount.execute(ROOT_INO, command)).inode.ino


async def lose_majority_of_files(site: Rescuer, *, step: str = "", victim: str = "") -> None:
    """The survivor has missed a file and a mount. Its peers are erased."""
    survivor, *others = site.disks
    await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
    known = await site.mount(1)
    kept = await create_file(known, "kept")
    await asyncio.sleep(1)
    site.stop(survivor)
    unknown = await site.mount(2)
    missed = await create_file(unknown, "missed")
    await site.lose(*others)
    site.start(survivor)
    site.replace(*others)
    waiting = [asyncio.ensure_future(create_file(each, "late")) for each in (known, unknown)]
    await asyncio.sleep(3)

    interrupted = site.interrupt(step, victim) if step else [""]
    assert [each.name for each in (await site.rescue(*others)).filesystems] == [FILESYSTEM]
    await site.until_rescued()
    for command in waiting:
        with pytest.raises(Fenced):
            await command
    assert not site.tables.mounts
    mount = await site.mount(3)
    assert await create_file(mount, "new") > missed, "an inode number was issued twice"
    await site.until("the replicas are rebuilt", lambda: site.reasons().keys() <= {"data_rescued", "no_pool"})
    assert FILESYSTEM in site.reasons()["data_rescued"]
    await site.call(site.mds.topology.AcceptRescue, pb.Empty())
    assert site.reasons().keys() == {"no_pool"}
    assert interrupted
    site.stop(survivor)
    assert (await mount.query(ROOT_INO, Lookup(ROOT_INO, b"kept"))).inode.ino == kept
    assert (await mount.query(ROOT_INO, Lookup(ROOT_INO, b"late"), expected=(errno.ENOENT,))).errno
    Disk(site.process)  # The check needs a temporary directory.
    assert not (await fsck.run(site.connection, FILESYSTEM)).problems


def test_volumes_continue_from_a_lagging_survivor() -> None:
    run(lose_majority_of_volumes)


def test_shared_files_continue_from_a_lagging_survivor() -> None:
    run(lose_majority_of_files, files=True)


@slow
@pytest.mark.parametrize("files", [False, True], ids=["volumes", "files"])
@pytest.mark.parametrize("victim", ["mds", "survivor"])
@pytest.mark.parametrize("step", STEPS)
def test_rescue_is_interrupted(step: str, victim: str, files: bool) -> None:
    scenario = lose_majority_of_files if files else lose_majority_of_volumes
    run(partial(scenario, step=step, victim=victim), files=files, seed=list(STEPS).index(step))


async def return_without_mds(site: Rescuer) -> None:
    survivor, *others = site.disks
    await site.create("/v", "abcd")
    await site.lose(*others)
    await site.rescue(*others)
    await site.until_rescued()
    for machine in site.world.mds:
        site.world.kill(machine.process, power=True)
    site.crash(survivor.process)
    await asyncio.sleep(4)
    site.start(*others)
    await asyncio.sleep(5)
    assert not any(each.serving for each in others), "a lost disk serves"
    # They remember it, even when they can reach nobody but each other.
    site.cut(others, [survivor])
    site.start(*others)
    await asyncio.sleep(5)
    assert not any(each.serving for each in others), "a lost disk serves"


def test_lost_disks_that_return_together_stop_without_an_mds() -> None:
    run(return_without_mds)


@slow
def test_lost_disks_that_have_elected_a_leader_in_isolation_change_nothing() -> None:
    async def scenario(site: Rescuer) -> None:
        survivor, *others = site.disks
        await site.create("/v", "abcd")
        site.allows_cut_off_leaders = True
        site.cut(others, [survivor, site, *site.world.mds])
        await asyncio.sleep(5)
        await site.rescue(*others)
        await site.until_rescued()
        await site.write("/v", "w..z")
        assert any(status.role is Role.LEADER for each in others for status in site.statuses(each))
        site.cut([], [])
        await site.until("the lost disks have stopped", lambda: not any(each.serving for each in others))
        await site.expect({"/v": "wbcz"})

    run(scenario)


@slow
def test_lost_disks_stay_lost_after_a_restore_of_older_metadata() -> None:
    async def scenario(site: Rescuer) -> None:
        _, *others = site.disks
        await site.create("/v", "abcd")
        backup = site.back_up_metadata()
        await site.lose(*others)
        await site.rescue(*others)
        await site.until_rescued()
        await site.write("/v", "w..z")
        await site.restore_metadata(backup)
        assert site.tables.lost == {site.ids[each] for each in others}
        site.start(*others)
        await asyncio.sleep(5)
        assert not any(each.serving for each in others)
        site.replace(*others)
        await site.accept("/v")
        await site.expect({"/v": "wbcz"})

    run(scenario)


@slow
def test_rescue_lets_a_restore_of_the_metadata_finish() -> None:
    async def scenario(site: Rescuer) -> None:
        _, *others = site.disks
        await site.create("/v", "abcd")
        device = await site.attach("/v")
        await site.lose(*others)
        waiting = asyncio.ensure_future(device.write(0, b"!" * BLOCK_SIZE))
        await retry_until_ready(lambda: metadata_backup.load(site.mds, site.back_up_metadata(), force=True))
        await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        await site.rescue(*others)
        await site.until_rescued()
        with pytest.raises(Fenced):
            await waiting
        site.replace(*others)
        await site.accept("/v")
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
@pytest.mark.parametrize("returns", [True, False])
def test_restore_gives_nothing_up_while_a_disk_that_the_backup_lacks_is_silent(returns: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        moved, *others = site.disks
        await site.create("/v", "abcd")
        backup = site.back_up_metadata()
        # This disk has no copysets, and tells the restore which disks there were.
        site.world.chunkservers.append(witness := MetaMachine(site.world, 9))
        site.start(witness)
        await site.lose(moved)
        await site.rescue(moved)
        site.replace(moved)
        await site.until("the copysets have moved", lambda: not site.tables.copysets_of.get(site.ids[moved]))
        await asyncio.sleep(5)
        unknown = moved.host.member_id
        await site.lose(*site.disks)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        reply = await site.rescue(*others)
        await asyncio.sleep(10)
        assert not site.tables.lost_copysets, "data was given up although a silent disk has it"
        assert {tuple(each.awaited) for each in reply.copysets} == {(unknown,)}
        if returns:
            site.start(moved)
            await site.until_rescued()
            await site.expect({"/v": "abcd"})
        else:
            await site.call(site.mds.topology.Rescue, pb.RescueRequest(disks=[str(unknown)]))
            await site.until("the restore ends", lambda: site.tables.lost_copysets and not site.tables.restore)

    run(scenario)


@slow
def test_rescue_during_a_restore_waits_for_a_member_that_the_backup_and_the_survivor_lack() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        # `current` takes the place of `former` in a copyset whose other members are then lost.
        current, *lost, former = sorted(site.disks, key=lambda each: len(site.statuses(each)))
        backup = site.back_up_metadata()
        site.stop(former)
        await site.until("the replicas have moved", lambda: not site.tables.copysets_of.get(site.ids[former]))
        await site.write("/v", "wxyz")
        await asyncio.sleep(1)
        await site.lose(current, *lost)
        site.start(former)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(*lost)
        await asyncio.sleep(10)
        site.start(current)
        await site.until_rescued()
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.expect({"/v": "wxyz"})

    run(scenario, disks=4, replicas=3)


@slow
def test_volume_is_reported_if_the_restored_metadata_and_the_survivor_both_lack_all_its_data() -> None:
    async def scenario(site: Rescuer) -> None:
        survivor, *others = site.disks
        await site.create("/v", "....")
        device = await site.attach("/v")
        await asyncio.sleep(1)
        # The survivor and its member of etcd are on one node.
        backup = site.back_up_metadata()
        site.stop(survivor)
        await device.write(0, b"a" * BLOCK_SIZE)
        await site.lose(*others)
        site.start(survivor)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        assert [each.name for each in (await site.rescue(*others)).volumes] == ["/v"]
        await site.until_rescued()
        site.replace(*others)
        await site.accept("/v")
        with pytest.raises(Fenced):
            await device.write(0, b"b" * BLOCK_SIZE)

    run(scenario)


async def adopt(site: Rescuer, found: filesystems_pb2.Filesystem) -> None:
    request = metadata_pb2.AdoptRequest(id=found.id, name=found.name, store=found.store, prefix=found.prefix)
    await lifecycle.adopt(site.connection, request)


@slow
@pytest.mark.parametrize("is_adopted", [False, True])
def test_file_system_is_reported_if_the_restored_metadata_and_the_survivor_both_lack_a_partition(
    is_adopted: bool,
) -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        created = await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await site.mount(1)
        await asyncio.sleep(1)
        if not is_adopted:
            backup = site.back_up_metadata()
        (record,) = site.tables.filesystems.values()
        (key,) = site.tables.copysets.keys() - set(record.partitions)
        survivor, *others = (each for each in site.disks if site.ids[each] in site.tables.copysets[key].members)
        assert set(site.tables.copysets[key].members).isdisjoint(site.tables.copysets[record.partitions[0]].members)
        site.stop(survivor)
        await partitions.grow(site.connection, FILESYSTEM, 2)
        assert key in site.tables.filesystems[record.id].partitions
        await site.lose(*others)
        site.start(survivor)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        assert [each.name for each in (await site.rescue(*others)).filesystems] == ([] if is_adopted else [FILESYSTEM])
        await site.until("the rescue ends", lambda: not (site.tables.restore or site.tables.rescuing))
        if is_adopted:
            await adopt(site, created)
        assert FILESYSTEM in site.reasons().get("data_rescued", "")
        assert not site.tables.mounts

    world = FilesWorld(5)
    world.storm = False
    world.ledger = SimpleNamespace(applied=lambda *_: None)  # The ledger would object to the loss of commands.
    world.chunkservers += [MetaMachine(world, number + 1) for number in range(6)]
    run_to_end(Rescuer(world, scenario, 3), simulated_files(world))


@slow
@pytest.mark.parametrize("missed_by", ["the survivor", "the survivor and the backup"])
def test_partition_that_was_missed_can_be_created_again_without_reusing_inode_numbers(missed_by: str) -> None:
    async def scenario(site: Rescuer) -> None:
        survivor, *others = site.disks

        async def create(name: str, partition: int = 0) -> int:
            await quotas.create(site.connection, FILESYSTEM, name, max_bytes=0, partition=partition)
            async with lifecycle.admin_access(site.connection, FILESYSTEM) as (_, metadata):
                return (await quotas.get(metadata, FILESYSTEM, name)).ino

        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await create("kept")
        await asyncio.sleep(1)
        backup = site.back_up_metadata()
        site.stop(survivor)
        await partitions.grow(site.connection, FILESYSTEM, 2)
        missed = await create("missed", partition=1)
        await site.lose(*others)
        site.start(survivor)
        if "backup" in missed_by:
            await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
            await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        await asyncio.sleep(3)
        await site.rescue(*others)
        await site.until_rescued()
        await partitions.grow(site.connection, FILESYSTEM, 2, recreate="backup" not in missed_by)
        assert await create("new", partition=1) > missed, "an inode number was issued twice"
        await quotas.usage(site.connection, FILESYSTEM, "kept")
        Disk(site.process)  # The check needs a temporary directory.
        assert not (await fsck.run(site.connection, FILESYSTEM)).problems

    run(scenario, files=True)


@slow
def test_partition_that_is_recreated_twice_does_not_reuse_inode_numbers() -> None:
    async def scenario(site: Rescuer) -> None:
        inos = []

        async def create(name: str) -> None:
            await quotas.create(site.connection, FILESYSTEM, name, max_bytes=0, partition=1)
            async with lifecycle.admin_access(site.connection, FILESYSTEM) as (_, metadata):
                inos.append((await quotas.get(metadata, FILESYSTEM, name)).ino)

        async def recreate_and_use() -> None:
            await partitions.grow(site.connection, FILESYSTEM, 2, recreate=True)
            await create(f"directory-{len(inos)}")

        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        for _ in range(2):
            await site.rescue_after(recreate_and_use)
            await site.until("the replicas are rebuilt", lambda: site.reasons().keys() <= {"data_rescued", "no_pool"})
        await recreate_and_use()
        assert len(set(inos)) == 3, "an inode number was issued twice"

    run(scenario, files=True)


@slow
def test_command_recreates_a_partition_to_which_the_root_still_refers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await quotas.create(cluster, FILESYSTEM, "kept", max_bytes=0)
        await site.rescue_after(partial(partitions.grow, cluster, FILESYSTEM, 2))
        # These stand for the names of a root whose survivor has missed nothing.
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            for name in (b"deleted", b"again", b"left"):
                await metadata.execute(ROOT_INO, AddReferral(name, 1, 1))
        (command,) = commands
        assert [each["directories"] for each in await command(cluster)] == [["kept"], []]
        await quotas.delete(cluster, FILESYSTEM, "deleted")
        await quotas.create(cluster, FILESYSTEM, "again", max_bytes=0, partition=1)
        assert [each["directories"] for each in await command(cluster)] == [["kept"], ["again"]]
        Disk(site.process)  # The check needs a temporary directory.
        assert not (await fsck.run(cluster, FILESYSTEM)).problems

    commands: list[Any] = []
    monkeypatch.setattr(filesystem_partitions, "run_on_cluster", lambda _, work: commands.append(work) or [])
    assert not CliRunner().invoke(app, ["fs", "partitions", FILESYSTEM, "--recreate"]).exit_code
    run(scenario, files=True)


@slow
def test_command_collects_no_orphans_until_the_rescue_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await site.rescue_after(partial(asyncio.sleep, 0))
        (command,) = commands
        Disk(site.process)  # The collection needs a temporary directory.
        with pytest.raises(FailedPrecondition, match="curve rescue --accept"):
            await command(site.connection)
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await command(site.connection)

    def keep_for_the_simulation(_config: object, work: object) -> tuple[int, OrphanReport, int]:
        commands.append(work)
        return 0, OrphanReport(names=[]), 0

    commands: list[Any] = []
    monkeypatch.setattr(filesystem_space, "run_on_cluster", keep_for_the_simulation)
    assert not CliRunner().invoke(app, ["fs", "gc", FILESYSTEM]).exit_code
    run(scenario, files=True)


@slow
def test_restores_and_commands_around_an_accepted_rescue_do_not_report_it_again() -> None:
    async def scenario(site: Rescuer) -> None:
        _, *others = site.disks
        await site.create("/v", "abcd")
        await site.lose(*others)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, site.back_up_metadata(), force=True))
        await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        await site.rescue(*others)
        await site.until_rescued()
        site.replace(*others)
        await asyncio.sleep(3)
        await site.rescue(*others)
        await site.accept("/v")
        await asyncio.sleep(10)
        backup = site.back_up_metadata()
        device = await site.attach("/v")
        assert not await site.restore_metadata(backup)
        await asyncio.sleep(5)
        assert not site.reasons()
        await device.write(0, b"b" * BLOCK_SIZE)

    run(scenario)


async def lose_three_of_five(site: Rescuer) -> None:
    """The more current of two survivors is down at first."""
    behind, current, *others = sorted(site.disks, key=site.ids.get)
    await site.create("/v", "abcd")
    site.stop(behind)
    await site.write("/v", "wxyz")
    await asyncio.sleep(1)
    await site.lose(current, *others)
    site.start(behind)
    await asyncio.sleep(3)
    reply = await site.rescue(*others)
    assert {tuple(each.awaited) for each in reply.copysets} == {(site.ids[current],)}, "a survivor is not awaited"
    await asyncio.sleep(15)
    assert not site.rescues()
    site.start(current)
    site.replace(*others)
    await site.accept("/v")
    await site.expect({"/v": "wxyz"})


@slow
def test_most_current_of_two_survivors_is_awaited_and_chosen() -> None:
    run(lose_three_of_five, disks=5)


async def finish_move_without_mds(site: Rescuer, target: StorageMachine) -> None:
    """Wait until a replica begins to move to `target`, and let the move finish while no MDS runs."""
    while not any(site.ids[target] in each.membership.learners for each in site.statuses(target)):
        await asyncio.sleep(0.0005)
    for machine in site.world.mds:
        site.world.kill(machine.process, power=True)
    await asyncio.sleep(3)


@slow
def test_rescue_waits_for_a_member_that_has_joined_while_the_mds_and_the_survivor_were_down() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        # `current` takes the place of `former` in a copyset whose other members are then lost.
        current, *lost, former = sorted(site.disks, key=lambda each: len(site.statuses(each)))
        site.stop(former)
        await site.write("/v", "wxyz")
        await finish_move_without_mds(site, current)
        assert [site.ids[current] in each.membership.voters for each in site.statuses(current)] == [True, True]
        await site.lose(current, *lost)
        site.start(former, *site.world.mds)
        await asyncio.sleep(10)
        await site.rescue(*lost)
        await asyncio.sleep(10)
        site.start(current)
        await site.until_rescued()
        await site.expect({"/v": "wxyz"})

    run(scenario, disks=4, replicas=3)


@slow
def test_leader_that_has_just_removed_itself_is_a_survivor() -> None:
    async def scenario(site: Rescuer) -> None:
        former, new = site.disks
        await site.create("/v", "abcd")
        drain = pb.SetChunkServerStateRequest(chunkserver_id=site.ids[former], admin=pb.ADMIN_STATE_PENDING)
        await site.call(site.mds.topology.SetChunkServerState, drain)
        await finish_move_without_mds(site, new)
        [moved] = [each.group for each in site.statuses(former) if each.membership.voters == (site.ids[new],)]
        await site.lose(new)
        site.start(*site.world.mds)
        await asyncio.sleep(10)
        await site.rescue(new)
        await asyncio.sleep(20)
        assert moved in {each.group for each in site.statuses(former)}, "the last replica was deleted"
        assert [each.role for each in site.statuses(former)] == [Role.LEADER]
        assert "/v" in site.reasons()["data_rescued"]

    run(scenario, disks=2, replicas=1)


@slow
def test_rescue_does_not_wait_for_a_former_member_of_a_copyset_that_was_new_in_the_backup() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.call(site.mds.topology.DeletePool, pb.DeletePoolRequest(name="default"))
        await site.call(site.mds.topology.CreatePool, pb.CreatePoolRequest(name="default", replicas=3, copysets=2))
        backup = site.back_up_metadata()
        await site.until("all replicas exist", lambda: not site.tables.unestablished)
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        _, *lost, former = sorted(site.disks, key=lambda each: len(site.statuses(each)))
        site.stop(former)
        await site.until("the replicas have moved", lambda: not site.tables.copysets_of.get(site.ids[former]))
        site.start(former)
        await site.until("its replicas are removed", lambda: former.serving and not site.statuses(former))
        await site.lose(*lost)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(*lost)
        await site.until_rescued()
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.expect({"/v": "abcd"})

    run(scenario, disks=4, replicas=3)


@slow
def test_restore_ends_although_a_lost_copyset_had_left_all_the_disks_that_the_backup_names() -> None:
    async def scenario(site: Rescuer) -> None:
        former, new = site.disks
        await site.create("/v", "abcd")
        backup = site.back_up_metadata()
        request = partial(pb.SetChunkServerStateRequest, chunkserver_id=site.ids[former])
        await site.call(site.mds.topology.SetChunkServerState, request(admin=pb.ADMIN_STATE_PENDING))
        await finish_move_without_mds(site, new)
        site.start(*site.world.mds)
        await site.call(site.mds.topology.SetChunkServerState, request(admin=pb.ADMIN_STATE_READWRITE))
        await site.until("the old replica is removed", lambda: not site.statuses(former))
        await site.lose(new)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(new)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert len(site.tables.lost_copysets) == 2

    run(scenario, disks=2, replicas=1)


async def move_copysets_away(site: Rescuer, former: list[StorageMachine]) -> None:
    """Move all replicas off the `former` disks, by stopping one at a time. The disks stay down."""
    for machine in former:
        site.stop(machine)
        await site.until("the replicas have moved", partial(is_unused, site, machine))


def is_unused(site: Rescuer, machine: StorageMachine) -> bool:
    return not site.tables.copysets_of.get(site.ids[machine])


async def keep_offline_members(site: Rescuer) -> None:
    """Turn off the scheduler that replaces the members of a copyset that are offline."""
    await site.call(site.mds.schedule.SetScheduler, pb.SetSchedulerRequest(name="recover", enabled=False))


async def begin_recreating_pool(site: Rescuer) -> asyncio.Task[pb.PoolReply]:
    """Replace the pool by one with a single copyset, and return the running call as soon as the pool is stored."""
    await site.call(site.mds.topology.DeletePool, pb.DeletePoolRequest(name="default"))
    pool = pb.CreatePoolRequest(name="default", replicas=3, copysets=1)
    creation = asyncio.create_task(site.call(site.mds.topology.CreatePool, pool))
    while not (site.tables.unestablished and site.tables.pool_named("default").complete):
        await asyncio.sleep(0.0005)
    return creation


async def recreate_pool(site: Rescuer) -> tuple[dict[str, bytes], list[StorageMachine], list[StorageMachine]]:
    """Create a pool with one copyset. Return a backup in which that is new, its members, and the other disks."""
    creation = await begin_recreating_pool(site)
    backup = site.back_up_metadata()
    await creation
    await site.until("all replicas exist", lambda: not site.tables.unestablished)
    others = [each for each in site.disks if is_unused(site, each)]
    return backup, [each for each in site.disks if each not in others], others


@slow
@pytest.mark.parametrize("backup_has_copyset", [True, False])
def test_restore_ends_although_only_a_former_member_has_a_replica(backup_has_copyset: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        _, former, current = await recreate_pool(site)
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        if backup_has_copyset:
            backup = site.back_up_metadata()
        stale, *emptied = former
        await move_copysets_away(site, former)
        site.start(*emptied)
        await site.until("their replicas are removed", lambda: all(m.serving and not site.statuses(m) for m in emptied))
        await site.lose(*current)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        site.start(stale)
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(*current)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.accept("/v")
        await site.expect({"/v": "abcd"})

    run(scenario, disks=6, replicas=3)


@slow
def test_restore_creates_no_empty_replicas_of_a_copyset_whose_members_are_all_silent() -> None:
    async def scenario(site: Rescuer) -> None:
        backup, (survivor, *former), lost = await recreate_pool(site)
        await site.create("/v", "abcd")
        await move_copysets_away(site, former)
        site.start(*former)
        await site.until("their replicas are removed", lambda: all(m.serving and not site.statuses(m) for m in former))
        await site.lose(survivor, *lost)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await asyncio.sleep(15)
        site.start(survivor)
        await asyncio.sleep(5)
        await site.rescue(*lost)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.expect({"/v": "abcd"})

    run(scenario, disks=5, replicas=3)


@slow
@pytest.mark.parametrize("returns", [True, False])
def test_restore_gives_a_stale_member_no_quorum_with_an_empty_replica(returns: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        backup, (stale, former, member), [new] = await recreate_pool(site)
        await site.create("/v", "abcd")
        await asyncio.sleep(1)
        site.stop(former)
        # The member misses the move, which the others finish when the former one is back.
        while site.ids[new] not in site.world.term().context.operations.by_target:
            await asyncio.sleep(0.0005)
        site.stop(stale)
        site.start(former)
        await site.until("its replica is removed", lambda: former.serving and not site.statuses(former))
        await site.write("/v", "wxyz")
        await site.lose(member, new)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        site.start(stale)
        await asyncio.sleep(20)
        if returns:
            site.start(member, new)
        else:
            await site.rescue(member, new)
        await site.until("the restore ends", lambda: not site.tables.restore)
        assert await site.read("/v") == "wxyz" or "/v" in site.reasons().get("data_rescued", ""), "writes are missing"

    run(scenario, disks=4, replicas=3)


@slow
def test_restore_creates_no_empty_replicas_after_the_only_member_that_had_reported_is_lost() -> None:
    async def scenario(site: Rescuer) -> None:
        backup, (survivor, *former), (first, second) = await recreate_pool(site)
        await site.create("/v", "abcd")
        await move_copysets_away(site, former)
        site.start(*former)
        await site.until("their replicas are removed", lambda: all(m.serving and not site.statuses(m) for m in former))
        await site.lose(survivor, second)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.lose(first)
        await site.rescue(first)
        await asyncio.sleep(10)
        site.start(survivor)
        await asyncio.sleep(5)
        await site.rescue(second)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.expect({"/v": "abcd"})

    run(scenario, disks=5, replicas=3)


async def recreate_pool_partly(
    site: Rescuer, created: int
) -> tuple[dict[str, bytes], list[StorageMachine], list[StorageMachine]]:
    """Do what `recreate_pool` does, but stop all disks except the last `created` members before any has a replica."""
    creation = await begin_recreating_pool(site)
    backup = site.back_up_metadata()
    others = [each for each in site.disks if is_unused(site, each)]
    members = [each for each in site.disks if each not in others]
    site.stop(*members[: 3 - created], *others)
    await creation
    return backup, members, others


def test_member_that_missed_the_creation_of_a_copyset_with_data_creates_no_empty_voter() -> None:
    async def scenario(site: Rescuer) -> None:
        _, (absent, *members), _ = await recreate_pool_partly(site, created=2)
        await site.create("/v", "abcd")
        await site.lose(*members)
        site.start(absent)
        await asyncio.sleep(10)
        assert absent.serving and not site.statuses(absent)
        site.start(*members)
        await site.expect({"/v": "abcd"})

    run(scenario, disks=3, replicas=3)


def test_member_that_missed_the_creation_of_a_copyset_gets_a_replica_when_it_returns() -> None:
    async def scenario(site: Rescuer) -> None:
        _, (absent, stopped, _), _ = await recreate_pool_partly(site, created=2)
        await site.create("/v", "abcd")
        site.start(absent)
        await site.until("it has a replica", lambda: site.statuses(absent) and not site.reasons())
        await site.lose(stopped)
        await site.expect({"/v": "abcd"})

    run(scenario, disks=3, replicas=3)


@slow
@pytest.mark.parametrize(
    ("created", "lost_members", "lost_others"), [(0, 0, 0), (0, 0, 3), (1, 0, 3), (0, 2, 0), (1, 1, 0), (2, 1, 0)]
)
def test_restore_ends_although_a_copyset_is_partly_created(created: int, lost_members: int, lost_others: int) -> None:
    async def scenario(site: Rescuer) -> None:
        backup, members, others = await recreate_pool_partly(site, created)
        lost = members[3 - lost_members :] + others[:lost_others]
        await site.lose(*members[3 - created :])
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        site.start(*(each for each in site.disks if each not in lost))
        await asyncio.sleep(10)
        if lost:
            await site.rescue(*lost)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await site.until("the cluster is healthy", lambda: not site.reasons())
        await site.create("/v", "abcd")

    run(scenario, disks=6, replicas=3)


async def expect_reported_loss(site: Rescuer, *, backup_has_volume: bool) -> None:
    """Wait for the end of a restore, and check that it has reported the loss of /v, which never reads as zeros."""
    await site.until("the restore ends", lambda: not site.tables.restore)
    assert restore_findings.may_miss_data(site.tables)
    await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
    await asyncio.sleep(5)
    with pytest.raises(DataLost if backup_has_volume else NotFound):
        await site.expect({"/v": "abcd"})


@slow
@pytest.mark.parametrize("backup_has_volume", [True, False])
def test_restore_gives_up_a_partly_created_copyset_that_has_moved_to_lost_disks(backup_has_volume: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        backup, former, lost = await recreate_pool_partly(site, created=2)
        await site.create("/v", "abcd")
        if backup_has_volume:
            backup = site.back_up_metadata()
        site.start(*lost)
        await site.until("the member is replaced", partial(is_unused, site, former[0]))
        await move_copysets_away(site, former[1:])
        site.start(*former)
        await site.until("their replicas are removed", lambda: all(m.serving and not site.statuses(m) for m in former))
        await site.lose(*lost)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(*lost)
        await expect_reported_loss(site, backup_has_volume=backup_has_volume)

    run(scenario, disks=6, replicas=3)


@slow
@pytest.mark.parametrize("backup_has_volume", [True, False])
@pytest.mark.parametrize("returns", [True, False])
def test_restore_gives_a_member_that_has_never_started_no_quorum_with_a_former_one(
    returns: bool, backup_has_volume: bool
) -> None:
    async def scenario(site: Rescuer) -> None:
        await keep_offline_members(site)
        backup, (absent, former, member), [new] = await recreate_pool_partly(site, created=2)
        site.start(new)
        drain = pb.SetChunkServerStateRequest(chunkserver_id=site.ids[former], admin=pb.ADMIN_STATE_PENDING)
        await site.call(site.mds.topology.SetChunkServerState, drain)
        await site.until("its replica is removed", lambda: not site.statuses(former))
        await site.create("/v", "abcd")
        if backup_has_volume:
            backup = site.back_up_metadata()
        assert not is_unused(site, absent)
        await site.lose(member, new)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        site.start(absent)
        await asyncio.sleep(15)
        if not returns:
            await site.rescue(member, new)
            await expect_reported_loss(site, backup_has_volume=backup_has_volume)
            return
        site.start(member, new)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await asyncio.sleep(5)
        await site.expect({"/v": "abcd"})

    run(scenario, disks=4, replicas=3)


@slow
def test_former_member_that_is_added_again_gives_a_stale_member_no_quorum() -> None:
    async def scenario(site: Rescuer) -> None:
        _, (stale, former, member), [new] = await recreate_pool(site)
        await site.create("/v", "abcd")
        device = await site.open("/v")
        await asyncio.sleep(1)
        site.stop(former)
        while not any(each.membership.learners for each in site.statuses(member)):
            await asyncio.sleep(0.0005)
        # One member misses the move, and the new one is slow enough that data is written meanwhile.
        site.stop(stale, new)
        site.start(former)
        for _ in range(4):
            await device.write(64 * KiB, b"x" * 16 * KiB)
        await device.close()
        site.start(new)
        await site.until("the replica has moved", partial(is_unused, site, former))
        await site.write("/v", "wxyz")
        # A restarted leader reads the log from its disk, and sends it in several messages.
        site.crash(member.process)
        site.crash(new.process)
        # The former member replaces the stale one. The others fail when it has received a part of the log.
        for is_joining in (False, True):
            while any(each.last_index > 10 for each in site.statuses(former)) != is_joining:
                await asyncio.sleep(0.0005)
        site.cut([former, stale], [member, new])
        await asyncio.sleep(0.1)
        site.stop(member, new)
        site.cut([], [])
        site.start(stale)
        await asyncio.sleep(10)
        site.start(member, new)
        await asyncio.sleep(10)
        await site.expect({"/v": "wxyz"})

    run(scenario, disks=4, replicas=3)


@slow
def test_second_rescue_after_the_new_member_is_lost_during_its_addition() -> None:
    async def scenario(site: Rescuer) -> None:
        survivor, second, third = site.disks
        await site.create("/v", "abcd")
        await site.lose(second, third)
        await site.rescue(second, third)
        await site.until_rescued()
        site.replace(second)
        # In joint consensus, the survivor needs a member that the copyset's record does not have yet.
        while not any(each.membership.outgoing for each in site.statuses(survivor)):
            await asyncio.sleep(0.0005)
        member = second.host.member_id
        await site.lose(second)
        await site.call(site.mds.topology.Rescue, pb.RescueRequest(disks=[str(member)]))
        site.replace(second, third)
        await site.accept("/v")
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
def test_idle_survivor_keeps_its_uncommitted_large_write() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "a..d")
        device = await site.attach("/v")
        await site.until("the groups hibernate", lambda: all(each.hibernating for each in site.statuses(site.survivor)))
        segment = next(iter(site.tables.segments.values()))[0]
        leader = site.world.term().context.monitor.leaders[segment.pool, segment.copyset_ids()[0]].leader
        others = [each for each in site.disks if site.ids[each] != leader]
        site.stop(*others)
        write = asyncio.ensure_future(device.write(BLOCK_SIZE, b"x" * 64 * KiB))
        await asyncio.sleep(4)
        await site.rescue(*others)
        site.replace(*others)
        await site.accept("/v")
        with pytest.raises(Fenced):
            await write
        await site.expect({"/v": "ax.d"})

    run(scenario)


def test_disks_that_work_are_refused_and_nothing_happens_by_itself() -> None:
    async def scenario(site: Rescuer) -> None:
        _, second, third = site.disks
        await site.create("/v", "abcd")
        with pytest.raises(FailedPrecondition, match="it is online"):
            await site.rescue(second)
        with pytest.raises(NotFound):
            await site.call(site.mds.topology.Rescue, pb.RescueRequest(disks=["99"]))
        site.cut([second], site.world.mds)
        await asyncio.sleep(4)
        with pytest.raises(FailedPrecondition, match="still hears from it"):
            await site.rescue(second)
        site.cut([], [])

        # The loss of a minority touches no volume.
        await site.lose(third)
        reply = await site.rescue(third)
        assert (reply.copysets_with_quorum, len(reply.volumes)) == (2, 0)
        await site.lose(second)
        await asyncio.sleep(12)
        assert [each.id for each in (await site.rescue(dry_run=True)).candidates] == [site.ids[second]]
        assert not site.rescues()
        site.start(second)
        site.replace(third)
        await site.until("the cluster is healthy", lambda: not site.reasons())
        await site.expect({"/v": "abcd"})

    run(scenario)


@slow
@pytest.mark.parametrize("is_restored", [False, True])
def test_retained_disk_cache_does_not_mistake_a_lost_write_for_a_later_one(is_restored: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        ino = await create_file(await site.mount(1), "file")
        cache_keys = []

        async def write(number: int, data: bytes) -> None:
            mount = await site.mount(number)
            inode = (await mount.execute(ino, Write(ino, [Slice(0, len(data), data=data)], 0))).inode
            described = await site.call(site.mds.filesystems.Get, filesystems_pb2.NameRequest(name=FILESYSTEM))
            cache_keys.append((filesystem_identity(described), ContentStamp.of(inode)))

        backup = site.back_up_metadata()
        await site.rescue_after(partial(write, 2, b"lost"))
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        if is_restored:
            await site.restore_metadata(backup)
        await write(3, b"good")
        assert cache_keys[0] != cache_keys[1], "a node would serve the lost write from its cache"

    run(scenario, files=True)


@slow
def test_restore_of_metadata_from_before_a_rescue_does_not_accept_it_for_a_file_system() -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        backup = site.back_up_metadata()
        await site.rescue_after(partial(create_file, await site.mount(1), "missed"))
        await site.restore_metadata(backup)
        assert FILESYSTEM in site.reasons().get("data_rescued", "")
        # The restored metadata lacks the rescue, so the MDS repeats its last steps.
        await site.until_rescued()
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await site.restore_metadata(site.back_up_metadata())
        assert "data_rescued" not in site.reasons()

    run(scenario, files=True)


@slow
def test_restore_of_metadata_from_before_a_rescue_does_not_accept_it_for_a_volume() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abc.")
        backup = site.back_up_metadata()
        await site.rescue_after(partial(site.write, "/v", "..xy"))
        await site.restore_metadata(backup)
        assert "/v" in site.reasons().get("data_rescued", "")

    run(scenario)


@slow
def test_file_system_that_is_adopted_after_a_rescue_is_reported_and_gets_new_disk_caches() -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        before = await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await site.rescue_after(partial(create_file, await site.mount(1), "missed"))
        assert "filesystem_found" in await site.restore_metadata(backup)
        await adopt(site, before)
        after = await site.call(site.mds.filesystems.Get, filesystems_pb2.NameRequest(name=FILESYSTEM))
        assert FILESYSTEM in site.reasons().get("data_rescued", "")
        assert after.history != before.history

    run(scenario, files=True)


@slow
def test_rescue_ends_the_mounts_of_a_file_system_that_awaits_its_adoption() -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            mounts.append(await site.mount(1))
            await create_file(mounts[0], "missed")
            assert "filesystem_found" in await site.restore_metadata(backup)

        backup = site.back_up_metadata()
        created = await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        mounts: list[RemoteMetadataClient] = []
        await site.rescue_after(missed)
        # Without this reason, the operator would let scheduled snapshots expire.
        assert str(created.id) in site.reasons().get("data_rescued", "")
        with pytest.raises(Fenced):
            await create_file(mounts[0], "late")
        await adopt(site, created)
        renewal = filesystems_pb2.MountRequest(
            name=FILESYSTEM, mount=filesystems_pb2.Mount(id=1, node="node", path="/mnt"), again=True
        )
        with pytest.raises(NotFound, match="released"):
            await site.call(site.mds.filesystems.OpenMount, renewal)

    run(scenario, files=True)


@slow
def test_snapshot_that_has_outlived_its_volume_is_reported() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")

        async def missed() -> None:
            await site.write("/v", "wxyz")
            await site.snapshot("/v@s")
            await site.delete("/v", keep_snapshots=True)

        (volume,) = site.tables.homes
        await site.rescue_after(missed)
        await site.expect({f"{volume}@s": "abcd"})
        await site.accept("/v")

    run(scenario)


@slow
def test_volume_that_is_back_in_the_trash_after_a_rescue_is_reported_and_kept() -> None:
    async def scenario(site: Rescuer) -> None:
        survivor, *others = site.disks
        await site.create("/v", "abcd")
        (volume,) = site.tables.homes
        await site.call(site.mds.namespace.DeleteVolume, pb.DeleteVolumeRequest(volume=pb.VolumeRef(id=volume)))
        await asyncio.sleep(2)
        backup = site.back_up_metadata()
        site.stop(survivor)
        await site.call(site.mds.namespace.RecoverVolume, pb.RecoverVolumeRequest(volume=pb.VolumeRef(id=volume)))
        await site.lose(*others)
        site.start(survivor)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "curve rescue" in site.world.term().restore.status)
        await site.rescue(*others)
        await site.until_rescued()
        site.replace(*others)
        await asyncio.sleep(20)
        await site.accept("the deleted /v")
        await asyncio.sleep(2)
        await site.call(site.mds.namespace.RecoverVolume, pb.RecoverVolumeRequest(volume=pb.VolumeRef(id=volume)))
        await site.expect({"/v": "abcd"})

    run(scenario)


async def put_into_trash(site: Rescuer) -> pb.VolumeRef:
    """Create /v and delete it, with a retention time that outlasts the test."""
    context = site.world.term().context
    context.config = context.config.model_copy(update={"trash_retention": 3600})
    await site.create("/v", "abcd")
    (volume,) = (pb.VolumeRef(id=each) for each in site.tables.homes)
    await site.call(site.mds.namespace.DeleteVolume, pb.DeleteVolumeRequest(volume=volume))
    return volume


async def until_trash_is_measured(site: Rescuer) -> None:
    await site.until("the trash is measured", lambda: not site.world.term().space.ledger.totals("default").estimates)


@slow
@pytest.mark.parametrize("lost", [1, 2])
def test_trash_is_not_purged_because_lost_disks_leave_the_pool_without_capacity(
    monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    async def scenario(site: Rescuer) -> None:
        volume = await put_into_trash(site)
        await until_trash_is_measured(site)
        await site.lose(*site.disks[:lost])
        await site.rescue(*site.disks[:lost])
        await asyncio.sleep(10)
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await until_trash_is_measured(site)
        await asyncio.sleep(SEGMENT_LIMIT_INTERVAL + 1)
        site.replace(*site.disks[:lost])
        await site.until("the replicas are rebuilt", lambda: not site.reasons())
        await site.call(site.mds.namespace.RecoverVolume, pb.RecoverVolumeRequest(volume=volume))
        await site.expect({"/v": "abcd"})

    monkeypatch.setattr(trash, "_MIN_SEGMENTS_BYTES", 0)
    run(scenario)


@slow
def test_declaring_one_disk_of_three_lost_leaves_room_for_new_and_recovered_volumes() -> None:
    async def scenario(site: Rescuer) -> None:
        volume = await put_into_trash(site)
        await until_trash_is_measured(site)
        capacity = site.world.term().space.installed_capacity("default")
        await site.lose(site.disks[0])
        await site.rescue(site.disks[0])
        await asyncio.sleep(10)
        assert site.world.term().space.installed_capacity("default") == capacity
        await site.call(site.mds.namespace.RecoverVolume, pb.RecoverVolumeRequest(volume=volume))
        await site.create("/new", "efgh")
        await site.expect({"/v": "abcd", "/new": "efgh"})

    run(scenario)


@slow
def test_rescued_volume_in_the_trash_gives_up_its_space_only_after_the_acceptance() -> None:
    async def scenario(site: Rescuer) -> None:
        volume = await put_into_trash(site)
        await site.rescue_after(partial(asyncio.sleep, 0))
        await site.until("the replicas are rebuilt", lambda: site.reasons().keys() == {"data_rescued"})
        term = site.world.term()
        await until_trash_is_measured(site)
        factor = (2 * GiB + BLOCK_SIZE) / term.space.installed_capacity("default")
        term.context.config = term.context.config.model_copy(update={"over_provisioning": factor})
        with pytest.raises(PoolFull, match="curve volume purge"):
            await site.create("/new", "....")
        await site.accept("the deleted /v")
        await until_trash_is_measured(site)
        await site.create("/new", "....")
        await site.until("it is purged", lambda: volume.id not in site.tables.entries)

    run(scenario)


@slow
@pytest.mark.parametrize("lost", [1, 2])
def test_lost_disks_do_not_lower_the_size_from_which_the_trash_of_files_is_limited(
    monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    async def scenario(site: Rescuer) -> None:
        async def find_limit() -> int:
            pools = await site.call(site.mds.topology.ListPools, pb.Empty())
            return growth.reported_limit(KiB, 2 * KiB, "default", pools, StoreSpace(100, 10, 100))

        assert await find_limit() == 2 * KiB
        await site.lose(*site.disks[:lost])
        await site.rescue(*site.disks[:lost])
        await asyncio.sleep(10)
        assert await find_limit() == 2 * KiB

    # Simulated disks are smaller than the step by which a store grows.
    monkeypatch.setattr(growth, "GiB", KiB)
    run(scenario)


def start_worker(site: Rescuer, **settings: float) -> None:
    site.world.workers.append(worker := WorkerMachine(site.world, "worker"))
    worker._config = worker._config.model_copy(update=settings)
    site.start(worker)


@slow
def test_shared_pvc_that_is_back_in_the_trash_after_a_rescue_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        async def list_trash() -> list[str]:
            async with lifecycle.admin_access(site.connection, FILESYSTEM) as (_, metadata):
                return [each.path.name for each in await file_trash.list_items(metadata)]

        async def recover() -> None:
            async with open_session(site.connection, FILESYSTEM) as session:
                (item,) = await file_trash.list_items(session.metadata)
                await undelete.restore(session.metadata, [item], item.path, item.path)
            assert not await list_trash()

        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await quotas.create(site.connection, FILESYSTEM, "pvc", max_bytes=GiB)
        await quotas.delete(site.connection, FILESYSTEM, "pvc")
        await site.rescue_after(recover)
        start_worker(site)
        await asyncio.sleep(20)
        assert await list_trash() == ["pvc"]
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await asyncio.sleep(8)
        assert await list_trash() == ["pvc"], "its retention time begins again"
        await asyncio.sleep(20)
        assert not await list_trash()

    monkeypatch.setattr(trash_ops, "QUOTA_DIR_RETENTION_MS", 10_000)
    run(scenario, files=True)


async def create_orphan(site: Rescuer, mount: RemoteMetadataClient) -> None:
    """Store an object to which its file does not refer, as if a survivor had missed the write."""
    name = f"{1:016x}/{await create_file(mount, 'file')}_1_0_4"
    async with open_session(site.connection, FILESYSTEM) as session:
        await session.stores.client(0).put(name, b"data")


async def expect_orphan_until_acceptance(site: Rescuer) -> None:
    start_worker(site)
    await asyncio.sleep(20)
    assert not site.world.counts["orphans deleted"], "an object was deleted although the rescue is not accepted"
    await site.call(site.mds.topology.AcceptRescue, pb.Empty())
    await site.until("the object is deleted", lambda: site.world.counts["orphans deleted"])


@slow
def test_objects_of_files_that_a_rescue_has_lost_stay_until_it_is_accepted() -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await create_orphan(site, await site.mount(1))
        await site.rescue_after(partial(asyncio.sleep, 0))
        await expect_orphan_until_acceptance(site)

    run(scenario, files=True)


@slow
def test_restore_of_a_backup_with_newer_members_than_the_survivor_had_does_not_accept_the_rescue() -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        mount = await site.mount(1)
        await asyncio.sleep(1)
        survivor = next(each for each in site.disks if len(site.tables.copysets_of[site.ids[each]]) == 2)
        others = [each for each in site.disks if each is not survivor]
        older = site.back_up_metadata()
        site.stop(survivor)
        await create_orphan(site, mount)
        await site.until("the survivor is replaced", lambda: not site.tables.copysets_of.get(site.ids[survivor]))
        newer = site.back_up_metadata()
        await site.lose(*others)
        site.start(survivor)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, older, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        await site.rescue(*others)
        await site.until_rescued()
        # The finding `data_missing` advises this.
        assert "data_missing" in {kind for kind, _ in site.tables.findings}
        await site.restore_metadata(newer)
        await expect_orphan_until_acceptance(site)

    run(scenario, files=True, disks=4, replicas=3)


@slow
def test_restore_does_not_accept_the_rescue_of_a_new_copyset_that_has_no_leader() -> None:
    async def scenario(site: Rescuer) -> None:
        def machines_of(key: tuple[int, int]) -> list[MetaMachine]:
            return [each for each in site.world.metaservers if ids[each] in site.tables.copysets[key].members]

        pool = pb.CreatePoolRequest(name="fs_meta", kind=pb.POOL_KIND_META, replicas=3)
        await site.until("all disks have registered", lambda: all(each.serving for each in site.world.metaservers))
        await retry_until_ready(lambda: site.mds.topology.CreatePool(pool, timeout=10))
        await site.until("all replicas exist", lambda: not site.tables.unestablished)
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await create_orphan(site, mount := await site.mount(1))
        await mount.execute(ROOT_INO, EndSession())
        backup = site.back_up_metadata()
        old = set(site.tables.copysets)
        site.world.chunkservers += (added := [MetaMachine(site.world, number) for number in (7, 8, 9)])
        site.start(*added)
        await site.until("the pool has grown", lambda: site.tables.copysets.keys() - old)
        await asyncio.sleep(20)
        ids = {each: each.host.member_id for each in site.world.metaservers}
        await partitions.grow(site.connection, FILESYSTEM, 12)
        shared = defaultdict(list)
        for key in site.tables.copysets:
            for pair in combinations(machines_of(key), 2):
                shared[pair].append(key)
        lost, key = next((pair, keys[0]) for pair, keys in shared.items() if len(keys) == 1 and keys[0] not in old)
        await site.lose(*lost)
        await site.rescue(*lost)
        await site.until("the replicas are rebuilt", lambda: site.reasons().keys() == {"data_rescued"})

        third, down, _ = machines_of(key)
        await site.lose(third, down)
        await site.rescue(third)
        await asyncio.sleep(2)
        await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
        await site.until("the restore waits", lambda: "rescue" in site.world.term().restore.status)
        site.start(down)
        await site.until("the restore ends", lambda: not site.tables.restore)
        await expect_orphan_until_acceptance(site)

    run(scenario, intact_metaservers=3)


@slow
def test_snapshot_whose_commit_a_rescue_has_lost_stays_until_it_is_accepted() -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await create_file(await site.mount(1), "file")
        start_worker(site)
        async with open_session(cluster, FILESYSTEM) as session, capture.temporary(session, None) as taken:
            taken.name = "nightly"
            pages = [each async for each in catalog.read_pages(session.metadata, taken, taken.trees[0])]
            await site.rescue_after(partial(session.metadata.execute, ROOT_INO, CommitSnapshot(taken)))
        await asyncio.sleep(20)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            assert [each.id for each in await snapshot_list.list_all(metadata, unnamed=True)] == [taken.id]
            assert [each async for each in catalog.read_pages(metadata, taken, taken.trees[0])] == pages
            await site.call(site.mds.topology.AcceptRescue, pb.Empty())
            await asyncio.sleep(10)
            assert not await snapshot_list.list_all(metadata, unnamed=True)

    run(scenario, files=True)


@slow
def test_clone_whose_end_a_rescue_has_lost_stays_until_it_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        finish = restore._finish
        monkeypatch.setattr(restore, "_finish", lambda *given: site.rescue_after(partial(finish, *given)))
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await create_file(await site.mount(1), "file")
        async with open_session(cluster, FILESYSTEM) as session:
            await restore.clone(session, None, restore.Target("pvc"))
        start_worker(site)
        await asyncio.sleep(20)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            assert [each.usage.files for each in await quotas.list_records(metadata, ROOT_INO)] == [2]
            await site.call(site.mds.topology.AcceptRescue, pb.Empty())
            await asyncio.sleep(10)
            assert not (await metadata.query(ROOT_INO, ListAbandonedRestores())).inos

    run(scenario, files=True)


async def create_file_with_objects(site: Rescuer, path: str = "/store") -> tuple[Inode, set[str]]:
    """Create a file system with a store on a volume, and a file in it. Return the file and the names of its objects."""
    cluster = site.connection
    objects = site.world.store.objects
    pool = pb.CreatePoolRequest(name="fs_meta", kind=pb.POOL_KIND_META, replicas=3, copysets=1)
    await retry_until_ready(lambda: site.mds.topology.CreatePool(pool, timeout=10))
    await site.until("all replicas exist", lambda: not site.tables.unestablished)
    # The simulated store stands for the contents of this volume.
    volume = pb.CreateVolumeRequest(path=path, size=2 * GiB, labels={VOLUME_LABEL: FILESYSTEM})
    await site.call(site.mds.namespace.CreateVolume, volume)
    await site.write(path, "abcd")
    await lifecycle.create(cluster, FILESYSTEM, store="/store", options={}, retention=lifecycle.MIN_RETENTION)
    mount = await site.mount(1)
    file = await create_file(mount, "file")
    data = b"x" * 64 * KiB
    checksum = crc32c(data).to_bytes(4, "little")
    slices = [Slice(number * len(data), len(data), SliceObjects(1, number + 1, checksum)) for number in range(4)]
    originals = {each.objects.name(file, 0) for each in slices}
    objects.update(dict.fromkeys(originals, data))
    return (await mount.execute(file, Write(file, slices, 0))).inode, originals


async def compact_before_rescue_of_store(site: Rescuer) -> set[str]:
    """Compact a file while the survivor of the store's volume is down, and return the names of its old objects."""
    cluster = site.connection
    objects = site.world.store.objects
    inode, originals = await create_file_with_objects(site)
    before = set(objects)

    async def compact() -> None:
        async with open_session(cluster, FILESYSTEM) as session:
            await Compactor(session, TokenBucket(0, 0.0)).compact_tree(inode, 1)

    await site.rescue_after(compact)
    (replacement,) = objects.keys() - before
    del objects[replacement]
    # The search for orphans would notice the missing objects, which ends a simulation.
    start_worker(site, orphan_interval_seconds=0)
    await asyncio.sleep(3 * lifecycle.MIN_RETENTION)
    return originals


@slow
def test_objects_whose_replacements_a_rescue_of_the_store_has_lost_stay_until_it_is_accepted() -> None:
    async def scenario(site: Rescuer) -> None:
        originals = await compact_before_rescue_of_store(site)
        assert originals <= site.world.store.objects.keys()
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await site.until("they are deleted", lambda: originals.isdisjoint(site.world.store.objects))

    run(scenario, intact_metaservers=3)


@slow
def test_full_store_loses_its_garbage_although_its_rescue_is_not_accepted() -> None:
    async def scenario(site: Rescuer) -> None:
        originals = await compact_before_rescue_of_store(site)
        assert originals <= site.world.store.objects.keys()
        site.world.store.headroom = 0
        await site.until("they are deleted", lambda: originals.isdisjoint(site.world.store.objects))

    run(scenario, intact_metaservers=3)


class VerifyingStore(Store):
    """A store that lists its `corrupt` objects but cannot read them, like an object server that has lost their data."""

    def __init__(self, world: FilesWorld) -> None:
        super().__init__(world)
        self.corrupt: set[str] = set()

    async def put(self, name: str, data: bytes) -> None:
        await super().put(name, data)
        self.corrupt.discard(name)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        if name in self.corrupt:
            raise Corruption("an object is corrupt", where=name)
        return await super().get(name, offset, length)


@slow
@pytest.mark.parametrize("phase", [StorePhase.DRAINING, StorePhase.MOVED])
def test_drain_replaces_the_copies_that_a_rescue_of_its_target_has_lost(phase: StorePhase) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        source = site.world.store
        target = VerifyingStore(site.world)
        site.world.open_store = lambda location: target if location == "/target" else source
        _, originals = await create_file_with_objects(site)
        await eviction.release(cluster, FILESYSTEM, 1)
        await stores.add(cluster, FILESYSTEM, "/target", {})

        async def copy() -> None:
            async with stores.administer(cluster, FILESYSTEM) as admin:
                await admin.start_drain(0)
                target.objects.update({name: source.objects[name] for name in originals})
                await admin.commit((await admin.load()).with_phase(0, phase))

        await site.rescue_after(copy)
        # The survivor has missed the index entry of one copy, and the data of another.
        del target.objects[min(originals)]
        target.corrupt.add(max(originals))
        # A worker that never sees the rescue unaccepted must notice it too.
        await site.accept("/store")
        start_worker(site, orphan_interval_seconds=0, compaction_threshold=100, idle_seconds=3600)
        await site.until("the originals are deleted", lambda: not source.objects)
        assert originals - (target.objects.keys() - target.corrupt) == set(), "the only intact objects were deleted"

    run(scenario, intact_metaservers=3)


@slow
@pytest.mark.parametrize("pause", [2.3, 7.6])
def test_worker_that_was_cut_off_during_a_rescue_deletes_no_originals_before_the_repair(pause: float) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        source = site.world.store
        target = Store(site.world)
        site.world.open_store = lambda location: target if location == "/target" else source
        _, originals = await create_file_with_objects(site)
        await site.mount(2)
        async with lifecycle.admin_access(cluster, FILESYSTEM, session=2) as (_, metadata):
            await metadata.execute(ROOT_INO, RenewMaintenance())
        await stores.add(cluster, FILESYSTEM, "/target", {})
        start_worker(site, orphan_interval_seconds=0, compaction_threshold=100, idle_seconds=3600)

        async def copy() -> None:
            async with stores.administer(cluster, FILESYSTEM) as admin:
                await admin.start_drain(0)
                target.objects.update({name: source.objects[name] for name in originals})
                await admin.commit((await admin.load()).with_phase(0, StorePhase.MOVED))
            # The drain now waits for the mount's session, which acknowledges nothing.
            await asyncio.sleep(5)
            site.cut(site.world.workers, site.world.mds)

        await site.rescue_after(copy)
        del target.objects[min(originals)]
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        for mount in (1, 2):
            await eviction.release(cluster, FILESYSTEM, mount)
        await asyncio.sleep(pause)
        assert originals <= source.objects.keys()
        site.cut([], [])
        await site.until("the originals are deleted", lambda: not source.objects)
        assert originals <= target.objects.keys(), "the only intact objects were deleted"

    run(scenario, intact_metaservers=3)


@slow
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_drain_can_end_although_the_survivor_has_missed_its_start(is_cancelled: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        target = Store(site.world)
        site.world.open_store = lambda location: target if location == "/target" else site.world.store
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})

        async def start_drain() -> None:
            await stores.add(cluster, FILESYSTEM, "/target", {})
            async with stores.administer(cluster, FILESYSTEM) as admin:
                await admin.start_drain(0)

        await site.rescue_after(start_drain)
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        if is_cancelled:
            async with stores.administer(cluster, FILESYSTEM) as admin:
                await admin.cancel_drain(0)
        else:
            start_worker(site, orphan_interval_seconds=0)
            await asyncio.sleep(30)
        async with stores.administer(cluster, FILESYSTEM) as admin:
            assert (await admin.load()).entries[0].phase is (StorePhase.OPEN if is_cancelled else StorePhase.REMOVED)

    run(scenario, files=True)


@slow
@pytest.mark.parametrize("phase", [StorePhase.DRAINING, StorePhase.MOVED])
def test_drain_finishes_although_a_rescue_has_lost_all_of_its_target(
    phase: StorePhase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The target is a real object server, which reports a missing marker as an outage."""

    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        source = Store(site.world)
        site.world.open_store = lambda _: source
        _, originals = await create_file_with_objects(site, "/source")
        source.objects.update({name: site.world.store.objects.pop(name) for name in originals})
        await eviction.release(cluster, FILESYSTEM, 1)
        volume = pb.CreateVolumeRequest(path="/store", size=GiB, labels={VOLUME_LABEL: f"{FILESYSTEM}.1"})
        await site.call(site.mds.namespace.CreateVolume, volume)

        async def move() -> None:
            for process in site.world.object_servers.machines.values():
                site.world.scheduler.later(0, process.start)
            await retry(partial(stores.add, cluster, FILESYSTEM, location, {}))
            async with stores.administer(cluster, FILESYSTEM) as admin:
                await admin.start_drain(0)
                await admin.commit((await admin.load()).with_phase(0, phase))

        await site.rescue_after(move)
        await site.accept("/store")
        start_worker(site, orphan_interval_seconds=0, compaction_threshold=100, idle_seconds=3600)
        await asyncio.sleep(20)
        Disk(site.process)  # The check needs a temporary directory.
        with pytest.raises(Unavailable, match="rebuild-store VOLUME --force --location"):
            await fsck.run(cluster, FILESYSTEM)
        (command,) = commands
        await command(cluster)
        await site.until("the originals are deleted", lambda: not source.objects)
        report = await fsck.run(cluster, FILESYSTEM, read_data=True)
        assert (report.objects, report.problems) == (len(originals), 0)

    location = f"curve://{SERVICE}"
    commands: list[Any] = []
    monkeypatch.setattr(object_store, "run_on_cluster", lambda _, work: commands.append(work) or repair.Report())
    assert not CliRunner().invoke(app, ["fs", "rebuild-store", "/store", "--force", "--location", location]).exit_code
    # Scanning a gibibyte of zeros would take too long in the simulation.
    monkeypatch.setattr(repair, "_scan", AsyncMock(return_value=[]))
    run(scenario, intact_metaservers=3, object_servers=True)


@slow
@pytest.mark.parametrize("action", ["source rebuilt", "marker repaired"])
def test_drain_deletes_no_original_whose_copy_is_missing_after_a_late_repair(action: str) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        source = site.world.store
        target = Store(site.world)
        site.world.open_store = lambda location: target if location == "/target" else source
        _, originals = await create_file_with_objects(site)
        await eviction.release(cluster, FILESYSTEM, 1)
        await stores.add(cluster, FILESYSTEM, "/target", {})
        async with stores.administer(cluster, FILESYSTEM) as admin:
            await admin.start_drain(0)
        await site.rescue_after(partial(asyncio.sleep, 0))
        unlisted = {min(originals): source.objects.pop(min(originals))} if action == "source rebuilt" else {}
        start_worker(site, orphan_interval_seconds=0, compaction_threshold=100, idle_seconds=3600)
        await asyncio.sleep(20)
        async with stores.administer(cluster, FILESYSTEM) as admin:
            assert (await admin.load()).entries[0].phase is StorePhase.MOVED
        if action == "source rebuilt":
            source.objects.update(unlisted)
        else:
            target.objects = {MARKER_NAME: target.objects[MARKER_NAME]}
        await site.call(site.mds.topology.AcceptRescue, pb.Empty())
        await site.until("the originals are deleted", lambda: not source.objects)
        assert originals <= target.objects.keys(), "the only intact objects were deleted"

    run(scenario, intact_metaservers=3)


@slow
@pytest.mark.parametrize("is_store_full", [False, True])
def test_file_that_is_back_in_the_trash_after_a_rescue_is_kept_beyond_the_limits(is_store_full: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        async def recover() -> None:
            async with open_session(cluster, FILESYSTEM) as session:
                (item,) = await file_trash.list_items(session.metadata)
                await undelete.restore(session.metadata, [item], item.path, item.path)

        async def remove_new_file(mount: RemoteMetadataClient, name: bytes) -> None:
            command = CreateInode(directory, name, stat.S_IFREG | 0o644, 0, 0, 0, 0)
            file = (await mount.execute(directory, command)).inode.ino
            await mount.execute(file, Write(file, [Slice(0, 3 * KiB, data=b"x" * 3 * KiB)], 0))
            await mount.execute(directory, Remove(directory, name, False, 0))

        cluster = site.connection
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await quotas.create(cluster, FILESYSTEM, "pvc", max_bytes=4 * KiB)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            await metadata.execute(ROOT_INO, SetTrashRetention(3600))
            directory = (await quotas.get(metadata, FILESYSTEM, "pvc")).ino
        await remove_new_file(await site.mount(1), b"thesis")
        await site.rescue_after(recover)
        await remove_new_file(await site.mount(2), b"scratch")
        if is_store_full:
            site.world.store.headroom = 0
        start_worker(site)
        await asyncio.sleep(20)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            assert [each.path.name for each in await file_trash.list_items(metadata)] == ["thesis", "scratch"]

    run(scenario, files=True)


@slow
@pytest.mark.parametrize("is_worker_unknown", [False, True])
def test_shared_pvc_of_an_intact_partition_is_found_although_the_root_has_missed_its_creation(
    is_worker_unknown: bool,
) -> None:
    async def scenario(site: Rescuer) -> None:
        cluster = site.connection
        await lifecycle.create(cluster, FILESYSTEM, store="/store", options={})
        await partitions.grow(cluster, FILESYSTEM, 2)
        (record,) = site.tables.filesystems.values()
        root, other = (site.tables.copysets[key].members for key in record.partitions)
        holders = [each for each in site.disks if site.ids[each] in root]
        survivor, *lost = sorted(holders, key=lambda each: site.ids[each] not in other)
        assert sum(site.ids[each] in other for each in lost) == 1, "the other partition must keep its quorum"
        await asyncio.sleep(1)
        site.stop(survivor)
        if is_worker_unknown:
            # The survivor has not seen this worker's session, so the rescue does not end it.
            start_worker(site)
            await asyncio.sleep(5)
        await quotas.create(cluster, FILESYSTEM, "pvc", max_bytes=GiB, partition=1)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            directory = (await quotas.get(metadata, FILESYSTEM, "pvc")).ino
        command = CreateInode(directory, b"file", stat.S_IFREG | 0o644, 0, 0, 0, 0)
        file = (await (await site.mount(1)).execute(directory, command)).inode.ino
        await site.lose(*lost)
        site.start(survivor)
        await asyncio.sleep(3)
        await site.rescue(*lost)
        await site.until("the rescue has begun", site.rescues)
        await site.until("the rescue has finished", lambda: not site.rescues())
        if not is_worker_unknown:
            start_worker(site)
        await asyncio.sleep(20)
        async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
            assert (await quotas.get(metadata, FILESYSTEM, "pvc")).ino == directory
        assert (await (await site.mount(2)).query(directory, Lookup(directory, b"file"))).inode.ino == file
        Disk(site.process)  # The check needs a temporary directory.
        assert not (await fsck.run(cluster, FILESYSTEM)).problems
        await quotas.delete(cluster, FILESYSTEM, "pvc")
        await quotas.create(cluster, FILESYSTEM, "pvc", max_bytes=GiB, partition=1)

    run(scenario, files=True, disks=4, replicas=3)


@slow
def test_new_leader_reports_a_rescue_while_it_still_collects_reports() -> None:
    """The operator would otherwise take the rescue for accepted, and let the snapshots from before it expire."""

    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.rescue_after(partial(asyncio.sleep, 0))
        site.stop(site.disks[1])
        former = site.world.term()
        site.crash(next(each for each in site.world.mds if each.daemon._term is former).process)
        await site.until("there is a new leader", lambda: site.world.term() not in (None, former))
        status = await site.call(site.mds.admin.GetStatus, pb.Empty())
        assert status.health == "degraded"
        assert [each.code for each in status.reasons] == ["collecting_reports", "data_rescued"]

    run(scenario)


@slow
def test_cluster_is_degraded_until_the_replicas_of_a_lost_disk_are_rebuilt() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.lose(site.disks[0])
        await site.rescue(site.disks[0])
        site.replace(site.disks[0])
        await site.until("the cluster is healthy", lambda: not site.reasons())
        assert all(site.tables.lost.isdisjoint(each.members) for each in site.tables.copysets.values())

    run(scenario)


@slow
def test_survivor_that_has_missed_clones_and_a_rollback_keeps_their_data() -> None:
    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.snapshot("/v@old")
        await site.write("/v", "w..z")

        async def missed() -> None:
            await site.clone("/v@old", "/of-snapshot")
            await site.clone("/v", "/of-volume")
            await site.clone("/of-volume", "/of-clone")
            await site.snapshot("/of-clone@new")
            await site.rollback("/v@old")
            await site.delete("/v@old")
            await site.settle()

        await site.rescue_after(missed)
        await site.write("/of-clone", ".x..")
        await site.expect({"/v": "abcd", "/of-snapshot": "abcd", "/of-volume": "wbcz"})
        await site.expect({"/of-clone": "wxcz", "/of-clone@new": "wbcz"})
        await site.accept("/v")
        await site.check_nothing_leaks()

    run(scenario)


@slow
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_source_can_be_removed_after_the_survivor_has_missed_a_flattening(is_rolled_back: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.flatten("/clone")
            if is_rolled_back:
                await site.snapshot("/clone@flat")
                await site.rollback("/clone@flat")

        await site.create("/v", "abcd")
        await site.clone("/v", "/clone")
        await site.rescue_after(missed)
        source = next(each.id for each in site.tables.entries.values() if each.name == "v")
        await site.delete("/v")
        await site.until("the source is removed", lambda: source not in site.tables.entries)
        await site.expect({"/clone": "abcd"})

    run(scenario)


@slow
def test_loss_of_a_minority_is_no_consent_to_a_later_rescue() -> None:
    async def scenario(site: Rescuer) -> None:
        _, second, third = site.disks
        await site.create("/v", "abcd")
        await site.lose(third)
        assert not (await site.rescue(third)).volumes
        await asyncio.sleep(10)
        copysets = second.server.copysets
        for group in copysets.by_group:
            second.process.loop.later(0, partial(_write_damage_marker, copysets.path(group), "a bit has flipped"))
        await asyncio.sleep(1)
        site.crash(second.process)
        await asyncio.sleep(15)
        assert not site.tables.rescued_volumes, "a volume was rescued although nobody has asked for it"
        assert second.server.copysets.damaged
        assert "curve rescue" in site.reasons()["copyset_unavailable"]

        assert [each.name for each in (await site.rescue(third)).volumes] == ["/v"]
        await site.until_rescued()
        site.replace(third)
        await site.accept("/v")
        await site.expect({"/v": "abcd"})

    run(scenario)


CHECKS = {
    "volumes": test_volumes_continue_from_a_lagging_survivor,
    "files": test_shared_files_continue_from_a_lagging_survivor,
    "two survivors": test_most_current_of_two_survivors_is_awaited_and_chosen,
    "return": test_lost_disks_that_return_together_stop_without_an_mds,
}
"""The tests that must detect the mutations of `mutations.rescue`, by focus."""


@slow
@pytest.mark.parametrize("step", ["check", "accept"])
def test_mount_that_was_cut_off_commits_no_lost_object_after_the_review_of_a_rescued_store(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A flush has stored the first of its two objects when the disks fail, and the survivor has missed that object."""
    events: list[str] = []
    put = SliceStore._put

    async def wait_for(event: str) -> None:
        while event not in events:
            await asyncio.sleep(0.1)

    async def delay_second_put(store: SliceStore, *arguments: Any) -> None:
        if "uploading" in events:
            await wait_for("disks lost")
        events.append("uploading")
        await put(store, *arguments)
        events.append("uploaded")

    async def write_and_sync(node: FileNode) -> None:
        _, handle = await node.kernel.create(ROOT_INO, b"wal", 1, os.O_RDWR)
        await node.kernel.sync(handle)
        await wait_for("survivor down")
        for offset in (0, 1024 * KiB):
            await node.kernel.write(handle, offset, b"a" * 64 * KiB)
        try:
            await node.kernel.sync(handle)
        except OSError:
            events.append("fsync failed")
        events.append("fsync returned")

    async def scenario(site: Rescuer) -> None:
        world = site.world
        pool = pb.CreatePoolRequest(name="fs_meta", kind=pb.POOL_KIND_META, replicas=3, copysets=1)
        await retry_until_ready(lambda: site.mds.topology.CreatePool(pool, timeout=10))
        volume = pb.CreateVolumeRequest(path="/store", size=GiB, labels={VOLUME_LABEL: FILESYSTEM})
        await site.call(site.mds.namespace.CreateVolume, volume)
        servers = world.object_servers.machines.values()
        for process in servers:
            world.scheduler.later(0, process.start)
        await retry(lambda: lifecycle.create(site.connection, FILESYSTEM, store=f"curve://{SERVICE}", options={}))
        node = FileNode(world, "node", write_and_sync)
        node.may_be_fenced = True
        world.scheduler.later(0, node.boot)
        await asyncio.sleep(5)

        async def upload_and_cut_off() -> None:
            events.append("survivor down")
            await wait_for("uploaded")
            others = [each.name for each in (*world.processes(), *servers)]
            world.network.set_cut({link for each in others for link in (("node", each), (each, "node"))})
            events.append("disks lost")

        await site.rescue_after(upload_and_cut_off)
        Disk(site.process)
        if step == "check":
            assert not (await retry(lambda: fsck.run(site.connection, FILESYSTEM, read_data=True))).problems
        else:
            await accept_rescue(site.connection)
        # The node reaches the servers again, but not the MDS, which would tell it that its mount has ended.
        world.network.set_cut(
            {link for each in world.mds for link in (("node", each.process.name), (each.process.name, "node"))}
        )
        await site.until("fsync returns", lambda: "fsync returned" in events)
        assert "fsync failed" in events

    monkeypatch.setattr(SliceStore, "_put", delay_second_put)
    run(scenario, intact_metaservers=3, object_servers=True)


async def mount_beside_store(site: Rescuer, label: str) -> None:
    """Create the volume /store with this label of an object store, and a mounted file system with intact metadata."""
    pool = pb.CreatePoolRequest(name="fs_meta", kind=pb.POOL_KIND_META, replicas=3, copysets=1)
    await retry_until_ready(lambda: site.mds.topology.CreatePool(pool, timeout=10))
    volume = pb.CreateVolumeRequest(path="/store", size=2 * GiB, labels={VOLUME_LABEL: label})
    await site.call(site.mds.namespace.CreateVolume, volume)
    await site.write("/store", "abcd")
    await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
    await create_file(await site.mount(1), "file")


@slow
def test_rescue_of_the_deleted_store_of_another_file_system_ends_no_mount() -> None:
    async def scenario(site: Rescuer) -> None:
        await mount_beside_store(site, "deleted")
        await site.call(site.mds.namespace.DeleteVolume, pb.DeleteVolumeRequest(volume=pb.VolumeRef(path="/store")))
        await site.rescue_after(partial(asyncio.sleep, 0))
        assert site.tables.mounts

    run(scenario, intact_metaservers=3)


@slow
def test_restore_does_not_revive_a_mount_that_the_rescue_of_a_store_has_ended() -> None:
    async def scenario(site: Rescuer) -> None:
        await mount_beside_store(site, FILESYSTEM)
        await site.rescue_after(partial(asyncio.sleep, 0))
        await site.restore_metadata(site.back_up_metadata())
        assert not site.tables.mounts

    run(scenario, intact_metaservers=3)


async def lose_metadata(site: Rescuer, backup: dict[str, bytes]) -> None:
    """Begin to restore a backup, which then waits for the disks that are down."""
    await retry_until_ready(lambda: metadata_backup.load(site.mds, backup, force=True))
    await asyncio.sleep(5)


@slow
def test_restore_warns_of_a_volume_that_the_backup_and_the_survivor_both_lack() -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        await site.rescue_after(partial(site.create, "/w", "wxyz"), partial(lose_metadata, site, backup))
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.accept("may be missing altogether")

    run(scenario)


@pytest.mark.parametrize("survivor_has_chunks", [False, True])
@pytest.mark.parametrize("backup_has_volume", [False, True])
def test_rescue_during_a_restore_fences_a_device_whose_chunks_the_backup_lacks(
    backup_has_volume: bool, survivor_has_chunks: bool
) -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        await site.create("/v", "....")
        device = await site.attach("/v")
        if backup_has_volume:
            backup = site.back_up_metadata()
        if survivor_has_chunks:
            await device.write(0, b"a" * BLOCK_SIZE)
        reads = []

        async def read_and_lose_metadata() -> None:
            reads.append(asyncio.ensure_future(device.read(0, BLOCK_SIZE)))
            await lose_metadata(site, backup)

        await site.rescue_after(partial(device.write, 0, b"b" * BLOCK_SIZE), read_and_lose_metadata)
        with pytest.raises(Fenced):
            await reads[0]
        await site.until("the replicas are rebuilt", lambda: site.reasons().keys() <= {"data_rescued"})
        # The fence must spare volumes that are created later, although their epochs are lower.
        await site.create("/new", "wxyz")
        await site.snapshot("/new@s")
        await site.clone("/new@s", "/clone")
        await site.expect({"/new": "wxyz", "/clone": "wxyz"})
        if survivor_has_chunks:
            await site.expect({"/v": "a..."})

    run(scenario)


@slow
def test_rescue_can_be_accepted_although_the_survivor_has_missed_a_mounted_file_system() -> None:
    async def scenario(site: Rescuer) -> None:
        async def create_and_use() -> None:
            await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
            await create_file(await site.mount(1), "missed")

        await site.rescue_after(create_and_use)
        assert (await accept_rescue(site.connection)).filesystems == [FILESYSTEM]

    run(scenario, files=True)


@slow
def test_rescue_of_a_store_ends_the_mounts_of_a_file_system_that_awaits_its_adoption() -> None:
    async def scenario(site: Rescuer) -> None:
        backup = site.back_up_metadata()
        await mount_beside_store(site, FILESYSTEM)
        await asyncio.sleep(3)
        await site.rescue_after(partial(site.write, "/store", "wxyz"), partial(lose_metadata, site, backup))
        assert not site.tables.mounts
        await site.restore_metadata({})
        assert not site.tables.mounts
        await accept_rescue(site.connection)
        assert "adopt them first" in site.reasons()["data_rescued"]

    run(scenario, intact_metaservers=3)


@slow
@pytest.mark.parametrize("returns", [False, True])
def test_acceptance_shuts_out_a_silent_mount_that_the_restored_metadata_lacks(returns: bool) -> None:
    async def scenario(site: Rescuer) -> None:
        await mount_beside_store(site, FILESYSTEM)
        backup = site.back_up_metadata()
        silent, active = await site.mount(2), await site.mount(3)
        await silent.execute(ROOT_INO, RenewSession(limit=3_600_000))

        async def outage() -> None:
            for second in range(40):
                await asyncio.sleep(1)
                await create_file(active, f"file{second}")
            await lose_metadata(site, backup)

        await site.rescue_after(partial(site.write, "/store", "wxyz"), outage)
        if returns:
            await silent.execute(ROOT_INO, RenewSession(limit=3_600_000))
        await accept_rescue(site.connection)
        with pytest.raises(Fenced):
            await create_file(silent, "late")

    run(scenario, intact_metaservers=3)


@slow
def test_acceptance_shuts_a_mount_that_the_backup_lacks_out_of_a_partition_that_was_not_rescued() -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={}, partitions=2)
        backup = site.back_up_metadata()
        mount = await site.mount(1)
        for partition_ino in mount.partition_inos:
            await mount.execute(partition_ino, RenewSession(limit=3_600_000))
        (record,) = site.tables.filesystems.values()
        intact, rescued = (site.tables.copysets[key].members for key in record.partitions)
        assert set(intact).isdisjoint(rescued)
        _, *lost = (each for each in site.disks if site.ids[each] in rescued)
        await asyncio.sleep(1)
        await site.lose(*lost)
        await lose_metadata(site, backup)
        await site.rescue(*lost)
        await site.until("the rescue ends", lambda: not (site.tables.restore or site.tables.rescuing))
        await accept_rescue(site.connection)
        with pytest.raises(Fenced):
            await create_file(mount, "late")

    run(scenario, files=True, disks=6, replicas=3)


@slow
def test_rescue_during_a_restore_remembers_the_mounts_that_it_has_ended() -> None:
    async def scenario(site: Rescuer) -> None:
        await lifecycle.create(site.connection, FILESYSTEM, store="/store", options={})
        await create_file(await site.mount(2), "file")
        await site.rescue_after(partial(asyncio.sleep, 0), partial(lose_metadata, site, site.back_up_metadata()))
        assert [each.ended_mounts for each in site.tables.filesystems.values()] == [(2,)]
        assert not site.tables.mounts

    run(scenario, files=True)


async def rescue_during_a_restore(site: Rescuer) -> tuple[StorageMachine, StorageMachine]:
    """Rescue and rebuild the pool of a volume /v. Return a disk that leads a copyset, and one that leads none."""
    await site.create("/v", "abcd")
    await site.rescue_after(partial(asyncio.sleep, 0), partial(lose_metadata, site, site.back_up_metadata()))
    await site.accept("/v")
    await asyncio.sleep(10)
    leaders = [each for each in site.disks if any(status.role is Role.LEADER for status in site.statuses(each))]
    return leaders[-1], next(each for each in reversed(site.disks) if each not in leaders)


@slow
def test_follower_serves_near_reads_after_a_rescue_during_a_restore() -> None:
    async def scenario(site: Rescuer) -> None:
        _, follower = await rescue_during_a_restore(site)
        cluster = Cluster(ClientConfig(mds=list(MDS)), clock=site.process, deadline=5.0, node=follower.process.name)
        device = await BlockVolume.open(cluster, path="/v", timeout=60)
        for _ in range(20):
            await device.read(0, 16 * BLOCK_SIZE)
            await asyncio.sleep(3)
        assert cluster.read_bytes_by_distance()["node"]

    run(scenario)


@slow
def test_lagging_replica_does_not_fence_a_volume_that_is_newer_than_a_rescue_during_a_restore() -> None:
    async def scenario(site: Rescuer) -> None:
        leader, follower = await rescue_during_a_restore(site)
        site.cut([follower], [each for each in site.disks if each is not follower])
        await site.call(site.mds.namespace.CreateVolume, pb.CreateVolumeRequest(path="/new", size=2 * GiB))
        device = await site.attach("/new")
        for offset in OFFSETS:
            await device.write(offset, b"n" * BLOCK_SIZE)
        site.stop(leader)
        site.start(leader)
        for _ in range(30):
            for data in await asyncio.gather(*(device.read(offset, BLOCK_SIZE) for offset in OFFSETS)):
                assert bytes(data) == b"n" * BLOCK_SIZE
            await asyncio.sleep(0.1)

    run(scenario)


@slow
@pytest.mark.parametrize(("path", "ends_mounts"), [("/store", True), ("/other", False)])
def test_accepted_loss_of_a_store_ends_its_mounts(path: str, ends_mounts: bool) -> None:
    """Accepting a store's loss ends its mounts, which could otherwise commit objects that were in the lost chunks."""

    async def scenario(site: Rescuer) -> None:
        await mount_beside_store(site, FILESYSTEM)
        await site.create("/other", "abcd")
        await site.lose(*site.disks)
        site.replace(*site.disks)
        await site.rescue(*site.disks)
        await site.until("the copysets are given up", lambda: site.tables.lost_copysets)
        lost = site.tables.lost_copysets
        await site.until("they have successors", lambda: all(each.successor for each in lost.values()))
        await retry_until_ready(lambda: site.mds.topology.AcceptLoss(pb.VolumeRef(path=path), timeout=30))
        assert bool(site.tables.mounts) != ends_mounts
        assert (FILESYSTEM in site.reasons().get("data_rescued", "")) == ends_mounts

    run(scenario, intact_metaservers=3)


def shift_clocks(site: Rescuer, seconds: float) -> None:
    for process in site.world.daemons():
        process.wall_offset += seconds


@slow
@pytest.mark.parametrize("was_rescued_before", [False, True])
@pytest.mark.parametrize(("lag", "is_restored"), [(180.0, False), (180.0, True), (3 * 86400.0, True)])
def test_device_that_etcd_and_the_survivor_have_missed_is_fenced_although_the_clock_is_behind(
    lag: float, is_restored: bool, was_rescued_before: bool
) -> None:
    """The device's node cannot reach the MDS, so only its epoch can stop it."""
    events: list[str] = []

    class Node(ClientMachine):
        async def work(self, cluster: Cluster) -> None:
            holder = holder_messages.encode(NodeHolder("node"))
            request = pb.AttachVolumeRequest(volume=pb.VolumeRef(path="/v"), holder=holder)
            epoch = (await cluster.mds.namespace.AttachVolume(request)).epoch
            device = await BlockVolume.open(cluster, path="/v", epoch=epoch, timeout=None)
            await device.write(0, b"x" * BLOCK_SIZE)
            events.append("written")
            while "accepted" not in events:
                await asyncio.sleep(0.1)
            with suppress(Fenced, TimeoutError):
                await asyncio.wait_for(device.write(0, b"!" * BLOCK_SIZE), 60)
            events.append("written again")

    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await asyncio.sleep(10)
        backup = site.back_up_metadata()
        if was_rescued_before:
            await site.rescue_after(partial(asyncio.sleep, 0))
            await site.accept("/v")
            await asyncio.sleep(20)
        old_etcd = site.world.etcd.backup()
        site.nodes.append(node := Node(site.world, "node"))

        async def attach_and_cut_off() -> None:
            await asyncio.sleep(30)
            site.start(node)
            await site.until("it is written", lambda: events)
            site.cut([node], site.world.mds)

        async def forget_the_attachment() -> None:
            for mds in site.world.mds:
                site.world.kill(mds.process, power=True)
            shift_clocks(site, -lag)
            await site.revert_etcd(old_etcd)
            site.start(*site.world.mds)
            await asyncio.sleep(20)
            if is_restored:
                await lose_metadata(site, backup)

        await site.rescue_after(attach_and_cut_off, forget_the_attachment, by_id=True)
        if is_restored:
            await site.until("the restore ends", lambda: not site.tables.restore)
            await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.accept("/v")
        await site.write("/v", "w...")
        # Until the clocks are corrected, the device's token may be refused because it is from the future.
        shift_clocks(site, lag)
        await asyncio.sleep(10)
        events.append("accepted")
        await site.until("the device has tried to write", lambda: "written again" in events)
        await site.attach("/v")
        await site.expect({"/v": "wbcd"})

    run(scenario)


@slow
@pytest.mark.parametrize("is_written", [False, True])
def test_epoch_is_not_reused_if_etcd_loses_an_attachment_after_a_rescue(is_written: bool) -> None:
    """Epochs must still follow the clock, which is all that tells a new one from a lost one."""

    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "abcd")
        await site.rescue_after(partial(asyncio.sleep, 0))
        await site.accept("/v")
        if is_written:
            await site.write("/v", "abcd")
        await asyncio.sleep(30)
        old_etcd = site.world.etcd.backup()
        lost = await site.attach("/v")
        for mds in site.world.mds:
            site.world.kill(mds.process, power=True)
        await site.revert_etcd(old_etcd)
        site.start(*site.world.mds)
        await asyncio.sleep(20)
        assert (await site.attach("/v")).epoch > lost.epoch

    run(scenario)


@slow
@pytest.mark.parametrize("lag", [0.0, 600.0])
def test_second_rescue_refuses_a_reader_whose_only_segment_etcd_and_the_survivor_have_missed(lag: float) -> None:
    """The metadata is reconciled in place, as after a restart of etcd from one member."""
    events: list[str] = []

    class Node(ClientMachine):
        async def work(self, cluster: Cluster) -> None:
            holder = holder_messages.encode(NodeHolder("node"))
            request = pb.AttachVolumeRequest(volume=pb.VolumeRef(path="/v"), holder=holder)
            epoch = (await cluster.mds.namespace.AttachVolume(request)).epoch
            device = await BlockVolume.open(cluster, path="/v", epoch=epoch, timeout=None)
            await device.write(0, b"x" * BLOCK_SIZE)
            events.append("written")
            while "rescued" not in events:
                await asyncio.sleep(0.1)
            with suppress(Fenced, TimeoutError):
                await asyncio.wait_for(device.read(0, BLOCK_SIZE), 60)
                events.append("served")
            events.append("tried")

    async def scenario(site: Rescuer) -> None:
        await site.create("/v", "....")
        await asyncio.sleep(2)
        await site.rescue_after(partial(asyncio.sleep, 0), partial(lose_metadata, site, site.back_up_metadata()))
        await site.until("the restore ends", lambda: not site.tables.restore)
        await site.call(site.mds.metadata.Accept, metadata_pb2.AcceptRequest())
        await site.accept("/v")
        await asyncio.sleep(20)
        old_etcd = site.world.etcd.backup()
        site.nodes.append(node := Node(site.world, "node"))

        async def attach_and_cut_off() -> None:
            await asyncio.sleep(5)
            site.start(node)
            await site.until("it is written", lambda: events)
            site.cut([node], site.world.mds)

        async def forget_the_segment() -> None:
            for mds in site.world.mds:
                site.world.kill(mds.process, power=True)
            shift_clocks(site, -lag)
            await site.revert_etcd(old_etcd)
            site.start(*site.world.mds)
            await retry_until_ready(lambda: metadata_backup.load(site.mds, {}, force=True))

        await site.rescue_after(attach_and_cut_off, forget_the_segment, by_id=True)
        await site.until("the restore ends", lambda: not site.tables.restore and not site.tables.rescuing)
        shift_clocks(site, lag)
        await asyncio.sleep(20)
        events.append("rescued")
        await site.until("the device has tried to read", lambda: "tried" in events)
        assert "served" not in events
        assert "/v" in site.reasons()["data_rescued"]

    run(scenario)
