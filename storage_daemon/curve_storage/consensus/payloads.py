"""External payloads: large payloads that a state machine stores in their final place instead of in the write-ahead log.

Each replica decides for itself when it appends an entry. The payload is written and synced first. The write-ahead log
(WAL) then gets an *external entry*, which has the command's header and a small reference to the payload. An entry is
therefore as durable as any other when Raft learns that it is persisted.

External entries exist only in the WAL and in what is read from it. They are applied without their payload, and the
payload is loaded again before one is sent to another member.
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
    """The pending write of one external payload. Its methods block, run in any thread, and raise DiskFailed."""

    @property
    def file(self) -> Hashable:
        """Identifies the destination. Syncing the first write to a file also makes the later ones durable."""
        ...

    @property
    def reference(self) -> bytes:
        """What the state machine needs, besides the header, to apply the entry and to load its payload."""
        ...

    def write(self) -> None: ...

    def sync(self) -> None: ...


class PayloadStore(Protocol):
    """Stores external payloads. A state machine that supports them has such an object in its attribute `payloads`."""

    @property
    def min_bytes(self) -> int:
        """The size below which entries are not offered to `place`."""
        ...

    def place(self, entry: LogEntry, unapplied: Sequence[LogEntry]) -> PayloadWrite | None:
        """Reserve a place for the payload of a new entry, or return None to leave it in the WAL.

        The entry may never be committed, so the write must not change the visible state. No earlier entry may destroy
        the payload, even in a replay. `unapplied` has all entries between the applied index and this one.
        """
        ...

    def recover(self, entries: Sequence[LogEntry]) -> None:
        """Take note of the external entries after the last checkpoint. This is called once, before any `apply`."""
        ...

    def may_destroy(self, other: LogEntry, entry: LogEntry) -> int:
        """Return a bit mask that covers the parts of the external payload of `entry` that `other` can destroy."""
        ...

    async def load(self, entry: LogEntry) -> tuple[bytes, Buffer, int]:
        """Return the header and the payload with which to send an external entry, and the mask of the missing parts.

        If parts of the payload are gone, the result is a command with another header, which has the same effect on the
        replicated state and tells the receiver what it lacks. Raises DiskFailed.
        """
        ...


def external_entry(entry: LogEntry, reference: bytes) -> LogEntry:
    """Return what the WAL stores for an entry whose payload is external."""
    return LogEntry(entry.index, entry.term, EXTERNAL, entry.header, _LENGTH.pack(len(entry.payload)) + reference)


def payload_length(entry: LogEntry) -> int:
    """Return the length in bytes of an external entry's real payload."""
    return int(_LENGTH.unpack_from(entry.payload)[0])


def reference_of(entry: LogEntry) -> bytes:
    """Return the `PayloadWrite.reference` of an external entry."""
    return bytes(entry.payload[_LENGTH.size :])
