"""Load external payloads (see `consensus.payloads`) for followers that need entries which are no longer in memory.

A replica may write the data of a large write straight to its final place, the unwritten blocks of a chunk file. It does
so when it appends the entry, before that is committed, and its WAL then holds only a reference. A follower needs the
data itself, so the leader must read it back before it sends such an entry from the WAL.

The event loop does not wait for these reads. The appends to the follower queue up behind them, in order, and Raft's
flow control limits how many there are. Heartbeats pass the queue, so a slow read does not cost the leader its quorum.

A later entry may have overwritten or deleted a payload, or the disk may have damaged it. `PayloadStore.load` then
returns an *incomplete* command, which has the intact parts and names the missing ones. The follower stores the intact
parts and marks the others as bad, so it never serves wrong data for them. They stay bad until it applies the later
entry or repairs them from another replica. If no later entry explains the loss and the leader's may be the only copy,
the command is not sent, and the leader's replica counts as damaged (see `_check_superseded`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.multiraft.group import Group
from curve_storage.consensus.payloads import EXTERNAL, PayloadStore
from curve_storage.consensus.raft.messages import APPEND, HEARTBEAT, Message
from curve_storage.errors import Corruption, CurveError
from curve_storage.telemetry import logs
from curve_storage.units import MiB

log: Final = logs.get("consensus.payloads")
_MAX_CONCURRENT_LOADS: Final = 2
"""Limits the loads of all groups, which share their threads and the disk with the reads of clients."""


class PayloadLoader:
    """Reads the entry payloads that are stored outside the WAL, before the leader sends those entries to a follower.

    The append messages wait in order until their payloads are loaded.
    """

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._queues: dict[Group, dict[int, deque[Message]]] = {}
        """The waiting appends of each group, by destination. The first of each queue is being loaded."""
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_LOADS)

    def hold_back(self, group: Group, messages: list[Message]) -> list[Message]:
        """Queue the Raft messages that must wait for a payload stored outside the WAL, and return those to send now."""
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
                # Appends must arrive in order, so this one waits even if it has no external payload.
                if not _is_queued(message, queue):
                    queue.append(message)
            elif _has_external_entries(message):
                queues[message.dst] = deque([message])
                self._host.spawn(self._drain(group, message.dst), "load-payloads")
            else:
                send_now.append(message)
        if not queues:
            # Nothing is waiting, so the engine may bypass this method until it reads another external entry.
            del self._queues[group]
            group.log.has_read_external = False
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
        """Replace a message's external entries with commands, and return whether it may still be sent."""
        store = group.payloads
        loaded = []
        for entry in message.entries or ():
            # A group with external entries lacks a store only if its state machine is the placeholder for state that
            # needs a newer version (see `version_halt`). Those entries stay external, so the message is dropped below.
            if entry.kind != EXTERNAL or store is None:
                loaded.append(entry)
                continue
            async with self._slots:
                if not self._leads(group, message.term):
                    return False
                header, payload, missing_parts = await store.load(entry)
                if missing_parts:
                    await self._check_superseded(group, store, entry, missing_parts, message.term)
            loaded.append(LogEntry(entry.index, entry.term, COMMAND, header, payload))
        message.entries = loaded
        # Check the leadership again: a new leader may have truncated the entries during the read, and their place on
        # the disk may hold other data by now. An entry that is still external is useless to another member.
        return self._leads(group, message.term) and not _has_external_entries(message)

    def _leads(self, group: Group, term: int) -> bool:
        """Return whether this replica still exists and is the leader of `term`. Either can change at any `await`."""
        return group.leading == term and self._host.engine.groups.get(group.id) is group

    async def _check_superseded(
        self, group: Group, store: PayloadStore, entry: LogEntry, missing_parts: int, term: int
    ) -> None:
        """Check that an entry may be sent although parts of its payload are missing, and raise Corruption if not.

        `missing_parts` is a bit mask. The loss is harmless in two cases:

        - The entry has been applied. It is then committed, so another member has it too. The follower marks the missing
          parts as bad. Unless a later entry replaces them, it fetches them from a peer, as it does any corrupt block.
        - Later entries in the log overwrite or delete all missing parts. An entry destroys a payload only when it is
          applied, so they were applied before a restart, which has set the applied index back to the checkpoint. They
          are therefore committed and cannot be truncated, although the leader does not know that yet.

        The second case cannot be told from disk damage to parts that an uncommitted entry happens to overwrite. If that
        entry is truncated, the parts stay bad on the follower, which never serves wrong data for them.

        In any other case this may be the only copy, and the leader must not commit a write that nobody can read.
        """
        # Scan the rest of the log, 1 MiB at a time, and clear the bit of each part that a later entry accounts for.
        next_index = entry.index + 1
        while missing_parts:
            # The replica's state can have changed during the previous read.
            raft = group.raft
            # If it no longer leads, the caller drops the message, so there is nothing to check.
            if raft is None or not self._leads(group, term) or raft.log.applied >= entry.index:
                return
            if next_index > raft.log.persisted:
                raise Corruption(
                    f"the external payload of entry {entry.index} of group {group.id} is damaged",
                    todo="The replica must be rebuilt from its peers",
                )
            try:
                later_entries = await self._host.in_background(group.log.reader(next_index, raft.log.persisted, MiB))
            except Corruption:
                # The read also fails if a new leader has truncated the entries, or a checkpoint has discarded them.
                if self._leads(group, term) and next_index > group.log.base_index:
                    raise
                return
            for later in later_entries:
                missing_parts &= ~store.may_destroy(later, entry)
            next_index += len(later_entries)


def _has_external_entries(message: Message) -> bool:
    return any(entry.kind == EXTERNAL for entry in message.entries or ())


def _is_queued(append: Message, queue: deque[Message]) -> bool:
    """Return whether the queue already has this append. Raft repeats a probing append with every heartbeat."""
    return any(each.term == append.term and each.index == append.index for each in queue)
