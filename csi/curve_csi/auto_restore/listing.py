"""Read the catalog of a former cluster's backups from the snapshotclone service."""

import asyncio

from curve_csi.auto_restore.catalog import FOR_EMPTY_VOLUME, Catalog, FormerCluster
from curve_storage.aio.tasks import ignore_exception
from curve_storage.client.backups import BackupClient
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, Unavailable
from curve_storage.proto import backups_pb2 as pb

REUSE_SECONDS = 30.0
"""How long a complete listing is used for further PVCs."""


class Listing:
    """Lists the bucket once for all the PVCs that are created at about the same time."""

    def __init__(self, client: BackupClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._tasks: dict[FormerCluster, asyncio.Task[Catalog]] = {}

    async def get_catalog(self, former: FormerCluster) -> Catalog:
        """Return the backups of a cluster. Raises Unavailable unless the whole bucket could be listed."""
        if former not in self._tasks:
            # It is a task, because a long listing must be able to finish although each of its callers gives up earlier.
            self._tasks[former] = asyncio.create_task(self._read_and_keep(former))
            self._tasks[former].add_done_callback(ignore_exception)
        try:
            return await asyncio.shield(self._tasks[former])
        except CurveError as error:
            raise Unavailable(
                f"the backups cannot be listed: {error}",
                todo=f"The PVC waits until they can. {FOR_EMPTY_VOLUME}",
            ) from error

    async def _read_and_keep(self, former: FormerCluster) -> Catalog:
        try:
            catalog = await self._read(former)
        except BaseException:
            del self._tasks[former]
            raise
        asyncio.get_running_loop().call_later(REUSE_SECONDS, self._tasks.pop, former)
        return catalog

    async def _read(self, former: FormerCluster) -> Catalog:
        catalog = Catalog(former, now_ms=int(self._clock.wall() * 1000))
        request = pb.ListBackupsRequest()
        # Only one page is kept in memory, because the bucket may have over 100,000 backups.
        while True:
            page = await self._client.rpc.List(request)
            for backup in page.backups:
                catalog.add(backup)
            if not page.more:
                return catalog
            request.start_after = page.backups[-1].id
