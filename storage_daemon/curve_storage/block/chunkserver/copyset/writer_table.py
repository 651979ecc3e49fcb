"""Fence outdated writers and detect duplicate requests, so that each mutation is applied exactly once.

The table is part of a copyset's replicated state. Every decision depends only on applied commands, so all replicas
decide alike. `client.sequence` describes the client's side.

A writer is identified by an (epoch, generation) pair, and a greater pair fences all lesser ones. The epoch rises when
the volume is attached, and the generation each time that it is opened for writing within an epoch. A writer numbers its
requests to each copyset, and a retry keeps its number.
"""

from collections.abc import Iterable
from enum import Enum
from itertools import islice
from typing import Any, Final

from curve_storage.wire.epochs import next_epoch_after_loss
from curve_storage.wire.messages import ALL_VOLUMES, ChunkMeta

DELETED: Final = (1 << 64) - 1
"""The fencing epoch recorded for a deleted volume (its tombstone), which rejects all further requests.

No writer can reach it, and volume IDs are not reused.
"""
MAX_TOMBSTONES: Final = 4096
"""How many deleted volumes are remembered, so that late requests for them are rejected.

After this many further deletions, a volume's writers are long gone.
"""
_MAX_EXPIRED_PER_COMMAND: Final = 64
MAX_WINDOW: Final = 1 << 18
"""How many unacknowledged requests a writer may have. The service rejects requests beyond that."""
_PRUNE_FROM: Final = 128
"""How many applied sequence numbers a writer may accumulate before those below its low-water mark are dropped."""

WritePosition = tuple[int, int, int]
"""The epoch, generation and sequence number of a mutation."""


class WriteAdmission(Enum):
    """Whether to apply a client's write, or to skip it as a duplicate or as coming from a fenced writer.

    STALE means that the client has declared all requests up to this sequence number finished, so it is a late retry.
    """

    APPLY = "apply"
    ALREADY_APPLIED = "already_applied"
    FENCED = "fenced"
    STALE = "stale"


class Writer:
    """The client that currently writes a volume, and which of its requests were applied, to detect retries.

    The client has finished all requests with a sequence number below `low`, its low-water mark. `applied` holds the
    applied numbers from there upwards. Lower numbers are pruned lazily.
    """

    __slots__ = ("applied", "epoch", "generation", "low", "prune_at")

    def __init__(self, epoch: int, generation: int, low: int, applied: set[int] | None = None) -> None:
        self.epoch = epoch
        self.generation = generation
        self.low = low
        self.applied: set[int] = applied if applied is not None else set()
        self.prune_at = max(_PRUNE_FROM, 2 * len(self.applied))


class WriterTable:
    """The fence epoch and the current writer of each volume in one copyset."""

    __slots__ = ("_deleted", "_fences", "_writers")

    def __init__(self) -> None:
        self._fences: dict[int, int] = {}
        # The deleted volumes, in order of deletion as far as this replica knows it.
        self._deleted: dict[int, None] = {}
        self._writers: dict[int, Writer] = {}

    def epoch(self, volume: int) -> int:
        """Return the volume's fence epoch, or 0 if it has none. Reads and writes with a lower epoch are rejected."""
        return self._fences.get(volume, 0)

    def fence(self, volume: int, epoch: int) -> None:
        """Reject the volume's requests with an attachment epoch below `epoch` from now on."""
        if epoch > self._fences.get(volume, 0):
            self._fences[volume] = epoch

    def fence_all(self, allocated: Iterable[int], least_epoch: int) -> None:
        """Fence the present clients of every volume, including volumes of which this copyset knows nothing.

        A known volume gets an epoch above those that this replica may have missed, and at least `least_epoch`. It is
        known if it has a fence, or if it is among those that have chunks here (`allocated`). An entry for
        `ALL_VOLUMES` makes the copyset refuse the reads of all others. Their writes are refused anyway, because they
        have no chunks.
        """
        for volume in sorted({ALL_VOLUMES, *allocated, *self._fences}):
            known = self._fences.get(volume, 0)
            if known != DELETED:
                self._fences[volume] = max(least_epoch, next_epoch_after_loss(known, now=0))

    def note_allocation(self, volume: int) -> None:
        """Exempt a volume that gets chunks here from the refusal of unknown volumes that `fence_all` has begun."""
        if ALL_VOLUMES in self._fences:
            self._fences.setdefault(volume, 0)

    def read_epoch(self, volume: int) -> int:
        """Return the lowest epoch with which the volume may be read, or `DELETED` if none may."""
        epoch = self._fences.get(volume)
        if epoch is not None:
            return epoch
        return DELETED if ALL_VOLUMES in self._fences else 0

    def expired_tombstones(self) -> list[int]:
        """Return some of the oldest deleted volumes, which need no longer be remembered to reject late requests.

        The leader puts them into its next command to delete a volume, so that all replicas forget the same ones.
        """
        surplus = min(len(self._deleted) - MAX_TOMBSTONES, _MAX_EXPIRED_PER_COMMAND)
        return list(islice(self._deleted, surplus)) if surplus > 0 else []

    def delete(self, volume: int, expired: Iterable[int] = ()) -> None:
        """Reject all further requests for a deleted volume, and forget the `expired` volumes, deleted long ago."""
        self._writers.pop(volume, None)
        if volume not in self._deleted:
            # Reinsert the entry at the end, because `dump` preserves the order of deletion.
            self._fences.pop(volume, None)
            self._fences[volume] = DELETED
            self._deleted[volume] = None
        for old in expired:
            if old in self._deleted and old != volume:
                del self._deleted[old], self._fences[old]

    def is_fenced(self, volume: int, epoch: int, generation: int) -> bool:
        """Return whether a newer writer of the volume has superseded this one, whose requests must be rejected."""
        if epoch < self._fences.get(volume, 0):
            return True
        writer = self._writers.get(volume)
        return writer is not None and (epoch, generation) < (writer.epoch, writer.generation)

    def latest(self, volume: int) -> WritePosition:
        """Return an upper bound on the (epoch, generation, sequence number) of a volume's applied changes."""
        writer = self._writers.get(volume)
        if writer is None:
            return 0, 0, 0
        return writer.epoch, writer.generation, max(writer.low - 1, max(writer.applied, default=0))

    def has_applied(self, meta: ChunkMeta) -> bool:
        """Return whether a request of the current writer has a sequence number that `admit` would not apply again."""
        writer = self._writers.get(meta.volume)
        if writer is None or (meta.epoch, meta.generation) != (writer.epoch, writer.generation):
            return False
        return meta.seq < writer.low or meta.seq in writer.applied

    def admit(self, volume: int, epoch: int, generation: int, seq: int, low: int) -> WriteAdmission:
        """Decide whether a write is new, a duplicate, or from a fenced client. Record a new one as applied.

        (`epoch`, `generation`) identifies the writer and `seq` its request. The writer has finished all requests below
        `low`.
        """
        if epoch < self._fences.get(volume, 0):
            return WriteAdmission.FENCED
        writer = self._writers.get(volume)
        if writer is None or epoch > writer.epoch or (epoch == writer.epoch and generation > writer.generation):
            # A newer writer replaces the previous one, and starts its own numbering.
            writer = self._writers[volume] = Writer(epoch, generation, low)
            self._fences[volume] = epoch
        elif epoch < writer.epoch or generation < writer.generation:
            return WriteAdmission.FENCED
        if low > writer.low:
            writer.low = low
        if seq < writer.low:
            return WriteAdmission.STALE
        applied = writer.applied
        if seq in applied:
            return WriteAdmission.ALREADY_APPLIED
        applied.add(seq)
        if len(applied) > writer.prune_at:
            low = writer.low
            writer.applied = {number for number in applied if number >= low}
            writer.prune_at = max(_PRUNE_FROM, 2 * len(writer.applied))
        return WriteAdmission.APPLY

    def dump(self) -> dict[str, Any]:
        """Return the fencing epochs and applied sequence numbers of all volumes for a checkpoint. See `restore`."""
        return {
            "fences": dict(self._fences),
            "writers": {
                volume: [w.epoch, w.generation, w.low, sorted(n for n in w.applied if n >= w.low)]
                for volume, w in self._writers.items()
            },
        }

    def restore(self, state: dict[str, Any]) -> None:
        self._fences = {int(volume): int(epoch) for volume, epoch in state["fences"].items()}
        self._deleted = {volume: None for volume, epoch in self._fences.items() if epoch == DELETED}
        self._writers = {
            int(volume): Writer(epoch, generation, low, set(applied))
            for volume, (epoch, generation, low, applied) in state["writers"].items()
        }
