"""Send and receive Raft snapshots of a replica, as a stream of write batches.

Sending a large replica can take longer than the Raft log keeps its entries, so a point-in-time copy would be outdated
on arrival. The sender therefore reads the live database page by page, and also forwards the later changes to the keys
that it has sent. The receiver ends up with the state at the end of the transfer.

The receiver fills a new database for each attempt, and renames only a complete one to `<group>.ready`. See
`replica_server.snapshot_install`.

For example, suppose that the pages so far reach up to the key "m", and a command changes "c" and "x". Only "c" is
queued, because "x" will be read with its new value. Each batch has the next page and some of the queued changes. The
transfer is complete when the last page has been read and the queue is empty, with no command applied in between.

A command's `changes` map keys to their new values, or to None for a deletion. Its `ranges` are whole ranges of keys
that it deletes.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import Executor
from functools import partial
from itertools import count
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec
from crc32c import crc32c
from rocksdict import Cache

from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, Corruption, FailedPrecondition, Overloaded
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metaserver.kv_store import Changes, KvStore
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, OLD, READY
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import KiB, MiB

DATABASE: Final = "db"
_NAME: Final = "batches"
_FRAME: Final = Struct("<II")
"""The length and the CRC32C of the encoded batch that follows."""
_PAGE_BYTES: Final = 128 * KiB
"""The bytes of keys and values to read in one iteration of the event loop, which takes a few milliseconds."""
_CHANGE_BYTES_PER_BATCH: Final = 768 * KiB
_MAX_UNSENT_BYTES: Final = 64 * MiB
"""The memory for the changes that wait for the receiver."""
_OVERHEAD_BYTES_PER_CHANGE: Final = 100


class _Batch(msgspec.Struct, array_like=True):
    """The arguments of one `KvStore.write`."""

    changes: dict[bytes, bytes | None]
    ranges: list[KeyRange]


_decode_batch: Final = msgspec.msgpack.Decoder(_Batch).decode


def discard(path: Path) -> None:
    """Remove a directory tree if it exists. Raises OSError."""
    if path.exists():
        shutil.rmtree(path)


def make_ready(incoming: Path, target: Path) -> None:
    """Durably rename a received replica to `<group>.ready`, which commits its installation. Raises OSError."""
    # The present replica will be renamed to `<group>.old`, which fails if an earlier installation has left one.
    discard(target.with_name(target.name + OLD))
    fsync_directory(incoming)
    os.rename(incoming, target.with_name(target.name + READY))
    fsync_directory(target.parent)


def aborted_error(path: Path) -> Aborted:
    return Aborted("the Raft snapshot is no longer needed", where=str(path))


def _size_of(key: bytes, value: bytes | None) -> int:
    """Return about how many bytes of memory a waiting change takes."""
    return len(key) + len(value or b"") + _OVERHEAD_BYTES_PER_CHANGE


class ReplicaSource:
    """Reads a Raft snapshot. Implements `consensus.api.SnapshotSource`.

    Args:
        index: The log index that the replica has applied.
        read_page: Returns the replica's current pairs from the given key on, until they have the given number of bytes.
        open_sources: The replica's open sources. This source is in the list until it is closed, and
            the replica calls its `record` for every command that it applies.
    """

    def __init__(
        self, index: int, read_page: Callable[[bytes, int], list[Pair]], open_sources: list[ReplicaSource]
    ) -> None:
        self.index = index
        self._read_page = read_page
        self._open_sources = open_sources
        self._unread = b""
        """The key at which the next page begins."""
        self._changes: dict[bytes, bytes | None] = {}
        self._unsent_bytes = 0
        self._ranges: list[KeyRange] = []
        self._overflowed = False
        open_sources.append(self)

    def record(self, index: int, changes: Changes, ranges: Sequence[KeyRange]) -> None:
        """Queue for the receiver the changes that the command at `index` has made to keys that were already read."""
        self.index = index
        for start, end in ranges:
            # The receiver deletes a batch's ranges before it applies the changes, so an older queued change in such a
            # range would bring its key back.
            for key in [key for key in self._changes if start <= key < end]:
                self._unsent_bytes -= _size_of(key, self._changes.pop(key))
        self._ranges += ranges
        for key, value in changes.items():
            if key in self._changes:
                self._unsent_bytes -= _size_of(key, self._changes[key])
            # A key that has not been read yet will be sent with its page.
            if key < self._unread:
                self._changes[key] = value
                self._unsent_bytes += _size_of(key, value)
        if self._unsent_bytes > _MAX_UNSENT_BYTES:
            self._overflowed = True
            self._changes.clear()
            self.close()

    def exclude_existing(self, held: bytes) -> None:
        """Ignore what the receiver already has, because the whole database is always sent."""

    async def pieces(self) -> AsyncIterator[SnapshotPiece]:
        """Yield the Raft snapshot as a stream of checksummed write batches.

        Raises Overloaded if the receiver is too slow, or an error of the database.
        """
        offset = 0
        is_last = False
        while not is_last:
            batch, is_last = self._next_batch()
            encoded = msgspec.msgpack.encode(batch)
            yield SnapshotPiece(_NAME, offset, _FRAME.pack(len(encoded), crc32c(encoded)) + encoded)
            offset += _FRAME.size + len(encoded)

    def _next_batch(self) -> tuple[_Batch, bool]:
        """Return the next changes and the next page, and whether they complete the snapshot."""
        if self._overflowed:
            raise Overloaded(
                "cannot finish the Raft snapshot: the metadata changes faster than it can be sent",
                todo="If this recurs, check the receiver's disk, CPU and network",
            )
        page = self._read_page(self._unread, _PAGE_BYTES)
        batch = _Batch(dict(page), self._ranges)
        self._ranges = []
        size = 0
        while self._changes and size < _CHANGE_BYTES_PER_BATCH:
            key, value = self._changes.popitem()
            batch.changes[key] = value
            size += len(key) + len(value or b"")
            self._unsent_bytes -= _size_of(key, value)
        if page:
            last_key, _ = page[-1]
            self._unread = last_key + b"\0"
        # The key APPLIED holds the applied log index. Only the last batch may have it, because the receiver takes it as
        # proof that nothing is missing.
        batch.changes.pop(keys.APPLIED, None)
        # A page that is not full has reached the end of the database. Waiting for an empty one could take forever,
        # because clients may keep appending keys.
        has_read_all = sum(len(key) + len(value) for key, value in page) < _PAGE_BYTES
        if is_last := has_read_all and not self._changes:
            batch.changes[keys.APPLIED] = self.index.to_bytes(8)
            self.close()
        return batch, is_last

    def close(self) -> None:
        if self in self._open_sources:
            self._open_sources.remove(self)


class ReplicaSink:
    """Receives a Raft snapshot. Implements `consensus.api.SnapshotSink`.

    `install` is called with the directory of the complete snapshot.
    """

    held = b""
    """What the receiver already has and need not be sent, which is nothing."""

    def __init__(self, target: Path, cache: Cache, io: Executor, install: Callable[[Path], Awaitable[None]]) -> None:
        self._path = target.with_name(target.name + INCOMING)
        self._io = io
        self._install = install
        self._received = bytearray()
        self._offset = 0
        self._aborted = False
        try:
            discard(self._path)
            self._path.mkdir()
        except OSError as error:
            raise disk_failed(error, self._path) from error
        self._kv_store = KvStore(self._path / DATABASE, cache, create=True)

    async def piece(self, piece: SnapshotPiece) -> None:
        """Write the next piece of the Raft snapshot to the new database.

        After a failure all further pieces are refused, so that the transfer restarts.
        """
        if self._aborted or (piece.name, piece.offset) != (_NAME, self._offset):
            raise FailedPrecondition(
                f"Raft snapshot piece {piece.name} at offset {piece.offset} is out of order", where=str(self._path)
            )
        # If a write below fails, this value stays, and no further piece matches it.
        self._offset = -1
        self._received += piece.data
        while (batch := self._take_batch()) is not None:
            self._kv_store.write(batch.changes, batch.ranges)
        self._offset = piece.offset + len(piece.data)

    def _take_batch(self) -> _Batch | None:
        """Remove the next batch from the received bytes, or return None if it is incomplete. Raises Corruption."""
        if len(self._received) < _FRAME.size:
            return None
        length, checksum = _FRAME.unpack_from(self._received)
        if len(encoded := self._received[_FRAME.size : _FRAME.size + length]) < length:
            return None
        if crc32c(encoded) != checksum:
            raise Corruption("the received Raft snapshot does not match its checksum", where=str(self._path))
        del self._received[: _FRAME.size + length]
        return _decode_batch(encoded)

    async def commit(self, index: int) -> None:
        if self._aborted or self._offset < 0:
            raise aborted_error(self._path)
        if self._kv_store.get(keys.APPLIED) != index.to_bytes(8):
            raise Corruption(
                f"the received Raft snapshot does not have the expected index {index}", where=str(self._path)
            )
        await asyncio.get_running_loop().run_in_executor(self._io, self._kv_store.flush)
        self._kv_store.close()
        await self._install(self._path)

    def abort(self) -> None:
        if not self._aborted:
            self._aborted = True
            self._kv_store.close()
            self._remove_in_background()

    def _remove_in_background(self) -> None:
        """Free the directory's name for the next attempt, and delete its files in a thread, because they may be large.

        The new name keeps the suffix, so that whatever a crash leaves is deleted at the next start.
        """
        try:
            names = (self._path.with_name(f"{self._path.stem}-{number}{INCOMING}") for number in count())
            unused = next(each for each in names if not each.exists())
            os.rename(self._path, unused)
            asyncio.get_running_loop().run_in_executor(self._io, partial(shutil.rmtree, unused, ignore_errors=True))
        # Even a rename can fail on a full disk, and no thread starts during a shutdown.
        except OSError, RuntimeError:
            shutil.rmtree(self._path, ignore_errors=True)
