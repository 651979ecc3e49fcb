"""A fake Curve cluster for operator tests, with fake kubelets and a fake MDS on a control plane without nodes.

The operator is real. It runs in the test process or as a subprocess, and talks to the fake MDS over gRPC with TLS.
"""

import asyncio
import base64
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import yaml

from curve_kube.client import KubeClient
from curve_kube.objects.core import ConfigMap, Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.components import snapshotclone
from curve_operator.controllers.cluster import image_checks
from curve_operator.model.observed import component_of
from curve_storage.errors import Aborted, NotFound
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import filesystems_pb2, filesystems_pb2_grpc, mds_pb2_grpc
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from tests.support.builds import CURRENT_BUILD, Build
from tests.support.control_plane import ControlPlane
from tests.support.kube_objects import list_manifests
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

LONG_AGO = "2020-01-01T00:00:00Z"
"""The time at which fake pods became ready, far enough back that the operator never waits for them to catch up."""
COPYSETS = 24
PROGRAM = """
import sys
from contextlib import suppress
from curve_operator import main
from curve_operator.model.settings import ClusterSettings
host = sys.argv.pop(1)
ClusterSettings.mds_host = lambda self, index: host
with suppress(ImportError):
    from curve_operator.controllers.cluster import earlier_data
    earlier_data.read_surveys = lambda settings, observed: None
main.main()
"""
"""A script that runs the operator with the fake MDS's address instead of cluster DNS.

It omits the Jobs that look for earlier data, which the fake kubelets cannot run. The previous build may not have them.
"""


class FakeMds:
    """A fake MDS that retires a drained daemon immediately. Set `whole` to False to report a degraded copyset."""

    def __init__(self) -> None:
        self.whole = True
        self.level = LEVEL
        self.daemons: dict[str, pb.ChunkServer] = {}
        """The registered daemons by StatefulSet UID, because a recreated StatefulSet stands for an empty disk."""
        self._pools: dict[str, pb.Pool] = {}

    def register(self, uid: str, address: str, config: Mapping[str, Any], *, meta: bool) -> None:
        self.daemons[uid] = pb.ChunkServer(
            id=self.daemons[uid].id if uid in self.daemons else len(self.daemons) + 1,
            admin=self.daemons[uid].admin if uid in self.daemons else pb.ADMIN_STATE_READWRITE,
            address=address,
            server=config["server"],
            zone=config["zone"],
            pool=config["pool"],
            kind=pb.POOL_KIND_META if meta else pb.POOL_KIND_BLOCK,
            online=pb.ONLINE_STATE_ONLINE,
            last_heartbeat_ms=1,
            capacity=1 << 40,
            copysets=COPYSETS,
            format_percent=100,
        )

    async def GetStatus(self, request: Any, context: Any) -> pb.StatusReply:
        for pool in self._pools.values():
            pool.copysets_healthy = pool.copysets - (not self.whole)
        pools = list(self._pools.values())
        return pb.StatusReply(
            cluster_id="c-1",
            health="healthy" if self.whole else "degraded",
            pools=pools,
            copysets=sum(pool.copysets for pool in pools),
            copysets_available=sum(pool.copysets for pool in pools),
            copysets_healthy=sum(pool.copysets_healthy for pool in pools),
            feature_level=pb.FeatureLevel(level=self.level),
        )

    async def ListChunkServers(self, request: Any, context: Any) -> pb.ListChunkServersReply:
        return pb.ListChunkServersReply(chunkservers=self.daemons.values())

    async def CreatePool(self, request: pb.CreatePoolRequest, context: Any) -> pb.PoolReply:
        pool = pb.Pool(name=request.name, replicas=request.replicas, kind=request.kind, copysets_crowded=0)
        pool.copysets = COPYSETS
        return pb.PoolReply(pool=self._pools.setdefault(pool.name, pool))

    async def SetChunkServerState(self, request: pb.SetChunkServerStateRequest, context: Any) -> pb.Empty:
        daemon = next(each for each in self.daemons.values() if each.id == request.chunkserver_id)
        if request.admin != pb.ADMIN_STATE_READWRITE:
            daemon.admin = pb.ADMIN_STATE_RETIRED
            daemon.copysets = 0
        return pb.Empty()

    async def List(self, request: Any, context: Any) -> filesystems_pb2.ListReply:
        return filesystems_pb2.ListReply()

    async def ListDirectory(self, request: Any, context: Any) -> pb.ListDirectoryReply:
        return pb.ListDirectoryReply()

    def __getattr__(self, method: str) -> Callable[[Any, Any], Awaitable[None]]:
        async def unknown(request: Any, context: Any) -> None:
            raise NotImplementedError(method)

        return unknown


class FakeCluster:
    """The CurveCluster named `curve` in a namespace, with fake kubelets and a fake MDS.

    Attributes:
        host: The address on which the fake MDS listens.
        restarts: For each restart, the (component, node or pod) pairs that were unavailable at the same time.
        may_start: Decides whether pods of a component are allowed to start.
    """

    def __init__(self, kube: KubeClient, namespace: str, directory: Path) -> None:
        self.kube = kube
        self.namespace = namespace
        self.directory = directory
        self.host = f"127.{random.randrange(100, 250)}.{random.randrange(250)}.1"
        self.mds = FakeMds()
        self.restarts: list[set[tuple[str, str]]] = []
        self.may_start: Callable[[str], bool] = lambda role: True
        self.away: set[tuple[str, str]] = set()
        self._ran: dict[tuple[str, str], tuple[str, str]] = {}
        self._started = 0

    async def apply(self, spec: Mapping[str, Any]) -> None:
        metadata = {"name": "curve", "namespace": self.namespace}
        await self.kube.apply(
            CurveCluster, {"apiVersion": names.API, "kind": names.KIND, "metadata": metadata, "spec": spec}, "test"
        )

    async def resource(self) -> dict[str, Any]:
        found = await self.kube.get_manifest(CurveCluster, "curve", self.namespace)
        assert found is not None
        return found

    async def until(
        self, done: Callable[[Any], Any], step: Callable[[], Awaitable[Any]] | None = None, seconds: float = 120
    ) -> Any:
        """Wait until the status is for the current generation and satisfies `done`, then return it.

        If `step` is given, it is awaited between polls instead of sleeping.
        """
        deadline = time.monotonic() + seconds
        while True:
            await (step() if step else asyncio.sleep(0.3))
            found = await self.resource()
            status = found.get("status") or {}
            if status.get("observedGeneration") == found["metadata"]["generation"] and done(status):
                return status
            shown = {key: status.get(key) for key in ("phase", "health", "ready", "message", "waitingFor")}
            if time.monotonic() >= deadline:
                raise WaitTimeout(shown)

    async def forget_gone(self) -> None:
        """Forget deleted pods, so that scaling up again is not recorded as a restart of a pod with the same name."""
        there = {_identity(pod) for pod in await list_manifests(self.kube, Pod, self.namespace)}
        self._ran = {each: domain for each, domain in self._ran.items() if each in there}

    async def kubelets(self) -> None:
        """Start pending pods forever. Each waits one extra poll, so that pods deleted together are seen together."""
        seen: set[str] = set()
        daemons = f"{names.LABEL_COMPONENT}!={image_checks.COMPONENT}"
        while True:
            await asyncio.sleep(0.05)
            pods = await list_manifests(self.kube, Pod, self.namespace, daemons, fields="status.phase=Pending")
            self.away = {_domain(pod) for pod in pods if _identity(pod) in self._ran}
            due = [
                pod
                for pod in pods
                if pod["metadata"]["uid"] in seen and self.may_start(component_of(from_manifest(Pod, pod)))
            ]
            if any(_identity(pod) in self._ran for pod in due):
                if (missing := await self._missing()) is None:
                    continue
                self.restarts.append(self.away | missing)
            for pod in due:
                # The pod may have been deleted in the meantime.
                with suppress(NotFound, Aborted):
                    await self._start(pod)
            seen = {pod["metadata"]["uid"] for pod in pods}

    async def _missing(self) -> set[tuple[str, str]] | None:
        """Return the failure domains of the desired pods that ran before but are not running or not yet recreated.

        Return None while a StatefulSet change is still unprocessed, because it may take down more pods.
        """
        before = await list_manifests(self.kube, StatefulSet, self.namespace)
        pods = await list_manifests(self.kube, Pod, self.namespace, fields="status.phase=Running")
        after = await list_manifests(self.kube, StatefulSet, self.namespace)
        acted = {each["metadata"]["uid"]: each["status"].get("observedGeneration") for each in before}
        if any(acted.get(each["metadata"]["uid"]) != each["metadata"]["generation"] for each in after):
            return None
        wanted = {
            (each["metadata"]["uid"], f"{each['metadata']['name']}-{index}")
            for each in after
            for index in range(each["spec"]["replicas"])
        }
        return {self._ran[each] for each in (wanted & self._ran.keys()) - set(map(_identity, pods))}

    async def _start(self, pod: Mapping[str, Any]) -> None:
        metadata = pod["metadata"]
        role = component_of(from_manifest(Pod, pod))
        self._started += 1
        # Nothing listens on this address.
        address = f"127.99.{self._started >> 8}.{self._started & 255}"
        if role in ("chunkserver", "metaserver"):
            files = await self.kube.get_manifest(ConfigMap, metadata["labels"][names.LABEL_DAEMON], self.namespace)
            if files is None:
                return
            config = yaml.load(files["data"][f"{role}.yaml"], Loader=yaml.CSafeLoader)
            self.mds.register(_identity(pod)[0], f"{address}:8200", config, meta=role == "metaserver")
        ready = [
            {"type": each, "status": "True", "lastTransitionTime": LONG_AGO} for each in ("ContainersReady", "Ready")
        ]
        body = {
            "metadata": {"uid": metadata["uid"]},
            "status": {"phase": "Running", "podIP": address, "conditions": ready},
        }
        await self.kube.patch(Pod, metadata["name"], self.namespace, body, subresource="status")
        # These daemons serve no I/O, so their restarts are not recorded.
        if role not in (names.FS_WORKER, snapshotclone.NAME):
            self._ran[_identity(pod)] = _domain(pod)

    async def serve(self) -> None:
        """Serve the fake MDS with the certificate that the operator issues, until cancelled."""
        while not (secret := await self.kube.get_manifest(Secret, "curve-mds-tls", self.namespace)):
            await asyncio.sleep(0.1)
        for name, text in secret["data"].items():
            (self.directory / name).write_bytes(base64.b64decode(text))
        server = create_server()
        mds: Any = self.mds
        mds_pb2_grpc.add_AdminServicer_to_server(mds, server)
        mds_pb2_grpc.add_NamespaceServicer_to_server(mds, server)
        mds_pb2_grpc.add_TopologyServicer_to_server(mds, server)
        filesystems_pb2_grpc.add_FilesystemsServicer_to_server(mds, server)
        files = TlsFiles(ca=self.directory / "ca.crt", cert=self.directory / "tls.crt", key=self.directory / "tls.key")
        listen(server, f"{self.host}:6700", files)
        await server.start()
        try:
            await asyncio.Event().wait()
        finally:
            await server.stop(None)

    @asynccontextmanager
    async def operator(self, identity: str, image: str, build: Build = CURRENT_BUILD) -> AsyncIterator[Operator]:
        """Run the operator as a subprocess for this namespace."""
        (port,) = free_ports(1)
        options = {"image": image, "http": f"127.0.0.1:{port}"}
        options |= {"namespace": self.namespace, "lease-namespace": self.namespace}
        command = [sys.executable, "-c", PROGRAM, self.host, *(f"--{key}={text}" for key, text in options.items())]
        environment = {**build.environment, "POD_NAME": identity}
        with (self.directory / f"{identity}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=log, stderr=log)
        try:
            yield Operator(process, port)
        finally:
            with suppress(ProcessLookupError):
                # SIGTERM makes the operator release its Lease.
                process.send_signal(signal.SIGTERM)
            await process.wait()


class Operator:
    """An operator subprocess and its HTTP port."""

    def __init__(self, process: asyncio.subprocess.Process, port: int) -> None:
        self.process = process
        self.port = port

    async def assert_still_running(self) -> None:
        """Assert that the operator is still running two seconds from now."""
        await asyncio.sleep(2)
        assert self.process.returncode is None, "the operator has ended"


def _identity(pod: Mapping[str, Any]) -> tuple[str, str]:
    return pod["metadata"]["ownerReferences"][0]["uid"], pod["metadata"]["name"]


def _domain(pod: Mapping[str, Any]) -> tuple[str, str]:
    role = component_of(from_manifest(Pod, pod))
    if role in ("etcd", "mds"):
        return role, pod["metadata"]["name"]
    required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    return role, required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0]


def settled(status: Any) -> bool:
    """Return whether a status shows a healthy cluster in which every daemon is ready and no rollout is active."""
    running, _, wanted = status["ready"].partition("/")
    conditions = {item["type"]: item for item in status["conditions"]}
    busy = conditions["Progressing"]["status"] == "True" and not status["waitingFor"]
    return (status["phase"], status["health"], running) == ("Ready", "Healthy", wanted) and not busy


@asynccontextmanager
async def fake_cluster(plane: ControlPlane, kube: KubeClient, directory: Path) -> AsyncIterator[FakeCluster]:
    """Run a fake cluster in a new namespace for the duration of the block."""
    cluster = FakeCluster(kube, f"pretended-{names.short_hash(str(directory))}", directory)
    plane.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": cluster.namespace}})
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(cluster.kubelets()), group.create_task(cluster.serve())]
        yield cluster
        for task in tasks:
            task.cancel()
