"""The periodic tasks of a mount: renewing its session and reservations, flushing, and freeing unused read-ahead.

A mount has a *session* with each partition that it uses, which keeps its locks and its open, unlinked files alive.
*Staged* writes have been acknowledged, but are still only on the node's disk. An *orphan* is an object that was
uploaded but never committed to a file. The mount numbers its objects in order, so one number tells a partition which of
its uncommitted objects are orphans, and which may still be committed.

A *reservation* is quota that a partition has set aside for the mount's staged writes (see `admission`). Requests are
routed by inode number, whose bits above INO_BITS are the partition's number. A `partition_ino` is an inode number that
serves only to address its partition.

A mount may stage writes to a file while it holds the file's *delegation*. When another client needs the file, it
*recalls* the delegation: `Filesystem.on_recalled` then commits the writes and returns the delegation. The partition
*revokes* the delegation of a mount that is out of contact or does not return it in time.

All reports to a partition use the command `RenewSession`, in which a field that is left out reports nothing.
"""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.fs.client.admission import RENEW_INTERVAL
from curve_storage.fs.client.data.read_ahead import READ_AHEAD_IDLE_SECONDS
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.partition_tasks import run_for_each_partition
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.gc import FindUnlinked
from curve_storage.fs.protocol.requests.sessions import CONTACT_LIMIT, SESSION_TTL, RenewSession
from curve_storage.telemetry import logs

FLUSH_DELAY: Final = 5.0
"""Seconds after which staged writes are flushed even without close or fsync."""
SESSION_RENEW_INTERVAL: Final = SESSION_TTL / 10

_log = logs.get("files")


class BackgroundTasks:
    """Runs the periodic tasks of one mount until its file system is stopped."""

    def __init__(self, filesystem: Filesystem, contact_limit: float = CONTACT_LIMIT) -> None:
        """Prepare the tasks without starting them.

        If the mount is out of contact with the metaservers for more than `contact_limit` seconds, its unsynced writes
        are dropped.
        """
        self._contact_limit_ms = int(contact_limit * 1000)
        self._filesystem = filesystem
        self._metadata = filesystem.metadata
        self._stores = filesystem.objects.stores
        self._reported_objects: dict[int, int] = {}
        """The number that `_report_oldest_object` has last sent, by `partition_ino`."""
        self.registration = RenewSession(limit=self._contact_limit_ms)
        """The command that registers this data process with a partition, and fences the mount's earlier ones there."""

    def start(self, *, read_only: bool) -> None:
        self._start_in_each_partition("mount session", SESSION_RENEW_INTERVAL, self._renew)
        self._filesystem.start(self._run_periodically("read-ahead", READ_AHEAD_IDLE_SECONDS, self._evict_read_ahead))
        if not read_only:
            self._filesystem.start(self._run_periodically("flush", 1.0, self._flush_old))
            self._start_in_each_partition("space reservations", RENEW_INTERVAL, self._filesystem.admission.renew)
            self._start_in_each_partition("oldest object", SESSION_RENEW_INTERVAL, self._report_oldest_object)

    def _start_in_each_partition(self, name: str, interval: float, work: Callable[[int], Awaitable[None]]) -> None:
        async def run(partition_ino: int) -> None:
            await self._run_periodically(name, interval, partial(work, partition_ino))

        self._filesystem.start(run_for_each_partition(lambda: self._metadata.used_partition_inos, run))

    async def _run_periodically(self, name: str, interval: float, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` until the mount has been fenced, after which it must not renew or write anything."""
        await repeat(
            name,
            work,
            interval=interval,
            aligned=True,
            until=lambda: self._metadata.calls.fatal_error is not None,
            log=_log,
            failure="a background task of the mount failed; it will be retried",
        )

    async def _report_oldest_object(self, partition_ino: int) -> None:
        """Tell a partition which objects this mount will not commit any more, so that its orphans can be deleted."""
        oldest = self._filesystem.objects.oldest_uncommitted
        if oldest != self._reported_objects.get(partition_ino):
            # Existing journal entries may refer to older objects. Later entries cannot.
            await self._metadata.flush_journals(partition_ino)
            await self._metadata.execute(partition_ino, RenewSession(oldest_object=oldest))
            self._reported_objects[partition_ino] = oldest

    async def _evict_read_ahead(self) -> None:
        self._filesystem.objects.downloads.evict_idle()

    async def _flush_old(self) -> None:
        """Start to flush the files whose staged writes are older than FLUSH_DELAY, or whose delegation was revoked."""
        filesystem = self._filesystem
        now = filesystem.clock.monotonic()
        for file in list(filesystem.files.values()):
            inode = file.content.inode
            # The file has uncommitted writes, but its delegation was revoked. Commit them as if it had been recalled.
            if file.has_delayed_writes and inode is not None and not file.is_delegated and not file.flushing.locked():
                filesystem.on_recalled(file.ino)
            if file.staging_files and now - file.staged_since >= FLUSH_DELAY and not file.flushing.locked():
                # The writes that arrive during the flush are younger, so their delay starts now.
                file.staged_since = now
                filesystem.start_flush(file)

    async def _renew(self, partition_ino: int) -> None:
        """Renew the mount's session with one partition, and report the open files that have been unlinked.

        Those files, which another mount may have unlinked, are then safe from garbage collection and count towards the
        quota. If a partition replies that the mount was out of contact for too long, its staged writes there are given
        up.
        """
        partition = partition_ino >> INO_BITS
        open_inos = self._filesystem.handles.by_inode
        await self._retain_unlinked(sorted(ino for ino in open_inos if ino >> INO_BITS == partition))
        # `open_files_reported` declares that the report above is complete. The renewal also says which version of the
        # list of object stores the mount's uploads use, for which the drain of a store waits. The reply has the list if
        # there is a newer one.
        renewal = RenewSession(
            limit=self._contact_limit_ms, open_files_reported=True, stores_version=self._stores.acknowledged_version
        )
        reply = await self._metadata.execute(partition_ino, renewal)
        self._stores.update(reply.stores)
        for ino in reply.recalled:
            self._filesystem.on_recalled(ino)
        if reply.overdue:
            await self._drop_staged_writes(partition)
            # The partition rejects this mount's writes until it declares that the old ones are gone.
            await self._metadata.execute(partition_ino, RenewSession(resume=True))

    async def _drop_staged_writes(self, partition: int) -> None:
        """Give up the staged writes in a partition that has found this mount out of contact for too long."""
        for ino in [ino for ino in self._filesystem.files if ino >> INO_BITS == partition]:
            with self._filesystem.using(ino) as file:
                async with file.flushing:
                    if file.staging_files:
                        await file.drop(OSError(errno.ETIME, "the mount was out of contact beyond the time limit"))

    async def _retain_unlinked(self, inos: list[int]) -> None:
        """Find out which of these open files are unlinked, and keep those from being garbage collected."""
        for first in range(0, len(inos), MAX_PAGE_ITEMS):
            reply = await self._metadata.query(inos[0], FindUnlinked(inos[first : first + MAX_PAGE_ITEMS]))
            if reply.unlinked:
                await self._metadata.execute(inos[0], RenewSession(open_inos=reply.unlinked))
                # `charged` has the unlinked files that count towards the quota until this mount closes them.
                self._filesystem.unlinked.charged.update(reply.unlinked)
                # The file may have been closed while the requests were in flight.
                for ino in reply.unlinked:
                    await self._filesystem.unlinked.uncharge_if_closed(ino)
