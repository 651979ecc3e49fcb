"""Links that are broken for good: a copyset's leader lives, and this process does not reach it.

When the leader has not answered for `CUT_AFTER` seconds while other members answer and still name it, nobody will elect
another one. So the members that can be reached are told (REACH), and hand leadership over to one of them. They are told
again every minute while the link is broken, so that it stays there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final, Protocol

import msgspec

from curve_storage.client.peer_health import PeerHealth
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, split_group

CUT_AFTER: Final = 5.0
"""Seconds. An election needs less: a leader that is still named after them lives."""
TELL_EVERY: Final = 2.0
REMIND_EVERY: Final = 60.0
_TIMEOUT: Final = 1.0

_log = logs.get("client")


class Known(Protocol):
    """What is known of a copyset. members: chunkserver id → host:port."""

    group: int
    leader: int
    members: dict[int, str]


Ask = Callable[[ChannelPool], Awaitable[Collection[int]]]
"""Asks all members of one copyset who leads; returns those that answered."""


class BrokenLinks:
    """client: the name under which this process speaks of what it reaches. pools: of the volumes that are open; any
    will do for a word to a chunkserver."""

    def __init__(self, client: str, health: PeerHealth, clock: Clock) -> None:
        self.pools: dict[ChannelPool, None] = {}
        self._client = client
        self._health = health
        self._clock = clock
        self._told: dict[int, float] = {}
        self._reminders: dict[int, asyncio.Task[None]] = {}

    async def searched(self, copyset: Known, reached: Collection[int], pool: ChannelPool, ask: Ask) -> None:
        """`reached` have just answered, and what they say names the leader."""
        now, leader = self._clock.monotonic(), copyset.leader
        silent = self._health.silent_for(copyset.members.get(leader, ""))
        if leader in reached or silent < CUT_AFTER or now - self._told.get(copyset.group, float("-inf")) < TELL_EVERY:
            return
        self._told[copyset.group] = now
        _log.warning(
            "a copyset's leader cannot be reached from here, other members can: one of them is asked to lead",
            copyset="{}/{}".format(*split_group(copyset.group)), leader=leader, address=copyset.members.get(leader, ""),
            silent_seconds=round(silent, 1), reached=sorted(reached),
        )  # fmt: skip
        await self._tell(copyset, reached, pool)
        if copyset.group not in self._reminders:
            self._reminders[copyset.group] = asyncio.get_running_loop().create_task(self._remind(copyset, ask))

    async def close(self) -> None:
        tasks = list(self._reminders.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _remind(self, copyset: Known, ask: Ask) -> None:
        """Until every member can be reached, or no volume is open any more."""
        try:
            whole = False
            while not whole:
                await asyncio.sleep(REMIND_EVERY)
                pool = next(iter(self.pools), None)
                if pool is None:
                    break
                reached = await ask(pool)
                whole = copyset.members.keys() <= set(reached)
                await self._tell(copyset, reached, pool)
        finally:
            del self._reminders[copyset.group]

    async def _tell(self, copyset: Known, reached: Collection[int], pool: ChannelPool) -> None:
        meta = msgspec.msgpack.encode({"group": copyset.group, "client": self._client, "reached": sorted(reached)})
        addresses = [copyset.members[member] for member in reached if member in copyset.members]
        results = await asyncio.gather(
            *(pool.channel(address).call(MessageType.REACH, meta, timeout=_TIMEOUT) for address in addresses),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, CurveError):
                raise result  # a CurveError: an older chunkserver does not know the message, or has gone meanwhile
