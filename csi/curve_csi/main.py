"""`curve-csi controller|node|all`: serve the CSI services of one driver or both, each on its own Unix socket.

The two drivers are `block` and `fs`. In the controller role, the process talks to the cluster (`_cluster`), and may
also recover pods from lost nodes and reconcile replications. In the node role, it talks to the node's volume host
(`_host`), and may also register with the kubelet. In either role, it may request and renew its own certificate.
"""

import asyncio
import os
import signal
import sys
from functools import partial
from typing import cast

import uvloop
from grpc import aio

from curve_csi.auto_restore.controller import AutoRestore
from curve_csi.block import driver as block
from curve_csi.fs import driver as fs
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.claim_recorder import ClaimRecorder
from curve_csi.kube.node_certificate import NodeCertificate
from curve_csi.kube.nodes import create_node_directory
from curve_csi.options import Options, parse
from curve_csi.proto import csi_pb2_grpc
from curve_csi.recovery.controller import create_recovery
from curve_csi.replication.controller import ReplicationController
from curve_csi.replication.guard import BlockGuard, SharedGuard
from curve_csi.server.identity import IdentityService
from curve_csi.server.interceptor import CsiInterceptor
from curve_csi.server.registration import Registration, log_until_registered
from curve_csi.spec import topology
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_storage.client import node_certificate
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig, load_client_config
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.rpc.caller_identity import ADMINISTRATOR, Caller, CallerRole
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint

DRIVERS = {"block": block.SERVICES, "fs": fs.SERVICES}
PROBE_TIMEOUT = 5.0
log = logs.get("curve_csi.main")


def socket_of(endpoint: str) -> str:
    """Return the socket path in a `unix:` endpoint."""
    path = endpoint.removeprefix("unix:")
    return "/" + path.lstrip("/") if path.startswith("//") else path


class Driver:
    """The servers, clients and background tasks of a driver process, which start and stop together.

    The two drivers can share a process, which halves their memory use.
    """

    def __init__(self, options: Options) -> None:
        self._options = options
        self._nodes = create_node_directory(options.nodes)
        self._servers: list[aio.Server] = []
        self._cluster: Cluster | None = None
        self._kube: KubeClient | None = None
        self._host: VolumeHostClient | None = None
        self._http: HttpEndpoint | None = None
        self._registrations: list[Registration] = []
        self._certificate: NodeCertificate | None = None
        self._background_tasks: list[asyncio.Task[None]] = []
        # Every replication needs block volumes, so the block driver's process handles the PVCs of both drivers.
        # `kind` is also "block" in a process that serves both.
        self._is_replicating = bool(options.replication_namespace) and options.kind == "block"

    async def start(self) -> None:
        options = self._options
        if options.role in ("controller", "all"):
            self._cluster = Cluster(self._load_client_config())
            # `recover` has the names, by kind, of the drivers whose pods are recovered. `ClaimRecorder` saves what is
            # needed to recreate their PVCs in the annotations of the PersistentVolumes.
            if options.recover:
                self._background_tasks.append(asyncio.create_task(create_recovery(options, self._cluster).run()))
                kube = KubeClient(DirectConnection(credentials.in_cluster_or_kubeconfig()))
                self._background_tasks.append(asyncio.create_task(ClaimRecorder(kube, options.recover.values()).run()))
            # `cluster_resource` names a CurveCluster. With it, `AutoRestore` fills new PVCs from the backups that its
            # `spec.backup.restoreFrom` names.
            if self._is_replicating or options.cluster_resource:
                self._kube = KubeClient(DirectConnection(credentials.in_cluster_or_kubeconfig()))
            if self._kube is not None and self._is_replicating:
                drivers = {each.kind: each.driver for each in options.for_each_driver()}
                replications = ReplicationController(self._kube, self._cluster, options.replication_namespace, drivers)
                self._background_tasks.append(asyncio.create_task(replications.run()))
        if options.role in ("node", "all"):
            self._host = VolumeHostClient(options.volumehost)
        # `signer` names the Kubernetes certificate signer from which to request this process's certificate.
        if options.signer:
            assert options.client is not None
            self._certificate = NodeCertificate(
                KubeClient(DirectConnection(credentials.in_cluster(), short_lived=True)),
                ADMINISTRATOR if options.role == "controller" else Caller(CallerRole.NODE, options.node),
                options.signer,
                options.client,
                options.certificate,
            )
            self._background_tasks.append(asyncio.create_task(self._certificate.run()))
        for each in options.for_each_driver():
            await self._serve(each)
            await self._register(each)
        if options.http:
            host, _, port = options.http.rpartition(":")
            self._http = HttpEndpoint(
                host,
                int(port),
                metrics.registry(),
                health=lambda: None,  # The process is healthy whenever it answers.
                ready=self._readiness_problem,
                credentials=CredentialFiles(self._find_tls_files),
            )
            await self._http.start()

    def _find_tls_files(self) -> list[TlsFiles | None]:
        """Return the files with which this process, or on a node the volume host, connects to the cluster."""
        return [] if self._options.client is None else [self._load_client_config().tls]

    def _load_client_config(self) -> ClientConfig:
        """Load the client configuration. With a signer, the requested certificate replaces the one that it names."""
        options = self._options
        environ = {node_certificate.DIRECTORY_VARIABLE: str(options.certificate)} if options.signer else {}
        return load_client_config(options.client, environ)

    async def _serve(self, options: Options) -> None:
        """Start the gRPC services of one driver, and their background tasks."""
        services = DRIVERS[options.kind]
        server = create_server(interceptors=[CsiInterceptor()])
        if self._cluster is not None:
            controller, background_tasks = services.controller(options, self._cluster, self._nodes)
            self._background_tasks += [asyncio.create_task(background_task()) for background_task in background_tasks]
            if self._kube is not None and options.cluster_resource:
                restoring = AutoRestore(controller, self._kube, self._cluster, options)
                controller = cast(csi_pb2_grpc.ControllerServicer, restoring)
            if self._kube is not None and self._is_replicating:
                # A guard intercepts the calls that concern replicated PVCs. It wraps `AutoRestore`, and so sees them
                # first, because replicated data is newer than a backup.
                kind = BlockGuard if options.kind == "block" else SharedGuard
                guard = kind(controller, self._kube, options.replication_namespace, self._cluster, options.driver)
                controller = cast(csi_pb2_grpc.ControllerServicer, guard)
            csi_pb2_grpc.add_ControllerServicer_to_server(controller, server)
            if services.add_snapshot_services:
                services.add_snapshot_services(server, options, self._cluster)
        if self._host is not None:
            node, background_tasks = services.node(options, self._host, self._nodes)
            self._background_tasks += [asyncio.create_task(background_task()) for background_task in background_tasks]
            csi_pb2_grpc.add_NodeServicer_to_server(node, server)
        snapshots = services.add_snapshot_services is not None
        identity = IdentityService(options.driver, self._ready, topology=services.topology, snapshots=snapshots)
        csi_pb2_grpc.add_IdentityServicer_to_server(identity, server)
        listen(server, f"unix:{socket_of(options.endpoint)}")
        await server.start()
        self._servers.append(server)
        log.info(
            "the CSI driver started and is serving requests",
            role=options.role,
            endpoint=options.endpoint,
            driver=options.driver,
        )

    async def _register(self, options: Options) -> None:
        """Offer one driver to the kubelet in each registration directory."""
        socket_for_kubelet = str(options.kubelet / "plugins" / options.driver / "csi.sock")
        registrations = [
            Registration(directory, options.driver, socket_for_kubelet) for directory in options.registration
        ]
        self._registrations += registrations
        for registration in registrations:
            await registration.open()
            keep_registered = registration.keep_registered(partial(self._segments, options))
            self._background_tasks.append(asyncio.create_task(keep_registered))
        if registrations:
            self._background_tasks.append(asyncio.create_task(log_until_registered(registrations)))

    def _readiness_problem(self) -> str | None:
        """Return why the pod is not ready, or None. Only a missing certificate makes it unready."""
        return self._certificate.problem if self._certificate is not None else None

    async def _segments(self, options: Options) -> dict[str, str]:
        """Return this node's topology labels, which CSI calls *segments*."""
        if not DRIVERS[options.kind].topology:
            return {}
        return topology.segments(await self._nodes.labels(options.node), options.driver)

    async def _ready(self) -> bool:
        """Answer the CSI Probe call: return whether the MDS or the volume host, whichever this role needs, responds."""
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
        await asyncio.gather(*(server.stop(grace=5) for server in self._servers))
        if self._http is not None:
            await self._http.stop()
        await self._nodes.close()
        if self._kube is not None:
            await self._kube.close()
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
        options = parse(sys.argv[1:])
        logs.configure(options.log_level, "curve-csi", options.node or os.uname().nodename)
        uvloop.run(serve(options))
    except CurveError as error:
        print(f"curve-csi: {error}", file=sys.stderr)
        raise SystemExit(2) from error
