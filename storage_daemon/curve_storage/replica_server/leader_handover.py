"""Move a copyset's leadership to a member that clients can reach, when the link to its leader is broken.

A client that cannot reach the leader sends REACH, with the list of members that it can reach, to each of them, and
repeats this while the link is broken. Followers relay the report to the leader. The leader transfers leadership if more
of the recently reporting clients reach another member. Each transfer increases that number, so clients with different
broken links cannot make the leadership oscillate.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.consensus.api import AddressResolver, ConsensusHost, GroupStatus, Role
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.server import Request, Server

REPORT_TTL_SECONDS = 150.0
"""Seconds for which a client's report of the replicas that it can reach is valid. Clients repeat it every minute."""
_MAX_CLIENTS = 256
_RELAY_TIMEOUT = 2.0
_MIN_TRANSFER_INTERVAL_SECONDS = 2.0
"""Minimum seconds between two leadership transfers of one copyset."""

NONE: frozenset[int] = frozenset()

log = logs.get("handover")


class ReachMeta(msgspec.Struct):
    """A client's report of which members of a copyset it can reach, sent when it cannot reach the leader.

    Attributes:
        client: A name that identifies the client across its reports.
        reached: The IDs of the members that it can reach; all of them once the link works again.
        relayed: Another member forwarded this report.
    """

    group: int
    client: str
    reached: list[int]
    relayed: bool = False


class _Report(NamedTuple):
    """The members that one client can reach, and the monotonic time until which that is assumed."""

    reached: frozenset[int]
    expires: float


class ReachabilityReports:
    """Remembers which members of one copyset each client can reach. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._reports: dict[str, _Report] = {}

    def record(self, client: str, reached: Collection[int], now: float) -> None:
        """Replace a client's report. If there are too many clients, drop the one that has been silent longest."""
        self._reports.pop(client, None)
        if len(self._reports) >= _MAX_CLIENTS:
            del self._reports[next(iter(self._reports))]
        self._reports[client] = _Report(frozenset(reached), now + REPORT_TTL_SECONDS)

    def expire(self, now: float) -> bool:
        """Drop clients' outdated reports of which members they can reach, and return whether any reports remain."""
        self._reports = {client: report for client, report in self._reports.items() if report.expires > now}
        return bool(self._reports)

    def unreached(self, members: Collection[int]) -> frozenset[int]:
        """Return the members that at least one client cannot reach."""
        return frozenset(m for m in members if any(m not in reached for reached, _ in self._reports.values()))

    def choose_successor(self, leader: int, voters: Collection[int], match: Mapping[int, int]) -> int:
        """Return the voter that should become leader because more clients can reach it, or 0 if there is none.

        Ties go to the voter with the highest match index.
        """

        def count_clients(member: int) -> int:
            return sum(member in report.reached for report in self._reports.values())

        def rank(member: int) -> tuple[int, int]:
            return count_clients(member), match.get(member, 0)

        best = max((voter for voter in voters if voter != leader), key=rank, default=0)
        return best if best and count_clients(best) > count_clients(leader) else 0


class LeaderHandover:
    """Moves a copyset's leadership to another member when clients report that they cannot reach the leader."""

    def __init__(self, host: ConsensusHost, channels: ChannelPool, addresses: AddressResolver, clock: Clock) -> None:
        self._host = host
        self._channels = channels
        self._addresses = addresses
        self._clock = clock
        self._reports: dict[int, ReachabilityReports] = {}
        self._last_transfer_at: dict[int, float] = {}
        self._tasks = TaskSet()

    def register(self, server: Server) -> None:
        server.handle(MessageType.REACH, self.reach, scope="any")

    async def stop(self) -> None:
        await self._tasks.cancel_and_wait()

    def reach(self, request: Request) -> None:
        """Record a client's report of the members that it can reach. Transfer leadership, or relay it to the leader.

        Raises NotFound if this server has no replica of the copyset.
        """
        meta = msgspec.msgpack.decode(request.meta, type=ReachMeta)
        status = self._host.status(meta.group)
        self._record_report(meta, status)
        request.reply()
        if status.role is Role.LEADER:
            self._transfer_if_better(status)
        elif status.leader and not meta.relayed:
            self._tasks.spawn(self._relay(meta, status.leader))

    def unreached(self, status: GroupStatus) -> frozenset[int]:
        """Return the voters that some client cannot reach and that should not lead. Empty unless this member leads."""
        reports = self._reports.get(status.group) if self._reports else None
        if reports is None or status.role is not Role.LEADER or not reports.expire(self._clock.monotonic()):
            return NONE
        return reports.unreached(status.membership.voters)

    def _record_report(self, meta: ReachMeta, status: GroupStatus) -> None:
        now = self._clock.monotonic()
        # Reinsert the entry, so that the dict stays ordered from the oldest report to the newest.
        reports = self._reports[meta.group] = self._reports.pop(meta.group, ReachabilityReports())
        reports.expire(now)
        reports.record(meta.client[:256], meta.reached, now)
        # Forget the copysets whose reports have all expired. The report that was just added ends this loop.
        while not self._reports[oldest := next(iter(self._reports))].expire(now):
            del self._reports[oldest]
            self._last_transfer_at.pop(oldest, None)

    def _transfer_if_better(self, status: GroupStatus) -> None:
        now = self._clock.monotonic()
        group = status.group
        # `status.change` is the state of a membership change.
        if (
            status.change == "running"
            or now - self._last_transfer_at.get(group, float("-inf")) < _MIN_TRANSFER_INTERVAL_SECONDS
        ):
            return
        successor = self._reports[group].choose_successor(self._host.member_id, status.membership.voters, status.match)
        if not successor:
            return
        self._last_transfer_at[group] = now
        pool, copyset = split_group(group)
        log.warning(
            "clients cannot reach this leader; transferring leadership to another member",
            copyset=f"{pool}/{copyset}",
            to=successor,
        )
        try:
            self._host.transfer_leader(group, successor)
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
