"""Give CPU priority to the processes on the I/O path.

Every node of the test cluster advertises all CPUs of the host. A CPU request is therefore worth only a third of its
value, and pods that start on one node slow down the daemons on another, which cannot happen on real nodes. To
compensate, the storage daemons and the load generators are moved into a cgroup that can claim two thirds of the host.

With cgroup v2 a process has one cgroup for all controllers, so moving it would take it out of its container and its
node. The weights of its container, its pod and their parents are raised instead. That gives it priority only within its
node's share of the host.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from testkit.testcluster.host import cgroups

GROUP = "storage"
SHARES = 2 * 4 * 1024
"""The cgroup's CPU weight: twice that of the three nodes and the control plane together."""
_SCAN_INTERVAL = 1.0
_DAEMONS = {f"curve-{name}" for name in ("chunkserver", "metaserver", "objectserver", "mds", "volumehost", "keeper")}


def is_on_io_path(words: Sequence[str]) -> bool:
    """Return whether a command line belongs to a process on the I/O path.

    Kubernetes and its own etcd, the operator and the CSI drivers are not on that path.
    """
    program, first, second = (*words, "", "", "")[:3]
    return (
        Path(first).name in _DAEMONS
        or second.startswith("curve_storage.volumehost.")
        or Path(program).name in ("versitygw", "coredns")
        or (program == "etcd" and first.startswith("--name="))
        or (program == "python3" and "block=/data" in words)
    )


def groups_to_raise(container: Path) -> list[Path]:
    """Return a container's cgroup and its ancestors below the node, all relative to the cluster's cgroup.

    The weights of the nodes and of the control plane stay equal, so that busy pods cannot starve the API server.
    """
    return [group for group in (container, *container.parents) if len(group.parts) > 1]


def _io_path_processes(top: Path) -> Iterator[tuple[Path, str]]:
    """Yield the cgroup and the PID of each process below `top` that is on the I/O path."""
    for listing in top.glob("**/cgroup.procs"):
        # Pods and processes can exit at any time.
        with suppress(OSError):
            for process in listing.read_text().split():
                if is_on_io_path(Path(f"/proc/{process}/cmdline").read_text(errors="replace").split("\0")):
                    yield listing.parent, process


def _gather(top: Path) -> None:
    for group, process in _io_path_processes(top):
        if group != top / GROUP:
            with suppress(OSError):
                (top / GROUP / "cgroup.procs").write_text(process)


def _raise_weights(top: Path) -> None:
    containers = {group.relative_to(top) for group, _ in _io_path_processes(top)}
    for group in {group for container in containers for group in groups_to_raise(container)}:
        with suppress(OSError):
            (top / group / "cpu.weight").write_text(str(cgroups.weight_of(SHARES)))


@contextmanager
def prioritize_io_path() -> Iterator[None]:
    """Give priority to current and newly started I/O path processes. It is not taken away again afterwards."""
    top = cgroups.cpu_directory()
    over = threading.Event()
    if cgroups.is_v2():
        prioritize = _raise_weights
    else:
        cgroups.set_cpu_weight(GROUP, SHARES)
        prioritize = _gather

    def keep() -> None:
        while not over.wait(_SCAN_INTERVAL):
            with suppress(OSError):
                prioritize(top)

    thread = threading.Thread(target=keep, name="precedence", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
