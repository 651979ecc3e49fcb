"""Making and deleting file systems, and their quota. What was cut short goes on when it is repeated."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, NoSpace, NotFound, Unavailable
from curve_storage.fs.client.data.gc import delete_batch
from curve_storage.fs.client.meta.access_grant import FileGrant
from curve_storage.fs.client.meta.client import Partitions
from curve_storage.fs.protocol.model import ROOT, Usage
from curve_storage.fs.protocol.requests import Backlog, Drop, Format, GetChores, GetUsage, SetQuota, Sweep
from curve_storage.objectstore.api import MARK, ObjectStore
from curve_storage.objectstore.location import server_of
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto.metadata_pb2 import AdoptRequest

KEEP: Final = 600
"""Seconds, see `Format`."""
LEAST_KEEP: Final = 10
"""Three signs of life of a mount."""
_PATIENCE: Final = 30.0
_PROBE: Final = "probe"


def marker_content(filesystem: pb.Filesystem) -> bytes:
    return f"The objects of the Curve file system {filesystem.name} ({filesystem.id})\n".encode()


async def marks_on_object_servers(cluster: Cluster) -> dict[int, bytes]:
    """Returns the content of the mark of each file system whose store is an object server, by the file system's ID."""
    known = (await cluster.mds.filesystems.List(pb.ListRequest())).filesystems
    return {each.id: marker_content(each) for each in known if server_of(each.store)}


async def check_store(store: ObjectStore, filesystem: pb.Filesystem) -> None:
    """Raises FailedPrecondition when it is not the one that the file system was made with, Unavailable."""
    try:
        found = await store.get(MARK, 0, len(marker_content(filesystem)))
    except NotFound:
        raise FailedPrecondition(
            f"the objects of {filesystem.name} are not there: the marker object `{MARK}` is missing",
            where=store.where,
            todo="Every machine with a mount must see the same store. If only the marker was deleted, for example by "
            f"a lifecycle rule, run `curve fs repair-marker {filesystem.name}`",
        ) from None
    if found != marker_content(filesystem):
        raise FailedPrecondition(
            f"the objects of {filesystem.name} are not there: the marker object `{MARK}` has other content",
            where=store.where,
            todo="Every machine with a mount must see the same store",
        )


async def has_objects_without_marker(store: ObjectStore) -> bool:
    """Return whether the file system's prefix contains objects although its marker is missing."""
    try:
        await store.get(MARK, 0, 1)
    except NotFound:
        return bool(await store.listing(""))
    return False


async def _check_permissions(store: ObjectStore, filesystem: pb.Filesystem) -> None:
    """Verify that the credentials of an S3 store may write, list and delete. Raises CurveError."""
    if filesystem.store.startswith("s3://"):
        with suppress(NoSpace):  # A full bucket must not prevent a key rotation.
            await store.put(_PROBE, b"probe")
        await store.listing("")
        await store.delete([_PROBE])


@asynccontextmanager
async def _granted(cluster: Cluster, access: pb.Access) -> AsyncIterator[tuple[FileGrant, Partitions]]:
    request = pb.NameRequest(name=access.filesystem.name)
    grant = FileGrant(access, lambda: cluster.mds.filesystems.Administer(request))
    partitions = Partitions(cluster, grant, StallMonitor(cluster.clock, grant.where), patience=_PATIENCE)
    try:
        yield grant, partitions
    finally:
        await partitions.close()
        await grant.close()


@asynccontextmanager
async def administered(cluster: Cluster, name: str) -> AsyncIterator[tuple[FileGrant, Partitions]]:
    """Access to a file system without a mount. Raises NotFound, CurveError."""
    async with _granted(cluster, await cluster.mds.filesystems.Administer(pb.NameRequest(name=name))) as granted:
        yield granted


async def create(
    cluster: Cluster,
    name: str,
    *,
    store: str,
    options: Mapping[str, str],
    poolset: str = "",
    keep: int = KEEP,
    fill: Callable[[ObjectStore, Partitions], Awaitable[None]] | None = None,
) -> pb.Filesystem:
    """One that exists with this store is left as it is. fill: gives it its content; None: it is empty. Raises
    CurveError; for a store that does not work nothing is left."""
    service = cluster.mds.filesystems
    access = await service.Create(pb.CreateRequest(name=name, store=store, store_options=options, poolset=poolset))
    filesystem = access.filesystem
    if filesystem.status == pb.FILESYSTEM_STATUS_CREATING:
        async with _granted(cluster, access) as (grant, partitions):
            try:
                objects = grant.store(cluster)
                await objects.prepare()
                await _check_permissions(objects, filesystem)
                await objects.put(MARK, marker_content(filesystem))
                await check_store(objects, filesystem)
            except CurveError:
                with suppress(CurveError):
                    await service.CancelCreation(pb.IdRequest(id=filesystem.id))
                raise
            empty = Format(int(cluster.clock.wall() * 1e9), keep)
            if fill is not None:
                await fill(objects, partitions)
            elif (await partitions.change(ROOT, empty, expected=(errno.EEXIST,))).errno:
                raise FailedPrecondition("its import has not come to an end", where=name, todo="Delete it first")
    made: pb.Filesystem = await service.FinishCreation(pb.IdRequest(id=filesystem.id))
    return made


async def adopt(cluster: Cluster, request: AdoptRequest) -> None:
    """One that a restore of the metadata has found. Raises CurveError, and changes nothing, unless name, store and
    prefix lead to its objects."""
    request.trial = True
    async with _granted(cluster, await cluster.mds.metadata.AdoptFilesystem(request)) as (grant, _):
        try:
            await check_store(grant.store(cluster), grant.filesystem)
        except (FailedPrecondition, Unavailable) as error:
            todo = f"Give its name, store and --prefix: the folder in the store whose object `{MARK}` names it"
            raise FailedPrecondition(error.what, where=error.where, todo=todo) from error
    request.trial = False
    await cluster.mds.metadata.AdoptFilesystem(request)


async def check(cluster: Cluster, name: str) -> None:
    """That its store answers from here, and is the right one. Raises what `check_store` raises, NotFound."""
    async with administered(cluster, name) as (grant, _):
        await check_store(grant.store(cluster), grant.filesystem)


async def set_store_options(cluster: Cluster, name: str, options: Mapping[str, str]) -> None:
    """Another endpoint or other credentials, in place of all it has; mounts follow within half a minute. Raises
    CurveError, and changes nothing, when they do not lead to its objects."""
    access = await cluster.mds.filesystems.Administer(pb.NameRequest(name=name))
    access.store_options.clear()
    access.store_options.update(options)
    async with _granted(cluster, access) as (grant, _):
        store = grant.store(cluster)
        try:
            await check_store(store, grant.filesystem)
        except FailedPrecondition:
            # The marker cannot be repaired without working credentials, so its absence must not block new ones.
            if not await has_objects_without_marker(store):
                raise
        await _check_permissions(store, grant.filesystem)
    request = pb.StoreOptionsRequest(id=access.filesystem.id, store_options=options)
    await cluster.mds.filesystems.SetStoreOptions(request)


async def delete(cluster: Cluster, name: str, *, leave_objects: bool = False, leave_metadata: bool = False) -> None:
    """With all that it holds, for good. leave_metadata: the metaservers are not asked, and keep what they have of it
    for ever. Raises InUse while it is mounted, CurveError."""
    service = cluster.mds.filesystems
    async with administered(cluster, name) as (grant, _):
        if grant.filesystem.status == pb.FILESYSTEM_STATUS_READY and not leave_objects:
            await check_store(grant.store(cluster), grant.filesystem)  # else its objects would stay unnoticed
    async with _granted(cluster, await service.Delete(pb.NameRequest(name=name))) as (grant, partitions):
        try:
            for first in () if leave_metadata else partitions.firsts:
                await partitions.change(first, Drop())
        except (DeadlineExceeded, Unavailable) as error:
            raise Unavailable(
                f"its metaservers do not remove it: {error.what}",
                where=name,
                todo="It can be deleted when a majority of them is back. If they are lost for good: "
                f"curve fs delete {name} --yes --leave-metadata{' --leave-objects' * leave_objects}",
            ) from error
        if not leave_objects:
            await grant.store(cluster).clear()
    await service.FinishDeletion(pb.IdRequest(id=grant.filesystem.id))


async def usage(cluster: Cluster, name: str, quota: SetQuota | None = None) -> Usage:
    """quota: is set first. Raises CurveError."""
    async with administered(cluster, name) as (_, partitions):
        reply = await (partitions.ask(ROOT, GetUsage()) if quota is None else partitions.change(ROOT, quota))
    assert reply.usage is not None
    return reply.usage


async def backlog(cluster: Cluster, name: str) -> Backlog:
    """Return the amount and age of the garbage that the store has refused to delete. Raises CurveError."""
    total = Backlog()
    async with administered(cluster, name) as (_, partitions):
        for first in partitions.firsts:
            part = (await partitions.ask(first, GetChores(backlog=True))).backlog or Backlog()
            total = Backlog(
                total.objects + part.objects, total.size + part.size, max(total.age_seconds, part.age_seconds)
            )
    return total


async def collect(cluster: Cluster, name: str, *, seconds: float = 20.0) -> bool:
    """Removes what is due of deleted trees and files, with their objects, as mounts do by themselves. Begins no step
    after `seconds`; returns whether nothing more is due.

    Deleted trees are due at once. Removed files wait on the partition's clock, which without a mount only these calls
    move, each by up to five seconds. Raises CurveError; FailedPrecondition where the store is not the right one."""
    deadline = cluster.clock.monotonic() + seconds
    async with administered(cluster, name) as (grant, partitions):
        store, checked = grant.store(cluster), False
        failure: CurveError | None = None
        for first in partitions.firsts:
            await partitions.change(first, Sweep())
            while (due := await partitions.ask(first, GetChores())).garbage or due.more:
                if cluster.clock.monotonic() >= deadline:
                    return False
                if due.garbage and not checked:
                    await check_store(store, grant.filesystem)
                    checked = True
                failure = await delete_batch(store, partitions, first, due.garbage) or failure
    if failure is not None:
        raise Unavailable(f"some objects could not be deleted and were postponed: {failure.what}", where=failure.where)
    return True
