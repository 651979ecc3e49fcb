"""The controller's view of the cluster: trees, and file systems that belong to one claim."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from curve_csi.fs import volume_id
from curve_csi.fs.parameters import Parameters, default_max_files
from curve_csi.fs.volume_id import VolumeId
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, CurveError, FailedPrecondition, InUse, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry import logs
from curve_storage.units import format_size

DEADLINE = 25.0
_LAST_MOUNT = 15.0
"""Seconds that a deletion waits for mounts which are ending: an unpublish does not."""
_AGAIN = 0.2
_COLLECT_EVERY = 60.0
log = logs.get("curve_csi.files")


class FilesBackend:
    """Sizes are quotas in bytes, 0 for none. Every method may be repeated after it was cut short."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._id = ""

    async def health(self) -> mds.StatusReply:
        return await self._cluster.mds.admin.GetStatus(mds.Empty(), timeout=DEADLINE)

    async def cluster_id(self) -> str:
        self._id = self._id or (await self.health()).cluster_id
        return self._id

    async def _here(self, text: str) -> VolumeId:
        volume = volume_id.parse(text)
        if volume.cluster and volume.cluster != await self.cluster_id():
            raise NotFound(
                f"the volume belongs to cluster {volume.cluster}", where=text, todo="Ask the driver of that cluster"
            )
        return volume

    async def size(self, text: str) -> int:
        """Raises InvalidArgument (an empty id), NotFound."""
        volume = await self._here(text)
        if not volume.tree:
            return (await lifecycle.usage(self._cluster, volume.filesystem)).most_bytes
        return (await quotas.usage(self._cluster, volume.filesystem, volume.tree)).most_bytes

    async def create(self, volume: VolumeId, chosen: Parameters, size: int, limit: int) -> int:
        """Its size. Raises AlreadyExists when it is there with one outside the range; FailedPrecondition."""
        cluster = self._cluster
        try:
            model = await cluster.mds.filesystems.Administer(pb.NameRequest(name=chosen.filesystem), timeout=DEADLINE)
        except NotFound as error:  # to the provisioner that code means a missing snapshot
            raise FailedPrecondition(
                f"there is no file system {chosen.filesystem}",
                where="parameters.filesystem",
                todo="See `kubectl get curvefilesystems -A`; the claim is bound when it is there",
            ) from error
        if chosen.dedicated:
            await lifecycle.create(
                cluster, volume.filesystem, store=model.filesystem.store, options=model.store_options,
                poolset=chosen.poolset,
            )  # fmt: skip
        files = default_max_files(size) if chosen.most_files is None else chosen.most_files
        usage = await quotas.create(cluster, volume.filesystem, volume.tree, most_bytes=size, most_files=files)
        if usage.most_bytes < size or 0 < limit < usage.most_bytes:
            raise AlreadyExists(
                f"a volume of this name exists with {format_size(usage.most_bytes)}",
                where=str(volume),
                todo="Choose another name, or delete that volume first",
            )
        return usage.most_bytes

    async def grow(self, text: str, size: int) -> int:
        """Its size, which never shrinks. Raises NotFound; InvalidArgument for a whole file system."""
        volume, present = await self._here(text), await self.size(text)
        if not volume.tree:
            raise InvalidArgument("the volume is a whole file system", where=text, todo="Use `curve fs quota`")
        if 0 < present < size:
            # The request has no StorageClass parameters, so a default limit is recognized by its value.
            usage = await quotas.usage(self._cluster, volume.filesystem, volume.tree)
            files = default_max_files(size) if usage.most_files == default_max_files(present) else None
            await quotas.set_quota(self._cluster, volume.filesystem, volume.tree, most_bytes=size, most_files=files)
        return max(present, size)

    async def delete(self, text: str) -> None:
        """With all that it holds; one that is not there is success. Raises InvalidArgument for one that the driver has
        not made, InUse while a file system of its own is mounted."""
        with suppress(NotFound):
            volume = await self._here(text)
            if not volume.cluster:
                raise InvalidArgument(
                    "the volume was not made by this driver", where=text, todo="Give it the reclaim policy Retain"
                )
            if volume.dedicated:
                await self._delete_filesystem(volume.filesystem)
            else:
                await quotas.delete(self._cluster, volume.filesystem, volume.tree)

    async def _delete_filesystem(self, name: str) -> None:
        clock = self._cluster.clock
        end = clock.monotonic() + _LAST_MOUNT
        while True:
            try:
                return await lifecycle.delete(self._cluster, name)
            except InUse:
                if clock.monotonic() > end:
                    raise
            await asyncio.sleep(_AGAIN)

    async def page(self, limit: int, after: str) -> tuple[dict[str, int], str]:
        """The sizes of trees by their ids, in the order of those, after `after`; the id to go on with, or ''. limit 0:
        all."""
        cluster, sizes = await self.cluster_id(), {}
        for filesystem in await self._ready():
            with suppress(NotFound):  # deleted since
                for name, usage in (await quotas.usages(self._cluster, filesystem)).items():
                    sizes[str(VolumeId(cluster, filesystem, name))] = usage.most_bytes
        ids = sorted(text for text in sizes if text > after)
        return {text: sizes[text] for text in ids[: limit or None]}, ids[limit - 1] if 0 < limit < len(ids) else ""

    async def _ready(self) -> list[str]:
        reply = await self._cluster.mds.filesystems.List(pb.ListRequest(), timeout=DEADLINE)
        return [each.name for each in reply.filesystems if each.status == pb.FILESYSTEM_STATUS_READY]

    async def collect(self) -> None:
        """Until cancelled: gives back the space of deleted claims and files, which else only mounts do."""
        while True:
            await asyncio.sleep(_COLLECT_EVERY)
            try:
                names = await self._ready()
            except CurveError as error:
                log.warning("the file systems cannot be listed", reason=str(error))
                continue
            for name in names:
                try:
                    await lifecycle.collect(self._cluster, name)
                except CurveError as error:
                    log.warning("space cannot be given back yet", filesystem=name, reason=str(error))
