"""Test backups and restores whose transfers are shared by three instances, of which some die, hang or are cut off."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import Corruption
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.config import StoreConfig
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.steps import peers, transfers, uploader
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.steps.transfer_worker import TransferWorker
from curve_storage.snapshotclone.steps.uploader import MIN_SHARED_BYTES
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.units import BLOCK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService, PeerInstance, configure
from tests.simulation.fs import backups as file_backups
from tests.simulation.fs.store import NAME as STORE
from tests.simulation.fs.store import Store
from tests.simulation.runtime.loop import RUNNING, Process
from tests.simulation.scenarios.test_bad_blocks import damage

pytestmark = pytest.mark.timeout(600)
PEERS = ("peer1", "peer2")
OFFSETS = [
    page * VOLUME_PAGE_BYTES + 2 * piece * PIECE_BYTES
    for page in range(4)
    for piece in range(MIN_SHARED_BYTES // PIECE_BYTES)
]
"""The blocks that have data. Those of each page are just enough for a transfer of their own."""
LONG_SECONDS = 2 * transfers.TIMEOUT_SECONDS


class WatchedStore(Store):
    """A store that counts the transfers of data packs by process, and tells `on_transfer` of each."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.transfers = Counter[str]()
        self.on_transfer: Callable[[Process], None] = lambda process: None

    def _note(self, name: str) -> None:
        if "/pack-" in name and (process := RUNNING.process):
            self.transfers[process.name] += 1
            self.on_transfer(process)

    async def put(self, name: str, data: bytes) -> None:
        self._note(name)
        await super().put(name, data)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        self._note(name)
        data = await super().get(name, offset, length)
        # The volume is sparse, so only slow downloads overlap.
        await asyncio.sleep(1 if "/pack-" in name else 0)
        return data


class Site:
    """Three instances, and the volume /v."""

    def __init__(self, admin: Administrator) -> None:
        self.admin = admin
        self.world = admin.world
        self.store = WatchedStore(admin.world)
        self.tasks = TaskSet()
        self.faults = 0

    async def start(self, **peer_settings: Any) -> None:
        request = mds_pb2.CreateVolumeRequest(path="/v", size=GiB, encrypted=bool(self.world.master_keys))
        await self.admin.call(self.admin.mds.namespace.CreateVolume, request)
        await self.write("/v", "first")
        await self.elect()
        for name in PEERS:
            PeerInstance(self.admin, name, self.store, **peer_settings).process.start()
        await self.wait_for_peers()

    async def elect(self) -> None:
        self.service = await BackupService.start(self.admin, self.store)
        self.peers = self.service.manager.context.peers
        self.tasks.spawn(self.peers.follow(self.service.election))

    async def wait_for_peers(self) -> None:
        for _ in range(1000):
            if self.peers.capacity == 1 + len(PEERS):
                return
            await asyncio.sleep(1)
        raise AssertionError("the peers are not used again")

    async def write(self, path: str, version: str) -> None:
        volume = await self.admin.open(path)
        await asyncio.gather(*(volume.write(offset, content(version, offset)) for offset in OFFSETS))
        await volume.close()

    async def expect(self, path: str, version: str) -> None:
        volume = await self.admin.open(path, read_only=True)
        for offset in OFFSETS:
            assert bytes(await volume.read(offset, 2 * BLOCK_SIZE)) == content(version, offset) + bytes(BLOCK_SIZE)
        await volume.close()

    async def start_restore(self, backup: str, path: str, *, instant: bool = False) -> str:
        return (await self.service.manager.restore(backup, TargetVolume(path=path), instant=instant)).id

    def count_shared(self) -> list[int]:
        """Return how often each peer has used the store since the last call."""
        counts = [self.store.transfers[name] for name in PEERS]
        self.store.transfers.clear()
        return counts

    def inject_at_next_transfer(self, fault: str) -> None:
        def inject(process: Process) -> None:
            if process.name in PEERS:
                self.store.on_transfer = lambda process: None
                self.faults += 1
                self._inject(fault, process)

        self.store.on_transfer = inject

    def _inject(self, fault: str, process: Process) -> None:
        world = self.world
        name = process.name
        if fault == "crash":
            world.scheduler.later(0, lambda: self.admin.crash(process))
        elif fault == "pause":
            process.paused_until = world.scheduler.time + LONG_SECONDS
        else:
            others = [STORE, self.admin.process.name, *(each.name for each in world.processes())]
            links = {
                "partition": {link for other in others for link in ((name, other), (other, name))},
                "lost replies": {(name, self.admin.process.name)},
                "no storage": {(name, STORE), *((name, each.process.name) for each in world.chunkservers)},
            }
            world.network.set_cut(links[fault])
            world.scheduler.later(LONG_SECONDS, lambda: world.network.set_cut(set()))


def content(version: str, offset: int) -> bytes:
    return random.Random(f"{version} {offset}").randbytes(64) * (BLOCK_SIZE // 64)


def run(scenario: Callable[[Site], Awaitable[None]], *, encrypted: bool = False, **peer_settings: Any) -> None:
    async def run_on_site(admin: Administrator) -> None:
        site = Site(admin)
        await site.start(**peer_settings)
        await scenario(site)

    run_scenario(run_on_site, pool_files=240, encrypted=encrypted)


async def back_up_and_restore(site: Site) -> None:
    backup = await site.service.back_up("/v")
    assert all(site.count_shared())
    for path, instant in (("/instant", True), ("/staged", False)):
        await site.service.finish(await site.start_restore(backup, path, instant=instant))
        assert all(site.count_shared())
        await site.expect(path, "first")
    # The peers recognize content that is stored already.
    await site.write("/v", "first")
    again = await site.service.finish(await site.service.start_backup("/v", "again"))
    assert not again.source.uploaded_bytes and not any(site.count_shared())


@pytest.mark.parametrize("encrypted", [False, True])
def test_all_instances_take_part_in_one_backup_and_in_its_restore(encrypted: bool) -> None:
    run(back_up_and_restore, encrypted=encrypted)


def test_transfers_that_use_the_same_pack_numbers_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    reserve = PackWriter.reserve_numbers
    monkeypatch.setattr(PackWriter, "reserve_numbers", lambda self, count: reserve(self, count == 1))
    with pytest.raises(AssertionError, match="written again with other data"):
        run(back_up_and_restore)


@pytest.mark.parametrize("fault", ["crash", "pause", "partition", "lost replies", "no storage"])
def test_faulty_instance_only_delays_a_backup_and_a_restore(fault: str) -> None:
    async def scenario(site: Site) -> None:
        service = site.service
        site.inject_at_next_transfer(fault)
        backup = await service.back_up("/v")
        await asyncio.sleep(LONG_SECONDS)
        await site.wait_for_peers()
        # Whatever the instance has uploaded late is either unused and deleted, or is part of the backup.
        await service.collect()
        site.inject_at_next_transfer(fault)
        await service.finish(await site.start_restore(backup, "/restored"))
        await site.expect("/restored", "first")
        await site.write("/restored", "second")
        await asyncio.sleep(LONG_SECONDS)
        await site.expect("/restored", "second")
        assert site.faults == 2
        await service.delete(backup)
        await service.collect()
        assert not site.store.objects

    run(scenario)


def test_transfers_that_arrive_after_their_tasks_have_ended_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    delayed = []
    perform = TransferWorker.perform

    async def hang(worker: TransferWorker, request: Any) -> None:
        delayed.append(request)
        await asyncio.Event().wait()

    monkeypatch.setattr(TransferWorker, "perform", hang)
    monkeypatch.setattr(peers, "_SUSPENSION_FACTOR", 0)

    async def scenario(site: Site) -> None:
        service = site.service
        snapshot = await site.admin.snapshot("/v@kept")
        backup = (await service.finish(await service.start_backup("/v", sn=snapshot.sn))).id
        uploads = len(delayed)
        await site.wait_for_peers()
        await service.finish(await site.start_restore(backup, "/restored"))
        await site.write("/restored", "second")
        assert 0 < uploads < len(delayed)
        packs = service.names("pack")
        repository = Repository(site.store, 60, service.manager.context.repository.sealer)
        worker = TransferWorker(configure("late", "late"), site.admin.connection, repository)
        for request in delayed:
            await perform(worker, request)
        await site.expect("/restored", "second")
        assert len(service.names("pack")) == len(packs) + uploads
        await service.collect()
        assert service.names("pack") == packs
        await service.restore(backup, "/again")
        await site.expect("/again", "first")

    run(scenario)


def test_next_active_instance_continues_while_transfers_of_the_previous_one_are_running() -> None:
    async def scenario(site: Site) -> None:
        async def replace_active_instance(task_id: str) -> None:
            faults = site.faults
            site.inject_at_next_transfer("no storage")
            await site.admin.until("a peer is cut off", lambda: site.faults > faults)
            assert not site.service.runner.get(task_id).ended
            await site.service.runner.close()
            await site.tasks.cancel_and_wait()
            await site.service.election.resign()
            await site.elect()
            await site.service.finish(task_id)
            await asyncio.sleep(LONG_SECONDS)
            await site.wait_for_peers()

        await replace_active_instance(backup := await site.service.start_backup("/v"))
        await site.service.collect()
        await replace_active_instance(await site.start_restore(backup, "/restored"))
        await site.expect("/restored", "first")

    run(scenario)


def test_instance_with_another_backup_target_gets_no_work() -> None:
    async def scenario(site: Site) -> None:
        backup = await site.service.back_up("/v")
        await site.wait_for_peers()
        await site.service.finish(await site.start_restore(backup, "/restored"))
        await site.expect("/restored", "first")
        assert not any(site.count_shared())

    run(scenario, store=StoreConfig(location="s3://next"), encryption_keys="keys.json")


def test_loss_that_a_peer_finds_is_reported_and_never_restored_as_zeros() -> None:
    async def scenario(site: Site) -> None:
        service = site.service
        backup = await service.back_up("/v")
        task = await site.start_restore(backup, "/restored", instant=True)
        intact = {name: site.store.objects[name] for name in service.names("pack")}
        site.store.objects.update({name: bytes(len(data)) for name, data in intact.items()})
        site.count_shared()
        await site.admin.until("the restore waits", lambda: service.runner.get_error(service.runner.get(task)))
        assert any(site.count_shared())
        site.store.objects.update(intact)
        await asyncio.sleep(300)
        await service.finish(task)
        await site.expect("/restored", "first")

    run(scenario)


def test_bad_block_stays_unreadable_in_a_backup_and_a_restore_with_peers() -> None:
    async def scenario(site: Site) -> None:
        service = site.service
        volume = await site.admin.open("/v")
        await volume.write(BLOCK_SIZE, b"X" * BLOCK_SIZE)
        await volume.close()
        await asyncio.sleep(2)
        damage(site.world, "X")
        backup = await service.back_up("/v")
        assert (await service.manager.catalog.find(backup)).lost_ranges == f"{BLOCK_SIZE}-{2 * BLOCK_SIZE - 1}"
        await site.wait_for_peers()
        task = await site.start_restore(backup, "/restored", instant=True)
        await site.admin.until("the restore waits", lambda: service.runner.get_error(service.runner.get(task)))
        volume = await site.admin.open("/restored")
        assert bytes(await volume.read(0, BLOCK_SIZE)) == content("first", 0)
        with pytest.raises(Corruption):
            await volume.read(BLOCK_SIZE, BLOCK_SIZE)

    run(scenario)


@pytest.mark.parametrize("encrypted", [False, True])
def test_peer_uploads_shared_files_and_its_crash_only_delays_their_backup(
    encrypted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploader, "MIN_SHARED_BYTES", 1)

    async def scenario(admin: file_backups.FilesAdministrator) -> None:
        service = admin.service
        tasks = TaskSet()
        tasks.spawn(service.manager.context.peers.follow(service.election))
        peer = PeerInstance(admin, "peer", admin.bucket).process
        peer.start()
        await asyncio.sleep(2 * peers.POLL_SECONDS)
        uploaders = []
        admin.bucket.on_upload = uploaders.append
        await admin.check_backup(await admin.back_up("first"), admin.files)
        assert peer in uploaders

        def crash_peer(process: Process) -> None:
            if process is peer:
                admin.world.scheduler.later(0, lambda: admin.world.kill(peer, power=True))

        await admin.write_files(b=30_000, new=20_000)
        admin.bucket.on_upload = crash_peer
        await admin.check_backup(await admin.back_up("second"), admin.files)
        assert not peer.alive

    file_backups.run_scenario(scenario, encrypted=encrypted)
