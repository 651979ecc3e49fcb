"""Load external payloads (see `consensus.payloads`) for followers that need entries which are no longer in memory.

The event loop does not wait for these reads. The appends to the follower queue up behind them, in order, and Raft's
flow control limits how many there are. Heartbeats pass the queue, so a slow read does not cost the leader its quorum.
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
        passing = []
        for message in messages:
            queue = queues.get(message.dst)
            if message.kind != APPEND:
                if queue and message.kind == HEARTBEAT:
                    # Otherwise the follower would report the queued entries as lost.
                    message.index = 0
                passing.append(message)
            elif queue:
                # A probe is repeated with every heartbeat.
                if all((each.term, each.index) != (message.term, message.index) for each in queue):
                    queue.append(message)
            elif any(entry.kind == EXTERNAL for entry in message.entries or ()):
                queues[message.dst] = deque([message])
                self._host.spawn(self._drain(group, message.dst), "load-payloads")
            else:
                passing.append(message)
        if not queues:
            del self._queues[group]
            group.log.has_read_external = False
        return passing

    async def _drain(self, group: Group, member_id: int) -> None:
        """Send a member's queued appends. Raft notices those that are dropped, as if the network had lost them."""
        host = self._host
        queues = self._queues[group]
        queue = queues[member_id]
        try:
            while queue:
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
            if entry.kind == EXTERNAL and store is not None:
                async with self._slots:
                    if not self._leads(group, message.term):
                        return False
                    header, payload, missing = await store.load(entry)
                    if missing:
                        await self._check_superseded(group, store, entry, missing, message.term)
                entry = LogEntry(entry.index, entry.term, COMMAND, header, payload)
            loaded.append(entry)
        message.entries = loaded
        # A new leader may have truncated the entries, after which their place can have been reused.
        return self._leads(group, message.term) and all(entry.kind != EXTERNAL for entry in loaded)

    def _leads(self, group: Group, term: int) -> bool:
        return group.leading == term and self._host.engine.groups.get(group.id) is group

    async def _check_superseded(
        self, group: Group, store: PayloadStore, entry: LogEntry, missing: int, term: int
    ) -> None:
        """Raise Corruption if a payload may be the only copy, and later entries do not explain all `missing` parts.

        An applied entry is committed, so another member has it too. After a restart, however, the leader cannot know
        that of any entry after its checkpoint, and must not commit a write that nobody can read.
        """
        index = entry.index + 1
        while (raft := group.raft) is not None and self._leads(group, term) and raft.log.applied < entry.index:
            if index > raft.log.persisted:
                raise Corruption(
                    f"the external payload of entry {entry.index} of group {group.id} is damaged",
                    todo="The replica must be rebuilt from its peers",
                )
            try:
                later = await self._host.in_background(group.log.reader(index, raft.log.persisted, MiB))
            except Corruption:
                if self._leads(group, term) and index > group.log.base_index:
                    raise
                return
            for each in later:
                missing &= ~store.may_destroy(each, entry)
            if not missing:
                return
            index += len(later)
