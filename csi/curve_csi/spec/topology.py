"""The CSI topology segments that a node reports, and those that restrict a volume to zones or to a node.

The external-provisioner creates no volume for a node without a segment, so every node reports one that needs no label.
A node with a zone label also reports its zone. It reports its name only if the cluster has local volumes, because the
provisioner's requests and capacity objects then grow with the number of nodes.
"""

from collections.abc import Iterable, Mapping

from curve_storage.model.pool_names import short_node_name

ZONE = "topology.kubernetes.io/zone"


def reachable_key(driver: str) -> str:
    """Return the CSI topology key that every node reports as "true", since volumes are reachable from all nodes."""
    return f"topology.{driver}/reachable"


def node_key(driver: str) -> str:
    """Return the CSI topology key whose value is the short name of a node."""
    return f"topology.{driver}/node"


def segments(labels: Mapping[str, str], driver: str, node: str = "") -> dict[str, str]:
    """Return the segments that NodeGetInfo reports for a node with these labels. The result is never empty.

    The kubelet turns segments into node labels, and refuses the driver if a label exists with another value.
    """
    found = {reachable_key(driver): "true"}
    if zone := labels.get(ZONE):
        found[ZONE] = zone
    if node:
        found[node_key(driver)] = short_node_name(node)
    return found


def zones(requirements: Iterable[Mapping[str, str]]) -> list[dict[str, str]]:
    """Return the segments that bind a volume to the zones in a topology requirement, if it names any."""
    return [{ZONE: zone} for zone in sorted({each[ZONE] for each in requirements if each.get(ZONE)})]
