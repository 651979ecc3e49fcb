"""Samples of whole clusters. The real daemons write them in the simulator, and start from them there."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec

from curve_storage.client.cluster import Cluster
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Unavailable
from curve_storage.fs.admin import dump, lifecycle, quotas
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.metadata import consistency, keys
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.metaserver.state_machine import FORMAT
from curve_storage.fs.mount.mount import FilesystemMount
from curve_storage.fs.protocol.dump_format import DumpWriter
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.snapshots import restore
from curve_storage.proto import filesystems_pb2, mds_pb2, replications_pb2
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB
from tests.formats.images import Image
from tests.formats.sample import Sample
from tests.simulation.cluster.administrator import run_to_end
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.two_sites import Site, sites
from tests.simulation.cluster.world import ClientMachine, StorageMachine
from tests.simulation.fs.backups import CLAIM, FilesAdministrator
from tests.simulation.fs.object_servers import SERVICE, ObjectServers
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.world import FILESYSTEM, FileNode, FilesWorld, MetaMachine
from tests.simulation.runtime.disk import Disk, SimPath

MASTER_KEYS = Keyring("k1", {"k1": bytes(range(32, 64))})
# The first volumes and files are in checkpoints, and the others only in the WAL.
PREFIXES = ("/checkpointed", "/logged")
VOLUMES = {"volume": "bb.a", "volume@first": "aaaa", "clone": "aaca", "reverted": "d..."}
"""The contents of the volumes with each prefix, in the notation of `Administrator`."""
LARGE_WRITE = bytes(range(256)) * 64
LARGE_OFFSET = 16 * BLOCK_SIZE
FIRST_FILES = {b"inline": b"small file", b"object": b"large file" * 1700}
LATER_FILES = {b"inline": b"SMALL file", b"logged": b"later file"}
UNSENT_FILES = {b"staged": b"still open", b"journaled": b"closed under a lease"}
MOUNT = 1


class _Administrator(FilesAdministrator):
    """The administrator of a cluster with volumes, a file system on object servers, and a backup bucket."""

    def __init__(self, master_keys: Keyring | None, scenario: Callable[[_Administrator], Awaitable[None]]) -> None:
        world = FilesWorld(5)
        world.storm = False
        world.master_keys = master_keys
        world.log_segments = (64,)
        world.min_external_bytes = len(LARGE_WRITE)
        # The ledger checks histories that begin with an empty file system.
        world.ledger.applied = lambda *_: None
        world.chunkservers += [kind(world, number) for kind in (StorageMachine, MetaMachine) for number in (1, 2, 3)]
        for machine in world.chunkservers:
            machine.scrub_interval = 1e6
        super().__init__(world, scenario)
        self.object_servers = ObjectServers(world)

    async def prepare(self) -> None:
        pass

    def run(self, *others: object) -> None:
        processes = (self.worker.process, *self.object_servers.machines.values(), *others)
        run_to_end(self, simulated_files(self.world), *processes)

    async def write_named(self, files: dict[bytes, bytes]) -> None:
        await self.write_files(**{name.decode(): data for name, data in files.items()})


class PlainCluster(Sample):
    """The disks of chunkservers, metaservers and a node with a mount, etcd, the backups and a dump."""

    master_keys: Keyring | None = None
    covers = (
        "block.chunkserver.copyset.layer_commands", "block.chunkserver.disk.", "consensus.entry", "consensus.payloads",
        "consensus.wal.", "crypto.", "fs.client.data.staging", "fs.client.write_behind.", "fs.metadata.keys",
        "fs.metaserver.state_machine", "fs.objectserver.", "fs.protocol.dump_format", "fs.protocol.requests.",
        "mds.state.", "snapshotclone.", "system.atomic_file",
    )  # fmt: skip

    # ---- Writing

    def write(self, directory: Path) -> None:
        files: dict[str, bytes] = {}

        async def scenario(admin: _Administrator) -> None:
            await self._create_cluster(admin)
            files["early-etcd"] = msgspec.msgpack.encode(admin.back_up_metadata())
            await self._write_volumes(admin, PREFIXES[0])
            await admin.write_named(FIRST_FILES)
            await admin.take_snapshot("first")
            files["dump"] = await self._dump(admin)
            admin.service = await BackupService.start(admin, admin.bucket, ttl=3)
            backups = [await admin.service.back_up(f"{PREFIXES[0]}-volume", "volume"), await admin.back_up("files")]
            files["backups"] = " ".join(backups).encode()
            await asyncio.sleep(400)
            await self._write_volumes(admin, PREFIXES[1])
            await admin.write_named(LATER_FILES)
            node.boot()
            await admin.until("the node has written", lambda: has_written)
            files["image"] = msgspec.msgpack.encode(Image.capture([admin.world], [admin.bucket.objects]))

        async def use_mount(node: FileNode) -> None:
            await self._leave_unsent_files(node)
            has_written.append(True)

        admin = _Administrator(self.master_keys, scenario)
        has_written = list[bool]()
        node = FileNode(admin.world, "host", use_mount)
        node.write_behind = True
        admin.run(node.process, node.programs)
        for name, data in files.items():
            (directory / name).write_bytes(data)

    async def _create_cluster(self, admin: _Administrator) -> None:
        cluster = admin.connection
        encrypted = self.master_keys is not None
        await admin.object_servers.create(cluster)
        pool = mds_pb2.CreatePoolRequest(name="fs_meta", copysets=1, kind=mds_pb2.POOL_KIND_META)
        await retry_until_ready(lambda: admin.mds.topology.CreatePool(pool, timeout=10))
        store = f"curve://{SERVICE}"
        await retry_until_ready(
            lambda: lifecycle.create(cluster, FILESYSTEM, store=store, options={}, encrypted=encrypted)
        )
        await quotas.create(cluster, FILESYSTEM, CLAIM, max_bytes=GiB)

    async def _write_volumes(self, admin: _Administrator, prefix: str) -> None:
        volume, clone, reverted = (f"{prefix}-{name}" for name in ("volume", "clone", "reverted"))
        await admin.create(volume, "aaaa")
        await admin.snapshot(f"{volume}@first")
        await admin.clone(f"{volume}@first", clone)
        await admin.write(clone, "..c.")
        await admin.write(volume, "bb..")
        await admin.create(reverted, "d...")
        await admin.snapshot(f"{reverted}@good")
        await admin.write(reverted, "ee..")
        await admin.rollback(f"{reverted}@good")
        # Deleting a snapshot moves the blocks of its layer.
        await admin.snapshot(f"{volume}@merged")
        await admin.write(volume, "b...")
        await admin.delete(f"{volume}@merged")
        await admin.settle()
        device = await admin.open(volume)
        await device.discard(CHUNK_SIZE, BLOCK_SIZE)
        await device.close()
        # This write has an external payload, because its volume has no snapshot.
        await admin.create(f"{prefix}-large", "f...")
        device = await admin.open(f"{prefix}-large")
        await device.write(LARGE_OFFSET, LARGE_WRITE)
        await device.close()

    async def _dump(self, admin: _Administrator) -> bytes:
        """Return what `dump.save` writes, which needs a real file system."""
        pairs = [(keys.FORMAT, bytes((FORMAT,)))]
        writer = DumpWriter()
        async with lifecycle.admin_access(admin.connection, FILESYSTEM) as (grant, metadata):
            pairs += [pair async for page in dump.export_pages(metadata, grant.filesystem.id) for pair in page]
        return writer.begin(len(pairs)) + writer.pairs(pairs) + writer.end()

    async def _leave_unsent_files(self, node: FileNode) -> None:
        kernel = node.kernel

        async def create(name: bytes, data: bytes, *, close: bool) -> None:
            _, handle = await kernel.create(top, name, 0, os.O_RDWR)
            await kernel.write_through(handle, 0, data)
            if close:
                await kernel.flush(handle)
                await kernel.release(handle)

        top = (await kernel.mkdir(ROOT_INO, b"unsent", 0)).node
        # A few changes earn the mount a lease, under which it needs no metaserver.
        for _ in range(20):
            await create(b"temporary", b"x", close=True)
            await kernel.remove(top, b"temporary", False)
        node.world.network.set_cut({(node.process.name, each.process.name) for each in node.world.metaservers})
        await create(b"journaled", UNSENT_FILES[b"journaled"], close=True)
        await create(b"staged", UNSENT_FILES[b"staged"], close=False)

    # ---- Reading

    def check(self, directory: Path) -> None:
        volume_backup, files_backup = (directory / "backups").read_text().split()

        async def scenario(admin: _Administrator) -> None:
            for process in (*admin.object_servers.machines.values(), node.process):
                process.start()
            await admin.until("the mount has sent its files", lambda: node.has_finished)
            await self._check_volumes(admin)
            assert await admin.read_files("unsent") == UNSENT_FILES
            assert await admin.read_files(CLAIM) == FIRST_FILES | LATER_FILES
            async with open_session(admin.connection, FILESYSTEM) as session:
                await restore.restore(session, "first", restore.Target("from-snapshot"))
            assert await admin.read_files("from-snapshot") == FIRST_FILES

            admin.service = await BackupService.start(admin, admin.bucket, ttl=3)
            await admin.check_backup(files_backup, FIRST_FILES)
            await admin.service.restore(volume_backup, "/restored")
            await admin.expect({"/restored": VOLUMES["volume"]})

        admin = _Administrator(self.master_keys, scenario)
        node = _NextDataProcess(admin.world, "host")
        Disk(node.process)
        Image.load(directory).install([admin.world], [admin.bucket.objects])
        admin.run(node.process)
        self._check_loss_of_etcd(directory)
        self._check_dump(directory / "dump")

    def _check_loss_of_etcd(self, directory: Path) -> None:
        async def scenario(admin: _Administrator) -> None:
            # This backup has none of the volumes, so they come from the facts and key records on the disks.
            await admin.restore_metadata(msgspec.msgpack.decode((directory / "early-etcd").read_bytes()))
            await self._check_volumes(admin)

        admin = _Administrator(self.master_keys, scenario)
        image = Image.load(directory)
        image.etcd = [(1, {})]
        del image.disks["host"]
        image.install([admin.world], [admin.bucket.objects])
        admin.run()

    async def _check_volumes(self, admin: _Administrator) -> None:
        for prefix in PREFIXES:
            await admin.expect({f"{prefix}-{name}": contents for name, contents in VOLUMES.items()})
            device = await admin.open(f"{prefix}-large", read_only=True)
            assert bytes(await device.read(LARGE_OFFSET, len(LARGE_WRITE))) == LARGE_WRITE
            await device.close()

    def _check_dump(self, path: Path) -> None:
        with dump.temporary_store() as store:
            (partition,) = dump.read(path, store)
            assert not list(consistency.find_problems(partition))
            assert partition.state.encrypted == (self.master_keys is not None)
            values = [value for key, value in store.scan(b"", b"\xff", 1000) if key[8:9] == keys.INODE]
        assert {decode_inode(each).size for each in values} >= {len(each) for each in FIRST_FILES.values()}


class _NextDataProcess(ClientMachine):
    """Takes over the sample's mount, and sends what its first data process has left on the node's disk."""

    has_finished = False

    async def work(self, cluster: Cluster) -> None:
        request = filesystems_pb2.Mount(id=MOUNT, node="host", path="/mnt")
        root = SimPath("/host")
        mount = await retry_until_ready(partial(FilesystemMount.open, cluster, FILESYSTEM, request, 2, again=True))
        await mount.take_over(root / f"mounts/{MOUNT}", root / "caches", CacheLimits(300 * KiB, 0.1))
        await mount.finish()
        self.has_finished = True


class EncryptedCluster(PlainCluster):
    """The same cluster with encrypted volumes, files and backups."""

    master_keys = MASTER_KEYS


class Replication(Sample):
    """Two sites and their bucket, which has a point that the standby has not received yet."""

    def write(self, directory: Path) -> None:
        async def withhold_data(name: str) -> None:
            if name.startswith("data-"):
                raise Unavailable("the object is withheld")

        with sites(before_start=self._set_keys) as (primary, standby):
            primary.do(primary.admin.create("/data", "aa.a"))
            standby.apply(replications_pb2.ROLE_STANDBY, interval_seconds=2)
            primary.apply(replications_pb2.ROLE_PRIMARY, "data", interval_seconds=2, description="group")
            standby.wait_for_point(data="aa.a")
            primary.until(lambda: not primary.data_objects())
            standby.store.on_get = withhold_data
            primary.stop()
            primary.do(primary.admin.write("/data", "b.b."))
            primary.start()
            primary.until(primary.data_objects)
            primary.sleep(10)
            Image.capture([primary.world, standby.world], [primary.store.objects]).save(directory)

    def check(self, directory: Path) -> None:
        def install(started: list[Site]) -> None:
            self._set_keys(started)
            Image.load(directory).install([each.world for each in started], [started[0].store.objects])
            # The standby must get the point from the objects of the sample.
            started[0].store.away = True

        with sites(before_start=install) as (primary, standby):
            standby.wait_for_point(data="baba")
            assert [(each.key, each.description) for each in standby.status().volumes] == [("data", "about data")]
            primary.store.away = False
            primary.write(data="...c")
            standby.wait_for_point(data="babc")

    def _set_keys(self, started: list[Site]) -> None:
        for site in started:
            site.world.master_keys, site.service.sealer = MASTER_KEYS, Sealer(MASTER_KEYS)


SAMPLES = (PlainCluster(), EncryptedCluster(), Replication())
