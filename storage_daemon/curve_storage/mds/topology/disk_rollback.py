"""Disks that were set back: to a snapshot of their virtual machine, or to an old copy.

Such a replica has forgotten writes that it had acknowledged, and votes. So it could elect a leader that lacks them.
Chunkservers keep an age on their disks and show it; the metadata remember it roughly. It grows with the time of day,
and stays when that goes back: whatever clocks do, only a disk that was set back shows less than once before.
"""

from __future__ import annotations

from typing import Final

import msgspec

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.records import ChunkServerRecord

_REMEMBER_EVERY_MS: Final = 1_800_000
_SET_BACK_MS: Final = 3_600_000


def remembered(record: ChunkServerRecord, kept_ms: int) -> ChunkServerRecord:
    """The record with what a chunkserver that runs shows, when that is news."""
    if kept_ms - record.kept_ms >= _REMEMBER_EVERY_MS:
        return msgspec.structs.replace(record, kept_ms=kept_ms)
    return record


def refuse_set_back(record: ChunkServerRecord, kept_ms: int) -> None:
    """At the start of a chunkserver. Raises FailedPrecondition."""
    behind = record.kept_ms - kept_ms
    if kept_ms and behind > _SET_BACK_MS:
        raise FailedPrecondition(
            f"the disk of chunkserver {record.id} is {behind / 3_600_000:.1f} hours older than it was: it was set back "
            "to a snapshot or a copy, and has forgotten writes that it had acknowledged",
            where=record.address,
            todo="Empty its data directory: it joins as a new one. Then have the old one replaced: curve chunkserver "
            f"drain {record.id}. Only when no other replica is left: curve chunkserver activate {record.id}",
        )
