"""Smoke test for block volumes: one pod writes to a PVC, and a pod on another node reads the data back."""

import time
from dataclasses import dataclass

from testkit.installation.workload import Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

CLAIM = "curve-demo"
WRITE = (
    "dd if=/dev/urandom of=/data/blob bs=1M count=32 conv=fsync 2>/dev/null; "
    "sha256sum /data/blob | cut -d' ' -f1 > /data/blob.sum; sync -f /data; cat /data/blob.sum"
)
READ = 'test "$(sha256sum /data/blob | cut -d\' \' -f1)" = "$(cat /data/blob.sum)"; cat /data/blob.sum'


@dataclass
class Result:
    """Seconds until the PVC was bound and the pod was ready, and the checksums of the written and read data."""

    bound: float
    ready: float
    written: str
    read: str
    writer_node: str
    reader_node: str


def run(box: KubeCluster, progress: Progress) -> Result:
    """Run the test, and raise AssertionError if the data read differs from the data written."""
    work = Workload(box)
    work.delete("pod/curve-writer", "pod/curve-reader")
    work.delete(f"pvc/{CLAIM}")
    nodes = [node.name for node in box.nodes()]
    started = time.monotonic()
    box.apply(claim(CLAIM))
    box.wait("claim bound", lambda: work.bound(CLAIM), 120, every=0.1)
    bound = time.monotonic() - started
    started = time.monotonic()
    box.apply(pod("curve-writer", CLAIM, f"{WRITE}; sleep 1", node=nodes[0]))
    box.wait("writer ready", lambda: work.ready("curve-writer") or work.phase("curve-writer") == "Succeeded", 180, 0.1)
    ready = time.monotonic() - started
    written = work.finish("curve-writer").strip()
    work.delete("pod/curve-writer")
    box.apply(pod("curve-reader", CLAIM, READ, node=nodes[1]))
    read = work.finish("curve-reader").strip()
    work.delete("pod/curve-reader")
    if written != read or len(read) != 64:
        raise AssertionError(f"written {written!r}, read {read!r}")
    progress.log(f"same data on both nodes: sha256 {read[:16]}…")
    return Result(bound, ready, written, read, nodes[0], nodes[1])
