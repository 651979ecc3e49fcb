"""Test the shared file system on the test cluster: sharing, pod failures under load, quotas and deletion."""

import json
from typing import Any

import pytest

from e2e.smoke import shared_volume
from e2e.smoke.faults import pod_name, pods
from testkit.installation.install import FILES_CLASS, FILESYSTEM, NAMESPACE, Installation
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.progress import Progress

pytestmark = [
    pytest.mark.box,
    pytest.mark.timeout(900),
]
CURVE = ("exec", "deploy/curve-csi-controller", "-c", "driver", "-n", NAMESPACE, "--", "curve")
# This script writes numbered files and verifies those of the other pod, while keeping one file open throughout. After
# each iteration it prints the number of files written, the number read, and the longest iteration in seconds.
LOAD = """
import os, random, sys, time
own, other = sys.argv[1:]
def content(name, number): return random.Random(f"{name}{number}").randbytes(100_000)
held, written, read, longest = os.open(f"/data/{own}.held", os.O_RDWR | os.O_CREAT), 0, 0, 0.0
while True:
    start = time.monotonic()
    with open(f"/data/{own}.new", "wb") as file:
        file.write(content(own, written))
    os.rename(f"/data/{own}.new", f"/data/{own}.{written}")
    os.write(held, b"x"); os.fsync(held); written += 1
    assert os.fstat(held).st_size == written, "an acknowledged write is missing"
    for _ in range(3):  # not all there are: the other may write faster than this one reads
        if not os.path.exists(path := f"/data/{other}.{read}"):
            break
        with open(path, "rb") as file:
            assert file.read() == content(other, read), "the data differ from what was acknowledged"
        os.unlink(path); read += 1
    longest = max(longest, time.monotonic() - start)
    print(written, read, longest, flush=True)
    time.sleep(0.3)
"""


def shared_claim(name: str, size: str = "1Gi", storage_class: str = FILES_CLASS) -> dict[str, Any]:
    return claim(name, size, mode="ReadWriteMany", storage_class=storage_class)


def files_class(name: str, **parameters: str) -> dict[str, Any]:
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": "fs.csi.curve.io",
        "parameters": parameters,
    }


def curve(box: KubeCluster, *arguments: str) -> Any:
    return json.loads(box.kubectl(*CURVE, *arguments, "-o", "json"))


@pytest.fixture
def work(box: KubeCluster, installation: Installation) -> Workload:
    return Workload(box)


def test_pods_on_three_nodes_read_each_others_files_on_shared_pvc(box: KubeCluster, work: Workload) -> None:
    result = shared_volume.run(box, Progress())
    assert len(set(result.pods.values())) == 3
    assert work.run(next(iter(result.pods)), "stat", "-c", "%u %g", "/data/sums").split() == ["1000", "2000"]
    shared_volume.remove(box)


@pytest.mark.slow
def test_shared_volume_io_continues_while_curve_pods_are_deleted(
    box: KubeCluster, installation: Installation, work: Workload
) -> None:
    names = ("left", "right")
    nodes = [node.name for node in box.nodes()]
    box.apply(shared_claim("load"))
    for name, other, node in zip(names, reversed(names), nodes, strict=False):
        made = pod(name, "load", "", node=node)
        made["spec"]["containers"][0]["command"] = ["python3", "-c", LOAD, name, other]
        box.apply(made)

    def state(name: str) -> tuple[int, float]:
        """Return the number of files that a pod has read, and its longest iteration in seconds."""
        assert work.phase(name) != "Failed", work.logs(name)[-2000:]
        words = box.kubectl("logs", name, "-n", DEFAULT, "--tail=1").split()
        return (int(words[1]), float(words[2])) if len(words) == 3 and words[0].isdigit() else (0, 0.0)

    def goes_on(after: str) -> None:
        before = {name: state(name)[0] for name in names}
        box.wait(f"I/O goes on after {after}", lambda: all(state(n)[0] > before[n] + 3 for n in names), 240, every=1)
        print(f"after {after}: longest round so far {max(state(name)[1] for name in names):.1f} s")

    box.wait("both pods run", lambda: all(map(work.ready, names)), 180)
    goes_on("the start")
    for component, node in (("node", nodes[0]), ("volumehost", nodes[0]), ("metaserver", ""), ("objectserver", "")):
        box.kubectl("delete", "pod", "-n", NAMESPACE, pod_name(pods(box, component, node)[0]), timeout=150)
        goes_on(f"the deletion of a pod of {component}")
    box.wait("driver ready again", installation.driver_ready, 180)
    work.delete("pod/left", "pod/right", "pvc/load")


def test_shared_pvc_enforces_quota_expands_and_supports_subpath_mounts(box: KubeCluster, work: Workload) -> None:
    made = pod("small", "small", "sleep 600")
    made["spec"]["containers"][0]["volumeMounts"] += [
        {"name": "data", "mountPath": "/part", "subPath": "a/b"},
        {"name": "data", "mountPath": "/look", "readOnly": True},
    ]
    box.apply(shared_claim("small", "8Mi"), made)
    box.wait("pod ready", lambda: work.ready("small"), 180)

    def size() -> int:
        return int(work.run("small", "df", "-B1M", "--output=size", "/data").split()[1])

    write = ("dd", "if=/dev/urandom", "of=/part/file", "bs=1M", "count=12", "conv=fsync")
    assert size() == 8
    with pytest.raises(CommandFailed, match=r"No space|quota"):
        work.run("small", *write)
    box.kubectl("patch", "pvc", "small", "--type=merge", "-p", '{"spec":{"resources":{"requests":{"storage":"32Mi"}}}}')
    box.wait("claim grown", lambda: box.get("pvc", "small", "-n", DEFAULT)["status"]["capacity"]["storage"] == "32Mi")
    assert size() == 32
    work.run("small", *write)
    work.run("small", "cmp", "/part/file", "/look/a/b/file")
    with pytest.raises(CommandFailed, match="Read-only"):
        work.run("small", "touch", "/look/file")
    work.delete("pod/small", "pvc/small")


@pytest.mark.slow
def test_space_of_overwritten_data_comes_back(box: KubeCluster, work: Workload) -> None:
    def status() -> Any:
        return box.get("curvefilesystem", FILESYSTEM, "-n", NAMESPACE)["status"]

    def is_freed() -> bool:
        usage = curve(box, "fs", "usage", name)
        return bool(max(usage["hidden_bytes"] + usage["pending_bytes"], free - usage["store"]["free"]) < 16 << 20)

    box.wait("the worker has reported the store's capacity", lambda: status()["space"]["capacityBytes"], 120, every=2)
    name = "rewritten"
    free = curve(box, "fs", "usage", FILESYSTEM)["store"]["free"]
    # The chart's file system retains garbage for ten minutes, so use another one in the same store.
    box.kubectl(*CURVE, "fs", "create", name, "--store", status()["store"], "--keep", "10")
    try:
        box.apply(files_class(name, filesystem=name), shared_claim(name, "16Mi", name), pod(name, name, "sleep 600"))
        box.wait("pod ready", lambda: work.ready(name), 180)
        # Each pass starts one block later and does not cover the previous one, so only compaction can free that.
        write = "dd if=/dev/urandom of=/data/file bs=4k count=512 seek=$n conv=notrunc,fsync"
        work.run(name, "sh", "-ec", f"for n in $(seq 24); do {write}; done; sha256sum /data/file > /data/sum")
        box.wait("most of the 48 MiB written is free again", is_freed, 180, every=5)
        work.run(name, "sha256sum", "--check", "/data/sum")
    finally:
        work.remove_all()
        box.kubectl("delete", "storageclass", name)
        box.wait("no node has it mounted", lambda: not curve(box, "fs", "mounts", name), every=2)
        box.kubectl(*CURVE, "fs", "delete", name, "--yes")


def test_deleting_shared_pvcs_frees_mounts_and_space(box: KubeCluster, work: Workload) -> None:
    script = "head -c 1M /dev/urandom > /data/file; grep ' /data ' /proc/mounts"
    box.apply(shared_claim("tree"), pod("tree", "tree", script))
    assert work.finish("tree").startswith(f"curve:{FILESYSTEM}:")
    work.remove_all()
    assert {each["type"] for each in curve(box, "fs", "trash", "list", FILESYSTEM)} == {"quota-directory"}
    box.kubectl(*CURVE, "fs", "trash", "purge", FILESYSTEM, "--yes")
    box.wait("no node has it mounted", lambda: not curve(box, "fs", "mounts", FILESYSTEM), every=2)
    box.wait("its space is free", lambda: curve(box, "fs", "usage", FILESYSTEM)["bytes"] == 0, 180, every=5)
