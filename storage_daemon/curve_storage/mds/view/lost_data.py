"""Find the volumes, snapshots and file systems that have data in lost copysets. This module performs no I/O.

A copyset is *lost* if all its replicas were on disks that an administrator has declared lost. There is no separate
record of what it held: data is lost for as long as a segment or a metadata partition names such a copyset.

A *segment* is an allocated range of a volume, and its record names the copyset of each of its chunks. A volume has
*present* segments (`tables.segments`), and *held* ones (`tables.held`), which only its snapshots still include.
`sn` is the number of a snapshot, and is higher for later ones.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass

from msgspec.structs import replace

from curve_storage.errors import DataLost
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord, SegmentRecord, pack_ids
from curve_storage.mds.state.segment_table import VolumeSegments, count_chunks
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.units import CHUNK_SIZE
from curve_storage.untrusted import shell_word


@dataclass(frozen=True, slots=True)
class VolumeLoss:
    """What one volume has lost.

    Attributes:
        size: The bytes of its present contents that cannot be read. Some of them may never have been written.
        snapshots: The names of its snapshots that lack data.
    """

    entry: EntryRecord
    size: int
    snapshots: tuple[str, ...]


def find_volume_losses(tables: Tables, copysets: Set[CopysetKey]) -> list[VolumeLoss]:
    """Return the volumes with data in these copysets. A deleted volume counts only for the sake of its snapshots."""
    losses = []
    for volume in sorted(tables.segments.keys() | tables.held.keys()) if copysets else ():
        # `copysets_with_layers` returns the copysets of all present and held segments.
        if volume in tables.entries and not copysets.isdisjoint(tables.copysets_with_layers(volume)):
            loss = _measure(tables, tables.entries[volume], copysets)
            if loss.size or loss.snapshots:
                losses.append(loss)
    return losses


def _measure(tables: Tables, entry: EntryRecord, copysets: Set[CopysetKey]) -> VolumeLoss:
    """Return what a volume loses with these copysets."""
    segments = tables.segments_of(entry.id)
    # A present segment is part of all snapshots from the number `born` on. A *held* segment, which a rollback has
    # replaced, is part of only those before the rollback.
    first_affected_sn = min((each.born for each in segments.values() if has_chunks_in(each, copysets)), default=None)
    held = [each for each in tables.held.get(entry.id, {}).values() if has_chunks_in(each.segment, copysets)]

    def lacks_data(sn: int) -> bool:
        return (first_affected_sn is not None and sn >= first_affected_sn) or any(each.belongs_to(sn) for each in held)

    # A hidden snapshot has been deleted by the user, and is kept only for its clones.
    snapshots = tuple(each.name for each in tables.snapshots_of(entry.id) if not each.hidden and lacks_data(each.sn))
    chunks = sum(count for key, count in segments.count_chunks().items() if key in copysets)
    return VolumeLoss(entry, 0 if entry.is_deleted else min(entry.size, chunks * CHUNK_SIZE), snapshots)


def find_filesystem_losses(tables: Tables, copysets: Set[CopysetKey]) -> list[FilesystemRecord]:
    """Return the file systems that have a metadata partition in these copysets."""
    return [each for _, each in sorted(tables.filesystems.items()) if not copysets.isdisjoint(each.partitions)]


def has_lost_data(tables: Tables, volume: int) -> bool:
    """Return whether a volume or one of its snapshots has chunks in a lost copyset."""
    lost = tables.lost_copysets.keys()
    return bool(lost) and not lost.isdisjoint(tables.copysets_with_layers(volume))


def has_chunks_in(segment: SegmentRecord, copysets: Set[CopysetKey]) -> bool:
    return any(key in copysets for key, _ in count_chunks(segment.pool, segment.copysets))


def check_not_lost(tables: Tables, segments: VolumeSegments, volume: int, action: str) -> None:
    """Refuse `action` with DataLost if some of these segments of a volume have chunks in a lost copyset."""
    if not tables.lost_copysets.keys().isdisjoint(segments.copysets()):
        raise DataLost(
            f"cannot {action}: some of the data was only on lost disks",
            where=f"volume {volume}",
            todo=f"Restore a backup, or replace that data with zeros: curve rescue --accept-loss {shell_word(volume)}",
        )


def with_successors(tables: Tables, segment: SegmentRecord) -> SegmentRecord:
    """Return a copy of a segment in which each lost copyset is replaced with its successor, if it has one yet.

    The *successor* is the empty copyset that the pool gets in place of a lost one. It may have been lost in turn.
    """

    def find_successor(copyset: int) -> int:
        while (lost := tables.lost_copysets.get((segment.pool, copyset))) is not None and lost.successor:
            copyset = lost.successor
        return copyset

    return replace(segment, copysets=pack_ids(list(map(find_successor, segment.copyset_ids()))))


def list_lost_ranges(tables: Tables, segments: Iterable[SegmentRecord]) -> Iterable[range]:
    """Yield the offsets in the volume of each chunk of these segments that is in a lost copyset."""
    for segment in segments:
        copysets = segment.copyset_ids()
        for position, copyset in enumerate(copysets, start=segment.index * len(copysets)):
            if (segment.pool, copyset) in tables.lost_copysets:
                yield range(position * CHUNK_SIZE, (position + 1) * CHUNK_SIZE)
