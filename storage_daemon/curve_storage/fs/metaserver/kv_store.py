"""The ordered key-value store of one replica: a RocksDB database without its own write-ahead log.

The Raft log serves as the write-ahead log. The state on disk always corresponds to a whole number of batches, because
there is one column family and memtables are flushed in order. Each replica has its own database, so that it can be
received, replaced, found corrupt and removed as a directory.

A *tombstone* is the marker that RocksDB keeps for a deleted key until it compacts its table files. Iterators must step
over each one, so several choices below serve to keep them away from long runs of tombstones.
"""

import errno
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from curve_storage.errors import Aborted, Corruption, CurveError, StoreReadOnly
from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import KiB, MiB

Changes = Mapping[bytes, bytes | None]
"""New values by key. None deletes the key."""
_MIN_FREE_BYTES_TO_OPEN: Final = MiB
"""The free disk space, in bytes, below which no attempt is made to reopen a database for writing."""


def shared_cache(size: int) -> Cache:
    """Return a block cache of `size` bytes for all databases of a process, including their indexes and filters."""
    return Cache(size)


class KvStore:
    """One RocksDB database. Implements `KeyReader`. Methods raise Corruption, StoreReadOnly or DiskFailed.

    Opening a database for writing creates files. On a full disk it is opened read-only until `make_writable` succeeds.
    """

    def __init__(self, path: Path, cache: Cache, *, create: bool = False) -> None:
        self.path = path
        self._write = WriteOptions()
        # The library's type stubs are wrong.
        self._write.disable_wal = True  # type: ignore[method-assign, assignment]
        self._views: set[FrozenView] = set()
        if not create and not (path / "CURRENT").exists():
            raise Corruption("the replica's database is missing", where=str(path), todo="The replica must be rebuilt")
        self._options = _options(cache, create)
        self._writable = False
        self._db: Any = None
        try:
            self._open_for_writing()
        except StoreReadOnly:
            if create:
                raise
            with _translate_errors(path):
                self._db = self._database(AccessType.read_only())

    def _database(self, access: AccessType) -> Any:
        """Open the database. The column family must be named, or an existing one ignores the cache and filters."""
        return Rdict(str(self.path), self._options, {"default": self._options}, access)

    def _open_for_writing(self) -> None:
        with _translate_errors(self.path):
            opened = self._database(AccessType.read_write())
        # Evict the blocks of the table files that a compaction has deleted. Otherwise they would fill the whole cache,
        # however small the database is. `Options` has no setter for this, and 10,000 means to try every block.
        # The call also saves the options in a file. If that fails, the option still applies and the database works.
        with suppress(Exception):
            opened.set_options({"uncache_aggressiveness": "10000"})
        self.close()
        self._db = opened
        self._writable = True

    def make_writable(self) -> None:
        """Reopen a read-only database for writing. Raises StoreReadOnly if the disk is still full."""
        if self._writable or self._db is None:
            return
        with _translate_errors(self.path):
            # Check the free space first, because every failed attempt to open would leave files behind.
            if shutil.disk_usage(self.path).free < _MIN_FREE_BYTES_TO_OPEN:
                raise disk_failed(OSError(errno.ENOSPC, "full"), self.path)
        self._open_for_writing()

    def get(self, key: bytes) -> bytes | None:
        try:
            found: bytes | None = self._require_open().get(key)
        except Exception as error:
            raise _to_curve_error(error, self.path) from error
        return found

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        """Return up to `limit` pairs with `start <= key < end`, in descending order from the end if `backwards`.

        An iterator skips tombstones until it finds a key or reaches its bound. The library's lower bound does not work,
        so a backward scan stops explicitly at the range's first key. `bounds` must outlive the iterator.
        """
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(end)
        found: list[Pair] = []
        with _translate_errors(self.path):
            cursor = self._require_open().iter(bounds)
            cursor.seek(start)
            # A backward scan notes the first key of the range, and then starts at the last one below the upper bound.
            first = cursor.key() if backwards and cursor.valid() else None
            if first is not None:
                cursor.seek_to_last()
            while cursor.valid():
                key = cursor.key()
                found.append((key, cursor.value()))
                if len(found) == limit or key == first:
                    break
                if backwards:
                    cursor.prev()
                else:
                    cursor.next()
            # An iterator also becomes invalid after a read error, which only this call raises.
            cursor.status()
        return found

    def write(self, changes: Changes, ranges: Sequence[KeyRange] = ()) -> None:
        """Delete `ranges` and then apply `changes`, in one atomic batch."""
        if not self._writable:
            self.make_writable()
        batch = WriteBatch(raw_mode=True)
        for start, end in ranges:
            batch.delete_range(start, end)
        for key, value in changes.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        try:
            self._require_open().write(batch, self._write)
        except Exception as error:
            raise _to_curve_error(error, self.path) from error

    def flush(self) -> None:
        """Make all earlier writes durable. This blocks, so call it from a worker thread."""
        with _translate_errors(self.path):
            self._require_open().flush()

    def size(self) -> int:
        """Return the bytes that the database uses on the disk, or 0 if it is closed."""
        return 0 if self._db is None else int(self._db.property_int_value("rocksdb.total-sst-files-size") or 0)

    def create_view(self) -> FrozenView:
        """Return a point-in-time view of all pairs, which later writes do not affect."""
        options = ReadOptions()
        options.fill_cache(False)  # type: ignore[call-arg]
        frozen = FrozenView(self._require_open().iter(options), self.path, self._views)
        self._views.add(frozen)
        return frozen

    def close(self) -> None:
        """Close the database and its views. Safe to repeat, but must not be called while `flush` runs."""
        for frozen in list(self._views):
            # An open iterator would keep the database open.
            frozen.close()
        db = self._db
        self._db = None
        if db is not None:
            try:
                db.close()
            # The final flush has failed. That is harmless, because the Raft log has the missing changes.
            except Exception:
                return

    def _require_open(self) -> Any:
        if self._db is None:
            raise Aborted("the replica is being replaced or removed", where=str(self.path), todo="Retry")
        return self._db


class FrozenView:
    """A point-in-time iterator over a database."""

    def __init__(self, cursor: Any, path: Path, open_views: set[FrozenView]) -> None:
        self._cursor = cursor
        self._path = path
        self._open_views = open_views
        cursor.seek_to_first()

    def seek(self, key: bytes) -> None:
        """Make `next_batch` continue at the first key that is not less than `key`."""
        if self._cursor is not None:
            self._cursor.seek(key)

    def next_batch(self, size: int) -> list[Pair]:
        """Return the next pairs, about `size` bytes in total. At the end, return an empty list.

        The call after that empty list starts at the first key again.

        Raises Aborted if the database has been closed.
        """
        cursor = self._require_open()
        found = []
        with _translate_errors(self._path):
            while size > 0 and cursor.valid():
                key = cursor.key()
                value = cursor.value()
                found.append((key, value))
                size -= len(key) + len(value)
                cursor.next()
            cursor.status()
            if not found:
                cursor.seek_to_first()
        return found

    def read_ranges(self, ranges: Sequence[KeyRange], size: int) -> tuple[list[Pair], bool]:
        """Return about `size` bytes of the first pairs in the ranges, and whether there are more. Raises Aborted."""
        cursor = self._require_open()
        found: list[Pair] = []
        previous_end: bytes | None = None
        with _translate_errors(self._path):
            for start, end in ranges:
                # The cursor is at the first key after the previous range. If that is also the first key of this range
                # or beyond, do not seek, because that would step over the same tombstones for every range.
                follows_previous = previous_end is not None and start >= previous_end
                if not follows_previous or (cursor.valid() and cursor.key() < start):
                    cursor.seek(start)
                # If `end` is before `start`, the range is empty, but the cursor has still moved to `start`.
                previous_end = max(start, end)
                while cursor.valid() and (key := cursor.key()) < end:
                    if size <= 0:
                        return found, True
                    value = cursor.value()
                    found.append((key, value))
                    size -= len(key) + len(value)
                    cursor.next()
                cursor.status()
        return found, False

    def _require_open(self) -> Any:
        if self._cursor is None:
            raise Aborted("the replica was replaced or removed", where=str(self._path))
        return self._cursor

    def close(self) -> None:
        self._cursor = None
        self._open_views.discard(self)


def _options(cache: Cache, create: bool) -> Options:
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    # Use a Bloom filter, because creating a name first looks up a key that does not exist.
    table.set_bloom_filter(10, False)
    # Partition indexes and filters. Those of a large table file would not fit into one cache shard, and would be read
    # again for every key.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    options = Options(raw_mode=True)
    options.create_if_missing(create)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_write_buffer_size(16 * MiB)
    options.set_max_write_buffer_number(4)
    # A scan has to step over every tombstone in its range, and a queue is always read from its deleted end. Compact a
    # table file as soon as half of any 8,192 consecutive keys in it are tombstones.
    options.add_compact_on_deletion_collector_factory(8192, 4096, 0.0)
    options.set_manifest_preallocation_size(64 * KiB)
    options.set_max_log_file_size(MiB)
    options.set_keep_log_file_num(2)
    options.set_stats_dump_period_sec(0)
    return options


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise _to_curve_error(error, path) from error


def _to_curve_error(error: Exception, path: Path) -> CurveError:
    """Convert a RocksDB error to a CurveError. The library has one exception class, so its text decides."""
    message = str(error)
    if isinstance(error, CurveError):
        return error
    if "No space left" in message or "quota exceeded" in message:
        return disk_failed(OSError(errno.ENOSPC, message), path)
    if "Corruption" in message or "No such file" in message:
        return Corruption(
            f"the replica's database is corrupt: {message}", where=str(path), todo="The replica must be rebuilt"
        )
    return disk_failed(OSError(errno.EMFILE if "Too many open" in message else errno.EIO, message), path)
