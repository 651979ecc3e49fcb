"""Cache the members and the leader of each copyset.

The member list comes from the MDS, and the leader from the members themselves. After a failed attempt, a single search
per copyset serves all waiting requests. It queries the members, trusts the reply with the highest Raft term, and
periodically refreshes the member list. While the MDS is unavailable, the cached list is used.

A server is *avoided* for a few seconds after it has timed out or refused a connection (see `peer_health`). Each open
volume or mount has its own `ChannelPool`, whose connections carry its token, so callers pass the pool to query through.

`group` is a copyset's Raft group ID, which combines the ID of its storage pool with its number there.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.client.peer_health import PeerHealth
from curve_storage.client.reachability import ReachabilityReporter
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DeadlineExceeded, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, split_group

QUERY_TIMEOUT = 0.3
"""Seconds to wait for a member to name its leader."""
REFRESH_TIMEOUT = 2.0
REFRESH_INTERVAL = 1.0
"""The minimum seconds between requests to the MDS for one copyset's members."""

DISTANCES = ("node", "zone", "remote")
"""The names of a server's distances from a client, nearest first. A distance is a position in this list."""
SAME_NODE, SAME_ZONE, REMOTE = range(len(DISTANCES))


class LeaderReply(msgspec.Struct):
    """A member's reply to GET_LEADER: the leader's ID, or 0 if unknown, and the member's Raft term."""

    leader: int = 0
    term: int = 0


class Route:
    """The cached state of one copyset.

    `members` maps member IDs to host:port addresses. `leader` is 0 if the leader is unknown. `near` has the distances
    of the members that are not REMOTE. A copyset that `is_lost` had no surviving replica, and has no members any more.
    """

    __slots__ = ("_round_robin", "group", "is_lost", "leader", "members", "near", "refreshed_at", "search", "term")

    def __init__(self, group: int) -> None:
        self.group = group
        self.members: dict[int, str] = {}
        self.near: dict[int, int] = {}
        self.leader = 0
        self.term = 0
        self.is_lost = False
        self.refreshed_at = float("-inf")
        self.search: asyncio.Task[None] | None = None
        self._round_robin = 0

    def target(self, health: PeerHealth) -> tuple[int, str]:
        """Return the ID and address of the member to send a request to, or (0, "") if no member is known.

        This is the leader if it is known and responsive. Otherwise the members are tried in turn, since any of them can
        redirect the request.
        """
        address = self.members.get(self.leader)
        if address is not None and not health.is_avoided(address):
            return self.leader, address
        if not self.members:
            return 0, ""
        members = list(self.members.items())
        responsive = [(member_id, address) for member_id, address in members if not health.is_avoided(address)]
        candidates = responsive or members
        self._round_robin += 1
        return candidates[self._round_robin % len(candidates)]

    def distance_of(self, member_id: int) -> int:
        return self.near.get(member_id, REMOTE)

    def nearer_than_leader(self) -> int:
        """Return the ID of the nearest member, or 0 if none is nearer than the leader."""
        nearest = 0
        shortest = self.near.get(self.leader, REMOTE)
        for member_id, distance in self.near.items():
            if distance < shortest:
                nearest = member_id
                shortest = distance
        return nearest

    def __str__(self) -> str:
        pool, copyset = split_group(self.group)
        return f"copyset {pool}/{copyset}"


class Router:
    """The routes to all copysets that a process uses.

    The callbacks in `on_change` receive every route whose leader or members have changed. `client` is the name of this
    process, and `node` and `zone` say where it runs, if that is known.
    """

    def __init__(
        self, mds: MdsClient, health: PeerHealth, clock: Clock, client: str, *, node: str = "", zone: str = ""
    ) -> None:
        self._mds = mds
        self._node = node
        self._zone = zone
        self.health = health
        self.reachability = ReachabilityReporter(client, health, clock)
        self._clock = clock
        self._routes: dict[int, Route] = {}
        self._background = TaskSet()
        self.on_change: list[Callable[[Route], None]] = []

    def route(self, group: int) -> Route:
        route = self._routes.get(group)
        if route is None:
            route = self._routes[group] = Route(group)
        return route

    def redirect(self, route: Route, sender: int, leader: int) -> bool:
        """Record that `sender` named `leader` as the leader. Return whether the request can be sent there now."""
        if leader in (0, sender) or leader not in route.members:
            return False
        route.leader = leader
        return not self.health.is_avoided(route.members[leader])

    def search(self, route: Route, pool: ChannelPool) -> asyncio.Task[None]:
        """Return the running leader search for the copyset, starting one if necessary.

        The task never fails. Wait for it with `asyncio.wait`, so that cancelling one waiter does not cancel it for the
        others.
        """
        if route.search is None or route.search.done():
            route.search = asyncio.get_running_loop().create_task(self._search(route, pool))
        return route.search

    async def load(self, route: Route, pool: ChannelPool) -> None:
        """Fetch the copyset's members from the MDS. Raise CurveError if the MDS does not reply in time."""
        route.refreshed_at = self._clock.monotonic()
        pool_id, copyset_id = split_group(route.group)
        request = mds_pb2.GetCopysetsRequest(
            pool_id=pool_id, copyset_ids=[copyset_id], node=self._node, zone=self._zone
        )
        reply = await self._mds.topology.GetCopysets(request, timeout=REFRESH_TIMEOUT)
        if reply.lost_ids:
            route.is_lost = True
            route.members = {}
            route.near = {}
            route.leader = 0
            self._notify(route)
        # The loss is permanent, even if this reply is older or comes from a backup of the metadata.
        if route.is_lost:
            return
        for copyset in reply.copysets:
            members = {m.chunkserver_id: m.address for m in copyset.members if m.address}
            if not members:
                continue
            before = route.members
            route.members = members
            route.near = {
                m.chunkserver_id: SAME_NODE if m.same_node else SAME_ZONE
                for m in copyset.members
                if m.address and (m.same_node or m.same_zone)
            }
            if route.leader not in members:
                route.leader = copyset.leader if copyset.leader in members else 0
            for member_id, address in members.items():
                # The member has moved, which also concerns the other copysets that it belongs to.
                if before.get(member_id, address) != address:
                    self._background.spawn(self._update_address(route, member_id, before[member_id], address, pool))
            if before and before != members:
                self._notify(route)

    async def _update_address(self, source_route: Route, member_id: int, old: str, new: str, pool: ChannelPool) -> None:
        """Update a member's address in every route, if the old address no longer responds.

        When a pod restarts with a new IP address, requests to the old one time out. This way only one copyset pays for
        that timeout. An old address that still works is kept, because the MDS's information may be stale or restored
        from a backup.
        """
        # `reachability.pools` has the pools that are still open. A query through a closed one would prove nothing.
        if pool in self.reachability.pools and await self._query_leader(source_route, member_id, old, pool) is None:
            for route in list(self._routes.values()):
                if route.members.get(member_id) == old:
                    route.members = {**route.members, member_id: new}
                    self._notify(route)

    def _notify(self, route: Route) -> None:
        for listener in list(self.on_change):
            listener(route)

    async def close(self) -> None:
        tasks = [r.search for r in self._routes.values() if r.search is not None] + list(self._background)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.reachability.close()

    async def _search(self, route: Route, pool: ChannelPool) -> None:
        """Ask all members for the leader and update the route. Report a leader that only the others can reach."""
        before = route.leader
        if self._clock.monotonic() - route.refreshed_at >= REFRESH_INTERVAL:
            refresh = self._background.spawn(self._refresh(route, pool))
            # The MDS may be unavailable or out of date, so wait for it only if there are no known members to query.
            if not route.members:
                await asyncio.wait({refresh})
        members = self._query_all(route, pool)
        pending = set(members)
        # `reached` collects the members that have replied, and `named` says whether one of them knew a leader.
        reached = set[int]()
        named = False
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            reached.update(members[task] for task in done if task.result() is not None)
            named = self._adopt_leader(route, (task.result() for task in done)) or named
            if named and route.leader != before:
                # A new leader was found, so the remaining replies are not needed.
                break
        if route.leader != before:
            self._notify(route)
        elif named and route.leader not in reached:
            # The others still name a leader that has not replied to this client, which suggests a partial partition.
            self._background.spawn(
                self.reachability.on_search_result(route, reached, pool, lambda pool: self._probe_members(route, pool))
            )

    def _query_all(self, route: Route, pool: ChannelPool) -> dict[asyncio.Task[LeaderReply | None], int]:
        """Start a leader query to every member, and return a map from each task to its member ID."""
        return {
            self._background.spawn(self._query_leader(route, member_id, address, pool)): member_id
            for member_id, address in route.members.items()
        }

    async def _probe_members(self, route: Route, pool: ChannelPool) -> set[int]:
        """Return the IDs of the members that reply to a leader query."""
        members = self._query_all(route, pool)
        await asyncio.gather(*members)
        return {member_id for task, member_id in members.items() if task.result() is not None}

    def _adopt_leader(self, route: Route, replies: Iterable[LeaderReply | None]) -> bool:
        """Set the route's leader from the members' replies, trusting the highest Raft term.

        Return whether one was set.

        Replies with an older term than the cached one are ignored.
        """
        adopted = False
        for reply in replies:
            if reply is None or reply.leader not in route.members or reply.term < route.term:
                continue
            # A term has at most one leader, so replies with the same term cannot conflict.
            route.term = reply.term
            route.leader = reply.leader
            adopted = True
        return adopted

    async def _refresh(self, route: Route, pool: ChannelPool) -> None:
        with contextlib.suppress(CurveError):
            await self.load(route, pool)

    async def _query_leader(self, route: Route, member_id: int, address: str, pool: ChannelPool) -> LeaderReply | None:
        """Ask one member for the leader and update its health. Return None if there is no usable reply."""
        try:
            reply = await pool.channel(address).call(
                MessageType.GET_LEADER, msgspec.msgpack.encode({"group": route.group}), timeout=QUERY_TIMEOUT
            )
            leader_reply = msgspec.msgpack.decode(reply.meta, type=LeaderReply)
        except Unavailable, DeadlineExceeded:
            self.health.record_probe_failure(address)
            return None
        except CurveError, msgspec.MsgspecError:
            self.health.record_probe_reply(address)
            return None
        self.health.record_probe_reply(address)
        if leader_reply.leader == member_id:
            # The member is alive and is the leader. Even if it is slow, no other member can serve requests, so stop
            # avoiding it.
            self.health.record_success(address)
        return leader_reply
