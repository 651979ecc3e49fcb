"""RAFT_BATCH frames: messages of several groups between two processes, heartbeats included, in few frames.

Meta (little-endian): version, the source's notice (`ConsensusHost.notice`), count, source and destination node,
incarnation of the source's process; then each message (64 bytes), followed by its entries (24 bytes and the command
header each). The frame's payload is the entries' payloads one after the other: they are sent from, and stay in, the
buffers they came in, but for small parts of large frames: members keep entries for a while, and each would hold a whole
frame.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.entry import Entry, check_known
from curve_storage.consensus.raft.messages import NAMES, Message
from curve_storage.errors import Corruption, InvalidArgument, NewerVersion
from curve_storage.telemetry import logs
from curve_storage.units import KiB, MiB

_VERSION: Final = 1
_BATCH: Final = Struct("<HHIQQQ")
_MESSAGE: Final = Struct("<BBHIQQQQQQQ")
_ENTRY: Final = Struct("<QIIIB3x")
_MAX_META: Final = 2 * MiB
_LARGE_FRAME: Final = 32 * KiB
_SMALL_ENTRY: Final = 16 * KiB


log: Final = logs.get("consensus.codec")
_told: Final[set[int]] = set()


def _known(group: int, kind: int, header: bytes) -> bool:
    try:
        check_known(kind, header)
    except NewerVersion as error:
        if group not in _told:
            _told.add(group)
            log.error("the replica takes no further entries", group=group, what=error.what, todo=error.todo)
        return False
    return True


class BatchHead(NamedTuple):
    source: int
    destination: int
    incarnation: int
    notice: int = 0


def encode(head: BatchHead, messages: list[Message], max_payload: int) -> Iterator[tuple[bytes, list[Buffer]]]:
    """(meta, payload buffers) of one frame after the other; none is over max_payload unless a single message is."""
    parts: list[bytes] = []
    payload: list[Buffer] = []
    meta_size = payload_size = count = 0
    pack, pack_entry = _MESSAGE.pack, _ENTRY.pack
    for message in messages:
        entries = message.entries or ()
        size = sum([entry.size for entry in entries]) if entries else 0
        if count and (payload_size + size > max_payload or meta_size > _MAX_META):
            yield _head(head, count) + b"".join(parts), payload
            parts, payload = [], []
            meta_size = payload_size = count = 0
        parts.append(
            pack(
                message.kind, message.reject, 0, len(entries), message.group, message.term, message.index,
                message.log_term, message.commit, message.stamp, message.hint,
            )
        )  # fmt: skip
        for entry in entries:
            body = entry.payload
            parts.append(pack_entry(entry.term, len(body), entry.crc, len(entry.header), entry.kind))
            parts.append(entry.header)
            meta_size += _ENTRY.size + len(entry.header)
            if body:
                payload.append(body)
                payload_size += len(body)
        meta_size += _MESSAGE.size
        count += 1
    yield _head(head, count) + b"".join(parts), payload


def _head(head: BatchHead, count: int) -> bytes:
    return _BATCH.pack(_VERSION, head.notice, count, head.source, head.destination, head.incarnation)


def decode_head(meta: Buffer) -> BatchHead:
    """Raises InvalidArgument."""
    try:
        version, notice, _, source, destination, incarnation = _BATCH.unpack_from(meta)
    except StructError as error:
        raise InvalidArgument(f"malformed raft batch: {error}") from error
    if version != _VERSION:
        raise InvalidArgument(f"raft batch of version {version}", todo="Upgrade this daemon")
    return BatchHead(source, destination, incarnation, notice)


def decode(meta: Buffer, payload: memoryview) -> list[Message]:
    """The messages of one frame; their entries refer to `payload`, or have a copy of a small part of it. Raises
    InvalidArgument for a malformed frame, Corruption when the data of an entry do not match their checksum. Entries are
    taken up to the first that only a newer version knows: see `check_known`."""
    messages: list[Message] = []
    length = len(payload)
    copied = max(_SMALL_ENTRY, length >> 3) if length > _LARGE_FRAME else 0
    view = memoryview(meta)
    try:
        _, _, count, source, destination, _ = _BATCH.unpack_from(view)
        offset, taken = _BATCH.size, 0
        for _ in range(count):
            kind, reject, _, entries, group, term, index, log_term, commit, stamp, hint = _MESSAGE.unpack_from(
                view, offset
            )
            offset += _MESSAGE.size
            message = Message(
                kind, group, source, destination, term, index, log_term, commit, stamp, bool(reject), hint
            )
            if entries:
                found: list[Entry] = []
                known = True
                for number in range(index + 1, index + entries + 1):
                    entry_term, size, crc, header_size, entry_kind = _ENTRY.unpack_from(view, offset)
                    offset += _ENTRY.size
                    header = bytes(view[offset : offset + header_size])
                    offset += header_size
                    body = payload[taken : taken + size]
                    taken += size
                    if len(header) != header_size or len(body) != size:
                        raise InvalidArgument("raft batch cut short")
                    if crc32c(body, crc32c(header)) != crc:
                        raise Corruption(
                            f"entry {number} of group {group} was damaged on the way from node {source}",
                            todo="Check the network and the memory of both machines",
                        )
                    if entry_kind and known:
                        known = _known(group, entry_kind, header)
                    if known:
                        data: Buffer = bytes(body) if size < copied else body
                        found.append(Entry(number, entry_term, entry_kind, header, data, crc))
                message.entries = found
            if kind in NAMES:  # else of a newer version, which can do without an answer
                messages.append(message)
        if offset != len(view) or taken != len(payload):
            raise InvalidArgument("raft batch with bytes left over")
    except StructError as error:
        raise InvalidArgument(f"malformed raft batch: {error}") from error
    return messages
