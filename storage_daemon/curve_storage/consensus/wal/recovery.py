"""Recover the write-ahead log (WAL) at startup: find the files that hold it, and have them replayed.

The WAL is a sequence of numbered *segments*, each in a preallocated file that is later *recycled* for a newer one. A
segment begins with a SEGMENT record and one STATE record for each Raft group, and every further write to it (a *batch*)
begins with a BATCH record. A batch is written only when everything before it is durable, so an intact BATCH record
proves that the data before it was synced. Bad data without such proof may be a write that a crash has *torn*.
Records carry their segment's number and random *salt*, which tell them from stale ones in a recycled file.

`scan` works in three steps: it sorts the files into live segments and free files, discards the newest segment if the
crash tore its start, and replays the remaining segments in order (see `replay`).

A segment can be damaged so badly that it is taken for a free file. What reveals the loss depends on its place:

- Between two other segments, it leaves a gap in their numbers, which the replay reports as damage.
- The oldest segment simply appears to have been reclaimed. No term or vote is lost, because the next segment repeats
  them. If a state machine still needed its entries, its group is marked as corrupt when it is started.
- The loss of the newest segment leaves a WAL that ends with a *seal*, the record that is added to a segment once the
  start of the next one is durable. The replay reports that as damage, and the WAL continues behind a gap.
- The loss of the only segment leaves an empty WAL, which has no record of the replicas on the disk.
"""

from dataclasses import dataclass

from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.group_index import SegmentFile
from curve_storage.consensus.wal.record import (
    ALIGN,
    BATCH,
    HEADER_SIZE,
    SEGMENT,
    STATE,
    pack_seal,
    unpack_header,
)
from curve_storage.consensus.wal.replay import LiveSegment, RecoveredLog, Replay
from curve_storage.consensus.wal.segment import erase
from curve_storage.consensus.wal.segment_reader import WINDOW, SegmentIdentity, SegmentReader, belongs_to, was_synced


@dataclass(slots=True)
class _HeadlessFile:
    """A file with data but without a valid first record: a damaged segment, or a file that was being recycled.

    Attributes:
        identity: The segment to which its later records belong. The sequence number is 0 if that is unknown.
    """

    identity: SegmentIdentity
    file: DiskFile


def scan(files: list[DiskFile], segment_file: SegmentFile) -> RecoveredLog:
    """Classify the files as live segments or free files, and replay the live segments.

    Raises:
        DiskFailed: A file cannot be read.
        NewerVersion: The WAL has a record that this version does not know.
    """
    _refresh_unsynced(files)
    live, free = _classify_files(files)
    if len(live) > 1 and not _has_complete_start(live[-1]):
        # The write that started the newest segment was torn, so nothing in it has been acknowledged, and the previous
        # segment becomes the newest again. A sole segment needs no such check: either it is the first of the WAL and
        # has no STATE records, or it was synced before its predecessor was reclaimed.
        torn = live.pop().file
        erase(torn)
        torn.sync()
        free.append(torn)
    result = RecoveredLog(free=free)
    Replay(result, segment_file).run(live)
    if len(live) > 1:
        _repeat_seal(live[-2], live[-1])
    return result


def _repeat_seal(previous: LiveSegment, newest: LiveSegment) -> None:
    """Seal the segment before the newest, because a crash may have come before its seal was durable."""
    # A SEGMENT record says where the previous segment ends. This is None if it is damaged, or after a gap.
    end = newest.end_of(previous)
    if end is not None:
        previous.file.write_synced(end, [pack_seal(previous.identity.sequence, previous.identity.salt)])


def _classify_files(files: list[DiskFile]) -> tuple[list[LiveSegment], list[DiskFile]]:
    """Return the live segments, oldest first, and the free files."""
    live: list[LiveSegment] = []
    free: list[DiskFile] = []
    headless: list[_HeadlessFile] = []
    for file in files:
        reader = SegmentReader(file)
        record = reader.header(0, None)
        if record is not None and record.type == SEGMENT:
            # In a SEGMENT record, the field `position` is the offset at which the previous segment ends.
            live.append(LiveSegment(SegmentIdentity(record.segment, record.salt), file, record.position))
        elif _starts_with_zeros(reader):
            free.append(file)
        else:
            headless.append(_HeadlessFile(_identify_headless_segment(reader), file))

    sequences = {segment.identity.sequence for segment in live}
    # Go from the newest to the oldest, because a file is judged by the oldest segment that has been accepted so far.
    for candidate in sorted(headless, key=lambda each: each.identity, reverse=True):
        if _is_damaged_segment(candidate, sequences):
            live.append(LiveSegment(candidate.identity, candidate.file, None))
            sequences.add(candidate.identity.sequence)
        else:
            free.append(candidate.file)
    live.sort(key=lambda segment: segment.identity)
    return live, free


def _starts_with_zeros(reader: SegmentReader) -> bool:
    # Check more than the first page, because a lost write can leave that page empty.
    start = bytes(reader.view(0, WINDOW))
    return start == bytes(len(start))


def _is_damaged_segment(candidate: _HeadlessFile, live_sequences: set[int]) -> bool:
    """Return whether a headless file is a live segment with a damaged first record, rather than a recycled file."""
    sequence = candidate.identity.sequence
    # Either nothing proves that the file was ever synced as a segment, or another file holds that segment.
    if sequence == 0 or sequence in live_sequences:
        return False
    if live_sequences:
        oldest = min(live_sequences)
        if sequence > oldest:
            # Segments are recycled oldest first, so this one is still in use.
            return True
        if sequence < oldest - 1:
            # The segment after it has already been recycled.
            return False
    # The file would be the oldest segment, which is the next to be recycled. Recycling erases only the first header, so
    # the later records do not tell whether it has happened. Only the kind of damage to that header does.
    return _has_single_bit_error(candidate.file, candidate.identity)


def _refresh_unsynced(files: list[DiskFile]) -> None:
    """Sync and evict the files whose cached content may differ from the disk.

    The previous process may have died during a write, or because a write failed. Data that exists only in the page
    cache must not count as durable. This affects the newest segment (all earlier ones were synced) and any file that
    was being recycled.

    For example, the header of segment 3 was erased, but only in the page cache. Without a sync, the WAL could go on to
    recycle 4 and 5, and a power loss would then bring 3 back. The gap between 3 and 6 would look like damage.
    """
    newest: DiskFile | None = None
    newest_sequence = 0
    for file in files:
        record = unpack_header(file.read(0, HEADER_SIZE))
        if record is None or record.type != SEGMENT:
            file.sync_and_drop_cache()
        elif newest is None or record.segment > newest_sequence:
            newest = file
            newest_sequence = record.segment
    if newest is not None:
        newest.sync_and_drop_cache()


def _identify_headless_segment(reader: SegmentReader) -> SegmentIdentity:
    """Return the sequence number and salt of a WAL segment whose first record is damaged, taken from a later batch.

    Both are 0 if the file has no later batch, so that nothing proves that the first record was ever synced.
    """
    found = reader.search(ALIGN, None)
    while found is not None:
        position, record = found
        if record.type == BATCH:
            return SegmentIdentity(record.segment, record.salt)
        found = reader.search(position + record.length, None)
    return SegmentIdentity(0, 0)


def _has_single_bit_error(file: DiskFile, identity: SegmentIdentity) -> bool:
    """Return whether a single flipped bit explains the damage to the segment's first header.

    This distinguishes a corrupt oldest segment from a file whose recycling or reuse was interrupted by a crash. `erase`
    ensures that the header of such a file differs from a valid one in more than one bit.
    """
    head = bytearray(file.read(0, HEADER_SIZE))
    for bit in range(8 * len(head)):
        head[bit // 8] ^= 1 << bit % 8
        record = unpack_header(head)
        if record is not None and record.type == SEGMENT and belongs_to(record, identity):
            return True
        head[bit // 8] ^= 1 << bit % 8
    return False


def _has_complete_start(newest: LiveSegment) -> bool:
    """Return whether the newest WAL segment was started successfully, rather than torn by a crash.

    It was if the group state records at its start are all intact, or are known to have been synced.
    """
    if newest.previous_end is None:
        # Only a headless file lacks `previous_end`. It counts as a segment only if a later batch proves that its start
        # was synced.
        return True
    reader = SegmentReader(newest.file)
    first = reader.header(0, newest.identity)
    if first is None:
        # `_classify_files` has just read this header, so the disk has returned different data now. That is no evidence
        # of a torn write. Keep the segment for the replay to judge, because returning False would erase it.
        return True
    # In a SEGMENT record, the field `term` has the number of STATE records that follow.
    state_records = first.term
    offset = first.length
    for _ in range(state_records):
        record = reader.header(offset, newest.identity)
        if record is None or record.type != STATE or not reader.intact(offset, record):
            return was_synced(reader, offset, record, newest.identity)
        offset += record.length
    return True
