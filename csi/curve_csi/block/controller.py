"""The CSI controller service of the block driver, which manages volumes, their attachments and their snapshots.

ControllerPublishVolume attaches a volume at the MDS, and passes the result to the node service in the publish context.
That includes the volume's fencing epoch, a number by which the storage rejects the writes of earlier attachments.

A *local* pool keeps the only copy of each volume on one node. A StorageClass names it without a node, and the MDS has a
separate pool for each node, whose name includes that node. Any other pool is *replicated*.

A *shared* volume is a raw block volume that is attached to several nodes. Its *write ownership* says how a node becomes
the one writer: automatically by writing, or by an explicit request of its pod.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from google.protobuf.wrappers_pb2 import Int64Value

from curve_csi.block import capabilities, io_limits, parameters, placement, volume_id
from curve_csi.block.backend import FILESYSTEM_LABEL, MDS_TIMEOUT, BlockBackend
from curve_csi.block.snapshots.backups import BlockBackups
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.block.snapshots.sources import VolumeSources
from curve_csi.kube.deleted_volumes import PersistentVolumeReader, labels_for_trash
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.locks import OperationLocks
from curve_csi.snapshots.catalog import SnapshotCalls
from curve_csi.spec import capacity as sizes
from curve_csi.spec import topology, validation
from curve_csi.spec.health import ClusterHealth, volume_health
from curve_csi.spec.labels import claim_labels
from curve_csi.spec.validation import require
from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    PoolFull,
    ResourceExhausted,
)
from curve_storage.model import volume_properties
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool, local_pool_name, split_pool_name
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc import holder_messages
from curve_storage.untrusted import shell_word

EPOCH = "epoch"
PATH = "path"
# This key of the publish context is "false" if the volume had no allocated space when it was attached. The node then
# need not scan it in full to prove that it is blank before formatting it.
WRITTEN = "written"
SHARED = "shared"
"""The key of the publish context that holds the kind of write ownership. It is missing unless the volume is shared."""
_CAPACITY_MAX_AGE_SECONDS = 2.0
"""The provisioner asks for the capacity of every node and class in turn. Those calls share one list of the pools."""
_UNLIMITED_BYTES = 1 << 60
_SHARING = {
    "": mds.SHARING_NONE,
    parameters.AUTOMATIC: mds.SHARING_AUTOMATIC,
    parameters.EXPLICIT: mds.SHARING_EXPLICIT,
}


def _check_properties(volume: mds.Volume, attributes: Mapping[str, str]) -> None:
    """Raise FailedPrecondition if a PersistentVolume states other properties than its volume has.

    A *property* is a setting on which the stored data depends, such as the sector size.
    """
    actual = volume_properties.from_reply(volume.properties)
    stated = volume_properties.select(attributes)
    if differences := actual.describe_differences(actual.with_parameters(stated)):
        options = " ".join(f"--property {name}={value}" for name, value in sorted(stated.items()))
        raise FailedPrecondition(
            f"cannot attach the volume: it has {' and '.join(differences)} as its PersistentVolume states",
            where=volume.path,
            todo="Correct the PersistentVolume. If a restore of the metadata has lost the volume's properties, pass "
            f"`{options}` to `curve metadata adopt`",
        )


class ControllerService(SnapshotCalls, csi_pb2_grpc.ControllerServicer):
    """Implements the CSI controller service for block volumes, with one operation per volume at a time."""

    def __init__(
        self,
        backend: BlockBackend,
        nodes: NodeDirectory,
        persistent_volumes: PersistentVolumeReader | None = None,
    ) -> None:
        super().__init__(LocalSnapshots(backend), BlockBackups(backend))
        self._persistent_volumes = persistent_volumes
        self._backend = backend
        self._nodes = nodes
        self._locks = OperationLocks()
        self._sources = VolumeSources(backend)

    async def CreateVolume(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        # This only validates the name.
        volume_id.path_for(request.name)
        capabilities.check(request.volume_capabilities)
        class_parameters = parameters.parse(request.parameters)
        # The specification gives mutable parameters precedence over those of the StorageClass.
        overrides = io_limits.parse_mutable(request.mutable_parameters)
        throttle = overrides.applied_to(class_parameters.limits.applied_to(mds.Throttle()))
        minimum = capabilities.minimum_size(request.volume_capabilities, class_parameters.filesystem)
        size = sizes.choose_size(request.capacity_range, minimum)
        validation.refuse_other_cluster(request.parameters, await self._backend.cluster_id())
        labels = {parameters.PURGE_LABEL: class_parameters.on_delete, **claim_labels(request.parameters)}
        labels.update(class_parameters.labels)
        if class_parameters.filesystem:
            labels[FILESYSTEM_LABEL] = class_parameters.filesystem
        wanted = self._backend.describe_new(
            request.name,
            size,
            pool=class_parameters.pool,
            owner=class_parameters.owner,
            labels=labels,
            throttle=throttle,
            encrypted=class_parameters.encrypted,
            properties=class_parameters.properties,
        )
        with self._locks.hold(f"name {request.name}", "CreateVolume"):
            if wanted.pool and placement.is_local(pools := await self._backend.pools(), wanted.pool):
                volume = await self._create_local(request, wanted, pools)
            else:
                volume = await self._create(request, wanted)
        csi_volume = await self._to_csi(volume)
        if request.HasField("volume_content_source"):
            csi_volume.content_source.CopyFrom(request.volume_content_source)
            # This lets the node mount the file system that the copy has, whichever type the StorageClass names.
            csi_volume.volume_context[parameters.COPIED] = "true"
        csi_volume.volume_context.update(class_parameters.context())
        # A replicated volume is usable on any node, unless its class restricts its pods to the zones that the request
        # names. A local volume is already restricted to its node by `_to_csi`.
        if class_parameters.accessibility == "zone" and not is_local_pool(volume.pool):
            requirements = request.accessibility_requirements
            named = [each.segments for each in (*requirements.requisite, *requirements.preferred)]
            csi_volume.accessible_topology.extend(csi.Topology(segments=zone) for zone in topology.zones(named))
        return csi.CreateVolumeResponse(volume=csi_volume)

    async def _create(self, request: csi.CreateVolumeRequest, wanted: mds.CreateVolumeRequest) -> mds.Volume:
        if request.HasField("volume_content_source"):
            return await self._sources.create(request.volume_content_source, wanted, request.capacity_range)
        return await self._backend.create(wanted, request.capacity_range.limit_bytes)

    async def _create_local(
        self, request: csi.CreateVolumeRequest, wanted: mds.CreateVolumeRequest, pools: placement.Pools
    ) -> mds.Volume:
        """Create a volume on the selected node, or raise PoolFull so that the scheduler selects another.

        If an earlier call has created the volume on another node, it is returned, and the pod follows it there.
        """
        placement.refuse_sharing(request.volume_capabilities)
        name = wanted.pool
        node = placement.selected_node(request.accessibility_requirements, self._backend.driver)
        # A creation that has begun must continue on its node, even if that node's pool no longer looks usable.
        is_this_controller_copying = self._sources.is_copying(wanted.path)
        existing = None
        if request.HasField("volume_content_source") and not is_this_controller_copying:
            # The copy of another controller shows as an unfinished volume under a temporary path.
            existing = await self._sources.find_local_copy(wanted.path)
        if existing is None:
            with suppress(NotFound):
                existing = await self._backend.get_by_path(wanted.path)
        if existing is not None:
            node = split_pool_name(existing.pool)[1] or node
        has_begun = is_this_controller_copying or existing is not None
        if not has_begun:
            placement.require_usable(pools, name, node)
        wanted.pool = local_pool_name(name, node)
        try:
            return await self._create(request, wanted)
        # The snapshotclone service reports a full pool with the same error as an overload, which would be retried on
        # this node forever. The bytes that the pool can still provision (`left`) tell them apart. Another node may be
        # selected only if no earlier call has created anything on this one.
        except ResourceExhausted as error:
            if not has_begun and pools[wanted.pool].left < wanted.size:
                raise PoolFull(error.what, where=error.where, todo=error.todo) from error
            raise

    async def DeleteVolume(self, request: csi.DeleteVolumeRequest, context: Any) -> csi.DeleteVolumeResponse:
        require(request.volume_id, "volume_id")
        with self._locks.hold(request.volume_id, "DeleteVolume"):
            try:
                volume = await self._backend.get(request.volume_id)
            except NotFound:
                return csi.DeleteVolumeResponse()
            purge = volume.labels.get(parameters.PURGE_LABEL) == "purge"
            # Store the description of the PersistentVolume with the volume, for a later recovery from the trash.
            if self._persistent_volumes and not purge:
                labels = await labels_for_trash(volume.labels, request.volume_id, self._persistent_volumes)
                if labels:
                    update = mds.UpdateVolumeRequest(volume=mds.VolumeRef(id=volume.id), labels=labels)
                    await self._backend.client.namespace.UpdateVolume(update, timeout=MDS_TIMEOUT)
            await self._backend.delete(volume, purge=purge)
        return csi.DeleteVolumeResponse()

    async def ControllerPublishVolume(
        self, request: csi.ControllerPublishVolumeRequest, context: Any
    ) -> csi.ControllerPublishVolumeResponse:
        require(request.volume_id, "volume_id")
        require(request.node_id, "node_id")
        capability = capabilities.check_one(request.volume_capability)
        read_only = request.readonly or capability.access_mode.mode in capabilities.READER_MODES
        ownership = ""
        if capability.access_mode.mode in capabilities.SHARED_MODES:
            ownership = parameters.write_ownership_of(request.volume_context) or parameters.AUTOMATIC
        with self._locks.hold(request.volume_id, "ControllerPublishVolume"):
            volume = await self._backend.get(request.volume_id)
            if request.volume_context.get(parameters.ENCRYPTED, "false") != "false" and not volume.encrypted:
                raise FailedPrecondition(
                    "cannot attach the volume: its PersistentVolume requires encryption, but the volume has no key",
                    where=volume.path,
                    todo="If the metadata was restored without lost disks, restore a newer backup of it that has "
                    "the key. To encrypt a plain volume, clone it into an encrypted class",
                )
            _check_properties(volume, request.volume_context)
            if not await self._nodes.exists(request.node_id):
                raise NotFound("there is no such node", where=request.node_id, todo="Check the node's name")
            placement.check_attachment(volume, request.node_id, capability)
            is_attached_here = volume.holder == holder_messages.for_node(request.node_id)
            # A repeated call must succeed, but the specification requires an error if it asks for another mode.
            if is_attached_here and volume.read_only_attach != read_only:
                raise AlreadyExists(
                    f"the volume is already attached to node {request.node_id} "
                    f"{'read-only' if volume.read_only_attach else 'for writing'}",
                    where=request.volume_id,
                    todo="Detach it first",
                )
            try:
                reply = await self._backend.attach(volume, request.node_id, read_only, _SHARING[ownership])
            except InUse as error:
                raise InUse(
                    error.what,
                    where=volume.path,
                    todo="Wait until its pods on that node have terminated, or the node is declared lost. If it "
                    f"was attached manually, run `curve volume release {shell_word(volume.path)}`",
                ) from error
        return csi.ControllerPublishVolumeResponse(
            publish_context={
                EPOCH: str(reply.epoch),
                PATH: volume.path,
                "readOnly": "true" if read_only else "false",
                # A volume that is being restored has data in its backup, even if nothing is allocated yet.
                WRITTEN: "true" if reply.volume.allocated or reply.volume.restore.task else "false",
                **({SHARED: ownership} if ownership else {}),
            }
        )

    async def ControllerUnpublishVolume(
        self, request: csi.ControllerUnpublishVolumeRequest, context: Any
    ) -> csi.ControllerUnpublishVolumeResponse:
        require(request.volume_id, "volume_id")
        with self._locks.hold(request.volume_id, "ControllerUnpublishVolume"):
            await self._backend.release(request.volume_id, request.node_id)
        return csi.ControllerUnpublishVolumeResponse()

    async def ValidateVolumeCapabilities(
        self, request: csi.ValidateVolumeCapabilitiesRequest, context: Any
    ) -> csi.ValidateVolumeCapabilitiesResponse:
        require(request.volume_id, "volume_id")
        if not request.volume_capabilities:
            raise InvalidArgument(
                "no volume capability given", where="volume_capabilities", todo="Specify the capabilities to validate"
            )
        if is_local_pool((await self._backend.get(request.volume_id)).pool):
            try:
                placement.refuse_sharing(request.volume_capabilities)
            except InvalidArgument as refusal:
                return csi.ValidateVolumeCapabilitiesResponse(message=refusal.what)
        for capability in request.volume_capabilities:
            reason = capabilities.unsupported_reason(capability)
            if reason is not None:
                return csi.ValidateVolumeCapabilitiesResponse(message=reason)
        io_limits.parse_mutable(request.mutable_parameters)
        confirmed = csi.ValidateVolumeCapabilitiesResponse.Confirmed(
            volume_context=request.volume_context,
            volume_capabilities=request.volume_capabilities,
            parameters=request.parameters,
            mutable_parameters=request.mutable_parameters,
        )
        return csi.ValidateVolumeCapabilitiesResponse(confirmed=confirmed)

    async def ListVolumes(self, request: csi.ListVolumesRequest, context: Any) -> csi.ListVolumesResponse:
        volumes, token = await self._page(request.max_entries, request.starting_token)
        health = ClusterHealth(await self._backend.health() if volumes else mds.StatusReply())
        reply = csi.ListVolumesResponse(next_token=token)
        for volume in volumes:
            status = csi.ListVolumesResponse.VolumeStatus(
                published_node_ids=holder_messages.list_nodes(volume),
                volume_condition=health.condition_of(volume).to_csi(),
            )
            reply.entries.append(csi.ListVolumesResponse.Entry(volume=await self._to_csi(volume), status=status))
        return reply

    async def _page(self, limit: int, token: str) -> tuple[list[mds.Volume], str]:
        volumes, last = await self._backend.list_page(
            limit, validation.page_start(limit, token, f"{volume_id.DIRECTORY}/")
        )
        return volumes, validation.page_token(last)

    async def ControllerGetVolume(
        self, request: csi.ControllerGetVolumeRequest, context: Any
    ) -> csi.ControllerGetVolumeResponse:
        volume = await self._backend.get(request.volume_id)
        condition = ClusterHealth(await self._backend.health()).condition_of(volume)
        return csi.ControllerGetVolumeResponse(
            volume=await self._to_csi(volume),
            status=csi.ControllerGetVolumeResponse.VolumeStatus(
                published_node_ids=holder_messages.list_nodes(volume),
                volume_condition=condition.to_csi(),
            ),
        )

    async def ControllerGetVolumeHealth(
        self, request: csi.ControllerGetVolumeHealthRequest, context: Any
    ) -> csi.ControllerGetVolumeHealthResponse:
        volume = await self._backend.get(request.volume_id)
        condition = ClusterHealth(await self._backend.health()).condition_of(volume)
        return csi.ControllerGetVolumeHealthResponse(volume_health=volume_health(request.volume_id, condition))

    async def ControllerListVolumeHealth(
        self, request: csi.ControllerListVolumeHealthRequest, context: Any
    ) -> csi.ControllerListVolumeHealthResponse:
        volumes, token = await self._page(request.max_entries, request.starting_token)
        reply = csi.ControllerListVolumeHealthResponse(next_token=token)
        health = ClusterHealth(await self._backend.health() if volumes else mds.StatusReply())
        for volume in volumes:
            reply.entries.append(volume_health(str(await self._backend.id_of(volume)), health.condition_of(volume)))
        return reply

    async def GetCapacity(self, request: csi.GetCapacityRequest, context: Any) -> csi.GetCapacityResponse:
        class_parameters = parameters.parse(request.parameters)
        pool = class_parameters.pool or DEFAULT_POOL
        node = request.accessible_topology.segments.get(topology.node_key(self._backend.driver), "")
        pools = await self._backend.pools(_CAPACITY_MAX_AGE_SECONDS if node else 0.0)
        usable = placement.usable_pools(pools, pool, node)
        if any(capabilities.unsupported_reason(capability) for capability in request.volume_capabilities):
            return csi.GetCapacityResponse(available_capacity=0)
        largest = max((each.largest_volume for each in usable), default=0)
        # The scheduler excludes the nodes for which `maximum_volume_size` is too small. That is wanted only for local
        # pools, whose names include a node, so `pool in pools` means a replicated one. For that, no node is better than
        # another, and only the MDS knows whether a request fits. For example, a PVC that is restored in place of a
        # deleted one takes over its space.
        if request.accessible_topology.segments and pool in pools:
            largest = _UNLIMITED_BYTES
        minimum = capabilities.minimum_size(request.volume_capabilities, class_parameters.filesystem)
        return csi.GetCapacityResponse(
            available_capacity=sum(each.left for each in usable),
            maximum_volume_size=Int64Value(value=largest),
            minimum_volume_size=Int64Value(value=minimum),
        )

    async def ControllerGetCapabilities(
        self, request: csi.ControllerGetCapabilitiesRequest, context: Any
    ) -> csi.ControllerGetCapabilitiesResponse:
        capability_type = csi.ControllerServiceCapability
        return csi.ControllerGetCapabilitiesResponse(
            capabilities=[capability_type(rpc=capability_type.RPC(type=kind)) for kind in capabilities.CONTROLLER]
        )

    async def ControllerExpandVolume(
        self, request: csi.ControllerExpandVolumeRequest, context: Any
    ) -> csi.ControllerExpandVolumeResponse:
        require(request.volume_id, "volume_id")
        if not request.HasField("capacity_range"):
            raise InvalidArgument("no capacity range given", where="capacity_range", todo="Specify the requested size")
        size = sizes.choose_size(request.capacity_range)
        with self._locks.hold(request.volume_id, "ControllerExpandVolume"):
            volume = await self._backend.get(request.volume_id)
            if volume.size < size:
                volume = await self._backend.extend(volume, size)
        return csi.ControllerExpandVolumeResponse(capacity_bytes=volume.size, node_expansion_required=True)

    async def ControllerModifyVolume(
        self, request: csi.ControllerModifyVolumeRequest, context: Any
    ) -> csi.ControllerModifyVolumeResponse:
        require(request.volume_id, "volume_id")
        limits = io_limits.parse_mutable(request.mutable_parameters)
        with self._locks.hold(request.volume_id, "ControllerModifyVolume"):
            volume = await self._backend.get(request.volume_id)
            await self._backend.set_limits(volume, limits.applied_to(volume.throttle))
        return csi.ControllerModifyVolumeResponse()

    async def _to_csi(self, volume: mds.Volume) -> csi.Volume:
        node = split_pool_name(volume.pool)[1]
        # The name of a local pool includes its node, to which the volume's pods are restricted.
        pinned = [csi.Topology(segments={topology.node_key(self._backend.driver): node})] if node else []
        return csi.Volume(
            capacity_bytes=volume.size,
            volume_id=str(await self._backend.id_of(volume)),
            volume_context={PATH: volume.path, **volume.properties},
            accessible_topology=pinned,
        )
