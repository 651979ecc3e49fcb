"""Create, delete and maintain file systems. An interrupted operation continues when it is repeated.

Creation and deletion each have three steps: the MDS records the intent, this module does the work on the metaservers
and the object stores, and the MDS records the completion.

A file system's metadata is divided into partitions, and a request is routed to one by any of its inode numbers. Each
object store has a *marker* object that names the file system, which is how a wrong or empty store is recognized. The
*key record* of an encrypted file system is its data key, wrapped with a master key. The MDS has it, and partition 0
keeps a copy for dumps and for a restore of etcd.

A *dump* is a file with all metadata of a file system, and an *import* creates a new file system from one.

The *store table* lists a file system's object stores by ID. *Store 0* was given at the creation, and the others were
added later. A store can be *drained*, which moves its objects to another one. Objects are read from the `active`
stores. `in_use` also includes the drained ones whose original objects have not been deleted yet.

A *location* is the address of a store. That of store 0 is in the MDS's record (`Filesystem.store`), not in the table:

    Expression                     Store 0       Added store   Used for
    `table.locations(...)[id]`     its address   its address   reaching the store
    `table.entries[id].location`   ""            its address   the marker's content, and the key of the store's options
"""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    CurveError,
    DataLost,
    DeadlineExceeded,
    FailedPrecondition,
    InUse,
    NoSpace,
    NotFound,
    Unavailable,
)
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.stores import marker_content
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, QuotaUsage
from curve_storage.fs.protocol.requests.gc import DeletionBacklog, GetDeletionBacklog
from curve_storage.fs.protocol.requests.partitions import (
    DescribePartition,
    DropPartition,
    FormatPartition,
    SetKeyRecord,
)
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore
from curve_storage.objectstore.location import server_of
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto.metadata_pb2 import AdoptRequest
from curve_storage.untrusted import shell_word

DEFAULT_RETENTION: Final = 600
"""The default retention period for unlinked files and removed objects, in seconds. See `FormatPartition`."""
MIN_RETENTION: Final = 10
"""The minimum retention period in seconds. It spans three session renewals, which report open files."""
_REQUEST_TIMEOUT: Final = 30.0
_PROBE: Final = "probe"
"""The name of the object with which `check_permissions` tests a store."""


async def markers_on_object_servers(cluster: Cluster, location: str = "") -> dict[int, bytes]:
    """Return the content that each file system's marker object should have on the object server at `location`.

    A rebuild of the server's index uses the result, which is keyed by file system ID, to rewrite lost markers. Without
    a location, it omits the file systems with several object servers, because it cannot tell which one is meant.
    """
    markers = {}
    for each in (await cluster.mds.filesystems.List(pb.ListRequest())).filesystems:
        table = StoreTable.decode(each.store_table)
        locations = table.locations(each.store)
        # The stores that may have objects, are on an object server, and are at the requested `location` if any.
        matching = [one for one in table.in_use if server_of(locations[one]) and location in ("", locations[one])]
        # The marker names the location in the table's entry, which unlike `locations` is empty for store 0.
        if len(matching) == 1:
            markers[each.id] = marker_content(each, table.entries[matching[0]].location)
    return markers


async def has_objects_without_marker(store: ObjectStore) -> bool:
    """Return whether the store has objects under the file system's prefix but lacks the identifying marker object."""
    try:
        await store.get(MARKER_NAME, 0, 1)
    except NotFound:
        return bool(await store.listing(""))
    return False


async def check_permissions(store: ObjectStore, location: str) -> None:
    """Verify that the credentials of an S3 store may write, list and delete. Raises CurveError."""
    if location.startswith("s3://"):
        with suppress(NoSpace):  # A full bucket must not prevent the replacement of its credentials.
            await store.put(_PROBE, b"probe")
        await store.listing("")
        await store.delete([_PROBE])


@asynccontextmanager
async def _connect(
    cluster: Cluster, access: pb.Access, session: int = 0, *, with_key: bool = False
) -> AsyncIterator[tuple[AccessGrant, RemoteMetadataClient]]:
    request = pb.NameRequest(name=access.filesystem.name, with_key=with_key)
    grant = AccessGrant(access, lambda: cluster.mds.filesystems.Administer(request))
    metadata = RemoteMetadataClient(
        cluster, grant, StallMonitor(cluster.clock, grant.where), session=session, timeout=_REQUEST_TIMEOUT
    )
    try:
        yield grant, metadata
    finally:
        await metadata.close()
        await grant.close()


@asynccontextmanager
async def admin_access(
    cluster: Cluster, name: str, *, session: int = 0, with_key: bool = False
) -> AsyncIterator[tuple[AccessGrant, RemoteMetadataClient]]:
    """Provide administrative access to a file system without mounting it. Raises NotFound or CurveError.

    `session` is the ID of a session that makes each command run exactly once (see `fs.maintenance.session`), or 0 for
    ordinary administrator commands. The contents of encrypted files can be read and written only `with_key`.
    """
    access = await cluster.mds.filesystems.Administer(pb.NameRequest(name=name, with_key=with_key))
    async with _connect(cluster, access, session, with_key=with_key) as granted:
        yield granted


async def create(
    cluster: Cluster,
    name: str,
    *,
    store: str,
    options: Mapping[str, str],
    pool: str = "",
    retention: int = DEFAULT_RETENTION,
    partitions: int = 1,
    encrypted: bool = False,
    key_record: bytes = b"",
    fill: Callable[[ObjectStore, RemoteMetadataClient], Awaitable[None]] | None = None,
) -> pb.Filesystem:
    """Create a file system. If it already exists with this object store and encryption, it is left unchanged.

    An import passes `fill`, which creates the partitions from its dump, and the dump's `key_record`. Otherwise the
    partitions are formatted as empty ones. Raises CurveError. If the object store does not work, the creation is
    rolled back.
    """
    service = cluster.mds.filesystems
    request = pb.CreateRequest(name=name, store=store, store_options=options, pool=pool, partitions=partitions)
    request.encrypted = encrypted
    request.key_record = key_record
    access = await service.Create(request)
    filesystem = access.filesystem
    if filesystem.status == pb.FILESYSTEM_STATUS_CREATING:
        async with _connect(cluster, access) as (grant, metadata):
            try:
                objects = grant.stores(cluster).client(0)
                await objects.prepare()
                await check_permissions(objects, filesystem.store)
                await objects.put(MARKER_NAME, marker_content(filesystem))
                await grant.stores(cluster).check(0)
            except CurveError:
                with suppress(CurveError):
                    await service.CancelCreation(pb.IdRequest(id=filesystem.id))
                raise
            empty = FormatPartition(int(cluster.clock.wall() * 1e9), retention, encrypted=encrypted)
            if fill is not None:
                await fill(objects, metadata)
            elif not await _format(metadata, empty):
                raise FailedPrecondition(
                    "cannot create the file system: an earlier import of it did not complete",
                    where=name,
                    todo=f"Run `curve fs delete {shell_word(name)}`, then retry",
                )
            if encrypted:
                await metadata.execute(ROOT_INO, SetKeyRecord(access.key_record))
    created: pb.Filesystem = await service.FinishCreation(pb.IdRequest(id=filesystem.id))
    return created


async def _format(metadata: RemoteMetadataClient, command: FormatPartition) -> bool:
    """Format all partitions. Return False if one of them belongs to an import.

    Formatting a partition again changes nothing, so an interrupted creation can continue. A partition that an import
    has written replies with EEXIST instead: that import was interrupted, so part of its dump may be missing.
    """
    for partition_ino in metadata.partition_inos:
        if (await metadata.execute(partition_ino, command, expected=(errno.EEXIST,))).errno:
            return False
    return True


async def store_key_record(cluster: Cluster, name: str) -> None:
    """Copy a file system's wrapped data key to partition 0 after a rotation, and tell the MDS. Raises CurveError."""
    access = await cluster.mds.filesystems.Administer(pb.NameRequest(name=name))
    async with _connect(cluster, access) as (_, metadata):
        await metadata.execute(ROOT_INO, SetKeyRecord(access.key_record))
    request = pb.KeyRecordRequest(id=access.filesystem.id, key_record=access.key_record)
    await cluster.mds.filesystems.ConfirmKeyRecord(request)


async def adopt(cluster: Cluster, request: AdoptRequest) -> None:
    """Register a file system that was found on the metaservers after the MDS metadata was restored.

    Raises CurveError, and changes nothing, unless the name, object store and prefix lead to its objects.
    """
    # A trial only grants access. The file system is registered after its marker object has been found.
    request.trial = True
    async with _connect(cluster, await cluster.mds.metadata.AdoptFilesystem(request)) as (grant, _):
        try:
            stores = grant.stores(cluster)
            # Check the store that now has the objects of store 0, which may have been drained into an added one.
            # The request has the options, such as S3 credentials, that the administrator gave for store 0. Those of an
            # added store were lost with the MDS's record, so the request's options are tried for it too.
            store_id = stores.table.resolve(0)
            grant.use_options(stores.table.entries[store_id].location, request.store_options)
            await stores.check(store_id)
        except (FailedPrecondition, Unavailable) as error:
            todo = (
                "Specify the file system's name, its store and --prefix, which is the directory in the object "
                f"store that contains its marker object `{MARKER_NAME}`"
            )
            raise FailedPrecondition(error.what, where=error.where, todo=todo) from error
    request.trial = False
    await cluster.mds.metadata.AdoptFilesystem(request)


async def check(cluster: Cluster, name: str, store_ids: list[int] | None = None) -> None:
    """Verify that the given object stores of a file system, or by default all, are reachable from this machine.

    Raises NotFound if the file system does not exist, and passes on the errors of `StoreSet.check`.
    """
    async with admin_access(cluster, name) as (grant, _):
        await grant.stores(cluster).check_all(store_ids)


async def set_store_options(cluster: Cluster, name: str, options: Mapping[str, str], store_id: int = 0) -> None:
    """Replace all options of a store, such as the endpoint and credentials. Mounts follow within 30 seconds.

    Raises CurveError, and changes nothing, if the new options do not give access to the file system's objects.
    """
    async with admin_access(cluster, name) as (grant, _):
        stores = grant.stores(cluster)
        location = stores.table.entry(store_id).location
        grant.use_options(location, options)
        store = stores.client(store_id)
        try:
            await stores.check(store_id)
        except FailedPrecondition:
            # The marker cannot be repaired without working credentials, so its absence must not block new ones. The
            # options are refused only if objects are still read from the store, and it is empty or has another marker.
            if store_id in stores.table.active and not await has_objects_without_marker(store):
                raise
        await check_permissions(store, stores.location(store_id))
    request = pb.StoreOptionsRequest(id=grant.filesystem.id, store_options=options, location=location)
    await cluster.mds.filesystems.SetStoreOptions(request)


async def delete(
    cluster: Cluster,
    name: str,
    *,
    leave_objects: bool = False,
    leave_metadata: bool = False,
    leave_stores: Collection[int] = (),
    with_snapshots: bool = False,
) -> None:
    """Permanently delete a file system with all its data.

    With `leave_metadata` the metaservers are not contacted, and keep the metadata forever. With `leave_objects` the
    object stores are not touched, and `leave_stores` has that effect on the stores with these IDs.

    Raises:
        InUse: The file system is mounted, or it has snapshots and `with_snapshots` is not set.
        CurveError: The metaservers or an object store cannot be used.
    """
    service = cluster.mds.filesystems
    async with admin_access(cluster, name) as (grant, metadata):
        # Only a ready file system is checked. After an interrupted creation or deletion, the partitions and the markers
        # may be missing.
        if grant.filesystem.status == pb.FILESYSTEM_STATUS_READY and not (with_snapshots or leave_metadata):
            await _check_no_snapshots(metadata, name, leave_objects)
        if grant.filesystem.status == pb.FILESYSTEM_STATUS_READY and not leave_objects:
            # With the wrong object store, the deletion would appear to succeed while the real objects remain.
            stores = grant.stores(cluster)
            for store_id in sorted(set(stores.table.active).difference(leave_stores)):
                with _advising_on_lost_store(name):
                    await stores.check(store_id)
    async with _connect(cluster, await service.Delete(pb.NameRequest(name=name))) as (grant, metadata):
        try:
            if not leave_metadata:
                await _drop_partitions(metadata, grant.filesystem)
        except (DeadlineExceeded, Unavailable) as error:
            raise Unavailable(
                f"the metaservers did not delete the file system's metadata: {error.what}",
                where=name,
                todo=_lost_metaservers_remedy(name, leave_objects),
            ) from error
        if not leave_objects:
            stores = grant.stores(cluster)
            # Unlike `active`, `in_use` includes drained stores whose original objects have not been deleted yet.
            for store_id in sorted(set(stores.table.in_use).difference(leave_stores)):
                with _advising_on_lost_store(name):
                    await stores.client(store_id).clear()
    await service.FinishDeletion(pb.IdRequest(id=grant.filesystem.id))


@contextmanager
def _advising_on_lost_store(name: str) -> Iterator[None]:
    """Add to the error of an object store how to delete a file system without it."""
    try:
        yield
    except CurveError as error:
        advice = f"If the store is permanently lost, run: curve fs delete {shell_word(name)} --yes --leave-objects"
        error.todo = f"{error.todo}. {advice}" if error.todo else advice
        raise


async def _drop_partitions(metadata: RemoteMetadataClient, filesystem: pb.Filesystem) -> None:
    # A pending partition is one that is being added, and may have been formatted already.
    for each in (*filesystem.partitions, *filesystem.pending_partitions):
        # The request is routed by an inode number, whose high bits are the partition number.
        with suppress(DataLost):
            await metadata.execute(each.number << INO_BITS | ROOT_INO, DropPartition())


def _lost_metaservers_remedy(name: str, leave_objects: bool) -> str:
    flags = "--leave-metadata --leave-objects" if leave_objects else "--leave-metadata"
    return (
        "Retry when a majority of the metaservers is available. If they are permanently lost, run: "
        f"curve fs delete {shell_word(name)} --yes {flags}"
    )


async def _check_no_snapshots(metadata: RemoteMetadataClient, name: str, leave_objects: bool) -> None:
    """Raise InUse if the file system has a snapshot, including one that is being taken or is still being read."""
    try:
        # A snapshot moves from the unnamed list to the named one when it is complete. If the named list were read
        # first, one that completes between the two reads would be in neither result.
        unnamed = await snapshot_list.list_all(metadata, unnamed=True)
        named = await snapshot_list.list_all(metadata)
    except DataLost:
        # The snapshots were lost with the metadata.
        return
    except (DeadlineExceeded, Unavailable) as error:
        raise Unavailable(
            f"cannot check whether the file system has snapshots: {error.what}",
            where=name,
            todo=_lost_metaservers_remedy(name, leave_objects),
        ) from error
    # An unnamed snapshot that no session is taking or reading is only waiting to be removed.
    if named or any(each.sessions for each in unnamed):
        cause = f"it has snapshots, such as {named[0].name!r}" if named else "a snapshot of it is being taken or read"
        raise InUse(
            f"cannot delete the file system: {cause}",
            where=name,
            todo=f"Delete the snapshots that `curve fs snapshot list {shell_word(name)}` shows, or pass "
            "--with-snapshots",
        )


async def usage(cluster: Cluster, name: str, quota: SetQuota | None = None) -> QuotaUsage:
    """Return a file system's usage and limits, after applying `quota` if it is given. Raises CurveError."""
    total = QuotaUsage()
    async with admin_access(cluster, name) as (_, metadata):
        # Each partition has a copy of the limits, and those of partition 0 are returned. It is changed last, so that an
        # interrupted change is not reported as done.
        for partition_ino in reversed(metadata.partition_inos):
            if quota is not None:
                await metadata.execute(partition_ino, quota)
            part = await metadata.query(partition_ino, DescribePartition())
            total.bytes += part.totals.bytes
            total.files += part.totals.files
            total.max_bytes = part.max_bytes
            total.max_files = part.max_files
    return total


async def backlog(cluster: Cluster, name: str) -> DeletionBacklog:
    """Return the amount and age of the unreferenced objects that the object store has refused to delete.

    Raises CurveError.
    """
    total = DeletionBacklog()
    async with admin_access(cluster, name) as (_, metadata):
        for partition_ino in metadata.partition_inos:
            part = (await metadata.query(partition_ino, GetDeletionBacklog())).backlog
            total = DeletionBacklog(
                total.objects + part.objects, total.size + part.size, max(total.age_seconds, part.age_seconds)
            )
    return total
