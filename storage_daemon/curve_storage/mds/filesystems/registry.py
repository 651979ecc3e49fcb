"""File systems and their mounts: where a partition lies, which store has the objects, who may use them.

The MDS talks to no store and changes no partition. Whoever makes or deletes a file system does that between two calls
here (`client.files.administration`), and a state that says so lets anybody go on after a crash.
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
"""Of one file system."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)


class Filesystems:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._changing = asyncio.Lock()

    def find(self, name: str) -> FilesystemRecord:
        """Raises NotFound."""
        found = self._named(name)
        if found is None:
            raise NotFound("there is no such file system", where=name, todo="See `curve fs list`")
        return found

    def _named(self, name: str) -> FilesystemRecord | None:
        return next((each for each in self._core.tables.filesystems.values() if each.name == name), None)

    def ready(self, name: str) -> FilesystemRecord:
        """Raises NotFound, FailedPrecondition."""
        found = self.find(name)
        if found.status != pb.FILESYSTEM_STATUS_READY:
            raise _unfinished(found)
        return found

    def mounts(self, filesystem: int) -> list[MountRecord]:
        return [each for each in self._core.tables.mounts.values() if each.filesystem == filesystem]

    def token(self, filesystem: int, mount: MountRecord | None = None) -> bytes:
        """Its epoch is the one session that it speaks for; without a mount an administrator's."""
        core = self._core
        epoch = 0 if mount is None else mount.id
        rights = "r" if mount is not None and mount.read_only else "rw"
        expires = core.clock.wall() + core.config.token_ttl
        return core.signer.sign(scope(SCOPE, filesystem), epoch=epoch, rights=rights, expires=expires)

    async def create(self, name: str, store: str, options: Mapping[str, str], poolset: str) -> FilesystemRecord:
        """The one of this name, if it has this store. Raises InvalidArgument, AlreadyExists, FailedPrecondition."""
        core = self._core
        if not _NAME.fullmatch(name):
            raise InvalidArgument(f"{name!r} is no name", todo="Use up to 128 letters, digits, dots, dashes")
        FeatureLevel(core.tables.level).require(Feature.FILE_SYSTEMS)
        store = store or core.config.file_store
        if not store:
            raise InvalidArgument("no store for its data", where=name, todo="Name one with --store")
        location.check(store)
        async with self._changing:
            known = self._named(name)
            if known is not None and known.status == pb.FILESYSTEM_STATUS_DELETING:
                raise _unfinished(known)
            if known is not None and known.store != store:
                raise AlreadyExists(f"it exists, with the store {known.store}", where=name, todo="Choose another name")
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
        """One that a restore has found. trial: nothing is stored. Raises NotFound, AlreadyExists, InvalidArgument."""
        core = self._core
        store = store or core.config.file_store
        location.check(store)
        if not _NAME.fullmatch(name):
            raise InvalidArgument(f"{name!r} is no name", todo="Use up to 128 letters, digits, dots, dashes")
        async with self._changing:
            if (known := self._named(name)) is not None:
                if known.id != number:
                    raise AlreadyExists("another file system has this name", where=name, todo="Delete that one first")
                return known
            found = core.tables.findings.get((restore_findings.FILESYSTEM, number))
            if found is None:
                raise NotFound("no such file system was found", where=str(number), todo="See `curve metadata status`")
            record = FilesystemRecord(
                id=number, name=name, store=store, prefix=prefix, partitions=found.partitions,
                store_options=dict(options), status=pb.FILESYSTEM_STATUS_READY, created_ms=core.now_ms(),
            )  # fmt: skip
            if not trial:
                await core.state.commit(record, delete=[found])
            return record

    def _emptiest(self, poolset: str) -> CopysetKey:
        tables = self._core.tables
        pools = [
            p.id for p in tables.pools.values() if p.kind == META and self._core.is_open(p) and p.poolset == poolset
        ]
        if not pools:
            raise FailedPrecondition(
                f"there is no pool of metaservers in poolset {poolset!r}",
                todo="Start metaservers, then: curve pool create --kind meta. Or: curve playground up --files",
            )
        used = Counter(key for each in tables.filesystems.values() for key in each.partitions)
        return min((key for pool in pools for key in tables.pool_copysets[pool]), key=lambda key: (used[key], key))

    async def finish_creation(self, number: int) -> FilesystemRecord:
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is None or record.status == pb.FILESYSTEM_STATUS_DELETING:
                raise NotFound("it was deleted while it was being made", where=f"file system {number}")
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
        """Mounts get them with their next token. Raises NotFound."""
        async with self._changing:
            record = self._core.tables.filesystems.get(number)
            if record is None:
                raise NotFound("it was deleted meanwhile", where=f"file system {number}", todo="See `curve fs list`")
            await self._core.state.commit(replace(record, store_options=dict(options)))

    async def delete(self, name: str) -> FilesystemRecord:
        """From here on nobody can mount it. Raises NotFound, InUse."""
        async with self._changing:
            record = self.find(name)
            if mounts := self.mounts(record.id):
                raise InUse(
                    f"it is mounted at {enumerate_some([f'{each.node}:{each.path}' for each in mounts])}",
                    where=name,
                    todo="Unmount it there. For a node that is gone for good: curve fs release",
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
                raise FailedPrecondition("its deletion has not begun", where=record.name)
            await self._core.state.commit(delete=[record])
            self._core.on_event("filesystem_deleted", {"filesystem": record.name, "id": number})

    async def publish(self, name: str, add: Collection[str], remove: Collection[str]) -> FilesystemRecord:
        """Changes which nodes may make new mounts. Raises NotFound."""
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
        """node: whose certificate asks, empty for an administrator. A mount that it has goes on without being
        published: it may still have data to store. Raises NotFound, FailedPrecondition, ResourceExhausted,
        InvalidArgument, PermissionDenied."""
        if not 0 < wish.id < 1 << 63:
            raise InvalidArgument(f"{wish.id} is no id of a mount", where=name)
        async with self._changing:
            mount = self._core.tables.mounts.get(wish.id)
            if mount is not None and (
                found := self._core.tables.findings.get((restore_findings.FILESYSTEM, mount.filesystem))
            ):
                raise Unavailable(found.message, where=name)
            record = self.ready(name)
            if mount is not None and mount.filesystem == record.id:
                _check_own(mount.node or wish.node, node)
                if not (mount.node or mount.path):  # a restore has found it at the metaservers
                    mount = replace(mount, node=wish.node, path=wish.path, read_only=wish.read_only)
                    await self._core.state.commit(mount)
                return record, mount
            if again or mount is not None:
                raise NotFound("this mount was released", where=f"{name} at {wish.path}", todo="Mount it anew")
            _check_own(wish.node, node)
            check_published(record, node)
            if len(self.mounts(record.id)) >= MOST_MOUNTS:
                raise ResourceExhausted(f"it has {MOST_MOUNTS} mounts", where=name, todo="See `curve fs mounts`")
            mount = MountRecord(
                id=wish.id, filesystem=record.id, node=wish.node, path=wish.path, read_only=wish.read_only,
                mounted_ms=self._core.now_ms(),
            )  # fmt: skip
            await self._core.state.commit(mount)
            return record, mount

    async def release_mount(self, number: int, node: str = "") -> None:
        async with self._changing:
            if (mount := self._core.tables.mounts.get(number)) is not None:
                _check_own(mount.node or node, node)  # one that a restore has found is his who knows its id
                await self._core.state.commit(delete=[mount])


def check_published(record: FilesystemRecord, node: str) -> None:
    """Raises PermissionDenied, unless `node` is empty: an administrator asks."""
    if node and node not in record.nodes:
        raise PermissionDenied(
            f"the file system is not published to node {node}",
            where=record.name,
            todo="On Kubernetes curve-csi-fs-controller does that for pods with a claim: see its log. "
            f"Elsewhere: curve fs publish {record.name} {node}",
        )


def _check_own(owner: str, node: str) -> None:
    if node and owner != node:
        raise PermissionDenied(f"this is no mount of node {node}", todo="Use the certificate of the mount's node")


def _unfinished(record: FilesystemRecord) -> FailedPrecondition:
    what, verb = ("creation", "create") if record.status == pb.FILESYSTEM_STATUS_CREATING else ("deletion", "delete")
    return FailedPrecondition(
        f"its {what} has not come to an end", where=record.name, todo=f"Repeat it: curve fs {verb} {record.name}"
    )
