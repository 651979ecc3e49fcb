"""Recover the write-ahead log (WAL) at startup, distinguishing a torn final write from corruption.

The WAL is a sequence of numbered *segments*, each in a preallocated file that is later *recycled* for a newer one. A
segment begins with a SEGMENT record and one STATE record for each Raft group, and every further write to it (a *batch*)
begins with a BATCH record. The records of each group carry consecutive numbers, which are called its *chain*.

The newest segment may end with the remains of an unsynced write, and is cut at the first bad record. A bad record
anywhere else is corruption. A batch is written only when everything before it is durable, so a later intact BATCH
record proves that a position was synced. So does the next segment, which records where this one ended.

Corruption is attributed to a group by the record's header, or by the gap that it leaves in the group's chain of
records. A group also counts as damaged if no later record proves that it is complete, because a lost vote or a lost
acknowledged entry must never go unnoticed. Recovery does not fail on damage. It sets `GroupLog.corrupt`, and that
replica is rebuilt from its peers.

A segment can be damaged so badly that it is taken for a free file. What reveals the loss depends on its place:

- Between two other segments, it leaves a gap in their numbers, which `_Replay.run` reports as damage.
- The oldest segment simply appears to have been reclaimed. No term or vote is lost, because the next segment repeats
  them. If a state machine still needed its entries, `MultiRaftEngine` finds that the log begins after the applied
  index, and marks the group as corrupt when it starts it.
- The loss of the newest segment looks like a crash before that segment was written. It is noticed only if a state
  machine has applied entries that the log lacks.

`scan` works in three steps: it sorts the files into live segments and free files, discards the newest segment if the
crash tore its start, and replays the remaining segments in order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from crc32c import crc32c

from curve_storage.consensus.entry import CONFIG, HardState, LoggedMembership, unpack_membership
from curve_storage.consensus.payloads import EXTERNAL
from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.group_index import EntryCopy, GroupLog, PendingSnapshot, SegmentFile
from curve_storage.consensus.wal.group_state import unpack_state
from curve_storage.consensus.wal.record import (
    ALIGN,
    BATCH,
    COPIED,
    COPY,
    COPY_END,
    CREATE,
    ENTRY,
    HARD,
    HEADER_SIZE,
    MAGIC_BYTES,
    MAX_CHAIN,
    MAX_RECORD_TYPE,
    REMOVE,
    RESTORE,
    RESTORE_BEGIN,
    SEGMENT,
    STATE,
    TRUNCATE,
    RecordHeader,
    pack_position,
    unpack_header,
)
from curve_storage.consensus.wal.segment import WalSegment, erase, release_copied
from curve_storage.errors import Corruption, CurveError, NewerVersion
from curve_storage.units import MiB

_WINDOW = MiB


class SegmentIdentity(NamedTuple):
    """The fields that all records of one segment share. They tell them from older records in a reused file."""

    sequence: int
    salt: int


@dataclass(slots=True)
class _LiveSegment:
    """A file that holds a part of the WAL.

    Attributes:
        previous_end: The offset at which the previous segment ends, according to this segment's first record. It is
            None if that record is damaged.
    """

    identity: SegmentIdentity
    file: DiskFile
    previous_end: int | None


@dataclass(slots=True)
class _HeadlessFile:
    """A file with data but without a valid first record: a damaged segment, or a file that was being recycled.

    Attributes:
        identity: The segment to which its later records belong. The sequence number is 0 if that is unknown.
    """

    identity: SegmentIdentity
    file: DiskFile


def _belongs_to(record: RecordHeader, identity: SegmentIdentity) -> bool:
    return record.segment == identity.sequence and record.salt == identity.salt


class _Reader:
    """Reads a segment file, optionally only up to offset `end`, through a sliding buffer."""

    def __init__(self, file: DiskFile, end: int | None = None) -> None:
        self._file = file
        self.size = file.size if end is None else end
        self._start = 0
        self._data = memoryview(b"")

    def view(self, offset: int, length: int) -> memoryview:
        """Return `length` bytes at `offset`, or fewer at the end of the file."""
        at = self._at(offset, length)
        return self._data[at : at + length]

    def _at(self, offset: int, length: int) -> int:
        """Load `length` bytes at `offset` into the buffer, or all up to the end, and return where they start in it."""
        at = offset - self._start
        if at < 0 or at + length > len(self._data):
            end = min(offset + length, self.size)
            if at < 0 or end > self._start + len(self._data):
                self._data = memoryview(self._file.read(offset, max(min(_WINDOW, self.size - offset), end - offset)))
                self._start = offset
                return 0
        return at

    def header(self, offset: int, identity: SegmentIdentity | None) -> RecordHeader | None:
        """Return the intact record header at `offset`, or None. With `identity`, it must belong to that segment."""
        # Read from the buffer directly instead of calling `view`, because this runs for every record in the WAL.
        at = self._at(offset, HEADER_SIZE)
        record = unpack_header(self._data, at)
        if record is None or (identity is not None and not _belongs_to(record, identity)):
            return None
        return record if offset + record.length <= self.size else None

    def intact(self, offset: int, record: RecordHeader) -> bool:
        """Return whether the data of the record at `offset` matches the checksum in its header."""
        length = record.header_length + record.payload_length
        at = self._at(offset + HEADER_SIZE, length)
        return crc32c(self._data[at : at + length]) == record.data_crc

    def search(self, offset: int, identity: SegmentIdentity | None) -> tuple[int, RecordHeader] | None:
        """Return the offset and header of the first intact record header at or after `offset`."""
        while offset < self.size:
            chunk = bytes(self.view(offset, _WINDOW))
            at = chunk.find(MAGIC_BYTES)
            while at >= 0:
                position = offset + at
                if position % ALIGN == 0:
                    record = self.header(position, identity)
                    if record is not None:
                        return position, record
                at = chunk.find(MAGIC_BYTES, at + 1)
            offset += max(len(chunk) - len(MAGIC_BYTES) + 1, 1)
        return None


@dataclass(slots=True)
class RecoveredLog:
    """The result of recovering the WAL.

    Attributes:
        groups: The recovered index of each group.
        segments: The live segments, oldest first.
        free: The files that may be overwritten.
        damage: A description of each damaged place.
    """

    groups: dict[int, GroupLog] = field(default_factory=dict)
    segments: list[WalSegment] = field(default_factory=list)
    free: list[DiskFile] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)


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
    _Replay(result, segment_file).run(live)
    return result


def _classify_files(files: list[DiskFile]) -> tuple[list[_LiveSegment], list[DiskFile]]:
    """Return the live segments, oldest first, and the free files."""
    live: list[_LiveSegment] = []
    free: list[DiskFile] = []
    headless: list[_HeadlessFile] = []
    for file in files:
        reader = _Reader(file)
        record = reader.header(0, None)
        if record is not None and record.type == SEGMENT:
            live.append(_LiveSegment(SegmentIdentity(record.segment, record.salt), file, record.position))
        elif _starts_with_zeros(reader):
            free.append(file)
        else:
            headless.append(_HeadlessFile(_identify_headless_segment(reader), file))

    sequences = {segment.identity.sequence for segment in live}
    # Go from the newest to the oldest, because a file is judged by the oldest segment that has been accepted so far.
    for candidate in sorted(headless, key=lambda each: each.identity, reverse=True):
        if _is_damaged_segment(candidate, sequences):
            live.append(_LiveSegment(candidate.identity, candidate.file, None))
            sequences.add(candidate.identity.sequence)
        else:
            free.append(candidate.file)
    live.sort(key=lambda segment: segment.identity)
    return live, free


def _starts_with_zeros(reader: _Reader) -> bool:
    # Check more than the first page, because a lost write can leave that page empty.
    start = bytes(reader.view(0, _WINDOW))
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
    was being recycled. After a power loss, such a file would be a live segment again, followed by a gap once later
    segments are gone.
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


def _identify_headless_segment(reader: _Reader) -> SegmentIdentity:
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

    This distinguishes a corrupt oldest segment from a file whose recycling or reuse was interrupted by a crash. Those
    always differ in more than one bit; see `segment.erase`.
    """
    head = bytearray(file.read(0, HEADER_SIZE))
    for bit in range(8 * len(head)):
        head[bit // 8] ^= 1 << bit % 8
        record = unpack_header(head)
        if record is not None and record.type == SEGMENT and _belongs_to(record, identity):
            return True
        head[bit // 8] ^= 1 << bit % 8
    return False


def _has_complete_start(newest: _LiveSegment) -> bool:
    """Return whether the newest WAL segment was started successfully, rather than torn by a crash.

    It was if the group state records at its start are all intact, or are known to have been synced.
    """
    if newest.previous_end is None:
        # A headless file counts as a segment only if a later batch proves that its start was synced.
        return True
    reader = _Reader(newest.file)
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
            return _was_synced(reader, offset, record, newest.identity)
        offset += record.length
    return True


def _was_synced(reader: _Reader, offset: int, record: RecordHeader | None, identity: SegmentIdentity) -> bool:
    """Return whether a later batch follows `offset`, which proves that the data there was durable."""
    found = reader.search(offset + (record.length if record else ALIGN), identity)
    while found is not None:
        position, later = found
        if later.type == BATCH:
            return True
        found = reader.search(position + later.length, identity)
    return False


class _Copies:
    """The relocated copies of a group's entries that recovery has read so far (see `relocation`).

    Attributes:
        first: The index of the first copy.
        previous_term: The term of the entry before it.
        sequence: The segment in which the copies begin.
        entries: The copies, in the order of their indexes.
    """

    __slots__ = ("entries", "first", "previous_term", "sequence")

    def __init__(self, first: int, previous_term: int, sequence: int) -> None:
        self.first = first
        self.previous_term = previous_term
        self.sequence = sequence
        self.entries: list[EntryCopy] = []

    @property
    def next(self) -> int:
        return self.first + len(self.entries)


class _Replay:
    """Replays the records of the live segments to rebuild each group's index."""

    def __init__(self, result: RecoveredLog, files: SegmentFile) -> None:
        self._result = result
        self._files = files
        self._harmless_damage: dict[int, int] = {}
        """For each group, how many of the WAL's damaged places are known not to have destroyed one of its records.

        A place is harmless if its record header names another group, or if a later record continues the group's chain
        without a gap. A group whose count is below the number of damaged places at the end may have lost a record.
        """
        self._copies: dict[int, _Copies] = {}
        """For each group, the relocated entries read so far that no COPY_END record has confirmed yet."""

    def run(self, live: list[_LiveSegment]) -> None:
        """Replay the segments, which must be sorted, and mark the groups that may have lost a record as corrupt."""
        result = self._result
        for number, current in enumerate(live):
            sequence = current.identity.sequence
            is_oldest = number == 0
            is_newest = number == len(live) - 1
            segment = WalSegment(sequence, current.identity.salt, current.file)
            result.segments.append(segment)
            if not is_oldest:
                expected = live[number - 1].identity.sequence + 1
                if sequence != expected:
                    self._record_damage(f"segments {expected}…{sequence - 1} are missing")
            # If segments are missing after this one, `previous_end` is the end of the last of those, and so is wrong
            # for this one. That can mark too many groups as corrupt, but hides no loss. If it is too high, the unused
            # space is reported as damage. If it is too low, records are skipped, which their groups' chains reveal just
            # as they reveal the records of the missing segments.
            known_end = None if is_newest else live[number + 1].previous_end
            self._replay_segment(segment, known_end, is_oldest=is_oldest, is_newest=is_newest)
        for group, log in result.groups.items():
            if self._harmless_damage.get(group, 0) < len(result.damage) and not log.corrupt:
                log.corrupt = "the group's last record may have been lost: " + result.damage[-1]

    def _record_damage(self, text: str, group: GroupLog | None = None) -> None:
        self._result.damage.append(text)
        if group is not None:
            group.corrupt = group.corrupt or text
            # The damage belongs to a known group, so it casts no doubt on the others.
            for other in self._result.groups:
                self._harmless_damage[other] = self._harmless_damage.get(other, 0) + 1

    def _replay_segment(self, segment: WalSegment, known_end: int | None, *, is_oldest: bool, is_newest: bool) -> None:
        groups_before = set(self._result.groups)
        damage_before = len(self._result.damage)
        groups_with_state: set[int] = set()
        for offset, record, header in self._intact_records(segment, known_end, is_newest):
            if record.type in (STATE, CREATE):
                groups_with_state.add(record.group)
            self._apply(segment, offset, record, header, is_oldest)
        is_intact = len(self._result.damage) == damage_before
        if is_intact and not is_oldest:
            # An intact segment has a STATE or CREATE record for every group that exists. A group that has neither was
            # removed earlier, and its REMOVE record was in a damaged place.
            for group in groups_before - groups_with_state:
                self._remove_group(group)

    def _intact_records(
        self, segment: WalSegment, known_end: int | None, is_newest: bool
    ) -> Iterator[tuple[int, RecordHeader, bytes]]:
        """Yield the offset, record header and data header of each intact record, and record the damage between them.

        `known_end` is where the segment ends, if the next segment tells. Afterwards, `segment.tail` is the actual end.
        """
        # Use the file's size, because the configured segment size may have changed.
        size = segment.file.size
        end = size if known_end is None else min(known_end, size)
        reader = _Reader(segment.file, end)
        identity = SegmentIdentity(segment.sequence, segment.salt)
        offset = 0
        while offset < end:
            record = reader.header(offset, identity)
            if record is not None and reader.intact(offset, record):
                header = bytes(reader.view(offset + HEADER_SIZE, record.header_length))
                yield offset, record, header
                offset += record.length
            elif known_end is not None or _was_synced(reader, offset, record, identity):
                # The next segment or a later batch proves that this place was synced, so it is corrupt and not torn.
                offset = self._skip_damage(segment, reader, offset, record)
            else:
                # Nothing proves that a record was ever synced here, so this is the end of the segment.
                if is_newest:
                    self._erase_torn_tail(segment, reader, offset)
                break
        segment.tail = offset

    def _skip_damage(self, segment: WalSegment, reader: _Reader, offset: int, record: RecordHeader | None) -> int:
        """Report a corrupt record, and return the offset of the next one. `record` is its header, if that is intact."""
        where = f"{segment.file.name} offset {offset}"
        if record is not None:
            log = self._result.groups.get(record.group)
            self._record_damage(f"the record of group {record.group} at {where} is damaged", log)
            if log is not None:
                log.chain = record.chain
            return offset + record.length
        self._record_damage(f"the record at {where} is damaged")
        following = reader.search(offset + ALIGN, SegmentIdentity(segment.sequence, segment.salt))
        if following is None:
            return reader.size
        next_offset, _ = following
        return next_offset

    def _erase_torn_tail(self, segment: WalSegment, reader: _Reader, offset: int) -> None:
        """Zero the remains of an unsynced write after `offset`, so that they can never look valid later."""
        end = offset
        identity = SegmentIdentity(segment.sequence, segment.salt)
        found = reader.search(offset, identity)
        while found is not None:
            position, record = found
            end = position + record.length
            found = reader.search(end, identity)
        if end > offset:
            for start in range(offset, end, MiB):
                segment.file.write(start, [bytes(min(MiB, end - start))])
            segment.file.sync()

    def _apply(self, segment: WalSegment, offset: int, record: RecordHeader, header: bytes, is_oldest: bool) -> None:
        """Replay one intact record. `is_oldest` tells whether it is in the oldest segment."""
        if record.type in (SEGMENT, BATCH):
            return
        if record.type > MAX_RECORD_TYPE:
            raise NewerVersion(
                f"the log has a record of type {record.type}, which is not known to this version",
                where=f"{segment.file.name} offset {offset}",
                todo="Start this server with the newer version that wrote the log",
            )
        if record.type == REMOVE:
            self._remove_group(record.group)
            return
        log = self._result.groups.get(record.group)
        if record.type == CREATE:
            # If the group still exists, the REMOVE record of an earlier replica with the same ID has been lost. The
            # new replica's records may well be complete, but what REMOVE would have cleared, such as the old entries in
            # the segments, is still there. Recovery does not sort that out, and has the replica rebuilt instead.
            is_duplicate = log is not None
            log = self._add_group(record.group)
            if is_duplicate:
                log.corrupt = "the log has two creation records for the group"
            self._apply_chained(segment, offset, record, header, log)
        elif log is None:
            log = self._add_group(record.group)
            if record.type == STATE:
                log.load(unpack_state(header))
            # Only the state records of the oldest segment may introduce a group whose CREATE record is gone.
            if record.type != STATE or not is_oldest:
                log.corrupt = log.corrupt or "the group's first records are damaged"
        elif record.type == STATE:
            self._apply_state(segment, record, header, log)
        else:
            self._apply_chained(segment, offset, record, header, log)
        log.chain = record.chain
        # If the damage so far had destroyed a record of this group, the checks above would have marked it as corrupt.
        self._harmless_damage[record.group] = len(self._result.damage)

    def _add_group(self, group: int) -> GroupLog:
        log = GroupLog(group, self._files)
        self._result.groups[group] = log
        return log

    def _remove_group(self, group: int) -> None:
        self._result.groups.pop(group, None)
        self._discard_entries(group)

    def _apply_state(self, segment: WalSegment, record: RecordHeader, header: bytes, log: GroupLog) -> None:
        """Replay the STATE record of a known group, which must agree with the records that were replayed before."""
        state = unpack_state(header)
        if log.chain != record.chain or log.last_index != state.last_index:
            log.corrupt = log.corrupt or f"a record before {segment.file.name} is damaged"
        log.term = state.term
        log.vote = state.vote
        log.corrupt = log.corrupt or state.corrupt

    def _apply_chained(
        self, segment: WalSegment, offset: int, record: RecordHeader, header: bytes, log: GroupLog
    ) -> None:
        """Replay a record that must be the next in its group's chain. A corrupt group is no longer changed."""
        if record.chain != (log.chain + 1) & MAX_CHAIN:
            log.corrupt = log.corrupt or f"a record before {segment.file.name} offset {offset} is damaged"
        if log.corrupt:
            return
        try:
            self._change(segment, offset, record, header, log)
        except NewerVersion:
            raise
        except CurveError as error:
            log.corrupt = error.what

    def _change(self, segment: WalSegment, offset: int, record: RecordHeader, header: bytes, log: GroupLog) -> None:
        """Make the change to a group's log that a record describes. Raises CurveError if it does not fit the log."""
        record_type = record.type
        # `kind` is the kind of the Raft entry in an ENTRY or COPIED record, and EXTERNAL means that its payload is
        # stored outside the WAL. Both record types must be noted, because a copy may be all that is left of an entry.
        if record.kind == EXTERNAL:
            log.external.append(record.position)
        if record_type == ENTRY:
            log.append_position(record.position, record.term, segment.sequence, offset, record.length)
            if record.kind == CONFIG:
                log.configs.append(LoggedMembership(record.position, unpack_membership(header)))
            segment.last_index_of[log.group] = record.position
        elif record_type == HARD:
            # In this record type, `position` is the vote instead of a log index.
            log.set_hard(HardState(record.term, record.position))
        elif record_type in (COPY, COPIED, COPY_END):
            self._copy(segment, offset, record, log)
        elif record_type == TRUNCATE:
            # A truncation cancels an unfinished relocation, and the removed entries no longer keep segments in use.
            self._copies.pop(log.group, None)
            log.truncate(record.position, record.term)
            for other in self._result.segments:
                if other.last_index_of.get(log.group, 0) >= record.position:
                    other.last_index_of[log.group] = record.position - 1
        elif record_type == CREATE:
            log.create(unpack_membership(header))
        elif record_type == RESTORE_BEGIN:
            log.pending = PendingSnapshot(record.position, record.term, unpack_membership(header))
        elif record_type == RESTORE:
            log.restore(record.position, record.term, unpack_membership(header))
            self._discard_entries(log.group)

    def _copy(self, segment: WalSegment, offset: int, record: RecordHeader, log: GroupLog) -> None:
        """Replay a record of a relocation, which rewrites old entries at the end of the WAL to free their segments.

        A relocation consists of one COPIED record for each entry, a COPY record before the first of them in each
        segment, and a final COPY_END record. The copies replace the originals only at COPY_END, so a relocation that a
        crash interrupted has no effect.

        Raises Corruption or Internal if the record is inconsistent with the group's log.
        """
        group = log.group
        index = record.position
        copies = self._copies.get(group)
        if record.type == COPY:
            # A COPY record either continues the copies of an earlier segment or starts a new relocation.
            if copies is None or copies.next != index:
                self._copies[group] = _Copies(index, record.term, segment.sequence)
        elif record.type == COPIED:
            if copies is None or copies.next != index:
                raise Corruption(f"the relocated copy of Raft entry {index} is out of sequence in the write-ahead log")
            copies.entries.append(EntryCopy(record.term, pack_position(segment.sequence, offset), record.length))
            segment.last_index_of[group] = max(segment.last_index_of.get(group, 0), index)
        # The record is COPY_END. If no copies were read, they were in segments that have been reclaimed.
        elif copies is not None:
            del self._copies[group]
            if copies.next != index + 1:
                raise Corruption(
                    f"relocated Raft entries in the write-ahead log end at index {copies.next - 1}, expected {index}"
                )
            log.take_copies(copies.first, copies.previous_term, copies.entries)
            release_copied(self._result.segments, group, copies.first, index, copies.sequence)

    def _discard_entries(self, group: int) -> None:
        self._copies.pop(group, None)
        for segment in self._result.segments:
            segment.last_index_of.pop(group, None)
