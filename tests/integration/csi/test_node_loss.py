"""Test node-loss recovery with a real API server, its controllers, the CSI attacher and a playground.

Recovery runs with the RBAC permissions of the chart. The kubelets and the scheduler are simulated, and all timeouts are
shorter than in production.
"""

import asyncio
import json
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_csi.block.backend import BlockBackend
from curve_csi.main import Driver
from curve_csi.options import parse
from curve_csi.recovery.controller import Recovery, RecoveryTiming
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.pod_policy import Pod
from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.credentials import in_cluster_or_kubeconfig
from curve_kube.direct import DirectConnection
from curve_kube.objects import pods
from curve_kube.objects.core import Event, Lease, Node
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.storage import VolumeAttachment
from curve_kube.objects.workloads import Job
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Fenced
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.proto import filesystems_pb2 as files
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc import holder_messages
from curve_storage.units import GiB
from tests.support import control_plane
from tests.support.chart_objects import only, rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.waiting import WaitTimeout

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(400),
    pytest.mark.slow,
]
BLOCK = "block.csi.curve.io"
FS = "fs.csi.curve.io"
NODES = ("n1", "n2", "n3", "n4", "n5")
AFTER = 4
READY = {"type": "Ready", "status": "True"}
FOREIGN = "kubernetes.io/csi/other^x"


@pytest.fixture(scope="module")
def layout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PlaygroundLayout]:
    playground = Playground(tmp_path_factory.mktemp("loss"))
    usual = PlaygroundLayout._mds
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            PlaygroundLayout, "_mds", lambda self, n: {**usual(self, n), "session_ttl": 3, "over_provisioning": 8}
        )
        try:
            options = PlaygroundOptions(disk_size=3 * GiB, volumehost=False, files=True)
            yield asyncio.run(playground.up(options, timeout=180))
        finally:
            asyncio.run(playground.down(delete=True))


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with pytest.MonkeyPatch.context() as patch:
        more = ",persistentvolume-attach-detach-controller,persistentvolume-binder-controller,job-controller"
        patch.setattr(control_plane, "CONTROLLERS", control_plane.CONTROLLERS + more)
        with ControlPlane(tmp_path_factory.mktemp("plane")) as made:
            yield made


@pytest.fixture(scope="module")
def installed(plane: ControlPlane) -> tuple[list[str], Path]:
    """Install the chart's RBAC objects. Return the controller's arguments and a kubeconfig for its service account."""
    documents = rendered("curve", "default", None, only("csi"))
    plane.apply(
        *(each for each in documents if "Role" in each["kind"] or each["kind"] in ("ServiceAccount", "CSIDriver"))
    )
    config = yaml.safe_load(plane.kubeconfig.read_text())
    config["users"][0]["user"] = {"token": plane.kubectl("create", "token", "curve-csi-controller").stdout.strip()}
    (own := plane.kubeconfig.with_name("controller.conf")).write_text(json.dumps(config))
    for name in NODES:
        annotations = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        plane.apply(
            manifest("v1", "Node", name, {}, annotations=annotations),
            manifest("storage.k8s.io/v1", "CSINode", name, {"drivers": [{"name": BLOCK, "nodeID": name}]}),
            manifest("coordination.k8s.io/v1", "Lease", name, {"leaseDurationSeconds": 6}, namespace="kube-node-lease"),
        )
    controller = next(each for each in documents if each["kind"] == "Deployment")
    return controller["spec"]["template"]["spec"]["containers"][0]["args"], own


def manifest(api: str, kind: str, name: str, spec: Any, **metadata: Any) -> dict[str, Any]:
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


async def until(what: str, found: Callable[[], Awaitable[Any]], timeout: float = 60.0) -> Any:
    deadline = time.monotonic() + timeout
    while not (result := await found()):
        if time.monotonic() >= deadline:
            raise WaitTimeout(f"waited in vain for: {what}")
        await asyncio.sleep(0.2)
    return result


class NodeLossHarness:
    """Simulated kubelets and scheduler, with helpers to create and inspect workloads.

    Attributes:
        running: Nodes whose kubelet renews its Lease.
        before_delete: Hook that is called before recovery deletes a pod.
        asked: How often recovery has read each Node, which it does when the node misses heartbeats.
    """

    def __init__(self, plane: ControlPlane, api: KubeClient, cluster: Cluster, stack: AsyncExitStack) -> None:
        self.plane = plane
        self.api = api
        self.access = in_cluster_or_kubeconfig()
        self.cluster = cluster
        self.stack = stack
        self.running = set(NODES)
        self.asked = Counter[str]()
        self.before_delete: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)

    async def items(self, kind: type[KubeObject], namespace: str = "", **selectors: Any) -> list[Any]:
        return [each async for each in self.api.list_manifests(kind, namespace, **selectors)]

    async def kubelets(self) -> None:
        for name in NODES:
            await self.api.patch(Node, name, "", {"status": {"conditions": [READY]}}, subresource="status")
        while True:
            now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            for name in list(self.running):
                await self.api.patch(Lease, name, "kube-node-lease", {"spec": {"renewTime": now}})
            await asyncio.sleep(0.7)

    async def claim(self, name: str, driver: str, handle: str) -> None:
        common = {"accessModes": ["ReadWriteOnce" if driver == BLOCK else "ReadWriteMany"], "storageClassName": ""}
        source = {"capacity": {"storage": "1Gi"}, "csi": {"driver": driver, "volumeHandle": handle}}
        wanted = {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": name}
        volume = manifest("v1", "PersistentVolume", name, common | source)
        await asyncio.to_thread(
            self.plane.apply, volume, manifest("v1", "PersistentVolumeClaim", name, common | wanted)
        )

    async def volume(self, name: str) -> tuple[int, str]:
        backend = BlockBackend(self.cluster.mds, BLOCK)
        made = await backend.create(backend.describe_new(name, GiB, pool="", owner="", labels={}))
        await self.claim(name, BLOCK, handle := str(await backend.id_of(made)))
        return made.id, handle

    async def workload(self, name: str, *claims: str, owner: bool = True) -> None:
        """Create a StatefulSet, or a bare pod if `owner` is false. The pod is named NAME-0."""
        volumes = [{"name": each, "persistentVolumeClaim": {"claimName": each}} for each in claims]
        mounts = [{"name": each, "mountPath": f"/{each}"} for each in claims]
        spec = {"containers": [{"name": "main", "image": "none", "volumeMounts": mounts}], "volumes": volumes}
        template = {"metadata": {"labels": {"app": name}}, "spec": spec}
        stateful = manifest(
            "apps/v1", "StatefulSet", name, {"selector": {"matchLabels": {"app": name}}, "template": template}
        )
        await asyncio.to_thread(self.plane.apply, stateful if owner else manifest("v1", "Pod", f"{name}-0", spec))

    async def pod(self, name: str) -> Any:
        return await self.api.get_manifest(pods.Pod, f"{name}-0", "default")

    async def attachment(self, name: str, node: str) -> Any:
        found = [each for each in await self.items(VolumeAttachment) if each["status"]["attached"]]
        wanted = {"attacher": BLOCK, "nodeName": node, "source": {"persistentVolumeName": name}}
        return next((each for each in found if each["spec"] == wanted), None)

    async def start(self, name: str, node: str, volume: tuple[int, str]) -> BlockVolume:
        """Wait for the pending pod, then bind and start it as the scheduler and the kubelet would."""

        async def waiting() -> bool:
            pod = await self.pod(name)
            return pod is not None and not pod["spec"].get("nodeName")

        await until(f"a new pod of {name}", waiting)
        binding = {"metadata": {"name": f"{name}-0"}, "target": {"name": node}}
        request = Request("POST", f"/api/v1/namespaces/default/pods/{name}-0/binding", body=binding)
        async with DirectConnection(self.access, short_lived=True).send(request) as response:
            assert response.ok
        attachment = await until(f"{name} attached to {node}", lambda: self.attachment(name, node))
        used = [*(await self.in_use(node) or [FOREIGN]), f"kubernetes.io/csi/{BLOCK}^{volume[1]}"]
        await self.api.patch(Node, node, "", {"status": {"volumesInUse": used}}, subresource="status")
        epoch = int(attachment["status"]["attachmentMetadata"]["epoch"])
        opened = await BlockVolume.open(self.cluster, volume_id=volume[0], epoch=epoch, timeout=30)
        self.stack.push_async_callback(opened.close)
        running = {"status": {"phase": "Running", "conditions": [READY]}}
        await self.api.patch(pods.Pod, f"{name}-0", "default", running, subresource="status")
        return opened

    async def in_use(self, node: str) -> list[str]:
        return (await self.api.get_manifest(Node, node) or {})["status"].get("volumesInUse") or []

    async def taints(self, node: str) -> list[str]:
        return [each["key"] for each in (await self.api.get_manifest(Node, node) or {})["spec"].get("taints", [])]

    async def told(self, name: str, reason: str) -> list[Any]:
        return await self.items(Event, fields=f"involvedObject.name={name},reason={reason}")

    async def holder(self, number: int) -> str:
        request = mds.GetVolumeRequest(volume=mds.VolumeRef(id=number))
        return str((await self.cluster.mds.namespace.GetVolume(request)).volume.holder.name)


@pytest.fixture
async def world(
    layout: PlaygroundLayout,
    plane: ControlPlane,
    installed: tuple[list[str], Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[NodeLossHarness]:
    """Run the CSI controller, the attacher, the simulated kubelets and two replicas of recovery."""
    arguments, own = installed
    socket = tmp_path / "csi.sock"
    given = [f"--endpoint=unix://{socket}", f"--client={layout.client_file}", *(f"--node={each}" for each in NODES)]
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    async with AsyncExitStack() as stack:
        cluster = Cluster(load_client_config(layout.client_file))
        stack.push_async_callback(cluster.close)
        monkeypatch.setenv("KUBECONFIG", str(plane.kubeconfig))
        made = NodeLossHarness(plane, KubeClient(DirectConnection(in_cluster_or_kubeconfig())), cluster, stack)
        stack.push_async_callback(made.api.close)
        monkeypatch.setenv("KUBECONFIG", str(own))

        class Observed(KubeObjects):
            async def node(self, name: str) -> Any:
                made.asked[name] += 1
                return await super().node(name)

            async def delete_pod(self, pod: Pod, *, force: bool) -> bool:
                await made.before_delete()
                return await super().delete_pod(pod, force=force)

        driver = Driver(parse(["controller", *given]))
        await driver.start()
        stack.push_async_callback(driver.stop)
        with (tmp_path / "attacher.log").open("wb") as log:
            command = [program("csi-attacher"), f"--csi-address={socket}", f"--kubeconfig={own}"]
            attacher = subprocess.Popen(command, stdout=log, stderr=log)
        stack.callback(attacher.wait)
        stack.callback(attacher.kill)
        options = parse(["controller", *arguments, *given, f"--node-loss-after={AFTER}"])
        pace = RecoveryTiming(
            lost_node_interval=0.4,
            dead_mount_interval=0.7,
            orphan_interval=1.0,
            dead_mount_grace=1.0,
            unknown_node_timeout=AFTER,
        )
        replicas = [
            Recovery(
                options,
                cluster,
                Observed(KubeClient(DirectConnection(in_cluster_or_kubeconfig())), options.recover, cluster.clock),
                pace,
            )
            for _ in "ab"
        ]
        for work in (made.kubelets(), *(each.run() for each in replicas)):
            task = asyncio.create_task(work)
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
        yield made


def cut_off(volume: BlockVolume) -> None:
    """Stop renewing the volume's session, as if its client were partitioned from the MDS."""
    assert volume._session._renewal is not None
    volume._session._renewal.cancel()


async def mount(world: NodeLossHarness, name: str, node: str) -> RemoteMetadataClient:
    await lifecycle.create(world.cluster, name, store="", options={})
    await world.claim(name, FS, f"/{name}")
    wish = files.Mount(id=7, node=node, path=f"/var/lib/curve/filesystems/{name}/mount")

    async def ask() -> Any:
        return await world.cluster.mds.filesystems.OpenMount(files.MountRequest(name=name, mount=wish))

    stall = StallMonitor(world.cluster.clock, name)
    partitions = RemoteMetadataClient(
        world.cluster, AccessGrant(await ask(), ask, 1), stall, session=wish.id, timeout=30
    )
    world.stack.push_async_callback(partitions.close)
    await partitions.execute(ROOT_INO, RenewSession())
    return partitions


async def test_lost_node_is_fenced_before_its_pods_are_deleted(world: NodeLossHarness) -> None:
    volumes = {name: await world.volume(name) for name in ("db", "bare", "busy")}
    shared = await mount(world, "shared", "n1")
    await world.workload("db", "db", "shared")
    await world.workload("bare", "bare", owner=False)
    await world.workload("busy", "busy")
    db, bare, busy = [
        await world.start(*each, volumes[each[0]]) for each in (("db", "n1"), ("bare", "n1"), ("busy", "n2"))
    ]
    await db.write(0, memoryview(b"a" * 4096))
    await bare.write(0, memoryview(b"a" * 4096))
    before = {name: (await world.pod(name))["metadata"] for name in volumes}
    late: list[Any] = []

    async def write_late() -> None:
        late.extend(
            await asyncio.gather(
                db.write(0, memoryview(b"z" * 4096)), shared.execute(ROOT_INO, RenewSession()), return_exceptions=True
            )
        )

    world.before_delete = write_late
    cut_off(db)
    cut_off(bare)
    world.asked.clear()

    async def judged() -> bool:
        return bool(late) or world.asked["n1"] >= 10

    await until("the silent node to be judged again and again", judged)
    assert not late, "a node whose kubelet runs was taken for lost"
    # On n2 only the kubelet stops; its volume session stays alive.
    world.running -= {"n1", "n2"}
    stopped = time.monotonic()
    await until("the event", lambda: world.told("db-0", "CurveNodeFenced"))
    assert late and all(isinstance(each, Fenced) for each in late), f"a late write was accepted: {late}"
    assert await world.taints("n1") == [f"{BLOCK}/fenced"]
    moved = await world.start("db", "n3", volumes["db"])
    assert bytes(await moved.read(0, 4096)) == b"a" * 4096, "an acknowledged write is missing"
    await moved.write(0, memoryview(b"b" * 4096))
    print(f"written on another node {time.monotonic() - stopped:.1f} s after the kubelet stopped")
    assert await world.in_use("n1") == [FOREIGN, f"kubernetes.io/csi/{BLOCK}^{volumes['bare'][1]}"]
    assert not (await world.cluster.mds.filesystems.Get(files.NameRequest(name="shared"))).mounts
    assert await world.told("n1", "CurveNodeFenced") and await world.told("bare-0", "CurvePodNotMoved")
    for name, volume in (("bare", bare), ("busy", busy)):
        assert (await world.pod(name))["metadata"]["uid"] == before[name]["uid"]
        await volume.write(0, memoryview(b"b" * 4096))
    world.running |= {"n1", "n2"}

    async def clean() -> bool:
        return not await world.taints("n1")

    await until("the taint to go", clean)
    assert not await world.taints("n2")


async def test_recovery_handles_manually_deleted_volume_attachments(world: NodeLossHarness) -> None:
    volumes = {name: await world.volume(name) for name in ("fenced", "forgotten", "manual")}
    request = mds.AttachVolumeRequest(
        volume=mds.VolumeRef(id=volumes["manual"][0]), holder=holder_messages.for_node("n4")
    )
    await world.cluster.mds.namespace.AttachVolume(request)
    for name in ("fenced", "forgotten"):
        await world.workload(name, name, owner=name == "fenced")
        await world.start(name, "n4", volumes[name])
    # Delete the pod and bypass the attacher, so that the MDS is never told to detach the volume.
    await world.api.delete(
        pods.Pod, "forgotten-0", "default", uid=(await world.pod("forgotten"))["metadata"]["uid"], force=True
    )
    metadata = (await world.attachment("forgotten", "n4"))["metadata"]
    await world.api.patch(VolumeAttachment, metadata["name"], "", {"metadata": {"finalizers": None}})
    await world.api.delete(VolumeAttachment, metadata["name"], uid=metadata["uid"])
    await until("the release", lambda: world.told("n4", "CurveVolumeReleased"))
    assert [await world.holder(number) for number, _ in volumes.values()] == ["n4", "", "n4"]
    # After a normal deletion Kubernetes attaches the volume again, which fences the running pod.
    assert "deletionTimestamp" not in (await world.pod("fenced"))["metadata"]
    metadata = (await world.attachment("fenced", "n4"))["metadata"]
    await world.api.delete(VolumeAttachment, metadata["name"], uid=metadata["uid"])
    await until("the event", lambda: world.told("fenced-0", "CurveMountDead"))
    assert (await world.pod("fenced"))["metadata"]["deletionGracePeriodSeconds"] > 0


async def test_job_pod_failure_policy_can_ignore_node_loss(world: NodeLossHarness) -> None:
    await world.volume("batch")
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "batch"}}]
    pod = {"containers": [{"name": "main", "image": "none"}], "volumes": volumes, "restartPolicy": "Never"}
    policy = {"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]}
    spec = {"backoffLimit": 0, "podFailurePolicy": policy, "template": {"spec": {**pod, "nodeName": "n5"}}}
    await asyncio.to_thread(world.plane.apply, manifest("batch/v1", "Job", "batch", spec))
    await until("the attachment", lambda: world.attachment("batch", "n5"))
    (first,) = await world.items(pods.Pod, "default", labels="job-name=batch")
    world.running.remove("n5")

    async def successor() -> bool:
        job = await world.api.get_manifest(Job, "batch", "default") or {}
        assert not job["status"].get("failed")
        found = await world.items(pods.Pod, "default", labels="job-name=batch")
        return any(each["metadata"]["uid"] != first["metadata"]["uid"] for each in found)

    await until("another pod of the Job", successor)
