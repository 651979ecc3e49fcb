"""Making and deleting file systems, and their quota. What was cut short goes on when it is repeated."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.client.files.grant import FileGrant
from curve_storage.client.files.objects import names_of
from curve_storage.client.files.partitions import Partitions
from curve_storage.client.stall import StallMonitor
from curve_storage.errors import CurveError, FailedPrecondition, NotFound
from curve_storage.files.model import ROOT, Usage
from curve_storage.files.requests import Drop, Format, GetChores, GetUsage, SetQuota, Sweep
from curve_storage.objectstore.api import ObjectStore
from curve_storage.proto import filesystems_pb2 as pb

KEEP: Final = 600
"""Seconds, see `Format`."""
LEAST_KEEP: Final = 10
"""Three signs of life of a mount."""
_MARK: Final = "filesystem"
_PATIENCE: Final = 30.0


def _mark(filesystem: pb.Filesystem) -> bytes:
    return f"The objects of the Curve file system {filesystem.name} ({filesystem.id})\n".encode()


async def check_store(store: ObjectStore, filesystem: pb.Filesystem) -> None:
    """Raises FailedPrecondition when it is not the one that the file system was made with, Unavailable."""
    try:
        found = await store.get(_MARK, 0, len(_mark(filesystem)))
    except NotFound:
        found = b""
    if found != _mark(filesystem):
        raise FailedPrecondition(
            f"the objects of {filesystem.name} are not there",
            where=store.where,
            todo="Every machine with a mount must see the same store",
        )


def _grant(cluster: Cluster, access: pb.Access) -> FileGrant:
    request = pb.NameRequest(name=access.filesystem.name)
    return FileGrant(access, lambda: cluster.mds.filesystems.Administer(request))


@asynccontextmanager
async def _partitions(cluster: Cluster, grant: FileGrant) -> AsyncIterator[Partitions]:
    partitions = Partitions(cluster, grant, StallMonitor(cluster.clock, grant.where), patience=_PATIENCE)
    try:
        yield partitions
    finally:
        await partitions.close()


@asynccontextmanager
async def administered(cluster: Cluster, name: str) -> AsyncIterator[tuple[FileGrant, Partitions]]:
    """Access to a file system without a mount. Raises NotFound, CurveError."""
    grant = _grant(cluster, await cluster.mds.filesystems.Administer(pb.NameRequest(name=name)))
    async with _partitions(cluster, grant) as partitions:
        yield grant, partitions


async def create(
    cluster: Cluster, name: str, *, store: str, options: Mapping[str, str], poolset: str = "", keep: int = KEEP
) -> pb.Filesystem:
    """One that exists with this store is left as it is. Raises CurveError; for a store that does not work nothing is
    left."""
    service = cluster.mds.filesystems
    access = await service.Create(pb.CreateRequest(name=name, store=store, store_options=options, poolset=poolset))
    filesystem, grant = access.filesystem, _grant(cluster, access)
    if filesystem.status == pb.FILESYSTEM_STATUS_CREATING:
        try:
            objects = grant.store()
            await objects.prepare()
            await objects.put(_MARK, _mark(filesystem))
            await check_store(objects, filesystem)
        except CurveError:
            with suppress(CurveError):
                await service.CancelCreation(pb.IdRequest(id=filesystem.id))
            raise
        async with _partitions(cluster, grant) as partitions:
            await partitions.change(ROOT, Format(int(cluster.clock.wall() * 1e9), keep))
    made: pb.Filesystem = await service.FinishCreation(pb.IdRequest(id=filesystem.id))
    return made


async def delete(cluster: Cluster, name: str, *, leave_objects: bool = False) -> None:
    """With all that it holds, for good. Raises InUse while it is mounted, CurveError."""
    service, request = cluster.mds.filesystems, pb.NameRequest(name=name)
    access = await service.Administer(request)
    if access.filesystem.status == pb.FILESYSTEM_STATUS_READY and not leave_objects:
        await check_store(_grant(cluster, access).store(), access.filesystem)  # else its objects would stay unnoticed
    grant = _grant(cluster, await service.Delete(request))
    async with _partitions(cluster, grant) as partitions:
        for first in partitions.firsts:
            await partitions.change(first, Drop())
    if not leave_objects:
        await grant.store().clear()
    await service.FinishDeletion(pb.IdRequest(id=grant.filesystem.id))


async def usage(cluster: Cluster, name: str, quota: SetQuota | None = None) -> Usage:
    """quota: is set first. Raises CurveError."""
    async with administered(cluster, name) as (_, partitions):
        reply = await (partitions.ask(ROOT, GetUsage()) if quota is None else partitions.change(ROOT, quota))
    assert reply.usage is not None
    return reply.usage


async def collect(cluster: Cluster, name: str, *, seconds: float = 20.0) -> bool:
    """Removes what is due of deleted trees and files, with their objects, as mounts do by themselves. Begins no step
    after `seconds`; returns whether nothing more is due.

    Deleted trees are due at once. Removed files wait on the partition's clock, which without a mount only these calls
    move, each by up to five seconds. Raises CurveError; FailedPrecondition where the store is not the right one."""
    deadline = cluster.clock.monotonic() + seconds
    async with administered(cluster, name) as (grant, partitions):
        store, checked = grant.store(), False
        for first in partitions.firsts:
            await partitions.change(first, Sweep())
            while (due := await partitions.ask(first, GetChores())).garbage or due.more:
                if cluster.clock.monotonic() >= deadline:
                    return False
                if names := names_of((each.node, each.record) for each in due.garbage):
                    if not checked:
                        await check_store(store, grant.filesystem)
                        checked = True
                    await store.delete(names)
                await partitions.change(first, Sweep([each.key for each in due.garbage]))
    return True
