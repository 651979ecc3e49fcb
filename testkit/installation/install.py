"""Install Curve on the test cluster as a user would, from its Helm chart."""

import json
import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from curve_operator.disk_setup.main import MARKER
from curve_operator.names import DASHBOARD_AUDIENCE, dashboard_name, dashboard_viewer
from curve_storage.crypto import keyring
from curve_storage.units import GiB
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog
from testkit.testcluster.kubernetes.node import OTHER_KUBELET_DIR
from testkit.testcluster.progress import Progress

NAMESPACE = "curve-system"
CLUSTER = "curve"
KEYS_SECRET = "curve-keys"
STORAGE_CLASS = "curve-block"
XFS_CLASS = "curve-block-xfs"
FILES_CLASS = "curve-fs"
FILESYSTEM = "shared"
RELEASE = "curve"
CHART = Path(__file__).resolve().parents[2] / "charts" / "curve"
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
    """Split an image reference into the chart's `registry`, `repository` and `tag` values."""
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
    """Return an entry for `storage.nodes`, with one directory of `size` bytes per number."""
    return {
        "name": node,
        "directories": [{"path": f"/var/lib/curve/disk{number}", "size": f"{size // GiB}Gi"} for number in numbers],
    }


def values(names: dict[str, str], nodes: Sequence[str], disk: int = DISK) -> dict[str, Any]:
    """Return the Helm values. `names` maps short image names to references (`catalog.references`)."""
    return {
        "image": split_image_reference(names["curve"]),
        # The forwarded port of `open_dashboard` connects from outside the pod's node.
        "networkPolicy": {"dashboardFrom": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]},
        "cluster": {
            "name": CLUSTER,
            "spec": {
                "etcd": {"image": names["etcd"]},
                "mds": {"config": {"over_provisioning": str(int(OVER_PROVISIONING) * max(DISK // disk, 1))}},
                "storage": {
                    "nodes": [
                        disks(nodes[0], 0, 1, size=disk),
                        *(disks(node, 0, size=disk) for node in nodes[1:]),
                    ],
                },
            },
            "storageClasses": [storage_class(STORAGE_CLASS, "ext4"), storage_class(XFS_CLASS, "xfs")],
        },
        "csi": {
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
    """Manages the Helm release on the test cluster. Every method is idempotent."""

    def __init__(self, box: KubeCluster, progress: Progress, disk: int = DISK) -> None:
        self._box = box
        self._progress = progress
        self.values = values(catalog.references(), [node.name for node in box.nodes()], disk)
        """The Helm values that `release` passes to the chart."""

    def install(self) -> None:
        """Install or upgrade the release, and wait until the cluster is healthy and every node can attach volumes."""
        with self._progress.step("helm upgrade --install curve"):
            self.release()
        self._box.wait("CurveCluster healthy", self.healthy, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)
        self._box.wait("CSI driver on every node", self.driver_ready, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)

    def await_filesystem(self) -> None:
        """Wait for the CurveFilesystem, which becomes ready after the cluster because it stores data on a volume."""
        self._box.wait("CurveFilesystem ready", self.filesystem_ready, HEALTHY_TIMEOUT, POLL_INTERVAL, extend=True)

    def open_dashboard(self) -> str:
        """Wait until the dashboard is ready, and return a read-only sign-in link. The Helm values must enable it."""
        box = self._box
        name = dashboard_name(CLUSTER)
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

    def install_operator(self, *namespaces: str, replicas: int = 1) -> None:
        """Make the operator also watch `namespaces`, which must exist, without waiting for its pods.

        An existing release keeps its other values. A new one has only the operator.
        """
        if self.exists():
            self.load_values()
        else:
            self.values["cluster"]["enabled"] = self.values["csi"]["enabled"] = False
        self.values.setdefault("operator", {}).update(watchNamespaces=list(namespaces), replicas=replicas)
        self.release()

    def exists(self) -> bool:
        return RELEASE in self._box.helm("list", "--namespace", NAMESPACE, "--short").split()

    def load_values(self) -> None:
        """Replace `values` with those of the installed release."""
        self.values = json.loads(self._box.helm("get", "values", RELEASE, "-n", NAMESPACE, "-o", "json"))

    def release(self) -> None:
        """Install or upgrade the release without waiting for its pods."""
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump(self.values, file)
            file.flush()
            self._box.helm(
                "upgrade", "--install", RELEASE, CHART, "--namespace", NAMESPACE, "--create-namespace",
                "--values", file.name, "--wait=false",
            )  # fmt: skip

    def add_keyring(self) -> None:
        """Name a keyring in the values. Its Secret is created only once, because the MDS refuses a replaced keyring."""
        if not self._box.kubectl("get", "secret", KEYS_SECRET, "-n", NAMESPACE, "--ignore-not-found").strip():
            content = {keyring.SECRET_KEY: keyring.with_new_key(None, os.urandom(keyring.KEY_BYTES)).encode()}
            metadata = {"name": KEYS_SECRET, "namespace": NAMESPACE}
            self._box.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": content})
        self.values["cluster"]["spec"]["encryption"] = {"secretName": KEYS_SECRET}

    def change_drivers(self, **changed: Any) -> None:
        """Upgrade the release with changed values below `csi`, and wait for the rollout."""
        self.values["csi"].update(changed)
        self.release()
        self._box.wait("CSI drivers rolled out", self.rolled_out, HEALTHY_TIMEOUT)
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
        """Delete all file systems and uninstall the release.

        With `wipe`, the data on the nodes is deleted too. Otherwise the next installation waits for the choice in
        `earlierData`.
        """
        self.remove_filesystems()
        if wipe and not self._gone():
            self._erase_removed_disks()
            confirmed = json.dumps({"spec": {"cleanupConfirm": "Confirm"}})
            self._box.kubectl("patch", "curvecluster", CLUSTER, "-n", NAMESPACE, "--type=merge", "-p", confirmed)
        # Retry, because the chart refuses until the volumes of deleted PVCs have left the cluster's status.
        command = ("uninstall", RELEASE, "--namespace", NAMESPACE, "--ignore-not-found")
        self._box.wait("release uninstalled", lambda: self._box.helm(*command) or True, HEALTHY_TIMEOUT, every=2)

    def _erase_removed_disks(self) -> None:
        """Delete the directories of the disks that tests have removed from the cluster, which no wipe erases."""
        status = self.cluster().get("status", {})
        in_use = {(each["node"], each["path"]) for kind in ("disks", "metaservers") for each in status.get(kind, [])}
        for node in self._box.nodes():
            for marker in [*node.data.glob(f"curve/*/{MARKER}"), *node.data.glob(f"curve/*_*/*/{MARKER}")]:
                path = f"/var/lib/{marker.parent.relative_to(node.data)}"
                if (node.name, path) not in in_use and f'"{NAMESPACE}/{CLUSTER}"' in marker.read_text():
                    shutil.rmtree(marker.parent)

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
