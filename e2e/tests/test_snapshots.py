"""Snapshots, clones and backups of PVCs with real pods, by the commands of the how-to guides."""

import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.tests import postgresql
from testkit.docs.guides import Guides
from testkit.installation.install import CLUSTER, FILES_CLASS, NAMESPACE, STORAGE_CLASS, XFS_CLASS, Installation
from testkit.installation.workload import Workload, claim, pod, volume_snapshot
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import dockerfile
from testkit.testcluster.progress import Progress
from testkit.testcluster.s3_server import S3_ENDPOINT, S3_KEYS, ensure_bucket

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "2"))
BACKUP_PATH = uuid.uuid4().hex
CLASSES = {"data": XFS_CLASS, "wal": STORAGE_CLASS}
READY = ("--for=jsonpath={.status.readyToUse}=true", "--timeout=110s")
pytestmark = [pytest.mark.box, pytest.mark.timeout(1500 + 120 * ROUNDS)]


@pytest.fixture
def workload(box: KubeCluster, installation: Installation) -> Iterator[Workload]:
    """Provide an empty default namespace, and empty it again afterwards."""
    made = Workload(box)
    made.remove_all()
    yield made
    made.delete("curvesnapshotschedules", "--all")
    made.remove_all()
    delete_snapshots(made)


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Guides:
    return Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)


@pytest.fixture(scope="module")
def database_image(box: KubeCluster) -> None:
    box.provide_images(dockerfile.POSTGRES)


def delete_snapshots(workload: Workload) -> None:
    workload.delete("volumegroupsnapshots", "--all")
    workload.delete("volumesnapshots", "--all")


def overwrite(workload: Workload) -> str:
    """Write without a sync, as the storage tests of Kubernetes do, and return the file's checksum."""
    script = "dd if=/dev/urandom of=/data/file bs=1M count=4 conv=notrunc status=none; sha256sum /data/file"
    return workload.run("writer", "sh", "-ec", script)


def test_snapshot_and_clone_keep_their_content_after_the_source_claim_is_deleted(
    box: KubeCluster, workload: Workload, guides: Guides
) -> None:
    box.apply(claim("data"), pod("writer", "data", "exec sleep infinity"))
    box.wait("writer ready", lambda: workload.ready("writer"), 180, every=1)

    in_snapshot = overwrite(workload)
    guides.follow("snapshots", "Snapshot and restore a block PVC")
    in_clone = overwrite(workload)
    guides.follow("snapshots", "Clone a block PVC")
    box.wait("copies bound", lambda: workload.bound("data-test") and workload.bound("data-restored"), every=1)
    overwrite(workload)

    source = box.get("pvc", "data")["spec"]["volumeName"]
    workload.delete("pod/writer", "pvc/data", "pvc/data-restored")
    box.wait("source volume deleted", lambda: not box.kubectl("get", "pv", source, "--ignore-not-found"), every=1)
    box.apply(
        claim("larger", "2Gi", snapshot="before-upgrade"),
        pod("restored", "larger", "sha256sum /data/file; df --output=size --block-size=1M /data"),
        pod("cloned", "data-test", "sha256sum /data/file"),
    )
    restored = workload.finish("restored")
    assert restored.startswith(in_snapshot) and int(restored.split()[-1]) > 1500
    assert workload.finish("cloned") == in_clone


@pytest.mark.slow
@pytest.mark.usefixtures("database_image")
@pytest.mark.parametrize("roles", [("data",), ("data", "wal")], ids=["single", "group"])
def test_restored_postgresql_has_every_commit_acknowledged_before_the_snapshot(
    box: KubeCluster, workload: Workload, guides: Guides, roles: tuple[str, ...]
) -> None:
    box.apply(*(claim(role, storage_class=CLASSES[role]) for role in roles))
    box.kubectl("label", "pvc", *roles, "app=database")
    box.apply(postgresql.database_pod("primary", {role: role for role in roles}, postgresql.LOAD))

    def count_acknowledged() -> int:
        assert workload.phase("primary") in ("Pending", "Running"), workload.logs("primary")
        return int(workload.run("primary", "wc", "-l", postgresql.ACKNOWLEDGED).split()[0])

    def await_commits_after(count: int) -> int:
        box.wait("PostgreSQL commits", lambda: count_acknowledged() > count + 50, 400, every=2)
        return count_acknowledged()

    acknowledged = 0
    for number in range(1, ROUNDS + 1):
        acknowledged = await_commits_after(acknowledged)
        if len(roles) > 1:
            guides.follow("snapshots", "Several PVCs at one instant")
        else:
            box.apply(volume_snapshot("single", "data"))
        box.kubectl("wait", "volumesnapshots", "--all", *READY)
        snapshots = {
            each["spec"]["source"]["persistentVolumeClaimName"]: each["metadata"]["name"]
            for each in box.get("volumesnapshots")["items"]
        }
        copies = {role: f"{role}-{number}" for role in roles}
        box.apply(
            *(claim(copies[role], storage_class=CLASSES[role], snapshot=snapshots[role]) for role in roles),
            postgresql.database_pod("copy", copies, postgresql.CHECK.format(acknowledged=acknowledged)),
        )
        log = workload.finish("copy", 400)
        assert f"present: {acknowledged}." in log and "balanced: t." in log, log
        print(f"round {number} of {ROUNDS}: all {acknowledged} acknowledged commits are in the restored database")
        workload.delete("pod/copy", *(f"pvc/{name}" for name in copies.values()))
        delete_snapshots(workload)
    await_commits_after(count_acknowledged())


def configure_backups(box: KubeCluster, installation: Installation) -> None:
    ensure_bucket(box, Progress(), "backups")
    secret = {"name": "volume-backups", "namespace": NAMESPACE}
    box.apply({"apiVersion": "v1", "kind": "Secret", "metadata": secret, "stringData": S3_KEYS})
    # A default backup at night would add to the backups that the tests count.
    s3 = {"bucket": "backups", "path": BACKUP_PATH, "endpoint": S3_ENDPOINT, "secretRef": {"name": secret["name"]}}
    installation.values["cluster"]["spec"]["backup"] = {"s3": s3, "defaultSchedule": {"schedule": "@yearly"}}
    installation.add_keyring()
    installation.release()


def await_backup_service(box: KubeCluster) -> None:
    condition = ("--for=condition=BackedUp", "--timeout=5m")
    box.kubectl("wait", "-n", NAMESPACE, f"curvecluster/{CLUSTER}", *condition, timeout=330)


@pytest.mark.slow
def test_shared_claim_is_snapshotted_cloned_backed_up_and_restored(
    box: KubeCluster, installation: Installation, workload: Workload, guides: Guides
) -> None:
    configure_backups(box, installation)
    source = claim("uploads", "5Gi", mode="ReadWriteMany", storage_class=FILES_CLASS)
    box.apply(source, pod("writer", "uploads", "exec sleep infinity"))
    box.wait("writer ready", lambda: workload.ready("writer"), 180, every=1)
    await_backup_service(box)

    sections = {
        "uploads-restored": ("snapshots", "Snapshot and restore a shared PVC"),
        "uploads-test": ("snapshots", "Clone a shared PVC"),
        "uploads-from-backup": ("back-up", "Back up one PVC"),
    }
    written = {}
    for name, section in sections.items():
        written[name] = overwrite(workload)
        guides.follow(*section)
    overwrite(workload)
    workload.delete("pod/writer", "pvc/uploads", "volumesnapshot/uploads-snapshot")
    guides.follow("restore-backups", "Restore one PVC")

    content = box.get("volumesnapshot", "uploads-backup")["status"]["boundVolumeSnapshotContentName"]
    box.apply(*(pod(name, name, "sha256sum /data/file") for name in sections))
    workload.delete("volumesnapshot/uploads-backup")
    guides.follow("back-up", "Delete a backup", {"CONTENT": content})
    assert {name: workload.finish(name) for name in sections} == written


def destroy(box: KubeCluster, installation: Installation, workload: Workload) -> None:
    """Remove Curve, its disks and every Kubernetes object that refers to a PVC or a backup, but not the bucket."""
    workload.delete("curvesnapshotschedules", "--all")
    box.kubectl("wait", "volumesnapshots", "--all", *READY)
    delete_snapshots(workload)
    box.kubectl("delete", "volumesnapshotcontents", "--all")
    workload.remove_all()

    def files_on_disks() -> list[Path]:
        return [path for path in box.paths.cluster_dir.glob("*/curve/disk[0-9]/**/*") if path.is_file()]

    assert files_on_disks()
    installation.uninstall(wipe=True)
    box.wait("all pods gone", lambda: not box.get("pods", "-n", NAMESPACE)["items"], 180, every=2)
    assert not files_on_disks()


@pytest.mark.slow
def test_claims_of_a_destroyed_cluster_come_back_from_the_bucket(
    box: KubeCluster, installation: Installation, workload: Workload, guides: Guides
) -> None:
    configure_backups(box, installation)

    def checksums(script: str) -> list[str]:
        """Run a script on a file of the PVC `data` and on the device `raw`, and return their checksums."""
        for name, path in (("data", "/data/file"), ("raw", "/dev/data")):
            box.apply(pod(name, name, f"F={path}; {script}; head -c 20M $F | sha256sum", block=name == "raw"))
        return [workload.finish(name, 300) for name in ("data", "raw")]

    def cluster_id() -> str:
        volume = box.get("pv", box.get("pvc", "data")["spec"]["volumeName"])
        return str(volume["spec"]["csi"]["volumeHandle"].split(".")[1])

    box.apply(claim("data"), claim("raw", block=True))
    written = checksums("dd if=/dev/urandom of=$F bs=1M count=20 conv=fsync status=none")
    lost = cluster_id()
    await_backup_service(box)
    box.kubectl("label", "pvc", "raw", "backup=nightly")
    guides.follow("back-up", "Back up PVCs every night")
    guides.follow("back-up", "Run a schedule now")

    destroy(box, installation, workload)
    installation.install()
    await_backup_service(box)
    guides.follow("restore-backups", "Recover a lost cluster")
    assert checksums("true") == written
    assert cluster_id() != lost
    assert not box.get("volumesnapshotcontents")["items"]
    installation.await_filesystem()
