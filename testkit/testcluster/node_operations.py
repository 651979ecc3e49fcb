"""Control a node of the running test cluster: power it on or off, partition it, or run commands in it."""

import time
from collections.abc import Sequence
from pathlib import Path

from curve_storage.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from testkit.testcluster.command import Argument, CommandFailed, run
from testkit.testcluster.host import cgroups, network, teardown
from testkit.testcluster.host.supervisor_client import SupervisorClient
from testkit.testcluster.images import preload
from testkit.testcluster.kubernetes.node import CONTAINERD_SOCKET, PROGRAMS, Node

START_TIMEOUT = 60.0


class ClusterNode:
    """A handle to one node. `stop` simulates a power failure: all processes die immediately, and disks are kept."""

    def __init__(self, node: Node, all_nodes: list[Node], control: SupervisorClient) -> None:
        self._node = node
        self._all = all_nodes
        self._control = control

    @property
    def name(self) -> str:
        return self._node.name

    @property
    def address(self) -> str:
        return self._node.net.address

    @property
    def data(self) -> Path:
        """The node's root disk, as a directory on the host. Its `curve` subdirectory is the node's /var/lib/curve."""
        return self._node.data

    @property
    def kubelet_dir(self) -> str:
        """The kubelet's root directory, as a path inside the node."""
        return self._node.kubelet_dir

    def running(self) -> bool:
        return any(process["name"] == self.name and process["alive"] for process in self._control.processes())

    def start(self) -> None:
        """Power the node on, if it is off, and wait until its containerd responds."""
        if self.running():
            return
        self._clean()
        network.create_node(self._node.net, [node.net for node in self._all])
        cgroups.create(f"{self._node.group}/system")
        self._control.start(self._node.process())
        self._await_containerd()

    def stop(self) -> None:
        """Power the node off, if it is on."""
        lost = teardown.file_systems_of(self._node.group)
        self._control.stop(self.name)
        self._clean(lost)

    def reboot(self) -> None:
        self.stop()
        self.start()

    def partition(self) -> None:
        """Disconnect the node from the control plane and the other nodes. Its processes keep running."""
        network.partition(self._node.net)

    def heal(self) -> None:
        network.heal(self._node.net)

    def partitioned(self) -> bool:
        return network.is_partitioned(self._node.net)

    def run(self, *command: Argument, timeout: float = 60.0, stdin: str | None = None) -> str:
        """Run a command in all of the node's namespaces, and return its standard output."""
        words: Sequence[Argument] = ["nsenter", "--target", str(self.init()), "--all", "--wdns=/", "--", *command]
        return run(words, timeout=timeout, stdin=stdin)

    def crictl_socket(self) -> Path:
        """Return the host path of the node's containerd socket."""
        return Path(f"/proc/{self.init()}/root{CONTAINERD_SOCKET}")

    def load_image(self, archive: Path) -> None:
        """Import an OCI archive into the node. Running pods keep their current image."""
        preload.import_archive(self._node.places.bin / "ctr", self.crictl_socket(), archive)

    def init(self) -> int:
        """Return the host PID of the node's init process, or raise Unavailable if the node is off."""
        for process in self._control.processes():
            if process["name"] == self.name and process["alive"]:
                pid = process["pid"]
                try:
                    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
                except OSError:
                    children = []
                if children:
                    return int(children[0])
        raise Unavailable(
            "the node is off", where=self.name, todo=f"Run `python -m e2e.testcluster node start {self.name}`."
        )

    def _clean(self, lost: set[int] | None = None) -> None:
        """Remove the processes, loop devices, network namespace and cgroups of a stopped node."""
        cgroups.kill(self._node.group)
        if complaints := teardown.detach_loops(self.data, lost or set()):
            raise FailedPrecondition("; ".join(complaints), where=self.name, todo="Close what uses it, then repeat.")
        network.remove_node(self._node.net)
        cgroups.remove(self._node.group)

    def _await_containerd(self) -> None:
        end = time.monotonic() + START_TIMEOUT
        while time.monotonic() < end:
            try:
                run([self._node.places.bin / "ctr", "--address", self.crictl_socket(), "version"], timeout=10)
                return
            except CommandFailed, Unavailable:
                time.sleep(0.1)
        raise DeadlineExceeded(
            "containerd does not answer",
            where=self.name,
            todo=f"Look at `python -m e2e.testcluster logs {self.name}` and `… logs {self.name}-containerd`.",
        )

    @property
    def programs(self) -> str:
        """The directory inside the node that contains kubectl, ctr and the other programs."""
        return PROGRAMS
