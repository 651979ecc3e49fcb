"""Move a copyset's leadership when this client cannot reach the leader but the other members can.

Raft elects no new leader in such a partial network partition. If the leader has not responded for `UNREACHABLE_AFTER`
seconds while other members still name it, the client sends them a REACH message that lists the members it can reach.
They then transfer leadership to one of those. The client repeats the message every minute while the partition lasts, so
that leadership does not move back.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final, Protocol

import msgspec

from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.client.peer_health import PeerHealth
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, split_group

UNREACHABLE_AFTER: Final = 5.0
"""Seconds without a reply after which a leader counts as unreachable.

This is longer than an election, so a leader that other members still name afterwards must be alive.
"""
MIN_REPORT_INTERVAL: Final = 2.0
"""The minimum seconds between leadership transfer requests for one copyset."""
REMINDER_INTERVAL: Final = 60.0
"""Seconds between a client's repeated reports to a copyset that it cannot reach one of the members."""
_TIMEOUT: Final = 1.0

_log = logs.get("client")


class CopysetView(Protocol):
    """The client's view of a copyset. `members` maps member IDs to host:port addresses."""

    group: int
    leader: int
    members: dict[int, str]


ProbeMembers = Callable[[ChannelPool], Awaitable[Collection[int]]]
"""Queries all members of a copyset for its leader, and returns the IDs of those that replied."""


class ReachabilityReporter:
    """Detects leaders that this process cannot reach, and reports the reachable members to their copysets.

    `client` is the name of this process in the reports. `pools` holds the connection pools of the open volumes, any of
    which can carry a report.
    """

    def __init__(self, client: str, health: PeerHealth, clock: Clock) -> None:
        self.pools: dict[ChannelPool, None] = {}
        self._client = client
        self._health = health
        self._clock = clock
        self._reported_at: dict[int, float] = {}
        self._reminders: dict[int, asyncio.Task[None]] = {}

    async def on_search_result(
        self, copyset: CopysetView, reached: Collection[int], pool: ChannelPool, probe: ProbeMembers
    ) -> None:
        """Request a leadership transfer if a leader search has shown that the leader is alive but unreachable.

        `reached` lists the members that have just replied and named the leader.
        """
        now = self._clock.monotonic()
        leader = copyset.leader
        unreachable_seconds = self._health.unreachable_seconds(copyset.members.get(leader, ""))
        if (
            leader in reached
            or unreachable_seconds < UNREACHABLE_AFTER
            or now - self._reported_at.get(copyset.group, float("-inf")) < MIN_REPORT_INTERVAL
        ):
            return
        self._reported_at[copyset.group] = now
        _log.warning(
            "cannot reach a copyset's leader although other members can; requesting a leadership transfer",
            copyset="{}/{}".format(*split_group(copyset.group)), leader=leader, address=copyset.members.get(leader, ""),
            silent_seconds=round(unreachable_seconds, 1), reached=sorted(reached),
        )  # fmt: skip
        await self._report(copyset, reached, pool)
        if copyset.group not in self._reminders:
            self._reminders[copyset.group] = asyncio.get_running_loop().create_task(self._remind(copyset, probe))

    async def close(self) -> None:
        tasks = list(self._reminders.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _remind(self, copyset: CopysetView, probe: ProbeMembers) -> None:
        """Tell a copyset every minute which members this client can reach, until it reaches all or closes."""

        async def remind_once() -> None:
            pool = next(iter(self.pools), None)
            if pool is None:
                raise StopRepeating
            reached = await probe(pool)
            all_reachable = copyset.members.keys() <= set(reached)
            await self._report(copyset, reached, pool)
            if all_reachable:
                raise StopRepeating

        try:
            await repeat("reachability", remind_once, interval=REMINDER_INTERVAL, pause_first=True, log=_log)
        finally:
            del self._reminders[copyset.group]

    async def _report(self, copyset: CopysetView, reached: Collection[int], pool: ChannelPool) -> None:
        """Tell each member in `reached` that these are the copyset's only members that this client can reach."""
        meta = msgspec.msgpack.encode({"group": copyset.group, "client": self._client, "reached": sorted(reached)})
        addresses = [copyset.members[member] for member in reached if member in copyset.members]
        results = await asyncio.gather(
            *(pool.channel(address).call(MessageType.REACH, meta, timeout=_TIMEOUT) for address in addresses),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, CurveError):
                # A CurveError is ignored: the server may have stopped since.
                raise result
