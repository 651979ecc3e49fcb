"""The CSI node service of the block driver: stage (attach, format, mount), publish (bind), report and resize.

It keeps no state. Everything is read from mountinfo and the volume host, so the plugin can restart at any time. An
*attachment* is the volume host's record of the block device of one volume.

The kubelet *stages* a volume once on a node, which mounts its file system at the staging path, and then *publishes* it
for each pod, which binds that mount to the pod's target path. A raw block volume (`block`) has no staged mount, and its
device node is bound instead. The *publish context* is what the controller returned when it attached the volume at the
MDS. It includes the *epoch*, a number that the MDS raises to fence the previous node.

`trim_gate` keeps the background fstrim away from a staging path while it changes. `devices` keeps each published raw
block device open, so that a pod cannot free its number and then reach another volume that gets that number.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from curve_csi.block import capabilities, filesystem, parameters, volume_id
from curve_csi.block.controller import EPOCH, SHARED
from curve_csi.block.device_holder import DeviceHolder
from curve_csi.block.staging import Stager, Staging, find_defect, list_published_targets
from curve_csi.block.trim import TrimGate
from curve_csi.host import mounts
from curve_csi.host.usage import usage_of
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.locks import OperationLocks
from curve_csi.spec import topology
from curve_csi.spec.health import HEALTHY, Condition, attachment_condition, volume_health
from curve_csi.spec.validation import refuse_unknown_attributes, require
from curve_storage.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    Internal,
    NotFound,
)
from curve_storage.proto import volumehost_pb2 as host

Mode = csi.VolumeCapability.AccessMode
USAGE_TIMEOUT = 5.0


def _is_staged(attachment: host.Attachment | None, epoch: str, staging: str, *, block: bool) -> bool:
    """Return whether a volume has a working device and, unless it is a raw block volume, a staged mount."""
    if attachment is None or not attachment.device or find_defect(attachment, epoch):
        return False
    return block or mounts.mount_at(staging) is not None


class NodeService(csi_pb2_grpc.NodeServicer):
    """Implements the CSI node service for block volumes. `max_volumes` is the scheduler's limit, or 0 for none."""

    def __init__(
        self,
        volumes: VolumeHostClient,
        nodes: NodeDirectory,
        node: str,
        driver: str,
        *,
        max_volumes: int = 0,
        local_volumes: bool = False,
    ) -> None:
        self._host = volumes
        self._nodes = nodes
        self._node = node
        self._driver = driver
        self._max_volumes = max_volumes
        self._local_volumes = local_volumes
        self._locks = OperationLocks()
        self.devices = DeviceHolder()
        self.trim_gate = TrimGate()
        self._stager = Stager(volumes, self.devices)

    async def NodeStageVolume(self, request: csi.NodeStageVolumeRequest, context: Any) -> csi.NodeStageVolumeResponse:
        require(request.volume_id, "volume_id")
        staging = require(request.staging_target_path, "staging_target_path")
        capability = capabilities.check_one(request.volume_capability)
        refuse_unknown_attributes(request.volume_context, parameters.ATTRIBUTES)
        with self._locks.hold(request.volume_id, "NodeStageVolume") as report_step:
            async with self.trim_gate.closed(staging):
                await self._stager.attach_and_stage(request, staging, capability, report_step)
        return csi.NodeStageVolumeResponse()

    async def NodeUnstageVolume(
        self, request: csi.NodeUnstageVolumeRequest, context: Any
    ) -> csi.NodeUnstageVolumeResponse:
        require(request.volume_id, "volume_id")
        staging = require(request.staging_target_path, "staging_target_path")
        with self._locks.hold(request.volume_id, "NodeUnstageVolume"):
            async with self.trim_gate.closed(staging):
                await mounts.unmount(staging)
            mounts.remove_mount_point(staging)
            try:
                number = volume_id.parse(request.volume_id).number
            except NotFound:
                return csi.NodeUnstageVolumeResponse()
            await self.devices.release(number)
            await self._host.detach(number)
        return csi.NodeUnstageVolumeResponse()

    async def NodePublishVolume(
        self, request: csi.NodePublishVolumeRequest, context: Any
    ) -> csi.NodePublishVolumeResponse:
        require(request.volume_id, "volume_id")
        target = require(request.target_path, "target_path")
        capability = capabilities.check_one(request.volume_capability)
        refuse_unknown_attributes(request.volume_context, parameters.ATTRIBUTES)
        staging = require(request.staging_target_path, "staging_target_path")
        number = volume_id.parse(request.volume_id).number
        with self._locks.hold(request.volume_id, "NodePublishVolume") as report_step:
            attachment = await self._host.find(number)
            # The kubelet stages only once while any pod on the node needs the volume. Stage it again here if its
            # attachment, device or staged mount has gone since, or if the attachment is dead. That needs the epoch.
            epoch = request.publish_context.get(EPOCH, "")
            block = capability.WhichOneof("access_type") == "block"
            if epoch and not _is_staged(attachment, epoch, staging, block=block):
                async with self.trim_gate.closed(staging):
                    attachment = await self._stager.attach_and_stage(request, staging, capability, report_step)
            if attachment is None or not attachment.device:
                raise FailedPrecondition(
                    "the volume is not staged on this node", where=request.volume_id, todo="Call NodeStageVolume first"
                )
            if not block:
                staged = mounts.mount_at(staging)
                if staged is None or staged.device_number != mounts.device_number(attachment.device):
                    raise FailedPrecondition(
                        "the volume's file system is not mounted at the staging path",
                        where=staging,
                        todo="Call NodeStageVolume first",
                    )
            source = attachment.device if block else staging
            self._check_single_writer(request, attachment, staging, target, block)
            read_only = request.readonly or capability.access_mode.mode in capabilities.READER_MODES
            await self._publish(source, target, block, read_only)
            if block:
                await self.devices.hold(number, source)
        return csi.NodePublishVolumeResponse()

    def _check_single_writer(
        self, request: Staging, attachment: host.Attachment, staging: str, target: str, block: bool
    ) -> None:
        """Raise FailedPrecondition if the volume allows one pod on this node, and is published at another target."""
        if request.volume_capability.access_mode.mode == Mode.SINGLE_NODE_SINGLE_WRITER:
            rule = "ReadWriteOncePod allows one pod at a time"
        elif request.publish_context.get(SHARED) == parameters.EXPLICIT:
            # In this mode, the storage accepts writes only from the node that last asked for ownership. The pods of a
            # node share one device, so one of them could not fence another.
            rule = "Explicit write ownership allows one pod on each node"
        else:
            return
        for other in list_published_targets(attachment, staging, block):
            # The kubelet binds a raw block device at two paths for each pod.
            is_same_pod = block and mounts.pod_of(other) == mounts.pod_of(target) != ""
            if other != os.path.normpath(target) and not is_same_pod:
                raise FailedPrecondition(
                    f"the volume is already in use by another pod, at {other}",
                    where=target,
                    todo=f"{rule}: wait for the other pod to terminate",
                )

    async def _publish(self, source: str, target: str, block: bool, read_only: bool) -> None:
        """Bind-mount the device or staging path `source` at `target`, replacing a mount of anything else."""
        present = mounts.mount_at(target)
        if present is not None:
            if block and mounts.is_block(target):
                is_up_to_date = mounts.device_number(target) == mounts.device_number(source)
            else:
                staged = mounts.mount_at(source)
                is_up_to_date = staged is not None and staged.device == present.device
            if is_up_to_date:
                return
            await mounts.unmount(target)
        if block:
            Path(target).parent.mkdir(parents=True, exist_ok=True)
            if not os.path.lexists(target):
                Path(target).touch()
        else:
            Path(target).mkdir(parents=True, exist_ok=True)
        await mounts.bind(source, target, read_only)

    async def NodeUnpublishVolume(
        self, request: csi.NodeUnpublishVolumeRequest, context: Any
    ) -> csi.NodeUnpublishVolumeResponse:
        require(request.volume_id, "volume_id")
        target = require(request.target_path, "target_path")
        with self._locks.hold(request.volume_id, "NodeUnpublishVolume"):
            await mounts.unmount(target)
            path = Path(target)
            if path.is_dir() and not path.is_symlink():
                path.rmdir()
            elif os.path.lexists(target):
                path.unlink()
            with suppress(NotFound):
                await self.devices.release_if_unpublished(volume_id.parse(request.volume_id).number)
        return csi.NodeUnpublishVolumeResponse()

    async def NodeGetVolumeStats(
        self, request: csi.NodeGetVolumeStatsRequest, context: Any
    ) -> csi.NodeGetVolumeStatsResponse:
        require(request.volume_id, "volume_id")
        path = require(request.volume_path, "volume_path")
        attachment = await self._require_attachment(request.volume_id)
        self._check_published(path, attachment)
        condition = attachment_condition(attachment)
        reply = csi.NodeGetVolumeStatsResponse()
        if mounts.is_block(path):
            reply.usage.add(total=attachment.size, unit=csi.VolumeUsage.BYTES)
        else:
            try:
                reply.usage.extend(await usage_of(path, USAGE_TIMEOUT))
            except (DeadlineExceeded, Internal) as error:
                # BROKEN means that the file system is read-only or has shut down, which `condition` already reports.
                if attachment.health != host.HEALTH_BROKEN:
                    condition = Condition(True, f"The file system does not respond: {error}", csi.INACCESSIBLE)
                # The kubelet ignores a reply without usage, including its condition.
                reply.usage.add(unit=csi.VolumeUsage.BYTES)
        reply.volume_condition.CopyFrom(condition.to_csi())
        return reply

    async def _require_attachment(self, text: str) -> host.Attachment:
        attachment = await self._host.find(volume_id.parse(text).number)
        if attachment is None:
            raise NotFound("the volume is not attached to this node", where=text, todo="Stage it first")
        return attachment

    def _check_published(self, path: str, attachment: host.Attachment) -> None:
        """Raise NotFound unless this attachment's device or file system is mounted at `path`."""
        mount = mounts.mount_at(path)
        if mount is None:
            raise NotFound("nothing is mounted at this path", where=path, todo="Publish the volume first")
        number = mounts.device_number(path) if mounts.is_block(path) else mount.device_number
        if attachment.device and number != mounts.device_number(attachment.device):
            raise NotFound("another volume is mounted at this path", where=path, todo="Pass the path of this volume")

    async def NodeGetVolumeHealth(
        self, request: csi.NodeGetVolumeHealthRequest, context: Any
    ) -> csi.NodeGetVolumeHealthResponse:
        require(request.volume_id, "volume_id")
        attachment = await self._require_attachment(request.volume_id)
        path = request.volume_publish_path
        if path:
            self._check_published(path, attachment)
        condition = attachment_condition(attachment)
        if path and condition == HEALTHY and not mounts.is_block(path):
            try:
                await usage_of(path, USAGE_TIMEOUT)
            except (DeadlineExceeded, Internal) as error:
                condition = Condition(True, f"The file system does not respond: {error}", csi.INACCESSIBLE)
        return csi.NodeGetVolumeHealthResponse(volume_health=volume_health(request.volume_id, condition))

    async def NodeExpandVolume(
        self, request: csi.NodeExpandVolumeRequest, context: Any
    ) -> csi.NodeExpandVolumeResponse:
        require(request.volume_id, "volume_id")
        path = require(request.volume_path, "volume_path")
        with self._locks.hold(request.volume_id, "NodeExpandVolume"):
            attachment = await self._require_attachment(request.volume_id)
            if not os.path.exists(path):
                raise NotFound("there is no such path", where=path, todo="Pass the path of the published volume")
            required_bytes = request.capacity_range.required_bytes
            attachment = await self._host.resize(attachment.volume_id, required_bytes)
            # The device has grown. Grow its file system too, unless it is a raw block volume or mounted read-only.
            mount = mounts.mount_at(path) or mounts.mount_at(request.staging_target_path or path)
            if not mounts.is_block(path) and mount is not None:
                if mount.device_number != mounts.device_number(attachment.device):
                    raise NotFound(
                        "another volume is mounted at this path", where=path, todo="Pass the path of this volume"
                    )
                if not mount.read_only:
                    await filesystem.grow(attachment.device, str(mount.target), mount.filesystem)
        return csi.NodeExpandVolumeResponse(capacity_bytes=attachment.size)

    async def NodeGetCapabilities(
        self, request: csi.NodeGetCapabilitiesRequest, context: Any
    ) -> csi.NodeGetCapabilitiesResponse:
        capability_type = csi.NodeServiceCapability
        return csi.NodeGetCapabilitiesResponse(
            capabilities=[capability_type(rpc=capability_type.RPC(type=kind)) for kind in capabilities.NODE]
        )

    async def NodeGetInfo(self, request: csi.NodeGetInfoRequest, context: Any) -> csi.NodeGetInfoResponse:
        labels = await self._nodes.labels(self._node)
        # The kubelet calls this whenever the plugin registers, which it does after a start and after a change of zone.
        self._stager.zone = labels.get(topology.ZONE, "")
        named = topology.segments(labels, self._driver, self._node if self._local_volumes else "")
        return csi.NodeGetInfoResponse(
            node_id=self._node,
            max_volumes_per_node=self._max_volumes,
            accessible_topology=csi.Topology(segments=named),
        )
