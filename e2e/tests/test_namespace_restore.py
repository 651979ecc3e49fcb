"""A namespace with both database charts and a shared PVC is deleted under load, and restored from its backups."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_operator import names
from e2e.databases.load import Load
from e2e.databases.servers import MySql, Patroni
from e2e.tests.namespaces import Namespace
from e2e.tests.test_snapshots import await_backup_service, configure_backups
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, Installation
from testkit.installation.workload import claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3000)]

VALUES = "--set=image.registry=localhost,storage.size=2Gi,resources.requests.memory=128Mi"
WRITE_FILES = "i=0; while true; do i=$((i+1)); echo $i > /data/$i; sync /data/$i /data; echo $i; sleep 0.5; done"
"""Prints the number of each file once it is durable."""


@pytest.fixture
def shop(box: KubeCluster, installation: Installation) -> Iterator[Namespace]:
    box.provide_images(MySql.image, Patroni.image)
    configure_backups(box, installation)
    await_backup_service(box)
    namespace = Namespace("shop")
    try:
        namespace.create()
        yield namespace
    finally:
        namespace.delete_with_backups()


def install_databases(shop: Namespace) -> tuple[MySql, Patroni]:
    for release, chart in (("mysql", "curve-mariadb"), ("pg", "curve-postgres")):
        shop.helm("install", release, REPOSITORY / "charts" / chart, VALUES)
    for name, count in (("mysql-source", 1), ("mysql-replica", 1), ("pg", 3)):
        ready = f"--for=jsonpath={{.status.readyReplicas}}={count}"
        shop.kubectl("wait", f"statefulset/{name}", ready, "--timeout=8m", timeout=510)
    postgres = Patroni(shop, "pg")
    postgres.await_quorum()
    return MySql(shop, "mysql"), postgres


def back_up(shop: Namespace, guides: Guides) -> None:
    """Run a schedule until it has cut the block PVCs together, which can fail on an overloaded machine."""
    spec = {"schedule": "@yearly", "volumeSnapshotClassName": "curve-backup"}
    shop.add({"apiVersion": names.API, "kind": names.SCHEDULE_KIND, "metadata": {"name": "nightly"}, "spec": spec})
    for _ in range(3):
        guides.follow("back-up", "Run a schedule now", {"kubectl ": f"kubectl --namespace={shop.name} "})
        status = shop.get("curvesnapshotschedule/nightly")["status"]
        if status["phase"] == "Active":
            break
    assert (status["phase"], status["claims"]) == ("Active", 6), status


def test_deleted_namespace_returns_with_one_command_and_one_helm_install_for_each_chart(
    box: KubeCluster, shop: Namespace, tmp_path: Path
) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    shop.add(claim("uploads", mode="ReadWriteMany", storage_class=FILES_CLASS), pod("writer", "uploads", WRITE_FILES))
    mysql, postgres = install_databases(shop)
    for database in (mysql, postgres):
        database.create_ledger()
    checksum = shop.run("writer", "head -c 8M /dev/urandom > /data/file; sync /data/file; sha256sum /data/file")
    old_secrets = [shop.get("secret", name)["data"] for name in ("mysql", "pg")]

    loads = Load(mysql), Load(postgres)
    with loads[0].running(until_deleted=True), loads[1].running(until_deleted=True):
        files = int(shop.kubectl("logs", "writer", "--tail=1"))
        started = time.time()
        back_up(shop, guides)
        for load in loads:
            load.await_service(time.time())
        shop.delete()

    deleted = time.monotonic()
    # The shared PVC is also in the trash, which the command would prefer.
    table = guides.follow("restore-backups", "Restore a namespace", {"curve restore": "curve restore --from backup"})
    assert table.count("restored") == 6, table
    assert not shop.get("volumesnapshots")["items"]
    shop.await_account()
    mysql, postgres = install_databases(shop)
    seconds = time.monotonic() - deleted

    assert all(shop.get("secret", name)["data"] not in old_secrets for name in ("mysql", "pg"))
    commits = [load.verify(before=started) for load in loads]
    shop.add(pod("reader", "uploads", "sleep infinity"))
    assert shop.run("reader", "sha256sum /data/file") == checksum
    assert shop.run("reader", f"cd /data; cat $(seq {files})").split() == [str(each + 1) for each in range(files)]
    # The applications log in with the new passwords, and their commits reach every server.
    for database in (mysql, postgres):
        with Load(database).running() as load:
            pass
        load.verify()
    mysql.await_replication(mysql.replica)
    assert mysql.checksums(mysql.replica) == mysql.checksums(mysql.source)
    print(f"The namespace was back after {seconds:.0f} s, with all {sum(commits)} commits from before its backup")
