"""Encode and decode RAFT_BATCH frames, which carry the Raft messages of many groups between two processes.

The frame's metadata is little-endian. It starts with the format version, the sender's notice, the number of messages,
the source and destination member IDs, and the sender's incarnation. Each message (64 bytes) is followed by its entries
(24 bytes plus the command header each). `Message` describes the fields of a message, which are copied unchanged.

The *notice* is a 16-bit status of the sending server, such as its free space. Its *incarnation* increases with every
start, so that the receiver can tell that it has restarted. A log entry consists of a small *header* and a *payload*
with its bulk data, and its checksum covers both.

The frame's payload is the concatenation of the entries' payloads, which are sent and received without copying. Small
entries in large frames are the exception: members keep entries in memory for a while, and each would keep the whole
frame alive.
"""

from struct import Struct
from struct import error as StructError
from typing import Final

from crc32c import crc32c

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.entry import LogEntry, check_known
from curve_storage.consensus.raft.messages import NAMES, Message
from curve_storage.errors import Corruption, InvalidArgument, NewerVersion
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

_VERSION: Final = 1
# version, notice, number of messages, source, destination, incarnation
_BATCH: Final = Struct("<HHIQQQ")
# kind, reject, reserved, number of entries, group, term, index, log term, commit, stamp, hint
_MESSAGE: Final = Struct("<BBHIQQQQQQQ")
# term, length of the payload, CRC32C, length of the header, kind. The index follows from that of the message.
_ENTRY: Final = Struct("<QIIIB3x")
_MAX_META: Final = 2 * MiB
_LARGE_FRAME: Final = 32 * KiB
_SMALL_ENTRY: Final = 16 * KiB

# Compiled code would otherwise look these attributes up by name for every frame.
_BATCH_SIZE: Final = _BATCH.size
_pack_batch: Final = _BATCH.pack
_unpack_batch: Final = _BATCH.unpack_from
_MESSAGE_SIZE: Final = _MESSAGE.size
_pack_message: Final = _MESSAGE.pack
_unpack_message: Final = _MESSAGE.unpack_from
_ENTRY_SIZE: Final = _ENTRY.size
_pack_entry: Final = _ENTRY.pack
_unpack_entry: Final = _ENTRY.unpack_from
# With these types, compiled code does its arithmetic without Python objects.
_BatchFields = tuple[int, int, int, int, int, int]
_MessageFields = tuple[int, int, int, int, int, int, int, int, int, int, int]
_EntryFields = tuple[int, int, int, int, int]


log: Final = logs.get("consensus.codec")
_logged_groups: Final[set[int]] = set()
"""The IDs of the Raft groups for which the error about an entry from a newer software version has been logged."""


def _is_known_entry(group: int, kind: int, header: bytes) -> bool:
    """Return whether this software version understands a received Raft entry. If not, log an error once per group."""
    try:
        check_known(kind, header)
    except NewerVersion as error:
        if group not in _logged_groups:
            _logged_groups.add(group)
            log.error(
                "received a Raft entry that needs a newer version; the replica accepts no further entries",
                group=group,
                what=error.what,
                hint=error.todo,
            )
        return False
    return True


class BatchHeader:
    """The header of a RAFT_BATCH frame, which identifies the sending process and the receiving member."""

    # This is not a NamedTuple, because compiled code would have to call the interpreter to create one.
    __slots__ = ("destination", "incarnation", "notice", "source")

    def __init__(self, source: int, destination: int, incarnation: int, notice: int = 0) -> None:
        self.source = source
        self.destination = destination
        self.incarnation = incarnation
        self.notice = notice


def encode(head: BatchHeader, messages: list[Message], max_payload: int) -> list[tuple[bytes, list[Buffer]]]:
    """Pack messages into frames and return the metadata and payload buffers of each.

    A frame's payload exceeds `max_payload` bytes only if a single message does. Without messages, there is one empty
    frame.
    """
    frames: list[tuple[bytes, list[Buffer]]] = []
    parts: list[bytes] = []
    payload: list[Buffer] = []
    meta_size = payload_size = count = 0
    for message in messages:
        entries = message.entries or []
        size = sum(entry.size for entry in entries)
        if count and (payload_size + size > max_payload or meta_size > _MAX_META):
            frames.append((_pack_header(head, count) + b"".join(parts), payload))
            parts = []
            payload = []
            meta_size = payload_size = count = 0
        parts.append(
            _pack_message(
                message.kind, message.reject, 0, len(entries), message.group, message.term, message.index,
                message.log_term, message.commit, message.stamp, message.hint,
            )
        )  # fmt: skip
        for entry in entries:
            body = entry.payload
            parts.append(_pack_entry(entry.term, len(body), entry.crc, len(entry.header), entry.kind))
            parts.append(entry.header)
            meta_size += _ENTRY_SIZE + len(entry.header)
            if body:
                payload.append(body)
                payload_size += len(body)
        meta_size += _MESSAGE_SIZE
        count += 1
    frames.append((_pack_header(head, count) + b"".join(parts), payload))
    return frames


def _pack_header(head: BatchHeader, count: int) -> bytes:
    return _pack_batch(_VERSION, head.notice, count, head.source, head.destination, head.incarnation)


def decode_header(meta: Buffer) -> BatchHeader:
    """Decode only the sender and receiver information at the start of a frame of Raft messages.

    Raises:
        InvalidArgument: The header is malformed or has an unknown format version.
    """
    try:
        version, notice, _, source, destination, incarnation = _unpack_batch(meta)
    except StructError as error:
        raise InvalidArgument(f"malformed raft batch: {error}") from error
    if version != _VERSION:
        raise InvalidArgument(
            f"received a Raft batch in unsupported format version {version}", todo="Upgrade this daemon"
        )
    return BatchHeader(source, destination, incarnation, notice)


def decode(meta: Buffer, payload: memoryview) -> list[Message]:
    """Decode the messages of one frame.

    Entry payloads are views of `payload`, or copies if they are a small part of it. An entry that needs a newer version
    is dropped, together with the later entries of its message (see `check_known`).

    Raises:
        InvalidArgument: The frame is malformed.
        Corruption: An entry does not match its checksum.
    """
    messages: list[Message] = []
    length = len(payload)
    # In a large frame, copy each payload that is below 16 KiB or an eighth of the frame.
    copy_below = max(_SMALL_ENTRY, length // 8) if length > _LARGE_FRAME else 0
    try:
        batch: _BatchFields = _unpack_batch(meta)
        _, _, count, source, destination, _ = batch
        # `offset` is the position in `meta`, and `taken` the position in `payload`.
        offset = _BATCH_SIZE
        taken = 0
        for _ in range(count):
            fields: _MessageFields = _unpack_message(meta, offset)
            kind, reject, _, entry_count, group, term, index, log_term, commit, stamp, hint = fields
            offset += _MESSAGE_SIZE
            message = Message(
                kind, group, source, destination, term, index, log_term, commit, stamp, bool(reject), hint
            )
            if entry_count:
                decoded: list[LogEntry] = []
                known = True
                for entry_index in range(index + 1, index + entry_count + 1):
                    entry: _EntryFields = _unpack_entry(meta, offset)
                    entry_term, size, crc, header_size, entry_kind = entry
                    offset += _ENTRY_SIZE
                    header = bytes(meta[offset : offset + header_size])
                    offset += header_size
                    body = payload[taken : taken + size]
                    taken += size
                    if len(header) != header_size or len(body) != size:
                        raise InvalidArgument("malformed Raft batch: an entry is truncated")
                    if crc32c(body, crc32c(header)) != crc:
                        raise Corruption(
                            f"entry {entry_index} of Raft group {group} from member {source} was damaged in transit "
                            "(checksum mismatch)",
                            todo="Check the network and the memory of both machines",
                        )
                    # Only kinds other than COMMAND, which is 0, need the check: they affect Raft itself as soon as they
                    # are appended, so a member must not store one that it does not understand. Dropping the end of a
                    # message is safe, because a follower acknowledges only what it has stored.
                    if entry_kind and known:
                        known = _is_known_entry(group, entry_kind, header)
                    if known:
                        data: Buffer = bytes(body) if size < copy_below else body
                        decoded.append(LogEntry(entry_index, entry_term, entry_kind, header, data, crc))
                message.entries = decoded
            # Unknown message kinds come from a newer version, which must not depend on a reply.
            if kind in NAMES:
                messages.append(message)
        if offset != len(meta) or taken != len(payload):
            raise InvalidArgument("malformed Raft batch: unexpected bytes after the last message")
    except StructError as error:
        raise InvalidArgument(f"malformed raft batch: {error}") from error
    return messages
