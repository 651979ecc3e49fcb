"""Test snapshots, clones and backups of shared PVCs through the Kubernetes API, with real sidecars and daemons."""

from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_kubectl import restore
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, snapshot_list
from testkit.installation.install import FILES_CLASS, FILESYSTEM
from testkit.installation.workload import claim, volume_snapshot
from tests.integration.csi.installation import installed

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(900)]


def shared_claim(name: str, size: str, mode: str = "ReadWriteMany", snapshot: str = "") -> dict[str, Any]:
    return claim(name, size, mode=mode, storage_class=FILES_CLASS, snapshot=snapshot)


async def has_snapshots(cluster: Cluster) -> bool:
    async with lifecycle.admin_access(cluster, FILESYSTEM) as (_, metadata):
        return bool(await snapshot_list.list_all(metadata))


@pytest.mark.slow
def test_guide_works_and_a_retained_snapshot_outlives_its_claim(tmp_path_factory: pytest.TempPathFactory) -> None:
    with installed(tmp_path_factory.mktemp("guide"), tmp_path_factory.mktemp("bucket"), shared=True) as site:
        site.plane.apply(shared_claim("uploads", "5Gi"))
        sections = {
            "uploads-restored": ("snapshots", "Snapshot and restore a shared PVC"),
            "uploads-test": ("snapshots", "Clone a shared PVC"),
            "uploads-from-backup": ("back-up", "Back up one PVC"),
        }
        for name, section in sections.items():
            site.file_in("uploads").write_text(name)
            site.guides.follow(*section)
        site.file_in("uploads").write_text("later")
        site.guides.follow("restore-backups", "Restore one PVC")
        assert [site.file_in(name).read_text() for name in sections] == list(sections)

        # Only the file system `shared` is mounted, so the PVC in the second one is read through a clone.
        site.with_cluster(lambda cluster: lifecycle.create(cluster, "second", store="", options={}))
        second = {**site.get("sc", FILES_CLASS), "metadata": {"name": "second"}, "parameters": {"filesystem": "second"}}
        clone = shared_claim("clone", "5Gi")
        clone["spec"]["dataSource"] = {"kind": "PersistentVolumeClaim", "name": "alone"}
        site.plane.apply(second, claim("alone", "5Gi", storage_class="second", snapshot="uploads-backup"), clone)
        assert site.file_in("clone").read_text() == "uploads-from-backup"

        with grpc.insecure_channel(f"unix:{site.socket}") as channel:
            block_driver = csi_pb2_grpc.ControllerStub(channel)
            handle = site.content_of("uploads-backup")["status"]["snapshotHandle"]
            assert not block_driver.ListSnapshots(csi.ListSnapshotsRequest()).entries
            with pytest.raises(grpc.RpcError, match="it holds a shared volume"):
                block_driver.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=handle))

        # Without a class, Kubernetes chooses the default of the PVC's driver.
        site.plane.apply(volume_snapshot("kept", "uploads-test"))
        content = site.content_of("kept")
        kept = content["metadata"]["name"]
        backup = site.content_of("uploads-backup")["metadata"]["name"]
        site.kubectl("patch", "vsc", kept, "--type=merge", '--patch={"spec": {"deletionPolicy": "Retain"}}')
        site.kubectl("delete", "pvc,volumesnapshots", "--all")
        site.guides.follow("back-up", "Delete a backup", {"CONTENT": backup})
        site.until("the volumes are deleted", lambda: not site.get("pv")["items"])
        site.await_uninstall_refusal(f"VolumeSnapshotContent {kept}")
        site.kubectl("delete", "vsc", kept)

        site.import_snapshot("imported", content)
        site.plane.apply(shared_claim("reader", "6Gi", "ReadOnlyMany", "imported"))
        assert site.get("pv", site.volume_of("reader"))["spec"]["capacity"] == {"storage": "6Gi"}
        assert site.get("vs", "imported")["status"]["restoreSize"] == "5Gi"
        site.kubectl("delete", "volumesnapshot", "imported")
        site.until("no snapshot remains", lambda: not site.with_cluster(has_snapshots))
        assert site.file_in("reader").read_text() == "uploads-test"


@pytest.mark.slow
def test_one_schedule_backs_up_both_kinds_of_claims_for_a_new_cluster(tmp_path_factory: pytest.TempPathFactory) -> None:
    bucket = tmp_path_factory.mktemp("bucket")
    text = "shared " * 100_000
    with installed(tmp_path_factory.mktemp("lost"), bucket, shared=True) as site:
        site.plane.apply(claim("data"), claim("log"), shared_claim("uploads", "100Mi"))
        site.start_operator()
        site.write("data", "block")
        site.write("log", "log")
        site.file_in("uploads").write_text(text)
        site.kubectl("label", "pvc", "uploads", "log", "backup=nightly")
        site.guides.follow("back-up", "Back up PVCs every night")
        site.guides.follow("back-up", "Run a schedule now")
        assert site.get("curvesnapshotschedule/nightly")["status"]["phase"] == "Active"
        contents = [each for each in site.get("vsc")["items"] if each["spec"]["driver"].startswith("block")]
        assert len(contents) == 2 and len({each["status"]["creationTime"] for each in contents}) == 1

    with installed(tmp_path_factory.mktemp("new"), bucket, shared=True) as new:
        assert new.restore(restore.Request("default")) == dict.fromkeys(("data", "log", "uploads"), "restored")
        assert (new.read("data"), new.file_in("uploads").read_text()) == ("block", text)
        status = new.get("pvc", "uploads")["status"]
        assert (status["capacity"], status["accessModes"]) == ({"storage": "100Mi"}, ["ReadWriteMany"])
