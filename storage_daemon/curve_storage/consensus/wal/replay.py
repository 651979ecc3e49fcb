"""Rebuild each Raft group's index from the segments of the write-ahead log (WAL), and find out what damage has hit.

A segment begins with a SEGMENT record and one STATE record for each group. Every further write to it begins with a
BATCH record, and is made only when everything before it is durable. A bad record is therefore one of two things:

- *Damage*, if it is known to have been synced: a BATCH record follows it, or the next segment says that this one ends
  later.
- Otherwise a write that a crash has *torn*. Nothing in it was acknowledged, and the segment ends there.

Damage does not fail the replay. The groups that may have lost a record get `GroupLog.corrupt`, and those replicas are
rebuilt from their peers. If the record's header is intact, it names the group. If not, the *chain* tells: each group's
records are numbered consecutively. For example, group A's records 5 and 6 lie before and after the damage, so A has
lost nothing. Group B has 8 before it and 10 after it, and is corrupt. Group C has no record after it, so nothing proves
that C is complete. It counts as corrupt too, because a lost vote or entry must never go unnoticed.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from curve_storage.consensus.entry import CONFIG, HardState, add_membership, unpack_membership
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
    MAX_CHAIN,
    MAX_RECORD_TYPE,
    REMOVE,
    RESTORE,
    RESTORE_BEGIN,
    SEGMENT,
    STATE,
    TRUNCATE,
    RecordHeader,
    is_seal,
    pack_position,
)
from curve_storage.consensus.wal.segment import WalSegment, release_copied
from curve_storage.consensus.wal.segment_reader import SegmentIdentity, SegmentReader, was_synced
from curve_storage.errors import Corruption, CurveError, NewerVersion
from curve_storage.units import MiB


@dataclass(slots=True)
class LiveSegment:
    """A file that holds a part of the WAL.

    Attributes:
        previous_end: The offset at which the previous segment ends, according to this segment's first record. It is
            None if that record is damaged.
    """

    identity: SegmentIdentity
    file: DiskFile
    previous_end: int | None

    def end_of(self, earlier: LiveSegment) -> int | None:
        """Return the offset at which an earlier segment ends, or None if this segment does not tell."""
        return self.previous_end if earlier.identity.sequence + 1 == self.identity.sequence else None


@dataclass(slots=True)
class RecoveredLog:
    """The result of recovering the WAL.

    Attributes:
        groups: The recovered index of each group.
        segments: The live segments, oldest first.
        free: The files that may be overwritten.
        damage: A description of each damaged place.
        is_end_lost: Whether the last of `segments` has a *seal*, the closing record that is written once the next
            segment exists. At least one newer segment has then been lost.
        may_have_lost_groups: Whether a damaged place may have held all the records of a group that `groups` lacks.
    """

    groups: dict[int, GroupLog] = field(default_factory=dict)
    segments: list[WalSegment] = field(default_factory=list)
    free: list[DiskFile] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)
    is_end_lost: bool = False
    may_have_lost_groups: bool = False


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


class Replay:
    """Replays the records of the live segments to rebuild each group's index."""

    def __init__(self, result: RecoveredLog, files: SegmentFile) -> None:
        self._result = result
        self._files = files
        self._unproven: set[int] = set()
        """The groups that have had no record since the last damage whose group is unknown."""
        self._copies: dict[int, _Copies] = {}
        """For each group, the relocated entries read so far that no COPY_END record has confirmed yet."""

    def run(self, live: list[LiveSegment]) -> None:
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
            known_end = None if is_newest else live[number + 1].end_of(current)
            self._replay_segment(segment, known_end, is_oldest=is_oldest, is_newest=is_newest)
        for group, log in result.groups.items():
            if group in self._unproven and not log.corrupt:
                log.corrupt = "the group's last record may have been lost: " + result.damage[-1]

    def _record_damage(self, text: str, group: GroupLog | None = None) -> None:
        """Record a damaged place, which has hit `group`, or may have hit any group if that is None."""
        self._result.damage.append(text)
        if group is not None:
            group.corrupt = group.corrupt or text
        else:
            self._unproven = set(self._result.groups)
            self._result.may_have_lost_groups = True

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
        reader = SegmentReader(segment.file, end)
        identity = SegmentIdentity(segment.sequence, segment.salt)
        offset = 0
        while offset < end:
            record = reader.header(offset, identity)
            if record is not None and is_seal(record):
                if is_newest:
                    self._result.is_end_lost = True
                    self._record_damage(f"segment {record.position}, which followed {segment.file.name}, is missing")
                break
            if record is not None and reader.intact(offset, record):
                header = bytes(reader.view(offset + HEADER_SIZE, record.header_length))
                yield offset, record, header
                offset += record.length
            elif known_end is not None or was_synced(reader, offset, record, identity):
                # The next segment or a later batch proves that this place was synced, so it is corrupt and not torn.
                offset = self._skip_damage(segment, reader, offset, record)
            else:
                # Nothing proves that a record was ever synced here, so this is the end of the segment.
                if is_newest:
                    self._erase_torn_tail(segment, reader, offset)
                break
        segment.tail = offset

    def _skip_damage(self, segment: WalSegment, reader: SegmentReader, offset: int, record: RecordHeader | None) -> int:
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

    def _erase_torn_tail(self, segment: WalSegment, reader: SegmentReader, offset: int) -> None:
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
            # If the group still exists, the REMOVE record of an earlier replica with the same ID has been lost. The old
            # replica's entries still count in the segments, so the new one is rebuilt even if it is complete.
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
        self._unproven.discard(record.group)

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
        # `record.position` is a log index, unless noted otherwise.
        record_type = record.type
        # `kind` is the kind of the Raft entry in an ENTRY or COPIED record, and EXTERNAL means that its payload is
        # stored outside the WAL. Both record types must be noted, because a copy may be all that is left of an entry.
        if record.kind == EXTERNAL:
            log.external.append(record.position)
        if record_type == ENTRY:
            log.append_position(record.position, record.term, segment.sequence, offset, record.length)
            if record.kind == CONFIG:
                add_membership(log.configs, record.position, unpack_membership(header))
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
