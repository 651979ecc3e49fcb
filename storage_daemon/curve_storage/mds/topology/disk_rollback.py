"""Detect disks that were rolled back to a VM snapshot or an old copy.

The replicas on such a disk have lost acknowledged writes and Raft votes, so they could help elect a leader that lacks
those writes.

Each chunkserver keeps an age counter on its disk and reports it, and the MDS stores it periodically. The counter
advances with the wall clock but never decreases, even if the clock does. Only a disk that was rolled back can therefore
report less than it did before.
"""

from __future__ import annotations

from typing import Final

import msgspec

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.records import ChunkServerRecord

_STORE_INTERVAL_MS: Final = 1_800_000
"""The stored age is updated when the reported age is this many milliseconds ahead of it."""
_ROLLBACK_THRESHOLD_MS: Final = 3_600_000
"""A disk is rejected if its age is more than this many milliseconds behind the stored age."""


def with_disk_age(record: ChunkServerRecord, kept_ms: int) -> ChunkServerRecord:
    """Return the record with the reported age if that has advanced enough to be worth storing."""
    if kept_ms - record.kept_ms >= _STORE_INTERVAL_MS:
        return msgspec.structs.replace(record, kept_ms=kept_ms)
    return record


def check_not_rolled_back(record: ChunkServerRecord, kept_ms: int) -> None:
    """Raise FailedPrecondition if the disk of a registering chunkserver was rolled back."""
    behind = record.kept_ms - kept_ms
    if kept_ms and behind > _ROLLBACK_THRESHOLD_MS:
        raise FailedPrecondition(
            f"the disk of chunkserver {record.id} was rolled back by {behind / 3_600_000:.1f} hours, probably to a "
            "snapshot or a copy, and has lost acknowledged writes",
            where=record.address,
            todo="Empty its data directory so that it joins as a new chunkserver, then replace the old one: "
            f"curve chunkserver drain {record.id}. Only if no other replica is left: curve chunkserver "
            f"activate {record.id}",
        )
