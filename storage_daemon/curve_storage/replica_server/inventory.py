"""Serve INVENTORY requests, with which a restored MDS learns what a copyset contains.

The *inventory* lists the copyset's segments or partitions, what it knows of each volume, and the feature level. Only
the leader replies, and its reply includes everything that was acknowledged before the request.
"""

from collections.abc import Awaitable, Callable, Mapping

import msgspec

from curve_storage.errors import CurveError, Internal, NotLeader, Unavailable
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.telemetry import logs
from curve_storage.wire.inventory import Inventory, InventoryRequest
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request

log = logs.get("inventory")


class InventoryService[MachineT]:
    """Answers the requests with which an MDS restored from a backup asks what a copyset contains.

    `take` collects that inventory from one replica and may raise CurveError.
    """

    def __init__(
        self,
        daemon: ReplicaDaemon,
        groups: Mapping[int, MachineT],
        take: Callable[[MachineT, InventoryRequest], Awaitable[Inventory]],
    ) -> None:
        self._daemon = daemon
        self._groups = groups
        self._take = take

    def register(self) -> None:
        self._daemon.server.handle(MessageType.INVENTORY, self._begin, scope="cluster")

    def _begin(self, request: Request) -> None:
        self._daemon.start(self._reply(request, msgspec.msgpack.decode(request.meta, type=InventoryRequest)))

    async def _reply(self, request: Request, query: InventoryRequest) -> None:
        try:
            request.reply(b"", msgspec.msgpack.encode(await self._inventory(query)))
        except CurveError as error:
            request.fail(error)
        except Exception as error:
            log.exception("failed to collect the inventory of a copyset", group=query.group)
            request.fail(Internal(f"{type(error).__name__}: {error}", todo="See this daemon's log"))

    async def _inventory(self, query: InventoryRequest) -> Inventory:
        host = self._daemon.host
        assert host is not None
        # Fail early without a replica. It is looked up again after the wait, during which it may be removed.
        self._machine(query.group)
        leader = host.status(query.group).leader
        if leader != host.member_id:
            raise NotLeader("this replica is not the leader of the copyset", leader=str(leader or ""))
        await host.read_barrier(query.group)
        inventory = await self._take(self._machine(query.group), query)
        inventory.level = self._daemon.level.number
        return inventory

    def _machine(self, group: int) -> MachineT:
        if group not in self._groups:
            raise Unavailable("this server has no replica of the copyset", where=f"copyset {group:#x}")
        return self._groups[group]
