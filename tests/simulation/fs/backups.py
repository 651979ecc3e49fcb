"""Run a scenario of backups and restores as the administrator of a simulated file system without mounts."""

import stat
from collections.abc import Awaitable, Callable
from typing import Any

from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.fs.admin import lifecycle, paths, quotas, snapshot_list
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.maintenance.compactor import load_chunk
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.protocol.model import INLINE_LIMIT
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.snapshots import capture, catalog
from curve_storage.objectstore.api import MARKER_NAME
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.units import GiB
from tests.simulation.cluster.administrator import Administrator, run_to_end
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.store import Store
from tests.simulation.fs.workers import WorkerMachine
from tests.simulation.fs.world import FILESYSTEM, FilesWorld, MetaMachine

CLAIM = "claim"
"""The quota directory that every scenario starts with."""
Files = dict[bytes, bytes]


def _objects_of(session: MaintenanceSession) -> SliceStore:
    return SliceStore(session.stores, session.metadata, StallMonitor(session.metadata.clock, FILESYSTEM), 0)


class FilesAdministrator(Administrator):
    """Writes and reads files, and runs the snapshotclone service. After a crash, its scenario starts again.

    Attributes:
        files: The current contents of CLAIM, by file name.
    """

    world: FilesWorld

    def __init__(self, world: FilesWorld, scenario: Callable[[Any], Awaitable[None]]) -> None:
        super().__init__(world, scenario)
        self.bucket = Store(world)
        self.worker = WorkerMachine(world, "worker")
        self.files: Files = {}

    async def prepare(self) -> None:
        if not self.files:
            pool = mds_pb2.CreatePoolRequest(name="fs_meta", copysets=1, kind=mds_pb2.POOL_KIND_META)
            await retry_until_ready(lambda: self.mds.topology.CreatePool(pool, timeout=10))
            await retry_until_ready(
                lambda: lifecycle.create(
                    self.connection,
                    FILESYSTEM,
                    store="/store",
                    options={},
                    retention=10,
                    encrypted=self.world.master_keys is not None,
                )
            )
            await quotas.create(self.connection, FILESYSTEM, CLAIM, max_bytes=GiB)
            await self.write_files(a=40_000, b=40_000, c=40_000, small=100)
        self.service = await BackupService.start(self, self.bucket, ttl=3)

    async def write_files(self, **contents: int | bytes) -> None:
        """Overwrite the beginning of files in CLAIM with this data or so many random bytes, and create them."""
        async with open_session(self.connection, FILESYSTEM) as session:
            metadata = session.metadata
            objects = _objects_of(session)
            top = (await paths.resolve(metadata, CLAIM)).ino
            for text, content in contents.items():
                data = self.world.rng.randbytes(content) if isinstance(content, int) else content
                name = text.encode()
                length = len(data)
                create = CreateInode(top, name, stat.S_IFREG, 0, 0, 0, 1, or_open=True)
                ino = (await metadata.execute(top, create)).inode.ino
                written = objects.inline_slice(0, data)
                if length > INLINE_LIMIT:
                    written = await objects.upload_inline(ino, written)
                await metadata.execute(ino, Write(ino, [written], 1))
                self.files = self.files | {name: data + self.files.get(name, b"")[length:]}

    async def read_files(self, directory: str, filesystem: str = FILESYSTEM) -> Files:
        found = {}
        async with open_session(self.connection, filesystem) as session:
            metadata = session.metadata
            objects = _objects_of(session)
            top = (await paths.resolve(metadata, directory)).ino
            for entry in (await metadata.query(top, ListDirectory(top, 0, MAX_PAGE_ITEMS))).entries:
                ino = entry.inode.ino
                data = bytearray(entry.inode.size)
                for _, each in (await load_chunk(metadata, ino, 0)).slices:
                    data[each.offset : each.end] = await objects.read(ino, each, each.offset, each.end)
                found[entry.name] = bytes(data)
        return found

    async def directories(self) -> list[str]:
        return list(await quotas.usages(self.connection, FILESYSTEM))

    async def remove(self, directory: str) -> None:
        await quotas.delete(self.connection, FILESYSTEM, directory, to_trash=False)

    async def take_snapshot(self, name: str, labels: dict[str, str] | None = None) -> None:
        async with open_session(self.connection, FILESYSTEM) as session:
            await capture.create(session, name, CLAIM, labels)

    async def delete_snapshot(self, name: str) -> None:
        async with lifecycle.admin_access(self.connection, FILESYSTEM) as (_, metadata):
            await catalog.delete(metadata, name)

    async def snapshots(self) -> list[str]:
        async with lifecycle.admin_access(self.connection, FILESYSTEM) as (_, metadata):
            return [each.name for each in await snapshot_list.list_all(metadata)]

    async def start_backup(self, name: str, **options: Any) -> str:
        request = backups_pb2.CreateBackupRequest(directory=f"{FILESYSTEM}/{CLAIM}", name=name, **options)
        # After several crashes in a row, the snapshot has to wait until the views of the earlier attempts expire.
        return (await self.call(lambda each, timeout: self.service.manager.create_backup(each), request)).id

    async def back_up(self, name: str, **options: Any) -> str:
        return (await self.service.finish(await self.start_backup(name, **options))).id

    async def check_backup(self, backup: str, files: Files) -> None:
        await self.service.restore(backup, f"{FILESYSTEM}/checked")
        assert await self.read_files("checked") == files
        await self.remove("checked")

    async def until_waiting(self, task_id: str) -> None:
        runner = self.service.runner
        await self.until("the task waits", lambda: runner.get_error(runner.get(task_id)))
        assert not runner.get(task_id).error

    async def check_nothing_leaks(self) -> None:
        """Delete CLAIM, and check that the worker, which also checks the metadata, empties the file system's store."""
        await self.remove(CLAIM)
        self.worker.process.start()
        await self.until("the store is empty", lambda: self.world.store.objects.keys() == {MARKER_NAME})


def run_scenario(
    scenario: Callable[[FilesAdministrator], Awaitable[None]], *, encrypted: bool = False, seed: int = 5
) -> None:
    """Run a scenario on a new cluster of three metaservers, and raise its exception."""
    world = FilesWorld(seed)
    world.storm = False
    if encrypted:
        world.rotate_key()
    world.chunkservers += [MetaMachine(world, number + 1) for number in range(3)]
    administrator = FilesAdministrator(world, scenario)
    run_to_end(administrator, simulated_files(world), administrator.worker.process)
