"""Register and release the mounts of file systems.

To *publish* a file system to a node is to allow that node to mount it. In the methods, `node` is the node named in the
caller's certificate, or "" for an administrator.

A restore of the metadata recreates the records of recent mounts from the metaservers, which know neither their nodes
nor their paths. Such a record stays incomplete until the mount *claims* it, the next time that it renews its token.

An encrypted file system has a *data key*, which is stored encrypted with a *master key* from the keyring. To *adopt* a
file system that a restore has found on the metaservers is to give it a name and an object store.
"""

from typing import Final

from msgspec.structs import replace

from curve_storage.errors import (
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.filesystems.registry import FilesystemRegistry
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import FilesystemRecord, MountRecord
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import shell_word

MAX_MOUNTS: Final = 1024
"""The maximum number of mounts of one file system."""


class Mounts:
    """Maintains the records of mounts."""

    def __init__(self, context: MdsContext, filesystems: FilesystemRegistry) -> None:
        self._context = context
        self._filesystems = filesystems

    async def open(
        self, name: str, requested: pb.Mount, *, again: bool, node: str = ""
    ) -> tuple[FilesystemRecord, MountRecord]:
        """Register a new mount, or look up an existing one so that its token can be renewed.

        An existing mount keeps working after the file system is unpublished from its node, because it may still have
        data to flush.

        Args:
            name: The name of the file system.
            requested: The mount, with an ID that the client has chosen.
            again: The client expects the mount to be registered already.
            node: The calling node.

        Raises:
            NotFound: The file system does not exist, or the mount was released.
            FailedPrecondition: The file system is being created or deleted, or a new mount lacks a master key.
            ResourceExhausted: The file system has `MAX_MOUNTS` mounts.
            InvalidArgument: The mount ID is out of range.
            PermissionDenied: The mount belongs to another node, or the file system is not published to this one.
        """
        if not 0 < requested.id < 1 << 63:
            raise InvalidArgument(f"{requested.id} is not a valid mount ID", where=name)
        async with self._filesystems.lock:
            mount = self._context.tables.mounts.get(requested.id)
            if mount is not None:
                self._check_adopted(mount.filesystem, name)
            record = self._filesystems.find_ready(name)
            if mount is not None and mount.filesystem == record.id:
                return record, await self._resume(record, mount, requested, node)
            if again or mount is not None:
                raise NotFound(
                    "cannot resume the mount's session: this mount was released",
                    where=f"{name} at {requested.path}",
                    todo="Mount the file system again",
                )
            return record, await self._register(record, requested, node)

    def _check_adopted(self, filesystem_id: int, name: str) -> None:
        """Raise Unavailable if a restore has found this file system, and an administrator has yet to adopt it."""
        if finding := self._context.tables.findings.get((restore_findings.FILESYSTEM, filesystem_id)):
            raise Unavailable(finding.message, where=name)

    async def _resume(
        self, record: FilesystemRecord, mount: MountRecord, requested: pb.Mount, node: str
    ) -> MountRecord:
        _check_mount_owner(mount.node or requested.node, node)
        is_unclaimed = not (mount.node or mount.path)
        if is_unclaimed:
            # Mount IDs are not secret, so any node could claim the record. One to which the file system is not
            # published therefore remains `unverified`, and gets no data key until that changes.
            mount = replace(mount, node=requested.node, path=requested.path, read_only=requested.read_only)
            mount = replace(mount, unverified=bool(node) and node not in record.nodes)
            await self._context.state.commit(mount)
        elif mount.unverified and mount.node in record.nodes:
            mount = replace(mount, unverified=False)
            await self._context.state.commit(mount)
        return mount

    async def _register(self, record: FilesystemRecord, requested: pb.Mount, node: str) -> MountRecord:
        _check_mount_owner(requested.node, node)
        check_published(record, node)
        self._filesystems.data_key_of(record)  # A missing key must fail the mount before it is registered.
        if len(self._filesystems.mounts(record.id)) >= MAX_MOUNTS:
            raise ResourceExhausted(
                f"the file system has reached the limit of {MAX_MOUNTS} mounts",
                where=record.name,
                todo="See `curve fs mounts`",
            )
        mount = MountRecord(
            id=requested.id,
            filesystem=record.id,
            node=requested.node,
            path=requested.path,
            read_only=requested.read_only,
            mounted_ms=self._context.now_ms(),
        )
        await self._context.state.commit(mount)
        return mount

    def list_on_node(self, node: str, caller: str = "") -> list[MountRecord]:
        """Return the mounts of a node. Raises PermissionDenied if `caller` is another node."""
        _check_mount_owner(node, caller)
        return [each for each in self._context.tables.mounts.values() if node and each.node == node]

    async def release(self, mount_id: int, node: str = "") -> None:
        async with self._filesystems.lock:
            if (mount := self._context.tables.mounts.get(mount_id)) is not None:
                # A mount that a restore has recreated has no node yet, so any node that knows its ID may release it.
                _check_mount_owner(mount.node or node, node)
                await self._context.state.commit(delete=[mount])


def check_published(record: FilesystemRecord, node: str) -> None:
    """Raise PermissionDenied if `node` is not among the nodes that may mount the file system.

    An empty `node` stands for an administrator, who is always allowed.
    """
    if node and node not in record.nodes:
        raise PermissionDenied(
            f"the file system is not published to node {node}",
            where=record.name,
            todo="On Kubernetes, curve-csi-controller publishes it for pods that use its PVC; check that "
            f"controller's log. Otherwise run: curve fs publish {shell_word(record.name)} {shell_word(node)}",
        )


def _check_mount_owner(owner: str, node: str) -> None:
    if node and owner != node:
        raise PermissionDenied(
            f"the mount does not belong to node {node}", todo="Use the certificate of the mount's node"
        )
