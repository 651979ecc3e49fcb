"""Tests for the node recovery loops against a fake Kubernetes API and a fake MDS."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_csi.recovery import lost_nodes, node_inventory
from curve_csi.recovery.broken_volumes import BrokenVolumeRecovery
from curve_csi.recovery.controller import RecoveryTiming
from curve_csi.recovery.dead_mounts import DeadMountRecovery
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.lost_nodes import LostNodeRecovery
from curve_csi.recovery.orphaned_attachments import OrphanedAttachmentRecovery
from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.objects.decoding import MalformedObject
from curve_storage.mds.volumes.broken_volumes import REPORT_TTL
from curve_storage.proto import mds_pb2 as mds
from tests.support.fake_api_server import FakeApiServer

DRIVERS = {"block": "block.test", "fs": "fs.test"}
NODES = "/api/v1/nodes"
VOLUMES = "/api/v1/persistentvolumes"
PODS = "/api/v1/namespaces/default/pods"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
MOUNT = mds.HeldMount(id=7, filesystem="shared", path="/mounts/shared/mount")


class FakeCluster(FakeApiServer):
    """A fake Kubernetes API, MDS and clock. `running` holds the nodes that renew their Lease."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.stored: dict[str, Any] = {}
        self.held: dict[str, mds.HoldingNode] = {}
        self.unclaimed_mounts: list[mds.HeldMount] = []
        self.released: list[int] = []
        self.broken_until = 0.0
        self.running = {"n1", "n2", "n3"}
        self.read_only = False
        self.reasons: set[tuple[str, str]] = set()
        for name in self.running:
            self.put(NODES, name, spec={}, status={"conditions": [{"type": "Ready", "status": "True"}]})
            self.put(LEASES, name)
        clock: Any = SimpleNamespace(monotonic=lambda: self.now, wall=lambda: self.now)
        self.cluster: Any = SimpleNamespace(
            clock=clock, mds=SimpleNamespace(admin=self, namespace=self, filesystems=self)
        )
        self.objects = KubeObjects(KubeClient(self), DRIVERS, clock)
        self.lost_nodes = LostNodeRecovery(self.cluster, self.objects, 30, Path("/mounts"))
        self.dead_mounts = DeadMountRecovery(self.cluster, self.objects, 10)
        self.forgotten = OrphanedAttachmentRecovery(self.cluster, self.objects, DRIVERS["block"], 30)

    def put(self, directory: str, name: str, **parts: Any) -> Any:
        metadata = {"name": name, "namespace": "default", "uid": name, "resourceVersion": str(self.now)}
        return self.stored.setdefault(f"{directory}/{name}", {"metadata": metadata, **parts})

    def claim(self, kind: str) -> None:
        """Create a PVC named after `kind`, bound to volume 1 or to the file system `shared`."""
        handle = "1.c.default.1" if kind == "block" else "/shared"
        self.put(VOLUMES, kind, spec={"csi": {"driver": DRIVERS[kind], "volumeHandle": handle}})
        self.put("/api/v1/namespaces/default/persistentvolumeclaims", kind, spec={"volumeName": kind})

    def pod(self, kind: str, *, owner: str = "StatefulSet", use: str = "volumeMounts", name: str = "pod") -> None:
        """Create a pod on node n1. A policy forbids deleting a pod named `protected`."""
        self.claim(kind)
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": kind}}]
        spec = {"volumes": volumes, "containers": [{use: [{"name": "data"}]} if use else {}]}
        made = self.put(PODS, name, spec=spec, status={"phase": "Running"})
        made["metadata"]["ownerReferences"] = [{"kind": owner, "controller": True}]

    @property
    def has_pod(self) -> bool:
        return f"{PODS}/pod" in self.stored

    def hold(self, node: str, **parts: Any) -> None:
        self.held[node] = mds.HoldingNode(name=node, **parts)

    async def watch(self, rounds: DeadMountRecovery | LostNodeRecovery, seconds: int) -> None:
        for _ in range(seconds // 2):
            self.now += 2
            for name in self.running:
                self.stored[f"{LEASES}/{name}"]["metadata"]["resourceVersion"] = str(self.now)
            before = asyncio.all_tasks()
            await rounds.reconcile(await node_inventory.fetch_inventory(self.cluster, 0))
            await asyncio.gather(*asyncio.all_tasks() - before)

    def items(self, path: str) -> list[Any]:
        return [each for key, each in self.stored.items() if key.startswith(f"{path}/")]

    def answer(self, request: Request) -> tuple[int, Any]:
        path = request.path
        if request.method == "GET" and "limit" in request.query:
            if path == "/api/v1/pods":
                path = PODS if request.query["fieldSelector"] == "spec.nodeName=n1" else "nothing"
            return 200, {"items": self.items(path)}
        if request.method == "GET":
            return (200, self.stored[path]) if path in self.stored else (404, {})
        body: Any = request.body
        if request.method == "POST":
            self.reasons.add((body["involvedObject"]["name"], body["reason"]))
        elif request.method == "DELETE" and path == f"{PODS}/protected":
            return 403, {"message": "an admission webhook denied the request"}
        elif request.method == "DELETE":
            del self.stored[path]
        elif path.startswith(PODS):
            self.reasons |= {(body["metadata"]["uid"], each["type"]) for each in body["status"].get("conditions", [])}
        elif self.read_only:
            return 503, {"message": "Kubernetes does not answer"}
        return 200, {}

    async def ListNodes(self, request: Any, timeout: float) -> mds.ListNodesReply:
        return mds.ListNodesReply(cluster_id="c", nodes=self.held.values(), unclaimed_mounts=self.unclaimed_mounts)

    async def ListBrokenVolumes(self, request: Any, timeout: float) -> mds.BrokenVolumes:
        volumes = [mds.BrokenVolume(node="n1", volume_id=1, reason="read-only")] * (self.now < self.broken_until)
        return mds.BrokenVolumes(cluster_id="c", volumes=volumes)

    async def FenceNode(self, request: Any, timeout: float) -> mds.FenceNodeReply:
        return mds.FenceNodeReply(tokens=dict.fromkeys(request.mounts, b"token"))

    async def ReleaseVolume(self, request: Any, timeout: float) -> None:
        self.released.append(request.volume.id)

    async def ReleaseMount(self, request: Any, timeout: float) -> None:
        self.released.append(request.mount_id)
        self.held.pop("n1", None)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setattr(lost_nodes, "evict", lambda *_: asyncio.sleep(0))
    return FakeCluster()


@pytest.mark.parametrize("kind", DRIVERS)
@pytest.mark.parametrize("use", ["", "volumeMounts", "volumeDevices"])
async def test_unused_claim_is_not_treated_as_dead_mount(world: FakeCluster, kind: str, use: str) -> None:
    """Kubernetes attaches a PVC that no container uses, but the kubelet never stages it."""
    world.pod(kind, use=use)
    world.hold("n1", volumes=[mds.HeldVolume(id=1, epoch=1)])
    await world.watch(world.dead_mounts, 30)
    assert world.has_pod == (not use)


@pytest.mark.parametrize(
    ("node", "silent", "has", "released"),
    [
        ("n1", 0, "claim", True),
        ("gone", 60, "claim", True),
        # Kubernetes will attach the volume again, which is a no-op while the node still holds it.
        ("n1", 0, "pod", False),
        ("of-another-kubernetes", 60, "", False),
        # Without a PV, the volume may belong to another Kubernetes cluster that has a node of the same name.
        ("n1", 0, "", False),
    ],
)
async def test_stale_attachments_are_released_only_when_safe(
    world: FakeCluster, node: str, silent: int, has: str, released: bool
) -> None:
    if has:
        getattr(world, has)("block")
    world.hold(node, silent_ms=1000 * silent, volumes=[mds.HeldVolume(id=1, epoch=1, opened=True, by=DRIVERS["block"])])
    for _ in range(2):
        await world.forgotten.reconcile()
    assert world.released == [1] * released


@pytest.mark.parametrize("filesystem", ["shared", ""])
async def test_unidentified_mount_after_restore_prevents_pod_deletion(world: FakeCluster, filesystem: str) -> None:
    """The mount's node is unknown until it reports, and its file system has no name until it is adopted."""
    world.pod("fs")
    world.hold("n1", mounts=[MOUNT])
    await world.watch(world.dead_mounts, 4)
    del world.held["n1"]
    world.unclaimed_mounts.append(mds.HeldMount(id=MOUNT.id, filesystem=filesystem))
    await world.watch(world.dead_mounts, 60)
    assert world.has_pod
    world.unclaimed_mounts.clear()
    await world.watch(world.dead_mounts, 120)
    assert not world.has_pod


@pytest.mark.parametrize("in_use", [True, False])
async def test_local_volume_stays_on_its_lost_node_while_other_pods_move(world: FakeCluster, in_use: bool) -> None:
    handle = "1.c.local@n1.1"
    world.put(VOLUMES, "block", spec={"csi": {"driver": DRIVERS["block"], "volumeHandle": handle}})
    attachment = world.put(ATTACHMENTS, world.objects.attachment_name(handle, "n1"))
    if in_use:
        world.pod("block", name="local")
    world.pod("fs")
    world.hold("n1", silent_ms=60_000, mounts=[MOUNT], volumes=[mds.HeldVolume(id=1, epoch=1, pool="local@n1")])
    world.running.remove("n1")
    await world.watch(world.lost_nodes, 60)
    assert not world.has_pod and attachment in world.stored.values()
    assert (f"{PODS}/local" in world.stored, ("local", "CurvePodNotMoved") in world.reasons) == (in_use, in_use)


async def test_daemonset_mount_is_released_when_node_is_deleted(world: FakeCluster) -> None:
    """Otherwise every node that an autoscaler removes would leak a mount."""
    world.pod("fs", owner="DaemonSet")
    world.hold("n1", silent_ms=60_000, mounts=[MOUNT])
    world.hold("of-another-kubernetes", silent_ms=60_000, mounts=[mds.HeldMount(id=8, path=MOUNT.path)])
    world.running.remove("n1")
    del world.stored[f"{NODES}/n1"], world.stored[f"{LEASES}/n1"]
    await world.watch(world.lost_nodes, 30)
    assert not world.released
    # Kubernetes garbage-collects the pods of a deleted node.
    del world.stored[f"{PODS}/pod"]
    await world.watch(world.lost_nodes, 30)
    assert world.released == [MOUNT.id]


async def test_pod_is_restarted_when_its_node_returns_between_fence_and_release(world: FakeCluster) -> None:
    world.pod("fs")
    world.hold("n1", silent_ms=60_000, mounts=[MOUNT])
    world.running.remove("n1")
    world.read_only = True
    await world.watch(world.lost_nodes, 30)
    await world.watch(world.dead_mounts, 2)
    assert world.has_pod and not world.released
    world.hold("n1", mounts=[MOUNT])
    world.running.add("n1")
    await world.watch(world.lost_nodes, 4)
    await world.watch(world.dead_mounts, 30)
    assert not world.has_pod


async def test_mds_failover_does_not_make_lost_node_appear_alive(world: FakeCluster) -> None:
    """Failover resets the node's silence timer. Releasing its mount then would leave its pods stranded."""
    world.pod("fs")
    world.hold("n1", silent_ms=60_000, mounts=[MOUNT])
    world.running.remove("n1")
    world.read_only = True
    await world.watch(world.lost_nodes, 30)
    world.read_only = False
    world.hold("n1", mounts=[MOUNT])
    await world.watch(world.lost_nodes, 30)
    assert not world.released
    world.hold("n1", silent_ms=30_000, mounts=[MOUNT])
    await world.watch(world.lost_nodes, 30)
    assert not world.has_pod and world.released == [MOUNT.id]


async def test_undeletable_pod_does_not_block_failover_of_other_volumes(world: FakeCluster) -> None:
    world.pod("fs", name="protected")
    world.pod("block")
    world.put(ATTACHMENTS, world.objects.attachment_name("1.c.default.1", "n1"))
    world.hold("n1", silent_ms=60_000, mounts=[MOUNT], volumes=[mds.HeldVolume(id=1, epoch=1, opened=True)])
    world.running.remove("n1")
    await world.watch(world.lost_nodes, 30)
    assert not world.has_pod and not world.items(ATTACHMENTS)
    assert not world.released, "by its mount the node is looked at again"
    assert {reason for name, reason in world.reasons if name == "protected"} == {"CurvePodNotMoved"}


async def test_mount_that_ended_before_the_controller_started_is_found(world: FakeCluster) -> None:
    world.pod("fs")
    await world.watch(world.dead_mounts, 30)
    assert not world.has_pod


@pytest.mark.parametrize(("started", "is_kept"), [("00:00:50", False), ("00:01:10", True)])
async def test_pod_from_before_a_rescue_is_restarted_although_its_node_has_mounted_again(
    world: FakeCluster, started: str, is_kept: bool
) -> None:
    world.pod("fs")
    sandbox = {"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": f"1970-01-01T{started}Z"}
    world.stored[f"{PODS}/pod"]["status"]["conditions"] = [sandbox]
    world.hold("n1", mounts=[MOUNT])
    await world.watch(world.dead_mounts, 30)
    assert world.has_pod
    world.hold("n1", mounts=[mds.HeldMount(id=8, filesystem="shared", rescued_ms=60_000)])
    await world.watch(world.dead_mounts, 30)
    assert world.has_pod == is_kept


async def test_undeletable_pod_does_not_block_restart_of_other_pods(world: FakeCluster) -> None:
    world.pod("block", name="protected")
    world.pod("block")
    world.hold("n1", volumes=[mds.HeldVolume(id=1, epoch=1)])
    await world.watch(world.dead_mounts, 30)
    assert not world.has_pod and ("protected", "CurveMountDead") in world.reasons


@pytest.mark.parametrize(
    ("silent_ms", "kubelet_seconds", "pause"), [(0, 30, 2), (29_500, 30, 0.5), (60_000, 30, 2), (29_500, 4, 2)]
)
async def test_next_check_is_when_both_signs_of_a_lost_node_can_hold(
    world: FakeCluster, silent_ms: int, kubelet_seconds: int, pause: float
) -> None:
    """The kubelet's silence counts although the node still sends storage heartbeats."""
    world.hold("n1")
    world.running.remove("n1")
    await world.watch(world.lost_nodes, kubelet_seconds)
    world.hold("n1", silent_ms=silent_ms)
    inventory = await node_inventory.fetch_inventory(world.cluster, 0)
    assert world.lost_nodes.choose_pause(inventory, 2) == pytest.approx(pause)


async def test_leases_of_a_large_cluster_are_read_less_often(world: FakeCluster) -> None:
    world.hold("n1")
    for number in range(1000):
        world.put(LEASES, f"other-{number}")
    await world.watch(world.lost_nodes, 2)
    assert world.lost_nodes.choose_pause(await node_inventory.fetch_inventory(world.cluster, 0), 2) == 5


async def seconds_until_restart(world: FakeCluster, recovery: BrokenVolumeRecovery, limit: int = 2000) -> float | None:
    """Run the recovery of broken volumes until it has deleted the pod, but for `limit` seconds at most."""
    started = world.now
    while world.now < started + limit:
        await recovery.reconcile()
        if not world.has_pod:
            return world.now - started
        world.now += 5
    return None


def broken_volume(world: FakeCluster, *, restart: bool = True) -> BrokenVolumeRecovery:
    world.broken_until = float("inf")
    return BrokenVolumeRecovery(world.cluster, world.objects, 15, restart=restart)


async def test_all_pods_of_broken_volume_are_restarted_but_not_a_waiting_replacement(world: FakeCluster) -> None:
    world.pod("block")
    world.pod("block", name="job", owner="Job")
    world.pod("block", name="replacement")
    world.stored[f"{PODS}/replacement"]["status"]["phase"] = "Pending"
    world.pod("fs", name="bystander")
    assert await seconds_until_restart(world, broken_volume(world)) == 15
    assert {each["metadata"]["name"] for each in world.items(PODS)} == {"replacement", "bystander"}
    assert world.reasons == {("pod", "CurveVolumeBroken"), ("job", "CurveVolumeBroken"), ("job", "DisruptionTarget")}


@pytest.mark.parametrize("obstacle", ["no owner", "disabled"])
async def test_pods_of_broken_volume_only_get_an_event_if_one_must_stay(world: FakeCluster, obstacle: str) -> None:
    world.pod("block")
    world.pod("block", name="other", owner="" if obstacle == "no owner" else "Job")
    assert await seconds_until_restart(world, broken_volume(world, restart=obstacle != "disabled")) is None
    assert world.reasons == {("pod", "CurveVolumeBroken"), ("other", "CurveVolumeBroken")}


async def test_outdated_report_does_not_restart_pod_with_new_mount(world: FakeCluster) -> None:
    recovery = broken_volume(world)
    world.pod("block")
    world.broken_until = REPORT_TTL
    assert await seconds_until_restart(world, recovery) is None
    assert RecoveryTiming().broken_volume_grace > REPORT_TTL


async def test_volume_that_keeps_breaking_is_restarted_less_and_less_often(world: FakeCluster) -> None:
    recovery = broken_volume(world)
    delays = []
    for number in range(6):
        world.now += 4000 if number == 5 else 20
        world.pod("block")
        world.stored[f"{PODS}/pod"]["metadata"]["uid"] = str(number)
        delays.append(await seconds_until_restart(world, recovery))
    assert delays == [15, 60, 240, 900, 900, 15]


@pytest.mark.parametrize("count", [1, 5000])
async def test_claim_names_in_a_tenants_pod_neither_reach_the_api_nor_delay_recovery(
    world: FakeCluster, count: int
) -> None:
    world.pod("block")
    names = ["?watch=1", "../../..", "%zz", "x" * 100_000, *map(str, range(count))]
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}} for name in names]
    world.put(PODS, "hostile", spec={"volumes": volumes})
    assert [each.name for each in await world.objects.pods_on("n1", "c")] == ["pod"]
    paths = [each.path for each in world.requests if "limit" not in each.query]
    assert len(paths) < 5 and not [each for each in paths if len(each) > 100 or "?" in each or ".." in each]


async def test_claim_that_names_the_volume_of_another_does_not_keep_it_on_a_lost_node(world: FakeCluster) -> None:
    world.pod("block")
    world.stored[f"{VOLUMES}/block"]["spec"]["claimRef"] = {"namespace": "default", "name": "block"}
    world.put("/api/v1/namespaces/default/persistentvolumeclaims", "forged", spec={"volumeName": "block"})
    world.put(PODS, "hostile", spec={"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "forged"}}]})
    assert [each.name for each in await world.objects.pods_on("n1", "c")] == ["pod"]


async def test_volume_is_not_released_while_a_pod_on_its_node_cannot_be_read(world: FakeCluster) -> None:
    world.pod("block")
    world.stored[f"{PODS}/pod"]["spec"]["tolerations"] = "odd"
    world.hold("n1", volumes=[mds.HeldVolume(id=1, pool="default", by=DRIVERS["block"])])
    await world.forgotten.reconcile()
    with pytest.raises(MalformedObject):
        await world.forgotten.reconcile()
    assert not world.released


async def test_taint_keeps_all_fields_of_the_other_taints(world: FakeCluster) -> None:
    other = {"key": "maintenance", "effect": "NoExecute", "timeAdded": "2027-01-01T00:00:00Z"}
    world.stored[f"{NODES}/n1"]["spec"]["taints"] = [other]
    await world.objects.taint_node("n1", "7")
    patch: Any = world.requests[-1].body
    assert patch["spec"]["taints"] == [other, {"key": "block.test/fenced", "value": "7", "effect": "NoSchedule"}]
