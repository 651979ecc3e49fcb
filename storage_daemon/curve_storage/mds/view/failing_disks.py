"""Disks that fail now and then. One error may pass; a disk that goes on failing is emptied as if it were drained by
hand, since each failure ends its chunkserver and costs copysets their leader.

Disks that fail at the same time have a cause in common: a controller, a storage behind them, a kernel. Emptying them
all would leave no place for the data of one that is really lost, so such failures are told and drain nothing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.view.builder import PENDING, READWRITE

FAILURES: Final = 3
WITHIN_DAYS: Final = 7
_WITHIN_MS: Final = WITHIN_DAYS * 86_400_000
_TOGETHER_MS: Final = 600_000
"""A process that is started again and again waits up to five minutes in between."""
_MANY: Final = 2
"""So many other disks at the same time are no coincidence."""


def failed(
    record: ChunkServerRecord, at_ms: int, message: str, now_ms: int, every: Iterable[ChunkServerRecord] = ()
) -> ChunkServerRecord:
    """The record with this failure, which may have been told before. at_ms: when, by which failures are told apart.
    every: all chunkservers."""
    if not at_ms or at_ms <= record.forgiven_ms or at_ms in record.disk_failures:
        return record
    lately = tuple(sorted(at for at in (*record.disk_failures, at_ms) if now_ms - at < _WITHIN_MS))
    if at_ms not in lately[-FAILURES:]:
        return record
    changed = msgspec.structs.replace(record, disk_failures=lately[-FAILURES:], disk_failure=message)
    if failing(changed) and record.admin == READWRITE and not _shared(changed, every):
        changed = msgspec.structs.replace(changed, admin=PENDING)
    return changed


def failing(record: ChunkServerRecord) -> bool:
    return len(record.disk_failures) >= FAILURES


def spared(record: ChunkServerRecord, now_ms: int) -> bool:
    """It failed as often as one that is drained, but others did with it."""
    return failing(record) and record.admin == READWRITE and now_ms - record.disk_failures[0] < _WITHIN_MS


def _shared(record: ChunkServerRecord, every: Iterable[ChunkServerRecord]) -> bool:
    """Whether other disks failed with this one, at least once."""
    others = [each.disk_failures for each in every if each.disk_failures and each.id != record.id]
    return any(
        sum(any(abs(at - other) < _TOGETHER_MS for other in failures) for failures in others) >= _MANY
        for at in record.disk_failures
    )


def forgiven(record: ChunkServerRecord) -> ChunkServerRecord:
    """An administrator says that the disk is good."""
    latest = max(record.disk_failures, default=record.forgiven_ms)
    return msgspec.structs.replace(record, disk_failures=(), disk_failure="", forgiven_ms=latest)
