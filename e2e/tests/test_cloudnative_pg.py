"""CloudNativePG backs up and recovers a database through Curve's VolumeSnapshots."""

from __future__ import annotations

import platform
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from e2e.databases.load import Load
from e2e.databases.servers import Postgres
from e2e.smoke.install import Installation
from e2e.smoke.workload import Workload
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.images import catalog, gobuild, oci
from e2e.testcluster.paths import REPOSITORY
from e2e.testcluster.progress import Progress
from tests.support.guides import Guides

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.fixture
def operator(box: KubeCluster, installation: Installation) -> Iterator[None]:
    """Build the operator from its source, and install it with the manifest of its release."""
    program, builder = gobuild.CLOUDNATIVE_PG, gobuild.GoBuilder(box.paths, Progress())
    builder.ensure([program])
    version = gobuild.version_of(program).removeprefix("v")
    paths = ("manager", f"operator/manager_{oci.ARCHITECTURES[platform.machine()]}")
    reference = f"localhost/cloudnative-pg:{version}"
    image = catalog.GoImage(program.name, tuple((path, program.name) for path in paths), reference=reference)
    (archive,) = catalog.go_archives(box.paths, Progress(), [image])
    box.load_image(archive.path)
    box.provide_images(Postgres.image)

    text = (builder.source_directory(program) / "releases" / f"cnpg-{version}.yaml").read_text()
    objects = list(yaml.load_all(text.replace("ghcr.io/cloudnative-pg/", "localhost/"), yaml.CSafeLoader))
    (deployment,) = [each for each in objects if each["kind"] == "Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    # With its CPU limit and its probes, the operator would not start on a slow machine.
    container.update(imagePullPolicy="Never", resources={})
    del container["startupProbe"], container["livenessProbe"]
    box.apply(*objects)
    try:
        example = REPOSITORY / "examples/cloudnative-pg/cluster.yaml"
        box.wait("webhook answers", lambda: box.kubectl("create", "--dry-run=server", "-f", example), 300, every=3)
        yield
    finally:
        Workload(box).delete("clusters.postgresql.cnpg.io,backups.postgresql.cnpg.io,volumesnapshots", "--all")
        Workload(box).delete("pods", "--all", "--grace-period=1")
        box.kubectl("delete", "-f", "-", stdin=text, timeout=300)


@pytest.mark.usefixtures("operator")
def test_recovered_cluster_has_every_commit_acknowledged_before_the_backup(box: KubeCluster, tmp_path: Path) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    for example in (REPOSITORY / "examples/cloudnative-pg").iterdir():
        text = example.read_text().replace("registry.example.com", "localhost").replace("20Gi", "2Gi")
        (tmp_path / example.name).write_text(text)
    adapted = {"examples/cloudnative-pg/": ""}

    guides.follow("cloudnative-pg", replace=adapted)
    database = Postgres(box, "orders")
    database.write_service, database.password = "orders-rw", {"name": "orders-app", "key": "password"}
    database.create_ledger()
    with Load(database).running() as load:
        load.await_service(time.time(), count=100)
        started = time.time()
        load.verify("orders-1", "orders-2", "orders-3", before=started)
        guides.follow("cloudnative-pg", "Back up", adapted)
        backup_seconds = time.time() - started

    Workload(box).delete("clusters.postgresql.cnpg.io/orders")
    Workload(box).delete("pods", "--all", "--grace-period=1")
    Workload(box).remove_all()
    deleted = time.monotonic()
    guides.follow("cloudnative-pg", "Recover", adapted)
    print(
        f"PostgreSQL: CloudNativePG made a backup in {backup_seconds:.0f} s and recovered it in "
        f"{time.monotonic() - deleted:.0f} s, with all {load.verify('recovered-1', before=started)} earlier commits"
    )
