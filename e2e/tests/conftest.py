"""Fixtures for the test cluster and the Curve installation. Both are removed only if the tests created them."""

import platform
from collections.abc import Iterator

import pytest
import yaml

from e2e.databases.servers import Postgres
from e2e.tests.local_pool import LocalPool
from testkit.installation.install import REQUIRED_DISK_SPACE, Installation
from testkit.installation.workload import Workload
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog, gobuild, oci
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.progress import Progress


@pytest.fixture(scope="session")
def box() -> Iterator[KubeCluster]:
    """Provide the running test cluster, with images built from this checkout."""
    found = KubeCluster()
    was_running = found.running()
    was_there = found.exists()
    try:
        found.up(extra_space=REQUIRED_DISK_SPACE)
    except BaseException:
        # Clean up a partial start. Otherwise the next run would assume that someone else owns the cluster and keep it.
        if not was_there:
            found.down()
        raise
    yield found
    if not was_running:
        found.down()


@pytest.fixture(scope="session")
def installation(box: KubeCluster) -> Iterator[Installation]:
    """Provide the installation of `make up COMPILED=1 DISK_GIB=6` without the dashboard. An existing one is kept."""
    made = Installation(box, Progress())
    was_there = made.exists()
    made.install()
    made.await_filesystem()
    yield made
    Workload(box).remove_all()
    if not was_there:
        made.uninstall(wipe=True)


@pytest.fixture(scope="module")
def local_pool(box: KubeCluster, installation: Installation) -> Iterator[LocalPool]:
    """Provide the class `curve-local`. Afterwards, delete the default namespace's workloads and the pool."""
    pool = LocalPool(box, installation)
    try:
        pool.add()
        yield pool
    finally:
        Workload(box).delete("volumesnapshots", "--all", "--wait=false")
        Workload(box).remove_all()
        pool.remove()


@pytest.fixture(scope="class")
def cloudnative_pg(box: KubeCluster, installation: Installation) -> Iterator[None]:
    """Build CloudNativePG from its source, and install it with the manifest of its release."""
    program = gobuild.CLOUDNATIVE_PG
    builder = gobuild.GoBuilder(box.paths, Progress())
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
