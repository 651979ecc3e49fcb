"""Send and receive the Raft snapshot of a copyset: its `meta` file and the written blocks of its chunks.

The sender streams pieces of at most 1 MiB while writes continue. `meta` describes the snapshot's log index, but chunk
contents may be newer. The receiver replays the log from index + 1, which rewrites every block that changed in the
meantime and deletes every chunk that was removed.

Incremental snapshots. A receiver with an older state keeps its files for the chunks that have not changed since. Each
other chunk arrives in a new file from the pool, so the transfer needs free files only for those. Chunks that are
missing or bad on the receiver are always sent.

A full receiver. If the pool runs out, chunks that have already arrived replace their old files early, which frees
those. Until the snapshot completes, the replica then has its old state mixed with newer effects, as after a crash, and
either the log or another snapshot can complete it. Chunks that the receiver had dropped for lack of space may stay
missing, because otherwise it could never rejoin.

Bad blocks on the sender. Blocks that the sender dropped for lack of space are fetched from its peers, which may include
the receiver, so a good copy is never replaced by a missing one. The sender also repairs blocks that fail verification.
If no peer can help, the receiver takes such a block from its old file, provided that it matches the checksum.

Commit. The receiver fills `<group>.incoming` and, once everything is durable, commits by renaming it to
`<group>.ready`. At startup, a `ready` directory is installed and an `incoming` one is recycled (see
`replica_server.snapshot_install`).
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
"""Seconds that the sender spends on repairing a bad block. It is limited because the receiver times out when idle."""
_CLEANING = 5.0
"""Seconds to wait for the pool's worker to clean the files that an early replacement has freed."""
_PAUSE = 0.05


class CopysetSource:
    """The sending side of a Raft snapshot. It implements `consensus.api.SnapshotSource`.

    It sends "meta", optionally the delta, and one file per chunk under its name on disk.
    """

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
        """Set once a peer has failed to respond to a repair, so that later bad blocks do not wait for it again."""

    def leave_out(self, held: bytes) -> None:
        self._held = raft_snapshot_delta.held(held)

    async def pieces(self) -> AsyncIterator[Piece]:
        hollow = set(self._meta.hollow)
        # Keep the list of incomplete chunks, so that the receiver also tries to repair the blocks that are still bad.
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
                # With deferred writes, the bad blocks are merely outdated, and `meta` carries their new contents.
                if number not in self._copyset.deferred:
                    await self._repair(number, sorted(chunk.bad.difference(left)))
                chunk = self._copyset.chunks.get(number)
            if chunk is None:
                # The chunk was deleted or emptied after the snapshot's index. Send a blank file, which the receiver's
                # replay of the log deletes in the same way.
                yield Piece(name, 0, _BLANK_PAGE)
                continue
            # Compute the runs together with the header, so that blocks discarded later are still sent and match it.
            runs = chunk.written_runs(_RUN)
            yield Piece(name, 0, chunk.head())
            async for piece in self._data(name, chunk, runs):
                yield piece

    def _others(self) -> OtherReplicas:
        others = self._copyset.around.others
        if others is None:
            raise Unavailable(
                "cannot send a Raft snapshot yet: this replica lacks data, and its connections to peers are not ready",
                where=self._copyset.path.name,
            )
        return others

    async def _fetched(self, name: str, number: int) -> AsyncIterator[Piece]:
        """Yield the pieces of a chunk that has no local file, fetching them from peers.

        Unresponsive peers are not waited for. Such a peer may be the failed replica that this snapshot replaces, or the
        receiver itself, which has no better data.

        Raises:
            Unavailable: No peer that has the data can be reached.
        """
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
        """Fetch a run of blocks individually, and add those that no peer has to `lost`."""
        others, entries, data = self._others(), [0] * _RUN, bytearray(_RUN * BLOCK_SIZE)
        for block in range(_RUN):
            try:
                (entries[block],), found = await others.fetch(self._copyset, number, first + block, 1, patient=False)
                data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE] = found
            except Corruption:
                lost.add(first + block)
        return entries, data

    async def _complete(self, number: int, blocks: list[int]) -> None:
        """Repair the given blocks from peers, skipping those that no peer has."""
        if not blocks:
            return
        others = self._others()
        try:
            await others.repair(self._copyset, number, blocks, patient=False)
        except Corruption:
            for block in blocks:
                # No peer has a good copy of this block.
                with suppress(Corruption):
                    await others.repair(self._copyset, number, [block], patient=False)

    async def _repair(self, number: int, blocks: list[int]) -> None:
        """Try to repair blocks without delaying the snapshot for long, since a quorum may depend on the receiver."""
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
        """Yield the (first block, count) runs to send, deciding on each as late as possible."""
        for first, count in runs:
            recent, held = self._copyset.changes.recent, self._held
            if chunk.id not in self._partly or held is None or recent is None or recent is not self._recent:
                yield first, count
            elif recent.knows(held.index):
                yield from recent.runs(chunk.id, held.index, first, count)
            else:
                # So many snapshots have started since that the record of changed blocks no longer reaches back far
                # enough.
                yield first, count

    def close(self) -> None:
        if not self._closed and self._recent is not None:
            self._recent.copies -= 1
            self._recent.age = 0
        self._closed = True


class CopysetSink:
    """The receiving side of a Raft snapshot. It implements `consensus.api.SnapshotSink`."""

    def __init__(self, copyset: Copyset) -> None:
        self._copyset = copyset
        self._pool = copyset.around.pool
        self._path = copyset.path.with_name(copyset.path.name + INCOMING)
        self._pool.left.discard(self._path)
        self._path.mkdir(parents=True)
        self._texts = {checkpoint.FILE: bytearray(), raft_snapshot_delta.FILE: bytearray()}
        self._handles: dict[str, Handle] = {}
        self._head = bytearray(DATA_START)
        """The header page and the checksum table of the chunk that is being received."""
        self._kept: KeptBlocks | None = None
        """Merges in the old file's blocks if the current chunk is sent only partially."""
        self._partly: frozenset[int] | None = None
        self._ahead: dict[int, int] = {}
        """The chunks that replaced their old files early, each with the log index that was applied at that time."""
        self._replaced: list[Path] = []
        """The old files of those chunks. They are recycled once the replacement is durable."""
        self._left: set[int] = set()
        """The chunks that were missing on this replica and stay missing, because there is no space for them."""
        self._given_up = False
        self._index = 0
        self._waiting = Deferred()
        """The sender's deferred writes, from the snapshot's `meta`. The chunk files that arrive do not include them."""
        self.held = Held(copyset.applied, frozenset(self._lacking())).encode()

    def _lacking(self) -> set[int]:
        """Return the chunks of which this replica has no complete, current file."""
        chunks = self._copyset.chunks
        return {*chunks.hollow, *chunks.suspect(), *self._copyset.deferred.chunks()}

    async def piece(self, piece: Piece) -> None:
        """Store one piece of the snapshot.

        Raises:
            NoSpace: The pool has no file for the chunk.
            InvalidArgument: The piece is malformed or out of order.
            NewerVersion: The snapshot has an unknown format.
            Aborted: The snapshot was aborted or must be restarted.
        """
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
                # The error may come from a sync. A retry would succeed although the pages were lost, so abort the
                # snapshot.
                self.abort()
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
        """Return the chunks of which only changed blocks are sent. Raise Corruption if the delta is malformed."""
        if self._partly is None:
            text = bytes(self._texts[raft_snapshot_delta.FILE])
            self._partly = raft_snapshot_delta.difference(text, where=self._path.name).partly if text else frozenset()
        return self._partly

    async def _complete(self) -> None:
        """Finish the chunk that was received last, by merging in its unchanged blocks.

        Raises:
            Aborted, DiskFailed: The merge failed. It fails again if the sender repeats the next piece.
        """
        if self._kept is not None:
            await self._kept.fill()
            self._kept = None

    async def _checked(self, piece: Piece) -> Buffer:
        """Return the piece's data, with blocks that fail their checksum replaced from the old file where that matches.

        A block that differs from the table that was sent before it is either corrupt on the sender or was rewritten
        since. In the second case, the log brings the new contents anyway.
        """
        start, data = piece.offset - DATA_START, memoryview(piece.data)
        if (start | len(data)) % BLOCK_SIZE:
            # The piece is not aligned to blocks, so it cannot be verified.
            return data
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
        """Raise NewerVersion if the snapshot has an unknown format, before gigabytes of it are transferred."""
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
        """Get a file for an incoming chunk. Return False if the chunk stays missing for lack of space.

        Raises:
            NoSpace: The pool is empty and this snapshot cannot free any file.
            Aborted: The snapshot was aborted.
        """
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
                        # Exceeding the pool's size is temporary, because this file will replace the chunk's old one.
                        self._pool.take_beyond(path, share=4)
                        return True
                if patience <= 0 and number in chunks.hollow:
                    self._left.add(number)
                    return False
                if patience <= 0:
                    raise
            patience -= _PAUSE
            await asyncio.sleep(_PAUSE)

    async def _make_room(self) -> bool:
        """Free files by replacing old chunks with those already received. Return whether any were replaced."""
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
        """Write the sender's deferred changes into a received file. Return False if there is no space.

        This must precede an early replacement: the old file may contain these changes, and the snapshot may never
        complete.
        """
        if number in self._waiting:
            await asyncio.get_running_loop().run_in_executor(self._copyset.around.io, fetch_head, path)
            self._refuse_given_up()
            return self._waiting.put_into(path, self._copyset.group, number)
        return True

    def _give_back_replaced(self) -> None:
        """Recycle the replaced files. Their directory must have been synced. May raise OSError."""
        while self._replaced:
            self._pool.give_back(self._replaced.pop())

    def _may_exchange(self, number: int) -> bool:
        """Return whether a chunk's file can be replaced early.

        It cannot if the chunk has local deferred writes, which are older than the received data and would overwrite it.
        """
        return number not in self._copyset.deferred and not self._copyset.chunks.lacks_file(number)

    def _overwritten(self) -> set[int]:
        """Return the chunks that were replaced early and then modified by older entries of the local log."""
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
                f"the snapshot is for group {meta.group} at index {meta.index}, but group {copyset.group} at index "
                f"{index} was expected",
                where=copyset.path.name,
                todo="Send the snapshot again",
            )
        files: dict[str, bytes] = {}
        own = set(self._ahead)
        if sent := bytes(self._texts[raft_snapshot_delta.FILE]):
            told = raft_snapshot_delta.difference(sent, where=where)
            own |= told.unchanged & {*copyset.chunks.with_files()}
            # An unchanged chunk without a local file was emptied by discards on both replicas.
            meta.chunks = [number for number in meta.chunks if number in own or number not in told.unchanged]
            meta.unfilled = [each for each in meta.unfilled if each[0] not in told.unchanged]
            files[change_index.FILE] = told.changes
        meta.chunks = [number for number in meta.chunks if number not in self._left]
        meta.hollow, meta.since = sorted(self._left), [index] * len(self._left)
        meta.owners = [copyset.owner(number) for number in meta.hollow]
        if own:
            files[UNCHANGED] = "\n".join(map(chunk_file_name, sorted(own))).encode()
            # The files that are kept become part of the new state, so they must be durable.
            await copyset.checkpoint()
        files[checkpoint.FILE] = checkpoint.encode(meta)
        io, loop = copyset.around.io, asyncio.get_running_loop()
        async with copyset.exchange:
            copyset.chunks.refuse_removed()
            if bad := own & self._lacking():
                raise Aborted(
                    f"cannot install the Raft snapshot: {len(bad)} local chunks that it omits have gone bad",
                    where=copyset.path.name,
                    todo="The snapshot is retried automatically",
                )
            if old_writes := self._overwritten():
                raise Aborted(
                    f"cannot install the Raft snapshot: {len(old_writes)} received chunks were written to by older "
"log entries", where=copyset.path.name,
                    todo="The snapshot is retried automatically",
                )  # fmt: skip
            try:
                handles = list(self._handles.values())
                await loop.run_in_executor(io, make_ready, copyset.path, handles, files)
                # Also sync the blocks that were repaired since the checkpoint.
                await copyset.save_chunks()
                # Block access to the files until the new state is loaded.
                copyset.chunks.remove()
                old = await with_space(copyset.path, lambda: loop.run_in_executor(io, complete, copyset.path))
                copyset.load()
                if old is not None:
                    await with_space(copyset.path, lambda: self._discard(old))
            except OSError as error:
                # After the commit point, the old replica must not continue. The next startup completes the
                # installation.
                raise (disk_failed if self._path.exists() else data_lost)(error, self._path) from error

    async def _discard(self, old: Path) -> None:
        self._pool.left.discard(old)

    def _refuse_given_up(self) -> None:
        """Raise Aborted if this snapshot was aborted, since a new one may already be using the same directory."""
        if self._given_up:
            raise Aborted("the Raft snapshot was aborted", where=self._path.name, todo="Send the snapshot again")

    def _refuse_overtaken(self) -> None:
        """Raise Aborted if the replica has applied entries beyond the snapshot's index.

        A new leader with a longer log may have sent the missing entries. The local chunks are then newer than the
        incoming ones.
        """
        if self._copyset.applied > self._index:
            raise Aborted(
                "the Raft snapshot is obsolete: log replication has overtaken it",
                where=self._path.name,
                todo="No action is required",
            )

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
    """Return the chunk ID in a chunk file's name."""
    return int(name[len(PREFIX) :], 16)


def _matches(data: memoryview, block: int, entry: int) -> bool:
    return (crc32c(data[block * BLOCK_SIZE : (block + 1) * BLOCK_SIZE]) or 1) == entry
