"""Smoke test for the shared file system: one pod on each node writes to and reads from the same PVC."""

import time
from dataclasses import dataclass
from typing import Any

from testkit.installation.install import FILES_CLASS
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

NAME = "curve-shared"
WRITE = (
    'head -c 4M /dev/urandom > /tmp/own; cp /tmp/own "/data/$NODE.blob"; '
    "echo \"$(sha256sum < /tmp/own | cut -d' ' -f1)  $NODE.blob\" >> /data/sums; "
    "touch /tmp/written; exec sleep infinity"
)


@dataclass
class Result:
    """Seconds until all pods had written their file, and the node of each pod."""

    ready: float
    pods: dict[str, str]


def deployment(replicas: int) -> dict[str, Any]:
    """Return a Deployment of non-root pods on distinct nodes, each of which becomes ready once it has written."""
    labels = {"app": NAME}
    spec = pod(NAME, NAME, WRITE, restart="Always")["spec"]
    spec["securityContext"] = {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
    spec["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}}
    spec["containers"][0] |= {
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "startupProbe": {
            "exec": {"command": ["test", "-e", "/tmp/written"]}, "periodSeconds": 1, "failureThreshold": 300,
        },
    }  # fmt: skip
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": NAME, "namespace": DEFAULT},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    }


def remove(box: KubeCluster) -> None:
    Workload(box).delete(f"deployment/{NAME}", f"pvc/{NAME}")


def run(box: KubeCluster, progress: Progress) -> Result:
    """Run the test and leave the pods running. Raise AssertionError if a pod cannot verify every pod's file."""
    work = Workload(box)
    nodes = sorted(node.name for node in box.nodes())
    remove(box)
    started = time.monotonic()
    box.apply(claim(NAME, mode="ReadWriteMany", storage_class=FILES_CLASS), deployment(len(nodes)))
    box.wait(
        f"{len(nodes)} pods have written to one claim",
        lambda: box.get("deployment", NAME, "-n", DEFAULT)["status"].get("readyReplicas") == len(nodes),
        300,
        extend=True,
    )
    ready = time.monotonic() - started
    items = box.get("pods", "-n", DEFAULT, "-l", f"app={NAME}")["items"]
    pods = {item["metadata"]["name"]: item["spec"]["nodeName"] for item in items}
    for name, node in pods.items():
        checked = sorted(work.run(name, "sh", "-c", "cd /data; sha256sum --check sums 2>&1 || true").splitlines())
        if checked != [f"{each}.blob: OK" for each in nodes]:
            raise AssertionError(f"the data read on {node} differ from what was written: {checked}")
    progress.log(f"each of {len(pods)} pods reads what all have written")
    return Result(ready, pods)
