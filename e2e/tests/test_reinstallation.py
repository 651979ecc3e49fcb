"""A node is erased and joins again, and then Curve is uninstalled and installed again on the data that it has left.

The tests depend on their order. `make test-full PART=reinstallation` runs them.
"""

import copy
import time
from pathlib import Path
from typing import Any

import pytest

from e2e.tests.test_rescue import erase
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, FILESYSTEM, NAMESPACE, Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(1800)]

IDLE = "exec sleep infinity"
LOCK = "import fcntl, time; file = open('/data/lock', 'a'); fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)"
HOLD_LOCK = f'exec python3 -c "{LOCK}; print(1, flush=True); time.sleep(86400)"'
DEFAULT_DISK = {"directories": [{"size": "2Gi"}]}
"""Storage in the default directory, which is not among those of the test installation."""


@pytest.fixture
def plugin(box: KubeCluster) -> Plugin:
    return Plugin(box.paths.bin / "kubectl", box.kubeconfig, f"--namespace={NAMESPACE}")


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Guides:
    return Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)


def uninstall(box: KubeCluster, installation: Installation) -> str:
    """Uninstall Curve as the guide does, which keeps the data, and return the ID that the cluster had."""
    cluster_id = str(installation.cluster()["status"]["clusterId"])
    Workload(box).remove_all()
    box.wait("release uninstalled", lambda: box.helm("uninstall", "curve", "-n", NAMESPACE), 240, every=3)
    box.wait("all pods gone", lambda: not box.get("pods", "-n", NAMESPACE)["items"], 180, every=2)
    return cluster_id


def with_spec(box: KubeCluster, installation: Installation, **spec: Any) -> Installation:
    changed = Installation(box, Progress())
    changed.values = copy.deepcopy(installation.values)
    changed.values["cluster"]["spec"].update(spec)
    return changed


def await_refusal(box: KubeCluster, installation: Installation, reason: str) -> str:
    """Install or upgrade the release, wait until the cluster refuses to start, and return its message."""
    installation.release()
    started = time.monotonic()

    def read_message() -> str:
        cluster = installation.cluster()
        wanted = ("EarlierData", reason, cluster["metadata"]["generation"])
        conditions = cluster.get("status", {}).get("conditions", [])
        return "".join(
            each["message"]
            for each in conditions
            if (each["type"], each["reason"], each["observedGeneration"]) == wanted
        )

    box.wait(f"the condition EarlierData has the reason {reason}", read_message, 240, every=1)
    message = read_message()
    print(f"after {time.monotonic() - started:.0f} s: {message}")
    assert not box.get("statefulsets", "-n", NAMESPACE)["items"]
    return message


def check_claims_work(box: KubeCluster, installation: Installation) -> None:
    installation.await_filesystem()
    box.apply(claim("block"), claim("files", mode="ReadWriteMany", storage_class=FILES_CLASS))
    box.apply(*(pod(name, name, "echo x > /data/x; sync /data/x") for name in ("block", "files")))
    for name in ("block", "files"):
        Workload(box).finish(name, 300)


def list_data(box: KubeCluster, *patterns: str) -> list[Path]:
    """Return the files below the directories in the nodes' /var/lib/curve that match a pattern."""
    found = (path for node in box.nodes() for each in patterns for path in (node.data / "curve").glob(f"{each}/**/*"))
    return [path for path in found if path.is_file()]


def test_erased_node_leaves_no_mount_lock_or_attachment(
    box: KubeCluster, installation: Installation, plugin: Plugin
) -> None:
    work = Workload(box)
    other, _, node = box.nodes()
    box.apply(claim("uploads", mode="ReadWriteMany", storage_class=FILES_CLASS), claim("data"))
    box.apply(
        pod("holder", "uploads", HOLD_LOCK, node=node.name),
        pod("waiter", "uploads", IDLE, node=other.name),
        pod("writer", "data", f"echo kept > /data/file; sync /data/file /data; echo 1; {IDLE}", node=node.name),
    )
    box.wait("the pods run", lambda: work.logs("holder") == work.logs("writer") == "1\n", 300, every=2)
    box.wait("the waiter runs", lambda: work.ready("waiter"), 120)
    assert "BlockingIOError" in work.run("waiter", "sh", "-c", f'python3 -c "{LOCK}" 2>&1 || true')

    def list_mounts() -> set[str]:
        rows = [line.split() for line in plugin.run("fs", "mounts", FILESYSTEM).stdout.decode().splitlines()]
        return {row[0] for row in rows if node.name in row}

    old_mounts = list_mounts()
    assert old_mounts
    node.stop()
    box.kubectl("delete", "node", node.name, "--wait=false")
    erase(node)
    # Kubernetes removes the pods of a deleted node. Otherwise the new kubelet would start them again.
    work.delete("pod/holder", "pod/writer", force=True)
    node.start()
    started = time.monotonic()

    box.wait("the lock is free", lambda: work.run("waiter", "python3", "-c", LOCK) == "", 300, every=3)
    print(f"the lock was free after {time.monotonic() - started:.0f} s")
    box.wait("the mounts are released", lambda: old_mounts.isdisjoint(list_mounts()), 180, every=5)
    box.apply(pod("reader", "data", "cat /data/file", node=other.name))
    assert work.finish("reader", 300) == "kept\n"
    assert node.name not in [each["spec"]["nodeName"] for each in box.get("volumeattachments")["items"]]
    print(f"no mount or attachment remained after {time.monotonic() - started:.0f} s")
    box.wait("CurveCluster healthy", installation.healthy, 420, every=2)
    print(f"healthy after {time.monotonic() - started:.0f} s")


def test_installation_waits_until_the_earlier_cluster_is_adopted(
    box: KubeCluster, installation: Installation, plugin: Plugin, guides: Guides
) -> None:
    earlier = uninstall(box, installation)
    checks = plugin.data("preflight", f"--image={catalog.references()['curve']}")["checks"]
    assert [earlier in each["detail"] for each in checks if each["name"] == "earlier data"] == [True] * 3

    message = await_refusal(box, with_spec(box, installation, storage=DEFAULT_DISK), "Found")
    assert "unknown-" not in message and f"`adopt: {earlier}`" in message
    assert "/var/lib/curve/disk0 (not in spec) on" in message and "/var/lib/curve/curve-system-curve/etcd-" in message
    assert all(node.name in message for node in box.nodes())
    assert earlier in guides.follow("install", "Nodes with an earlier cluster's data")
    assert "EarlierDataUnresolved" in box.kubectl("events", "-n", NAMESPACE, "--for=curvecluster/curve")
    findings = plugin.findings()
    assert findings[0]["code"] == "earlier_data" and earlier in findings[0]["evidence"], findings

    adopt = {"adopt": earlier}
    await_refusal(box, with_spec(box, installation, storage=DEFAULT_DISK, earlierData=adopt), "DisksMissing")
    # The member of the erased node may have been replaced by one with a new name.
    members = [
        f"{path.parents[3].name}={node.name}"
        for node in box.nodes()
        for path in node.data.glob("curve/curve-system-curve/etcd-*/member/member/snap/db")
    ]
    adopting = with_spec(box, installation, earlierData=adopt)
    adopting.values["cluster"]["annotations"] = {"operator.curve.io/etcd-members": ",".join(members)}
    adopting.install()
    assert installation.cluster()["status"]["clusterId"] == earlier
    check_claims_work(box, installation)


def test_choice_to_erase_applies_only_to_the_cluster_that_it_names(
    box: KubeCluster, installation: Installation, guides: Guides
) -> None:
    first = uninstall(box, installation)
    erasing = with_spec(box, installation, storage=DEFAULT_DISK, earlierData={"erase": [first]})
    erasing.install()
    assert not list_data(box, "disk[0-9]")
    check_claims_work(box, installation)
    assert "survey" not in box.kubectl("get", "jobs,pods", "-n", NAMESPACE)

    second = uninstall(box, installation)
    assert second != first
    files = list_data(box, "curve-system[-_]curve")
    assert f"Cluster {second} has data" in await_refusal(box, erasing, "Found")
    assert list_data(box, "curve-system[-_]curve") == files

    with_spec(box, installation, earlierData={"erase": [first, second]}).install()
    installation.await_filesystem()
    guides.follow("uninstall", "Erase the data")
    uninstall(box, installation)
    assert not list_data(box, "disk[0-9]", "curve-system[-_]curve")
    installation.install()
    installation.await_filesystem()
