"""Assemble an object server from its storage backend, its data port and its HTTP endpoint.

The backend is either a local directory or a Curve volume. Several servers share a volume through `FailoverBackend`:
the *active* one has it attached and serves the objects, and the *standbys* redirect clients to that one.

Each part registers its cleanup in `_closing`, which runs in reverse order. The ports therefore close first, and the
requests in progress end before a directory's lock is released.
"""

import math
import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.clock import SystemClock
from curve_storage.fs.objectserver.config import ObjectServerConfig, VolumeConfig
from curve_storage.fs.objectserver.directory_backend import DirectoryBackend
from curve_storage.fs.objectserver.failover import FailoverBackend
from curve_storage.fs.objectserver.service import ObjectService, StorageBackend
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.objectstore.api import StoreSpace
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.units import MiB
from curve_storage.wire.channel import split_address
from curve_storage.wire.cleartext import count_accepted
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring, TokenVerifier

_MAX_INFLIGHT_REQUESTS: Final = 128
"""The maximum number of requests in progress. Further ones get the error `overloaded`, and the client retries."""
_MAX_INFLIGHT_BYTES: Final = 128 * MiB

log = logs.get("objectserver")


class ObjectServer:
    """One object server. The `cluster` argument creates the cluster connection that the volume backend needs."""

    def __init__(self, config: ObjectServerConfig, cluster: Callable[[ClientConfig], Cluster] = Cluster) -> None:
        self._config = config
        self._cluster = cluster
        self._closing = AsyncExitStack()
        self.failover: FailoverBackend | None = None
        self.port = 0

    async def start(self) -> None:
        """Open the backend and start listening.

        Raises:
            CurveError: The directory is missing or locked by another server, or an address is in use.
        """
        config = self._config
        keyring = None if config.keyring is None else Keyring.load(config.keyring)
        # A server with the directory backend has no MDS connection, so this clock stays at the machine's own time.
        clock = ClusterClock(SystemClock())
        verifier = None if keyring is None else TokenVerifier(keyring, clock)
        server = Server(
            verifier=verifier,
            tls=config.tls,
            max_inflight=_MAX_INFLIGHT_REQUESTS,
            max_inflight_bytes=_MAX_INFLIGHT_BYTES,
        )
        backend: StorageBackend
        disk: DirectoryBackend | None = None
        if config.volume is not None:
            backend = self.failover = self._create_failover(config.volume, keyring, clock)
            readiness = self.failover.readiness_problem
        else:
            assert config.data is not None
            backend = disk = DirectoryBackend(config.data)
            self._closing.callback(os.close, disk.lock())
            readiness = disk.health_problem
        service = ObjectService(backend)
        service.register(server)
        self._closing.push_async_callback(service.finish)
        if self.failover is not None:
            service.register_peers(server, self.failover.handle_peer_request)
            self._closing.push_async_callback(self.failover.close)
            self.failover.start()
            active = metrics.gauge("curve_objectserver_active", "1 while this server is the active one for its volume")
            # Only the active server has the store open and can report its space.
            active.set_function(lambda: backend.space() is not None)
        self.port = await server.start(*split_address(config.listen))
        self._closing.push_async_callback(server.stop)
        _export_space(backend)
        host, port = split_address(config.http)
        # A restart does not help against the outage of a volume's cluster, so only a directory can fail liveness.
        liveness = disk.health_problem if disk is not None else lambda: None
        credentials = CredentialFiles(lambda: [config.tls], keyring=config.keyring, count_cleartext=count_accepted)
        http = HttpEndpoint(host, port, metrics.registry(), liveness, readiness, credentials=credentials)
        await http.start()
        self._closing.push_async_callback(http.stop)
        log.info(
            "the object server started and is serving requests",
            port=self.port,
            data=config.volume.path if config.volume else str(config.data),
        )

    def _create_failover(self, volume: VolumeConfig, keyring: Keyring | None, clock: ClusterClock) -> FailoverBackend:
        cluster = self._cluster(ClientConfig(mds=volume.mds, tls=self._config.tls))
        self._closing.push_async_callback(cluster.close)
        # The second argument supplies the token for requests to other servers. Without a keyring, `bytes()` supplies an
        # empty one.
        channels = partial(cluster.channels, bytes if keyring is None else ClusterToken(keyring, clock))
        reference = pb.VolumeRef(path=volume.path, id=volume.id)
        address = self._config.advertise
        return FailoverBackend(
            cluster,
            channels,
            clock,
            volume=reference,
            address=address,
            service=volume.service,
            max_size=volume.max_size,
            allocation_unit=volume.allocation_unit,
        )

    async def hand_over(self) -> None:
        """Hand the volume over to a standby. Call this before `stop`, so that clients see no outage."""
        if self.failover is not None:
            await self.failover.hand_over()

    async def stop(self) -> None:
        """Stop the server and release its resources. This is also safe after a failed `start`."""
        await self._closing.aclose()


def _export_space(backend: StorageBackend) -> None:
    """Create the gauges for the store's space. They are NaN while this server does not know it."""

    def read(field: Callable[[StoreSpace], int]) -> float:
        space = backend.space()
        return math.nan if space is None else field(space)

    capacity = metrics.gauge("curve_objectserver_disk_capacity_bytes", "Total space for objects")
    capacity.set_function(lambda: read(lambda space: space.total))
    free = metrics.gauge("curve_objectserver_disk_free_bytes", "Free space for objects")
    free.set_function(lambda: read(lambda space: space.free))
    limit = metrics.gauge("curve_objectserver_disk_limit_bytes", "Capacity up to which the store can grow")
    limit.set_function(lambda: read(lambda space: space.limit))
