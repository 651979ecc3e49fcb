"""The lifecycle of one mount in one data process: opening, serving, and handing over or unmounting.

A mount outlives its data processes. After a crash or an upgrade, the next process has a higher *generation*, starting
from 1, and resumes from the mount's state directory on the node. That holds the *staged* writes, which have not been
uploaded yet, and the *journals* of changes that were made locally under a lease and may not have been sent.

A *lease* is a metaserver's promise that no other mount uses some inodes, or for a read lease, that none changes them.
The metaservers know the mount as a *session*, whose ID is that of the mount. It is unrelated to the FUSE session.

The calls come in this order: `open`, `take_over`, `attach_session`, then `finish` after an unmount or `release_leases`
before a handover, and finally `close`. The *grant* has the mount's access token and encryption key.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import CurveError, FailedPrecondition, Unavailable
from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.client.cache import retained
from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cache.cached_file import CacheOwner
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.write_behind.client import WriteBehindClient
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.mount.fuse_ops import HANDLERS, FilesystemOperations
from curve_storage.fs.mount.invalidation_poller import InvalidationPoller
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.refusals import RefusalReporter
from curve_storage.fs.mount.summary import (
    DirectReadSummary,
    DirectWriteSummary,
    DiskCacheSummary,
    MetadataCacheSummary,
    MountSummary,
    UnsentSummary,
)
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.sessions import EndSession
from curve_storage.fuse import abi
from curve_storage.fuse.ops import Operations
from curve_storage.fuse.session import FuseSession
from curve_storage.fuse.summary import SessionSummary
from curve_storage.proto import filesystems_pb2 as pb

_MDS_TIMEOUT = 5.0
_RETRY_SECONDS = 0.5
_LEASE_RELEASE_TIMEOUT = 1.0
"""Seconds that an exiting process spends on releasing its leases."""


class FilesystemMount:
    """Assembles and controls the client components of one mount.

    `open` is safe while an earlier data process still serves the mount. Call `take_over` only after that process has
    stopped.
    """

    def __init__(self, cluster: Cluster, grant: AccessGrant, mount: pb.Mount) -> None:
        self._cluster = cluster
        self._grant = grant
        self._read_only = mount.read_only
        self.stall = StallMonitor(cluster.clock, grant.where)
        self._remote = RemoteMetadataClient(cluster, grant, self.stall, session=mount.id, timeout=None)
        # Journals, leases and polls would retry forever. A mount that has ended fails all I/O, and can be unmounted.
        self._remote.calls.is_loss_fatal = True
        self._metadata = WriteBehindClient(self._remote)
        self._objects = SliceStore(grant.stores(cluster), self._metadata, self.stall, grant.generation)
        self._filesystem: Filesystem | None = None

    @classmethod
    async def open(
        cls, cluster: Cluster, name: str, mount: pb.Mount, generation: int, *, again: bool
    ) -> FilesystemMount:
        """Register the mount with the MDS and get access to its file system.

        `again` means that an earlier process has already served this mount.

        Raises:
            NotFound: The mount has been released since.
            FailedPrecondition: The MDS refuses the mount, for example a new one whose master key it lacks.
            Unavailable: The MDS has accepted the mount, but cannot provide its encryption key at present.
        """

        # The grant calls this later to renew the token. The mount is registered by then, hence the default.
        async def request_access(again: bool = True) -> pb.Access:
            request = pb.MountRequest(name=name, mount=mount, again=again)
            access: pb.Access = await cluster.mds.filesystems.OpenMount(request, timeout=_MDS_TIMEOUT)
            return access

        grant = AccessGrant(await request_access(again), request_access, generation)
        try:
            grant.get_cipher()
        except FailedPrecondition as error:
            # On FailedPrecondition the caller would give the mount up. Its staged writes and journals must instead wait
            # for the key.
            raise Unavailable(error.what) from error
        # Only a new mount checks the store. A restarted process must resume even while the store is unavailable.
        if not again:
            try:
                # A file system can have several stores. Check only the first that is not for cold data (`regular`). The
                # others are verified on first use, so that their outage does not prevent a mount.
                stores = grant.stores(cluster)
                await stores.check(stores.table.regular[0])
            finally:
                # This only closes the connections of the check. The grant opens new ones when it is used again.
                await grant.close()
        return cls(cluster, grant, mount)

    @property
    def cipher(self) -> FileCipher | None:
        """What must encrypt all file content on the node's disk, or None if the file system is not encrypted."""
        return self._grant.get_cipher()

    @property
    def lost(self) -> CurveError | None:
        """The error that has permanently stopped the mount, or None."""
        return self._metadata.calls.fatal_error

    def summarize(self) -> MountSummary:
        """Return the figures on the caches, the staged writes and the object stores for a status report."""
        filesystem = self._filesystem
        stores = self._objects.stores
        if filesystem is None or (cache := filesystem.cache) is None:
            return MountSummary()
        staged = [each for file in filesystem.files.values() for each in file.staging_files]
        now = filesystem.now()
        oldest_ns = max((now - each.time for each in staged if each.time), default=0)
        read_cache = self._metadata.read_cache
        return MountSummary(
            cache=DiskCacheSummary(used=cache.used, hits=cache.hits, misses=cache.misses),
            metadata_cache=MetadataCacheSummary(hits=read_cache.hits, misses=read_cache.misses),
            delegated_lock_requests=filesystem.delegated_lock_requests,
            recalled_delegations=filesystem.recalled_delegations,
            undelegated_writes=filesystem.undelegated_writes,
            unsent=UnsentSummary(bytes=sum(each.written for each in staged), age=oldest_ns / 1e9),
            stores={str(each): SessionSummary.of(stores.statistics[each]) for each in stores.table.active},
            direct={
                str(each): DirectReadSummary(bytes=reader.read_bytes, fallbacks=reader.fallbacks)
                for each, reader in stores.direct_readers.items()
                if reader is not None
            },
            direct_writes={
                str(each): DirectWriteSummary(bytes=writer.written_bytes, fallbacks=writer.fallbacks)
                for each, writer in stores.direct_writers.items()
                if writer is not None
            },
        )

    async def take_over(
        self, directory: Path, caches: Path, limits: CacheLimits,
        *, write_behind: bool = True, read_leases: bool = True, mount_point: str | None = None,
    ) -> FilesystemOperations:  # fmt: skip
        """Fence earlier processes, resume from their state, and return the handler for FUSE requests.

        Raises CurveError or OSError.

        Args:
            directory: The mount's state directory.
            caches: Where the node retains the disk caches of ended mounts. One of the same file system is reused.
            write_behind: Whether the mount acquires leases, under which it applies changes locally.
            read_leases: Whether the mount acquires read leases, under which it caches metadata.
            mount_point: Where this process sees the mount. It looks up paths there to make the kernel notice
                directories that other mounts have moved (see `moved_directories`).
        """
        # Set up the disk cache, starting from one that an ended mount of this file system has left, if there is any.
        owner = CacheOwner(retained.filesystem_identity(self._grant.filesystem), self._metadata.session, self.cipher)
        retained.claim(caches, owner.filesystem, directory / retained.CACHE_DIRECTORY)
        stores = self._objects.stores
        cache = DiskCache(directory / retained.CACHE_DIRECTORY, limits, owner, lambda: stores.is_in_cluster)
        self._filesystem = filesystem = Filesystem(self._metadata, self._objects, directory, self._cluster.clock, cache)
        filesystem.is_read_only = self._read_only
        filesystem.start(self._grant.run_renewals())
        self._background = BackgroundTasks(filesystem)
        # The client sends this command before it first uses a partition. That fences the earlier processes there.
        self._remote.registration = self._background.registration
        self._metadata.open_journals(
            directory, SmallFileUploader(self._objects, self._cluster.clock), take_leases=write_behind
        )
        self._metadata.read_cache.enabled = read_leases
        self._metadata.read_cache.on_prefetched = filesystem.prefetch
        # The recovery releases the leases of earlier processes, but the kernel may still cache replies that were given
        # under them. The mount must therefore be ready to receive invalidations before the recovery starts.
        kernel_cache = KernelCache(filesystem, inherited=self._grant.generation > 1)
        self._metadata.use_names(kernel_cache.names.find)
        self._remote.watch_invalidations = InvalidationPoller(filesystem, kernel_cache, self._remote).watch
        await self._recover_first_partition()
        filesystem.start(cache.run())
        operations = FilesystemOperations(filesystem, kernel_cache, mount_point)
        # When another mount has a database or exclusive access, the program here gets only a lock error. The reporter
        # tells the MDS, so that the user gets a Kubernetes event with the cause.
        refusals = RefusalReporter(filesystem, self._cluster, kernel_cache.names.find)
        operations.locks.on_database_refused = refusals.on_database_refused
        operations.xattrs.on_exclusive_access_refused = refusals.on_exclusive_access_refused
        return operations

    async def _recover_first_partition(self) -> None:
        """Start to recover the partitions that earlier processes may have used, and wait until one of them is ready.

        To recover a partition is to send what the journals hold for it, and to release the earlier processes' leases.

        Waiting for all of them would let one unavailable partition block the mount. Each request waits for the recovery
        of its own partition.
        """
        partition_inos = self._metadata.partition_inos if self._grant.generation > 1 else [ROOT_INO]
        recoveries = [self._metadata.start_recovery(each) for each in partition_inos]
        await asyncio.wait(recoveries, return_when=asyncio.FIRST_COMPLETED)
        for recovery in recoveries:
            if recovery.done():
                recovery.result()

    def attach_session(self, session: FuseSession, on_fenced: Callable[[CurveError], None]) -> None:
        """Connect the mount to the FUSE session that serves it, and start its background tasks."""
        self._metadata.calls.on_fenced = on_fenced
        filesystem = self._filesystem
        assert filesystem is not None
        filesystem.kernel = session
        # This process may repeat commands of an earlier one, so the metaservers keep their replies until it is
        # *settled*: it has answered the FUSE requests that the kernel resends (`is_takeover_complete`), and has
        # committed or dropped the staged writes that it has inherited (`filesystem.settled`).
        self._remote.settled = lambda: session.is_takeover_complete and filesystem.settled
        self._background.start(read_only=self._read_only)
        # Other mounts may have changed the files that an earlier process has opened, since that process last polled the
        # metaservers for invalidations. Start to poll their partitions.
        for ino in filesystem.handles.by_inode:
            self._metadata.watch_partition(ino)

    def track_directories(self, operations: FilesystemOperations) -> None:
        """Keep the names and PVCs in the statistics of quota directories up to date. Call it after `take_over`."""
        assert self._filesystem is not None
        self._filesystem.start(operations.directories.run(self._remote))

    async def finish(self) -> None:
        """After an unmount, flush all writes, end the session and release the mount at the MDS.

        Retries for as long as the cluster is unavailable.
        """
        assert self._filesystem is not None
        await self._filesystem.flush_all()
        while True:
            try:
                if self.lost is None:
                    await self._metadata.release_leases()
                    await gather_or_cancel(
                        self._remote.execute(each, EndSession()) for each in self._remote.used_partition_inos
                    )
                request = pb.ReleaseRequest(mount_id=self._metadata.session)
                await self._cluster.mds.filesystems.ReleaseMount(request, timeout=_MDS_TIMEOUT)
                return
            except CurveError:
                await asyncio.sleep(_RETRY_SECONDS)

    async def release_leases(self) -> None:
        """Try briefly to release all leases before exiting, so that other mounts need not wait for the next process."""
        with suppress(CurveError, TimeoutError):
            async with asyncio.timeout(_LEASE_RELEASE_TIMEOUT):
                await self._metadata.release_leases()

    def stop(self) -> None:
        """Stop this mount's background work, so that it no longer writes to the cluster or to its state directory."""
        if self._filesystem is not None:
            self._filesystem.stop()

    async def close(self) -> None:
        self.stop()
        await self._remote.close()
        await self._grant.close()


async def _stale(*_: Any) -> Any:
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))


class LostMountOperations(Operations):
    """Fails requests with ESTALE for a mount whose file system is gone, so that applications do not hang."""

    expected_errnos = (errno.ESTALE,)
    handlers = dict.fromkeys({*HANDLERS, abi.Opcode.FSYNC, abi.Opcode.FALLOCATE}, _stale)
    read = write = _stale  # type: ignore[assignment]
