"""Install the chart's default storage values on nodes whose root disks are more than half full."""

import copy
import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from curve_storage.system import headroom
from testkit.installation.install import FILES_CLASS, NAMESPACE, STORAGE_CLASS, Installation
from testkit.installation.workload import Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.timeout(1800), pytest.mark.slow]

FREE_BEFORE = 0.38
"""The free fraction of each root disk. Half of it and the logs would leave too little."""


def remove(box: KubeCluster, installation: Installation) -> None:
    Workload(box).remove_all()
    installation.uninstall(wipe=True)
    box.wait("all pods gone", lambda: not box.get("pods", "-n", NAMESPACE)["items"], 180, every=2)


@pytest.fixture
def defaults(box: KubeCluster, installation: Installation) -> Iterator[Installation]:
    """Replace the installation by one that names no storage, and restore it afterwards."""
    made = Installation(box, Progress())
    made.values = copy.deepcopy(installation.values)
    del made.values["cluster"]["spec"]["storage"]
    ballast = [node.data / "ballast" for node in box.nodes()]
    remove(box, installation)
    try:
        for path in ballast:
            assert path.parent.is_mount(), "each node must have a root disk of its own"
            with open(path, "wb") as file:
                os.posix_fallocate(file.fileno(), 0, headroom.spare_bytes(path.parent, FREE_BEFORE))
        made.install()
        made.await_filesystem()
        yield made
    finally:
        for path in ballast:
            path.unlink(missing_ok=True)
        remove(box, made)
        installation.install()
        installation.await_filesystem()


def has_finished_preallocating(root_disk: Path) -> bool:
    return any(root_disk.glob("curve/*/disk0/store/pool/size"))


def test_default_storage_causes_no_disk_pressure(box: KubeCluster, defaults: Installation) -> None:
    assert defaults.cluster()["spec"]["storage"]["directories"] == [{"percentage": 50}]
    for name in (STORAGE_CLASS, FILES_CLASS):
        script = "dd if=/dev/urandom of=/data/file bs=1M count=64 conv=fsync"
        box.apply(claim(name, storage_class=name), pod(name, name, script))
        Workload(box).finish(name)
    for node in box.nodes():
        box.wait(f"pool of {node.name}", partial(has_finished_preallocating, node.data))
        total, _, free = shutil.disk_usage(node.data)
        assert headroom.KEEP_FREE < free / total < 0.25
        conditions = box.get("node", node.name)["status"]["conditions"]
        assert next(each["status"] for each in conditions if each["type"] == "DiskPressure") == "False"
    assert not box.get("events", "--all-namespaces", "--field-selector=reason=EvictionThresholdMet")["items"]
