"""A process's connection to one Curve cluster, shared by all volumes and file systems that it opens."""

from collections.abc import Callable

from curve_storage.client.config import ClientConfig, client_name
from curve_storage.client.peer_health import PeerHealth
from curve_storage.client.routing import DISTANCES, Router
from curve_storage.clock import Clock, SystemClock
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.wire.channel import ChannelPool


class Cluster:
    """The MDS client and the routing state for one cluster.

    Attributes:
        mds: gRPC stubs that follow the MDS leader.
        health: Which chunkservers and metaservers are responding.
        router: The members and the leader of each copyset.
        read_bytes: The bytes of volumes that were read from servers at each of `routing.DISTANCES`, if `node` is set.
    """

    def __init__(
        self,
        config: ClientConfig,
        *,
        clock: Clock | None = None,
        deadline: float = 10.0,
        mds: MdsClient | None = None,
        host: str = "",
        node: str = "",
        zone: str = "",
    ) -> None:
        """Prepare the connection. Nothing is sent until it is first used.

        Args:
            deadline: The default timeout of MDS calls, in seconds.
            host: This machine's ID, by which the MDS distinguishes it from another machine with the same node name.
            node: The name of this node. With it, volumes are read from the nearest replica. No other process with the
                same `host` may then write to a volume while this one reads it (see `block.client.nearest_reads`).
            zone: The zone of this node, if it is known.
        """
        self.config = config
        self.host = host
        self.node = node
        self.read_bytes = [0] * len(DISTANCES)
        self.clock: Clock = clock or SystemClock()
        self.mds = mds or MdsClient(list(config.mds), tls=config.tls, deadline=deadline)
        self.health = PeerHealth(self.clock)
        self.router = Router(self.mds, self.health, self.clock, client_name(), node=node, zone=zone)

    def channels(self, token: Callable[[], bytes]) -> ChannelPool:
        """Create a pool of data-plane connections. `token` is called to get the current capability token."""
        return ChannelPool(
            token=token, client=client_name(), tls=self.config.tls, socket_directory=self.config.socket_directory
        )

    def read_bytes_by_distance(self) -> dict[str, int]:
        return dict(zip(DISTANCES, self.read_bytes, strict=True))

    async def close(self) -> None:
        await self.router.close()
        await self.mds.close()
