"""The queue of *garbage*: removed slices whose objects have yet to be deleted from the object store.

A *slice* is the record of one written range of a file, and names the objects with its data. A *partition* is a part of
a file system's metadata. Each has its own queue.

Garbage is kept for the partition's *retention period*, for readers that have cached the slices. Then it is *due*: the
maintenance worker fetches it, deletes the objects, and reports the result. There are three exceptions:

- When space is short, the worker collects *early*, and all garbage is due. A reader that misses an object reloads the
  slices.
- The garbage of a deleted quota directory has the time DUE_IMMEDIATELY.
- A *dump*, an exported copy of the metadata, is usable only while its objects exist. For some time, it holds back the
  garbage that arises after it, unless the worker collects early.

A GARBAGE key has five numbers: a time, three that identify the slice, and its quota directory. If the store refuses a
deletion, the slice is *postponed*, and gets a key that sorts after all ordinary ones:

    ordinary    time of removal                          ino  seq  layout  quota_dir
    postponed   _POSTPONED + time of the last failure    ino  seq  layout  quota_dir  time of the first failure

`seq` is the slice's sequence number in its file. A compaction, which merges a file's slices, reuses these numbers. To
stay unique, the key therefore also has `layout`, the number of compactions that the file has had.
Times are milliseconds on the partition's clock, which only commands advance.
"""

import errno
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import slices, store_space
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import OBJECT_SIZE
from curve_storage.fs.protocol.requests.gc import CollectGarbage, DeletionBacklog, GarbageSlice

_MAX_GARBAGE_PER_REPLY: Final = 512
"""The maximum number of garbage slices in one reply."""
_POSTPONED: Final = 1 << 62
_KEY_SIZE: Final = len(keys.key(keys.GARBAGE, 0, 0, 0, 0, 0))
"""The length of an ordinary key."""
MAX_BACKLOG_SLICES: Final = 10_000
_EARLY_RETRY_MS: Final = 10_000
"""Early collection retries a failed deletion after this time, instead of after a retention period."""


def find_due(partition: Partition, *, early: bool = False) -> list[GarbageSlice]:
    """Return a batch of removed slices whose objects may now be deleted. Postponed ones come only if no others do."""
    retention_cutoff = max(0, partition.state.clock - partition.state.retention_ms)
    if early:
        # Every ordinary key has a lower time than this.
        removed_before = _POSTPONED
        failed_before = max(retention_cutoff, partition.state.clock - _EARLY_RETRY_MS)
    else:
        # Garbage that a dump holds back is not due, and garbage with the time DUE_IMMEDIATELY always is.
        unheld_cutoff = min(retention_cutoff, store_space.held_since(partition))
        removed_before = max(slices.DUE_IMMEDIATELY + 1, unheld_cutoff)
        failed_before = retention_cutoff
    due = _scan(partition, 0, removed_before) or _scan(partition, _POSTPONED, _POSTPONED + failed_before)
    return [GarbageSlice(key, keys.queued_ino_of(key), slices.decode_slice(value)) for key, value in due]


def _scan(partition: Partition, start_time: int, end_time: int) -> list[Pair]:
    return partition.scan(keys.key(keys.GARBAGE, start_time), keys.key(keys.GARBAGE, end_time), _MAX_GARBAGE_PER_REPLY)


def record_results(partition: Partition, request: CollectGarbage) -> None:
    """Postpone the slices whose objects the worker could not delete, and forget those whose objects it has deleted."""
    for key in request.postponed:
        if not key.startswith(keys.GARBAGE):
            fail(errno.EINVAL)
        _postpone(partition, key)
    for key in request.deleted:
        if not key.startswith(keys.GARBAGE):
            fail(errno.EINVAL)
        if (found := partition.get(key)) is not None:
            partition.delete(key)
            _time, _ino, _seq, _layout, quota_dir = keys.unpack(key, 5)
            partition.space_change(quota_dir).garbage -= slices.decode_slice(found).length


def _postpone(partition: Partition, key: bytes) -> None:
    """Reschedule a removed slice whose objects could not be deleted, for one retention period from now.

    Another worker may have deleted or rescheduled it already.
    """
    value = partition.get(key)
    if value is None:
        return
    _time, *identity = keys.unpack(key, 5)
    # A key that was postponed before already ends with the time of the first failure.
    first_failure = key[_KEY_SIZE:] or partition.state.clock.to_bytes(8, "big")
    partition.delete(key)
    partition.put(keys.key(keys.GARBAGE, _POSTPONED + partition.state.clock, *identity) + first_failure, value)


def backlog(partition: Partition) -> DeletionBacklog:
    """Return the number, size and age of the objects that the object store has refused to delete.

    At most MAX_BACKLOG_SLICES slices are counted.
    """
    objects = 0
    size = 0
    earliest = partition.state.clock
    for key, value in partition.scan(
        keys.key(keys.GARBAGE, _POSTPONED), keys.prefix_end(keys.GARBAGE), MAX_BACKLOG_SLICES
    ):
        file_slice = slices.decode_slice(value)
        objects += -(-file_slice.length // OBJECT_SIZE)
        size += file_slice.length
        earliest = min(earliest, int.from_bytes(key[_KEY_SIZE:], "big"))
    return DeletionBacklog(objects, size, (partition.state.clock - earliest) // 1000)
