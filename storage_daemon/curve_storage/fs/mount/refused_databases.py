"""Report the databases that a program could not open, because another mount has them open.

The program gets only a lock error. The report goes to the log and to the MDS, from which the CSI controller creates a
Kubernetes event. See `fs.protocol.database_locks`.
"""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin.paths import path_of
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.locks import ListLocks
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

REPORT_INTERVAL: Final = 60.0
"""The minimum seconds between two reports about one file. Programs retry many times a second."""
_MAX_REPORTS: Final = 64
"""The most reports within REPORT_INTERVAL. Each one lists the directories above the file to find its path."""
_TIMEOUT: Final = 30.0

_log = logs.get("files")


class RefusedDatabaseReporter:
    """Reports the refused databases of one mount in the background."""

    def __init__(self, filesystem: Filesystem, cluster: Cluster) -> None:
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._cluster = cluster
        self._reported_at: dict[int, float] = {}
        """The monotonic time of the recent reports, by inode number."""

    def on_refused(self, ino: int) -> None:
        """Report that the database lock on a lock file was refused, unless that has been reported recently."""
        now = self._cluster.clock.monotonic()
        self._reported_at = {each: time for each, time in self._reported_at.items() if now - time < REPORT_INTERVAL}
        if ino not in self._reported_at and len(self._reported_at) < _MAX_REPORTS:
            self._reported_at[ino] = now
            self._filesystem.start(self._try_report(ino))

    async def _try_report(self, ino: int) -> None:
        try:
            async with asyncio.timeout(_TIMEOUT):
                await self._report(ino)
        except (OSError, CurveError) as error:
            _log.warning(
                "failed to report a database that is open on another node; no Kubernetes event names it",
                ino=ino,
                reason=str(error) or "timed out",
            )

    async def _report(self, ino: int) -> None:
        holder = (await self._metadata.query(ino, ListLocks(ino))).database_holder
        # The other mount has closed the database since, so the program's next attempt succeeds.
        if holder in (0, self._metadata.session):
            return
        path = (await self._find_path(ino)).decode(errors="replace")
        _log.warning(
            "refused to open an SQLite or LMDB database, because another mount has it open; use it on one node only",
            lock_file=path,
            other_mount=f"{holder:016x}",
        )
        report = pb.RefusedDatabase(mount_id=self._metadata.session, holder_id=holder, path=path)
        await self._cluster.mds.filesystems.ReportRefusedDatabase(report, timeout=_TIMEOUT)

    async def _find_path(self, ino: int) -> bytes:
        """Return a lock file's path from the root of the file system, or only its name if its directory has moved."""
        entry = (await self._filesystem.query_inode(ino, GetInode(ino, uncached=True))).lock_file_name
        assert entry is not None
        directory = await self._filesystem.query_inode(entry.parent, GetInode(entry.parent, uncached=True))
        path = await path_of(self._metadata, directory)
        return entry.name if path is None else path + b"/" + entry.name
