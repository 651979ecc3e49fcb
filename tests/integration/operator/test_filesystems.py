"""Test the file system lifecycle on a real control plane, with real daemons that use the operator's configuration."""

import asyncio
import json
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from curve_csi.block import parameters
from curve_kube.client import KubeClient
from curve_kube.objects.core import ConfigMap, Secret, Service
from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Deployment, PodDisruptionBudget, StatefulSet
from curve_operator import names
from curve_operator.clients.mds import MdsConnection
from curve_operator.components import replica_server
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.controllers.filesystem.observe import connect as connect_cluster
from curve_operator.controllers.filesystem.reconcile import FilesystemReconciler
from curve_operator.kube.connection import connect
from curve_operator.model.daemon_config import merge
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.planning import scale_in
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client import node_certificate
from curve_storage.client.cluster import Cluster
from curve_storage.errors import InUse, PermissionDenied, Unavailable
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.mount.mount import FilesystemMount
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.units import CHUNK_SIZE, GiB
from testkit.docs.guides import Guides
from tests.support.cluster_edits import FILESYSTEM_EDITS
from tests.support.control_plane import ControlPlane, program
from tests.support.etcd_cluster import EtcdCluster
from tests.support.fake_kubelet import FakeKubelet
from tests.support.kube_objects import KINDS_BY_NAME, list_manifests
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600)]
FILESYSTEM = names.FILESYSTEM_KIND
ON_VOLUME = {"clusterName": "files", "objectServer": {"size": "1Gi"}}
ON_ONE_DIRECTORY = pytest.mark.parametrize(
    "site",
    [
        {
            "directories": [{"path": "/d", "size": "512Mi"}],
            "nodes": [{"name": "n0"}],
            "pools": [{"name": "default", "replicas": 1, "copysets": 1}],
        }
    ],
    indirect=True,
    ids=["one-directory"],
)


class FilesystemHarness:
    """A namespace with the cluster `files`, whose reconciles are driven by the test."""

    def __init__(self, kube: KubeClient, namespace: str, pods: FakeKubelet) -> None:
        self.kube = kube
        self.namespace = namespace
        self.pods = pods
        self._clusters = ClusterReconciler(kube, "curve:test", "test", lambda: True)
        self._filesystems = FilesystemReconciler(kube, "curve:test", "test", lambda: True)
        self._mds = MdsConnection()

    async def close(self) -> None:
        self.pods.close()
        for each in (self._clusters, self._filesystems, self._mds):
            await each.close()

    async def apply(self, kind: str, name: str, api: str = names.API, **fields: Any) -> None:
        metadata = {"name": name, "namespace": self.namespace}
        await self.kube.apply(
            KINDS_BY_NAME[kind], {"apiVersion": api, "kind": kind, "metadata": metadata, **fields}, "test"
        )

    async def delete(self, kind: str, name: str) -> None:
        await self.kube.delete(KINDS_BY_NAME[kind], name, self.namespace)

    async def until(self, kind: str, name: str, done: Callable[[Any], Any]) -> Any:
        """Reconcile until `done` accepts the resource's status, which is None once the resource is deleted."""
        status = None
        try:
            async with asyncio.timeout(180):
                while True:
                    await self.pods.sync()
                    await self._clusters.reconcile(self.namespace, "files")
                    for item in await list_manifests(self.kube, CurveFilesystem, self.namespace):
                        await self._filesystems.reconcile(self.namespace, item["metadata"]["name"])
                    found = await self.kube.get_manifest(KINDS_BY_NAME[kind], name, self.namespace)
                    status = found and found["status"]
                    if done(status):
                        return status
                    await asyncio.sleep(0.3)
        except TimeoutError:
            raise WaitTimeout(f"{kind} {name} stays so: {json.dumps(status, indent=1)}") from None

    async def cluster(self) -> Cluster:
        found = await self.kube.require(CurveCluster, "files", self.namespace)
        return await connect_cluster(self.kube, self._mds, parse_cluster(found, default_image=""))

    async def mount_as_node(self, administrator: Cluster, name: str, mount: pb.Mount) -> None:
        """Open a mount with a node certificate, before and after publishing to the node. The MDS keeps its record."""
        authority = parse_authority(await self.kube.get(Secret, "files-ca", self.namespace))
        assert authority is not None and administrator.config.tls is not None
        pair = tls.issue(authority, "node", [f"curve:node:{mount.node}"], datetime.now(UTC))
        directory = self.pods.directory
        node_certificate.store(directory / "node", pair.cert, pair.key)
        own = node_certificate.tls_files_with_fallback(administrator.config.tls, directory / "node")
        node = Cluster(administrator.config.model_copy(update={"tls": own}))
        with pytest.raises(PermissionDenied, match="not published"):
            await FilesystemMount.open(node, name, mount, 1, again=False)
        await administrator.mds.filesystems.Publish(pb.PublishRequest(name=name, add=[mount.node]))
        await (await FilesystemMount.open(node, name, mount, 1, again=False)).close()
        await node.close()

    async def over_provision(self) -> None:
        """Let the small pool accept the volumes of object stores."""
        roomy = {"spec": {"mds": {"config": {"over_provisioning": "20"}}}}
        await self.kube.patch(CurveCluster, "files", self.namespace, roomy)

    async def left(self, kind: type[KubeObject]) -> list[str]:
        found = await list_manifests(self.kube, kind, self.namespace, f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}")
        return [item["metadata"]["name"] for item in found if not item["metadata"].get("deletionTimestamp")]


@pytest.fixture
async def site(
    kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[FilesystemHarness]:
    """Create a cluster without block storage, unless the test passes `spec.storage` as the parameter."""
    storage = {"storage": request.param} if hasattr(request, "param") else {}
    namespace = f"site-{names.short_hash(str(tmp_path))}"
    kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    block = {"metadata": {"name": "curve-block"}, "provisioner": "block.csi.curve.io", "allowVolumeExpansion": True}
    kubernetes.apply({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", **block})
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    (tmp_path / "etcd").mkdir()
    with EtcdCluster(tmp_path / "etcd") as etcd:
        async with connect() as kube:
            pods = FakeKubelet(kube, namespace, tmp_path)
            # Replace cluster DNS. gRPC has its own resolver, so MDS host names are patched separately.
            resolve = socket.getaddrinfo
            suffix = f".{namespace}.svc"

            def resolved(host: Any, *more: Any, **named: Any) -> Any:
                service = isinstance(host, str) and host.endswith(suffix)
                return resolve(pods.service_address(host.removesuffix(suffix)) if service else host, *more, **named)

            monkeypatch.setattr(socket, "getaddrinfo", resolved)
            monkeypatch.setattr(ClusterSettings, "mds_host", lambda self, index: pods.address(f"files-mds-{index}"))
            made = FilesystemHarness(kube, namespace, pods)
            try:
                spec = {"nodes": ["n0"], "etcd": {"endpoints": list(etcd.endpoints)}, "mds": {"count": 1}}
                metaserver = {"pool": {"copysets": 1}, "config": {"reserve": "0"}}
                await made.apply(names.KIND, "files", spec={**spec, **storage, "metaserver": metaserver})
                yield made
            finally:
                await made.close()


@contextmanager
def s3_server(directory: Path, port: int, secret: str) -> Iterator[None]:
    command = [program("versitygw"), "--port", f"127.0.0.1:{port}", "--quiet", "--access", "me", "--secret", secret]
    with subprocess.Popen([*command, "posix", directory], stdout=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.kill()


@pytest.fixture
async def in_bucket(site: FilesystemHarness, tmp_path: Path) -> AsyncIterator[dict[str, Any]]:
    """Run an S3 server, and provide the spec of a file system in its bucket."""
    (port,) = free_ports(1)
    (tmp_path / "s3" / "bucket").mkdir(parents=True)
    await site.apply("Secret", "keys", "v1", stringData={"AWS_ACCESS_KEY_ID": "me", "AWS_SECRET_ACCESS_KEY": "secret"})
    s3 = {"bucket": "bucket", "endpoint": f"http://127.0.0.1:{port}", "secretRef": {"name": "keys"}}
    with s3_server(tmp_path / "s3", port, "secret"):
        yield {"clusterName": "files", "s3": s3}


def condition(status: Any, name: str) -> dict[str, str]:
    return next((item for item in status["conditions"] if item["type"] == name), {})


def ready(status: Any) -> bool:
    return bool(status["phase"] == "Ready")


def gone(status: Any) -> bool:
    return status is None


@pytest.mark.slow
async def test_metaserver_of_removed_node_is_drained_and_retired(
    site: FilesystemHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scale_in, "GRACE_PERIOD", timedelta(0))

    async def nodes(*wanted: str) -> None:
        spec = {"nodes": wanted, "metaserver": {"pool": {"replicas": 1, "copysets": 2}}}
        await site.kube.patch(CurveCluster, "files", site.namespace, {"spec": spec})

    await nodes("n0", "n1")
    status = await site.until(names.KIND, "files", lambda status: status["health"] == "Healthy")
    stays, goes = status["metaservers"]
    mds = (await site.cluster()).mds

    async def listed() -> Any:
        found = await mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())
        return next(item for item in found.chunkservers if item.id == goes["id"])

    async def moving(enabled: bool) -> None:
        await mds.schedule.SetScheduler(mds_pb2.SetSchedulerRequest(name="copyset", enabled=enabled))

    await moving(False)
    await nodes("n0")
    await site.until(names.KIND, "files", lambda status: "is draining" in status["metaservers"][1]["message"])
    assert ((await listed()).admin, (await listed()).copysets) == (mds_pb2.ADMIN_STATE_PENDING, 1)
    await nodes("n0", "n1")
    await site.until(names.KIND, "files", lambda status: not condition(status, "MetaserversRemoved"))
    assert (await listed()).admin == mds_pb2.ADMIN_STATE_READWRITE

    await moving(True)
    await nodes("n0")
    await site.until(
        names.KIND, "files", lambda status: len(status["metaservers"]) == 1 and status["health"] == "Healthy"
    )
    assert (await listed()).admin == mds_pb2.ADMIN_STATE_RETIRED
    left = [*await site.left(StatefulSet), *await site.left(ConfigMap)]
    assert left.count(stays["name"]) == 2 and goes["name"] not in left


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_second_pool_keeps_its_data_apart_and_comes_and_goes_without_touching_the_first(
    site: FilesystemHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scale_in, "GRACE_PERIOD", timedelta(0))
    blocks = {"default": b"fast" * 1024, "hdd": b"slow" * 1024}

    def is_settled(disks: int, pools: int, status: Any) -> bool:
        is_idle = status["health"] == "Healthy" and condition(status, "Progressing")["status"] == "False"
        return is_idle and (len(status["disks"]), len(status["pools"])) == (disks, pools)

    async def first_pool() -> tuple[list[str], list[Any]]:
        pods = await list_manifests(site.kube, Pod, site.namespace, f"{names.LABEL_POOL}=default")
        found = await mds.topology.ListCopysets(mds_pb2.ListCopysetsRequest(chunkserver_id=ssd["id"]))
        return [pod["metadata"]["uid"] for pod in pods], [(each.pool_id, each.epoch) for each in found.copysets]

    def stored_on(disk: Any) -> set[str]:
        files = (site.pods.directory / f"{disk['name']}-0-data/store/copysets").rglob("*")
        contents = [path.read_bytes() for path in files if path.is_file() and path.stat().st_size >= CHUNK_SIZE]
        return {pool for pool, block in blocks.items() if any(block in each for each in contents)}

    await site.over_provision()
    # By default a volume of one segment would be on one disk, and the removed disk might have nothing to move.
    striped = {"spec": {"mds": {"config": {"copysets_per_segment": "4"}}}}
    await site.kube.patch(CurveCluster, "files", site.namespace, striped)
    (ssd,) = (await site.until(names.KIND, "files", partial(is_settled, 1, 2)))["disks"]
    cluster = await site.cluster()
    mds = cluster.mds
    before = await first_pool()
    assert all(before)

    await set_hard_disks(site, 2)
    status = await site.until(names.KIND, "files", partial(is_settled, 3, 3))
    for pool, class_parameters in (("default", {}), ("hdd", {"pool": "hdd"})):
        chosen = parameters.parse(class_parameters).pool
        await mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=f"/{pool}", size=GiB, pool=chosen))
        volume = await BlockVolume.open(cluster, path=f"/{pool}", timeout=60)
        for chunk in range(4):
            await volume.write(chunk * CHUNK_SIZE, blocks[pool])
        await volume.close()
    await site.until(names.KIND, "files", lambda status: all(map(stored_on, status["disks"])))
    assert [stored_on(disk) for disk in status["disks"]] == [{"default"}, {"hdd"}, {"hdd"}]

    await set_hard_disks(site, 1)
    status = await site.until(names.KIND, "files", partial(is_settled, 2, 3))
    assert [stored_on(disk) for disk in status["disks"]] == [{"default"}, {"hdd"}]

    await set_hard_disks(site, 0)
    await site.until(names.KIND, "files", lambda status: "curve pool delete hdd" in status["disks"][1]["message"])
    deletion = mds_pb2.DeletePoolRequest(name="hdd")
    with pytest.raises(InUse, match="/hdd"):
        await mds.topology.DeletePool(deletion)
    for pool, block in blocks.items():
        volume = await BlockVolume.open(cluster, path=f"/{pool}", timeout=60)
        assert [bytes(await volume.read(chunk * CHUNK_SIZE, len(block))) for chunk in range(4)] == [block] * 4
        await volume.close()

    await mds.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path="/hdd"), force=True))
    log = site.pods.directory / f"{status['disks'][1]['name']}-0.log"
    async with asyncio.timeout(120):
        # The volume is removed in the background. The pool's replicas must then go too, although each is a leader.
        while log.read_text().count("replica removed") < 2:
            with suppress(InUse):
                await mds.topology.DeletePool(deletion)
            await asyncio.sleep(0.5)
    await site.until(names.KIND, "files", partial(is_settled, 1, 2))
    assert await first_pool() == before


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_file_system_waits_for_its_pool_and_stores_its_data_there(site: FilesystemHarness) -> None:
    await site.over_provision()
    await site.apply(FILESYSTEM, "shared", spec=merge(ON_VOLUME, {"objectServer": {"pool": "hdd"}}))
    await site.until(FILESYSTEM, "shared", lambda status: "there is no pool 'hdd'" in json.dumps(status))
    await set_hard_disks(site, 1)
    await site.until(FILESYSTEM, "shared", ready)
    request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(path=names.store_volume("shared")))
    assert (await (await site.cluster()).mds.namespace.GetVolume(request)).volume.pool == "hdd"


LOCAL_DISK = {"path": "/local", "size": "256Mi", "pool": "local"}
WITH_LOCAL_DISKS = {
    "directories": [LOCAL_DISK],
    "nodes": [{"name": "n0", "directories": [{"path": "/d", "size": "128Mi"}, LOCAL_DISK]}, {"name": "n1"}],
    "pools": [{"name": "default", "replicas": 1, "copysets": 1}, {"name": "local", "local": True}],
}


@pytest.fixture
def first_node_ready(kubernetes: ControlPlane) -> Iterator[None]:
    """Report the node n0 as ready, which no kubelet does here."""

    def set_conditions(*conditions: Any) -> None:
        patch = json.dumps({"status": {"conditions": conditions}})
        done = kubernetes.kubectl("patch", "node/n0", "--subresource=status", "--type=merge", f"--patch={patch}")
        assert done.returncode == 0, done.stderr

    set_conditions({"type": "Ready", "status": "True"})
    yield
    set_conditions()


@pytest.mark.slow
@pytest.mark.usefixtures("first_node_ready")
@pytest.mark.parametrize("site", [WITH_LOCAL_DISKS], indirect=True, ids=["local-disks"])
async def test_lost_local_disk_holds_up_nothing_and_is_replaced_after_it_is_declared_lost(
    site: FilesystemHarness, kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_server, "CATCH_UP_DELAY", timedelta(seconds=2))
    monkeypatch.setattr(scale_in, "GRACE_PERIOD", timedelta(0))
    kept, lost = (names.chunkserver_name("files", node, "/local") for node in ("n0", "n1"))
    block = b"data" * 1024
    until = partial(site.until, names.KIND, "files")

    def is_settled(health: str, status: Any) -> bool:
        return ready(status) and status["health"] == health and condition(status, "Progressing")["status"] == "False"

    def can_evict(daemon: str) -> bool:
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"{daemon}-0"}})
        address = f"/api/v1/namespaces/{site.namespace}/pods/{daemon}-0/eviction?dryRun=All"
        done = kubernetes.kubectl("create", "--raw", address, "-f", "-", text=eviction)
        assert not done.returncode or "disruption budget" in done.stderr, done.stderr
        return not done.returncode

    async def edit(**spec: Any) -> None:
        await site.kube.patch(CurveCluster, "files", site.namespace, {"spec": spec})

    async def write_new_volume(node: str) -> None:
        await mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=f"/{node}", size=GiB, pool=f"local@{node}"))
        volume = await BlockVolume.open(cluster, path=f"/{node}", timeout=60)
        await volume.write(0, block)
        await volume.close()

    await site.over_provision()
    await edit(mds={"config": {"heartbeat.offline_after": "40"}})
    await until(partial(is_settled, "Healthy"))
    cluster = await site.cluster()
    mds = cluster.mds
    for node in ("n0", "n1"):
        await write_new_volume(node)
        await mds.namespace.AttachVolume(
            mds_pb2.AttachVolumeRequest(volume={"path": f"/{node}"}, holder=holder_messages.for_node(node))
        )
    await until(lambda _: not can_evict(lost))

    site.pods.dead.add(lost)
    await site.pods.sync()
    shutil.rmtree(site.pods.directory / f"{lost}-0-data")
    status = await until(lambda status: status["copysets"]["available"] < status["copysets"]["total"])
    assert (status["health"], condition(status, "Ready")["status"]) == ("Degraded", "True")
    assert can_evict(lost)

    await edit(image="curve:next")
    status = await until(partial(is_settled, "Degraded"))
    assert condition(status, "Reconciling")["status"] == "False"
    pods = await list_manifests(site.kube, Pod, site.namespace, f"{names.LABEL_COMPONENT}=chunkserver")
    assert [pod["spec"]["containers"][0]["image"] for pod in pods] == ["curve:next"] * 3

    kubernetes.kubectl("cordon", "n0")
    try:
        await until(lambda _: can_evict(names.chunkserver_name("files", "n0", "/d")))
        assert not can_evict(kept)
        await mds.namespace.ReleaseVolume(
            mds_pb2.ReleaseVolumeRequest(volume={"path": "/n0"}, holder=holder_messages.for_node("n0"))
        )
        await until(lambda _: can_evict(kept))
    finally:
        kubernetes.kubectl("uncordon", "n0")

    await until(lambda status: "curve rescue" in str(status["reasons"]))
    await mds.topology.Rescue(mds_pb2.RescueRequest(disks=["n1"]))
    await until(lambda status: "has lost data of /n1" in str(status["reasons"]))
    await mds.namespace.ReleaseVolume(
        mds_pb2.ReleaseVolumeRequest(volume={"path": "/n1"}, holder=holder_messages.for_node("n1"))
    )
    await mds.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume={"path": "/n1"}, force=True))
    await until(lambda status: "retired" in condition(status, "LocalPoolsReady")["message"])
    site.pods.dead.clear()
    async with asyncio.timeout(120):
        await until(partial(is_settled, "Healthy"))
    await write_new_volume("n1")
    volume = await BlockVolume.open(cluster, path="/n0", timeout=60)
    assert bytes(await volume.read(0, len(block))) == block
    await volume.close()

    await edit(storage={"nodes": WITH_LOCAL_DISKS["nodes"][:1]})
    await until(lambda status: "has 1 volume(s)" in condition(status, "DisksRemoved")["message"])
    await mds.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume={"path": "/n1"}, force=True))
    await until(lambda status: is_settled("Healthy", status) and len(status["disks"]) == 2)


async def set_hard_disks(site: FilesystemHarness, count: int) -> None:
    """Give the cluster of `ON_ONE_DIRECTORY` the pool `hdd` with this many disks, or remove that pool from its spec."""
    pools = [{"name": "default", "replicas": 1, "copysets": 1}, {"name": "hdd", "replicas": 1, "copysets": 2}]
    added = [{"path": f"/hdd{number}", "size": "512Mi", "pool": "hdd"} for number in range(count)]
    storage = {"pools": pools if count else pools[:1], "directories": [{"path": "/d", "size": "512Mi"}, *added]}
    await site.kube.patch(CurveCluster, "files", site.namespace, {"spec": {"storage": storage}})


DISKS = [{"path": f"/d{number}", "size": "128Mi"} for number in range(3)]
FIRST_NODE = {"name": "n0", "directories": DISKS}


@pytest.mark.slow
@pytest.mark.parametrize(
    "site",
    [
        {
            "directories": DISKS[:1],
            "nodes": [FIRST_NODE],
            "pools": [{"name": "default", "copysets": 3}],
        }
    ],
    indirect=True,
    ids=["three-directories"],
)
async def test_growing_from_one_node_to_three_spreads_replicas_across_nodes(
    site: FilesystemHarness, in_bucket: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_server, "CATCH_UP_DELAY", timedelta(seconds=2))
    await site.apply(FILESYSTEM, "shared", spec=in_bucket)
    await site.until(FILESYSTEM, "shared", ready)
    await site.until(names.KIND, "files", lambda status: status["health"] == "Healthy")
    await quotas.create(await site.cluster(), "shared", "before", max_bytes=GiB)
    before = await lifecycle.usage(await site.cluster(), "shared")
    storage = {"nodes": [FIRST_NODE, {"name": "n1"}, {"name": "n2"}]}
    await site.kube.patch(CurveCluster, "files", site.namespace, {"spec": {"storage": storage}})
    status = await site.until(names.KIND, "files", lambda status: condition(status, "ZonesSpread")["status"] == "True")
    assert [item["node"] for item in status["metaservers"]] == ["n0", "n1", "n2"]
    nodes = {item["id"]: item["node"] for item in (*status["disks"], *status["metaservers"])}
    cluster = await site.cluster()
    found = await cluster.mds.topology.ListCopysets(mds_pb2.ListCopysetsRequest())
    assert [sorted(nodes[peer.chunkserver_id] for peer in each.members) for each in found.copysets] == [
        ["n0", "n1", "n2"]
    ] * 4
    assert before.files and await lifecycle.usage(cluster, "shared") == before


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_file_system_becomes_ready_after_every_accepted_spec_edit(
    site: FilesystemHarness, kubernetes: ControlPlane
) -> None:
    """Applies all edits together, then reverts them. Edits of `s3` are covered by the S3 credentials test."""
    kubernetes.apply(
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1}
    )
    edited: dict[str, Any] = {}
    for before, after, refused in FILESYSTEM_EDITS.values():
        if not refused and not before:
            edited = merge(edited, after)
    edited["objectServer"]["size"] = "2Gi"
    await site.over_provision()
    for generation, spec in enumerate(({}, edited, {}), 1):
        await site.apply(FILESYSTEM, "shared", spec=merge(ON_VOLUME, spec))
        status = await site.until(FILESYSTEM, "shared", partial(_has_ended, generation))
        assert condition(status, "Reconciled")["status"] == "True", status
        usage = await lifecycle.usage(await site.cluster(), "shared")
        assert bool(usage.max_bytes) == bool(spec)
        if spec:
            await site.until(FILESYSTEM, "shared", lambda status: status["metadataPartitions"] >= 2)


def _has_ended(generation: int, status: Any) -> bool:
    return bool(
        status["observedGeneration"] == generation
        and ready(status)
        and condition(status, "Progressing").get("status") != "True"
    )


async def test_file_system_in_s3_is_created_used_and_fully_deleted(
    site: FilesystemHarness, in_bucket: dict[str, Any], tmp_path: Path
) -> None:
    await site.apply(FILESYSTEM, "shared", spec={**in_bucket, "quota": {"size": "2Gi"}})
    await site.apply(FILESYSTEM, "empty", spec=in_bucket)
    status = await site.until(names.KIND, "files", lambda status: status["health"] == "Healthy")
    assert status["ready"] == "5/5" and condition(status, "Ready")["status"] == "True"
    assert sorted(item["zone"] for item in status["metaservers"]) == ["zone1", "zone2", "zone3"]
    await site.until(FILESYSTEM, "empty", ready)
    await site.until(FILESYSTEM, "shared", lambda status: ready(status) and not status["inUse"])
    cluster = await site.cluster()
    await site.until(FILESYSTEM, "shared", ready)
    assert (await lifecycle.usage(cluster, "shared")).max_bytes == 2 * GiB
    assert len(list((tmp_path / "s3").rglob("filesystem"))) == 2, "each file system has a marker object"

    await quotas.create(cluster, "shared", "claim", max_bytes=GiB)
    await site.mount_as_node(cluster, "shared", pb.Mount(id=7, node="n1", path="/mnt"))
    await site.delete(FILESYSTEM, "shared")
    status = await site.until(FILESYSTEM, "shared", lambda status: condition(status, "DeletionBlocked"))
    said = condition(status, "DeletionBlocked")["message"]
    assert "mounted at n1:/mnt" in said and "holds 1 files" in said, said
    assert condition(status, "Ready")["status"] == "True"
    await site.delete(names.KIND, "files")
    status = await site.until(names.KIND, "files", lambda status: condition(status, "DeletionBlocked"))
    assert "file system shared is in use" in status["message"] and status["filesystemsInUse"] == 1

    confirmed = {"metadata": {"annotations": {names.ANNOTATION_CONFIRM: "shared"}}}
    await site.kube.patch(CurveFilesystem, "shared", site.namespace, confirmed)
    await site.until(names.KIND, "files", gone)
    assert await list_manifests(site.kube, CurveFilesystem, site.namespace) == []
    for kind in (Service, ConfigMap, StatefulSet):
        assert await site.left(kind) == []


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_volume_backed_file_system_is_created_resized_and_fully_deleted(site: FilesystemHarness) -> None:
    reference = mds_pb2.VolumeRef(path="/object-stores/shared")

    async def sized(size: str) -> None:
        await site.apply(FILESYSTEM, "shared", spec={"clusterName": "files", "objectServer": {"size": size}})

    await site.over_provision()
    await sized("500Mi")
    status = await site.until(FILESYSTEM, "shared", lambda status: ready(status) and not status["notes"])
    cluster = await site.cluster()
    volumes = cluster.mds.namespace

    # Simulate a volume that a metadata restore has rediscovered, followed by its adoption.
    labels = {"object-store": "", "filesystem-id": ""}
    await volumes.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=reference, labels=labels))
    await volumes.RenameVolume(mds_pb2.RenameVolumeRequest(volume=reference, target_path="/away"))
    await site.until(FILESYSTEM, "shared", lambda status: "curve volume rename /away" in status["message"])
    await sized("2Gi")
    away = mds_pb2.VolumeRef(path="/away")
    await volumes.RenameVolume(mds_pb2.RenameVolumeRequest(volume=away, target_path=reference.path))
    await site.until(FILESYSTEM, "shared", ready)
    volume = (await volumes.GetVolume(mds_pb2.GetVolumeRequest(volume=reference))).volume
    assert (volume.id, volume.size, volume.labels["object-store"]) == (status["volumeId"], 2 * GiB, "shared")
    assert volume.holder.kind == mds_pb2.HOLDER_KIND_OBJECT_SERVER

    # The worker reports the store's space. The only disk is too small for the volume to grow.
    # The limit falls to the capacity only after the object server has tried to grow the volume.
    status = await site.until(
        FILESYSTEM, "shared", lambda status: GiB < status["space"]["capacityBytes"] == status["space"]["limitBytes"]
    )
    assert GiB < status["space"]["freeBytes"] < status["space"]["capacityBytes"]
    assert condition(status, "WorkerActive")["status"] == "True"
    assert condition(status, "SpaceAvailable")["reason"] == "PoolFull"

    await lifecycle.create(cluster, "guest", store=status["store"], options={})
    await site.until(FILESYSTEM, "shared", lambda status: "use the same object store: guest" in status["inUse"])
    await lifecycle.delete(cluster, "guest")

    await site.until(names.KIND, "files", lambda status: (status["volumes"], status["storeVolumes"]) == (1, 1))
    await site.delete(names.KIND, "files")
    # The object servers are killed, so the volume is still attached when it is deleted.
    await site.until(FILESYSTEM, "shared", gone)
    (trashed,) = (await volumes.ListTrash(mds_pb2.ListTrashRequest())).entries
    assert trashed.id == volume.id
    await site.until(names.KIND, "files", gone)
    for kind in (Service, Deployment, PodDisruptionBudget):
        assert await site.left(kind) == []


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_second_store_is_added_drained_and_deleted(
    site: FilesystemHarness, kubernetes: ControlPlane, tmp_path: Path
) -> None:
    async def until_stores(count: int) -> None:
        await site.until(
            FILESYSTEM, "shared", lambda status: len(status["stores"]) == count and not status["waitingFor"]
        )

    await site.over_provision()
    await site.apply(FILESYSTEM, "shared", spec=ON_VOLUME)
    await site.until(FILESYSTEM, "shared", ready)
    guides = Guides(program("kubectl"), kubernetes.kubeconfig, tmp_path)
    guides.follow("tune-a-file-system", "Add object stores", {"curve-system": site.namespace})
    await until_stores(2)
    cluster = await site.cluster()
    name = f"{1:016x}/object"
    async with lifecycle.admin_access(cluster, "shared") as (grant, _):
        await grant.stores(cluster).client(1).put(name, b"data")

    await site.kube.patch(CurveFilesystem, "shared", site.namespace, {"spec": {"objectServer": {"stores": 1}}})
    await until_stores(1)
    assert "shared-objects-1" not in await site.left(Deployment)
    (trashed,) = (await cluster.mds.namespace.ListTrash(mds_pb2.ListTrashRequest())).entries
    assert trashed.original_path == "/object-stores/shared.1"
    async with lifecycle.admin_access(cluster, "shared") as (grant, _):
        assert await grant.stores(cluster).get(1, name, 0, 4) == b"data"


@pytest.mark.slow
@ON_ONE_DIRECTORY
async def test_file_system_without_mds_record_or_metaserver_quorum_can_be_force_deleted(
    site: FilesystemHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    confirmed = {name: {"metadata": {"annotations": {names.ANNOTATION_CONFIRM: name}}} for name in ("lost", "stuck")}
    await site.over_provision()
    for name in confirmed:
        await site.apply(FILESYSTEM, name, spec=ON_VOLUME)
    for name in confirmed:
        await site.until(FILESYSTEM, name, ready)
    cluster = await site.cluster()
    # This has the same effect as restoring an older etcd backup.
    await lifecycle.delete(cluster, "lost", leave_objects=True, leave_metadata=True)
    await site.kube.patch(CurveFilesystem, "lost", site.namespace, {"status": None}, subresource="status")
    await site.delete(FILESYSTEM, "lost")
    status = await site.until(FILESYSTEM, "lost", lambda status: not status or condition(status, "DeletionBlocked"))
    assert {"lost-objects", "stuck-objects"} <= set(await site.left(Deployment))
    assert "the MDS has no record" in status["message"]
    await site.kube.patch(CurveFilesystem, "lost", site.namespace, confirmed["lost"])
    await site.until(FILESYSTEM, "lost", gone)

    monkeypatch.setattr(lifecycle, "_REQUEST_TIMEOUT", 2.0)
    paused = {"metadata": {"annotations": {names.ANNOTATION_PAUSE: "true"}}}
    await site.kube.patch(CurveCluster, "files", site.namespace, paused)
    for name in [name for name in await site.left(StatefulSet) if "-ms-" in name][:2]:
        await site.kube.delete(StatefulSet, name, site.namespace)
    await site.until(FILESYSTEM, "stuck", lambda status: condition(status, "MetadataReady")["status"] == "False")
    await site.kube.patch(CurveFilesystem, "stuck", site.namespace, confirmed["stuck"])
    await site.delete(FILESYSTEM, "stuck")
    status = await site.until(FILESYSTEM, "stuck", lambda status: condition(status, "Reconciled")["status"] == "False")
    assert status["message"].endswith("curve fs delete stuck --yes --leave-metadata --leave-objects"), status["message"]
    await lifecycle.delete(cluster, "stuck", leave_objects=True, leave_metadata=True)
    await site.until(FILESYSTEM, "stuck", gone)
    assert len((await cluster.mds.namespace.ListTrash(mds_pb2.ListTrashRequest())).entries) == 2


@pytest.mark.slow
async def test_s3_credentials_are_read_from_secret_and_follow_its_updates(
    site: FilesystemHarness, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    bucket = tmp_path / "s3" / "bucket"
    bucket.mkdir(parents=True)

    async def keys(secret: str) -> None:
        await site.apply(
            "Secret", "keys", "v1", stringData={"AWS_ACCESS_KEY_ID": "me", "AWS_SECRET_ACCESS_KEY": secret}
        )

    def says(words: str) -> Callable[[Any], bool]:
        return lambda status: words in status["message"]

    s3 = {"bucket": "bucket", "endpoint": f"http://127.0.0.1:{port}", "secretRef": {"name": "keys"}}
    await site.apply(FILESYSTEM, "far", spec={"clusterName": "files", "s3": s3})
    with s3_server(bucket.parent, port, "first-secret"):
        await site.until(
            FILESYSTEM, "far", says(f"Secret {site.namespace}/keys: the S3 credentials Secret does not exist")
        )
        await keys("wrong-secret")
        status = await site.until(FILESYSTEM, "far", says("Check endpoint, bucket and credentials"))
        assert "wrong-secret" not in json.dumps(status)
        await keys("first-secret")
        await site.until(FILESYSTEM, "far", ready)
        cluster = await site.cluster()
        request = pb.NameRequest(name="far")
        access = await cluster.mds.filesystems.Administer(request)
        grant = AccessGrant(access, lambda: cluster.mds.filesystems.Administer(request))
        # Hold the object store open, as a mount does.
        opened = grant.stores(cluster).client(0)
        await opened.put("object", b"data")
        await keys("wrong-secret")
        await site.until(FILESYSTEM, "far", says("change the object store options of file system"))
        # The working credentials must be kept.
        await lifecycle.check(cluster, "far")
    with s3_server(bucket.parent, port, "second-secret"):
        await site.until(FILESYSTEM, "far", lambda status: status["phase"] == "Unavailable")
        await keys("second-secret")
        await site.until(FILESYSTEM, "far", ready)
        with pytest.raises(Unavailable):
            await opened.get("object", 0, 4)
        await grant.renew_or_reopen(0)
        assert await opened.get("object", 0, 4) == b"data"
        await site.delete(FILESYSTEM, "far")
        await site.until(FILESYSTEM, "far", gone)
    assert not [path for path in bucket.rglob("*") if path.is_file()]
