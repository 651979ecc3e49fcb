"""A minimal second CurveCluster for operator tests: one node, one replica and no CSI driver.

It is created and deleted in seconds, so these tests do not need to touch the smoke test's cluster.
"""

import json
from pathlib import Path
from typing import Any

from testkit.installation.install import NAMESPACE as OPERATOR_NAMESPACE
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.images import catalog

NAMESPACE = "curve-check"
"""The namespace must exist, and the operator must watch it: `Installation.install_operator(NAMESPACE)`."""
HEALTHY_TIMEOUT = 180.0
CLIENT = """mds: [{name}-mds-0.{name}-mds.{namespace}.svc:6700]
tls: {{ca: /etc/curve/tls/ca.crt, cert: /etc/curve/tls/tls.crt, key: /etc/curve/tls/tls.key}}
"""
# This script writes or verifies 1 MiB of a volume. It runs in the MDS pod, which has the certificates and the client
# library.
TRANSFER = """
import asyncio, random, sys
from pathlib import Path
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config

async def main(action, path):
    pattern = random.Random(path).randbytes(1 << 20)
    cluster = Cluster(load_client_config(Path("/tmp/client.yaml")))
    volume = await BlockVolume.open(cluster, path=path, timeout=60.0)
    if action == "write":
        await volume.write(0, pattern)
    same = bytes(await volume.read(0, len(pattern))) == pattern
    await volume.close()
    await cluster.close()
    print("same" if same else "different")

asyncio.run(main(*sys.argv[1:]))
"""


class SmallCluster:
    """A minimal CurveCluster on the first node. `spec` overrides top-level fields of its spec."""

    def __init__(self, box: KubeCluster, name: str, **spec: Any) -> None:
        self._box = box
        self.name = name
        self.node = box.nodes()[0].name
        self._spec = spec

    @property
    def directory(self) -> Path:
        """The host path of the cluster's data directory."""
        return self._box.paths.cluster_dir / self.node / "curve" / self.name

    @property
    def disk(self) -> Path:
        return self.directory / "disk"

    def create(self) -> None:
        """Apply the CurveCluster without waiting for it to become ready."""
        names = catalog.references()
        inside = f"/var/lib/curve/{self.name}"
        spec = {
            "image": names["curve"],
            "nodes": [self.node],
            "dataDir": f"{inside}/daemons",
            "etcd": {"count": 1, "image": names["etcd"]},
            "mds": {"count": 1},
            "storage": {
                "nodes": [{"name": self.node}],
                "directories": [{"path": f"{inside}/disk", "size": "2Gi"}],
                "pools": [{"name": "default", "replicas": 1, "copysets": 4}],
            },
            **self._spec,
        }
        self._box.apply(
            {
                "apiVersion": "operator.curve.io/v1",
                "kind": "CurveCluster",
                "metadata": {"name": self.name, "namespace": NAMESPACE},
                "spec": spec,
            },
        )

    def resource(self) -> dict[str, Any]:
        """Return the CurveCluster object, or an empty dict if it does not exist."""
        text = self._box.kubectl("get", "curvecluster", self.name, "-n", NAMESPACE, "--ignore-not-found", "-o", "json")
        found: dict[str, Any] = json.loads(text) if text.strip() else {}
        return found

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = self.resource().get("status", {})
        return found

    def condition(self, kind: str) -> dict[str, Any]:
        return next((each for each in self.status().get("conditions", []) if each["type"] == kind), {})

    def workloads(self) -> dict[str, int]:
        """Return the desired replica count of each of the cluster's StatefulSets."""
        items = self._box.get("statefulsets", "-n", NAMESPACE, "-l", f"app.kubernetes.io/instance={self.name}")["items"]
        return {item["metadata"]["name"]: item["spec"]["replicas"] for item in items}

    def await_healthy(self) -> None:
        self._box.wait(
            f"cluster {self.name} healthy", lambda: self.status().get("health") == "Healthy", HEALTHY_TIMEOUT
        )

    def delete(self) -> None:
        """Request deletion of the CurveCluster without waiting for it."""
        self._box.kubectl("delete", "curvecluster", self.name, "-n", NAMESPACE, "--wait=false", "--ignore-not-found")

    def patch(self, body: dict[str, Any]) -> None:
        self._box.kubectl("patch", "curvecluster", self.name, "-n", NAMESPACE, "--type=merge", "-p", json.dumps(body))

    def await_gone(self) -> None:
        """Wait until the CurveCluster is deleted and its pods have been garbage collected."""
        selector = f"app.kubernetes.io/instance={self.name}"
        self._box.wait(f"cluster {self.name} gone", lambda: not self.resource(), 180)
        self._box.wait(
            f"pods of {self.name} gone",
            lambda: not self._box.get("pods", "-n", NAMESPACE, "-l", selector)["items"],
            180,
        )

    def remove(self) -> None:
        """Delete the cluster and all its data, whatever state it is in."""
        if self.resource():
            self.patch({"spec": {"cleanupConfirm": "Confirm"}})
            self.delete()
            self.await_gone()

    def events(self) -> list[str]:
        """Return the cluster's Kubernetes events, formatted as `Type Reason: message`."""
        items = self._box.get("events", "-n", NAMESPACE, "--field-selector", f"involvedObject.name={self.name}")[
            "items"
        ]
        return [f"{item['type']} {item['reason']}: {item['message']}" for item in items]

    def run(self, *command: str) -> str:
        """Run a command in the MDS pod, with a client configuration at /tmp/client.yaml."""
        text = CLIENT.format(name=self.name, namespace=NAMESPACE)
        script = 'printf %s "$0" > /tmp/client.yaml; export CURVE_CLIENT_CONFIG=/tmp/client.yaml; exec "$@"'
        return self._box.kubectl(
            "exec", f"{self.name}-mds-0", "-n", NAMESPACE, "--", "sh", "-c", script, text, *command
        )

    def transfer(self, action: str, path: str) -> str:
        """Write or compare a test pattern in a volume, and return "same" or "different"."""
        return self.run("python", "-c", TRANSFER, action, path).strip()


def active_operator(box: KubeCluster) -> str:
    """Return the name of the operator pod that holds the leader Lease, or "" if there is none."""
    try:
        lease = box.get("lease", "curve-operator", "-n", OPERATOR_NAMESPACE)
    except CommandFailed:
        return ""
    return str(lease["spec"].get("holderIdentity") or "")
