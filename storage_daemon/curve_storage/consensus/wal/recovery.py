"""Recover the write-ahead log (WAL) at startup, distinguishing a torn final write from corruption.

The newest segment may end with the remains of an unsynced write, and is cut at the first bad record. A bad record
anywhere else is corruption. A batch is written only when everything before it is durable, so a later intact BATCH
record proves that a position was synced. So does the next segment, which records where this one ended.

Corruption is attributed to a group by the record's header, or by the gap that it leaves in the group's chain of
records. A group also counts as damaged if no later record proves that it is complete, because a lost vote or a lost
acknowledged entry must never go unnoticed.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from crc32c import crc32c

from curve_storage.consensus.entry import CONFIG, HardState, unpack_membership
from curve_storage.consensus.payloads import EXTERNAL
from curve_storage.consensus.wal.disk import DiskFile
from curve_storage.consensus.wal.group_index import GroupLog, SegmentFile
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
    unpack_header,
)
from curve_storage.consensus.wal.segment import WalSegment, erase, release_copied
from curve_storage.errors import Corruption, CurveError, NewerVersion
from curve_storage.units import MiB

_WINDOW = MiB


SegmentIdentity = tuple[int, int]
"""The sequence number and salt that identify the records of one segment."""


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
        # Read from the buffer directly instead of calling `view`, because this runs for every record in the WAL.
        at = self._at(offset, HEADER_SIZE)
        record = unpack_header(self._data, at)
        if record is None or (identity is not None and (record.segment, record.salt) != identity):
            return None
        return record if offset + record.length <= self.size else None

    def intact(self, offset: int, record: RecordHeader) -> bool:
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
    result = RecoveredLog()
    live: list[tuple[SegmentIdentity, DiskFile, int]] = []
    doubtful: list[DiskFile] = []
    for file in files:
        reader = _Reader(file)
        record = reader.header(0, None)
        if record is not None and record.type == SEGMENT:
            live.append(((record.segment, record.salt), file, record.position))
        # Check more than the first page for zeros, because a lost write can leave that page empty.
        elif (start := bytes(reader.view(0, _WINDOW))) == bytes(len(start)):
            result.free.append(file)
        else:
            doubtful.append(file)
    known = {identity[0] for identity, _, _ in live}
    headless = [(_identify_headless_segment(_Reader(file)) or (0, 0), file) for file in doubtful]
    for found, file in sorted(headless, key=lambda item: item[0], reverse=True):
        if found[0] and found[0] not in known and (
            found[0] > min(known) or (found[0] == min(known) - 1 and _has_single_bit_error(file, found)) if known
            else _has_single_bit_error(file, found)
        ):  # fmt: skip
            live.append((found, file, -1))
            known.add(found[0])
        else:
            result.free.append(file)
    live.sort(key=lambda item: item[0])
    if len(live) > 1 and not _has_complete_start(live[-1]):
        # The write that started the newest segment was torn. Discard the segment; the previous one is still the newest.
        _, file, _ = live.pop()
        erase(file)
        file.sync()
        result.free.append(file)
    _Replay(result, segment_file).run(live)
    return result


def _refresh_unsynced(files: list[DiskFile]) -> None:
    """Sync and evict the files whose cached content may differ from the disk.

    The previous process may have died during a write, or because a write failed. Data that exists only in the page
    cache must not count as durable. This affects the newest segment (all earlier ones were synced) and any file that
    was being recycled. After a power loss, such a file would be a live segment again, followed by a gap once later
    segments are gone.
    """
    newest: tuple[int, DiskFile] | None = None
    for file in files:
        record = unpack_header(file.read(0, HEADER_SIZE))
        if record is None or record.type != SEGMENT:
            file.sync_and_drop_cache()
        elif newest is None or record.segment > newest[0]:
            newest = record.segment, file
    if newest is not None:
        newest[1].sync_and_drop_cache()


def _identify_headless_segment(reader: _Reader) -> SegmentIdentity | None:
    """Return the sequence number and salt of a WAL segment whose first record is damaged, taken from a later batch.

    Returns None if the file has no later batch, so that nothing proves that the first record was ever synced.
    """
    found = reader.search(ALIGN, None)
    while found is not None:
        position, record = found
        if record.type == BATCH:
            return record.segment, record.salt
        found = reader.search(position + record.length, None)
    return None


def _has_single_bit_error(file: DiskFile, identity: SegmentIdentity) -> bool:
    """Return whether a single flipped bit explains the damage to the segment's first header.

    This distinguishes a corrupt oldest segment from a file whose recycling or reuse was interrupted by a crash. Those
    always differ in more than one bit; see `segment.erase`.
    """
    head = bytearray(file.read(0, HEADER_SIZE))
    for bit in range(8 * len(head)):
        head[bit // 8] ^= 1 << bit % 8
        record = unpack_header(head)
        if record is not None and record.type == SEGMENT and (record.segment, record.salt) == identity:
            return True
        head[bit // 8] ^= 1 << bit % 8
    return False


def _has_complete_start(newest: tuple[SegmentIdentity, DiskFile, int]) -> bool:
    """Return whether the newest WAL segment was started successfully, rather than torn by a crash.

    It was if the group state records at its start are all intact, or are known to have been synced.
    """
    identity, file, end_of_previous = newest
    if end_of_previous < 0:
        return True
    reader = _Reader(file)
    record = reader.header(0, identity)
    missing = record.term if record is not None else 0
    offset = record.length if record is not None else 0
    while missing:
        record = reader.header(offset, identity)
        if record is None or record.type != STATE or not reader.intact(offset, record):
            return _was_synced(reader, offset, record, identity)
        offset += record.length
        missing -= 1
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
        entries: The (term, position, length) of each copy.
    """

    __slots__ = ("entries", "first", "previous_term", "sequence")

    def __init__(self, first: int, previous_term: int, sequence: int) -> None:
        self.first = first
        self.previous_term = previous_term
        self.sequence = sequence
        self.entries: list[tuple[int, int, int]] = []

    @property
    def next(self) -> int:
        return self.first + len(self.entries)


class _Replay:
    """Replays the records of the live segments to rebuild each group's index."""

    def __init__(self, result: RecoveredLog, files: SegmentFile) -> None:
        self._result = result
        self._files = files
        self._proved: dict[int, int] = {}
        """For each group, how many of the damaged places in the WAL are known not to have destroyed one of its records.
        """
        self._copies: dict[int, _Copies] = {}
        """For each group, the relocated entries read so far that no COPY_END record has confirmed yet."""

    def run(self, live: list[tuple[SegmentIdentity, DiskFile, int]]) -> None:
        result = self._result
        for position, ((sequence, salt), file, _) in enumerate(live):
            segment = WalSegment(sequence, salt, file)
            result.segments.append(segment)
            before = live[position - 1][0][0]
            if position and sequence != before + 1:
                self._record_damage(f"segments {before + 1}…{sequence - 1} are missing")
            limit = live[position + 1][2] if position + 1 < len(live) else None
            self._replay_segment(segment, limit, first=position == 0, newest=position + 1 == len(live))
        damages = len(result.damage)
        for group, log in result.groups.items():
            if self._proved.get(group, 0) < damages and not log.corrupt:
                log.corrupt = "the group's last record may have been lost: " + result.damage[-1]

    def _record_damage(self, text: str, group: GroupLog | None = None) -> None:
        self._result.damage.append(text)
        if group is not None:
            group.corrupt = group.corrupt or text
            # The damage belongs to a known group, so it casts no doubt on the others.
            for other in self._result.groups:
                self._proved[other] = self._proved.get(other, 0) + 1

    def _replay_segment(self, segment: WalSegment, limit: int | None, *, first: bool, newest: bool) -> None:
        before = set(self._result.groups)
        seen: set[int] = set()
        damages = len(self._result.damage)
        for offset, record, header in self._records(segment, limit, newest):
            if record.type in (STATE, CREATE):
                seen.add(record.group)
            self._apply(segment, offset, record, header, first)
        if not first and damages == len(self._result.damage):
            # A group without a state record was removed, and its REMOVE record was in a damaged place.
            for group in before - seen:
                self._result.groups.pop(group, None)
                self._discard_entries(group)

    def _records(
        self, segment: WalSegment, limit: int | None, newest: bool
    ) -> Iterator[tuple[int, RecordHeader, bytes]]:
        # Use the file's size, because the configured segment size may have changed.
        size = segment.file.size
        end = size if limit is None or limit < 0 else min(limit, size)
        reader = _Reader(segment.file, end)
        identity = (segment.sequence, segment.salt)
        offset = 0
        while offset < end:
            record = reader.header(offset, identity)
            if record is not None and reader.intact(offset, record):
                header = bytes(reader.view(offset + HEADER_SIZE, record.header_length))
                yield offset, record, header
                offset += record.length
                continue
            if (limit is None or limit < 0) and not _was_synced(reader, offset, record, identity):
                if newest:
                    self._erase_torn_tail(segment, reader, offset)
                break
            where = f"{segment.file.name} offset {offset}"
            if record is not None:
                group = self._result.groups.get(record.group)
                self._record_damage(f"the record of group {record.group} at {where} is damaged", group)
                if group is not None:
                    group.chain = record.chain
                offset += record.length
            else:
                self._record_damage(f"the record at {where} is damaged")
                following = reader.search(offset + ALIGN, identity)
                offset = following[0] if following else end
        segment.tail = offset

    def _erase_torn_tail(self, segment: WalSegment, reader: _Reader, offset: int) -> None:
        """Zero the remains of an unsynced write after `offset`, so that they can never look valid later."""
        end = offset
        identity = (segment.sequence, segment.salt)
        found = reader.search(offset, identity)
        while found is not None:
            position, record = found
            end = position + record.length
            found = reader.search(end, identity)
        if end > offset:
            for start in range(offset, end, MiB):
                segment.file.write(start, [bytes(min(MiB, end - start))])
            segment.file.sync()

    def _apply(self, segment: WalSegment, offset: int, record: RecordHeader, header: bytes, first: bool) -> None:
        groups = self._result.groups
        if record.type in (SEGMENT, BATCH):
            return
        if record.type > MAX_RECORD_TYPE:
            raise NewerVersion(
                f"the log has a record of type {record.type}, which is not known to this version",
                where=f"{segment.file.name} offset {offset}",
                todo="Start this server with the newer version that wrote the log",
            )
        group = record.group
        if record.type == REMOVE:
            groups.pop(group, None)
            self._discard_entries(group)
            return
        log = groups.get(group)
        if record.type == CREATE or log is None:
            known = log is not None
            log = groups[group] = GroupLog(group, self._files)
            self._proved[group] = len(self._result.damage)
            if record.type == STATE:
                log.load(unpack_state(header))
                log.chain = record.chain
                if not first:
                    log.corrupt = log.corrupt or "the group's first records are damaged"
                return
            if record.type != CREATE:
                log.corrupt = "the group's first records are damaged"
                log.chain = record.chain
                return
            if known:
                log.corrupt = "the log has two creation records for the group"
        if record.type == STATE:
            state = unpack_state(header)
            if log.chain != record.chain or log.last_index != state.last_index:
                log.corrupt = log.corrupt or f"a record before {segment.file.name} is damaged"
            log.term = state.term
            log.vote = state.vote
            log.corrupt = log.corrupt or state.corrupt
            log.chain = record.chain
        else:
            if record.chain != (log.chain + 1) & MAX_CHAIN:
                log.corrupt = log.corrupt or f"a record before {segment.file.name} offset {offset} is damaged"
            log.chain = record.chain
            if not log.corrupt:
                try:
                    self._change(segment, offset, record, header, log)
                except NewerVersion:
                    raise
                except CurveError as error:
                    log.corrupt = error.what
        self._proved[group] = len(self._result.damage)

    def _change(self, segment: WalSegment, offset: int, record: RecordHeader, header: bytes, log: GroupLog) -> None:
        kind = record.type
        if record.kind == EXTERNAL:
            log.external.append(record.position)
        if kind == ENTRY:
            log.append_position(record.position, record.term, segment.sequence, offset, record.length)
            if record.kind == CONFIG:
                log.configs.append((record.position, unpack_membership(header)))
            segment.last[log.group] = record.position
        elif kind == HARD:
            log.set_hard(HardState(record.term, record.position))
        elif kind in (COPY, COPIED, COPY_END):
            self._copy(segment, offset, record, log)
        elif kind == TRUNCATE:
            self._copies.pop(log.group, None)
            log.truncate(record.position, record.term)
            for other in self._result.segments:
                if other.last.get(log.group, 0) >= record.position:
                    other.last[log.group] = record.position - 1
        elif kind == CREATE:
            log.create(unpack_membership(header))
        elif kind == RESTORE_BEGIN:
            log.pending = (record.position, record.term, unpack_membership(header))
        elif kind == RESTORE:
            log.restore(record.position, record.term, unpack_membership(header))
            self._discard_entries(log.group)

    def _copy(self, segment: WalSegment, offset: int, record: RecordHeader, log: GroupLog) -> None:
        """Replay a record of an entry relocation (COPY, COPIED or COPY_END) during WAL recovery.

        Raises Corruption or Internal if the record is inconsistent with the group's log.
        """
        group = log.group
        index = record.position
        copies = self._copies.get(group)
        if record.type == COPY:
            if copies is None or copies.next != index:
                self._copies[group] = _Copies(index, record.term, segment.sequence)
        elif record.type == COPIED:
            if copies is None or copies.next != index:
                raise Corruption(f"the relocated copy of Raft entry {index} is out of sequence in the write-ahead log")
            copies.entries.append((record.term, segment.sequence << 32 | offset, record.length))
            segment.last[group] = max(segment.last.get(group, 0), index)
        # If no copies were read, they were in segments that have been reclaimed.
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
            segment.last.pop(group, None)
