"""Move a copyset's leadership to a member that clients can reach, when the link to its leader is broken.

A client that cannot reach the leader sends REACH, with the list of members that it can reach, to each of them, and
repeats this while the link is broken. Followers relay the report to the leader. The leader transfers leadership if more
of the recently reporting clients reach another member. Each transfer increases that number, so clients with different
broken links cannot make the leadership oscillate.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.consensus.api import Addresses, ConsensusHost, GroupStatus, Role
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.server import Request, Server

LASTS = 150.0
"""Seconds for which a client's report is valid. Clients repeat it every minute."""
_MAX_CLIENTS = 256
_RELAY_TIMEOUT = 2.0
_BETWEEN = 2.0
"""Minimum seconds between two leadership transfers of one copyset."""

NONE: frozenset[int] = frozenset()

log = logs.get("handover")


class ReachMeta(msgspec.Struct):
    """The metadata of a REACH request.

    Attributes:
        client: A name that identifies the client across its reports.
        reached: The IDs of the members that it can reach; all of them once the link works again.
        relayed: Another member forwarded this report.
    """

    group: int
    client: str
    reached: list[int]
    relayed: bool = False


class Reached:
    """The recent reachability reports of clients for one copyset. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._said: dict[str, tuple[frozenset[int], float]] = {}

    def hear(self, client: str, reached: Collection[int], now: float) -> None:
        self._said.pop(client, None)
        if len(self._said) >= _MAX_CLIENTS:
            del self._said[next(iter(self._said))]
        self._said[client] = frozenset(reached), now + LASTS

    def forget_old(self, now: float) -> bool:
        """Drop expired reports, and return whether any remain."""
        self._said = {client: said for client, said in self._said.items() if said[1] > now}
        return bool(self._said)

    def unreached(self, members: Collection[int]) -> frozenset[int]:
        """Return the members that at least one client cannot reach."""
        return frozenset(m for m in members if any(m not in reached for reached, _ in self._said.values()))

    def heir(self, leader: int, voters: Collection[int], match: Mapping[int, int]) -> int:
        """Return the voter that the most clients reach, or 0 if it is no better than the leader.

        Ties go to the voter with the highest match index.
        """

        def rank(member: int) -> tuple[int, int]:
            return sum(member in reached for reached, _ in self._said.values()), match.get(member, 0)

        best = max((voter for voter in voters if voter != leader), key=rank, default=0)
        return best if best and rank(best)[0] > rank(leader)[0] else 0


class Handover:
    """Handles REACH requests, and transfers leadership when another member is more reachable."""

    def __init__(self, host: ConsensusHost, channels: ChannelPool, addresses: Addresses, clock: Clock) -> None:
        self._host = host
        self._channels = channels
        self._addresses = addresses
        self._clock = clock
        self._said: dict[int, Reached] = {}
        self._tried: dict[int, float] = {}
        self._tasks = TaskSet()

    def register(self, server: Server) -> None:
        server.handle(MessageType.REACH, self.reach, scope="any")

    async def stop(self) -> None:
        await self._tasks.cancel_and_wait()

    def reach(self, request: Request) -> None:
        """Handle a REACH request. Raises NotFound if this server has no replica of the copyset."""
        meta = msgspec.msgpack.decode(request.meta, type=ReachMeta)
        status = self._host.status(meta.group)
        self._hear(meta, status)
        request.reply()
        if status.role is Role.LEADER:
            self._hand_over(status)
        elif status.leader and not meta.relayed:
            self._tasks.spawn(self._relay(meta, status.leader))

    def unreached(self, status: GroupStatus) -> frozenset[int]:
        """Return the voters that some client cannot reach and that should not lead. Empty unless this member leads."""
        said = self._said.get(status.group) if self._said else None
        if said is None or status.role is not Role.LEADER or not said.forget_old(self._clock.monotonic()):
            return NONE
        return said.unreached(status.membership.voters)

    def _hear(self, meta: ReachMeta, status: GroupStatus) -> None:
        now = self._clock.monotonic()
        # Reinsert the entry, so that the dict stays ordered from the oldest report to the newest.
        said = self._said[meta.group] = self._said.pop(meta.group, Reached())
        said.forget_old(now)
        said.hear(meta.client[:256], meta.reached, now)
        while not self._said[oldest := next(iter(self._said))].forget_old(now):
            del self._said[oldest]
            self._tried.pop(oldest, None)

    def _hand_over(self, status: GroupStatus) -> None:
        now, group = self._clock.monotonic(), status.group
        if status.change == "running" or now - self._tried.get(group, float("-inf")) < _BETWEEN:
            return
        heir = self._said[group].heir(self._host.node_id, status.membership.voters, status.match)
        if not heir:
            return
        self._tried[group] = now
        pool, copyset = split_group(group)
        log.warning(
            "clients cannot reach this leader; transferring leadership to another member",
            copyset=f"{pool}/{copyset}",
            to=heir,
        )
        try:
            self._host.transfer_leader(group, heir)
        except CurveError as error:
            log.warning(
                "failed to transfer leadership to a member that clients can reach",
                copyset=f"{pool}/{copyset}",
                error=str(error),
            )

    async def _relay(self, meta: ReachMeta, leader: int) -> None:
        address = self._addresses.address(leader)
        if address is None:
            return
        relayed = msgspec.msgpack.encode(msgspec.structs.replace(meta, relayed=True))
        try:
            await self._channels.channel(address).call(MessageType.REACH, relayed, timeout=_RELAY_TIMEOUT)
        except CurveError as error:
            log.info("failed to relay a client's reachability report to the leader", leader=leader, error=str(error))
