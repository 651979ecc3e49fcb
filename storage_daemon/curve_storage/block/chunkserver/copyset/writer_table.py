"""Who may write to a volume in one copyset, and which of its requests were applied already.

Part of the replicated state: every decision depends on applied commands only, so all replicas decide alike.
Rules: docs/architecture.md, "Writers and exactly once".
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from itertools import islice
from typing import Any, Final

DELETED: Final = (1 << 64) - 1
"""Fence epoch of a deleted volume: nothing can reach it. Volume ids are never used again."""
REMEMBERED: Final = 4096
"""Deleted volumes that need be remembered, the last ones: their writers are long gone when so many have followed."""
_FORGOTTEN_AT_ONCE: Final = 64
MAX_WINDOW: Final = 1 << 18
"""Requests a writer may have without acknowledgement; the service refuses what lies beyond."""
_PRUNE_FROM: Final = 128


class Verdict(Enum):
    APPLY = "apply"
    ALREADY_APPLIED = "already_applied"
    FENCED = "fenced"
    STALE = "stale"


class Writer:
    """The present writer: applied holds the applied numbers ≥ low (and perhaps a few below, pruned lazily)."""

    __slots__ = ("applied", "epoch", "generation", "low", "prune_at")

    def __init__(self, epoch: int, generation: int, low: int, applied: set[int] | None = None) -> None:
        self.epoch = epoch
        self.generation = generation
        self.low = low
        self.applied: set[int] = applied if applied is not None else set()
        self.prune_at = max(_PRUNE_FROM, 2 * len(self.applied))


class WriterTable:
    """Fence epochs and present writers of the volumes of one copyset."""

    __slots__ = ("_deleted", "_fences", "_writers")

    def __init__(self) -> None:
        self._fences: dict[int, int] = {}
        self._deleted: dict[int, None] = {}  # in order of their deletion, as far as this replica knows it
        self._writers: dict[int, Writer] = {}

    def epoch(self, volume: int) -> int:
        """Requests of lower epochs are refused, reads too. 0: nothing known."""
        return self._fences.get(volume, 0)

    def fence(self, volume: int, epoch: int) -> None:
        """Raises the volume's fence to `epoch`; lower or equal ones change nothing."""
        if epoch > self._fences.get(volume, 0):
            self._fences[volume] = epoch

    def too_old(self) -> list[int]:
        """Deleted volumes that need not be remembered any more, a part of them when they are many."""
        surplus = min(len(self._deleted) - REMEMBERED, _FORGOTTEN_AT_ONCE)
        return list(islice(self._deleted, surplus)) if surplus > 0 else []

    def delete(self, volume: int, forgotten: Iterable[int] = ()) -> None:
        """Whatever still comes from the volume's writers is refused. forgotten: earlier deleted ones of which nothing
        is kept any more. The command names them: replicas that ran older versions may know another order."""
        self._writers.pop(volume, None)
        if volume not in self._deleted:
            self._fences.pop(volume, None)  # to the end: `dump` keeps the order
            self._fences[volume] = DELETED
            self._deleted[volume] = None
        for old in forgotten:
            if old in self._deleted and old != volume:
                del self._deleted[old], self._fences[old]

    def fenced(self, volume: int, epoch: int, generation: int) -> bool:
        """Would this writer be refused now? For refusing before proposing."""
        if epoch < self._fences.get(volume, 0):
            return True
        writer = self._writers.get(volume)
        return writer is not None and (epoch, generation) < (writer.epoch, writer.generation)

    def admit(self, volume: int, epoch: int, generation: int, seq: int, low: int) -> Verdict:
        """Decides on one command and, when it is to be applied, records it as applied."""
        if epoch < self._fences.get(volume, 0):
            return Verdict.FENCED
        writer = self._writers.get(volume)
        if writer is None or epoch > writer.epoch or (epoch == writer.epoch and generation > writer.generation):
            writer = self._writers[volume] = Writer(epoch, generation, low)
            self._fences[volume] = epoch
        elif epoch < writer.epoch or generation < writer.generation:
            return Verdict.FENCED
        if low > writer.low:
            writer.low = low
        if seq < writer.low:
            return Verdict.STALE
        applied = writer.applied
        if seq in applied:
            return Verdict.ALREADY_APPLIED
        applied.add(seq)
        if len(applied) > writer.prune_at:
            low = writer.low
            writer.applied = {number for number in applied if number >= low}
            writer.prune_at = max(_PRUNE_FROM, 2 * len(writer.applied))
        return Verdict.APPLY

    def dump(self) -> dict[str, Any]:
        """msgpack-able; the inverse of `restore`."""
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
