"""The MDS calls of the block controller: create, find, attach, extend, limit, list and delete volumes.

The MDS (metadata service) knows a volume by a number and a path, and Kubernetes by its CSI volume ID. `volume_id`
converts between them.
"""

import math

from curve_csi.block import volume_id
from curve_csi.block.volume_id import VolumeId
from curve_csi.snapshots.barrier import Barrier
from curve_csi.spec.labels import CREATOR_LABEL, SOURCE_LABEL
from curve_storage.client.backups import BackupClient
from curve_storage.clock import SystemClock
from curve_storage.errors import AlreadyExists, InvalidArgument, NotFound
from curve_storage.model import volume_properties
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles
from curve_storage.units import format_size

MDS_TIMEOUT = 25.0
"""Timeout in seconds for each MDS call."""
NAME_LABEL = "csi.name"
FILESYSTEM_LABEL = "csi.fstype"


def check_compatible(found: mds.Volume, wanted: mds.CreateVolumeRequest, limit: int) -> None:
    """Raise AlreadyExists if an existing volume does not match the request to create it.

    The size, pool, encryption, source and properties are compared. A size `limit` of 0 means none.
    """
    source = found.labels.get(SOURCE_LABEL)
    fits = found.size >= wanted.size and (not limit or found.size <= limit) and found.encrypted == wanted.encrypted
    if not fits or wanted.pool not in ("", found.pool) or source != wanted.labels.get(SOURCE_LABEL):
        raise AlreadyExists(
            f"{'an encrypted' if found.encrypted else 'a'} volume of this name exists with {format_size(found.size)} "
            f"in pool {found.pool}, and was created {f'from {source}' if source else 'empty'}",
            where=wanted.labels[NAME_LABEL],
            todo="Choose another name, or delete that volume first",
        )
    if source:
        # The volume has the properties of its source, whichever the request names.
        return
    present = volume_properties.from_reply(found.properties)
    if differences := present.describe_differences(volume_properties.parse(wanted.properties)):
        raise AlreadyExists(
            f"a volume of this name exists with {' and '.join(differences)}",
            where=wanted.labels[NAME_LABEL],
            todo="Choose another name, or delete that volume first",
        )


class BlockBackend:
    """Manages block volumes at the MDS by their CSI volume IDs. IDs of another cluster raise NotFound."""

    def __init__(self, client: MdsClient, driver: str, tls: TlsFiles | None = None) -> None:
        self.backups = BackupClient(client, tls, deadline=MDS_TIMEOUT)
        self._clock = SystemClock()
        # This collects the requests for VolumeSnapshots that are to be taken at one instant.
        self.barrier = Barrier(self._clock)
        self.client = client
        self.driver = driver
        self._cluster_id = ""
        self._pools: dict[str, mds.Pool] = {}
        self._pools_listed = -math.inf

    async def cluster_id(self) -> str:
        """Return the cluster's ID, which is fetched once and then cached."""
        if not self._cluster_id:
            status = await self.client.admin.GetStatus(mds.Empty(), timeout=MDS_TIMEOUT)
            self._cluster_id = status.cluster_id
        return self._cluster_id

    async def id_of(self, volume: mds.Volume) -> VolumeId:
        return volume_id.create(await self.cluster_id(), volume.pool or DEFAULT_POOL, volume.id)

    async def get(self, csi_id: str) -> mds.Volume:
        """Return the volume with this CSI volume ID.

        Raises:
            InvalidArgument: The ID is empty.
            NotFound: The volume does not exist, is in the trash, or belongs to another cluster.
        """
        parsed = volume_id.parse(csi_id)
        if parsed.cluster != await self.cluster_id():
            raise NotFound(
                f"the volume belongs to cluster {parsed.cluster}, which this driver does not serve",
                where=csi_id,
                todo="Use the driver of that cluster",
            )
        reply = await self.client.namespace.GetVolume(
            mds.GetVolumeRequest(volume=mds.VolumeRef(id=parsed.number)), timeout=MDS_TIMEOUT
        )
        if reply.volume.deleted_ms:
            raise NotFound("the volume is in the trash", where=csi_id, todo="Restore it with `curve volume recover`")
        return reply.volume

    async def get_by_path(self, path: str) -> mds.Volume:
        request = mds.GetVolumeRequest(volume=mds.VolumeRef(path=path))
        return (await self.client.namespace.GetVolume(request, timeout=MDS_TIMEOUT)).volume

    def describe_new(
        self,
        name: str,
        size: int,
        *,
        pool: str,
        owner: str,
        labels: dict[str, str],
        throttle: mds.Throttle | None = None,
        encrypted: bool = False,
        properties: VolumeProperties = volume_properties.DEFAULT,
    ) -> mds.CreateVolumeRequest:
        """Build the MDS request that creates the volume which a CSI CreateVolume request calls `name`."""
        return mds.CreateVolumeRequest(
            path=volume_id.path_for(name),
            size=size,
            owner=owner,
            pool=pool,
            labels={NAME_LABEL: name, CREATOR_LABEL: self.driver, **labels},
            throttle=throttle,
            create_parents=True,
            encrypted=encrypted,
            properties=properties.to_parameters(),
        )

    async def create(self, wanted: mds.CreateVolumeRequest, limit: int = 0) -> mds.Volume:
        """Create an empty volume, or return an existing one of that name if its size, pool and other settings match.

        `limit` is the largest size in bytes that an existing volume may have, or 0 for any.
        """
        try:
            return (await self.client.namespace.CreateVolume(wanted, timeout=MDS_TIMEOUT)).volume
        except AlreadyExists:
            found = await self.get_by_path(wanted.path)
        check_compatible(found, wanted, limit)
        return found

    async def delete(self, volume: mds.Volume, *, purge: bool) -> None:
        """Delete a volume unless it is already gone. Raises InvalidArgument if this driver did not create it.

        With `purge`, the volume bypasses the trash. Its snapshots stay usable in either case, because a VolumeSnapshot
        outlives its PVC.
        """
        if volume.labels.get(CREATOR_LABEL) != self.driver:
            raise InvalidArgument(
                f"cannot delete volume {volume.path}: it was not created by this driver",
                where=volume.path,
                todo="Delete it with `curve volume delete`",
            )
        try:
            await self.client.namespace.DeleteVolume(
                mds.DeleteVolumeRequest(volume=mds.VolumeRef(id=volume.id), force=purge, keep_snapshots=True),
                timeout=MDS_TIMEOUT,
            )
        except NotFound:
            return

    async def attach(
        self, volume: mds.Volume, node: str, read_only: bool, sharing: mds.Sharing.ValueType
    ) -> mds.AttachVolumeReply:
        return await self.client.namespace.AttachVolume(
            mds.AttachVolumeRequest(
                volume=mds.VolumeRef(id=volume.id),
                holder=holder_messages.for_node(node),
                read_only=read_only,
                by=self.driver,
                sharing=sharing,
            ),
            timeout=MDS_TIMEOUT,
        )

    async def release(self, csi_id: str, node: str) -> None:
        """Release a volume from a node, or from any if `node` is empty.

        This also succeeds if the volume is unknown or not attached to that node.
        """
        holder = holder_messages.for_node(node) if node else None
        try:
            volume = await self.get(csi_id)
            await self.client.namespace.ReleaseVolume(
                mds.ReleaseVolumeRequest(volume=mds.VolumeRef(id=volume.id), holder=holder), timeout=MDS_TIMEOUT
            )
        except NotFound:
            return

    async def extend(self, volume: mds.Volume, size: int) -> mds.Volume:
        reply = await self.client.namespace.ExtendVolume(
            mds.ExtendVolumeRequest(volume=mds.VolumeRef(id=volume.id), size=size), timeout=MDS_TIMEOUT
        )
        return reply.volume

    async def set_limits(self, volume: mds.Volume, throttle: mds.Throttle) -> None:
        """Set both I/O limits of a volume. A node that uses it applies them when it next renews its session."""
        await self.client.namespace.UpdateVolume(
            mds.UpdateVolumeRequest(volume=mds.VolumeRef(id=volume.id), throttle=throttle), timeout=MDS_TIMEOUT
        )

    async def list_page(self, limit: int, after: str) -> tuple[list[mds.Volume], str]:
        """Return the driver's volumes whose paths sort after `after`, and the last path if more follow, else ''."""
        try:
            reply = await self.client.namespace.ListDirectory(
                mds.ListDirectoryRequest(path=volume_id.DIRECTORY, limit=limit, start_after=after), timeout=MDS_TIMEOUT
            )
        except NotFound:
            return [], ""
        volumes = [entry for entry in reply.entries if not entry.directory]
        return volumes, reply.entries[-1].path if reply.more else ""

    async def pools(self, max_age: float = 0.0) -> dict[str, mds.Pool]:
        """Return the block pools by name, as the MDS has listed them at most `max_age` seconds ago."""
        if self._clock.monotonic() - self._pools_listed >= max_age:
            reply = await self.client.topology.ListPools(mds.Empty(), timeout=MDS_TIMEOUT)
            self._pools = {each.name: each for each in reply.pools if each.kind == mds.POOL_KIND_BLOCK}
            self._pools_listed = self._clock.monotonic()
        return self._pools

    async def health(self) -> mds.StatusReply:
        return await self.client.admin.GetStatus(mds.Empty(), timeout=MDS_TIMEOUT)
