"""Find the nodes on which a crash of a data process fails I/O, because their kernel is older than Linux 6.9."""

from collections.abc import Iterable

from curve_operator.model.placement import Node
from curve_storage.system.kernel import supports_fuse_resend

_MAX_LISTED = 100
"""The limit on listed nodes, which keeps the status of a large cluster small."""


def listed(nodes: Iterable[Node]) -> list[str]:
    """Return the sorted names of the nodes whose kernel is older than Linux 6.9, up to a limit."""
    return _find(nodes)[:_MAX_LISTED]


def notes(nodes: Iterable[Node]) -> list[str]:
    """Return a warning for `status.notes` if any node's kernel is older than Linux 6.9."""
    if not (count := len(_find(nodes))):
        return []
    return [
        f"{count} node(s) run a kernel older than Linux 6.9 (see status.oldKernelNodes): if a data process or volume "
        "host pod crashes there, the requests in flight fail with an I/O error. Upgrade the kernel to avoid that"
    ]


def _find(nodes: Iterable[Node]) -> list[str]:
    # All nodes count, because any of them can run a pod with a volume.
    return sorted(node.name for node in nodes if supports_fuse_resend(node.kernel) is False)
