"""`curve-csi controller|node|all`: serve the CSI services of one driver on a Unix socket."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import uvloop
from grpc import aio

from curve_csi.block import driver as block
from curve_csi.fs import driver as fs
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.node_certificate import NodeCertificate
from curve_csi.kube.nodes import create_node_directory
from curve_csi.options import Options, parse
from curve_csi.proto import csi_pb2_grpc
from curve_csi.recovery import controller as rounds
from curve_csi.server.identity import IdentityService
from curve_csi.server.interceptor import CsiInterceptor
from curve_csi.server.registration import Registration, log_until_registered
from curve_csi.snapshots import restore_claims
from curve_csi.spec import topology
from curve_kube import client, credentials
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.config import load
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.rpc.server import create_server, listen
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.http import HttpEndpoint

DRIVERS = {"block": block.SERVICES, "fs": fs.SERVICES}
PROBE_TIMEOUT = 5.0
log = logs.get("curve_csi.main")


def socket_of(endpoint: str) -> str:
    """Return the socket path in a `unix:` endpoint."""
    path = endpoint.removeprefix("unix:")
    return "/" + path.lstrip("/") if path.startswith("//") else path


class Driver:
    """The servers, clients and background tasks of one driver process, which start and stop together."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._nodes = create_node_directory(options.nodes)
        self._servers: list[aio.Server] = []
        self._services = DRIVERS[options.kind]
        self._cluster: Cluster | None = None
        self._host: VolumeHostClient | None = None
        self._http: HttpEndpoint | None = None
        self._registrations: list[Registration] = []
        self._certificate: NodeCertificate | None = None
        self._background_tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        options = self._options
        nodes = self._nodes
        server = create_server(interceptors=[CsiInterceptor()])
        if options.role in ("controller", "all"):
            assert options.client is not None
            self._cluster = Cluster(load(ClientConfig, options.client))
            controller, background_tasks = self._services.controller(options, self._cluster, nodes)
            self._background_tasks += [asyncio.create_task(background_task()) for background_task in background_tasks]
            if options.recover:
                self._background_tasks.append(asyncio.create_task(rounds.create_recovery(options, self._cluster).run()))
            csi_pb2_grpc.add_ControllerServicer_to_server(controller, server)
            if self._services.add_snapshot_services:
                self._services.add_snapshot_services(server, options, self._cluster)
        if options.role in ("node", "all"):
            self._host = VolumeHostClient(options.volumehost)
            node, background_tasks = self._services.node(options, self._host, nodes)
            self._background_tasks += [asyncio.create_task(background_task()) for background_task in background_tasks]
            csi_pb2_grpc.add_NodeServicer_to_server(node, server)
        if options.signer:
            assert options.client is not None
            self._certificate = NodeCertificate(
                client.RestClient(credentials.in_cluster(), short_lived=True),
                options.node,
                options.signer,
                options.client,
                options.certificate,
            )
            self._background_tasks.append(asyncio.create_task(self._certificate.run()))
        snapshots = self._services.add_snapshot_services is not None
        identity = IdentityService(options.driver, self._ready, topology=self._services.topology, snapshots=snapshots)
        csi_pb2_grpc.add_IdentityServicer_to_server(identity, server)
        listen(server, f"unix:{socket_of(options.endpoint)}")
        await server.start()
        self._servers.append(server)
        for directory in options.registration:
            seen = options.kubelet_endpoint or str(options.kubelet / "plugins" / options.driver / "csi.sock")
            registration = Registration(directory, options.driver, seen)
            self._registrations.append(registration)
            await registration.open()
            self._background_tasks.append(asyncio.create_task(registration.keep_registered(self._segments)))
        if self._registrations:
            self._background_tasks.append(asyncio.create_task(log_until_registered(self._registrations)))
        if options.http:
            host, _, port = options.http.rpartition(":")
            self._http = HttpEndpoint(host, int(port), metrics.registry(), lambda: None, self._readiness_problem)
            await self._http.start()
        log.info(
            "the CSI driver started and is serving requests",
            role=options.role,
            endpoint=options.endpoint,
            driver=options.driver,
        )

    def _readiness_problem(self) -> str | None:
        """Return why the pod is not ready, or None. Only a missing node certificate makes it unready."""
        return self._certificate.problem if self._certificate is not None else None

    async def _segments(self) -> dict[str, str]:
        if not self._services.topology:
            return {}
        return topology.segments(await self._nodes.labels(self._options.node), self._options.driver)

    async def _ready(self) -> bool:
        try:
            if self._cluster is not None:
                await self._cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=PROBE_TIMEOUT)
            if self._host is not None:
                await self._host.info(PROBE_TIMEOUT)
        except CurveError as error:
            log.warning("driver is not ready: the MDS or the volume host is unreachable", error=str(error))
            return False
        return True

    async def stop(self) -> None:
        for background_task in self._background_tasks:
            background_task.cancel()
            await asyncio.wait([background_task])
        for registration in self._registrations:
            await registration.close()
        for server in self._servers:
            await server.stop(grace=5)
        if self._http is not None:
            await self._http.stop()
        await self._nodes.close()
        if self._cluster is not None:
            await self._cluster.close()
        if self._host is not None:
            await self._host.close()


async def serve(options: Options) -> None:
    """Run the driver until SIGTERM or SIGINT."""
    driver = Driver(options)
    await driver.start()
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    await ended.wait()
    await driver.stop()


def main() -> None:
    try:
        if sys.argv[1:2] == [restore_claims.COMMAND]:
            uvloop.run(restore_claims.run(sys.argv[2:]))
            return
        options = parse(sys.argv[1:])
        logs.configure(options.log_level, "curve-csi", options.node or os.uname().nodename)
        uvloop.run(serve(options))
    except CurveError as error:
        print(f"curve-csi: {error}", file=sys.stderr)
        raise SystemExit(2) from error
