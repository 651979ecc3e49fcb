"""Helpers that build, change and describe quota directories in the in-process file system."""

import os
import stat
from typing import Any

from curve_storage.fs.admin import fsck, paths, quotas
from curve_storage.fs.maintenance import garbage
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, SpaceUsage
from curve_storage.fs.protocol.requests.attributes import GetXattr, SetAttributes
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory
from curve_storage.fs.protocol.requests.space import GetSpace
from curve_storage.fs.snapshots import capture, catalog, cleanup, object_copier, restore
from tests.unit.fs.maintenance.conftest import Maintenance

BLOCK = 20_000
"""A number of bytes that is too large to be stored inline."""


class Trees:
    """A mount that addresses files by their paths, and the maintenance session that cleans up after it."""

    def __init__(self, worker: Maintenance) -> None:
        self.worker = worker
        self.world = worker.world
        self.session = worker.session
        self.files = self.world.mount(1).files
        self.metadata = self.files.metadata

    async def ino(self, path: str) -> int:
        return (await paths.resolve(self.metadata, path or "/")).ino

    async def claim(self, name: str, max_bytes: int = 0, partition: int = 0) -> None:
        command = CreateQuotaDirectory(name.encode(), 0o770, 1, max_bytes, 0, 7, 8)
        await quotas.create_in(self.session.metadata, command, [partition])

    async def copy(self, source: str, name: str) -> None:
        """Copy a quota directory with its objects, in the way that a backup is restored."""
        async with capture.temporary(self.session, source) as snapshot:
            tree = snapshot.trees[0]
            read = object_copier.reader_of(self.session)
            pages = catalog.read_pages(self.session.metadata, snapshot, tree)
            await restore.fill(self.session, restore.Target(name), tree, pages, origin="test", read=read)

    async def delete_claim(self, name: str, *, to_trash: bool = False) -> None:
        ino = await self.ino(name)
        await self.session.metadata.execute(ino, DeleteQuotaDirectory(ino, 1, to_trash))

    async def delete_snapshot(self, name: str) -> None:
        await catalog.delete(self.session.metadata, name)

    async def make(self, path: str, mode: int = stat.S_IFREG | 0o640, **fields: Any) -> int:
        parent = await self.ino(os.path.dirname(path))
        name = os.fsencode(os.path.basename(path))
        command = CreateInode(parent, name, mode, 0, 0, 5, next(self.world.numbers), or_open=True, **fields)
        return (await self.metadata.execute(parent, command)).inode.ino

    async def write(self, path: str, length: int = BLOCK, offset: int = 0) -> int:
        """Write distinct data to a file, which is created if necessary, and return its inode number."""
        ino = await self.make(path)
        handle = (await self.files.open(next(self.world.numbers), ino, os.O_RDWR))[0]
        await self.files.write(next(self.world.numbers), ino, offset, memoryview(os.urandom(length)), 0, handle)
        await self.files.close(ino, handle)
        await self.files.release(ino, handle)
        return ino

    async def truncate(self, path: str, size: int = 0) -> None:
        ino = await self.make(path)
        await self.metadata.execute(ino, SetAttributes(ino, 9, size=size))

    async def describe(self, path: str) -> dict[bytes, Any]:
        """Return the attributes and contents of everything below a directory, as a new mount sees them."""
        files = self.world.mount(2).files
        found = {}
        files.objects.stores.update(self.session.stores.table)
        queue = [(b"", await paths.resolve(files.metadata, path))]
        for name, inode in queue:
            ino = inode.ino
            content = inode.target
            if inode.is_directory:
                listed = await files.metadata.query(ino, ListDirectory(ino, 0, MAX_PAGE_ITEMS))
                queue += [(name + b"/" + each.name, each.inode) for each in listed.entries]
            elif inode.is_file:
                await files.open(next(self.world.numbers), ino, os.O_RDONLY)
                content = bytes(await files.read(ino, 0, inode.size, 0))
            names = (await files.metadata.query(ino, GetXattr(ino, None))).data.split(b"\0")[:-1]
            xattrs = {each: (await files.metadata.query(ino, GetXattr(ino, each))).data for each in names}
            times = (inode.atime, inode.mtime, name and inode.ctime)
            found[name] = (inode.mode, inode.uid, inode.gid, inode.links, inode.device, times, xattrs, hash(content))
        return found

    def partitions(self) -> list[Partition]:
        return [Partition(self.world.engine, 1, ino >> INO_BITS) for ino in self.metadata.partition_inos]

    async def usage(self) -> SpaceUsage:
        return (await self.metadata.query(ROOT_INO, GetSpace())).usage

    async def collect(self) -> None:
        """Free everything that can be freed without waiting."""
        await cleanup.run(self.session.metadata)
        await garbage.collect(self.session, early=True)

    async def check(self) -> fsck.FsckReport:
        async with fsck.open_check(self.session.metadata, self.session.stores) as check:
            return await check.run()

    async def assert_empty(self) -> None:
        """Check that no object, and no metadata of snapshots or quota directories, remains after a collection."""
        await self.collect()
        assert self.worker.objects() == {}
        kinds = (keys.SNAPSHOT, keys.UNNAMED_SNAPSHOT, keys.SNAPSHOT_PAGE, keys.SHARED, keys.CAPTURED, keys.RESTORE)
        for partition in self.partitions():
            assert not [
                kind
                for kind in (*kinds, keys.QUOTA_DIR, keys.REMOVED_QUOTA_DIR, keys.SPACE)
                if partition.scan_prefix(kind)
            ]
            assert not partition.state.captures
