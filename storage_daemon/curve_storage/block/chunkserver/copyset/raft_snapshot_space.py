"""Find a file for each chunk of an incoming Raft snapshot, even if the disk is full.

Each chunk arrives in a blank file from the *pool*, the disk's stock of preallocated files. Its old file normally stays
until the whole snapshot is committed, so the chunk takes two files until then.

If the pool runs out, the chunks that have arrived *replace their old files early*, which frees those. The replica then
has its old state mixed with newer data, as after a crash, and either the log or another snapshot can complete it.

If that frees nothing either, the outcome depends on what this replica has of the incoming chunk:

    It has an old file.                  Allocate a file beyond the pool's size if possible, and otherwise fail.
    It knows the chunk, without a file.  Skip the chunk. It stays *missing*, and is fetched from a peer later.
    The chunk is new to it.              Fail.

Without the second rule, a replica that has dropped chunks for lack of space could never rejoin its group.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from curve_storage.block.chunkserver.copyset.deferred_writes import DeferredWrites
from curve_storage.block.chunkserver.copyset.raft_snapshot_incoming import IncomingDirectory, chunk_id_of
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import (
    prefetch_head,
)
from curve_storage.errors import NoSpace
from curve_storage.replica_server.disk.errors import data_lost
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import CHUNK_SIZE

_CLEANING_TIMEOUT = 5.0
"""Seconds to wait for the pool's background thread to clean the freed files for reuse."""
_POLL_INTERVAL = 0.05


class ReceiverSpace:
    """Supplies the files for one transfer.

    Attributes:
        replaced_early: The chunks that have replaced their old files, each with the log index that this replica had
            applied at that time.
        skipped: The missing chunks for which there was no file.
        sender_deferred: The committed writes for which the sender had no disk space. They come with the snapshot's
            checkpoint file, and the chunk files that arrive do not include them.
    """

    def __init__(self, copyset: Copyset, incoming: IncomingDirectory) -> None:
        self._copyset = copyset
        self._incoming = incoming
        self._pool = copyset.context.pool
        self.replaced_early: dict[int, int] = {}
        self.skipped: set[int] = set()
        self.sender_deferred = DeferredWrites()
        # The replaced files, until the replacement is durable and they can return to the pool.
        self._old_files: list[Path] = []

    async def take_file(self, path: Path) -> bool:
        """Put a blank file at `path` for an incoming chunk. Return False if the chunk is skipped instead.

        Raises:
            NoSpace: The pool is empty and this snapshot cannot free any file.
            Aborted: The snapshot was aborted.
        """
        chunk_id = chunk_id_of(path.name)
        chunks = self._copyset.chunks
        # A freed file must be cleaned before the pool has it again. This stays 0 unless this call frees a file.
        cleaning_seconds_left = 0.0
        while True:
            self._incoming.check_not_aborted()
            try:
                self._pool.take(path)
                return True
            except NoSpace:
                if await self.replace_early():
                    cleaning_seconds_left = _CLEANING_TIMEOUT
                may_wait = cleaning_seconds_left > 0
                expects_freed_file = may_wait and self._pool.is_recycling
                if not expects_freed_file and self._try_allocate(chunk_id, path):
                    return True
                if not may_wait:
                    # No file will come. Only a chunk that is missing already can do without one.
                    if chunk_id not in chunks.missing_chunks:
                        raise
                    self.skipped.add(chunk_id)
                    return False
            cleaning_seconds_left -= _POLL_INTERVAL
            await asyncio.sleep(_POLL_INTERVAL)

    def _try_allocate(self, chunk_id: int, path: Path) -> bool:
        """Allocate a file beyond the pool's size, if the chunk has an old one to free. Return whether it worked."""
        if self._copyset.chunks.lacks_file(chunk_id):
            return False
        try:
            self._pool.take_or_allocate(path, is_replacement=True)
        except NoSpace:
            return False
        return True

    async def replace_early(self) -> bool:
        """Replace old chunk files with the received ones where that is allowed, and return whether any were replaced.

        A new file is synced before it takes the old one's name, and the directory before the old file is reused, so
        that a crash leaves one complete file or the other.
        """
        copyset = self._copyset
        incoming = self._incoming
        replaced_before = len(self.replaced_early)
        loop = asyncio.get_running_loop()
        for name, handle in list(incoming.handles.items()):
            chunk_id = chunk_id_of(name)
            if self._can_replace_early(chunk_id) and await self._apply_sender_deferred(chunk_id, incoming.path / name):
                await loop.run_in_executor(copyset.context.io, os.fsync, handle.fd)
                incoming.check_not_aborted()
                incoming.check_not_overtaken()
                # Check again, because log entries may have been appended or applied during the sync.
                if self._can_replace_early(chunk_id):
                    self._replace(chunk_id, name)
        if self._old_files:
            with self._failing_the_replica():
                await loop.run_in_executor(copyset.context.io, fsync_directory, copyset.path)
            incoming.check_not_aborted()
            self._recycle_old_files()
        return len(self.replaced_early) > replaced_before

    def _can_replace_early(self, chunk_id: int) -> bool:
        chunks = self._copyset.chunks
        if chunk_id in self._copyset.deferred:
            # Local writes that wait for disk space are older than the received data, and would overwrite it.
            return False
        if chunk_id in chunks.pinned:
            # The old file has this replica's only copy of the data of a log entry.
            return False
        # Without an old file, nothing is freed.
        return not chunks.lacks_file(chunk_id)

    async def _apply_sender_deferred(self, chunk_id: int, path: Path) -> bool:
        """Write into a received chunk file the committed changes for which the sender had no disk space.

        Return False if there is no space here either. This must happen before the file replaces the old one ahead of
        the commit: the old file may contain these changes, and the snapshot may never complete.
        """
        if chunk_id in self.sender_deferred:
            await asyncio.get_running_loop().run_in_executor(self._copyset.context.io, prefetch_head, path)
            self._incoming.check_not_aborted()
            return self.sender_deferred.write_to_file(path, self._copyset.group, chunk_id)
        return True

    def _replace(self, chunk_id: int, name: str) -> None:
        copyset = self._copyset
        incoming = self._incoming
        del incoming.handles[name]
        self._old_files.append(copyset.chunks.replace_file(chunk_id, incoming.path / name, incoming.index))
        self.replaced_early[chunk_id] = copyset.applied
        # The file is now ahead of the applied entries, which reads at this replica must know (`replica_read_handlers`).
        copyset.on_newer_data()
        # The replacement is a change of the whole chunk at the present log index. `overwritten_chunks` relies on this.
        copyset.changes.record(chunk_id, copyset.applied, offset=0, length=CHUNK_SIZE)

    def overwritten_chunks(self) -> set[int]:
        """Return the chunks that a log entry has changed after their early replacement. They invalidate the snapshot.

        Suppose that the snapshot has the index 500, and that a chunk was replaced when entry 100 had been applied. If
        entry 101 then writes to it, the new file gets old data. The replay after the commit would not correct that,
        because it begins at 501. Such a chunk is recognized by its last change, which is no longer 100.
        """
        last_change = self._copyset.changes.last
        return {chunk_id for chunk_id, applied in self.replaced_early.items() if last_change.get(chunk_id) != applied}

    def on_abort(self) -> None:
        """Free the files that an interrupted `replace_early` has left. May raise OSError."""
        # After a failed sync, the old files may still have the chunks' names on the disk, and must not be erased.
        if self._old_files and self._copyset.chunks.sync_error is None:
            with self._failing_the_replica():
                fsync_directory(self._copyset.path)
            self._recycle_old_files()

    @contextmanager
    def _failing_the_replica(self) -> Iterator[None]:
        """Stop the chunkserver if a sync of the replica's own directory fails. A later sync would hide the error."""
        copyset = self._copyset
        try:
            yield
        except OSError as error:
            copyset.chunks.sync_error = error
            copyset.context.on_failed(data_lost(error, copyset.path))
            raise

    def _recycle_old_files(self) -> None:
        """Return the chunk files that received ones have replaced to the pool. Sync their directory first.

        May raise OSError.
        """
        while self._old_files:
            self._pool.recycle(self._old_files.pop())
