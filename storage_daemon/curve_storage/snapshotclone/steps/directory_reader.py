"""Read the backup of a quota directory from the store, as the pages from which a restore builds it.

It takes the backup's items and their data from `store.backup_stream`. An *item* is an inode, a further name, an
extended attribute or an *extent*, which is a range of a file.

The pages that this module yields are batches of items, each of which the restore sends to the metaservers as one
command. They are unrelated to the pages of a backup's index.

In a page, each extent becomes a *slice*, the file system's record of a written range. A small slice contains its data
(it is *inline*). The data of any other stays in `PageBuilder.objects`, and the restore gets it with `read_object` and
uploads it before it asks for the next page. A *partial* restore continues even if the backup has lost some file data.
"""

import stat
from collections.abc import AsyncIterator

from msgspec.structs import replace

from curve_storage.errors import Corruption
from curve_storage.fs.protocol.snapshots import SnapshotTree, TreeInode, TreeItem, TreeSlice
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.backup_stream import DirectoryStream
from curve_storage.snapshotclone.store.directory_format import Extent
from curve_storage.snapshotclone.store.directory_unpacker import PageBuilder


class DirectoryReader:
    """Reads a task's backup once. Methods raise Corruption if it is damaged, and wait while the store is down.

    In a partial restore, lost data reads as zeros, and the task lists the files that it belonged to.
    """

    def __init__(self, run: TaskRun, backup: BackupReader) -> None:
        self.backup = backup
        self._run = run
        self._stream = DirectoryStream(backup, run, run.context.config.parallel_chunks)
        self._page = PageBuilder()
        # A partial restore remembers all directories and the last inode, in order to name files that lose data.
        self._directories: dict[int, TreeInode] = {}
        self._file: TreeInode | None = None

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def check(self) -> SnapshotTree:
        """Check all metadata against the totals in the index, and return the description of the tree."""
        return await self._stream.check()

    async def pages(self) -> AsyncIterator[list[TreeItem]]:
        """Yield the metadata of the backed-up directory in pages, and report the task's progress.

        `check` must have succeeded.
        """
        run = self._run
        await run.save(done_bytes=0, total_bytes=self._stream.declared.object_bytes, problems=(), problem_count=0)
        async for items in self._stream.read_items():
            for item in items:
                if self._page.is_full:
                    yield self._page.items
                    self._page.start_page()
                if run.task.partial and isinstance(item, TreeInode):
                    self._file = item
                    if stat.S_ISDIR(item.mode):
                        self._directories[item.index] = item
                self._page.add(item, await self._take(item) if isinstance(item, Extent) else b"")
        yield self._page.items
        # An instance that has lost its leadership fails to save, and so stops before the directory gets its name.
        await run.save()

    async def read_object(self, item: TreeSlice, block: int) -> bytes:
        """Return the data of a slice in the page that was yielded last. Such a slice has only one block."""
        objects = item.file_slice.objects
        return item.file_slice.data if objects is None else self._page.objects[objects.number]

    async def _take(self, extent: Extent) -> bytes:
        """Return the data of the next extent."""
        data = bytearray()
        # For each damaged object of the backup (the `where` of its error), the range of the file that it has lost.
        lost_by_object: dict[str, range] = {}
        for span in await self._stream.take(extent.length):
            content = span.content
            if not isinstance(content, Corruption):
                data += content
            elif self._run.task.partial:
                offset = extent.offset + len(data)
                earlier = lost_by_object.get(content.where)
                lost_by_object[content.where] = range(earlier.start if earlier else offset, offset + span.size)
                data += bytes(span.size)
            else:
                raise content
        for where, lost in lost_by_object.items():
            self._run.report_problem(f"{self._path_of(extent)}, bytes {lost.start} to {lost.stop - 1}: {where}")
        self._run.task = replace(self._run.task, done_bytes=self._run.task.done_bytes + extent.length)
        return bytes(data)

    def _path_of(self, extent: Extent) -> str:
        """Return the path of an extent's file, whose inode precedes it directly."""
        names = []
        inode = self._file
        # Walk up to the top directory, which has the index 0.
        while inode is not None and inode.index:
            names.append(inode.name.decode(errors="replace"))
            inode = self._directories.get(inode.parent)
        return format.printable("/".join(reversed(names))) or f"file {extent.index}"
