"""Moving a replica: chunk files and meta, in pieces of at most 1 MiB, only what was ever written.

A receiver that has an older state keeps its own files of the chunks that have not changed since, and the others are
sent whole: they need free files of the pool, not the replica. What is missing or bad over there is sent in any case.
When there is no free file, chunks that have arrived take the place of the old ones ahead of the rest. Until that has
come too, the replica has its old state with later effects in it, as after a crash: the log or the next copy goes on.
What a full disk had left to the others stays left to them: without it the replica could not come back.

The source streams while writes go on: the meta is that of the snapshot's index, chunk content may be later. The
receiver replays from index + 1, which rewrites every block that changed meanwhile and deletes every chunk that went.
What this replica left to others for want of space is fetched from them on the way (it may be the receiver who has it):
no good copy is ever replaced by the news that there is none here. Nor by a block that has rotted here unnoticed: the
source repairs what does not match its checksum, and where no other replica can help, the receiver takes the block from
its old file, if it has the right one there.

The sink fills `<group>.incoming`; its commit point is the rename to `<group>.ready`, after everything is on the disk.
Start-up completes a `ready` directory and recycles an `incoming` one (`replica.exchange`).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset import change_index, checkpoint, raft_snapshot_delta
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.chunk_directory import PREFIX, chunk_file_name, chunk_of
from curve_storage.block.chunkserver.copyset.deferred_writes import Deferred
from curve_storage.block.chunkserver.copyset.raft_snapshot_delta import Difference, Held
from curve_storage.block.chunkserver.copyset.raft_snapshot_merge import KeptBlocks
from curve_storage.block.chunkserver.disk.chunk_file import (
    BLOCKS,
    DATA_START,
    FILE_SIZE,
    HEADER_SIZE,
    ChunkFile,
    Handle,
    fetch_head,
    head_of_copy,
    write_all,
)
from curve_storage.block.chunkserver.disk.crc_combine import joined
from curve_storage.consensus.api import Buffer, Piece
from curve_storage.errors import Aborted, Corruption, InvalidArgument, NewerVersion, NoSpace, Unavailable
from curve_storage.replica_server.disk.errors import data_lost, disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, UNCHANGED, complete, make_ready, with_space
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB

if TYPE_CHECKING:
    from curve_storage.block.chunkserver.copyset.state_machine import Copyset, OtherReplicas

_RUN = MiB // BLOCK_SIZE
_BLANK_PAGE = bytes(HEADER_SIZE)

_ASKING = 10.0
"""Seconds that the receiver waits while others are asked for what has rotted here: it gives up a silent sender."""
_CLEANING = 5.0
"""Seconds that the pool's worker may need to blank what was set free."""
_PAUSE = 0.05


class CopysetSource:
    """Implements consensus.api.SnapshotSource. Files: "meta" and one per chunk, named as on the disk."""

    def __init__(self, copyset: Copyset, meta: CopysetMeta) -> None:
        self.index = meta.index
        self._copyset = copyset
        self._meta = meta
        self._changes = copyset.changes.copy()
        copyset.changes.copying(copyset.applied)
        self._recent = copyset.changes.recent
        self._partly: frozenset[int] = frozenset()
        self._held: Held | None = None
        self._closed = False
        self._alone = False
        """Some replica that may have what is bad here does not answer: it is not asked for each block again."""

    def leave_out(self, held: bytes) -> None:
        self._held = raft_snapshot_delta.held(held)

    async def pieces(self) -> AsyncIterator[Piece]:
        hollow = set(self._meta.hollow)
        # What nobody has, or what is damaged here, is looked for over there too.
        unfilled = [(number, 0, b"") for number, _, _ in self._meta.unfilled]
        chunks = sorted({*self._meta.chunks, *hollow})
        meta = replace(self._meta, chunks=chunks, hollow=[], since=[], owners=[], unfilled=unfilled)
        encoded = checkpoint.encode(meta)
        for offset in range(0, len(encoded), MiB):
            yield Piece(checkpoint.FILE, offset, encoded[offset : offset + MiB])
        unchanged: set[int] = set()
        if self._held is not None:
            unchanged = self._changes.unchanged(chunks, self._held.index) - self._held.lacking
            if self._recent is not None and self._recent.knows(self._held.index):
                self._partly = frozenset(chunks) - unchanged - self._held.lacking
            changes = self._changes.encode(meta.group, meta.index, meta.term)
            encoded = Difference(frozenset(unchanged), self._partly, changes).encode()
            for offset in range(0, len(encoded), MiB):
                yield Piece(raft_snapshot_delta.FILE, offset, encoded[offset : offset + MiB])
        for number in meta.chunks:
            if number in unchanged:
                continue
            chunk = self._copyset.chunks.get(number)
            name = chunk_file_name(number)
            if chunk is None and number in self._copyset.chunks.hollow:
                async for piece in self._fetched(name, number):
                    yield piece
                continue
            if chunk is not None and chunk.bad:
                left = self._copyset.chunks.left_to_others(chunk)
                await self._complete(number, left)
                if number not in self._copyset.deferred:  # else `meta` has what is bad in the file
                    await self._repair(number, sorted(chunk.bad.difference(left)))
                chunk = self._copyset.chunks.get(number)
            if chunk is None:
                # Deleted or emptied since: blank over there too, and the replay does the same to it as here.
                yield Piece(name, 0, _BLANK_PAGE)
                continue
            runs = chunk.written_runs(_RUN)  # as of the head: what is discarded after it comes all the same
            yield Piece(name, 0, chunk.head())
            async for piece in self._data(name, chunk, runs):
                yield piece

    def _others(self) -> OtherReplicas:
        others = self._copyset.around.others
        if others is None:
            raise Unavailable("this replica lacks content, and there is no network yet", where=self._copyset.path.name)
        return others

    async def _fetched(self, name: str, number: int) -> AsyncIterator[Piece]:
        """A chunk that has no file here. Raises Unavailable when nobody who has it can be asked. Who does not answer is
        not waited for: it may be dead and this copy its successor, or the receiver, which has no more than it gets."""
        others, table, lost = self._others(), list[int](), set[int]()
        for first in range(0, BLOCKS, _RUN):
            entries: Sequence[int]
            try:
                entries, data = await others.fetch(self._copyset, number, first, _RUN, patient=False)
            except Corruption:
                entries, data = await self._fetched_one_by_one(number, first, lost)
            table += entries
            if any(entries):
                yield Piece(name, DATA_START + first * BLOCK_SIZE, data)
        owner = self._copyset.owner(number)
        yield Piece(name, 0, head_of_copy(self._copyset.group, number, owner, table, lost))

    async def _fetched_one_by_one(self, number: int, first: int, lost: set[int]) -> tuple[list[int], bytearray]:
        """Each from whoever has it. lost: takes those that nobody has."""
        others, entries, data = self._others(), [0] * _RUN, bytearray(_RUN * BLOCK_SIZE)
        for block in range(_RUN):
            try:
                (entries[block],), found = await others.fetch(self._copyset, number, first + block, 1, patient=False)
                data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE] = found
            except Corruption:
                lost.add(first + block)
        return entries, data

    async def _complete(self, number: int, blocks: list[int]) -> None:
        if not blocks:
            return
        others = self._others()
        try:
            await others.repair(self._copyset, number, blocks, patient=False)
        except Corruption:
            for block in blocks:
                with suppress(Corruption):  # nobody has it: so much is certain
                    await others.repair(self._copyset, number, [block], patient=False)

    async def _repair(self, number: int, blocks: list[int]) -> None:
        """As well as it can be done now: the receiver may be needed for a majority."""
        if not self._alone:
            try:
                await asyncio.wait_for(self._complete(number, blocks), _ASKING)
            except (Unavailable, TimeoutError):
                self._alone = True

    async def _data(self, name: str, chunk: ChunkFile, runs: list[tuple[int, int]]) -> AsyncIterator[Piece]:
        loop = asyncio.get_running_loop()
        for first, count in self._needed(chunk, runs):
            if self._closed:
                raise Aborted("the snapshot was closed", where=self._copyset.path.name, todo="Start it again")
            offset, length = first * BLOCK_SIZE, count * BLOCK_SIZE
            data = chunk.read_now(offset, length)
            if data is None:
                data = await loop.run_in_executor(self._copyset.around.io, chunk.read_blocking, offset, length)
            if bad := chunk.check(offset, data):
                await self._repair(chunk.id, bad)
                data = await loop.run_in_executor(self._copyset.around.io, chunk.read_blocking, offset, length)
            yield Piece(name, DATA_START + offset, data)

    def _needed(self, chunk: ChunkFile, runs: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """(first block, count) of what is sent of a chunk, as of when it is its turn."""
        for first, count in runs:
            recent, held = self._copyset.changes.recent, self._held
            if chunk.id not in self._partly or held is None or recent is None or recent is not self._recent:
                yield first, count
            elif recent.knows(held.index):
                yield from recent.runs(chunk.id, held.index, first, count)
            else:
                yield first, count  # too many copies have begun since

    def close(self) -> None:
        if not self._closed and self._recent is not None:
            self._recent.copies -= 1
            self._recent.age = 0
        self._closed = True


class CopysetSink:
    """Implements consensus.api.SnapshotSink."""

    def __init__(self, copyset: Copyset) -> None:
        self._copyset = copyset
        self._pool = copyset.around.pool
        self._path = copyset.path.with_name(copyset.path.name + INCOMING)
        self._pool.left.discard(self._path)
        self._path.mkdir(parents=True)
        self._texts = {checkpoint.FILE: bytearray(), raft_snapshot_delta.FILE: bytearray()}
        self._handles: dict[str, Handle] = {}
        self._head = bytearray(DATA_START)
        """Header page and table of the chunk that is coming."""
        self._kept: KeptBlocks | None = None
        """When only a part of it is coming."""
        self._partly: frozenset[int] | None = None
        self._ahead: dict[int, int] = {}
        """Chunks that have taken their old ones' place, and the log index that the replica had applied then."""
        self._replaced: list[Path] = []
        """The old ones, until that is durable."""
        self._left: set[int] = set()
        """Chunks that had no file here, and get none now."""
        self._given_up = False
        self._index = 0
        self._waiting = Deferred()
        """From the snapshot's `meta`: its index, and what waits for space at the sender: chunks come without."""
        self.held = Held(copyset.applied, frozenset(self._lacking())).encode()

    def _lacking(self) -> set[int]:
        chunks = self._copyset.chunks
        return {*chunks.hollow, *chunks.suspect(), *self._copyset.deferred.chunks()}

    async def piece(self, piece: Piece) -> None:
        """Raises NoSpace when the pool is empty, InvalidArgument for a piece that cannot be, NewerVersion, Aborted."""
        self._refuse_given_up()
        text = self._texts.get(piece.name)
        if text is not None:
            if piece.offset != len(text):
                raise self._wrong(piece)
            text += piece.data
            return
        if not piece.name.startswith(PREFIX) or "/" in piece.name or piece.offset + len(piece.data) > FILE_SIZE:
            raise self._wrong(piece)
        path = self._path / piece.name
        handle = self._handles.get(piece.name)
        if handle is None:
            self._check_known(piece)
            await self._complete()
            if _number(piece.name) in self._ahead:
                raise self._wrong(piece)
            if _number(piece.name) in self._left:
                return
            try:
                if not await self._take(path):
                    return
                handle = self._handles[piece.name] = Handle(path)
            except OSError as error:
                self.abort()  # it may be a sync's: a second one would not tell that the pages are gone
                raise disk_failed(error, path) from error
            self._head[:] = bytes(DATA_START)
            if _number(piece.name) in self._sent_partly():
                self._kept = KeptBlocks(self._copyset, _number(piece.name), handle, self._head, self._refuse_overtaken)
        data: Buffer = piece.data
        if piece.offset >= DATA_START:
            data = await self._checked(piece)
            if self._kept is not None:
                self._kept.came(piece.offset, len(data))
        elif piece.offset + len(data) <= DATA_START:
            self._head[piece.offset : piece.offset + len(data)] = data
        loop = asyncio.get_running_loop()
        try:
            await loop.run_in_executor(self._copyset.around.io, write_all, handle, data, piece.offset)
        except OSError as error:
            raise disk_failed(error, path) from error

    def _sent_partly(self) -> frozenset[int]:
        """Raises Corruption."""
        if self._partly is None:
            text = bytes(self._texts[raft_snapshot_delta.FILE])
            self._partly = raft_snapshot_delta.difference(text, where=self._path.name).partly if text else frozenset()
        return self._partly

    async def _complete(self) -> None:
        """The last chunk has come. Raises Aborted, DiskFailed, and again when the piece behind it is repeated."""
        if self._kept is not None:
            await self._kept.fill()
            self._kept = None

    async def _checked(self, piece: Piece) -> Buffer:
        """The piece's data. Blocks that do not match the table that came ahead have rotted over there, or were written
        since, and then they come with the log too. What this replica had of them is right when it matches."""
        start, data = piece.offset - DATA_START, memoryview(piece.data)
        if (start | len(data)) % BLOCK_SIZE:
            return data  # cut elsewhere
        first = start // BLOCK_SIZE
        table = memoryview(self._head)[HEADER_SIZE:].cast("I")[first : first + len(data) // BLOCK_SIZE]
        if joined(table) == crc32c(data):
            return data
        wrong = [block for block, entry in enumerate(table) if entry and not _matches(data, block, entry)]
        if not wrong:
            return data
        io, number = self._copyset.around.io, _number(piece.name)
        await self._copyset.chunks.ready(number, io)
        own = self._copyset.chunks.get(number)
        if own is None:
            return data
        old = memoryview(await asyncio.get_running_loop().run_in_executor(io, own.read_blocking, start, len(data)))
        mended = bytearray(data)
        for block in wrong:
            if _matches(old, block, table[block]):
                place = slice(block * BLOCK_SIZE, (block + 1) * BLOCK_SIZE)
                mended[place] = old[place]
        return mended

    def _check_known(self, piece: Piece) -> None:
        """Before gigabytes of it have come. Raises NewerVersion."""
        text = self._texts[checkpoint.FILE]
        if not self._index and text:
            meta = checkpoint.decode(bytes(text), where=f"snapshot for {self._copyset.path.name}")
            self._index = meta.index
            self._waiting.restore(meta.deferred)
        if chunk_of(piece.name) is None:
            raise NewerVersion(
                f"the snapshot has a file {piece.name!r}, which is not known to this version",
                where=self._copyset.path.name,
                todo="Run a newer chunkserver here",
            )

    async def _take(self, path: Path) -> bool:
        """A file for one more chunk; False: its content stays with the others. Raises NoSpace when this copy sets none
        free, Aborted."""
        patience, number, chunks = 0.0, _number(path.name), self._copyset.chunks
        while True:
            self._refuse_given_up()
            try:
                self._pool.take(path)
                return True
            except NoSpace:
                if await self._make_room():
                    patience = _CLEANING
                if not (chunks.lacks_file(number) or (patience > 0 and self._pool.returning)):
                    with suppress(NoSpace):
                        self._pool.take_beyond(path, share=4)  # for a while: it is exchanged for the old one
                        return True
                if patience <= 0 and number in chunks.hollow:
                    self._left.add(number)
                    return False
                if patience <= 0:
                    raise
            patience -= _PAUSE
            await asyncio.sleep(_PAUSE)

    async def _make_room(self) -> bool:
        """False: no chunk has arrived that has an old file here."""
        copyset, found, loop = self._copyset, len(self._ahead), asyncio.get_running_loop()
        for name, handle in list(self._handles.items()):
            number = _number(name)
            if self._may_exchange(number) and await self._make_whole(number, self._path / name):
                await loop.run_in_executor(copyset.around.io, os.fsync, handle.fd)
                self._refuse_given_up()
                self._refuse_overtaken()
                if not self._may_exchange(number):
                    continue
                del self._handles[name]
                self._replaced.append(copyset.chunks.exchange(number, self._path / name, self._index))
                self._ahead[number] = copyset.applied
                copyset.changes.changed(number, copyset.applied, 0, CHUNK_SIZE)
        if self._replaced:
            await loop.run_in_executor(copyset.around.io, fsync_directory, copyset.path)
            self._refuse_given_up()
            self._give_back_replaced()
        return len(self._ahead) > found

    async def _make_whole(self, number: int, path: Path) -> bool:
        """This replica may have had what waits, and the rest of the copy may never come. False: there is no space."""
        if number in self._waiting:
            await asyncio.get_running_loop().run_in_executor(self._copyset.around.io, fetch_head, path)
            self._refuse_given_up()
            return self._waiting.put_into(path, self._copyset.group, number)
        return True

    def _give_back_replaced(self) -> None:
        """Their directory is synced. Raises OSError."""
        while self._replaced:
            self._pool.give_back(self._replaced.pop())

    def _may_exchange(self, number: int) -> bool:
        """What is deferred for a chunk is older than what has arrived, and must not get into it."""
        return number not in self._copyset.deferred and not self._copyset.chunks.lacks_file(number)

    def _overwritten(self) -> set[int]:
        """Chunks that came ahead and are not as they came: the replica has gone on applying its log, in which there are
        older writes to them."""
        return {each for each, applied in self._ahead.items() if self._copyset.changes.last.get(each) != applied}

    def _wrong(self, piece: Piece) -> InvalidArgument:
        return InvalidArgument(
            f"unexpected piece {piece.name!r} at {piece.offset}", where=self._path.name, todo="Send the snapshot again"
        )

    async def commit(self, index: int) -> None:
        self._refuse_given_up()
        await self._complete()
        copyset = self._copyset
        where = f"snapshot for {copyset.path.name}"
        meta = checkpoint.decode(bytes(self._texts[checkpoint.FILE]), where=where)
        if meta.group != copyset.group or meta.index != index:
            raise InvalidArgument(
                f"the snapshot is of group {meta.group} at {meta.index}, expected {copyset.group} at {index}",
                where=copyset.path.name,
                todo="Send the snapshot again",
            )
        files: dict[str, bytes] = {}
        own = set(self._ahead)
        if sent := bytes(self._texts[raft_snapshot_delta.FILE]):
            told = raft_snapshot_delta.difference(sent, where=where)
            own |= told.unchanged & {*copyset.chunks.with_files()}
            # Those without a file here were emptied, here and there.
            meta.chunks = [number for number in meta.chunks if number in own or number not in told.unchanged]
            meta.unfilled = [each for each in meta.unfilled if each[0] not in told.unchanged]
            files[change_index.FILE] = told.changes
        meta.chunks = [number for number in meta.chunks if number not in self._left]
        meta.hollow, meta.since = sorted(self._left), [index] * len(self._left)
        meta.owners = [copyset.owner(number) for number in meta.hollow]
        if own:
            files[UNCHANGED] = "\n".join(map(chunk_file_name, sorted(own))).encode()
            await copyset.checkpoint()  # the files that stay count as of now: all of them must be on the disk
        files[checkpoint.FILE] = checkpoint.encode(meta)
        io, loop = copyset.around.io, asyncio.get_running_loop()
        async with copyset.exchange:
            copyset.chunks.refuse_removed()
            if bad := own & self._lacking():
                raise Aborted(
                    f"{len(bad)} chunks that were to stay have gone bad", where=copyset.path.name, todo="It is repeated"
                )
            if old_writes := self._overwritten():
                raise Aborted(
                    f"{len(old_writes)} chunks that had arrived were written to", where=copyset.path.name,
                    todo="It is repeated",
                )  # fmt: skip
            try:
                handles = list(self._handles.values())
                await loop.run_in_executor(io, make_ready, copyset.path, handles, files)
                await copyset.save_chunks()  # repaired since
                copyset.chunks.remove()  # until the new state is loaded nobody may look for its files
                old = await with_space(copyset.path, lambda: loop.run_in_executor(io, complete, copyset.path))
                copyset.load()
                if old is not None:
                    await with_space(copyset.path, lambda: self._discard(old))
            except OSError as error:
                # Once the copy counts, the old replica must not go on: the next start completes it.
                raise (disk_failed if self._path.exists() else data_lost)(error, self._path) from error

    async def _discard(self, old: Path) -> None:
        self._pool.left.discard(old)

    def _refuse_given_up(self) -> None:
        """The next copy may be in the same directory by now. Raises Aborted."""
        if self._given_up:
            raise Aborted("the copy was given up", where=self._path.name, todo="Send the snapshot again")

    def _refuse_overtaken(self) -> None:
        """Another leader, whose log reaches further back, may have sent what was missing: then the replica's own chunks
        are newer than those that come. Raises Aborted."""
        if self._copyset.applied > self._index:
            raise Aborted("the log has overtaken the copy", where=self._path.name, todo="Let the log go on")

    def abort(self) -> None:
        if self._given_up:
            return
        self._given_up = True
        self._handles.clear()
        if self._replaced:
            fsync_directory(self._copyset.path)
            self._give_back_replaced()
        self._pool.left.discard(self._path)


def _number(name: str) -> int:
    """Of a chunk file."""
    return int(name[len(PREFIX) :], 16)


def _matches(data: memoryview, block: int, entry: int) -> bool:
    return (crc32c(data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE]) or 1) == entry
