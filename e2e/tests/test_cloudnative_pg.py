"""CloudNativePG backs up and recovers a database through Curve's VolumeSnapshots."""

import time
from pathlib import Path

import pytest

from e2e.databases.load import Load
from e2e.databases.servers import Postgres
from testkit.docs.guides import Guides
from testkit.installation.workload import Workload
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.mark.usefixtures("cloudnative_pg")
def test_recovered_cluster_has_every_commit_acknowledged_before_the_backup(box: KubeCluster, tmp_path: Path) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    for example in (REPOSITORY / "examples/cloudnative-pg").iterdir():
        text = example.read_text().replace("registry.example.com", "localhost").replace("20Gi", "2Gi")
        (tmp_path / example.name).write_text(text)
    adapted = {"examples/cloudnative-pg/": ""}

    guides.follow("databases", "Create a CloudNativePG cluster", replace=adapted)
    database = Postgres(box, "orders")
    database.write_service = "orders-rw"
    database.password = {"name": "orders-app", "key": "password"}
    database.create_ledger()
    with Load(database).running() as load:
        load.await_service(time.time(), count=100)
        started = time.time()
        load.verify("orders-1", "orders-2", "orders-3", before=started)
        guides.follow("databases", "Back up a CloudNativePG cluster", adapted)
        backup_seconds = time.time() - started

    Workload(box).delete("clusters.postgresql.cnpg.io/orders")
    Workload(box).delete("pods", "--all", "--grace-period=1")
    Workload(box).remove_all()
    deleted = time.monotonic()
    guides.follow("databases", "Recover a CloudNativePG cluster", adapted)
    print(
        f"PostgreSQL: CloudNativePG made a backup in {backup_seconds:.0f} s and recovered it in "
        f"{time.monotonic() - deleted:.0f} s, with all {load.verify('recovered-1', before=started)} earlier commits"
    )
