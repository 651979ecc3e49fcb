"""Detect disks that were rolled back to a VM snapshot or an old copy.

The replicas on such a disk have lost acknowledged writes and Raft votes, so they could help elect a leader that lacks
those writes.

Each chunkserver keeps an age counter on its disk and reports it, and the MDS stores it periodically. The counter
advances with the wall clock but never decreases, even if the clock does. Only a disk that was rolled back can therefore
report less than it did before.
"""

from typing import Final

import msgspec

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.untrusted import shell_word

_STORE_INTERVAL_MS: Final = 1_800_000
"""The disk age in etcd is updated when the chunkserver reports one that is this many milliseconds greater."""
_ROLLBACK_THRESHOLD_MS: Final = 3_600_000
"""A disk counts as rolled back if the age that it reports is this many milliseconds below the one in etcd."""


def with_disk_age(record: ChunkServerRecord, kept_ms: int) -> ChunkServerRecord:
    """Return the chunkserver's record with the reported disk age, if that has grown enough to be worth a write.

    The disk age is a counter on the disk that only grows, so a lower value later reveals a rollback.
    """
    if kept_ms - record.kept_ms >= _STORE_INTERVAL_MS:
        return msgspec.structs.replace(record, kept_ms=kept_ms)
    return record


def check_not_rolled_back(record: ChunkServerRecord, kept_ms: int) -> None:
    """Raise FailedPrecondition if the disk of a registering chunkserver was rolled back.

    `kept_ms` is the age that it reports. That is 0, and proves nothing, if the disk has no stored age.
    """
    behind = record.kept_ms - kept_ms
    if kept_ms and behind > _ROLLBACK_THRESHOLD_MS:
        raise FailedPrecondition(
            f"the disk of chunkserver {record.id} was rolled back by {behind / 3_600_000:.1f} hours, probably to a "
            "snapshot or a copy, and has lost acknowledged writes",
            where=record.address,
            todo="Empty its data directory so that it joins as a new chunkserver, then replace the old one: "
            f"curve chunkserver drain {shell_word(record.id)}. Only if no other replica is left: curve chunkserver "
            f"activate {shell_word(record.id)}",
        )
