"""The lifecycle of one mount in one data process: opening, serving, and handing over or unmounting."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import CurveError, Fenced
from curve_storage.fs.admin.lifecycle import check_store
from curve_storage.fs.client import crash_recovery as salvage
from curve_storage.fs.client.background import Chores
from curve_storage.fs.client.cache import retained
from curve_storage.fs.client.cache.cached_file import Owner
from curve_storage.fs.client.cache.disk_cache import Cache, Limits
from curve_storage.fs.client.data.object_io import RecordObjects
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.kept_writes import Aside
from curve_storage.fs.client.meta.access_grant import FileGrant
from curve_storage.fs.client.meta.client import Partitions
from curve_storage.fs.client.write_behind.client import WriteBehind
from curve_storage.fs.client.write_behind.small_files import Cargo
from curve_storage.fs.mount.fuse_ops import HANDLERS, FileRequests
from curve_storage.fs.mount.kernel_cache import KernelCache, Timeouts
from curve_storage.fs.mount.passthrough import Passthrough, Policy
from curve_storage.fs.protocol.requests import LATE_LIMIT, Leave, Renew
from curve_storage.fuse import abi
from curve_storage.fuse.ops import Operations
from curve_storage.fuse.session import Session
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

_MDS_TIMEOUT = 5.0
_RETRY = 0.5
_GIVE_BACK = 1.0
"""Seconds that an exiting process spends on releasing its leases."""

_log = logs.get("files")


class Mount:
    """Assembles and controls the client components of one mount.

    `open` is safe while an earlier data process still serves the mount. Call `take_over` only after that process has
    stopped.
    """

    def __init__(self, cluster: Cluster, grant: FileGrant, mount: pb.Mount) -> None:
        self._cluster = cluster
        self._grant = grant
        self._read_only = mount.read_only
        self.stall = StallMonitor(cluster.clock, grant.where)
        self._remote = Partitions(cluster, grant, self.stall, session=mount.id, patience=None)
        self._partitions = WriteBehind(self._remote)
        self._objects = RecordObjects(grant.store(cluster), self._partitions, self.stall, grant.generation)
        self._filesystem: Filesystem | None = None
        self._late_limit = LATE_LIMIT

    @classmethod
    async def open(cls, cluster: Cluster, name: str, mount: pb.Mount, generation: int, *, again: bool) -> Mount:
        """Register the mount with the MDS and get access to its file system.

        `again` means that an earlier process has already served this mount. Raises CurveError, in particular NotFound
        if the mount has been released since.
        """

        async def ask(again: bool = True) -> pb.Access:
            request = pb.MountRequest(name=name, mount=mount, again=again)
            access: pb.Access = await cluster.mds.filesystems.OpenMount(request, timeout=_MDS_TIMEOUT)
            return access

        grant = FileGrant(await ask(again), ask, generation)
        if not again:
            try:
                await check_store(grant.store(cluster), grant.filesystem)
            finally:
                await grant.close()
        return cls(cluster, grant, mount)

    @property
    def lost(self) -> CurveError | None:
        """The error that has permanently stopped the mount, or None."""
        return self._partitions.calls.dead

    def limit_late_writes(self, limit: float, aside: Aside) -> None:
        """Set the seconds without contact after which unsynced writes are rejected, and where they are kept.

        Call it before `take_over` or `recover_after_crash`.
        """
        self._late_limit, self._partitions.aside = limit, aside

    async def take_over(
        self, folder: Path, caches: Path, device: int, limits: Limits, policy: Policy,
        *, write_behind: bool = True, timeouts: Timeouts | None = None,
    ) -> FileRequests:  # fmt: skip
        """Fence earlier processes, resume from their state, and return the handler for FUSE requests.

        Raises CurveError or OSError.

        Args:
            directory: The mount's state directory.
            caches: The node's directory of retained caches.
            device: The file descriptor of the FUSE connection.
            write_behind: Whether the mount acquires leases, under which it applies changes locally.
        """
        owner = Owner(retained.identity(self._grant.filesystem), self._partitions.session)
        retained.take(caches, owner.filesystem, folder / retained.CACHE)
        cache = Cache(folder / retained.CACHE, limits, owner)
        self._filesystem = filesystem = Filesystem(self._partitions, self._objects, folder, self._cluster.clock, cache)
        filesystem.start(self._grant.keep())
        self._chores = Chores(filesystem, self._late_limit)
        await self._chores.begin()
        await self._partitions.recover(folder, Cargo(self._objects, self._cluster.clock), take_leases=write_behind)
        if self._read_only and policy == "unwritable":
            policy = "always"
        passthrough = Passthrough(filesystem, cache, folder / "passed", device, policy)
        filesystem.start(cache.keep())
        filesystem.start(passthrough.keep())
        kernel_cache = KernelCache(filesystem, timeouts or Timeouts(), inherited=self._grant.generation > 1)
        return FileRequests(filesystem, passthrough, kernel_cache)

    def served_by(self, session: Session, on_fenced: Callable[[CurveError], None]) -> None:
        """Connect the mount to the FUSE session that serves it, and start its background tasks."""
        self._partitions.calls.on_fenced = on_fenced
        filesystem = self._filesystem
        assert filesystem is not None
        filesystem.kernel = session
        self._remote.settled = lambda: session.settled and filesystem.settled
        self._chores.start(read_only=self._read_only)

    async def finish(self) -> None:
        """After an unmount, flush all writes, end the session and release the mount at the MDS.

        Retries for as long as the cluster is unavailable.
        """
        assert self._filesystem is not None
        await self._filesystem.flush_all()
        while True:
            try:
                if self.lost is None:
                    await self._partitions.give_back()
                for first in self._partitions.firsts if self.lost is None else ():
                    await self._partitions.change(first, Leave())
                request = pb.ReleaseRequest(mount_id=self._partitions.session)
                await self._cluster.mds.filesystems.ReleaseMount(request, timeout=_MDS_TIMEOUT)
                return
            except CurveError:
                await asyncio.sleep(_RETRY)

    async def salvage(self, folder: Path) -> None:
        """Commit or reject the unsynced writes of a mount whose FUSE connection is lost, then end its session.

        Call it instead of `take_over`. It waits for the cluster indefinitely, unless the mount is released. Raises
        CurveError or OSError, after which another process may repeat it.
        """
        partitions, keeping = self._partitions, asyncio.create_task(self._grant.keep())
        try:
            overdue = False
            for first in partitions.firsts:
                overdue |= (await partitions.change(first, Renew(limit=int(self._late_limit * 1000)))).overdue
            if overdue:
                _log.error(
                    "a lost mount was recovered after the time limit; its unsynced writes are not applied",
                    limit=self._late_limit,
                )
                self._keep_all(folder)
            else:
                await salvage.save(folder, partitions, self._objects)
            for first in partitions.firsts:
                await partitions.change(first, Leave())
        except Fenced:
            # The session had already ended, or the mount was released.
            self._keep_all(folder)
        finally:
            keeping.cancel()

    def _keep_all(self, folder: Path) -> None:
        if self._partitions.aside is not None:
            self._partitions.aside.keep_all(folder)

    async def give_back(self) -> None:
        """Try briefly to release all leases before exiting, so that other mounts need not wait for the next process."""
        with suppress(CurveError, TimeoutError):
            async with asyncio.timeout(_GIVE_BACK):
                await self._partitions.give_back()

    def stop(self) -> None:
        """Stop all changes to the cluster and to the mount's state directory."""
        if self._filesystem is not None:
            self._filesystem.stop()

    async def close(self) -> None:
        self.stop()
        await self._remote.close()
        await self._grant.close()


async def _stale(*_: Any) -> Any:
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))


class LostMount(Operations):
    """Fails requests with ESTALE for a mount whose file system is gone, so that applications do not hang."""

    ordinary = (errno.ESTALE,)
    handlers = dict.fromkeys({*HANDLERS, abi.Opcode.FSYNC, abi.Opcode.FALLOCATE}, _stale)
    read = write = _stale  # type: ignore[assignment]
