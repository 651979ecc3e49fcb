"""External payloads: large payloads that a state machine stores in their final place instead of in the write-ahead log.

Each replica decides for itself when it appends an entry. The payload is written and synced first. The write-ahead log
(WAL) then gets an *external entry*, which has the command's header and a small reference to the payload. An entry is
therefore as durable as any other when Raft learns that it is persisted.

External entries exist only in the WAL and in what is read from it. They are applied without their payload, and the
payload is loaded again before one is sent to another member.

The final place holds the replica's only copy of the payload. Applying another entry that overwrites or deletes that
place *destroys* the payload. This is tracked in *parts*, which the state machine defines: for a chunkserver, they are
the blocks of a chunk. For example, entry 7 writes blocks 0 and 1, and entry 9 overwrites block 1. Once entry 9 has been
applied, entry 7 can be loaded only without block 1, so the mask of its missing parts is 0b10.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from struct import Struct
from typing import Final, Protocol

from curve_storage.consensus.api import Buffer
from curve_storage.consensus.entry import LogEntry

EXTERNAL: Final = 0x80
"""The kind of an external entry. Its payload field holds the real payload's length (u32), then the reference."""
_LENGTH: Final = Struct("<I")


class PayloadWrite(Protocol):
    """The pending write of a Raft entry's payload to its final place on disk instead of to the WAL.

    Its methods block, run in any thread, and raise DiskFailed.
    """

    @property
    def file(self) -> Hashable:
        """A key for the file that the payload is written to. One sync makes all writes with the same key durable."""
        ...

    @property
    def reference(self) -> bytes:
        """The bytes that the WAL stores in place of the payload, with which the state machine finds it again.

        Together with the header, they suffice to apply the entry and to load its payload.
        """
        ...

    def write(self) -> None: ...

    def sync(self) -> None: ...


class PayloadStore(Protocol):
    """Stores large payloads of Raft entries in their final place instead of in the WAL ("external payloads").

    A state machine that supports this has such an object in its attribute `payloads`.
    """

    @property
    def min_bytes(self) -> int:
        """The smallest payload, in bytes, that may be stored outside the WAL."""
        ...

    def place(self, entry: LogEntry, unapplied: Sequence[LogEntry]) -> PayloadWrite | None:
        """Reserve a place outside the WAL for the payload of a new Raft entry, or return None to leave it in the WAL.

        The payload is written now, ahead of the order of the log, which has two consequences:

        - The entry may never be committed, so the write must not change the visible state.
        - Earlier entries may be applied after the write, either for the first time or in the replay after a restart.
          None of them may write to the same place. `unapplied` has those that have not been applied yet.
        """
        ...

    def recover(self, entries: Sequence[LogEntry]) -> None:
        """At startup, tell the store which entries after the last checkpoint have their payloads outside the WAL.

        This is called once, before any entry is applied.
        """
        ...

    def may_destroy(self, other: LogEntry, entry: LogEntry) -> int:
        """Return a bit mask of the parts of `entry`'s payload outside the WAL that applying `other` can destroy.

        When `load` reports missing parts, the leader uses this to tell those that a later entry has replaced, which is
        harmless, from those that disk damage has lost.
        """
        ...

    async def load(self, entry: LogEntry) -> tuple[bytes, Buffer, int]:
        """Read back an entry's payload that is stored outside the WAL, so that the entry can be sent to a follower.

        Returns the header, the payload, and a bit mask of the payload's missing parts. If any are missing, the header
        is that of a command that writes the other parts and marks the missing ones as bad. The follower gets their
        contents from a later entry or from a peer. Raises DiskFailed.
        """
        ...


def external_entry(entry: LogEntry, reference: bytes) -> LogEntry:
    """Return the WAL form of an entry whose payload is stored elsewhere: its header and a reference to the payload."""
    return LogEntry(entry.index, entry.term, EXTERNAL, entry.header, _LENGTH.pack(len(entry.payload)) + reference)


def payload_length(entry: LogEntry) -> int:
    """Return the length in bytes of the payload that a WAL entry refers to instead of containing it."""
    return int(_LENGTH.unpack_from(entry.payload)[0])


def reference_of(entry: LogEntry) -> bytes:
    """Return the reference by which a WAL entry locates its payload, which is stored outside the WAL."""
    return bytes(entry.payload[_LENGTH.size :])
