"""A file whose writes the kernel puts into a backing file, from which they go to the store.

A push stores the pieces that differ from the baseline, and so also bytes that nobody wrote here. The metaservers refuse
it when these have changed since the baseline. A pull then merges such changes, of other mounts and of requests to this
one, into the backing file byte by byte, and the push begins again.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import itertools
import os
from array import array
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from curve_storage.client.files.backing_file import BackingFile, Piece, sum_of
from curve_storage.client.files.baseline import Anew, Baseline, Ended, Marked, Parts, Pull, Push, differing
from curve_storage.client.files.cached_file import Stamp, down, up
from curve_storage.client.files.content import Content
from curve_storage.client.files.extents import Extents
from curve_storage.client.files.objects import RecordObjects, all_or_undone
from curve_storage.client.files.partitions import Partitions
from curve_storage.errors import CurveError, NotFound
from curve_storage.files.model import BLOCK, CHUNK, INLINE, LARGEST, PIECE, Inode, Record
from curve_storage.files.requests import MOST_RECORDS, Write, encode
from curve_storage.units import MiB

DATA: Final = ".data"
BASELINE: Final = ".baseline"
"""Suffixes of its two files."""


class Draft:
    """path: of its files, without a suffix. empty: the file, when it begins; None: a predecessor has begun it.
    on_changed: told of the inode after each push. memory: held while pieces are in it; one for a mount.

    unstored: after a flush that has failed, all before this offset is stored. looking: seconds that the last flush has
    spent on finding the changes. Coroutines but `read` run one at a time, and raise OSError, CurveError."""

    def __init__(
        self,
        path: Path,
        empty: Inode | None,
        content: Content,
        partitions: Partitions,
        objects: RecordObjects,
        on_changed: Callable[[Inode], object],
        memory: asyncio.Semaphore,
    ) -> None:
        self.file = BackingFile(path.with_suffix(DATA), new=empty is not None)
        self.unstored = 0
        self.looking = 0.0
        self._base = Baseline(path.with_suffix(BASELINE), empty=None if empty is None else Stamp.of(empty))
        self._content = content
        self._partitions = partitions
        self._objects = objects
        self._on_changed = on_changed
        self._memory = memory
        self._sums: dict[int, int] = {}
        """By offset, of some pieces of the baseline."""
        self._unscanned = empty is None
        self._time = 0
        """Of the last write, until the file has it."""
        self._earliest = 0 if empty is None else self._now()  # the kernel's clock is some milliseconds behind
        self._stopped = False
        if empty is not None:
            self._base.note(Marked(self.file.stat().st_mtime_ns - 1))
            self.file.mark(self._base.mark)
        self._mark = self._base.mark

    def _now(self) -> int:
        return int(self._partitions.clock.wall() * 1e9)

    @property
    def pending(self) -> bool:
        """It may have writes that the store lacks."""
        return self._unscanned or self.file.stat().st_mtime_ns != self._mark

    @property
    def pushing(self) -> bool:
        """The metaservers may have done a command whose answer is not noted."""
        return isinstance(self._base.begun, Push)

    @property
    def behind(self) -> bool:
        """`follow` has something to do."""
        inode = self._content.inode
        return inode is None or inode.version > self._base.stamp.version or isinstance(self._base.begun, Pull)

    def view(self, inode: Inode) -> Inode:
        """With what is not stored yet."""
        now = self.file.stat()
        written = now.st_mtime_ns != self._mark and not isinstance(self._base.begun, Pull)
        time = max(now.st_mtime_ns, self._earliest) if written else self._time
        if now.st_size > self._base.stamp.size:
            inode = replace(inode, size=max(inode.size, now.st_size))
        if time:
            inode = replace(
                inode, stored=max(inode.stored, 512 * now.st_blocks), mtime=time, ctime=max(inode.ctime, time)
            )
        return inode

    async def read(self, offset: int, size: int) -> bytes:
        size = min(size, self.view(await self._content.known()).size - offset)
        return await asyncio.to_thread(self.file.read, offset, size) if size > 0 else b""

    async def flush(self) -> None:
        """Stores all that was written before."""
        self.unstored = 0
        await self._resume()
        await self._look()
        if self._unscanned:
            while not await self._push_all():
                if not self.behind:  # the file has gone back: a journal with changes of it was refused
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
                self.unstored = 0
                await self.follow()
            self._note(Marked(self._mark))
            self._unscanned, self._time = False, 0

    async def follow(self) -> None:
        """The backing file has all that `content` knew, but where it was written since."""
        await self._resume()
        if self.behind:
            pull = await self._pull()
            await self._look()
            self._note(pull)
            await self._merge(pull)

    def discard(self) -> None:
        """What is not stored is lost. The backing file is empty until the next `follow`."""
        self.file.cut(0)
        self._note(Anew(Stamp(0, 0, 0, 0)))
        self._mark = self.file.stat().st_mtime_ns - 1
        self.file.mark(self._mark)
        self._note(Marked(self._mark))
        self._sums, self._unscanned, self._time = {}, False, 0

    def as_cached(self, inode: Inode) -> Callable[[], array[int]] | None:
        """If the backing file is exactly this content: what gives the CRC32C of its pieces, 0 where none is known."""
        if self.pending or self._base.stamp != Stamp.of(inode) or self.file.stat().st_size != inode.size:
            return None
        zeros, sums, parts = sum_of(b""), self._sums, self._base.parts

        def checksum(at: int) -> int:
            summed = sums.get(at, None if any(record for *_, record in parts.within(at, at + PIECE)) else zeros)
            return 0 if summed is None else summed & 0xFFFFFFFF or 1

        return lambda: array("I", map(checksum, range(0, inode.size, PIECE)))

    def stop(self) -> None:
        """Its files are a successor's."""
        self._stopped = True
        self.file.stop()

    def _note(self, step: Anew | Push | Pull | Ended | Marked) -> None:
        if self._stopped:
            raise asyncio.CancelledError
        self._base.note(step)

    async def _resume(self) -> None:
        base = self._base
        if not base.known:
            pull = await self._pull()
            self._note(Anew(pull.stamp))
            self._note(pull)
            self._note(Ended(pull.stamp))
        elif isinstance(base.begun, Pull):
            await self._look()
            await self._merge(base.begun)
        elif base.begun is not None:
            with suppress(OSError):  # refused: the next push is told so again
                await asyncio.create_task(self._commit(base.begun))

    async def _look(self, *, by_a_program: bool = True) -> None:
        """Whether it was written."""
        if (mtime := self.file.stat().st_mtime_ns) != self._mark:
            self._unscanned, self._mark = True, mtime - 1
            if by_a_program:
                self._time = max(mtime, self._earliest)
            await asyncio.to_thread(self.file.mark, self._mark)

    # ---- to the store

    async def _push_all(self) -> bool:
        """False: it has to follow first."""
        at, size, pushed, self.looking = 0, self.file.stat().st_size, False, 0.0
        while at < size:
            async with self._memory:
                began = self._partitions.clock.monotonic()
                found, at = await asyncio.to_thread(self.file.changed, at, size, self._sums, self._base.stamp.size)
                self.looking += self._partitions.clock.monotonic() - began
                for pieces, ranges in _batches(await self._really_changed(found)):
                    self.unstored, pushed = ranges[0][0], True
                    if not await self._push(pieces, ranges):
                        return False
        return pushed or not self._time or await self._push([], [])

    async def _really_changed(self, found: list[Piece]) -> list[Piece]:
        """Those without a sum are compared with the baseline itself."""
        unsure = [each for each in found if each.offset not in self._sums and each.end <= self._base.stamp.size]
        same = set()
        for _, group in itertools.groupby(unsure, lambda piece: piece.offset // BLOCK):
            pieces = list(group)
            first = pieces[0].offset
            with suppress(NotFound):
                stored = await self._overlaid(bytearray(pieces[-1].end - first), first, self._base.parts)
                for piece in pieces:
                    if stored.startswith(piece.data, piece.offset - first):
                        self._sums[piece.offset] = piece.sum
                        same.add(piece.offset)
        return [piece for piece in found if piece.offset not in same and piece.extents]

    async def _push(self, pieces: list[Piece], ranges: list[tuple[int, int]]) -> bool:
        """From memory: the backing file may be changing."""
        node, by_offset = self._content.node, {piece.offset: piece.data for piece in pieces}

        def read(offset: int, size: int) -> bytes:
            places = range(down(offset), offset + size, PIECE)
            return b"".join(by_offset[at][max(0, offset - at) : offset + size - at] for at in places)

        async def record(start: int, end: int) -> Record:
            if end <= INLINE:
                return Record(start, end - start, data=read(start, end - start))
            return await self._objects.write(node, start, end - start, read)

        async def undo(records: list[Record]) -> None:
            with suppress(CurveError):
                await self._objects.delete((node, each) for each in records)

        records = await all_or_undone(itertools.starmap(record, ranges), undo)
        command = Write(node, records, self._time or self._now(), (self._base.stamp.records, self._base.stamp.cuts))
        self._note(push := Push(command, _name(command, self._base.steps)))
        try:
            done = await asyncio.create_task(self._commit(push))  # its answer is kept for as long as the task lives
        except OSError:
            if not self.pushing:
                await undo(records)
            raise
        if done:
            self._sums.update((piece.offset, piece.sum) for piece in pieces)
        else:
            await undo(records)
        return done

    async def _commit(self, push: Push) -> bool:
        try:
            reply = await self._partitions.change(self._content.node, push.command, push.name, expected=(errno.ERANGE,))
        except OSError:
            self._note(Ended(None))
            raise
        assert reply.inode is not None
        self._content.learn(reply.inode)
        for record in push.command.records:
            for at in range(down(record.offset), record.end, PIECE):
                self._sums.pop(at, None)
        if not reply.errno:
            self._on_changed(reply.inode)
        self._note(Ended(None if reply.errno else Stamp.of(reply.inode)))
        return not reply.errno

    # ---- from the store

    async def _pull(self) -> Pull:
        """Its parts may be newer than its stamp."""
        stamp = Stamp.of(await self._content.known())
        parts: Parts = Extents()
        for part in await self._content.parts():
            parts.cover(*part)
        old: Parts = self._base.parts if self._base.known else Extents()
        changes = differing(old, parts)
        for low, high, _ in self._base.begun.parts if isinstance(self._base.begun, Pull) else ():  # merged in part
            changes += [(low, high, None), *parts.within(low, high)]
        return Pull(stamp._replace(size=max(stamp.size, parts.end)), changes)

    async def _merge(self, pull: Pull) -> None:
        """An object that has gone may have been replaced since the pull was noted: a new one takes its place."""
        with suppress(NotFound):
            return await self._merge_once(pull)
        await self._content.refresh()
        self._note(pull := await self._pull())
        return await self._merge_once(pull)

    async def _merge_once(self, pull: Pull) -> None:
        size, before, untouched = pull.stamp.size, self._base.stamp.size, not self._unscanned
        self._unscanned = True  # a write of this time cannot be told from these changes by the mtime
        try:
            if size < before and untouched:
                await asyncio.to_thread(self.file.cut, size)
            theirs: Parts = Extents()
            pieces: Extents[None] = Extents()
            for low, high, record in pull.parts:
                theirs.cover(low, high, record)
                pieces.cover(down(low), min(up(high), down(LARGEST)), None)
            for start, end in pieces.runs():
                for at in range(start, end, MiB):
                    await self._merge_range(at, min(at + MiB, end), theirs, max(size, self.file.stat().st_size))
            if size < before:
                await asyncio.to_thread(self.file.trim, size, before)
            await asyncio.to_thread(self.file.extend, size)
        finally:
            await self._look(by_a_program=False)
        self._note(Ended(pull.stamp))

    async def _merge_range(self, start: int, end: int, theirs: Parts, size: int) -> None:
        places = range(start, end, PIECE)
        if start >= size:
            for at in places:
                self._sums.pop(at, None)
            return
        old = await asyncio.to_thread(self.file.read, start, end - start)
        if unsure := [at for at in places if self._sums.get(at) != sum_of(old[at - start : at - start + PIECE])]:
            try:
                old = await self._overlaid(bytearray(end - start), start, self._base.parts)
            except NotFound:  # replaced long ago and deleted: in those pieces all but zeros counts as written here
                pieces = ((at, old[at - start : at - start + PIECE]) for at in places)
                old = b"".join(bytes(len(piece)) if at in unsure else piece for at, piece in pieces)
        new = await self._overlaid(bytearray(old), start, theirs)
        await asyncio.to_thread(self.file.merge, start, old, new)
        self._sums.update((at, sum_of(new[at - start : at - start + PIECE])) for at in places)

    async def _overlaid(self, data: bytearray, offset: int, parts: Parts) -> bytes:
        for low, high, record in parts.within(offset, offset + len(data)):
            part = await self._objects.read(self._content.node, record, low, high) if record else bytes(high - low)
            data[low - offset : high - offset] = part
        return bytes(data)


def _name(command: Write, steps: int) -> int:
    """Far above the kernel's names. Without steps no successor would ask again."""
    digest = hashlib.blake2b(encode((command, steps)), digest_size=8).digest()
    return 1 << 62 | int.from_bytes(digest) >> 2 if steps else 0


def _batches(pieces: list[Piece]) -> Iterator[tuple[list[Piece], list[tuple[int, int]]]]:
    """For one command after the other: its pieces, and the ranges of its records."""
    batch: list[Piece] = []
    ranges: list[tuple[int, int]] = []
    for piece in pieces:
        if len(ranges) + len(piece.extents) > MOST_RECORDS:
            yield batch, ranges
            batch, ranges = [], []
        batch.append(piece)
        for start, end in piece.extents:
            goes_on = ranges and ranges[-1][1] == start and start % CHUNK
            ranges.append((ranges.pop()[0] if goes_on else start, end))
    if batch:
        yield batch, ranges
