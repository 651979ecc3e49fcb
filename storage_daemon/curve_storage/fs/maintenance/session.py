"""An administrator's connection to a file system that has its own session on the metaservers.

The session makes each command run exactly once, and its ID makes the names of new objects unique. It is not registered
with the MDS, so it is not listed as a mount and does not prevent the deletion of the file system.

Each partition keeps its own record of the session, from the first request that it gets. A *partition_ino* is any inode
number of a partition, and serves only to address it.

A partition measures timeouts, such as those of leases, on its own *clock*. That clock advances only when a command is
applied, and by a limited step each time, so it stands still in a partition that gets no commands.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet, gather_all
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.meta.partition_tasks import run_for_each_partition
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, EndSession, RenewMaintenance
from curve_storage.fs.protocol.requests.space import GetSpace, ReportStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

RENEW_INTERVAL: Final = SESSION_TTL / 10
"""Seconds between renewals. As commands, they also advance the partitions' clocks while no mount sends any."""
_END_TIMEOUT: Final = 2.0

_log = logs.get("files")


@dataclass(frozen=True)
class MaintenanceSession:
    """The clients for one file system's metadata and objects.

    Attributes:
        filesystem: Its description when the session began.
        fetch_history: Asks the MDS for the file system's current `history`. That number changes with each rescue from
            lost disks, after which a version of a file can recur with other contents. Raises CurveError.
    """

    filesystem: pb.Filesystem
    metadata: RemoteMetadataClient
    stores: StoreSet
    fetch_history: Callable[[], Awaitable[int]]

    async def renew(self, partition_ino: int, oldest_object: int = 0) -> None:
        """Keep the maintenance session alive in a partition, and adopt the list of object stores in the reply.

        A session numbers the objects that it uploads, and then *commits* them, which makes them part of a file.
        `oldest_object` promises that it will commit none with a lower number, so 0 promises nothing. The compactor
        passes it, so that the scan for orphaned objects may delete its abandoned uploads while the session lasts.

        Raises CurveError.
        """
        renewal = RenewMaintenance(self.stores.acknowledged_version, oldest_object)
        reply = await self.metadata.execute(partition_ino, renewal)
        self.stores.update(reply.stores)

    async def report_store(self, partition_ino: int) -> None:
        """Tell a partition the stores' size and free space, and that a worker is active. Raises CurveError."""
        # The partition estimates the free space between reports from how its usage has changed since the measurement.
        # Garbage that is collected during the measurement may be missing from `space.free`. With the usage from before,
        # the partition still counts that as freed. Too low an estimate would make it purge trash needlessly.
        usage = (await self.metadata.query(partition_ino, GetSpace())).usage.total
        space = await self.stores.space()
        report = ReportStore() if space is None else ReportStore(space.total, space.free, space.limit, usage)
        await self.metadata.execute(partition_ino, report)


@asynccontextmanager
async def open_session(cluster: Cluster, name: str) -> AsyncIterator[MaintenanceSession]:
    """Start a maintenance session, keep it alive and end it on exit. Raises NotFound or another CurveError."""
    session_id = secrets.randbits(MAX_INT64.bit_length()) or 1
    async with lifecycle.admin_access(cluster, name, session=session_id, with_key=True) as (grant, metadata):

        async def fetch_history() -> int:
            return int((await cluster.mds.filesystems.Get(pb.NameRequest(name=name))).history)

        session = MaintenanceSession(grant.filesystem, metadata, grant.stores(cluster), fetch_history)
        tasks = TaskSet()
        try:
            tasks.spawn(grant.run_renewals())
            # The client sends this command ahead of its first request to each partition, to start the session there.
            metadata.registration = RenewMaintenance()
            tasks.spawn(run_for_each_partition(lambda: metadata.used_partition_inos, partial(_keep_alive, session)))
            yield session
        finally:
            await tasks.cancel_and_wait()
            # If this fails, `orphans.end_abandoned_sessions` ends the session later.
            with suppress(CurveError, TimeoutError):
                async with asyncio.timeout(_END_TIMEOUT):
                    await gather_all([metadata.execute(each, EndSession()) for each in metadata.used_partition_inos])


async def _keep_alive(session: MaintenanceSession, partition_ino: int) -> None:
    async def renew() -> None:
        # The session's other requests fail in the same way, and their callers report it.
        with suppress(CurveError):
            await session.renew(partition_ino)

    await repeat(
        "maintenance session",
        renew,
        subject=session.filesystem.name,
        interval=RENEW_INTERVAL,
        aligned=True,
        pause_first=True,
        log=_log,
    )
