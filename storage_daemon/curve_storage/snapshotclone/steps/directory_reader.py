"""Read the backup of a quota directory from the store, as the pages from which a restore builds it.

The backup has two streams (see `store.directory_format`). This module reads the items of the metadata stream in order,
and gives each extent among them the next bytes of the data stream.

An *item* is an inode, a further name, an extended attribute or an *extent*, which is a range of a file. Each stream is
stored as *pieces*, the units that can be downloaded and verified. The word page has two meanings. A `Page` of the
backup's index lists pieces. The pages that this module yields are batches of items, each of which the restore sends to
the metaservers as one command.
"""

from __future__ import annotations

import asyncio
import stat
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import Corruption
from curve_storage.fs.protocol.model import OBJECT_SIZE, QuotaUsage
from curve_storage.fs.protocol.snapshots import SnapshotTree, TreeInode, TreeItem, TreeSlice
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent, ItemDecoder, TreeTotals
from curve_storage.snapshotclone.store.directory_unpacker import PageBuilder
from curve_storage.snapshotclone.store.format import Content, Index, Page, Piece


class _Span(NamedTuple):
    """The size of some consecutive data, and its content or why it is lost."""

    size: int
    content: bytes | Corruption


def declared_tree(index: Index) -> SnapshotTree:
    """Return the quota usage, limits and data size that a backup's index declares for the directory to restore.

    The number of inodes is not filled in.
    """
    header = index.header
    usage = QuotaUsage(header.used_bytes, header.files, header.size, header.max_files)
    return SnapshotTree(b"", usage, object_bytes=sum(p.size for p in index.pages if p.content is Content.FILE_DATA))


class DirectoryReader:
    """Reads a task's backup once. Methods raise Corruption if it is damaged, and wait while the store is down.

    In a partial restore, lost data reads as zeros, and the task lists the files that it belonged to.
    """

    def __init__(self, run: TaskRun, backup: BackupReader) -> None:
        self.backup = backup
        self._run = run
        self._declared = declared_tree(backup.index)
        self._downloads = TaskSet(ignore_exception)
        self._data = self._read(Content.FILE_DATA)
        # Extents and pieces end in different places. `_taken` bytes of `_span` have been given to extents.
        self._span = _Span(0, b"")
        self._taken = 0
        self._page = PageBuilder()
        # A partial restore remembers all directories and the last inode, in order to name files that lose data.
        self._directories: dict[int, TreeInode] = {}
        self._file: TreeInode | None = None

    async def aclose(self) -> None:
        await self._downloads.cancel_and_wait()

    async def check(self) -> SnapshotTree:
        """Check all metadata against the totals in the index, and return the description of the tree.

        The restore has checked quota and space against those totals, and a forged backup must not get more than that.
        """
        totals = TreeTotals()
        declared = self._declared
        async for items in self._read_items():
            try:
                for item in items:
                    totals.add(item)
            except Corruption as error:
                raise self._invalid(error.what) from error
            if totals.usage.files > declared.usage.files or totals.usage.bytes > declared.usage.bytes:
                raise self._invalid("the backup has more files or data than its index declares")
        is_as_declared = totals.usage.files == declared.usage.files and totals.data_bytes == declared.object_bytes
        if not totals.inodes or not is_as_declared:
            raise self._invalid("the backup's files do not match its index")
        return replace(declared, inodes=totals.inodes)

    async def pages(self) -> AsyncIterator[list[TreeItem]]:
        """Yield the metadata of the backed-up directory in pages, and report the task's progress.

        `check` must have succeeded.
        """
        run = self._run
        await run.save(done_bytes=0, total_bytes=self._declared.object_bytes, problems=(), problem_count=0)
        async for items in self._read_items():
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

    async def _read_items(self) -> AsyncIterator[list[BackupItem]]:
        decoder = ItemDecoder()
        async for _, data in self._read(Content.FILE_METADATA):
            if isinstance(data, Corruption):
                raise data
            try:
                items = await asyncio.to_thread(decoder.decode, data)
            except Corruption as error:
                raise self._invalid(error.what) from error
            yield items

    async def _take(self, extent: Extent) -> bytes:
        """Return the data of the next extent."""
        data = bytearray()
        lost_by_object: dict[str, range] = {}
        while len(data) < extent.length:
            if self._taken == self._span.size:
                self._span = await anext(self._data)
                self._taken = 0
            content = self._span.content
            length = min(self._span.size - self._taken, extent.length - len(data))
            if not isinstance(content, Corruption):
                data += memoryview(content)[self._taken : self._taken + length]
            elif self._run.task.partial:
                offset = extent.offset + len(data)
                earlier = lost_by_object.get(content.where)
                lost_by_object[content.where] = range(earlier.start if earlier else offset, offset + length)
                data += bytes(length)
            else:
                raise content
            self._taken += length
        for where, lost in lost_by_object.items():
            self._run.report_problem(f"{self._path_of(extent)}, bytes {lost.start} to {lost.stop - 1}: {where}")
        self._run.task = replace(self._run.task, done_bytes=self._run.task.done_bytes + extent.length)
        return bytes(data)

    def _path_of(self, extent: Extent) -> str:
        """Return the path of an extent's file, whose inode precedes it directly."""
        names = []
        inode = self._file
        while inode is not None and inode.index:
            names.append(inode.name.decode(errors="replace"))
            inode = self._directories.get(inode.parent)
        return format.printable("/".join(reversed(names))) or f"file {extent.index}"

    async def _read(self, content: Content) -> AsyncIterator[_Span]:
        """Yield the pieces of one kind in order, and download the next ones in the meantime."""
        ahead: deque[asyncio.Task[list[_Span]]] = deque()
        async for download in self._plan(content):
            ahead.append(self._downloads.spawn(download))
            if len(ahead) > self._run.context.config.parallel_chunks:
                for span in await ahead.popleft():
                    yield span
        for task in ahead:
            for span in await task:
                yield span

    async def _plan(self, content: Content) -> AsyncIterator[Coroutine[Any, Any, list[_Span]]]:
        """Yield the downloads for the pieces of one kind, in order and without starting them."""

        async def lose(page: Page, error: Corruption) -> list[_Span]:
            return [_Span(page.size, error)]

        # Retry each request here. Repeating the whole step after an outage would discard everything that has been
        # restored so far.
        for page in (each for each in self.backup.index.pages if each.content is content and each.size):
            try:
                pieces = await self._run.with_retries(self.backup.list_pieces, page)
            except Corruption as error:
                yield lose(page, error)
                continue
            for batch in format.in_batches(pieces, OBJECT_SIZE):
                yield self._run.with_retries(self._download, page, batch)

    async def _download(self, page: Page, pieces: Sequence[Piece]) -> list[_Span]:
        async with self._run.within_limits(sum(piece.size for piece in pieces)):
            results = await self.backup.read_pieces(page, pieces)
        return [_Span(piece.size, result) for piece, result in zip(pieces, results, strict=True)]

    def _invalid(self, cause: str) -> Corruption:
        where = f"{self._run.context.repository.where}/index/{self._run.task.source.id}"
        return Corruption(f"cannot use the backup: {cause}", where=where, todo="Use another backup")
