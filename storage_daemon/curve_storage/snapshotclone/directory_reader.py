"""Read the backup of a quota directory from the store, as the pages from which a restore builds it."""

from __future__ import annotations

import asyncio
import io
from collections import deque
from collections.abc import AsyncIterator, Sequence

from msgspec.structs import replace

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import Corruption, Unavailable
from curve_storage.fs.protocol.model import QuotaUsage
from curve_storage.fs.protocol.snapshots import SnapshotTree, TreeItem, TreeSlice
from curve_storage.snapshotclone import backup_steps, directory_format
from curve_storage.snapshotclone.context import TaskRun
from curve_storage.snapshotclone.directory_format import Extent, PageBuilder, TreeTotals
from curve_storage.snapshotclone.format import BackupHeader, Content, StoredChunk
from curve_storage.snapshotclone.tasks import TaskError


def declared_tree(header: BackupHeader, chunks: Sequence[StoredChunk]) -> SnapshotTree:
    """Return what a restore needs according to the backup's index, except for the number of inodes."""
    usage = QuotaUsage(header.used_bytes, header.files, header.size, header.max_files)
    data_bytes = sum(chunk.data_bytes for chunk in chunks if chunk.content is Content.FILE_DATA)
    return SnapshotTree(b"", usage, object_bytes=data_bytes)


class DirectoryReader:
    """Reads a task's backup once. Methods raise Corruption if it is damaged, and wait while the store is down."""

    def __init__(self, run: TaskRun, chunks: Sequence[StoredChunk]) -> None:
        self._run = run
        self._declared = declared_tree(run.task.source, chunks)
        self._metadata_chunks = [chunk for chunk in chunks if chunk.content is Content.FILE_METADATA]
        self._data_chunks = deque(chunk for chunk in chunks if chunk.content is Content.FILE_DATA)
        self._downloads = TaskSet(ignore_exception)
        self._ahead: deque[asyncio.Task[bytes]] = deque()
        self._current = io.BytesIO()
        self._page = PageBuilder()

    async def aclose(self) -> None:
        await self._downloads.cancel_and_wait()

    async def check(self) -> SnapshotTree:
        """Check all metadata against the totals in the index, and return the description of the tree."""
        totals, declared = TreeTotals(), self._declared
        for chunk in self._metadata_chunks:
            data = await self._download(chunk)
            try:
                for item in directory_format.decode_items(data):
                    totals.add(item)
            except Corruption as error:
                raise self._invalid(error.what) from error
            if totals.usage.files > declared.usage.files or totals.usage.bytes > declared.usage.bytes:
                raise self._invalid("it has more files or data than its index declares")
        if not totals.inodes or (totals.usage.files, totals.data_bytes) != (
            declared.usage.files,
            declared.object_bytes,
        ):
            raise self._invalid("its files do not match its index")
        return replace(declared, inodes=totals.inodes)

    async def pages(self) -> AsyncIterator[list[TreeItem]]:
        """Yield the items of the tree, and report the progress. `check` must have succeeded."""
        run = self._run
        await run.save(done_bytes=0, total_bytes=self._declared.object_bytes)
        for chunk in self._metadata_chunks:
            for item in directory_format.decode_items(await self._download(chunk)):
                if self._page.is_full:
                    yield self._page.items
                    self._page.start_page()
                self._page.add(item, await self._take(item.length) if isinstance(item, Extent) else b"")
        yield self._page.items
        await run.save()  # A deposed instance stops here, before the directory gets its name.

    async def read_object(self, item: TreeSlice, block: int) -> bytes:
        """Return the data of a slice in the page that was yielded last. Such a slice has only one block."""
        assert item.file_slice.objects is not None
        return self._page.objects[item.file_slice.objects.number]

    async def _take(self, length: int) -> bytes:
        """Return the data of the next extent."""
        run = self._run
        if not (data := self._current.read(length)):
            while self._data_chunks and len(self._ahead) <= run.context.config.parallel_chunks:
                self._ahead.append(self._downloads.spawn(self._download(self._data_chunks.popleft())))
            self._current = io.BytesIO(await self._ahead.popleft())
            data = self._current.read(length)
        if len(data) != length:
            raise self._invalid("an extent crosses the end of its data chunk")
        run.task = replace(run.task, done_bytes=run.task.done_bytes + length)
        return data

    async def _download(self, chunk: StoredChunk) -> bytes:
        # Repeating the whole step after an outage would discard everything that has been restored so far.
        run, backoff = self._run, Backoff(0.2, 30.0)
        while True:
            try:
                async with run.within_limits(chunk.data_bytes):
                    data = await backup_steps.download(run, chunk)
                break
            except Unavailable as error:
                run.waiting = TaskError.of(error)
            await asyncio.sleep(backoff.next())
        run.waiting = None
        if len(data) != chunk.data_bytes:
            raise self._invalid("a chunk does not have the size that its index declares")
        return data

    def _invalid(self, cause: str) -> Corruption:
        where = f"backup {self._run.task.source.id}"
        return Corruption(f"cannot use the backup: {cause}", where=where, todo="Use another backup")
