"""Read a whole backup in order, and download the next parts in the meantime.

A backup's *index* lists *pages*, which list *pieces*, the units that can be downloaded and verified (see `format`). The
backup of a directory has two streams of pieces (see `directory_format`). Its metadata stream lists *items*: inodes,
further names, extended attributes and *extents*, which are ranges of files. Its data stream has the bytes of all
extents, in the same order.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import Corruption
from curve_storage.fs.protocol.model import OBJECT_SIZE, QuotaUsage
from curve_storage.fs.protocol.snapshots import SnapshotTree
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.directory_format import BackupItem, ItemDecoder, TreeTotals
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Content, Index, Page, Piece


class DownloadPolicy(Protocol):
    """Decides for how long a stream waits for the store, and how fast it may read."""

    async def with_retries[T](self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Make a request, and repeat it during an outage."""
        ...

    def within_limits(self, size: int, /) -> AbstractAsyncContextManager[object]:
        """Return the context in which this many bytes are downloaded."""
        ...


class Span(NamedTuple):
    """Some consecutive data of a stream: a piece, a part of one, or all pieces of a page that is lost.

    Attributes:
        content: The data, or why it is lost.
        volume_range: In the backup of a volume, the offsets within which the data lies.
    """

    size: int
    content: bytes | Corruption
    volume_range: range = range(0)


class _ListedPage(NamedTuple):
    page: Page
    pieces: list[Piece] | Corruption


def declared_tree(index: Index) -> SnapshotTree:
    """Return the quota usage, limits and data size that a backup's index declares for its directory.

    The number of inodes is not filled in.
    """
    header = index.header
    usage = QuotaUsage(header.used_bytes, header.files, header.size, header.max_files)
    return SnapshotTree(b"", usage, object_bytes=sum(p.size for p in index.pages if p.content is Content.FILE_DATA))


class BackupStream:
    """Reads the pieces of a backup in order, with about `parallel` downloads of up to OBJECT_SIZE bytes at a time."""

    def __init__(self, backup: BackupReader, policy: DownloadPolicy, parallel: int) -> None:
        self.backup = backup
        self._policy = policy
        self._parallel = parallel
        self._downloads = TaskSet(ignore_exception)

    async def aclose(self) -> None:
        await self._downloads.cancel_and_wait()

    async def read(self, content: Content) -> AsyncIterator[Span]:
        """Yield the pieces of one kind."""
        async for spans in self._run_ahead(self._plan_downloads(content)):
            for span in spans:
                yield span

    async def _run_ahead[T](self, works: AsyncIterator[Coroutine[Any, Any, T]]) -> AsyncIterator[T]:
        """Yield the results of `works` in order, while the next ones are running."""
        ahead: deque[asyncio.Task[T]] = deque()
        async for work in works:
            ahead.append(self._downloads.spawn(work))
            if len(ahead) > self._parallel:
                yield await ahead.popleft()
        while ahead:
            yield await ahead.popleft()

    async def _plan_downloads(self, content: Content) -> AsyncIterator[Coroutine[Any, Any, list[Span]]]:
        """Yield the downloads for the pieces of one kind, in order and without starting them."""

        async def plan_listings() -> AsyncIterator[Coroutine[Any, Any, _ListedPage]]:
            for page in self.backup.index.pages:
                if page.content is content and page.size:
                    yield self._list_pieces(page)

        async def lose(page: Page, error: Corruption) -> list[Span]:
            start = page.key * VOLUME_PAGE_BYTES
            end = min(start + VOLUME_PAGE_BYTES, self.backup.index.header.size)
            return [Span(page.size, error, range(start, end))]

        # The lists are read ahead too, because most pages of a sparse volume need only one download.
        async for page, pieces in self._run_ahead(plan_listings()):
            if isinstance(pieces, Corruption):
                yield lose(page, pieces)
                continue
            for batch in format.in_batches(pieces, OBJECT_SIZE):
                yield self._download(page, batch)

    async def _list_pieces(self, page: Page) -> _ListedPage:
        try:
            return _ListedPage(page, await self._policy.with_retries(self.backup.list_pieces, page))
        except Corruption as error:
            return _ListedPage(page, error)

    async def _download(self, page: Page, pieces: Sequence[Piece]) -> list[Span]:
        async def attempt() -> list[bytes | Corruption]:
            async with self._policy.within_limits(sum(piece.size for piece in pieces)):
                return await self.backup.read_pieces(page, pieces)

        # Each request is retried. Starting over after an outage would discard everything that has been read so far.
        results = await self._policy.with_retries(attempt)
        starts = (piece.number * PIECE_BYTES for piece in pieces)
        return [
            Span(piece.size, result, range(start, start + piece.size))
            for piece, result, start in zip(pieces, results, starts, strict=True)
        ]


class DirectoryStream(BackupStream):
    """Reads a directory's backup in order: its metadata, and in one pass its file data. Lost items raise Corruption."""

    def __init__(self, backup: BackupReader, policy: DownloadPolicy, parallel: int) -> None:
        super().__init__(backup, policy, parallel)
        self.declared = declared_tree(backup.index)
        self._data = self.read(Content.FILE_DATA)
        # Extents and pieces end in different places. `_taken` bytes of `_span` have been given to extents.
        self._span = Span(0, b"")
        self._taken = 0

    async def check(self, visit: Callable[[BackupItem], None] = lambda item: None) -> SnapshotTree:
        """Check all items against the totals in the index, and return the description of the tree.

        A restore has checked quota and space against those totals, and a forged backup must not get more than that.
        `visit` is called with each item that `TreeTotals` has accepted, and may reject it by raising Corruption.
        """
        totals = TreeTotals()
        declared = self.declared
        async for items in self.read_items():
            try:
                for item in items:
                    totals.add(item)
                    visit(item)
            except Corruption as error:
                raise self._invalid(error.what) from error
            if totals.usage.files > declared.usage.files or totals.usage.bytes > declared.usage.bytes:
                raise self._invalid("the backup has more files or data than its index declares")
        is_as_declared = totals.usage.files == declared.usage.files and totals.data_bytes == declared.object_bytes
        if not totals.inodes or not is_as_declared:
            raise self._invalid("the backup's files do not match its index")
        return replace(declared, inodes=totals.inodes)

    async def read_items(self) -> AsyncIterator[list[BackupItem]]:
        decoder = ItemDecoder()
        async for span in self.read(Content.FILE_METADATA):
            if isinstance(span.content, Corruption):
                raise span.content
            try:
                items = await asyncio.to_thread(decoder.decode, span.content)
            except Corruption as error:
                raise self._invalid(error.what) from error
            yield items

    async def take(self, length: int) -> list[Span]:
        """Return the data of the next extent, which has this length. `check` must have succeeded."""
        parts = []
        while length:
            if self._taken == self._span.size:
                self._span = await anext(self._data)
                self._taken = 0
            content = self._span.content
            size = min(self._span.size - self._taken, length)
            if not isinstance(content, Corruption):
                content = content[self._taken : self._taken + size]
            parts.append(Span(size, content))
            self._taken += size
            length -= size
        return parts

    def _invalid(self, cause: str) -> Corruption:
        return Corruption(f"cannot use the backup: {cause}", where=self.backup.where, todo="Use another backup")
