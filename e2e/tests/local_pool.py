"""Add a local pool to the test installation, and remove it again."""

import json
import shutil
from pathlib import Path
from typing import Any

from curve_storage.model.pool_names import is_local_pool
from e2e.smoke import faults
from testkit.installation.install import HEALTHY_TIMEOUT, NAMESPACE, Installation
from testkit.testcluster.cluster import KubeCluster

POOL = "local"
LOCAL_CLASS = "curve-local"
_DISK = {"path": "/var/lib/curve/local", "size": "4Gi", "pool": POOL}


class LocalPool:
    """The pool `local`, with one directory on each node.

    Attributes:
        chunkservers_before: The result of `chunkserver_containers` before the pool was added.
    """

    def __init__(self, box: KubeCluster, installation: Installation) -> None:
        self._box = box
        self._installation = installation
        self.chunkservers_before = self.chunkserver_containers()

    def add(self) -> None:
        """Add the local pool with a Helm upgrade, and wait until every node's free space is published."""
        box = self._box
        installation = self._installation
        storage = installation.values["cluster"]["spec"]["storage"]
        storage["pools"] = [{"name": "default"}, {"name": POOL, "local": True}]
        for node in storage["nodes"]:
            node["directories"].append(_DISK)
        installation.change_drivers()
        self._await_controller()
        box.wait("local capacity published", self._has_capacity_everywhere, HEALTHY_TIMEOUT, 2, extend=True)
        box.wait("Curve healthy", installation.healthy, HEALTHY_TIMEOUT, 2, extend=True)

    def remove(self) -> None:
        """Delete the pool, which must have no PVCs or snapshots, and erase its directories. Safe to repeat."""
        box = self._box
        installation = self._installation
        storage = installation.values["cluster"]["spec"]["storage"]
        if storage.pop("pools", None) is None:
            return
        for node in storage["nodes"]:
            node["directories"].remove(_DISK)
        installation.change_drivers()
        self._await_controller()

        def is_deleted() -> bool:
            return not self.disks() and _DISK["path"] not in json.dumps(faults.pods(box, "chunkserver"))

        box.wait("local pool deleted", is_deleted, 2 * HEALTHY_TIMEOUT, 5)
        for each in box.nodes():
            shutil.rmtree(self.directory(each.name), ignore_errors=True)
        box.wait("Curve healthy", installation.healthy, HEALTHY_TIMEOUT, 2, extend=True)

    def curve(self, *arguments: str) -> str:
        """Run the `curve` command as an administrator."""
        pod = ("-n", NAMESPACE, "exec", "deploy/curve-csi-controller", "-c", "driver")
        return self._box.kubectl(*pod, "--", "curve", *arguments)

    def query(self, *arguments: str) -> Any:
        return json.loads(self.curve(*arguments, "--output=json"))

    def directory(self, node: str) -> Path:
        """Return the host path of a node's local disk."""
        return self._box.node(node).data / _DISK["path"].removeprefix("/var/lib/")

    def disks(self) -> dict[str, Any]:
        """Return the status of the local disk of each node."""
        disks = self._installation.cluster()["status"]["disks"]
        return {each["node"]: each for each in disks if each["path"] == _DISK["path"]}

    def chunkserver_containers(self) -> set[str]:
        """Return the container IDs of the other pools' chunkservers, which change with every restart."""
        pods = [each for each in faults.pods(self._box, "chunkserver") if _DISK["path"] not in json.dumps(each)]
        return {each.get("containerID", "") for pod in pods for each in pod["status"].get("containerStatuses", [])}

    def _await_controller(self) -> None:
        rollout = ("rollout", "status", "deploy/curve-csi-controller", "-n", NAMESPACE, "--timeout=5m")
        self._box.kubectl(*rollout, timeout=330)

    def _has_capacity_everywhere(self) -> bool:
        published = self._box.get("csistoragecapacities", "-n", NAMESPACE)["items"]
        usable = [each for each in published if each["storageClassName"] == LOCAL_CLASS and each["capacity"] != "0"]
        pools = [each for each in self.query("pool", "list") if is_local_pool(each["name"])] if usable else []
        return len(usable) == len(pools) == len(self._box.nodes())
