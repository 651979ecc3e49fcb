"""Build the test cluster's network without changing the host's own network namespace.

The control plane's namespace contains a bridge, and each node has a namespace that is connected to it by a veth pair.
The control plane is 10.232.0.1, nodes start at 10.232.0.11, and the pods of node N use 10.233.N.0/24. All routes are
static. A node is partitioned by setting its veth link down.
"""

import json
import os
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

from testkit.testcluster.command import run
from testkit.testcluster.paths import NAME

NAMESPACES = Path("/run/netns")
BRIDGE = "curve-box"
CONTROL_PLANE = "10.232.0.1"
POD_NETWORK = "10.233.0.0/16"
SERVICE_NETWORK = "10.96.0.0/16"
API_SERVICE = "10.96.0.1"
DNS_SERVICE = "10.96.0.10"
MTU = "1500"


@dataclass(frozen=True)
class NodeNetwork:
    """The addresses and interface names of one node. Node numbers start at 1."""

    number: int

    @property
    def name(self) -> str:
        return f"{NAME}-{self.number}"

    @property
    def address(self) -> str:
        return f"10.232.0.{10 + self.number}"

    @property
    def pods(self) -> str:
        return f"10.233.{self.number}.0/24"

    @property
    def veth_name(self) -> str:
        """The name of the bridge side of the node's veth pair."""
        return f"cable{self.number}"

    @property
    def namespace(self) -> Path:
        return NAMESPACES / self.name


def control_plane_namespace() -> Path:
    return NAMESPACES / NAME


def _ip(namespace: str, *lines: str) -> None:
    """Run a batch of ip(8) commands in a network namespace."""
    run(["ip", "-n", namespace, "-batch", "-"], stdin="\n".join(lines) + "\n")


def _mac_address(address: str) -> str:
    """Return the fixed, locally administered MAC address of the interface that has an IPv4 address.

    By default, a veth gets a random MAC address and a bridge takes the lowest one of its ports. Stopping or starting
    one node would then invalidate the ARP entries of the other nodes, and could cut them off from the control plane.
    """
    return "02:00:" + IPv4Address(address).packed.hex(":")


def _veth_flags(node: NodeNetwork) -> list[str] | None:
    """Return the flags of a node's link on the bridge, or None if the node or the cluster is stopped."""
    if NAME not in namespaces():
        return None
    links = json.loads(run(["ip", "-n", NAME, "-j", "link", "show"]))
    return next((link["flags"] for link in links if link["ifname"] == node.veth_name), None)


def create_control_plane() -> None:
    run(["ip", "netns", "add", NAME])
    _ip(
        NAME,
        "link set lo up",
        f"link add {BRIDGE} address {_mac_address(CONTROL_PLANE)} type bridge",
        f"addr add {CONTROL_PLANE}/24 dev {BRIDGE}",
        f"link set {BRIDGE} up",
    )


def create_node(node: NodeNetwork, all_nodes: list[NodeNetwork]) -> None:
    """Create a node's network namespace, its veth pair, and the routes for pod traffic."""
    run(["ip", "netns", "add", node.name])
    _ip(
        NAME,
        f"link add {node.veth_name} mtu {MTU} type veth peer name eth0 netns {node.name}",
        f"link set {node.veth_name} master {BRIDGE} up",
        f"route replace {node.pods} via {node.address}",
    )
    others = [other for other in all_nodes if other != node]
    _ip(
        node.name,
        "link set lo up",
        f"addr add {node.address}/24 dev eth0",
        f"link set eth0 address {_mac_address(node.address)} up",
        f"route add default via {CONTROL_PLANE}",
        *(f"route add {other.pods} via {other.address}" for other in others),
    )


def remove_node(node: NodeNetwork) -> None:
    """Remove a node's veth pair and its network namespace. Does nothing if `namespaces` does not list the node."""
    if node.name not in namespaces():
        return
    # A deleted namespace keeps its interfaces for as long as anything refers to it, such as a closed TCP connection
    # that still retransmits. The veth pair would then answer for a stopped node, and block the node's next start.
    if _veth_flags(node) is not None:
        _ip(NAME, f"link delete {node.veth_name}")
    remove(node.name)


def route_service(address: str, node: NodeNetwork) -> None:
    """Let the control plane reach the address of a Service, which only the nodes translate."""
    _ip(NAME, f"route replace {address}/32 via {node.address}")


def partition(node: NodeNetwork) -> None:
    _ip(NAME, f"link set {node.veth_name} down")


def heal(node: NodeNetwork) -> None:
    _ip(NAME, f"link set {node.veth_name} up")


def is_partitioned(node: NodeNetwork) -> bool:
    flags = _veth_flags(node)
    return flags is not None and "UP" not in flags


def namespaces() -> list[str]:
    """Return the names of the existing network namespaces that belong to this test cluster."""
    if not NAMESPACES.is_dir():
        return []
    return sorted(file.name for file in NAMESPACES.iterdir() if is_ours(file.name))


def is_ours(name: str) -> bool:
    return name == NAME or (name.startswith(f"{NAME}-") and name.removeprefix(f"{NAME}-").isdecimal())


def remove(name: str) -> None:
    run(["ip", "netns", "delete", name])


def processes_in(names: list[str]) -> set[int]:
    """Return the PIDs of all processes in the given network namespaces, regardless of their cgroup."""
    wanted = set()
    for name in names:
        status = os.stat(NAMESPACES / name)
        wanted.add((status.st_dev, status.st_ino))
    found = set()
    for directory in Path("/proc").iterdir():
        if directory.name.isdecimal():
            try:
                status = os.stat(directory / "ns/net")
            except OSError:
                continue
            if (status.st_dev, status.st_ino) in wanted:
                found.add(int(directory.name))
    return found
