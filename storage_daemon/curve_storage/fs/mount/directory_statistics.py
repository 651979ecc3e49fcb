"""Count a mount's requests by quota directory, because all PVCs of a file system share one mount on each node."""

import asyncio
import json
import os
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.mount.summary import (
    DirectorySummary,
)
from curve_storage.fs.protocol.model import Inode, QuotaDirectory
from curve_storage.fs.protocol.requests.quotas import ListQuotaDirectories
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.telemetry import claims, logs

_MAX_INODES: Final = 16384
_POLL_SECONDS: Final = 2.0
_QUERY_TIMEOUT: Final = 1.0
"""Seconds to wait for a directory's labels. A longer wait would make the mount look stalled."""
LABEL_TTL: Final = 30.0
"""Seconds after which the name and labels of a directory that is still in use are fetched again."""
IDLE_SECONDS: Final = 3600.0
"""Seconds without a request after which a directory is no longer reported."""
MAX_REPORT_BYTES: Final = 96 * 1024
"""The report is part of a control message, whose size is limited. This is enough for more than 100 directories."""

_log = logs.get("files")


@dataclass
class _Directory:
    """The requests of one quota directory. `requests` is their number at the monotonic time `active_at`."""

    statistics: SessionStatistics = field(default_factory=SessionStatistics)
    record: QuotaDirectory | None = None
    fetched_at: float = float("-inf")
    active_at: float = float("-inf")
    requests: int = 0


class DirectoryStatistics:
    """The request statistics of the quota directories that a mount has used recently."""

    def __init__(self, filesystem: Filesystem) -> None:
        self._filesystem = filesystem
        self._quota_dirs: dict[int, int] = {}
        self._directories: defaultdict[int, _Directory] = defaultdict(_Directory)

    def on_sent(self, inode: Inode) -> None:
        """Remember the quota directory of an inode that the kernel receives, because requests do not name it."""
        if len(self._quota_dirs) >= _MAX_INODES:
            # The kernel soon asks again for the attributes of the inodes that are still in use.
            self._quota_dirs.clear()
        self._quota_dirs[inode.ino] = inode.quota_dir

    def on_forgotten(self, ino: int) -> None:
        """Handle FUSE_FORGET: drop the record of which quota directory contains an inode."""
        self._quota_dirs.pop(ino, None)

    def find(self, ino: int) -> SessionStatistics | None:
        """Return the statistics of an inode's quota directory, or None if it has none or it is unknown."""
        quota_dir = self._quota_dirs.get(ino)
        if quota_dir is None and (file := self._filesystem.files.get(ino)) and file.content.inode:
            quota_dir = file.content.inode.quota_dir
        return self._directories[quota_dir].statistics if quota_dir else None

    async def run(self, metadata: MetadataClient) -> None:
        """Periodically update the names and labels of the quota directories in use, until cancelled."""
        await repeat(
            "directory labels", partial(self._refresh_now, metadata), interval=_POLL_SECONDS, pause_first=True, log=_log
        )

    async def _refresh_now(self, metadata: MetadataClient) -> None:
        await self.refresh(metadata, metadata.clock.monotonic())

    async def refresh(self, metadata: MetadataClient, now: float) -> None:
        """Fetch the names and labels of the directories in use, and forget idle ones. An idle mount sends nothing."""
        for ino, directory in list(self._directories.items()):
            statistics = directory.statistics
            requests = statistics.reads.total + statistics.writes.total + statistics.others.total
            if requests != directory.requests:
                directory.requests = requests
                directory.active_at = now
            if now - directory.active_at > IDLE_SECONDS:
                del self._directories[ino]
            # Fetch an outdated record only if the directory has been used since the last time.
            elif directory.active_at > directory.fetched_at and now - directory.fetched_at > LABEL_TTL:
                with suppress(CurveError, OSError):
                    async with asyncio.timeout(_QUERY_TIMEOUT):
                        # The page starts at this directory, if it still exists, and also refreshes the following ones.
                        page = (await metadata.query(ino, ListQuotaDirectories(ino - 1))).quota_dirs
                    directory.record = None
                    directory.fetched_at = now
                    for record in page:
                        if known := self._directories.get(record.ino):
                            known.record = record
                            known.fetched_at = now

    def report(self) -> dict[str, DirectorySummary]:
        """Return the statistics and the PVC by directory name. The least recently used may be left out."""
        report: dict[str, DirectorySummary] = {}
        size = 0
        for directory in sorted(self._directories.values(), key=lambda each: -each.active_at):
            # A directory that is in the trash or is being restored is not attached: it has no name in the root.
            if (record := directory.record) is not None and record.is_attached:
                name = os.fsdecode(record.name)
                entry = DirectorySummary.of(directory.statistics)
                entry.claim = claims.claim_of(record.labels)
                size += len(json.dumps({name: msgspec.to_builtins(entry)}, separators=(",", ":")))
                if size > MAX_REPORT_BYTES:
                    break
                report.setdefault(name, entry)
        return report
