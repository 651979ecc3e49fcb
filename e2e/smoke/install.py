"""Install Curve on the test cluster as a user would, from its three Helm charts."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from curve_operator.names import DASHBOARD_AUDIENCE, dashboard_name, dashboard_viewer
from curve_storage.units import GiB
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.images import catalog
from e2e.testcluster.kubernetes.node import OTHER_KUBELET_DIR
from e2e.testcluster.progress import Progress

NAMESPACE = "curve-system"
CLUSTER = "curve"
STORAGE_CLASS = "curve-block"
XFS_CLASS = "curve-block-xfs"
FILES_CLASS = "curve-fs"
FILESYSTEM = "shared"
CHARTS = Path(__file__).resolve().parents[2] / "charts"
LOCAL_DASHBOARD_PORT = 8480
HEALTHY_TIMEOUT = 300.0
DISK = 6 * GiB
"""Bytes that each chunkserver preallocates. The first node runs two chunkservers."""
REQUIRED_DISK_SPACE = 4 * DISK
"""Bytes of host disk space that a three-node installation needs."""
OVER_PROVISIONING = "20"
"""The factor that allows a hundred 1 GiB PVCs on disks of `DISK` bytes. Smaller disks get a larger factor."""
POLL_INTERVAL = 0.5
"""Seconds between checks while pods start."""


def split_image_reference(reference: str) -> dict[str, str]:
    """Split an image reference into the charts' `registry`, `repository` and `tag` values."""
    registry, _, rest = reference.partition("/")
    repository, _, tag = rest.rpartition(":")
    return {"registry": registry, "repository": repository, "tag": tag}


def storage_class(name: str, filesystem: str) -> dict[str, Any]:
    return {
        "name": name,
        "default": name == STORAGE_CLASS,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "Immediate",
        "allowVolumeExpansion": True,
        "mountOptions": [],
        "parameters": {"csi.storage.k8s.io/fstype": filesystem, "onDelete": "purge"},
    }


def disks(node: str, *numbers: int, size: int = DISK) -> dict[str, Any]:
    """Return an entry for `storage.selectedNodes`, with one directory of `size` bytes per number."""
    return {
        "node": node,
        "directories": [{"path": f"/var/lib/curve/disk{number}", "size": f"{size // GiB}Gi"} for number in numbers],
    }


def values(names: dict[str, str], nodes: Sequence[str], disk: int = DISK) -> dict[str, dict[str, Any]]:
    """Return the Helm values for each chart. `names` maps short image names to references (`catalog.references`)."""
    product = split_image_reference(names["curve"])
    return {
        "curve-operator": {"image": product},
        "curve-cluster": {
            "name": CLUSTER,
            "spec": {
                "image": names["curve"],
                "etcd": {"image": names["etcd"]},
                "mds": {"config": {"over_provisioning": str(int(OVER_PROVISIONING) * max(DISK // disk, 1))}},
                "storage": {
                    "useAllNodes": False,
                    "useSelectedNodes": True,
                    "selectedNodes": [
                        disks(nodes[0], 0, 1, size=disk),
                        *(disks(node, 0, size=disk) for node in nodes[1:]),
                    ],
                },
            },
            "storageClasses": [storage_class(STORAGE_CLASS, "ext4"), storage_class(XFS_CLASS, "xfs")],
        },
        "curve-csi": {
            "image": product,
            "cluster": {"name": CLUSTER},
            "otherKubeletDirs": [OTHER_KUBELET_DIR],
            "sidecars": {
                "provisioner": {"image": split_image_reference(names["csi-provisioner"])},
                "attacher": {"image": split_image_reference(names["csi-attacher"])},
                "resizer": {"image": split_image_reference(names["csi-resizer"])},
                "snapshotter": {"image": split_image_reference(names["csi-snapshotter"])},
            },
            "snapshots": {"controller": {"image": split_image_reference(names["snapshot-controller"])}},
        },
    }


class Installation:
    """Manages the three Helm releases on the test cluster. Every method is idempotent."""

    def __init__(self, box: KubeCluster, progress: Progress, disk: int = DISK) -> None:
        self._box = box
        self._progress = progress
        self.values = values(catalog.references(), [node.name for node in box.nodes()], disk)
        """The Helm values that `release` passes to each chart."""

    def install(self) -> None:
        """Install or upgrade all charts, and wait until the cluster is healthy and every node can attach volumes."""
        self.install_operator()
        with self._progress.step("helm upgrade --install curve-cluster"):
            self.release("curve-cluster")
        with self._progress.step("helm upgrade --install curve-csi"):
            self.release("curve-csi")
        self._box.wait("CurveCluster healthy", self.healthy, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)
        self._box.wait("CSI driver on every node", self.driver_ready, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)

    def await_filesystem(self) -> None:
        """Wait for the CurveFilesystem, which becomes ready after the cluster because it stores data on a volume."""
        self._box.wait("CurveFilesystem ready", self.filesystem_ready, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)

    def open_dashboard(self) -> str:
        """Wait until the dashboard is ready, and return a read-only sign-in link. The Helm values must enable it."""
        box, name = self._box, dashboard_name(CLUSTER)
        box.wait(
            "dashboard ready",
            lambda: box.get("deployment", name, "-n", NAMESPACE)["status"].get("readyReplicas"),
            HEALTHY_TIMEOUT,
            POLL_INTERVAL,
        )
        port = box.forward_service(NAMESPACE, name, LOCAL_DASHBOARD_PORT)
        options = (f"--audience={DASHBOARD_AUDIENCE}", "--duration=168h")
        token = box.kubectl("create", "token", dashboard_viewer(CLUSTER), "-n", NAMESPACE, *options).strip()
        return f"http://127.0.0.1:{port}/login#token={token}"

    def filesystem_ready(self) -> bool:
        status = self._box.get("curvefilesystem", FILESYSTEM, "-n", NAMESPACE).get("status", {})
        return any((each["type"], each["status"]) == ("Ready", "True") for each in status.get("conditions", []))

    def remove_filesystems(self) -> None:
        """Delete all CurveFilesystems and their object stores. This is refused while PVCs still use them."""
        box = self._box
        if box.kubectl("get", "crd", "curvefilesystems.operator.curve.io", "--ignore-not-found").strip():
            delete = ("delete", "curvefilesystem", "--all", "-n", NAMESPACE, "--wait=false")
            # Retry, because the status may still count PVCs that have been deleted.
            box.wait("file system deletion accepted", lambda: box.kubectl(*delete) or True, 180, every=2)
            box.wait("file systems gone", lambda: not box.get("curvefilesystem", "-n", NAMESPACE)["items"], 180)

    def install_operator(self, *namespaces: str) -> None:
        """Install only the operator, without waiting. It also watches `namespaces`, which must exist."""
        self.values["curve-operator"].pop("watchNamespaces", None)
        if namespaces:
            self.values["curve-operator"]["watchNamespaces"] = list(namespaces)
        with self._progress.step("helm upgrade --install curve-operator"):
            self.release("curve-operator")

    def has_operator(self) -> bool:
        return "curve-operator" in self._box.helm("list", "--namespace", NAMESPACE, "--short").split()

    def release(self, chart: str) -> None:
        """Install or upgrade one chart without waiting for its pods."""
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump(self.values[chart], file)
            file.flush()
            self._box.helm(
                "upgrade", "--install", chart, CHARTS / chart, "--namespace", NAMESPACE, "--create-namespace",
                "--values", file.name, "--wait=false",
            )  # fmt: skip

    def change(self, chart: str, **changed: Any) -> None:
        """Upgrade one release with changed top-level values, and wait for the rollout."""
        self.values[chart].update(changed)
        self.release(chart)
        self._box.wait(f"{chart} rolled out", self.rolled_out, HEALTHY_TIMEOUT)
        self._box.wait("CSI driver on every node", self.driver_ready, HEALTHY_TIMEOUT)

    def rolled_out(self) -> bool:
        """Return whether every DaemonSet with a rolling update strategy is up to date and available on all nodes."""
        for item in self._box.get("daemonsets", "-n", NAMESPACE)["items"]:
            if item["spec"]["updateStrategy"]["type"] == "OnDelete":
                continue
            status = item["status"]
            if status.get("observedGeneration") != item["metadata"]["generation"]:
                return False
            if status.get("updatedNumberScheduled", 0) < status["desiredNumberScheduled"]:
                return False
            if status.get("numberAvailable", 0) < status["desiredNumberScheduled"]:
                return False
        return True

    def uninstall(self, *, wipe: bool = False) -> None:
        """Uninstall in the order that finalizers require: file systems, CSI driver, cluster, operator.

        With `wipe`, the data on the nodes is deleted too. Otherwise the next installation adopts it and must have the
        same components.
        """
        self.remove_filesystems()
        # Retry, because the chart refuses until the PersistentVolumes of deleted PVCs have been released.
        drivers = ("uninstall", "curve-csi", "--namespace", NAMESPACE, "--ignore-not-found")
        self._box.wait("CSI drivers uninstalled", lambda: self._box.helm(*drivers) or True, 180, every=2)
        self._box.wait("CurveCluster reports no volumes", self._empty, HEALTHY_TIMEOUT)
        if wipe and not self._gone():
            confirmed = json.dumps({"spec": {"cleanupConfirm": "Confirm"}})
            self._box.kubectl("patch", "curvecluster", CLUSTER, "-n", NAMESPACE, "--type=merge", "-p", confirmed)
        self._box.helm("uninstall", "curve-cluster", "--namespace", NAMESPACE, "--ignore-not-found")
        self._box.wait("CurveCluster gone", self._gone, HEALTHY_TIMEOUT)
        self._box.helm("uninstall", "curve-operator", "--namespace", NAMESPACE, "--ignore-not-found")

    def _empty(self) -> bool:
        """Return whether the CurveCluster's status shows no volumes.

        The status can lag by half a minute, and until then the API server refuses to delete the cluster.
        """
        clusters = self._box.get("curvecluster", "-n", NAMESPACE)["items"]
        return not any(item.get("status", {}).get("volumes") for item in clusters)

    def _gone(self) -> bool:
        return not self._box.get("curvecluster", "-n", NAMESPACE)["items"]

    def cluster(self) -> dict[str, Any]:
        found: dict[str, Any] = self._box.get("curvecluster", CLUSTER, "-n", NAMESPACE)
        return found

    def healthy(self) -> bool:
        status = self.cluster().get("status", {})
        return str(status.get("health", "")).lower() == "healthy"

    def driver_ready(self) -> bool:
        nodes = len(self._box.get("nodes")["items"])
        for kind in ("curve-csi-node", "curve-volumehost", "curve-keeper"):
            status = self._box.get("daemonset", kind, "-n", NAMESPACE)["status"]
            if status.get("numberReady", 0) < nodes:
                return False
        if not self._box.get("deployment", "curve-csi-controller", "-n", NAMESPACE)["status"].get("availableReplicas"):
            return False
        drivers = [
            driver["name"]
            for node in self._box.get("csinodes")["items"]
            for driver in node["spec"].get("drivers") or []
        ]
        return all(drivers.count(name) >= nodes for name in ("block.csi.curve.io", "fs.csi.curve.io"))
