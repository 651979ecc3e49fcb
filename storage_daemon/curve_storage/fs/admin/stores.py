"""Add, list and drain the object stores of a file system. `fs.maintenance.drain` carries out a drain.

The *store table* is the versioned list of a file system's stores, in which a store's ID is its position. Partition 0
has the authoritative table, and the other partitions and the MDS have copies. A *drain* closes a store for new data,
and moves its objects to a *target* store. A store with `cold_after` is the *cold store*, which receives only files that
have been unchanged for that many seconds. Each store has a *marker* object that names the file system and the store.

The table does not contain the location of store 0, so `table.locations("")` lists only those of the added stores.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Aborted, CurveError, InvalidArgument, NoSpace, NotFound
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.stores import StoreSet, marker_content
from curve_storage.fs.protocol.model import INO_BITS, MAX_INT64, ROOT_INO
from curve_storage.fs.protocol.requests.sessions import ListSessions
from curve_storage.fs.protocol.requests.stores import GetStores, SetStores
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.objectstore import location as locations
from curve_storage.objectstore.api import MARKER_NAME, StoreSpace, list_pages
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import format_size

_STATUS_TIMEOUT: Final = 10.0


@dataclass(frozen=True)
class StoreStatus:
    """The space of a store, which is None for S3, or the reason why the store could not be reached."""

    space: StoreSpace | None = None
    error: str = ""

    @property
    def room(self) -> int:
        """The bytes that the store is known to accept if it grows to its limit."""
        if self.space is None:
            return 0 if self.error else MAX_INT64
        return self.space.room


async def read_status(stores: StoreSet) -> dict[int, StoreStatus]:
    """Contact each store from which objects are read, and return its status by ID."""

    async def read(store_id: int) -> tuple[int, StoreStatus]:
        try:
            async with asyncio.timeout(_STATUS_TIMEOUT):
                await stores.check(store_id)
                return store_id, StoreStatus(await stores.client(store_id).space())
        except (CurveError, TimeoutError) as error:
            return store_id, StoreStatus(error=str(error) or f"no reply within {_STATUS_TIMEOUT:g} s")

    return dict(await gather_or_cancel(map(read, stores.table.active)))


@dataclass(frozen=True)
class StoreAdmin:
    """Adds and drains the object stores of one file system, by changing its versioned list of stores (store table).

    Every method is safe to repeat, and raises CurveError.

    Attributes:
        metadata: An administrator's client.
        send_to_mds: The MDS's `SetStoreTable` call.
    """

    metadata: MetadataClient
    stores: StoreSet
    send_to_mds: Callable[[pb.StoreTableRequest], Awaitable[object]]

    async def load(self) -> StoreTable:
        """Read the file system's current list of object stores from partition 0, which has the authoritative copy.

        After a rescue, partition 0 may have lost writes, and have an older version than the MDS's copy (`known`). It
        would then refuse every change, so it is first brought up to that version.
        """
        known = self.stores.table
        stored = (await self.metadata.query(ROOT_INO, GetStores())).stores
        # The partition accepts only its next version. ESTALE means that another process has taken the step.
        for version in range(stored.version + 1, known.version + 1):
            await self.metadata.execute(
                ROOT_INO, SetStores(StoreTable(version, known.entries)), expected=(errno.ESTALE,)
            )
        self.stores.update(stored)
        return self.stores.table

    async def commit(self, table: StoreTable) -> None:
        """Save the next version of the list of object stores on the metaservers, and copy it to the MDS.

        Raises Aborted if another change came first.
        """
        if (await self.metadata.execute(ROOT_INO, SetStores(table), expected=(errno.ESTALE,))).errno:
            raise Aborted(
                "another command has changed the file system's stores", where=self.stores.filesystem.name, todo="Retry"
            )
        self.stores.update(table)
        await self.publish(table)

    async def publish(self, table: StoreTable) -> None:
        """Copy the file system's list of object stores to the MDS, after it has been saved on the metaservers."""
        await self.send_to_mds(pb.StoreTableRequest(id=self.stores.filesystem.id, store_table=table.encode()))

    async def find_lagging_sessions(self, table: StoreTable) -> list[int]:
        """Return the mounts and other sessions that may still use an older version of a committed table.

        Each partition receives the table first, so a session that starts later gets it with its first reply.
        """
        lagging: set[int] = set()
        for partition_ino in self.metadata.partition_inos:
            # The high bits of an inode number are its partition. Partition 0 has had the table since `commit`.
            if partition_ino >> INO_BITS:
                await self.metadata.execute(partition_ino, SetStores(table))
            sessions = (await self.metadata.query(partition_ino, ListSessions())).sessions
            lagging.update(each.session for each in sessions if each.stores_version < table.version)
        return sorted(lagging)

    async def prepare(self, location: str, cold_after: int = 0) -> StoreTable:
        """Test an object store, and return the file system's list of stores with it added, for `commit` to save.

        A new store also gets the marker object that identifies the file system.
        """
        locations.check(location)
        if location == self.stores.filesystem.store.rstrip("/"):
            raise InvalidArgument(
                f"cannot add the store {location}: the file system already uses it", todo="Use another location"
            )
        current = await self.load()
        table = current.with_store(location, cold_after)
        store = self.stores.connect(location)
        is_known = len(table.entries) == len(current.entries)
        if is_known:
            # The store was added before. Verify its marker instead of writing one, which would make an empty
            # replacement pass for the store.
            await self.stores.check(table.locations("").index(location))
            return table
        marker = marker_content(self.stores.filesystem, location)
        await store.prepare()
        await lifecycle.check_permissions(store, location)
        if not locations.server_of(location):  # An object server makes this check itself.
            # The new location may be another address of one of the file system's stores. That shows in objects under
            # the file system's prefix, or in another marker, since a marker contains its store's address. This store's
            # own marker, or the start of it, is accepted, because an interrupted call may have written it.
            is_taken = await lifecycle.has_objects_without_marker(store)
            with suppress(NotFound):
                is_taken = not marker.startswith(await store.get(MARKER_NAME, 0, len(marker)))
            if is_taken:
                raise InvalidArgument(
                    f"cannot add the store {location}: it already is a store of the file system, under another address",
                    todo="Use another location",
                )
        await store.put(MARKER_NAME, marker)
        return table

    async def start_drain(self, store_id: int, target: int | None = None) -> None:
        """Close a store for new data, and have the worker move its objects to `target`.

        The default target is that of a running drain, or else the writable store with the most room. Raises NoSpace if
        the objects do not fit.
        """
        table = await self.load()
        entry = table.entry(store_id)
        is_new_drain = entry.phase is StorePhase.OPEN
        changes_target = entry.is_active and target not in (None, entry.target)
        # Otherwise the call is a repetition. It commits the unchanged table, in case the MDS has not received it.
        if is_new_drain or changes_target:
            status = await read_status(self.stores)
            if target is None:
                others = [each for each in table.writable if each != store_id]
                # If there is no other store, `with_drain` raises the error that says so.
                target = max(others, key=lambda each: status[each].room, default=store_id)
            table = table.with_drain(store_id, target)
            await self.stores.check(target)
            # An unreachable store can be closed all the same. Its drain waits until it is back.
            if not status[store_id].error:
                await self._check_fit(store_id, status[store_id].space, target, status[target].room)
        await self.commit(table)

    async def _check_fit(self, store_id: int, space: StoreSpace | None, target: int, room: int) -> None:
        """Raise NoSpace if a store's objects exceed `room`. They are listed only if its used space leaves that open."""
        if room == MAX_INT64 or (space is not None and space.total - space.free <= room):
            return
        needed = 0
        async for page in list_pages(self.stores.client(store_id)):
            needed += sum(size for _, size in page)
            if needed > room:
                raise NoSpace(
                    f"cannot drain store {store_id}: it holds at least {format_size(needed)}, but store {target} has "
                    f"room for {format_size(room)}",
                    where=self.stores.filesystem.name,
                    todo="Enlarge that store, add a larger one or delete files, then retry",
                )

    async def cancel_drain(self, store_id: int) -> None:
        """Cancel the drain of an object store, so that it accepts new data again."""
        await self.commit((await self.load()).without_drain(store_id))


@asynccontextmanager
async def administer(cluster: Cluster, name: str) -> AsyncIterator[StoreAdmin]:
    """Provide a `StoreAdmin` for a file system. Raises NotFound or another CurveError."""
    async with lifecycle.admin_access(cluster, name) as (grant, metadata):
        yield StoreAdmin(metadata, grant.stores(cluster), cluster.mds.filesystems.SetStoreTable)


async def add(cluster: Cluster, name: str, location: str, options: Mapping[str, str], cold_after: int = 0) -> int:
    """Add a store and return its ID. For an existing store, replace its options and `cold_after`, in seconds.

    Raises CurveError. The store is not added if it cannot be used from here.
    """
    location = location.rstrip("/")
    service = cluster.mds.filesystems
    async with lifecycle.admin_access(cluster, name) as (grant, metadata):
        grant.use_options(location, options)
        admin = StoreAdmin(metadata, grant.stores(cluster), service.SetStoreTable)
        table = await admin.prepare(location, cold_after)
        # Save the options before the table, because a mount cannot use an S3 store without them.
        request = pb.StoreOptionsRequest(id=grant.filesystem.id, store_options=options, location=location)
        await service.SetStoreOptions(request)
        await admin.commit(table)
    return table.locations("").index(location)
