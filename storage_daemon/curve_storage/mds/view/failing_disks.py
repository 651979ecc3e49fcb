"""Drain disks that fail repeatedly.

A single I/O error may be transient. A disk that keeps failing is drained automatically, because each failure restarts
its chunkserver and forces leader elections.

Disks that fail at the same time probably have a common cause, such as a controller, a storage array or the kernel.
Draining all of them would leave no space to rebuild a disk that is really lost, so such failures are only reported.

A chunkserver's `admin` state is READWRITE while it is in normal use. Setting it to PENDING starts the drain.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.view.builder import PENDING, READWRITE

MAX_FAILURES: Final = 3
"""A disk is drained after this many failures within `WITHIN_DAYS` days."""
WITHIN_DAYS: Final = 7
_WITHIN_MS: Final = WITHIN_DAYS * 86_400_000
_SIMULTANEOUS_MS: Final = 600_000
"""Failures within this many milliseconds count as simultaneous. A restart backoff can last up to five minutes."""
_SAME_FAILURE_MS: Final = 5_000
"""The processes of one disk notice the same failure within this many milliseconds."""
_MIN_CORRELATED_DISKS: Final = 2
"""Failures are correlated if at least this many other disks failed at the same time."""


def record_failure(
    record: ChunkServerRecord, at_ms: int, message: str, now_ms: int, all_chunkservers: Iterable[ChunkServerRecord] = ()
) -> ChunkServerRecord:
    """Add a disk failure to a chunkserver's record, and start draining the disk if it has failed too often.

    Args:
        record: The record. It is returned unchanged if the failure is already known or no longer counts.
        at_ms: When the disk failed. This also identifies the failure.
        message: The error that the chunkserver reported.
        now_ms: The current time.
        all_chunkservers: The records in which to look for simultaneous failures.
    """
    if not at_ms or at_ms <= record.forgiven_ms or at_ms in record.disk_failures:
        return record
    recent = tuple(sorted(at for at in (*record.disk_failures, at_ms) if now_ms - at < _WITHIN_MS))
    # Heartbeats keep repeating the last failure. One that is too old to be stored would otherwise seem new each time.
    if at_ms not in recent[-MAX_FAILURES:]:
        return record
    changed = msgspec.structs.replace(record, disk_failures=recent[-MAX_FAILURES:], disk_failure=message)
    if is_failing(changed) and record.admin == READWRITE and not _is_correlated(changed, all_chunkservers):
        changed = msgspec.structs.replace(changed, admin=PENDING)
    return changed


def is_already_reported(record: ChunkServerRecord, at_ms: int) -> bool:
    """Return whether a failure at `at_ms` duplicates one that another process of the same disk has reported."""
    return any(abs(at_ms - known) < _SAME_FAILURE_MS for known in (*record.disk_failures, record.forgiven_ms))


def is_failing(record: ChunkServerRecord) -> bool:
    """Return whether the disk has reached the number of failures at which it is drained."""
    return len(record.disk_failures) >= MAX_FAILURES


def is_exempt_from_drain(record: ChunkServerRecord, now_ms: int) -> bool:
    """Return whether a repeatedly failing disk stays in use because other disks failed at the same time."""
    # `record_failure` leaves a failing disk in READWRITE only for that reason. The list is pruned only by a new
    # failure, so check that even its oldest one still counts.
    return is_failing(record) and record.admin == READWRITE and now_ms - record.disk_failures[0] < _WITHIN_MS


def _is_correlated(record: ChunkServerRecord, all_chunkservers: Iterable[ChunkServerRecord]) -> bool:
    """Return whether at least one failure of this disk coincided with failures of several other disks."""
    other_disks = (each for each in all_chunkservers if each.is_first_process and each.id != record.disk_id)
    others = [each.disk_failures for each in other_disks if each.disk_failures]

    def count_other_disks_failing_at(at_ms: int) -> int:
        return sum(any(abs(at_ms - other) < _SIMULTANEOUS_MS for other in failures) for failures in others)

    return any(count_other_disks_failing_at(at_ms) >= _MIN_CORRELATED_DISKS for at_ms in record.disk_failures)


def clear_failures(record: ChunkServerRecord) -> ChunkServerRecord:
    """Return the record without its failure history, after an administrator has declared the disk healthy."""
    # The disk continues to report its last failure, so `forgiven_ms` keeps that from being recorded again.
    latest = max(record.disk_failures, default=record.forgiven_ms)
    return msgspec.structs.replace(record, disk_failures=(), disk_failure="", forgiven_ms=latest)
