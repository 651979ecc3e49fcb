"""Give CPU priority to the processes on the I/O path.

Every node of the test cluster advertises all CPUs of the host. A CPU request is therefore worth only a third of its
value, and pods that start on one node slow down the daemons on another, which cannot happen on real nodes. To
compensate, the storage daemons and the load generators are moved into a cgroup that can claim two thirds of the host.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from e2e.testcluster.host import cgroups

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


def _gather(group: Path) -> None:
    inside = set((group / "cgroup.procs").read_text().split())
    for listing in group.parent.glob("**/cgroup.procs"):
        # Pods and processes can exit at any time.
        with suppress(OSError):
            for process in set(listing.read_text().split()) - inside:
                if is_on_io_path(Path(f"/proc/{process}/cmdline").read_text(errors="replace").split("\0")):
                    (group / "cgroup.procs").write_text(process)


@contextmanager
def prioritize_io_path() -> Iterator[None]:
    """Move current and newly started I/O path processes into the priority cgroup, where they remain afterwards."""
    group, over = cgroups.set_cpu_weight(GROUP, SHARES), threading.Event()

    def keep() -> None:
        while not over.wait(_SCAN_INTERVAL):
            with suppress(OSError):
                _gather(group)

    thread = threading.Thread(target=keep, name="precedence", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
