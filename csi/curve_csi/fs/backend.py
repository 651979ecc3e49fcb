"""The cluster operations of the file system controller, which manage quota directories.

The volume of a shared PVC is a quota directory: a top-level directory of a Curve file system with its own limits for
bytes and files. A manually created PersistentVolume can also name a whole file system or any directory in it. Its ID
names no cluster, so an empty `VolumeId.cluster` marks a volume that the driver did not create.
"""

import errno
import os
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from curve_csi.fs import volume_id
from curve_csi.fs.parameters import Parameters, default_max_files
from curve_csi.fs.volume_id import VolumeId
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import ROOT_INO, QuotaDirectory
from curve_storage.fs.protocol.requests.directories import Lookup
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from curve_storage.units import format_size

MDS_TIMEOUT = 25.0
_NO_SUCH_NAME = (errno.ENOENT, errno.ESTALE, errno.ENAMETOOLONG)


def check_size(volume: VolumeId, size: int, required: int, limit: int) -> None:
    """Raise AlreadyExists if an existing volume's size is outside the requested range. A limit of 0 means none."""
    if size < required or 0 < limit < size:
        raise AlreadyExists(
            f"a volume of this name exists with {format_size(size)}",
            where=str(volume),
            todo="Choose another name, or delete that volume first",
        )


class FilesystemBackend:
    """Manages the storage behind shared PVCs. Every method can be repeated after an interruption.

    Sizes are quotas in bytes, where 0 means no quota.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.backups = BackupClient(cluster.mds, cluster.config.tls, deadline=MDS_TIMEOUT)
        self._id = ""

    async def health(self) -> mds.StatusReply:
        return await self.cluster.mds.admin.GetStatus(mds.Empty(), timeout=MDS_TIMEOUT)

    async def cluster_id(self) -> str:
        self._id = self._id or (await self.health()).cluster_id
        return self._id

    async def _parse_local_id(self, csi_id: str) -> VolumeId:
        """Parse a volume ID. Raises NotFound if it belongs to another cluster."""
        volume = volume_id.parse(csi_id)
        if volume.cluster and volume.cluster != await self.cluster_id():
            raise NotFound(
                f"the volume belongs to cluster {volume.cluster}, which this driver does not serve",
                where=csi_id,
                todo="Use the driver of that cluster",
            )
        return volume

    async def size(self, csi_id: str) -> int:
        """Return a volume's quota. Raises InvalidArgument for an empty ID, and NotFound for an unknown one."""
        volume = await self._parse_local_id(csi_id)
        if not volume.directory:
            return (await lifecycle.usage(self.cluster, volume.filesystem)).max_bytes
        if "/" not in volume.directory:
            try:
                return (await quotas.usage(self.cluster, volume.filesystem, volume.directory)).max_bytes
            except NotFound:
                # The driver creates only quota directories, so one of its own volumes is really missing.
                if volume.cluster:
                    raise
        # A manually created PersistentVolume can name an ordinary directory, which has no quota of its own.
        await self._require_directory(volume)
        return 0

    async def _require_directory(self, volume: VolumeId) -> None:
        """Raise NotFound unless the volume's path leads to a directory without passing a symbolic link."""
        async with lifecycle.admin_access(self.cluster, volume.filesystem) as (_, metadata):
            ino = ROOT_INO
            for name in volume.directory.split("/"):
                found = (await metadata.query(ino, Lookup(ino, os.fsencode(name)), expected=_NO_SUCH_NAME)).inode
                if found is None or not stat.S_ISDIR(found.mode):
                    raise volume.not_found_error()
                ino = found.ino

    async def create(self, volume: VolumeId, class_parameters: Parameters, size: int, limit: int) -> int:
        """Create a volume, or find the existing one, and return its size.

        Raises:
            AlreadyExists: The volume exists with a size outside the requested range.
            FailedPrecondition: The file system does not exist.
        """
        await self.require_filesystem(volume.filesystem)
        usage = await quotas.create(
            self.cluster,
            volume.filesystem,
            volume.directory,
            max_bytes=size,
            max_files=class_parameters.file_limit(size),
            mode=class_parameters.mode,
            uid=class_parameters.uid,
            gid=class_parameters.gid,
        )
        check_size(volume, usage.max_bytes, size, limit)
        return usage.max_bytes

    async def set_labels(self, volume: VolumeId, labels: dict[str, str]) -> None:
        """Add or replace labels of a volume's quota directory. Raises NotFound if it does not exist."""
        async with self.access(volume.filesystem) as metadata:
            await quotas.set_labels(metadata, await quotas.get(metadata, volume.filesystem, volume.directory), labels)

    async def require_filesystem(self, name: str) -> pb.Filesystem:
        """Return the file system that a StorageClass names. Raises FailedPrecondition if it does not exist."""
        try:
            found: pb.Filesystem = await self.cluster.mds.filesystems.Get(
                pb.NameRequest(name=name), timeout=MDS_TIMEOUT
            )
        # The provisioner would interpret NOT_FOUND as a missing snapshot.
        except NotFound as error:
            raise FailedPrecondition(
                f"there is no file system {name}",
                where="parameters.filesystem",
                todo="Check `kubectl get curvefilesystems -A`; the PVC is bound as soon as the file system exists",
            ) from error
        return found

    async def find_directory(self, volume: VolumeId) -> QuotaDirectory | None:
        """Return a volume's quota directory, or None if it has none or its file system does not exist."""
        if volume.directory and "/" not in volume.directory:
            with suppress(NotFound):
                async with self.access(volume.filesystem) as metadata:
                    return await quotas.get(metadata, volume.filesystem, volume.directory)
        return None

    async def get_source(self, csi_id: str) -> tuple[VolumeId, QuotaDirectory]:
        """Return the parsed ID and the quota directory of a volume that is to be copied.

        Raises:
            NotFound: The volume does not exist.
            InvalidArgument: The volume was provisioned manually, and is not a quota directory.
        """
        volume = await self._parse_local_id(csi_id)
        if (directory := await self.find_directory(volume)) is not None:
            return volume, directory
        # This raises NotFound unless the volume exists in another form.
        await self.size(csi_id)
        raise InvalidArgument(
            "cannot snapshot or clone the volume: it is not a top-level directory with a quota",
            where=csi_id,
            todo=f"Take a snapshot of all of {volume.filesystem} with `curve fs snapshot create`",
        )

    @asynccontextmanager
    async def access(self, filesystem: str) -> AsyncIterator[MetadataClient]:
        """Yield a client for a file system's metadata. Raises NotFound, also while it is being created or deleted."""
        async with lifecycle.admin_access(self.cluster, filesystem) as (grant, metadata):
            if grant.filesystem.status != pb.FILESYSTEM_STATUS_READY:
                raise NotFound(
                    "the file system is being created or deleted", where=filesystem, todo="See `curve fs list`"
                )
            yield metadata

    async def grow(self, csi_id: str, size: int) -> int:
        """Raise a volume's quota to `size`, and return the resulting size. A volume never shrinks.

        Raises NotFound, or InvalidArgument if the volume is a whole file system or is not at its top level.
        """
        volume = await self._parse_local_id(csi_id)
        present = await self.size(csi_id)
        if not volume.directory:
            raise InvalidArgument(
                "cannot expand the volume: it is a whole file system", where=csi_id, todo="Use `curve fs quota`"
            )
        if "/" in volume.directory:
            raise InvalidArgument(
                "cannot expand the volume: only top-level directories have a quota of their own",
                where=csi_id,
                todo="Raise the quota of the directory or file system that contains it, with `curve fs quota`",
            )
        # A volume without a quota, whose size is 0, already has room for any size and must not get a limit.
        if 0 < present < size:
            # An expansion request has no StorageClass parameters. If the file limit equals the default for the old
            # size, assume that it is the default and scale it too.
            usage = await quotas.usage(self.cluster, volume.filesystem, volume.directory)
            files = default_max_files(size) if usage.max_files == default_max_files(present) else None
            await quotas.set_quota(self.cluster, volume.filesystem, volume.directory, max_bytes=size, max_files=files)
        return max(present, size)

    async def delete(self, csi_id: str) -> None:
        """Move a volume to the trash of its file system. Deleting a missing volume succeeds.

        Raises:
            InvalidArgument: This driver did not create the volume.
        """
        with suppress(NotFound):
            volume = await self._parse_local_id(csi_id)
            if not volume.cluster:
                raise InvalidArgument(
                    "cannot delete the volume: it was not created by this driver",
                    where=csi_id,
                    todo="Set the PersistentVolume's reclaim policy to Retain",
                )
            await quotas.delete(self.cluster, volume.filesystem, volume.directory)

    async def list_page(self, limit: int, after: str) -> tuple[dict[str, int], str]:
        """Return the sizes of up to `limit` volumes (0 for all) after ID `after`, and the last ID if more follow."""
        cluster = await self.cluster_id()
        sizes = {}
        for filesystem in await self.ready_filesystems():
            # The file system may have been deleted since it was listed.
            with suppress(NotFound):
                for name, usage in (await quotas.usages(self.cluster, filesystem)).items():
                    sizes[str(VolumeId(cluster, filesystem, name))] = usage.max_bytes
        ids = sorted(csi_id for csi_id in sizes if csi_id > after)
        page = {csi_id: sizes[csi_id] for csi_id in ids[: limit or None]}
        has_more = 0 < limit < len(ids)
        return page, ids[limit - 1] if has_more else ""

    async def ready_filesystems(self) -> list[str]:
        reply = await self.cluster.mds.filesystems.List(pb.ListRequest(), timeout=MDS_TIMEOUT)
        return [each.name for each in reply.filesystems if each.status == pb.FILESYSTEM_STATUS_READY]
