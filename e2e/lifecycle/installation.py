"""Manage the Curve installation of the lifecycle test, which starts on one node with three directories as disks."""

import json
from collections.abc import Callable, Mapping
from typing import Any

from curve_operator.components import chunkserver, etcd, fs_worker, mds, metaserver, snapshotclone
from curve_storage.units import GiB
from e2e.lifecycle.workloads import Loads
from testkit.installation.install import FILES_CLASS, NAMESPACE, Installation, disks
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.progress import Progress
from testkit.testcluster.s3_server import S3_ENDPOINT, S3_KEYS, ensure_bucket

SMALL_DISK = 4 * GiB
REQUIRED_DISK_SPACE = 7 * SMALL_DISK
TIMEOUT = 900.0
REQUESTS = {
    "etcd": etcd.REQUESTS["requests"] | {"cpu": "20m"},
    "mds": mds.REQUESTS["requests"] | {"cpu": "30m"},
    "storage": chunkserver.REQUESTS["requests"] | {"cpu": "120m"},
    "metaserver": metaserver.REQUESTS["requests"] | {"cpu": "140m"},
    "snapShotClone": snapshotclone.REQUESTS["requests"] | {"cpu": "10m"},
}
"""The Kubernetes resource requests of each daemon. Only the CPU values differ from the operator's defaults.

Most goes to the daemons on the I/O path, because they get no more than their requests while other pods are starting.
"""
BUCKET = "year"
IN_S3 = "in-s3"
"""The name of the S3-backed file system, its StorageClass and its Secret."""


def merged(base: Mapping[str, Any], changed: Mapping[str, Any]) -> dict[str, Any]:
    """Merge values as Helm does: mappings are merged recursively, and everything else is replaced."""
    both = {**base, **changed}
    for key, value in changed.items():
        if isinstance(value, Mapping) and isinstance(base.get(key), Mapping):
            both[key] = merged(base[key], value)
    return both


class LifecycleInstallation:
    """A Curve installation under load, with the operations that an administrator performs on it.

    The load uses block volumes, a file system backed by an S3 server outside the nodes, and the chart's default file
    system, whose object servers store their data on a block volume.
    """

    def __init__(self, box: KubeCluster, installation: Installation, progress: Progress) -> None:
        self.kube_cluster = box
        self.installation = installation
        self.progress = progress
        self.loads = Loads(box, {"s3": IN_S3, "objects": FILES_CLASS})

    @classmethod
    def install_single_node(cls, box: KubeCluster, progress: Progress) -> LifecycleInstallation:
        """Install Curve on the first node only."""
        installation = Installation(box, progress)
        cluster = installation.values["cluster"]
        cluster["spec"]["storage"]["nodes"] = [disks(box.nodes()[0].name, 0, 1, 2, size=SMALL_DISK)]
        for role, requests in REQUESTS.items():
            cluster["spec"].setdefault(role, {})["resources"] = {"requests": requests}
        worker_requests = fs_worker.REQUESTS["requests"] | {"cpu": "10m"}
        cluster["spec"]["metaserver"]["worker"] = {"resources": {"requests": worker_requests}}
        cluster["filesystem"] = {"spec": {"objectServer": {"size": "1Gi"}}}
        # One operator must survive a compromised node, because the intruder runs in its pod.
        installation.values.setdefault("operator", {})["replicas"] = 2
        installation.install()
        return cls(box, installation, progress)

    @classmethod
    def from_existing(cls, box: KubeCluster, progress: Progress) -> LifecycleInstallation:
        """Return the existing installation, with its current Helm values."""
        installation = Installation(box, progress)
        installation.load_values()
        return cls(box, installation, progress)

    def open(self) -> None:
        """Start the S3 server and the workloads. This is idempotent."""
        box = self.kube_cluster
        ensure_bucket(box, self.progress, BUCKET)
        metadata = {"name": IN_S3, "namespace": NAMESPACE}
        s3 = {"bucket": BUCKET, "path": "files", "endpoint": S3_ENDPOINT, "secretRef": {"name": IN_S3}}
        box.apply(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": S3_KEYS},
            {"apiVersion": "operator.curve.io/v1", "kind": "CurveFilesystem", "metadata": metadata, "spec": {"s3": s3}},
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": IN_S3},
                "provisioner": "fs.csi.curve.io",
                "parameters": {"filesystem": IN_S3},
            },
        )
        self.await_healthy()
        self.loads.start()

    def close(self) -> None:
        """Remove the workloads and the S3-backed file system."""
        self.loads.remove()
        self.kube_cluster.kubectl("delete", "storageclass", IN_S3, "--ignore-not-found")
        self.kubectl("annotate", "curvefilesystem", IN_S3, f"operator.curve.io/confirm-deletion={IN_S3}")
        self.kubectl("delete", "curvefilesystem,secret", IN_S3)

    # Administrative actions

    def change(self, changed: Mapping[str, Any]) -> None:
        """Run `helm upgrade` with the changed values merged in, without waiting for the rollout."""
        self.installation.values = merged(self.installation.values, changed)
        self.installation.release()

    def kubectl(self, *arguments: str, timeout: float = 120.0) -> str:
        return self.kube_cluster.kubectl("-n", NAMESPACE, *arguments, timeout=timeout)

    def curve_command(self, *arguments: str) -> list[str]:
        """Return the kubectl arguments that run the `curve` CLI inside the cluster."""
        return ["-n", NAMESPACE, "exec", "-i", "deploy/curve-csi-controller", "-c", "driver", "--", "curve", *arguments]

    def curve(self, *arguments: str) -> Any:
        """Run a `curve` command and return its parsed JSON output."""
        return json.loads(self.kube_cluster.kubectl(*self.curve_command(*arguments, "-o", "json"), stdin=""))

    def curve_output(self, *arguments: str) -> str:
        """Run a `curve` command and return its output, even if it fails."""
        try:
            return self.kube_cluster.kubectl(*self.curve_command(*arguments), stdin="")
        except CommandFailed as error:
            return error.output

    # Status checks

    def check_stores(self) -> None:
        """Run fsck with data verification on every file system, bypassing the nodes' caches.

        Raises:
            CommandFailed: fsck found corruption.
        """
        for item in self.kube_cluster.get("curvefilesystem", "-n", NAMESPACE)["items"]:
            name = item["metadata"]["name"]
            assert self.curve("fs", "fsck", name, "--data")["objects"], f"fsck has read no object of {name}"

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = self.installation.cluster().get("status", {})
        return found

    def condition(self, kind: str) -> dict[str, str]:
        return next((each for each in self.status().get("conditions", []) if each["type"] == kind), {})

    def wait(self, what: str, done: Callable[[], object], timeout: float = TIMEOUT) -> None:
        """Wait until `done` returns a true value.

        Polling is slow so that it takes little CPU from the measured load.
        """
        self.kube_cluster.wait(what, done, timeout, every=2)

    def await_healthy(self) -> None:
        """Wait until the operator has reconciled all resources and every Curve component is ready."""

        def settled() -> bool:
            resources = self.kube_cluster.get("curvecluster,curvefilesystem", "-n", NAMESPACE)["items"]
            for resource in resources:
                status = resource.get("status", {})
                if (status.get("observedGeneration"), status.get("phase")) != (
                    resource["metadata"]["generation"],
                    "Ready",
                ):
                    return False
                if status.get("health", "Healthy") != "Healthy" or status.get("waitingFor"):
                    return False
            return self.installation.rolled_out() and self.installation.driver_ready()

        self.wait("everything healthy", settled)
