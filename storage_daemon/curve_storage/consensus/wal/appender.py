"""Append records to the write-ahead log: assign their positions in segments and collect them into a batch.

The write-ahead log (WAL) is a sequence of preallocated files, the *segments*, which all Raft groups of a process share.
Appending performs no I/O. A *batch* holds everything that was appended since the previous disk write, until the writer
calls `WalBatch.write`. It consists of *parts*, each of which is one contiguous write to one segment file.

A record consists of a fixed header of HEADER_SIZE bytes, a variable `header` such as that of a command, and a payload.
The records of each group are numbered by its *chain* counter, so that recovery notices a lost one. Segment
files are reused, so each record also carries its segment's random *salt*, which tells it from stale ones. See `record`.

Segments are reclaimed oldest first. Each therefore begins with the state of every group, such as its term and vote, and
old entries that a group still needs are moved or copied to the end of the WAL. The subclass in `relocation` does that.
The methods of `LogAppender` are private because only its subclasses call them.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from crc32c import crc32c

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import LogEntry
from curve_storage.consensus.payloads import PayloadWrite
from curve_storage.consensus.wal.disk import Disk, DiskFile
from curve_storage.consensus.wal.group_index import EntryMove, GroupLog
from curve_storage.consensus.wal.group_state import pack_state
from curve_storage.consensus.wal.record import (
    BATCH,
    ENTRY,
    HEADER_SIZE,
    MAX_HEADER,
    SEGMENT,
    STATE,
    pack_header,
    pack_seal,
    record_length,
)
from curve_storage.consensus.wal.segment import PAGE, ZERO_PAGE, WalSegment
from curve_storage.consensus.wal.segment_pool import SegmentPool
from curve_storage.errors import Internal, InvalidArgument

_JOIN_BELOW: Final = 1024
"""Payloads smaller than this many bytes are copied into the record's buffer instead of getting their own iovec."""


_PAD: Final = [bytes(n) for n in range(8)]
"""The zeros that pad a record to a multiple of 8 bytes, by their number."""


class CopyProgress:
    """The progress of copying a Raft group's old entries to the end of the WAL, which can take several batches.

    Attributes:
        first: The index of the first copied entry.
        moves: The old and new position of each copied entry.
        segment: The sequence number of the last segment that received copies.
        cancelled: The copy is obsolete and must not continue.
    """

    __slots__ = ("cancelled", "first", "log", "moves", "segment")

    def __init__(self, log: GroupLog, first: int) -> None:
        self.log = log
        self.first = first
        self.moves: list[EntryMove] = []
        self.segment = 0
        self.cancelled = False

    @property
    def next(self) -> int:
        """The index of the next entry to copy."""
        return self.first + len(self.moves)


class Truncation(NamedTuple):
    """A record has removed or replaced the entries of `group` after `last_index`, some of which are in `segment`."""

    segment: WalSegment
    group: int
    last_index: int


class WalBatch:
    """The writes of one group commit, and the index changes that take effect once they are durable.

    Attributes:
        parts: The (file, offset, buffers) to write, in order. Each is synced before the next.
        payloads: The payloads that are stored outside the WAL. They must be durable before the entries in `parts` that
            refer to them.
        payload_size: Their size in bytes.
        tokens: Opaque values by which the callers that appended the records are notified when they are durable.
        size: The number of bytes to write to the WAL itself.
        sequence: The sequence number of the last segment written.
        truncations: The truncations that affect older segments.
        removed_groups: The groups that this batch removes.
        moved: The groups that this batch relocates, with their moves (see `GroupLog.move`).
        copied: The multi-batch copies that this batch completes.
    """

    __slots__ = (
        "copied", "moved", "parts", "payload_size", "payloads", "removed_groups", "sequence", "size", "tokens",
        "truncations",
    )  # fmt: skip

    def __init__(self) -> None:
        self.parts: list[tuple[DiskFile, int, list[Buffer]]] = []
        self.payloads: list[PayloadWrite] = []
        self.payload_size = 0
        self.tokens: list[Any] = []
        self.size = 0
        self.sequence = 0
        self.truncations: list[Truncation] = []
        self.removed_groups: list[int] = []
        self.moved: list[tuple[GroupLog, list[EntryMove]]] = []
        self.copied: list[CopyProgress] = []

    def write(self) -> None:
        """Write and sync the batch. After DiskFailed, none of it can be trusted and the process must exit."""
        if self.payloads:
            self.write_payloads()
        for file, offset, buffers in self.parts:
            file.write_synced(offset, buffers)

    def write_payloads(self) -> None:
        # Sync after all writes, so that one commit of the file system's journal covers them all.
        for payload in self.payloads:
            payload.write()
        one_per_file = {each.file: each for each in reversed(self.payloads)}
        for payload in one_per_file.values():
            payload.sync()


class LogAppender:
    """The lowest layer of the write-ahead log: encodes records into the current batch and starts new segments."""

    def __init__(self, disk: Disk, config: LogConfig, salt: Callable[[], int]) -> None:
        self._config = config
        self._salt = salt
        self._usable_size = config.segment_size - HEADER_SIZE
        """The bytes of a segment that records may fill. The rest is kept for its *seal*, the closing record."""
        self.pool = SegmentPool(disk, config)
        self.groups: dict[int, GroupLog] = {}
        self.segments: list[WalSegment] = []
        self._files: dict[int, DiskFile] = {}
        self._batch = WalBatch()
        # The buffers of the batch's open part, which `_batch.parts` shares. It is empty if no part is open.
        self._buffers: list[Buffer] = []
        self._current: WalSegment
        # The previous segment, while the open part is the one that starts the current segment.
        self._unsealed: WalSegment | None = None

    def _append_record(self, log: GroupLog, kind: int, *, term: int = 0, index: int = 0, header: bytes = b"") -> bool:
        """Append a group's WAL record other than a log entry, such as a vote. Returns False if the WAL is full."""
        if len(header) > MAX_HEADER:
            raise InvalidArgument(f"a log record of {len(header)} bytes is too large", where=f"group {log.group}")
        if not self._reserve_space(record_length(len(header), 0)):
            return False
        log.chain += 1
        self._encode_record(kind, chain=log.chain, group=log.group, term=term, index=index, header=header)
        return True

    def _encode_record(
        self, kind: int, *, chain: int = 0, group: int = 0, term: int = 0, index: int = 0, header: bytes = b""
    ) -> None:
        """Add a record without a payload to the open part. The caller must have reserved the space."""
        segment = self._current
        length = record_length(len(header), 0)
        head = pack_header(
            kind, segment.sequence, segment.salt, chain=chain, group=group, term=term, index=index,
            header_length=len(header), data_crc=crc32c(header),
        )  # fmt: skip
        self._buffers.append(head + header + _PAD[length - HEADER_SIZE - len(header)])
        segment.tail += length

    def _reserve_space(self, length: int) -> bool:
        """Ensure that a WAL record of `length` bytes fits, starting a new segment if needed.

        Returns False if a new segment is needed and no preallocated file is ready.
        """
        size = self._usable_size
        # The additional HEADER_SIZE is for the BATCH record that may have to precede the record.
        if self._current.tail + length + HEADER_SIZE > size and not self._start_segment():
            return False
        if self._current.tail + length + HEADER_SIZE > size:
            raise Internal(f"a record of {length} bytes does not fit a segment", where="log", todo="Raise segment_size")
        if not self._buffers:
            self._open_part_with_batch_record()
        return True

    def _open_part(self) -> None:
        """Begin a contiguous write at the tail of the current segment. No other part may be open."""
        self._batch.parts.append((self._current.file, self._current.tail, self._buffers))

    def _open_part_with_batch_record(self) -> None:
        """Begin a contiguous write with a BATCH record, which proves to recovery that all earlier data was synced."""
        self._open_part()
        self._encode_record(BATCH)

    def _start_segment(self, skipped: int = 0) -> bool:
        """Start a new segment, which begins with the state of every group. Returns False if no file is ready.

        `skipped` is how many sequence numbers to leave out after the current segment, if there is one.
        """
        file = self.pool.take()
        if file is None:
            return False
        sequence = 1
        end = 0
        if self.segments:
            sequence = self._current.sequence + 1 + skipped
            end = self._current.tail
            self._close_part()
            self._unsealed = self._current
        segment = self._current = WalSegment(sequence, self._salt(), file)
        self.segments.append(segment)
        self._files[sequence] = file
        self._open_part()
        # A SEGMENT record reuses two fields, for the number of STATE records and the end of the previous segment.
        self._encode_record(SEGMENT, term=len(self.groups), index=end)
        for log in self.groups.values():
            self._encode_record(STATE, chain=log.chain, group=log.group, header=pack_state(log.state()))
        return True

    def _close_part(self, *, padded: bool = True) -> None:
        """End the open part, if any, and pad it with zeros to a page boundary. The next part overwrites the padding."""
        if self._buffers:
            pad = -self._current.tail % PAGE
            if padded and pad:
                self._buffers.append(ZERO_PAGE[:pad])
            self._buffers = []
            self._seal_previous_segment()

    def _seal_previous_segment(self) -> None:
        """If the last part has started a segment, add a part that records this at the end of the previous segment.

        Recovery could otherwise not tell a lost newest segment from one that was never started. The order of the parts
        makes the seal durable after the start of the new segment, and before anything in it is acknowledged.
        """
        previous = self._unsealed
        if previous is not None:
            self._unsealed = None
            self._batch.parts.append((previous.file, previous.tail, [pack_seal(previous.sequence, previous.salt)]))

    def _encode_entry(self, log: GroupLog, entry: LogEntry, length: int, kind: int = ENTRY) -> None:
        """Add the record of a log entry, `length` bytes long, to the open part. The space must be reserved."""
        header = entry.header
        payload = entry.payload
        segment = self._current
        log.chain += 1
        head = (
            pack_header(
                kind, segment.sequence, segment.salt, kind=entry.kind, chain=log.chain, group=log.group,
                term=entry.term, index=entry.index, header_length=len(header), payload_length=len(payload),
                data_crc=entry.crc,
            )
            + header
        )  # fmt: skip
        pad = _PAD[length - HEADER_SIZE - len(header) - len(payload)]
        if len(payload) < _JOIN_BELOW:
            self._buffers.append(head + bytes(payload) + pad)
        else:
            self._buffers.append(head)
            self._buffers.append(payload)
            if pad:
                self._buffers.append(pad)
        segment.tail += length
