"""The ordered keys of one replica, in a RocksDB of its own that writes no log: the raft log is that.

What is on the disk is always the state after some whole batch, since there is one column family and tables are flushed
in order. One database per replica, not per daemon: so a replica is received, exchanged, found damaged and removed as a
directory, like any other.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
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
from curve_storage.fs.metadata.keys import Range
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.replica_server.disk.errors import disk_failed
from curve_storage.units import KiB, MiB

Changes = Mapping[bytes, bytes | None]
"""None: the key goes."""
_ROOM_TO_OPEN: Final = MiB


def shared_cache(size: int) -> Cache:
    """For the blocks of all engines of a process, indices and filters too. size: bytes."""
    return Cache(size)


class Engine:
    """Implements partition.Keys. All methods raise Corruption, StoreReadOnly, DiskFailed.

    Opening a database for writing makes files. On a full disk it is opened for reading, until `make_writable`."""

    def __init__(self, path: Path, cache: Cache, *, create: bool = False) -> None:
        self.path = path
        self._write = WriteOptions()
        self._write.disable_wal = True  # type: ignore[method-assign, assignment]  # the library's stubs are wrong
        self._frozen: set[Frozen] = set()
        if not create and not (path / "CURRENT").exists():
            raise Corruption("its database is missing", where=str(path), todo="The replica must be rebuilt")
        self._options = _options(cache, create)
        self._writable = False
        self._db: Any = None
        try:
            self._open_for_writing()
        except StoreReadOnly:
            if create:
                raise
            with _errors(path):
                self._db = self._database(AccessType.read_only())

    def _database(self, access: AccessType) -> Any:
        """Unless the column family is named, one that exists gets neither our cache nor our filters."""
        return Rdict(str(self.path), self._options, {"default": self._options}, access)

    def _open_for_writing(self) -> None:
        with _errors(self.path):
            opened = self._database(AccessType.read_write())
        self.close()
        self._db, self._writable = opened, True

    def make_writable(self) -> None:
        """Raises StoreReadOnly while the disk on which it was opened is still full."""
        if self._writable or self._db is None:
            return
        with _errors(self.path):
            if shutil.disk_usage(self.path).free < _ROOM_TO_OPEN:  # each attempt would leave files
                raise disk_failed(OSError(errno.ENOSPC, "full"), self.path)
        self._open_for_writing()

    def get(self, key: bytes) -> bytes | None:
        try:
            found: bytes | None = self._open().get(key)
        except Exception as error:
            raise _translated(error, self.path) from error
        return found

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        """A cursor walks over all that was deleted until it meets a key or its bound. The library has no lower bound
        that works: so the way back ends at the range's first key. `bounds` must live as long as the cursor."""
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(end)
        found: list[Pair] = []
        with _errors(self.path):
            cursor = self._open().iter(bounds)
            cursor.seek(start)
            first = cursor.key() if backwards and cursor.valid() else None
            if first is not None:
                cursor.seek_to_last()
            while cursor.valid():
                found.append((cursor.key(), cursor.value()))
                if len(found) == limit or found[-1][0] == first:
                    break
                cursor.prev() if backwards else cursor.next()
            cursor.status()
        return found

    def write(self, changes: Changes, ranges: Sequence[Range] = ()) -> None:
        """All or nothing. ranges: are deleted first."""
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
            self._open().write(batch, self._write)
        except Exception as error:
            raise _translated(error, self.path) from error

    def flush(self) -> None:
        """What was written before is durable when it returns. Blocks: for a thread."""
        with _errors(self.path):
            self._open().flush()

    def size(self) -> int:
        """Bytes on the disk; 0 when it is closed."""
        return 0 if self._db is None else int(self._db.property_int_value("rocksdb.total-sst-files-size") or 0)

    def freeze(self) -> Frozen:
        """All pairs as they are now, while writes go on."""
        options = ReadOptions()
        options.fill_cache(False)  # type: ignore[call-arg]
        frozen = Frozen(self._open().iter(options), self.path, self._frozen)
        self._frozen.add(frozen)
        return frozen

    def close(self) -> None:
        """Nothing touches the directory any more. Not while `flush` runs. May be repeated."""
        for frozen in list(self._frozen):
            frozen.close()  # it would keep the database open
        db, self._db = self._db, None
        if db is not None:
            try:
                db.close()
            except Exception:  # its last flush has failed: the log has what it lacks
                return

    def _open(self) -> Any:
        if self._db is None:
            raise Aborted("the replica is being replaced or removed", where=str(self.path), todo="Retry")
        return self._db


class Frozen:
    def __init__(self, cursor: Any, path: Path, among: set[Frozen]) -> None:
        self._cursor = cursor
        self._path = path
        self._among = among
        cursor.seek_to_first()

    def seek(self, key: bytes) -> None:
        """`take` goes on at this key, or the next one."""
        if self._cursor is not None:
            self._cursor.seek(key)

    def take(self, size: int) -> list[Pair]:
        """The next pairs, of about `size` bytes; none at the end, after which it begins anew. Raises Aborted when the
        engine was closed."""
        cursor = self._cursor
        if cursor is None:
            raise Aborted("the replica was replaced or removed", where=str(self._path))
        found = []
        with _errors(self._path):
            while size > 0 and cursor.valid():
                pair = (cursor.key(), cursor.value())
                found.append(pair)
                size -= len(pair[0]) + len(pair[1])
                cursor.next()
            cursor.status()
            if not found:
                cursor.seek_to_first()
        return found

    def close(self) -> None:
        self._cursor = None
        self._among.discard(self)


def _options(cache: Cache, create: bool) -> Options:
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(10, False)  # every new name is looked for first
    # In pages: whole ones of a large file outgrow a shard of the cache, and would be read anew for every key.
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
    options.set_manifest_preallocation_size(64 * KiB)
    options.set_max_log_file_size(MiB)
    options.set_keep_log_file_num(2)
    options.set_stats_dump_period_sec(0)
    return options


@contextmanager
def _errors(path: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise _translated(error, path) from error


def _translated(error: Exception, path: Path) -> CurveError:
    """The library has one class for all: its words tell."""
    said = str(error)
    if isinstance(error, CurveError):
        return error
    if "No space left" in said or "quota exceeded" in said:
        return disk_failed(OSError(errno.ENOSPC, said), path)
    if "Corruption" in said or "No such file" in said:
        return Corruption(f"its database is damaged: {said}", where=str(path), todo="The replica must be rebuilt")
    return disk_failed(OSError(errno.EMFILE if "Too many open" in said else errno.EIO, said), path)
