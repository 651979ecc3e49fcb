"""Kubernetes and all disks are destroyed, and installing the same charts again brings the data back.

This replaces the running test cluster with a new one.
"""

import time
from pathlib import Path
from typing import Any

import pytest

from curve_operator import names
from e2e.databases.load import Load
from e2e.databases.servers import Patroni
from e2e.tests.namespaces import Namespace
from e2e.tests.test_namespace_restore import VALUES, WRITE_FILES
from e2e.tests.test_snapshots import await_backup_service, configure_backups
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, NAMESPACE, REQUIRED_DISK_SPACE, Installation
from testkit.installation.workload import claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import run
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.progress import Progress
from testkit.testcluster.s3_server import buckets_directory, ensure_bucket

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3400)]

BUCKET_OUTAGE = 60.0
"""Seconds for which the bucket stays down after the new cluster has become able to create volumes."""
BACKED_UP = {"data-pg-0", "data-pg-1", "data-pg-2", "uploads"}


def deploy(shop: Namespace) -> None:
    """Install the application without waiting for it, as a GitOps tool does."""
    shop.create()
    shop.helm("install", "pg", REPOSITORY / "charts" / "curve-postgres", VALUES)
    uploads = claim("uploads", mode="ReadWriteMany", storage_class=FILES_CLASS)
    shop.add(uploads, pod("web", "uploads", "exec sleep infinity"))


def deploy_cache(shop: Namespace) -> None:
    shop.add(claim("cache"), pod("cache", "cache", "exec sleep infinity"))


def await_database(shop: Namespace) -> Patroni:
    shop.kubectl("wait", "statefulset/pg", "--for=jsonpath={.status.readyReplicas}=3", "--timeout=12m", timeout=750)
    postgres = Patroni(shop, "pg")
    postgres.await_quorum()
    return postgres


def back_up(shop: Namespace, guides: Guides) -> None:
    spec = {"schedule": "@yearly", "volumeSnapshotClassName": "curve-backup"}
    shop.add({"apiVersion": names.API, "kind": names.SCHEDULE_KIND, "metadata": {"name": "nightly"}, "spec": spec})
    guides.follow("back-up", "Run a schedule now", {"kubectl ": f"kubectl --namespace={shop.name} "})
    assert shop.get("curvesnapshotschedule/nightly")["status"]["claims"] == len(BACKED_UP)


def read_secrets(box: KubeCluster, spec: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the Secrets that an administrator keeps outside the cluster: the keyring and the bucket's credentials."""
    secrets = []
    for name in (spec["encryption"]["secretName"], spec["backup"]["s3"]["secretRef"]["name"]):
        data = box.get("secret", name, "-n", NAMESPACE)["data"]
        secrets.append({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})
    return secrets


def replace_cluster(box: KubeCluster, directory: Path) -> None:
    """Destroy the test cluster and start an empty one. Only the buckets remain, and their server is not running."""
    # The server keeps the metadata of an object in extended attributes, which `mv` preserves.
    run(["mv", buckets_directory(box), directory / "buckets"])
    box.down()
    box.up(extra_space=REQUIRED_DISK_SPACE)
    run(["mv", directory / "buckets", buckets_directory(box)])


def await_refusal(shop: Namespace, name: str) -> None:
    """Wait until a PVC reports that the CSI driver cannot read the bucket."""

    def is_refused() -> bool:
        return "the backups cannot be listed" in shop.kubectl("events", f"--for=pvc/{name}")

    shop.wait(f"{name} waits for the bucket", is_refused, 400, every=3, extend=True)


def claims_with_event(shop: Namespace, reason: str) -> set[str]:
    return {each["involvedObject"]["name"] for each in shop.get("events")["items"] if each["reason"] == reason}


def test_reinstalled_charts_get_their_data_back_although_the_bucket_is_down_at_first(
    box: KubeCluster, installation: Installation, tmp_path: Path
) -> None:
    box.provide_images(Patroni.image)
    configure_backups(box, installation)
    spec = installation.values["cluster"]["spec"]
    # The guide recommends committing the cluster's own ID in advance, so that a recovery changes no value.
    spec["backup"]["restoreFrom"] = {"clusterId": installation.cluster()["status"]["clusterId"]}
    installation.release()
    await_backup_service(box)
    shop = Namespace("shop")
    deploy(shop)
    postgres = await_database(shop)
    postgres.create_ledger()
    checksum = shop.run("web", "head -c 8M /dev/urandom > /data/file; sync /data/file; sha256sum /data/file")
    shop.add(pod("writer", "uploads", WRITE_FILES))
    shop.wait("first file written", lambda: shop.kubectl("logs", "writer", "--tail=1").strip(), 300, every=2)
    secrets = read_secrets(box, spec)

    with Load(postgres).running(until_deleted=True) as load:
        files = int(shop.kubectl("logs", "writer", "--tail=1"))
        started = time.time()
        back_up(shop, Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path))
        deploy_cache(shop)
        shop.run("cache", "touch /data/without-backup; sync -f /data")
        replace_cluster(box, tmp_path)

    try:
        box.provide_images(Patroni.image)
        system = Namespace(NAMESPACE)
        system.create()
        system.add(*secrets)
        # The applications come first, so their PVCs are already waiting when the CSI drivers start.
        deploy(shop)
        deploy_cache(shop)
        installation.release()
        for name in ("data-pg-0", "uploads", "cache"):
            await_refusal(shop, name)
        outage_ends = time.monotonic() + BUCKET_OUTAGE
        while time.monotonic() < outage_ends:
            assert {each["status"]["phase"] for each in shop.get("pvc")["items"]} == {"Pending"}
            time.sleep(2)
        ensure_bucket(box, Progress(), "backups")

        await_database(shop)
        commits = load.verify(before=started)
        assert shop.run("web", "sha256sum /data/file") == checksum
        assert shop.run("web", f"cd /data; cat $(seq {files})").split() == [str(each + 1) for each in range(files)]
        assert "without-backup" not in shop.run("cache", "ls /data")
        seconds = time.monotonic() - outage_ends
        assert claims_with_event(shop, "CurveCreatedFromBackup") == BACKED_UP
        assert claims_with_event(shop, "CurveCreatedEmpty") == {"cache"}
        with Load(postgres).running() as new_load:
            pass
        new_load.verify()
        box.wait("CurveCluster healthy", installation.healthy)
        print(f"All {commits} backed-up commits and {files} files were back {seconds:.0f} s after the bucket")
    finally:
        # pytest shows this only after a failure.
        print(shop.kubectl("get", "pods,pvc,events"))
        shop.delete()
