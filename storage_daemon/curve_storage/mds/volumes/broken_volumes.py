"""Remember which attached volumes their nodes report as broken, for the CSI controller.

Nothing is stored in etcd, because nodes repeat their reports for as long as they apply.
"""

from curve_storage.errors import PermissionDenied
from curve_storage.mds.context import MdsContext

REPORT_TTL = 10.0
"""Seconds for which a report is valid."""
_MAX_REASON_LENGTH = 200


class BrokenVolumes:
    """The recent reports of volumes that fail their I/O until they are mounted again."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        # The monotonic time and the reason of each report, by node and volume ID.
        self._reports: dict[tuple[str, int], tuple[float, str]] = {}

    def report(self, node: str, volume_id: int, reason: str, *, caller: str) -> None:
        """Record that a volume is broken on a node. This does nothing unless the volume is attached to that node.

        Raises:
            PermissionDenied: `caller`, the node in the caller's certificate if there is one, is another node.
        """
        if caller not in ("", node):
            raise PermissionDenied(
                f"the certificate of node {caller} does not allow reporting the volumes of another node",
                where=node,
                todo="Set `node` in the volume host's configuration to the name in its certificate",
            )
        if self._is_attached(node, volume_id):
            self._reports[node, volume_id] = self._context.clock.monotonic(), reason[:_MAX_REASON_LENGTH]

    def current(self) -> list[tuple[str, int, str]]:
        """Return the node, the volume ID and the reason of each valid report."""
        oldest = self._context.clock.monotonic() - REPORT_TTL
        self._reports = {
            key: (reported_at, reason)
            for key, (reported_at, reason) in self._reports.items()
            if reported_at > oldest and self._is_attached(*key)
        }
        return [(*key, reason) for key, (_, reason) in self._reports.items()]

    def _is_attached(self, node: str, volume_id: int) -> bool:
        entry = self._context.tables.entries.get(volume_id)
        return entry is not None and node in entry.nodes
