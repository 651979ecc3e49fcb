"""Find the settings with which a compromised workload node can reach more than the storage of its own pods."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from curve_storage.diagnosis.catalog import make_finding
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import Finding, format_names

_WITHOUT_KEYS: Final = ("", "keeper", "node", "volumehost")
"""Users' pods, and the components that run on every node and can reach only that node's storage."""


def check_isolation(state: ClusterState, objects: Kubernetes) -> Iterator[Finding]:
    """Yield findings on weak isolation between tenants.

    These report Curve's pods that hold credentials and run on the same node as users' pods, and file systems that have
    PVCs of several namespaces.
    """
    workload_nodes = {pod.node for pod in objects.pods if pod.node and not pod.component}
    exposed = [pod for pod in objects.pods if pod.component not in _WITHOUT_KEYS and pod.node in workload_nodes]
    if exposed:
        pods = sorted(pod.name for pod in exposed)
        nodes = sorted({pod.node for pod in exposed})
        yield make_finding("credentials_on_workload_node", "cluster", f"{format_names(pods)} on {format_names(nodes)}")
    tenants: dict[str, set[str]] = defaultdict(set)
    for volume in state.volumes:
        if volume.filesystem and volume.namespace:
            tenants[volume.filesystem].add(volume.namespace)
    for name, namespaces in sorted(tenants.items()):
        if len(namespaces) > 1:
            evidence = f"the file system {name} has PVCs of the namespaces {format_names(sorted(namespaces))}"
            yield make_finding("filesystem_shared_by_namespaces", f"filesystem/{name}", evidence)
