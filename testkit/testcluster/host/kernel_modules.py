"""Load the kernel modules that the test cluster needs and that a distribution's kernel does not load on demand."""

import os
from pathlib import Path

from curve_storage.errors import FailedPrecondition
from testkit.testcluster.command import CommandFailed, run


def missing(proc: Path = Path("/proc"), dev: Path = Path("/dev")) -> list[str]:
    """Return the modules whose features the running kernel lacks. A feature that is built in needs no module."""
    present = {
        "overlay": "overlay" in (proc / "filesystems").read_text().split(),
        "fuse": (dev / "fuse").exists(),
        "loop": (dev / "loop-control").exists(),
        # Without it, a pod cannot reach a Service whose endpoint is on the same node, because the replies cross the
        # bridge without having their addresses translated back.
        "br_netfilter": (proc / "sys/net/bridge/bridge-nf-call-iptables").exists(),
    }
    return [module for module, found in present.items() if not found]


def load() -> None:
    """Load the missing modules, or raise FailedPrecondition. They stay loaded after the cluster is torn down.

    Without root this does nothing, so that the preflight check can report the real cause.
    """
    if os.geteuid() != 0 or not (modules := missing()):
        return
    try:
        run(["modprobe", "-a", *modules])
    except (CommandFailed, FailedPrecondition) as error:
        raise FailedPrecondition(
            f"cannot load kernel modules: {error.what}",
            where=", ".join(modules),
            todo=f"Run `modprobe -a {' '.join(modules)}` on the machine itself, outside any container.",
        ) from error
