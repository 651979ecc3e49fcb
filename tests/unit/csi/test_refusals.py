"""Tests for the events about refused databases, and for the fencing of a failed node that another is waiting for."""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from curve_csi.recovery.refusals import RefusalRecovery
from curve_kube.connection import Request
from curve_kube.objects.core import OUT_OF_SERVICE
from curve_storage.errors import Unavailable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from tests.unit.csi.test_recovery_controller import DRIVERS, MOUNT, NODES, PODS, VOLUMES, FakeCluster

HANDLES = {
    "app": "1.c/shared/pvc-1",
    "whole-file-system": "/shared",
    "similar-name": "1.c/shared/pvc",
    "other-file-system": "1.c/other/pvc-1",
    "other-cluster": "1.d/shared/pvc-1",
    "malformed": "nonsense",
}
BETWEEN_NODES: dict[str, Any] = {"holder_id": MOUNT.id, "filesystem": "shared", "node": "n2", "holder_node": "n1"}
DATABASE = pb.Refusal(kind=pb.REFUSAL_KIND_DATABASE, path="/pvc-1/data/app.db-shm", **BETWEEN_NODES)
VOLUME = pb.Refusal(kind=pb.REFUSAL_KIND_EXCLUSIVE_ACCESS, path="/pvc-1", **BETWEEN_NODES)


class World(FakeCluster):
    """A cluster with the PVCs of HANDLES. The mount of node n1 has what a pod on node n2 is waiting for."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000_000.0
        self.refusals: list[pb.Refusal] = []
        self.messages: dict[tuple[str, str], str] = {}
        self.unavailable_filesystem = ""
        for name, handle in HANDLES.items():
            reference = {"namespace": "default", "name": name, "uid": name}
            spec = {"csi": {"driver": DRIVERS["fs"], "volumeHandle": handle}, "claimRef": reference}
            self.put(VOLUMES, name, spec=spec, status={"phase": "Bound"})
            self.put("/api/v1/namespaces/default/persistentvolumeclaims", name, spec={"volumeName": name})
        self.hold("n1", mounts=[MOUNT])
        self.add_pod("waiting", "n2", "app")
        self.add_pod("neighbour", "n2", "similar-name")
        # This pod keeps the mount when the node is lost, because it has no owner.
        self.add_pod("staying", "n1", "similar-name")

    def add_pod(self, name: str, node: str, claim: str, read_only: Sequence[bool] = (False,)) -> None:
        """Add a pod that has one volume with the PVC `claim` for each item of `read_only`."""
        volumes = [
            {"name": f"data-{number}", "persistentVolumeClaim": {"claimName": claim, "readOnly": each}}
            for number, each in enumerate(read_only)
        ]
        self.put(PODS, name, spec={"nodeName": node, "volumes": volumes}, status={"phase": "Running"})

    def fail_node(self, *, not_ready_for: float, silent_for: int) -> None:
        since = datetime.fromtimestamp(self.now - not_ready_for, UTC).isoformat()
        condition = {"type": "Ready", "status": "Unknown", "lastTransitionTime": since}
        self.stored[f"{NODES}/n1"]["status"]["conditions"] = [condition]
        self.held["n1"].silent_ms = 1000 * silent_for

    def answer(self, request: Request) -> tuple[int, Any]:
        body: Any = request.body
        if request.method == "POST":
            self.messages[body["involvedObject"]["name"], body["reason"]] = body["message"]
        if request.path == "/api/v1/pods":
            node = request.query["fieldSelector"].removeprefix("spec.nodeName=")
            return 200, {"items": [each for each in self.items(PODS) if each["spec"]["nodeName"] == node]}
        return super().answer(request)

    async def ListRefusals(self, request: Any, timeout: float) -> pb.Refusals:
        return pb.Refusals(refusals=self.refusals, cluster_id="c")

    async def reconcile(self, *refusals: pb.Refusal, lost_after: float = 30.0) -> None:
        async def release(filesystem: str, mount: int) -> None:
            if filesystem == self.unavailable_filesystem:
                raise Unavailable("no metaserver answers")
            self.released.append(mount)

        self.refusals = list(refusals)
        recovery = RefusalRecovery(
            self.cluster, self.objects, driver=DRIVERS["fs"], mounts=Path("/mounts"), lost_after=lost_after,
            release=release,
        )  # fmt: skip
        await recovery.reconcile()


@pytest.fixture
def world() -> World:
    return World()


async def test_event_on_the_claim_and_the_waiting_pod_names_the_file_and_both_nodes(world: World) -> None:
    await world.reconcile(DATABASE, VOLUME)
    assert world.reasons == {(name, "CurveDatabaseInUse") for name in ("app", "whole-file-system", "waiting")}
    message = world.messages["waiting", "CurveDatabaseInUse"]
    assert message.startswith("Node n2 cannot open the database with the file data/app.db-shm, because node n1 has it")
    assert "strategy Recreate" in message and "release" not in message, "a working node must not be fenced"


@pytest.mark.parametrize("file", ["app.db", "app.db-shm"])
async def test_event_about_an_unresponsive_node_does_not_blame_the_journal_mode(world: World, file: str) -> None:
    await world.reconcile(pb.Refusal(kind=DATABASE.kind, path=f"/pvc-1/{file}", holder_expired=True, **BETWEEN_NODES))
    message = world.messages["waiting", "CurveDatabaseInUse"]
    assert f"the file {file}, because node n1 has it open and does not respond" in message
    assert "discards the unsynced writes" in message and "curve fs release shared 0000000000000007" in message
    assert "WAL" not in message and "Recreate" not in message


@pytest.mark.parametrize("refusal", [DATABASE, VOLUME], ids=["database", "volume"])
@pytest.mark.parametrize(
    ("not_ready_for", "silent_for", "lost_after", "is_fenced"),
    [
        (1, 30, 30, True),
        (1, 29, 30, False),
        # Only the kubelet has stopped.
        (359, 0, 30, False),
        (360, 0, 30, True),
        # The recovery of lost nodes is disabled.
        (359, 359, 0, False),
        (1, 360, 0, True),
    ],
)
async def test_mount_is_fenced_once_its_node_has_failed_for_long_enough(
    world: World, refusal: pb.Refusal, not_ready_for: int, silent_for: int, lost_after: int, is_fenced: bool
) -> None:
    world.fail_node(not_ready_for=not_ready_for, silent_for=silent_for)
    await world.reconcile(refusal, refusal, lost_after=lost_after)
    assert world.released == ([MOUNT.id] if is_fenced else [])
    assert ({("n1", "CurveVolumeReleased"), ("app", "CurveVolumeReleased")} <= world.reasons) == is_fenced


async def test_mount_of_a_ready_node_is_fenced_only_with_the_out_of_service_taint(world: World) -> None:
    world.held["n1"].silent_ms = 3_600_000
    await world.reconcile(VOLUME)
    assert not world.released
    world.stored[f"{NODES}/n1"]["spec"]["taints"] = [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]
    await world.reconcile(VOLUME, lost_after=0)
    assert world.released == [MOUNT.id]


async def test_mount_of_an_unknown_node_is_fenced_only_if_it_is_silent(world: World) -> None:
    del world.stored[f"{NODES}/n1"]
    await world.reconcile(VOLUME)
    assert not world.released
    world.held["n1"].silent_ms = 30_000
    await world.reconcile(VOLUME)
    assert world.released == [MOUNT.id]


@pytest.mark.parametrize(
    ("refusal", "claim", "is_fenced"),
    [
        (VOLUME, "app", False),
        (DATABASE, "app", False),
        # This pod may have the database open, but cannot have exclusive access to a subdirectory.
        (DATABASE, "whole-file-system", False),
        (VOLUME, "whole-file-system", True),
    ],
)
async def test_mount_is_kept_for_a_pod_that_may_be_the_holder(
    world: World, refusal: pb.Refusal, claim: str, is_fenced: bool
) -> None:
    world.fail_node(not_ready_for=3600, silent_for=3600)
    world.add_pod("holder", "n1", claim)
    await world.reconcile(refusal)
    assert bool(world.released) == is_fenced


@pytest.mark.parametrize(
    ("refusal", "read_only", "is_fenced"),
    [
        (VOLUME, [True], True),
        (VOLUME, [True, False], False),
        # A reader holds the locks of a database too.
        (DATABASE, [True], False),
    ],
)
async def test_read_only_pod_on_a_failed_node_does_not_keep_the_exclusive_access(
    world: World, refusal: pb.Refusal, read_only: list[bool], is_fenced: bool
) -> None:
    """For example, a DaemonSet that collects logs tolerates every taint, so its pod never leaves the node."""
    world.fail_node(not_ready_for=3600, silent_for=3600)
    world.add_pod("reader", "n1", "app", read_only)
    await world.reconcile(refusal)
    assert bool(world.released) == is_fenced


async def test_mount_that_the_driver_did_not_make_is_left_alone(world: World) -> None:
    world.hold("n1", mounts=[mds.HeldMount(id=MOUNT.id, filesystem="shared", path="/mnt/shared")])
    world.fail_node(not_ready_for=3600, silent_for=3600)
    await world.reconcile(DATABASE)
    assert not world.released


async def test_unavailable_file_system_does_not_delay_the_others(world: World) -> None:
    world.held["n1"].mounts.add(id=8, filesystem="other", path="/mounts/other/mount")
    world.fail_node(not_ready_for=3600, silent_for=3600)
    world.unavailable_filesystem = "other"
    other = pb.Refusal(kind=VOLUME.kind, path="/pvc-1", **BETWEEN_NODES | {"holder_id": 8, "filesystem": "other"})
    await world.reconcile(other, VOLUME)
    assert world.released == [MOUNT.id]
