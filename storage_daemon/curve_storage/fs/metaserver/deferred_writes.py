"""Buffer changes in memory while the database's disk is full. Their commands are already in the Raft log."""

from collections.abc import Sequence

from curve_storage.fs.metadata.keys import KeyRange
from curve_storage.fs.metaserver.kv_store import Changes, KvStore
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import MAX_INT64


class DeferredWrites:
    """Buffers committed changes in memory while the database's disk is full, until the Raft group has been paused.

    It implements `KeyReader`, and its reads see the buffered changes on top of the database.
    """

    def __init__(self, kv_store: KvStore) -> None:
        self._kv_store = kv_store
        self._changes: dict[bytes, bytes | None] = {}
        self._ranges: list[KeyRange] = []

    def get(self, key: bytes) -> bytes | None:
        if key in self._changes:
            return self._changes[key]
        return None if _within(key, self._ranges) else self._kv_store.get(key)

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        deferred = {key: value for key, value in self._changes.items() if start <= key < end}
        has_deleted_range = any(first < end and start < last for first, last in self._ranges)
        # Each buffered change may hide one stored key, and a deleted range any number of them, so read that many more.
        stored = self._kv_store.scan(
            start, end, MAX_INT64 if has_deleted_range else limit + len(deferred), backwards=backwards
        )
        found = {key: value for key, value in stored if not _within(key, self._ranges)} | deferred
        return sorted(((key, value) for key, value in found.items() if value is not None), reverse=backwards)[:limit]

    def write(self, changes: Changes, ranges: Sequence[KeyRange] = ()) -> None:
        if ranges:
            self._changes = {key: value for key, value in self._changes.items() if not _within(key, ranges)}
            self._ranges += ranges
        self._changes.update(changes)

    def flush(self) -> None:
        """Write all buffered changes to the database atomically. Its errors are propagated."""
        self._kv_store.write(self._changes, self._ranges)


def _within(key: bytes, ranges: Sequence[KeyRange]) -> bool:
    return any(start <= key < end for start, end in ranges)
