"""The records of file systems and mounts: their partitions, their object store and who may mount them.

The MDS never contacts an object store and never modifies a partition. The client that creates or deletes a file system
does that work between two calls to this module (see `fs.admin.lifecycle`). The recorded status lets any client resume
after a crash.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.feature_level import Feature, FeatureLevel
from curve_storage.fs.protocol.requests import SCOPE
from curve_storage.mds.context import DEFAULT_POOLSET, Core
from curve_storage.mds.health import enumerate_some
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import META, FilesystemRecord, MountRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.objectstore import location
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.token import scope

MOST_MOUNTS: Final = 1024
"""The maximum number of mounts of one file system."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)


class Filesystems:
    """Creates, deletes and publishes file system records, and registers their mounts."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._changing = asyncio.Lock()

    def find(self, name: str) -> FilesystemRecord:
        """Return the file system with this name, or raise NotFound."""
        found = self._named(name)
        if found is None:
            raise NotFound("there is no such file system", where=name, todo="See `curve fs list`")
        return found

    def _named(self, name: str) -> FilesystemRecord | None:
        return next((each for each in self._core.tables.filesystems.values() if each.name == name), None)

    def ready(self, name: str) -> FilesystemRecord:
        """Return a file system that is ready for use.

        Raises:
            NotFound: It does not exist.
            FailedPrecondition: It is being created or deleted.
        """
        found = self.find(name)
        if found.status != pb.FILESYSTEM_STATUS_READY:
            raise _unfinished(found)
        return found

    def mounts(self, filesystem: int) -> list[MountRecord]:
        return [each for each in self._core.tables.mounts.values() if each.filesystem == filesystem]

    def token(self, filesystem: int, mount: MountRecord | None = None) -> bytes:
        """Sign an access token for a mount, or for an administrator if `mount` is None.

        The token's epoch field holds the mount ID, which restricts the token to that mount's session.
        """
        core = self._core
        epoch = 0 if mount is None else mount.id
        rights = "r" if mount is not None and mount.read_only else "rw"
        expires = core.clock.wall() + core.config.token_ttl
        return core.signer.sign(scope(SCOPE, filesystem), epoch=epoch, rights=rights, expires=expires)

    async def create(self, name: str, store: str, options: Mapping[str, str], poolset: str) -> FilesystemRecord:
        """Begin creating a file system, or return the existing one with the same name and object store.

        Raises:
            InvalidArgument: The name or the object store is not valid.
            AlreadyExists: The name is in use with a different object store.
            FailedPrecondition: The name is being deleted, there is no metaserver pool, or the feature level is too low.
        """
        core = self._core
        if not _NAME.fullmatch(name):
            raise InvalidArgument(
                f"{name!r} is not a valid file system name",
                todo="Use up to 128 letters, digits, dots, dashes and underscores",
            )
        FeatureLevel(core.tables.level).require(Feature.FILE_SYSTEMS)
        store = store or core.config.file_store
        if not store:
            raise InvalidArgument(
                "cannot create the file system: no object store is specified",
                where=name,
                todo="Specify one with --store",
            )
        location.check(store)
        async with self._changing:
            known = self._named(name)
            if known is not None and known.status == pb.FILESYSTEM_STATUS_DELETING:
                raise _unfinished(known)
            if known is not None and known.store != store:
                raise AlreadyExists(
                    f"the file system already exists with the object store {known.store}",
                    where=name,
                    todo="Choose another name",
                )
            if known is not None and known.status == pb.FILESYSTEM_STATUS_READY:
                return known
            if known is None:
                first = self._emptiest(poolset or DEFAULT_POOLSET)
                with core.allocating_in(first[0]):
                    number = await core.state.reserve("filesystem", batch=1, floor=core.later_than(0))
                prefix = f"{name}-{core.rng.getrandbits(64):016x}"
                known = FilesystemRecord(
                    id=number, name=name, store=store, prefix=prefix, partitions=(first,), created_ms=core.now_ms()
                )
            record = replace(known, store_options=dict(options))
            with core.allocating_in(record.partitions[0][0]):
                await core.state.commit(record)
            return record

    async def adopt(
        self, number: int, name: str, store: str, prefix: str, options: Mapping[str, str], *, trial: bool
    ) -> FilesystemRecord:
        """Create the record of a file system that a restore has found on the metaservers.

        With `trial`, the record is returned but not stored.

        Raises:
            NotFound: The restore found no file system with this ID.
            AlreadyExists: Another file system has this name.
            InvalidArgument: The name or the object store is not valid.
        """
        core = self._core
        store = store or core.config.file_store
        location.check(store)
        if not _NAME.fullmatch(name):
            raise InvalidArgument(
                f"{name!r} is not a valid file system name",
                todo="Use up to 128 letters, digits, dots, dashes and underscores",
            )
        async with self._changing:
            if (known := self._named(name)) is not None:
                if known.id != number:
                    raise AlreadyExists("another file system has this name", where=name, todo="Delete that one first")
                return known
            found = core.tables.findings.get((restore_findings.FILESYSTEM, number))
            if found is None:
                raise NotFound(
                    "the restore found no file system with this ID",
                    where=str(number),
                    todo="See `curve metadata status`",
                )
            record = FilesystemRecord(
                id=number, name=name, store=store, prefix=prefix, partitions=found.partitions,
                store_options=dict(options), status=pb.FILESYSTEM_STATUS_READY, created_ms=core.now_ms(),
            )  # fmt: skip
            if not trial:
                await core.state.commit(record, delete=[found])
            return record

    def _emptiest(self, poolset: str) -> CopysetKey:
        """Return the metaserver copyset of the poolset that holds the fewest partitions."""
        tables = self._core.tables
        pools = [
            p.id for p in tables.pools.values() if p.kind == META and self._core.is_open(p) and p.poolset == poolset
        ]
        if not pools:
            raise FailedPrecondition(
                f"there is no pool of metaservers in poolset {poolset!r}",
                todo="Start metaservers and run `curve pool create --kind meta`. In a playground, run `curve "
                "playground up --files`",
            )
        used = Counter(key for each in tables.filesystems.values() for key in each.partitions)
        return min((key for pool in pools for key in tables.pool_copysets[pool]), key=lambda key: (used[key], key))

    async def finish_creation(self, number: int) -> FilesystemRecord:
        """Mark a file system as ready. Raise NotFound if it has been deleted in the meantime."""
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is None or record.status == pb.FILESYSTEM_STATUS_DELETING:
                raise NotFound("the file system was deleted while it was being created", where=f"file system {number}")
            if record.status == pb.FILESYSTEM_STATUS_CREATING:
                record = replace(record, status=pb.FILESYSTEM_STATUS_READY)
                await self._core.state.commit(record)
                self._core.on_event("filesystem_created", {"filesystem": record.name, "id": number})
            return record

    async def cancel_creation(self, number: int) -> None:
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is not None and record.status == pb.FILESYSTEM_STATUS_CREATING:
                await self._core.state.commit(delete=[record])

    async def set_store_options(self, number: int, options: Mapping[str, str]) -> None:
        """Replace the object store options, or raise NotFound. Mounts receive them with their next token."""
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is None:
                raise NotFound(
                    "cannot set the object store options: the file system has been deleted",
                    where=f"file system {number}",
                    todo="See `curve fs list`",
                )
            await self._core.state.commit(replace(record, store_options=dict(options)))

    async def delete(self, name: str) -> FilesystemRecord:
        """Begin deleting a file system, which prevents new mounts. Raise NotFound, or InUse if it is mounted."""
        async with self._changing:
            record = self.find(name)
            if mounts := self.mounts(record.id):
                raise InUse(
                    "cannot delete the file system: it is mounted at "
                    f"{enumerate_some([f'{each.node}:{each.path}' for each in mounts])}",
                    where=name,
                    todo="Unmount it first. If a node is permanently gone, release its mounts: curve fs release",
                )
            record = replace(record, status=pb.FILESYSTEM_STATUS_DELETING)
            await self._core.state.commit(record)
            return record

    async def finish_deletion(self, number: int) -> None:
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is None:
                return
            if record.status != pb.FILESYSTEM_STATUS_DELETING:
                raise FailedPrecondition(
                    "cannot finish deleting the file system: the deletion has not been started", where=record.name
                )
            await self._core.state.commit(delete=[record])
            self._core.on_event("filesystem_deleted", {"filesystem": record.name, "id": number})

    async def publish(self, name: str, add: Collection[str], remove: Collection[str]) -> FilesystemRecord:
        """Add and remove nodes that may create new mounts of the file system."""
        async with self._changing:
            record = self.find(name)
            nodes = tuple(sorted({*record.nodes, *add} - {*remove}))
            if nodes != record.nodes:
                record = replace(record, nodes=nodes)
                await self._core.state.commit(record)
                self._core.on_event("filesystem_published", {"filesystem": name, "to": [*add], "not_to": [*remove]})
            return record

    async def open_mount(
        self, name: str, wish: pb.Mount, *, again: bool, node: str = ""
    ) -> tuple[FilesystemRecord, MountRecord]:
        """Register a new mount, or look up an existing one so that its token can be renewed.

        An existing mount keeps working after the file system is unpublished from its node, because it may still have
        data to flush.

        Args:
            name: The name of the file system.
            requested: The mount, with an ID that the client has chosen.
            again: The client expects the mount to be registered already.
            node: The node named in the caller's certificate, or "" for an administrator.

        Raises:
            NotFound: The file system does not exist, or the mount was released.
            FailedPrecondition: The file system is being created or deleted.
            ResourceExhausted: The file system has `MAX_MOUNTS` mounts.
            InvalidArgument: The mount ID is out of range.
            PermissionDenied: The mount belongs to another node, or the file system is not published to this one.
        """
        if not 0 < wish.id < 1 << 63:
            raise InvalidArgument(f"{wish.id} is not a valid mount ID", where=name)
        async with self._changing:
            mount = self._core.tables.mounts.get(wish.id)
            if mount is not None and (
                found := self._core.tables.findings.get((restore_findings.FILESYSTEM, mount.filesystem))
            ):
                raise Unavailable(found.message, where=name)
            record = self.ready(name)
            if mount is not None and mount.filesystem == record.id:
                _check_own(mount.node or wish.node, node)
                # A restore recreated this record from the metaservers, which know neither the node nor the path.
                if not (mount.node or mount.path):
                    mount = replace(mount, node=wish.node, path=wish.path, read_only=wish.read_only)
                    await self._core.state.commit(mount)
                return record, mount
            if again or mount is not None:
                raise NotFound(
                    "this mount was released", where=f"{name} at {wish.path}", todo="Mount the file system again"
                )
            _check_own(wish.node, node)
            check_published(record, node)
            if len(self.mounts(record.id)) >= MOST_MOUNTS:
                raise ResourceExhausted(
                    f"the file system has reached the limit of {MOST_MOUNTS} mounts",
                    where=name,
                    todo="See `curve fs mounts`",
                )
            mount = MountRecord(
                id=wish.id, filesystem=record.id, node=wish.node, path=wish.path, read_only=wish.read_only,
                mounted_ms=self._core.now_ms(),
            )  # fmt: skip
            await self._core.state.commit(mount)
            return record, mount

    async def release_mount(self, number: int, node: str = "") -> None:
        async with self._changing:
            if (mount := self._core.tables.mounts.get(number)) is not None:
                # A mount that a restore has recreated has no node yet, so any node that knows its ID may release it.
                _check_own(mount.node or node, node)
                await self._core.state.commit(delete=[mount])


def check_published(record: FilesystemRecord, node: str) -> None:
    """Raise PermissionDenied if the file system is not published to `node`. An empty `node` is an administrator."""
    if node and node not in record.nodes:
        raise PermissionDenied(
            f"the file system is not published to node {node}",
            where=record.name,
            todo="On Kubernetes, curve-csi-fs-controller publishes it for pods that use its PVC; check that "
            f"controller's log. Otherwise run: curve fs publish {record.name} {node}",
        )


def _check_own(owner: str, node: str) -> None:
    if node and owner != node:
        raise PermissionDenied(
            f"the mount does not belong to node {node}", todo="Use the certificate of the mount's node"
        )


def _unfinished(record: FilesystemRecord) -> FailedPrecondition:
    what, verb = ("creation", "create") if record.status == pb.FILESYSTEM_STATUS_CREATING else ("deletion", "delete")
    return FailedPrecondition(
        f"the {what} of the file system has not finished",
        where=record.name,
        todo=f"To finish it, run: curve fs {verb} {record.name}",
    )
