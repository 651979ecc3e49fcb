"""Download objects into memory before an application reads them.

A *slice* is a written range of a file. Its data is stored as objects of up to OBJECT_SIZE bytes, which are called its
*blocks* and are numbered from 0. They are downloaded in advance in two cases, which share one memory limit:

- *Read-ahead* follows a sequential reader within one file.
- *Prefetching* loads small files that have not been opened yet.

Prefetching guesses, so it has a *credit* in bytes, and stops by itself when its downloads go unused. For example,
prefetching three files of 100 KiB costs 300 KiB. Reading two of them earns 2 * 150 KiB, which restores the credit.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from curve_storage.fs.protocol.model import OBJECT_SIZE, Slice
from curve_storage.units import MiB

Download = Callable[[int, Slice, int, int], Coroutine[Any, Any, memoryview]]
"""Given an inode number, a slice and two offsets within one of the slice's blocks, returns the bytes between them."""
_BlockKey = tuple[int, str]
"""A file's inode number and an object name. Clones share objects, but closing one must not cancel another's read."""
_MAX_READ_AHEAD_BYTES: Final = 8 * OBJECT_SIZE
"""The memory limit, in bytes, for objects that are downloaded before an application reads them (read-ahead)."""
_MIN_BLOCK_COST: Final = _MAX_READ_AHEAD_BYTES // 128
"""The minimum bytes that an object counts towards _MAX_READ_AHEAD_BYTES. This limits concurrent downloads too."""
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


class _Block:
    """A running or finished download of one block.

    Attributes:
        cost: The bytes that it counts towards _MAX_READ_AHEAD_BYTES.
        is_consumed: Whether it has been read to its end.
        is_wanted: Whether `read_ahead` has asked for it since the last call of `evict_unwanted`.
        is_unread_prefetch: Whether `prefetch` has requested it and it has not been read yet.
    """

    __slots__ = ("cost", "is_consumed", "is_unread_prefetch", "is_wanted", "task")

    def __init__(self, task: asyncio.Task[memoryview], cost: int) -> None:
        self.task = task
        self.cost = cost
        self.is_consumed = False
        self.is_wanted = False
        self.is_unread_prefetch = False


class ReadAheadCache:
    """The blocks that one data process has requested in advance."""

    def __init__(self, download: Download) -> None:
        self._download = download
        self._blocks: OrderedDict[_BlockKey, _Block] = OrderedDict()
        """Least recently used first."""
        self._prefetch_credit = float(MAX_PREFETCH_CREDIT)

    def use(self, ino: int, name: str, *, slice_length: int, reads_to_end: bool) -> asyncio.Task[memoryview] | None:
        """Return the download of the object `name` if it was requested in advance, and record that it is being read."""
        block = self._blocks.get((ino, name))
        if block is None:
            return None
        self._blocks.move_to_end((ino, name))
        if block.is_unread_prefetch:
            block.is_unread_prefetch = False
            self._prefetch_credit += _CREDIT_PER_USED_BYTE * slice_length
        if reads_to_end:
            block.is_consumed = True
        return block.task

    def on_missed(self, length: int) -> None:
        """Record that `length` bytes had to be downloaded on demand."""
        self._prefetch_credit += _CREDIT_PER_MISSED_BYTE * length

    def prefetch(self, ino: int, file_slice: Slice) -> None:
        """Start to download a slice of an unopened small file, unless too many such downloads went unused."""
        self._prefetch_credit = min(self._prefetch_credit, MAX_PREFETCH_CREDIT)
        if file_slice.objects is None or file_slice.length > self._prefetch_credit:
            return
        key = (ino, file_slice.objects.name(ino, 0))
        if key not in self._blocks:
            self.read_ahead(ino, file_slice, file_slice.offset, file_slice.end, evict_unread=True)
            if key in self._blocks:
                self._blocks[key].is_unread_prefetch = True
                self._prefetch_credit -= file_slice.length

    def read_ahead(self, ino: int, file_slice: Slice, start: int, end: int, *, evict_unread: bool) -> None:
        """Start to download the blocks that hold a slice's data between two file offsets.

        With `evict_unread`, the first block may evict the oldest ones that have not been read yet. If every block
        could, concurrent sequential readers would keep evicting each other's blocks.
        """
        if file_slice.objects is None:
            return
        first = (start - file_slice.offset) // OBJECT_SIZE
        last = (end - 1 - file_slice.offset) // OBJECT_SIZE
        for number in range(first, last + 1):
            key = (ino, file_slice.objects.name(ino, number))
            if key not in self._blocks:
                block_start = number * OBJECT_SIZE
                cost = max(_MIN_BLOCK_COST, min(OBJECT_SIZE, file_slice.length - block_start))
                if not self._make_room(cost, evict_unread=evict_unread and number == first):
                    return
                task = asyncio.ensure_future(self._download(ino, file_slice, block_start, block_start + OBJECT_SIZE))
                task.add_done_callback(partial(self._drop_if_failed, key))
                self._blocks[key] = _Block(task, cost)
            self._blocks[key].is_wanted = True

    def _make_room(self, cost: int, *, evict_unread: bool) -> bool:
        """Evict downloaded blocks until `cost` more bytes fit into the memory limit, and return whether they do."""
        while sum([block.cost for block in self._blocks.values()]) + cost > _MAX_READ_AHEAD_BYTES:
            victim = self._choose_victim(cost, evict_unread=evict_unread)
            if victim is None:
                return False
            del self._blocks[victim]
        return True

    def _choose_victim(self, cost: int, *, evict_unread: bool) -> _BlockKey | None:
        """Return the finished download that is to make room for a block of this cost, or None."""
        finished = [(key, block) for key, block in self._blocks.items() if block.task.done()]
        for key, block in finished:
            if block.is_consumed:
                return key
        for key, block in finished:
            # A small block may be a prefetched file that is never opened, so it must not keep a larger one out.
            yields_to_larger = block.cost == _MIN_BLOCK_COST and cost > _MIN_BLOCK_COST
            if evict_unread or yields_to_larger:
                return key
        return None

    def _drop_if_failed(self, key: _BlockKey, task: asyncio.Task[memoryview]) -> None:
        has_failed = task.cancelled() or task.exception() is not None
        if has_failed and key in self._blocks and self._blocks[key].task is task:
            del self._blocks[key]

    def cancel(self, ino: int) -> None:
        """Cancel and free the blocks of a file that has no readers left."""
        for key in [(block_ino, name) for block_ino, name in self._blocks if block_ino == ino]:
            self._blocks.pop(key).task.cancel()

    def evict_unwanted(self) -> None:
        """Free the downloaded blocks that `read_ahead` has not asked for since the previous call.

        A sequential reader asks for its blocks again with every read. This frees the others, such as the blocks of
        slices that have been replaced, and of prefetched files that are never opened.
        """
        for key, block in list(self._blocks.items()):
            if block.task.done() and not block.is_wanted:
                del self._blocks[key]
            block.is_wanted = False

    def stop(self) -> None:
        for block in list(self._blocks.values()):
            block.task.cancel()
