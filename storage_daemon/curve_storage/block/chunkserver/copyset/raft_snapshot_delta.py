"""The messages with which the sender and the receiver of a Raft snapshot agree on what can be omitted."""

from array import array
from dataclasses import dataclass

import msgspec

from curve_storage.errors import Corruption

# The name under which a Raft snapshot carries the encoded `SnapshotDelta`, before its chunks.
FILE = "difference"
_VERSION = 2


@dataclass(frozen=True, slots=True)
class ReceiverState:
    """A Raft snapshot receiver's report of its applied log index and of the chunks of which it has no intact copy."""

    index: int
    lacking: frozenset[int]

    def encode(self) -> bytes:
        return msgspec.msgpack.encode((_VERSION, self.index, _pack(self.lacking)))


def decode_receiver_state(data: bytes) -> ReceiverState | None:
    """Decode a Raft snapshot receiver's report of the data that it already has.

    Return None for an unknown format, in which case a full snapshot is sent.
    """
    try:
        version, index, lacking = msgspec.msgpack.decode(data, type=tuple[int, int, bytes])
    except msgspec.MsgspecError, ValueError:
        return None
    return ReceiverState(index, frozenset(array("Q", lacking))) if version == _VERSION else None


@dataclass(frozen=True, slots=True)
class SnapshotDelta:
    """The sender's description of what the snapshot omits.

    Attributes:
        unchanged: The chunks that are not sent, because they have not changed since the receiver's log index.
        partial: The chunks of which only the blocks that changed since then are sent.
        changes: The sender's encoded `ChangeIndex`, which has the log index of the latest change to each chunk.
    """

    unchanged: frozenset[int]
    partial: frozenset[int]
    changes: bytes

    def encode(self) -> bytes:
        return msgspec.msgpack.encode((_VERSION, _pack(self.unchanged), _pack(self.partial), self.changes))


def decode_delta(data: bytes, *, where: str) -> SnapshotDelta:
    """Decode the list of chunks that an incremental Raft snapshot omits or sends only in part.

    Raise Corruption if it is malformed.
    """
    try:
        _, unchanged, partial, changes = msgspec.msgpack.decode(data, type=tuple[int, bytes, bytes, bytes])
        return SnapshotDelta(frozenset(array("Q", unchanged)), frozenset(array("Q", partial)), changes)
    except (msgspec.MsgspecError, ValueError) as error:
        raise Corruption(
            f"cannot decode the delta of the Raft snapshot: {error}", where=where, todo="Send the snapshot again"
        ) from error


def _pack(chunks: frozenset[int]) -> bytes:
    return array("Q", sorted(chunks)).tobytes()
