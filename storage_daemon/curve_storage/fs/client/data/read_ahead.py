"""Download ranges of objects into memory before an application reads them.

A *slice* is a written range of a file. Its data is stored as objects of up to OBJECT_SIZE bytes. It is downloaded in
advance in two cases, which share one memory limit:

- *Read-ahead* follows a sequential reader within one file. See `sequences` for how far ahead it goes.
- *Prefetching* loads small files that have not been opened yet.

Both guess, so both slow down by themselves when their downloads go unused:

- Read-ahead that is dropped unread becomes *debt*, which later reads pay off. While there is any, a reader that starts
  at the beginning of a file is not expected to read all of it.
- Prefetching has a *credit* in bytes. For example, prefetching three files of 100 KiB costs 300 KiB. Reading two of
  them earns 2 * 150 KiB, which restores the credit.

Readers do not evict each other's unread data. When the memory is full, a further reader downloads on demand.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from curve_storage.fs.client.data.sequences import ReadSequence
from curve_storage.fs.protocol.model import OBJECT_SIZE, Slice
from curve_storage.units import MiB

FetchRange = Callable[[int, Slice, int, int], Coroutine[Any, Any, memoryview]]
"""Given an inode number, a slice and two offsets within one of the slice's objects, returns the bytes between them."""
_ObjectKey = tuple[int, int, str]
"""A file's inode number, and the file offset and the name of one of its objects.

Clones share objects, but closing one must not cancel another's read.
"""
MAX_READ_AHEAD_MEMORY: Final = 8 * OBJECT_SIZE
"""The memory limit, in bytes, for data that is downloaded before an application reads it."""
_MIN_DOWNLOAD_COST: Final = MAX_READ_AHEAD_MEMORY // 128
"""The minimum bytes that a download counts towards MAX_READ_AHEAD_MEMORY. This limits concurrent downloads too."""
_ABANDONED_AFTER_BYTES: Final = 2 * MAX_READ_AHEAD_MEMORY
"""Once the mount has read this many bytes without continuing a sequence, its downloads may be evicted unread."""
_DEBT_PAID_PER_BYTE: Final = 0.125
"""The debt that each byte of a read pays off. In the long run, this is the share that wrong expectations can add."""
_MAX_DEBT: Final = float(MAX_READ_AHEAD_MEMORY)
READ_AHEAD_IDLE_SECONDS: Final = 30.0
"""Seconds for which a sequential reader can pause before its read-ahead may be freed from memory."""
MAX_PREFETCH_CREDIT: Final = 12 * MiB
"""The most bytes of small files that are prefetched before any of them is read."""
_CREDIT_PER_USED_BYTE: Final = 1.5
"""The credit that each byte of a prefetched slice earns when any part of the slice is first read.

Prefetching therefore continues at full speed if two thirds of the slices are used.
"""
_CREDIT_PER_MISSED_BYTE: Final = 0.125
"""The credit that each byte of an on-demand download earns, so that prefetching can resume after it has stopped."""


def _key_of(ino: int, file_slice: Slice, offset: int) -> _ObjectKey:
    """Return the key of the object in which a slice has the byte at a file offset."""
    assert file_slice.objects is not None
    index = (offset - file_slice.offset) // OBJECT_SIZE
    return ino, file_slice.offset + index * OBJECT_SIZE, file_slice.objects.name(ino, index)


class Download:
    """A running or finished download of the bytes between the file offsets `start` and `end`, within one object.

    Attributes:
        sequence: The sequence of reads that it was started for, or None if it prefetches a small file.
        cost: The bytes that it counts towards MAX_READ_AHEAD_MEMORY.
        read_until: The offset up to which it has been read.
        is_recent: Whether it was started or read since the last call of `evict_idle`.
    """

    def __init__(
        self, key: _ObjectKey, start: int, end: int, task: asyncio.Task[memoryview], sequence: ReadSequence | None
    ) -> None:
        self.key = key
        self.start = start
        self.end = end
        self.task = task
        self.sequence = sequence
        self.cost = max(_MIN_DOWNLOAD_COST, end - start)
        self.read_until = start
        self.is_recent = True

    @property
    def is_passed(self) -> bool:
        """Whether it has been read to its end, or its sequence has skipped the rest and moved on."""
        return self.read_until >= self.end or (self.sequence is not None and self.sequence.end > self.end + OBJECT_SIZE)


class ReadAheadCache:
    """The downloads that one data process has started in advance. All offsets are file offsets."""

    def __init__(self, fetch: FetchRange) -> None:
        self._fetch = fetch
        self._downloads: list[Download] = []
        """Oldest first."""
        self._by_object: dict[_ObjectKey, list[Download]] = {}
        self._memory = 0
        self._prefetch_credit = float(MAX_PREFETCH_CREDIT)
        self._debt = 0.0
        self._bytes_read = 0
        """The total size of the mount's reads. It is the clock by which the activity of sequences is compared."""
        self._bytes_read_at_eviction = 0

    # ---- Reads

    def on_read(self, sequence: ReadSequence, size: int) -> int:
        """Record a read of `size` bytes that `sequence` includes, and return how many bytes to read ahead of it."""
        self._bytes_read += size
        self._debt = max(0.0, self._debt - _DEBT_PAID_PER_BYTE * size)
        sequence.last_active = self._bytes_read
        return sequence.window(expect_whole_file=not self._debt)

    def find(self, ino: int, file_slice: Slice, start: int, end: int) -> Download | None:
        """Return the download with the lowest offset that has any bytes of a range within one object of a slice."""
        found: Download | None = None
        downloads = self._by_object.get(_key_of(ino, file_slice, start))
        if downloads is not None:
            for download in downloads:
                if download.start < end and start < download.end and (found is None or download.start < found.start):
                    found = download
        return found

    def on_used(self, download: Download, until: int) -> None:
        """Record that a download is being read up to the offset `until`."""
        if download.sequence is None and download.read_until == download.start:
            self._prefetch_credit += _CREDIT_PER_USED_BYTE * (download.end - download.start)
        download.read_until = max(download.read_until, until)
        download.is_recent = True

    def on_missed(self, length: int) -> None:
        """Record that `length` bytes had to be downloaded on demand."""
        self._prefetch_credit += _CREDIT_PER_MISSED_BYTE * length

    # ---- Starting downloads

    def prefetch(self, ino: int, file_slice: Slice) -> None:
        """Start to download a slice of an unopened small file, unless too many such downloads went unused."""
        self._prefetch_credit = min(self._prefetch_credit, MAX_PREFETCH_CREDIT)
        if file_slice.objects is None or file_slice.length > self._prefetch_credit:
            return
        is_started = _key_of(ino, file_slice, file_slice.offset) in self._by_object
        if not is_started and self._start(ino, file_slice, file_slice.offset, file_slice.end, None):
            self._prefetch_credit -= file_slice.length

    def read_ahead(
        self, ino: int, file_slice: Slice, start: int, end: int, sequence: ReadSequence, window: int
    ) -> None:
        """Start to download what is still missing of a slice's data between two offsets, as far as memory allows.

        The range lies within the `window` bytes that follow the end of `sequence`.
        """
        if file_slice.objects is None:
            return
        while start < end:
            index = (start - file_slice.offset) // OBJECT_SIZE
            object_end = min(file_slice.offset + (index + 1) * OBJECT_SIZE, file_slice.end)
            stop = min(end, object_end)
            existing = self.find(ino, file_slice, start, stop)
            if existing is not None:
                if existing.start <= start:
                    start = existing.end
                    continue
                stop = existing.start
            # The window moves with every read. Waiting until it includes more of the object saves requests.
            if stop == sequence.end + window and stop < object_end and stop - start < window // 2:
                return
            if not self._start(ino, file_slice, start, stop, sequence):
                return
            start = stop

    def _start(self, ino: int, file_slice: Slice, start: int, end: int, sequence: ReadSequence | None) -> bool:
        """Start a download if it fits into the memory limit, and return whether it does."""
        if not self._make_room(max(_MIN_DOWNLOAD_COST, end - start)):
            return False
        key = _key_of(ino, file_slice, start)
        task = asyncio.ensure_future(self._fetch(ino, file_slice, start - file_slice.offset, end - file_slice.offset))
        download = Download(key, start, end, task, sequence)
        task.add_done_callback(partial(self._drop_if_failed, download))
        self._downloads.append(download)
        self._by_object.setdefault(key, []).append(download)
        self._memory += download.cost
        return True

    # ---- Freeing memory

    def _make_room(self, cost: int) -> bool:
        """Evict finished downloads until `cost` more bytes fit into the memory limit, and return whether they do."""
        while self._memory + cost > MAX_READ_AHEAD_MEMORY:
            victim = self._choose_victim()
            if victim is None:
                return False
            self._drop(victim)
        return True

    def _choose_victim(self) -> Download | None:
        """Return the finished download that is least likely to be read, or None if readers are waiting for all."""
        finished = [download for download in self._downloads if download.task.done()]
        for download in finished:
            if download.is_passed:
                return download
        for download in finished:
            sequence = download.sequence
            if sequence is None or self._bytes_read - sequence.last_active > _ABANDONED_AFTER_BYTES:
                return download
        return None

    def _drop(self, download: Download) -> None:
        self._downloads.remove(download)
        self._by_object[download.key].remove(download)
        if not self._by_object[download.key]:
            del self._by_object[download.key]
        self._memory -= download.cost
        if download.sequence is not None:
            self._debt = min(_MAX_DEBT, self._debt + (download.end - download.read_until))
            # Otherwise a slow reader would download its whole window again with each read.
            if not download.is_passed:
                download.sequence.restart()

    def _drop_if_failed(self, download: Download, task: asyncio.Task[memoryview]) -> None:
        has_failed = task.cancelled() or task.exception() is not None
        if has_failed and download in self._downloads:
            self._drop(download)

    def cancel(self, ino: int) -> None:
        """Cancel and free the downloads of a file that has no readers left."""
        for download in [each for each in self._downloads if each.key[0] == ino]:
            self._drop(download)
            download.task.cancel()

    def evict_idle(self) -> None:
        """Free the finished downloads that nobody has read or approached since the previous call.

        Examples are those of a reader that has stopped, and of prefetched files that are never opened.
        """
        for download in list(self._downloads):
            sequence = download.sequence
            is_continued = sequence is not None and sequence.last_active > self._bytes_read_at_eviction
            is_awaited = is_continued and not download.is_passed
            if download.task.done() and not (download.is_recent or is_awaited):
                self._drop(download)
            download.is_recent = False
        self._bytes_read_at_eviction = self._bytes_read

    def stop(self) -> None:
        for download in self._downloads:
            download.task.cancel()
