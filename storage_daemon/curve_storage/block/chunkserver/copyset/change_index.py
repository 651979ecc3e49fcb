"""Track when each chunk of a copyset last changed, so that a Raft snapshot can omit what the receiver has.

A *Raft snapshot* is a copy of a replica for a member that cannot catch up from the log. The receiver reports the log
index that it has applied, and two records tell what has changed since. `ChangeIndex` knows the chunks, and is always
kept. `ChangedBlocks` also knows the blocks within them, but exists only in memory, around the time of a transfer.

A *checkpoint* syncs the replica's files and describes them in the file `meta`. The `ChangeIndex` is stored next to it,
as checksummed MessagePack in the file `changes`. It is ignored unless it matches `meta`, which it may not after a crash
between the two writes. Tracking then restarts at the checkpoint, and members that are further behind receive a full
snapshot.
"""

import os
from array import array
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from curve_storage.block.chunkserver.disk.block_bitmap import extents, mask_of
from curve_storage.errors import Corruption
from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system.atomic_file import add_checksum, verify_checksum
from curve_storage.units import BLOCK_SIZE

FILE = "changes"
NEXT_FILE = "changes.next"
_MAGIC = b"CURVECHG"
_VERSION = 1
_RETAIN_CHECKPOINTS = 60
"""For how many checkpoints after sending a Raft snapshot to keep recording which blocks change.

The record makes the next snapshot incremental. Under load this is about an hour. An idle copyset has no changes to
track.
"""
_MAX_INTERVALS = 8
"""How many intervals between Raft snapshots are tracked separately."""


class _Interval(NamedTuple):
    """The blocks that changed after the log index `since` and before the next interval, as a mask for each chunk."""

    since: int
    blocks: dict[int, int]


class ChangedBlocks:
    """An in-memory record of the blocks that changed since recent Raft snapshots began.

    Each snapshot starts a new interval. The next snapshot for the same member then only needs to send the blocks that
    changed since.
    """

    __slots__ = ("_intervals", "_newest", "active_snapshots", "idle_checkpoints")

    def __init__(self) -> None:
        self._newest: dict[int, int] = {}
        """The current interval: for each chunk, a bit mask of its changed blocks."""
        self._intervals: list[_Interval] = []
        """The intervals, oldest first, each with the log index after which it begins."""
        self.active_snapshots = 0
        """The number of Raft snapshots that are being sent."""
        self.idle_checkpoints = 0
        """The number of checkpoints since the last Raft snapshot ended. See `_RETAIN_CHECKPOINTS`."""

    def start_interval(self, applied: int) -> None:
        """Start a new set of changed blocks for the writes after log index `applied`, where a Raft snapshot begins.

        The oldest set is dropped if there are too many.
        """
        if not self._intervals or self._intervals[-1].since < applied:
            self._newest = {}
            self._intervals = [*self._intervals[1 - _MAX_INTERVALS :], _Interval(applied, self._newest)]

    def on_snapshot_ended(self) -> None:
        """Note the end of a transfer. Its receiver may need another soon, so the count of checkpoints starts again."""
        self.active_snapshots -= 1
        self.idle_checkpoints = 0

    def record(self, chunk: int, offset: int, length: int) -> None:
        """Record that a byte range of a chunk has changed."""
        first = offset // BLOCK_SIZE
        end = -(-(offset + length) // BLOCK_SIZE)
        blocks = (1 << end) - (1 << first)  # The bits from `first` up to, but not including, `end`.
        self._newest[chunk] = self._newest.get(chunk, 0) | blocks

    def covers(self, after: int) -> bool:
        """Return whether the record of changed blocks reaches back to the Raft log index `after`."""
        return bool(self._intervals) and self._intervals[0].since <= after

    def changed_runs(self, chunk: int, after: int, first: int, count: int) -> list[tuple[int, int]]:
        """Return which of a chunk's `count` blocks from block `first` on changed after the Raft log index `after`.

        The result is a list of (first block, count) runs, and may include blocks that changed somewhat earlier.
        """
        bits = 0
        for since, blocks in reversed(self._intervals):
            bits |= blocks.get(chunk, 0)
            if since <= after:
                break
        runs = extents(bits & mask_of(first * BLOCK_SIZE, count * BLOCK_SIZE))
        return [(offset // BLOCK_SIZE, length // BLOCK_SIZE) for offset, length in runs]


@dataclass(slots=True)
class ChangeIndex:
    """The log index of the latest change to each chunk of a copyset.

    Attributes:
        since: Changes up to this log index are unknown.
        last: For each chunk, an upper bound on the log index of its latest change. Chunks without an entry have not
            changed after `since`.
        recent: The changed blocks. They are tracked only during Raft snapshots and for a while afterwards.
    """

    since: int = 0
    last: dict[int, int] = field(default_factory=dict)
    recent: ChangedBlocks | None = None

    def copy(self) -> ChangeIndex:
        return ChangeIndex(self.since, dict(self.last))

    def record(self, chunk: int, index: int, offset: int, length: int) -> None:
        """Record a change to a byte range of a chunk. `index` is the entry's log index, or an upper bound on it."""
        self.last[chunk] = index
        if self.recent is not None:
            self.recent.record(chunk, offset, length)

    def remove(self, chunks: Iterable[int]) -> None:
        """Forget when the given deleted chunks last changed. If one is recreated, its blocks count as new changes."""
        for chunk in chunks:
            self.last.pop(chunk, None)

    def on_snapshot_started(self, applied: int) -> None:
        """Start tracking changed blocks for a Raft snapshot of the state at the log index `applied`."""
        if self.recent is None:
            self.recent = ChangedBlocks()
        self.recent.start_interval(applied)
        self.recent.active_snapshots += 1

    def on_checkpoint(self, *, learners: bool = False) -> None:
        """Count a checkpoint, and stop tracking changed blocks once no Raft snapshot has needed them for a while.

        Tracking continues while the group has `learners`, because their next snapshot may be queued for hours.
        """
        if self.recent is not None and not self.recent.active_snapshots and not learners:
            self.recent.idle_checkpoints += 1
            if self.recent.idle_checkpoints > _RETAIN_CHECKPOINTS:
                self.recent = None

    def unchanged(self, chunks: Iterable[int], after: int) -> set[int]:
        """Return those of `chunks` that are known not to have changed after the log index `after`."""
        if after < self.since:
            return set()
        last = self.last
        return {chunk for chunk in chunks if last.get(chunk, 0) <= after}

    def encode(self, group: int, index: int, term: int) -> bytes:
        """Serialize when each chunk last changed, for the checkpoint at this group, log index and term."""
        body = {
            "version": _VERSION,
            "of": [group, index, term],
            "since": self.since,
            "chunks": array("Q", self.last.keys()).tobytes(),
            "indexes": array("Q", self.last.values()).tobytes(),
        }
        return add_checksum(_MAGIC, msgspec.msgpack.encode(body))


def decode(data: bytes, group: int, index: int, term: int, *, where: str) -> ChangeIndex:
    """Parse the `changes` file, which records the Raft log index at which each chunk last changed.

    Raises:
        Corruption: The file is corrupt, or does not belong to the checkpoint at this group, log index and term.
    """
    body = verify_checksum(_MAGIC, data, where=where)
    try:
        state: dict[str, Any] = msgspec.msgpack.decode(body)
        if state["version"] != _VERSION or state["of"] != [group, index, term]:
            raise Corruption("the change index belongs to a different checkpoint", where=where)
        chunks, indexes = array("Q"), array("Q")
        chunks.frombytes(state["chunks"])
        indexes.frombytes(state["indexes"])
        return ChangeIndex(state["since"], dict(zip(chunks, indexes, strict=True)))
    except (KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
        raise Corruption(f"cannot decode the change index: {error}", where=where) from error


def load(directory: Path, group: int, index: int, term: int) -> ChangeIndex:
    """Load the record of when each chunk last changed, for the checkpoint at this Raft group, log index and term.

    If no readable file matches that checkpoint, return an empty record that starts there.
    """
    # After a crash between the writing of `meta` and `commit`, the matching file still has its temporary name.
    for name in (FILE, NEXT_FILE):
        with suppress(Corruption, OSError):
            return decode((directory / name).read_bytes(), group, index, term, where=str(directory / name))
    return ChangeIndex(since=index)


def prepare(directory: Path, data: bytes) -> bool:
    """Write the encoded record of chunk changes to `changes.next`, before the checkpoint's `meta` file is written.

    Writing `meta` makes the new file's name durable. The old `changes` file stays in place until `commit`.

    Returns:
        False if the disk is full, in which case the checkpoint has no such record.

    Raises:
        OSError: The write failed for another reason.
    """
    path = directory / NEXT_FILE
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            view = memoryview(data)
            while view:
                view = view[os.write(descriptor, view) :]
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        with suppress(FileNotFoundError):
            os.unlink(path)
        return False
    return True


def commit(directory: Path) -> None:
    """Rename `changes.next` to `changes` once the checkpoint's `meta` file has been written. May raise OSError."""
    os.rename(directory / NEXT_FILE, directory / FILE)
