"""A stand-in for RocksDB on a simulated disk, because the real one would use real threads and files.

Like RocksDB without its WAL, it returns to the last flush after a crash, and it also flushes spontaneously.
"""

import os
from bisect import bisect_left, insort
from typing import Any

import msgspec

from tests.simulation.runtime.disk import SimPath
from tests.simulation.runtime.loop import RUNNING


class Batch:
    """A stand-in for rocksdict.WriteBatch."""

    def __init__(self, raw_mode: bool) -> None:
        self.steps: list[tuple[bytes, bytes | None, bytes | None]] = []
        """The (key, end of a deleted range, value) of each operation."""

    def delete_range(self, start: bytes, end: bytes) -> None:
        self.steps.append((start, end, None))

    def delete(self, key: bytes) -> None:
        self.steps.append((key, None, None))

    def put(self, key: bytes, value: bytes) -> None:
        self.steps.append((key, None, bytes(value)))


class Bounds:
    """A stand-in for rocksdict.ReadOptions."""

    end: bytes | None = None

    def set_iterate_upper_bound(self, end: bytes) -> None:
        self.end = end

    def fill_cache(self, fill: bool) -> None:
        pass


class Cursor:
    """An iterator over the keys and values as they were when it was created."""

    def __init__(self, keys: list[bytes], pairs: dict[bytes, bytes]) -> None:
        self._keys = keys
        self._pairs = pairs
        self._at = -1

    def seek(self, key: bytes) -> None:
        self._at = bisect_left(self._keys, key)

    def seek_to_first(self) -> None:
        self._at = 0

    def seek_to_last(self) -> None:
        self._at = len(self._keys) - 1

    def valid(self) -> bool:
        return 0 <= self._at < len(self._keys)

    def key(self) -> bytes:
        return self._keys[self._at]

    def value(self) -> bytes:
        return self._pairs[self._keys[self._at]]

    def next(self) -> None:
        self._at += 1

    def prev(self) -> None:
        self._at -= 1

    def status(self) -> None:
        pass


class Database:
    """A stand-in for rocksdict.Rdict that keeps its data in memory and writes all of it to one file on each flush."""

    def __init__(self, path: str, options: Any, families: Any, access: Any) -> None:
        self._path = SimPath(path)
        self._size = 0
        self._dirty = not (self._path / "CURRENT").exists()
        self.pairs: dict[bytes, bytes] = {}
        if self._dirty:
            self._path.mkdir(parents=True, exist_ok=True)
            self.flush()
        else:
            self.pairs = dict(msgspec.msgpack.decode((self._path / "CURRENT").read_bytes()))
        self._keys = sorted(self.pairs)

    def get(self, key: bytes) -> bytes | None:
        return self.pairs.get(key)

    def iter(self, bounds: Bounds) -> Cursor:
        end = len(self._keys) if bounds.end is None else bisect_left(self._keys, bounds.end)
        return Cursor(self._keys[:end], dict(self.pairs))

    def write(self, batch: Batch, options: Any) -> None:
        keys = self._keys
        pairs = self.pairs
        for key, end, value in batch.steps:
            if value is not None:
                if key not in pairs:
                    insort(keys, key)
                pairs[key] = value
                continue
            gone = slice(bisect_left(keys, key), bisect_left(keys, key + b"\0" if end is None else end))
            for each in keys[gone]:
                del pairs[each]
            del keys[gone]
        self._dirty = True
        process = RUNNING.process
        assert process is not None
        if process.rng.random() < process.world.unasked_flushes and not process.hangs:
            self.flush()

    def flush(self) -> None:
        if not self._dirty:
            return
        data = msgspec.msgpack.encode(list(self.pairs.items()))
        file = os.open(self._path / "NEXT", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.write(file, data)
        os.fsync(file)
        os.close(file)
        os.rename(self._path / "NEXT", self._path / "CURRENT")
        directory = os.open(self._path, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        self._dirty = False
        self._size = len(data)

    def property_int_value(self, name: str) -> int:
        return self._size

    def close(self) -> None:
        self.flush()
