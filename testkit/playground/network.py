"""Build a playground's network, one namespace per daemon or node joined by a bridge, and inject network faults.

The run has a private mount namespace, so the files that pin the network namespaces disappear with its last process. A
partition sets the bridge side of a veth pair down. One-way partitions and random packet loss use nftables inside the
namespace. A slow link is a token bucket filter, because the kernel may lack netem.
"""

from dataclasses import dataclass
from pathlib import Path

from testkit.testcluster.command import run

BRIDGE = "chaos"
NETWORK = "10.199.0"
HUB_ADDRESS = f"{NETWORK}.1"
_NFT = "nftables is not installed: run `python -m e2e.testcluster packages`"


@dataclass(frozen=True)
class Endpoint:
    """The network namespace and address of one daemon or node. `file` is the bind mount that pins the namespace."""

    name: str
    number: int
    file: Path

    @property
    def address(self) -> str:
        return f"{NETWORK}.{10 + self.number}"

    @property
    def veth_name(self) -> str:
        """The name of the bridge side of this endpoint's veth pair."""
        return f"cable{self.number}"

    def run_inside(self, *command: str, stdin: str | None = None) -> str:
        return run(["nsenter", f"--net={self.file}", "--", *command], stdin=stdin, timeout=60, todo=_NFT)


def create_bridge() -> None:
    """Create the bridge in this process's network namespace, which must be new."""
    _ip(
        "link set lo up",
        f"link add {BRIDGE} type bridge",
        f"addr add {HUB_ADDRESS}/24 dev {BRIDGE}",
        f"link set {BRIDGE} up",
    )


def create_endpoints(names: list[str], directory: Path) -> dict[str, Endpoint]:
    """Create a network namespace for each name, pin it in `directory`, and connect it to the bridge."""
    directory.mkdir(parents=True, exist_ok=True)
    seats = {}
    for number, name in enumerate(names, 1):
        endpoint = Endpoint(name, number, directory / name)
        endpoint.file.touch()
        run(["unshare", f"--net={endpoint.file}", "true"])
        _ip(
            f"link add {endpoint.veth_name} type veth peer name eth0 netns {endpoint.file}",
            f"link set {endpoint.veth_name} master {BRIDGE} up",
        )
        lines = ["link set lo up", f"addr add {endpoint.address}/24 dev eth0", "link set eth0 up"]
        endpoint.run_inside("ip", "-batch", "-", stdin="\n".join(lines) + "\n")
        seats[name] = endpoint
    return seats


def remove(endpoint: Endpoint) -> None:
    """Unpin the endpoint's namespace, so that it disappears when its last process exits."""
    run(["umount", endpoint.file])


def _ip(*lines: str) -> None:
    run(["ip", "-batch", "-"], stdin="\n".join(lines) + "\n")


def disconnect(endpoint: Endpoint) -> None:
    _ip(f"link set {endpoint.veth_name} down")


def reconnect(endpoint: Endpoint) -> None:
    _ip(f"link set {endpoint.veth_name} up")


def drop(endpoint: Endpoint, *, incoming: bool, outgoing: bool, percent: int = 100) -> None:
    """Silently drop `percent` of the endpoint's packets in the given directions."""
    chance = "" if percent >= 100 else f"numgen random mod 100 < {percent} "
    rules = ["add table inet chaos", "flush table inet chaos"]
    for wanted, hook, direction in ((incoming, "input", "iifname"), (outgoing, "output", "oifname")):
        if wanted:
            rules.append(f"add chain inet chaos {hook} {{ type filter hook {hook} priority 0; policy accept; }}")
            rules.append(f"add rule inet chaos {hook} {direction} eth0 {chance}drop")
    endpoint.run_inside("nft", "-f", "-", stdin="\n".join(rules) + "\n")


def slow(endpoint: Endpoint, kilobits: int) -> None:
    """Limit the endpoint's outgoing rate in kbit/s. Packets that queue for more than 400 ms are dropped."""
    endpoint.run_inside(*f"tc qdisc replace dev eth0 root tbf rate {kilobits}kbit burst 16kb latency 400ms".split())


def heal(endpoint: Endpoint) -> None:
    """Remove all network faults from the endpoint, if it has any."""
    reconnect(endpoint)
    endpoint.run_inside("nft", "-f", "-", stdin="add table inet chaos\ndelete table inet chaos\n")
    if " tbf " in endpoint.run_inside("tc", "qdisc", "show", "dev", "eth0"):
        endpoint.run_inside("tc", "qdisc", "del", "dev", "eth0", "root")
