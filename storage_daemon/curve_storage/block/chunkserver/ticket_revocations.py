"""Decide whether the issuer of a ticket may have discarded its range since. This module performs no I/O.

A *ticket* is a signed permit with which a mount reads a range of a chunk directly. Its issuer is the volume's writer,
which may later discard the range and reuse it for data that the mount must not see.

A writer's mutations of a copyset are ordered by (epoch, generation, sequence number), and a ticket records the position
of its issuer's next mutation. It is revoked by a discard in its chunk at or after that position.

Only the leader remembers discards, in memory. Where it does not know them, as after an election, it assumes that the
latest applied mutation discarded every chunk. That only makes some readers ask for new tickets.

For example, within one epoch and generation, a ticket is issued when the next mutation is number 8. A discard of its
chunk with the number 7 came before the ticket and does not affect it, whereas one with 8 or more revokes it. A new
leader that has applied the mutations up to 9 refuses the ticket too, because 8 or 9 may have been such a discard.
"""

from typing import Final

from curve_storage.block.chunkserver.copyset.writer_table import WritePosition, WriterTable
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.tickets import Ticket

MAX_RECORDS = 16384
"""The number of records at which all are dropped."""
_NEVER: Final = (0, 0, 0)


class TicketRevocations:
    """Remembers a chunkserver's recent discards, to refuse read permits (tickets) for ranges that were freed since."""

    def __init__(self) -> None:
        self._known_since: dict[tuple[int, int], tuple[int, WritePosition]] = {}
        """For each copyset and volume, a Raft term and the position after which all discards of that term are known."""
        self._discards: dict[tuple[int, int], WritePosition] = {}
        """The latest discard for each volume and chunk."""

    def record_discard(self, meta: ChunkMeta) -> None:
        """Record a discard, which revokes the permits (tickets) issued earlier for direct reads of its chunk.

        Call this after the discard has been applied, and before it is acknowledged.
        """
        # Until a ticket for the volume is checked, nothing need be recorded: `is_revoked` then assumes the worst.
        if (meta.group, meta.volume) in self._known_since:
            key = (meta.volume, meta.chunk)
            self._discards[key] = max(self._discards.get(key, _NEVER), (meta.epoch, meta.generation, meta.seq))
            self._limit_size()

    def is_revoked(self, ticket: Ticket, term: int, writers: WriterTable) -> bool:
        """Return whether a read permit (ticket) is void because its issuer was fenced or may have discarded its range.

        The caller must lead in `term`, and have applied all earlier terms.
        """
        if writers.is_fenced(ticket.volume, ticket.epoch, ticket.generation):
            return True
        known = self._known_since.get((ticket.group, ticket.volume))
        if known is None or known[0] != term:
            # Start to record the volume's discards. Any mutation up to now may have been one.
            self._limit_size()
            known = self._known_since[ticket.group, ticket.volume] = (term, writers.latest(ticket.volume))
        issued = (ticket.epoch, ticket.generation, ticket.next_seq)
        _term, unknown_until = known
        return issued <= unknown_until or issued <= self._discards.get((ticket.volume, ticket.chunk), _NEVER)

    def _limit_size(self) -> None:
        # Clearing both tables together is safe, because it has the same effect as an election.
        if len(self._known_since) + len(self._discards) >= MAX_RECORDS:
            self._known_since.clear()
            self._discards.clear()
