"""Collect the reports of mounts that were refused access because another mount has it, for the CSI controller.

Only one mount at a time may use an SQLite or LMDB database, or the directory of a ReadWriteOnce volume. A mount that is
refused reports that (see `fs.mount.refusals`), and the CSI controller turns the reports into Kubernetes events.

Nothing is stored in etcd, because a mount repeats its report for as long as a program or the kubelet keeps trying.
"""

from typing import Final

from curve_storage.errors import NotFound, PermissionDenied
from curve_storage.mds.context import MdsContext
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.untrusted import printable

REPORT_TTL: Final = 60.0
"""Seconds for which a report is listed."""
MAX_REPORTS: Final = 1024
_MAX_PATH_LENGTH: Final = 512

_log = logs.get("mds")


class Refusals:
    """The recent reports of databases and ReadWriteOnce volumes that two mounts have tried to use at once."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        self._reports: dict[tuple[int, str], tuple[float, pb.Refusal]] = {}
        """Each report with its monotonic time, by mount ID and path."""

    def report(self, request: pb.Refusal, *, caller: str) -> None:
        """Record a mount's report, and add the names of the file system and of both nodes.

        Raises:
            NotFound: The reporting mount has been released.
            PermissionDenied: `caller`, the node in the caller's certificate if there is one, is not that of the mount.
        """
        tables = self._context.tables
        mount = tables.mounts.get(request.mount_id)
        where = f"mount {request.mount_id:016x}"
        if mount is None:
            raise NotFound(
                "cannot report a refusal: the mount was released",
                where=where,
                todo="Mount the file system again",
            )
        if caller not in ("", mount.node):
            raise PermissionDenied(
                f"cannot report a refusal: the mount does not belong to node {caller}",
                where=where,
                todo="Use the certificate of the mount's node",
            )
        holder = tables.mounts.get(request.holder_id)
        # A file system that a restore has discovered has no record until an administrator adopts it.
        filesystem = tables.filesystems.get(mount.filesystem)
        report = pb.Refusal(
            kind=request.kind,
            mount_id=mount.id,
            holder_id=request.holder_id,
            holder_expired=request.holder_expired,
            path=printable(request.path)[:_MAX_PATH_LENGTH],
            filesystem=filesystem.name if filesystem is not None else "",
            node=mount.node,
            holder_node=holder.node if holder is not None and holder.filesystem == mount.filesystem else "",
        )
        key = mount.id, report.path
        self._remove_expired()
        is_new = key not in self._reports
        if is_new and len(self._reports) >= MAX_REPORTS:
            return
        self._reports[key] = self._context.clock.monotonic(), report
        # A short wait for a ReadWriteOnce volume is normal when a pod moves, and the kubelet reports it.
        if is_new and report.kind == pb.REFUSAL_KIND_DATABASE:
            _log.warning(
                "a node cannot open an SQLite or LMDB database, because another node has it open",
                filesystem=report.filesystem,
                file=report.path,
                node=report.node,
                other_node=report.holder_node,
                other_node_responds=not report.holder_expired,
            )

    def current(self) -> list[pb.Refusal]:
        """Return the reports of the last REPORT_TTL seconds."""
        self._remove_expired()
        return [report for _, report in self._reports.values()]

    def _remove_expired(self) -> None:
        oldest = self._context.clock.monotonic() - REPORT_TTL
        self._reports = {key: (time, report) for key, (time, report) in self._reports.items() if time > oldest}
