"""The worker's tasks for a file system that has several stores: drains, tiering and the metrics of each store.

A *drain* moves all objects of one store to another, so that the first can be removed. *Tiering* moves files that have
not changed for a long time to the *cold* store, a cheaper one. The *table* lists the stores. Its version is 0 until a
second store is added.

The table is stored on the metaservers, and the MDS has a copy. A drained store goes from DRAINING (its objects are
being copied) through MOVED (the originals stay until every mount knows of the copies) to REMOVED.

Each partition has its own `StoreTasks` for tiering. Only that of the first partition runs `drain` and `measure`.

`session` has the worker's clients for the metadata and the stores. `partition_ino` is any inode number in a partition.

In a *rescue*, an administrator declares disks lost, and their copysets continue from replicas that may lack recent
writes. Partition 0 may then have an older table than the MDS, and a drain's target may have lost some of its copies.
`filesystem.history` is 0 until the first rescue, and stays set after the administrator has accepted it.
"""

import math
from dataclasses import replace

from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption
from curve_storage.fs.admin import stores
from curve_storage.fs.maintenance import tiering
from curve_storage.fs.maintenance.compactor import Compactor
from curve_storage.fs.maintenance.drain import Drain
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.store_table import StorePhase
from curve_storage.fs.worker import metrics
from curve_storage.telemetry import logs

_log = logs.get("fs-worker")


class StoreTasks:
    """The worker's periodic tasks for a file system with several object stores: drains, tiering and metrics.

    They raise CurveError, and do nothing if no store was ever added.
    """

    def __init__(self, cluster: Cluster, session: MaintenanceSession, compactor: Compactor) -> None:
        self._cluster = cluster
        self._session = session
        self._name = session.filesystem.name
        self._compactor = compactor
        self._published_version = 0
        self._turn = 0
        self._repaired: set[tuple[int, int]] = set()
        """The (source, target) of each drain whose copies have been checked. After a rescue, this object is new."""
        self._last_scan = -math.inf

    async def drain(self) -> None:
        """Perform the next step of one pending drain of an object store.

        It first sends the list of stores to the MDS, in case the process that changed the list crashed before doing so.
        """
        table = self._session.stores.table
        pending = table.in_phase(StorePhase.DRAINING, StorePhase.MOVED)
        # `_published_version` is the version of the table that this object has last sent to the MDS.
        if not pending and table.version == self._published_version:
            return
        async with stores.administer(self._cluster, self._name) as connected:
            # Use the session's store clients instead of the new connection's. Only they are kept up to date during a
            # long drain, with new credentials and with a table in which the drain was cancelled.
            admin = replace(connected, stores=self._session.stores)
            if self._session.filesystem.history:
                await admin.load()  # This gives partition 0 the changes that a rescue has lost.
            await admin.publish(table)
            self._published_version = table.version
            if pending:
                # Drains run in rotation, so that one that keeps failing does not block the others.
                self._turn += 1
                store_id = pending[self._turn % len(pending)]
                copied = metrics.MOVED.labels(self._name, "drain")
                drain = Drain(admin, table, store_id, self._compactor.bandwidth, copied.inc)
                route = (store_id, table.entries[store_id].target)
                # After a rescue, check the copies once against their originals, before the drain deletes those.
                if self._session.filesystem.history and route not in self._repaired:
                    await drain.repair_copies()
                    self._repaired.add(route)
                if await drain.advance():
                    phase = admin.stores.table.entries[store_id].phase
                    _log.info(
                        "the drain of an object store has reached its next phase",
                        filesystem=self._name,
                        store=store_id,
                        phase=phase.value,
                    )

    async def move_cold_files(self, partition_ino: int) -> None:
        """Move a partition's unchanged files to the cold store, if a search for them is due."""
        table = self._session.stores.table
        now = self._cluster.clock.monotonic
        if table.cold is None or now() - self._last_scan < tiering.scan_interval(table.entries[table.cold].cold_after):
            return
        # During an outage, this fails before the expensive search.
        await self._session.stores.check_all()
        moved = metrics.MOVED.labels(self._name, "tiering")
        try:
            await tiering.move_unchanged(self._session, self._compactor, partition_ino, moved.inc)
        except Corruption as error:
            _log.error("a file has unreadable data and is not moved", filesystem=self._name, reason=str(error))
        # Corruption is raised only after all intact files were moved, so the search is complete in that case too.
        self._last_scan = now()

    async def measure(self) -> None:
        """Update the metrics of each store."""
        if self._session.stores.table.version:
            metrics.record_stores(
                self._name, self._session.stores.table, await stores.read_status(self._session.stores)
            )
