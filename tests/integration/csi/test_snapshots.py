"""Test snapshots, clones and backups through the Kubernetes API, with the real sidecars and real storage daemons."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml

from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_kubectl import restore
from curve_operator.controllers.snapshot_schedule import kube_objects, reconcile, sweeps
from curve_operator.kube.connection import connect
from curve_storage.errors import Corruption, CurveError
from curve_storage.proto import mds_pb2
from curve_storage.units import GiB, MiB
from testkit.docs.documents import ROOT, blocks
from testkit.installation.install import NAMESPACE
from testkit.installation.workload import claim, late_binding_class, volume_snapshot
from tests.integration.csi.installation import BLOCK, LocalInstallation, installed
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(900),
    pytest.mark.slow,
]


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalInstallation]:
    with installed(tmp_path_factory.mktemp("first"), tmp_path_factory.mktemp("bucket")) as made:
        yield made


@pytest.fixture(scope="module")
def channel(installation: LocalInstallation) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(f"unix:{installation.socket}") as made:
        yield made


@pytest.fixture
def site(installation: LocalInstallation, channel: grpc.Channel) -> Iterator[LocalInstallation]:
    """Provide the PVC `data`. Afterwards, deleting the Kubernetes objects must leave no snapshot in Curve."""
    installation.plane.apply(claim("data"))
    installation.write("data", "first")
    yield installation
    for kinds in ("curvesnapshotschedules,pvc,volumegroupsnapshots", "volumesnapshots"):
        installation.kubectl("delete", kinds, "--all")
    for content in installation.get("volumesnapshotcontents")["items"]:
        if content["spec"].get("volumeSnapshotClassName") == "curve-backup":
            installation.guides.follow("back-up", "Delete a backup", {"CONTENT": content["metadata"]["name"]})
    installation.until("everything is deleted", lambda: not installation.get("pv,volumesnapshotcontents")["items"])
    assert not listed(channel)


def listed(channel: grpc.Channel) -> set[str]:
    reply = csi_pb2_grpc.ControllerStub(channel).ListSnapshots(csi.ListSnapshotsRequest())
    return {each.snapshot.snapshot_id for each in reply.entries}


def take(site: LocalInstallation, name: str, **spec: str) -> str:
    """Take a snapshot of the PVC `data` and return its CSI ID."""
    site.plane.apply(volume_snapshot(name, "data", **spec))
    return site.content_of(name)["status"]["snapshotHandle"]


def test_snapshots_clones_and_their_sources_can_be_deleted_in_any_order(site: LocalInstallation) -> None:
    site.guides.follow("snapshots", "Snapshot and restore a block PVC")
    site.write("data", "second")
    site.guides.follow("snapshots", "Clone a block PVC")
    site.volume_of("data-test")
    site.write("data", "third")
    assert [site.read(name) for name in ("data-restored", "data-test", "data")] == ["first", "second", "third"]

    source = site.volume_of("data")
    site.kubectl("delete", "pvc", "data")
    site.until("the source is deleted", lambda: source not in site.kubectl("get", "pv"))
    site.plane.apply(claim("larger", "2Gi", snapshot="before-upgrade"))
    assert site.get("pv", site.volume_of("larger"))["spec"]["capacity"] == {"storage": "2Gi"}
    site.kubectl("delete", "volumesnapshot", "before-upgrade")
    assert [site.read(name) for name in ("larger", "data-test")] == ["first", "second"]


def test_parallel_snapshots_and_clones_of_one_claim_succeed(site: LocalInstallation) -> None:
    names = [f"copy{number}" for number in range(5)]
    clones = [claim(name) for name in names]
    for clone in clones:
        clone["spec"]["dataSource"] = {"kind": "PersistentVolumeClaim", "name": "data"}
    site.plane.apply(*clones, *(volume_snapshot(name, "data") for name in names))
    assert len({site.content_of(name)["status"]["snapshotHandle"] for name in names}) == len(names)
    assert {site.read(name) for name in names} == {"first"}


def test_retained_snapshot_blocks_uninstalling_and_can_be_imported_by_its_handle(site: LocalInstallation) -> None:
    take(site, "kept")
    content = site.content_of("kept")
    name = content["metadata"]["name"]
    site.kubectl("patch", "vsc", name, "--type=merge", '--patch={"spec": {"deletionPolicy": "Retain"}}')
    site.kubectl("delete", "volumesnapshot/kept", "pvc/data")
    site.await_uninstall_refusal(f"VolumeSnapshotContent {name}")
    site.kubectl("delete", "vsc", name)

    site.import_snapshot("imported", content)
    site.plane.apply(claim("copy", snapshot="imported"))
    assert site.read("copy") == "first"


def test_group_snapshot_has_a_restorable_member_for_each_claim(site: LocalInstallation, channel: grpc.Channel) -> None:
    site.plane.apply(claim("wal"))
    site.write("wal", "log")
    site.kubectl("label", "pvc", "data", "wal", "app=database")
    site.guides.follow("snapshots", "Several PVCs at one instant")
    for member in site.get("volumesnapshots")["items"]:
        source = member["spec"]["source"]["persistentVolumeClaimName"]
        site.write(source, "later")
        site.plane.apply(claim(f"{source}-copy", snapshot=member["metadata"]["name"]))
    assert [site.read(name) for name in ("data-copy", "wal-copy")] == ["first", "log"]

    (content,) = site.get("volumegroupsnapshotcontents")["items"]
    request = csi.GetVolumeGroupSnapshotRequest(group_snapshot_id=content["status"]["volumeGroupSnapshotHandle"])
    group = csi_pb2_grpc.GroupControllerStub(channel).GetVolumeGroupSnapshot(request).group_snapshot
    assert {each.snapshot_id for each in group.snapshots} == listed(channel)
    with pytest.raises(grpc.RpcError, match="belongs to the group"):
        csi_pb2_grpc.ControllerStub(channel).DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=min(listed(channel))))


def test_changed_blocks_are_streamed_in_batches_from_an_offset(site: LocalInstallation, channel: grpc.Channel) -> None:
    base = take(site, "base")
    offsets = [MiB, 2 * MiB, 100 * MiB]
    for offset in offsets:
        site.write("data", "changed", offset)
    target = take(site, "target")
    site.write("data", "too late", 3 * MiB)
    stub = csi_pb2_grpc.SnapshotMetadataStub(channel)

    def batches(stream: Any) -> list[list[int]]:
        replies = list(stream)
        assert {reply.volume_capacity_bytes for reply in replies} == {GiB}
        assert all(each.size_bytes == BLOCK for reply in replies for each in reply.block_metadata)
        return [[each.byte_offset for each in reply.block_metadata] for reply in replies]

    def delta(**fields: Any) -> list[list[int]]:
        request = csi.GetMetadataDeltaRequest(**{"base_snapshot_id": base, "target_snapshot_id": target, **fields})
        return batches(stub.GetMetadataDelta(request))

    assert batches(stub.GetMetadataAllocated(csi.GetMetadataAllocatedRequest(snapshot_id=target))) == [[0, *offsets]]
    assert delta(max_results=2) == [offsets[:2], offsets[2:]]
    assert delta(starting_offset=MiB + BLOCK) == [offsets[1:]]
    with pytest.raises(grpc.RpcError, match="OUT_OF_RANGE"):
        delta(starting_offset=2 * GiB)
    with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
        delta(base_snapshot_id=target, target_snapshot_id=base)
    site.kubectl("delete", "volumesnapshot", "base")
    with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
        delta()


def test_snapshot_and_claim_are_copied_into_another_pool(site: LocalInstallation, tmp_path: Path) -> None:
    config = yaml.safe_load((site.layout.directory / "config" / "chunkserver1.yaml").read_text())
    address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    config.update(dict.fromkeys(("name", "server", "zone", "pool"), "other"))
    config.update(data=str(tmp_path / "disk"), listen=address, advertise=address, http=http)
    (tmp_path / "disk").mkdir()
    (file := tmp_path / "other.yaml").write_text(yaml.safe_dump(config))
    site.start("other", sys.executable, "-m", "curve_storage.block.chunkserver.main", "--config", file)
    pool = mds_pb2.CreatePoolRequest(name="other", replicas=1, copysets=1)

    def create_pool() -> object:
        with suppress(CurveError):
            return site.with_cluster(lambda cluster: cluster.mds.topology.CreatePool(pool))

    site.until("the pool is created", create_pool)
    take(site, "source")
    site.write("data", "second")
    other = late_binding_class("curve-hdd", {"pool": "other"}, volumeBindingMode="Immediate")
    site.plane.apply(other, claim("copy", storage_class="curve-hdd", snapshot="source"))
    assert site.read("copy") == "first"
    (of_guide,) = [each.text for each in blocks(ROOT / "docs/how-to/pools.md") if "name: data-hdd" in each.text]
    site.plane.apply(yaml.safe_load(of_guide))
    for name in ("copy", "data-hdd"):
        assert ".other." in site.get("pv", site.volume_of(name))["spec"]["csi"]["volumeHandle"]
    site.kubectl("delete", "pvc/data")
    assert site.read("data-hdd") == "second"


def test_snapshot_that_never_starts_keeps_its_claim_only_until_it_is_deleted(site: LocalInstallation) -> None:
    site.kubectl("patch", "vsclass/curve-snapshot", "--type=merge", '--patch={"parameters": {"unknown": "value"}}')
    try:
        site.plane.apply(volume_snapshot("stuck", "data", volumeSnapshotClassName="curve-snapshot"))
        site.until("the driver refuses it", lambda: "is not supported" in str(site.get("vs/stuck").get("status")))
        site.kubectl("delete", "pvc/data", "--wait=false")
        assert any("snapshot" in each for each in site.get("pvc/data")["metadata"]["finalizers"])
        site.kubectl("delete", "volumesnapshot", "stuck", "--wait=false")
        site.until("both are deleted", lambda: not site.get("pvc,volumesnapshots")["items"])
    finally:
        site.kubectl("patch", "vsclass/curve-snapshot", "--type=merge", '--patch={"parameters": {"unknown": null}}')


def test_damaged_backup_object_is_named_and_reads_of_its_data_fail(site: LocalInstallation) -> None:
    take(site, "damaged", volumeSnapshotClassName="curve-backup")
    data = max(site.bucket.rglob("data-*/pack-*"), key=lambda path: path.stat().st_mtime)
    data.write_bytes(bytes(data.stat().st_size))
    site.plane.apply(claim("copy", snapshot="damaged"))
    # The PVC is bound before its data is read from the bucket.
    with pytest.raises(Corruption, match=data.name):
        site.read("copy")


def test_naming_a_bucket_backs_up_a_claim_and_a_failed_backup_does_not_block_its_deletion(
    site: LocalInstallation, monkeypatch: pytest.MonkeyPatch
) -> None:
    (values,) = [each.text for each in blocks(ROOT / "docs/how-to/back-up.md") if "secretName:" in each.text]
    (site.directory / "values.yaml").write_text(values)
    # No node could run the Job of the chart's hook.
    site.guides.follow("back-up", "Set the backup target", {"--values": "--no-hooks --reuse-values --values"})
    secret = ("secret/curve-keys", f"--namespace={NAMESPACE}")
    site.until(
        "the keyring is protected",
        lambda: "would drop" in site.plane.kubectl("delete", *secret, "--dry-run=server").stderr,
    )
    site.kubectl("patch", *secret, '--patch={"stringData": {"AWS_SECRET_ACCESS_KEY": "changed"}}')
    monkeypatch.setenv("KUBECONFIG", site.kubeconfig("curve-operator"))

    async def run_round(night: int) -> dict[str, Any]:
        async with connect() as kube:
            await reconcile.reconcile_all(kube, datetime.now(UTC) + timedelta(days=night))
        return site.get("curvesnapshotschedule/curve-backup-default")["status"]

    site.until("the run has succeeded", lambda: asyncio.run(run_round(1)).get("lastSuccessfulTime"))
    (backup,) = [each["metadata"]["name"] for each in site.get("volumesnapshots")["items"]]

    site.kubectl("patch", "vsclass/curve-backup", "--type=merge", '--patch={"parameters": {"unknown": "value"}}')
    try:
        site.until("the run has failed", lambda: "is not supported" in asyncio.run(run_round(2)).get("message", ""))
        site.kubectl("delete", "pvc/data", "--wait=false")
        assert any("snapshot" in each for each in site.get("pvc/data")["metadata"]["finalizers"])
        site.until("the PVC is deleted", lambda: asyncio.run(run_round(2)) and not site.get("pvc")["items"])
    finally:
        site.kubectl("patch", "vsclass/curve-backup", "--type=merge", '--patch={"parameters": {"unknown": null}}')
    site.plane.apply(claim("copy", snapshot=backup))
    assert site.read("copy") == "first"


def test_scheduled_backups_expire_and_restore_their_claim_on_another_cluster(
    site: LocalInstallation,
    channel: grpc.Channel,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site.plane.apply(claim("unlabelled"))
    site.start_operator()
    site.guides.follow("back-up", "Back up PVCs every night")
    # Its clock would disagree with that of the rounds below.
    site.stop("operator")
    schedule = "curvesnapshotschedule/nightly"
    site.kubectl("patch", schedule, "--type=merge", '--patch={"spec": {"keep": 2}}')
    site.kubectl("annotate", "--overwrite", "vsclass/curve-backup", f"{kube_objects.ANNOTATION_MINIMUM_DAYS}=0")
    monkeypatch.setenv("KUBECONFIG", site.kubeconfig("curve-operator"))

    async def has_succeeded(now: datetime) -> bool:
        async with connect() as kube:
            await reconcile.reconcile_all(kube, now)
            await sweeps.sweep(kube, now)
        status = site.get(schedule)["status"]
        return status.get("lastSuccessfulTime", "never") == status.get("lastScheduleTime")

    for night in (1, 2, 3):
        site.write("data", f"night {night}")
        now = datetime.now(UTC) + timedelta(days=2 * night)
        site.until("the run has succeeded", lambda now=now: asyncio.run(has_succeeded(now)))
    site.until("the oldest backup is deleted", lambda: asyncio.run(has_succeeded(now)) and len(listed(channel)) == 2)
    # Deleting the namespace would do the same.
    site.kubectl("delete", "curvesnapshotschedules,volumesnapshots", "--all")

    # The provisioner prefers this variable to its --kubeconfig option.
    monkeypatch.delenv("KUBECONFIG")
    with installed(tmp_path_factory.mktemp("second"), site.bucket) as new:
        assert new.restore(restore.Request("default")) == {"data": "restored"}
        assert new.read("data") == "night 3"
        assert [each["metadata"]["labels"] for each in new.get("pvc")["items"]] == [{"backup": "nightly"}]
        assert not new.get("volumesnapshots,volumesnapshotcontents")["items"]
    assert len(listed(channel)) == 2

    async def sweep(days: range) -> None:
        async with connect() as kube:
            for day in days:
                await sweeps.sweep(kube, now + timedelta(days=day))

    monkeypatch.setenv("KUBECONFIG", site.kubeconfig("curve-operator"))
    asyncio.run(sweep(range(30)))
    assert all("deletionTimestamp" not in each["metadata"] for each in site.get("volumesnapshotcontents")["items"])
    assert len(listed(channel)) == 2
    asyncio.run(sweep(range(30, 31)))
    site.until("the abandoned backups are deleted", lambda: not site.get("volumesnapshotcontents")["items"])
    assert not listed(channel)
