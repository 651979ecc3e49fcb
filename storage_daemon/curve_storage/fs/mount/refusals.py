"""Report what this mount was refused because another mount has it: a database, or exclusive access to a directory.

A program gets only a lock error. The report goes to the MDS, from which the CSI controller creates Kubernetes events,
and learns that a pod is waiting for a node that may have failed. See `fs.protocol.database_locks` and
`fs.protocol.requests.exclusive_access`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin.paths import path_of
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.exclusive_access import GetExclusiveHolder
from curve_storage.fs.protocol.requests.leases import EntryName
from curve_storage.fs.protocol.requests.locks import ListLocks
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

REPORT_INTERVAL: Final = 60.0
"""The minimum seconds between two reports about one database. Programs retry many times a second."""
_MAX_REPORTS: Final = 64
"""The most databases reported within REPORT_INTERVAL. Each report lists the directories above the file."""
_DATABASE_TIMEOUT: Final = 30.0
_EXCLUSIVE_ACCESS_TIMEOUT: Final = 10.0
"""This is shorter, because the kernel keeps the directory locked meanwhile."""

_log = logs.get("files")


class RefusalReporter:
    """Reports the refusals of one mount. A failed report is logged, and a later refusal repeats it.

    `find_name` returns a name by which the kernel has recently looked up an inode, or None.
    """

    def __init__(self, filesystem: Filesystem, cluster: Cluster, find_name: Callable[[int], EntryName | None]) -> None:
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._cluster = cluster
        self._find_name = find_name
        self._reported_at: dict[int, float] = {}
        """The monotonic time of the recent reports about databases, by inode number."""

    def on_database_refused(self, ino: int) -> None:
        """Report in the background that a lock on a database's file was refused, unless that was reported recently."""
        now = self._cluster.clock.monotonic()
        self._reported_at = {each: time for each, time in self._reported_at.items() if now - time < REPORT_INTERVAL}
        if ino not in self._reported_at and len(self._reported_at) < _MAX_REPORTS:
            self._reported_at[ino] = now
            self._filesystem.start(self._report(ino, self._describe_database, _DATABASE_TIMEOUT))

    async def on_exclusive_access_refused(self, ino: int) -> None:
        """Report that exclusive access to a directory was refused.

        This does not run in the background, because the CSI driver unmounts the file system after the refusal.
        """
        await self._report(ino, self._describe_exclusive_access, _EXCLUSIVE_ACCESS_TIMEOUT)

    async def _report(self, ino: int, describe: Callable[[int], Awaitable[pb.Refusal | None]], timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                if (refusal := await describe(ino)) is not None:
                    refusal.mount_id = self._metadata.session
                    await self._cluster.mds.filesystems.ReportRefusal(refusal, timeout=timeout)
        except (OSError, CurveError) as error:
            _log.warning(
                "failed to report a database or volume that another node is using; a later attempt to use it retries",
                ino=ino,
                reason=str(error) or "timed out",
            )

    async def _describe_database(self, ino: int) -> pb.Refusal | None:
        reply = await self._metadata.query(ino, ListLocks(ino))
        holder = reply.database_holder
        # The other mount has closed the database since, so the program's next attempt succeeds.
        if holder in (0, self._metadata.session):
            return None
        path = (await self._find_file_path(ino)).decode(errors="replace")
        _log.warning(
            "refused to open an SQLite or LMDB database, because another mount has it open",
            file=path,
            other_mount=f"{holder:016x}",
            other_mount_responds=not reply.holder_expired,
        )
        return pb.Refusal(
            kind=pb.REFUSAL_KIND_DATABASE, holder_id=holder, holder_expired=reply.holder_expired, path=path
        )

    async def _describe_exclusive_access(self, ino: int) -> pb.Refusal | None:
        holder = (await self._metadata.query(ino, GetExclusiveHolder(ino))).holder
        path = await path_of(self._metadata, await self._get_inode(ino))
        if holder is None or path is None:
            return None
        return pb.Refusal(
            kind=pb.REFUSAL_KIND_EXCLUSIVE_ACCESS, holder_id=holder.mount, path=path.decode(errors="replace")
        )

    async def _find_file_path(self, ino: int) -> bytes:
        """Return a file's path from the root of the file system, or only its name if its directory has moved."""
        inode = await self._get_inode(ino)
        if inode.lock_file_name is not None:
            entry = EntryName(inode.lock_file_name.parent, inode.lock_file_name.name)
        else:
            # No other inode records a name, and the kernel's last lookup can be long ago. If the file was opened by an
            # earlier data process, the path still shows the PVC.
            file = self._filesystem.files.get(ino)
            known = self._find_name(ino) or (file.opened_as if file is not None else None)
            entry = known or EntryName(inode.quota_dir or ROOT_INO, b"(inode %d)" % ino)
        path = await path_of(self._metadata, await self._get_inode(entry.directory))
        return entry.name if path is None else path + b"/" + entry.name

    async def _get_inode(self, ino: int) -> Inode:
        return await self._filesystem.query_inode(ino, GetInode(ino, uncached=True))
