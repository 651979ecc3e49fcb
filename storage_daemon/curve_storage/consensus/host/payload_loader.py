"""Read entries that are no longer in memory, and their external payloads, for followers that need them.

The Raft core puts *placeholders* for such entries into its appends. They are replaced here before an append is sent.

A replica may write the data of a large write straight to its final place, the unwritten blocks of a chunk file. It does
so when it appends the entry, before that is committed, and its WAL then holds only a reference. A follower needs the
data itself, so the leader must read this *external payload* back too (see `consensus.payloads`).

The event loop does not wait for these reads. The appends to the follower queue up behind them, in order, and Raft's
flow control limits how many there are. Heartbeats pass the queue, so a slow read does not cost the leader its quorum.

A later entry may have overwritten or deleted a payload, or the disk may have damaged it. `PayloadStore.load` then
returns an *incomplete* command, which has the intact parts and names the missing ones. The follower stores the intact
parts and marks the others as bad, so it never serves wrong data for them. They stay bad until it applies the later
entry or repairs them from another replica. If no later entry explains the loss and the leader's may be the only copy,
the command is not sent, and the leader's replica counts as damaged (see `_check_superseded`).
"""

import asyncio
from collections import deque
from typing import Final

from curve_storage.consensus.entry import COMMAND, PLACEHOLDER, LogEntry
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.payloads import EXTERNAL, PayloadStore
from curve_storage.consensus.raft.messages import APPEND, HEARTBEAT, Message
from curve_storage.errors import Corruption, CurveError
from curve_storage.telemetry import logs
from curve_storage.units import MiB

log: Final = logs.get("consensus.payloads")
_UNLIMITED: Final = 1 << 62
_MAX_CONCURRENT_LOADS: Final = 2
"""Limits the loads of all groups, which share their threads and the disk with the reads of clients."""


class PayloadLoader:
    """Replaces the placeholders in a leader's appends with entries from the disk. The appends wait in order."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._queues: dict[Group, dict[int, deque[Message]]] = {}
        """The waiting appends of each group, by destination. The first of each queue is being loaded."""
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_LOADS)
        self._reading_log = asyncio.Lock()
        """The thread that reads the WAL also recycles its segments, which must not wait for the reads of all groups."""

    def hold_back(self, group: Group, messages: list[Message]) -> list[Message]:
        """Queue the Raft messages that must wait until placeholders have been loaded, and return those to send now."""
        queues = self._queues.setdefault(group, {})
        send_now = []
        for message in messages:
            queue = queues.get(message.dst)
            if message.kind != APPEND:
                if queue and message.kind == HEARTBEAT:
                    # A heartbeat's `index` is the last entry that was sent, and a follower that lacks it reports a
                    # loss. This heartbeat overtakes the queued entries, so it carries 0, which names no entry.
                    message.index = 0
                send_now.append(message)
            elif queue:
                # Appends must arrive in order, so this one waits even if it has no placeholders.
                if not _is_queued(message, queue):
                    queue.append(message)
            elif _has_placeholders(message):
                queues[message.dst] = deque([message])
                self._host.spawn(self._drain(group, message.dst), "load-payloads")
            else:
                send_now.append(message)
        if not queues:
            # This method is called only while `has_placeholders` is set. The log sets it again when it makes more.
            del self._queues[group]
            group.log.has_placeholders = False
        return send_now

    async def _drain(self, group: Group, member_id: int) -> None:
        """Send a member's queued appends. Raft notices those that are dropped, as if the network had lost them."""
        host = self._host
        queues = self._queues[group]
        queue = queues[member_id]
        try:
            while queue:
                # Leave the message in the queue while it is loaded, so that later appends wait behind it.
                message = queue[0]
                if await self._load_entries(group, message):
                    host.engine.outgoing.setdefault(member_id, []).append(message)
                    host.schedule()
                queue.popleft()
        except Corruption as error:
            log.error("replica is damaged and will not take part in its Raft group", group=group.id, reason=error.what)
            host.engine.mark_corrupt(group, error)
        except CurveError as error:
            host.fatal(error)
        finally:
            del queues[member_id]
            if not queues:
                del self._queues[group]

    async def _load_entries(self, group: Group, message: Message) -> bool:
        """Read from disk the log entries that a Raft message lacks, and return whether it may still be sent."""
        if not _has_placeholders(message):
            return self._leads(group, message.term)
        entries = await self._read_log(
            group, message.term, first=message.index + 1, last=message.index + len(message.entries or ())
        )
        if entries is None:
            return False
        store = group.payloads
        loaded = []
        for entry in entries:
            if entry.kind != EXTERNAL:
                loaded.append(entry)
                continue
            if store is None:
                # The replica's state needs a newer version, so this one cannot load the payload.
                return False
            async with self._slots:
                if not self._leads(group, message.term):
                    return False
                header, payload, missing_parts = await store.load(entry)
                if missing_parts:
                    await self._check_superseded(group, store, entry, missing_parts, message.term)
            loaded.append(LogEntry(entry.index, entry.term, COMMAND, header, payload))
        message.entries = loaded
        # Check the leadership again: a new leader may have truncated the entries during the read, and their place on
        # the disk may hold other data by now.
        return self._leads(group, message.term)

    def _leads(self, group: Group, term: int) -> bool:
        """Return whether this replica still exists and is the leader of `term`. Either can change at any `await`."""
        return group.leading_term == term and self._host.engine.groups.get(group.id) is group

    async def _check_superseded(
        self, group: Group, store: PayloadStore, entry: LogEntry, missing_parts: int, term: int
    ) -> None:
        """Raise Corruption if an entry lacks parts of its payload, and this may be its only copy.

        The leader must not commit a write that nobody can read. It may send the entry nevertheless in two cases:

        - The entry has been applied. It is then committed, so another member has it too.
        - Later entries in the log may have replaced all missing parts. Suppose that entry 10 wrote a block, entry 11
          overwrote it, and a restart has set the applied index back to 5. Entry 10 now looks unapplied, and its payload
          is gone. But it is committed, or no leader would have appended entry 11 (see `multiraft.overwrite_gate`). That
          holds even if entry 11 never takes effect, and the disk is to blame.

        Args:
            missing_parts: A bit mask of the parts that are gone.
        """
        unexplained = missing_parts
        next_index = entry.index + 1
        while unexplained:
            # The replica's state can have changed during the previous read.
            raft = group.raft
            if raft is None or not self._leads(group, term):
                # The caller drops the message.
                return
            if raft.log.applied >= entry.index:
                return
            if next_index > raft.log.persisted:
                raise Corruption(
                    f"the external payload of entry {entry.index} of group {group.id} is damaged",
                    todo="The replica must be rebuilt from its peers",
                )
            later_entries = await self._read_log(group, term, first=next_index, last=raft.log.persisted, max_bytes=MiB)
            if later_entries is None:
                return
            for later in later_entries:
                unexplained &= ~store.may_destroy(later, entry)
            next_index += len(later_entries)

    async def _read_log(
        self, group: Group, term: int, *, first: int, last: int, max_bytes: int = _UNLIMITED
    ) -> list[LogEntry] | None:
        """Read entries from the WAL in a thread. Return None if they have been removed, or raise Corruption."""
        async with self._reading_log:
            # A new leader may have truncated the entries, or a checkpoint may have discarded them as applied.
            while self._leads(group, term) and first > group.log.base_index:
                positions = group.log.positions(first, last)
                read = group.log.reader(first, last, max_bytes)
                try:
                    entries: list[LogEntry] = await self._host.in_background(read)
                    return entries
                except Corruption:
                    # If the entries were relocated during the read, their old segment may have been reused.
                    is_present = self._leads(group, term) and first > group.log.base_index
                    if is_present and group.log.positions(first, last) == positions:
                        raise
        return None


def _has_placeholders(message: Message) -> bool:
    return any(entry.kind == PLACEHOLDER for entry in message.entries or ())


def _is_queued(append: Message, queue: deque[Message]) -> bool:
    """Return whether the queue already has this append. Raft repeats a probing append with every heartbeat."""
    # An empty append announces the commit index. It does not replace the one with the entries that follow.
    return any(
        each.term == append.term and each.index == append.index and (each.entries or not append.entries)
        for each in queue
    )
