"""External payloads: large payloads that a state machine stores in their final place instead of in the write-ahead log.

A Raft entry consists of a header, which describes a command, and a payload. Normally the payload is written twice: to
the write-ahead log (WAL), and to its final place when the entry is applied. This module defines the interface with
which a state machine avoids the first write, and the form that such an *external entry* has in the WAL.

Each replica decides for itself. For example, on a chunkserver, entry 7 writes the blocks 0 and 1 of a chunk:

1. When the entry is appended, `PayloadStore.place` finds that both blocks are unused, and returns a `PayloadWrite`.
2. That writes the payload into the chunk's file and syncs it. Then the WAL stores the header and a small reference to
   the payload. Only now does Raft learn that the entry is persisted, so it is as durable as any other.
3. When the entry is committed, it is applied without its payload, and the blocks become visible.
4. If a follower needs the entry later, `PayloadStore.load` reads the payload back from the chunk.

By step 4, entry 9 may have overwritten block 1. The chunk had the only copy, so that part of the payload is *missing*.
The follower then gets entry 7 without it, which does no harm, because entry 9 will supply the block. Sets of parts are
passed as bit masks, here 0b10. The state machine defines what a *part* is: for a chunkserver, it is a block.
"""

from collections.abc import Hashable, Sequence
from struct import Struct
from typing import Final, NamedTuple, Protocol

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


class LoadedPayload(NamedTuple):
    """The command of an external entry, with its payload.

    Attributes:
        header: The entry's header. If parts are missing, it is instead that of a command that writes the other parts
            and marks the missing ones as bad, so that a follower never serves wrong data for them.
        missing_parts: The bit mask of the parts that have been overwritten, deleted or damaged.
    """

    header: bytes
    payload: Buffer
    missing_parts: int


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

        The payload is written now, before the entry is committed and before earlier entries are applied. So:

        - The write must not change the visible state, because the entry may never be committed.
        - No earlier entry may write to the same place when it is applied, or applied again after a restart, because
          that would overwrite the payload. `unapplied` has the earlier entries that have not been applied yet.
        """
        ...

    def recover(self, entries: Sequence[LogEntry]) -> None:
        """At startup, tell the store which entries after the last checkpoint have their payloads outside the WAL.

        This is called once, before any entry is applied.
        """
        ...

    def check_placed(self, entry: LogEntry) -> None:
        """Raise Corruption unless the store knows where the payload of an external entry is.

        This precedes applying the entry, which could otherwise be mistaken for a command without a payload.
        """
        ...

    def may_destroy(self, other: LogEntry, entry: LogEntry) -> int:
        """Return the parts of the external payload of `entry` that applying `other` may overwrite or delete.

        When `load` reports missing parts, the leader asks this about the later entries. If none of them accounts for a
        part, the disk has lost it.

        The leader also asks before it appends `other` while `entry` is uncommitted, and holds `other` back if they
        overlap. After a restart, an overwritten payload thus proves that its entry was committed. For this question,
        `entry` may be any large command, of which only the header is given.
        """
        ...

    async def load(self, entry: LogEntry) -> LoadedPayload:
        """Read back the payload of an external entry, so that it can be sent to a follower. Raises DiskFailed."""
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
