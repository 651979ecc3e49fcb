"""Processors for what I/O waits for.

Each node of the box promises its pods all processors of the machine, so a request is worth a third of what it says,
and pods that start on one node hold up the daemons of another. On real nodes they do not. So storage daemons and
loads are put into a control group that gets two thirds of the machine when it wants them.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from e2e.testcluster.host import cgroups

GROUP = "storage"
SHARES = 2 * 4 * 1024
"""Twice those of three nodes and the control plane."""
_EVERY = 1.0
_DAEMONS = {f"curve-{name}" for name in ("chunkserver", "metaserver", "objectserver", "mds", "volumehost", "keeper")}


def serves(words: Sequence[str]) -> bool:
    """By its command line. Kubernetes with its own etcd, the operator and the CSI drivers do not."""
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
        with suppress(OSError):  # pods and processes end at any time
            for process in set(listing.read_text().split()) - inside:
                if serves(Path(f"/proc/{process}/cmdline").read_text(errors="replace").split("\0")):
                    (group / "cgroup.procs").write_text(process)


@contextmanager
def given() -> Iterator[None]:
    """To the processes of the running box, and to those that start meanwhile. They keep it afterwards."""
    group, over = cgroups.weighted(GROUP, SHARES), threading.Event()

    def keep() -> None:
        while not over.wait(_EVERY):
            with suppress(OSError):
                _gather(group)

    thread = threading.Thread(target=keep, name="precedence", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
