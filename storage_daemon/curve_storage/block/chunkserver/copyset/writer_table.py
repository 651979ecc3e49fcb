"""Fence outdated writers and detect duplicate requests, so that each mutation is applied exactly once.

The table is part of a copyset's replicated state. Every decision depends only on applied commands, so all replicas
decide alike. `client.sequence` describes the client's side.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from itertools import islice
from typing import Any, Final

DELETED: Final = (1 << 64) - 1
"""The fence epoch that serves as a deleted volume's tombstone. No writer can reach it, and volume IDs are not reused.
"""
MAX_TOMBSTONES: Final = 4096
"""How many tombstones are kept. After this many further deletions, a volume's writers are long gone."""
_MAX_EXPIRED_PER_COMMAND: Final = 64
MAX_WINDOW: Final = 1 << 18
"""How many unacknowledged requests a writer may have. The service rejects requests beyond that."""
_PRUNE_FROM: Final = 128


class WriteAdmission(Enum):
    """The decision on a mutation. STALE means that its sequence number is below the writer's low-water mark."""

    APPLY = "apply"
    ALREADY_APPLIED = "already_applied"
    FENCED = "fenced"
    STALE = "stale"


class Writer:
    """The current writer of a volume.

    `applied` holds the applied sequence numbers from the low-water mark `low` upwards. Lower numbers are pruned lazily.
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
        """Raise the volume's fence to `epoch`, unless it is already at least that high."""
        if epoch > self._fences.get(volume, 0):
            self._fences[volume] = epoch

    def expired_tombstones(self) -> list[int]:
        """Return a limited number of the oldest deleted volumes whose tombstones are no longer needed."""
        surplus = min(len(self._deleted) - MAX_TOMBSTONES, _MAX_EXPIRED_PER_COMMAND)
        return list(islice(self._deleted, surplus)) if surplus > 0 else []

    def delete(self, volume: int, expired: Iterable[int] = ()) -> None:
        """Reject all further requests for a volume, and drop the tombstones of the `expired` volumes.

        The command lists the expired volumes explicitly, because replicas that ran an older version may have recorded
        deletions in a different order.
        """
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
        """Return whether this writer would be rejected now, so that the leader can reject it without proposing."""
        if epoch < self._fences.get(volume, 0):
            return True
        writer = self._writers.get(volume)
        return writer is not None and (epoch, generation) < (writer.epoch, writer.generation)

    def admit(self, volume: int, epoch: int, generation: int, seq: int, low: int) -> WriteAdmission:
        """Decide whether to apply a mutation and, if so, record its sequence number as applied."""
        if epoch < self._fences.get(volume, 0):
            return WriteAdmission.FENCED
        writer = self._writers.get(volume)
        if writer is None or epoch > writer.epoch or (epoch == writer.epoch and generation > writer.generation):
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
        """Return the table in a form that MessagePack can encode and `restore` accepts."""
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
