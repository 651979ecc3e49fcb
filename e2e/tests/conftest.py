"""Fixtures for the test cluster and the Curve installation. Both are removed only if the tests created them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from e2e.smoke.install import REQUIRED_DISK_SPACE, Installation
from e2e.smoke.workload import Workload
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.progress import Progress
from e2e.tests.local_pool import LocalPool


@pytest.fixture(scope="session")
def box() -> Iterator[KubeCluster]:
    """Provide the running test cluster, with images built from this checkout."""
    found = KubeCluster()
    was_running, was_there = found.running(), found.exists()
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
