"""The CSI node service of the block driver: stage (attach, format, mount), publish (bind), report and resize.

It keeps no state. Everything is read from mountinfo and the volume host, so the plugin can restart at any time.

The volume host is the daemon on each node that serves volumes as block devices. An attachment is its record of one such
device. An attachment is dead if its file system is broken, its process has failed, or it was fenced: the volume has got
a newer epoch, so the storage rejects the writes of this device.

The kubelet *stages* a volume once on a node, which mounts its file system at the staging path, and then *publishes* it
for each pod, which binds that mount to the pod's target path. A raw block volume (`block`) has no staged mount, and its
device node is bound instead. The *publish context* is what the controller returned when it attached the volume at the
MDS, including the epoch. `trim_gate` keeps the background fstrim away from a staging path while it changes.

The *epoch* is a number that the MDS raises when it attaches the volume to another node. `devices` keeps each published
raw block device open, so that a pod cannot free its number and then reach another volume that gets that number.

An unmounted staging path is removed, even if it is created again at once. That makes the kernel drop the copies of the
mount in other mount namespaces, which would keep the device busy. An error is *final* if its gRPC code tells the
kubelet that the call has left nothing behind to clean up.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from curve_csi.block import blank_check, capabilities, filesystem, parameters, volume_id
from curve_csi.block.controller import EPOCH, SHARED, WRITTEN
from curve_csi.block.device_holder import DeviceHolder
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
    CurveError,
    DeadlineExceeded,
    FailedPrecondition,
    Internal,
    NotFound,
    Unavailable,
)
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.telemetry import logs

log = logs.get("curve_csi.block.node")
Mode = csi.VolumeCapability.AccessMode
Staging = csi.NodeStageVolumeRequest | csi.NodePublishVolumeRequest
USAGE_TIMEOUT = 5.0


async def run_cleanup(step: Awaitable[None], where: str) -> None:
    """Run a cleanup step, and only log its failure, so that it does not mask the original error."""
    try:
        await step
    except Exception as error:
        log.warning("a cleanup step failed while staging a volume; continuing", volume=where, reason=str(error))


def _find_defect(attachment: host.Attachment, epoch: str) -> str:
    """Return why this node's attachment of a volume must be replaced before another pod uses it, or ''.

    An attachment with an older fencing epoch than the `epoch` of the publish context counts as fenced, because an idle
    device learns that only after some seconds.
    """
    # An attachment with epoch 0 was made without naming an epoch, so there is nothing to compare.
    if attachment.health == host.HEALTH_FENCED or (epoch.isdigit() and int(epoch) > attachment.epoch > 0):
        return "was fenced"
    return "is broken" if attachment.health in (host.HEALTH_BROKEN, host.HEALTH_FAILED) else ""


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

    async def NodeStageVolume(self, request: csi.NodeStageVolumeRequest, context: Any) -> csi.NodeStageVolumeResponse:
        require(request.volume_id, "volume_id")
        staging = require(request.staging_target_path, "staging_target_path")
        capability = capabilities.check_one(request.volume_capability)
        refuse_unknown_attributes(request.volume_context, parameters.ATTRIBUTES)
        with self._locks.hold(request.volume_id, "NodeStageVolume") as report_step:
            async with self.trim_gate.closed(staging):
                await self._attach_and_stage(request, staging, capability, report_step)
        return csi.NodeStageVolumeResponse()

    async def _attach_and_stage(
        self, request: Staging, staging: str, capability: csi.VolumeCapability, report_step: Callable[[str], None]
    ) -> host.Attachment:
        """Attach the volume and mount its file system at the staging path, replacing a dead attachment first."""
        number = volume_id.parse(request.volume_id).number
        epoch = request.publish_context.get(EPOCH, "")
        if not epoch.isdigit():
            raise FailedPrecondition(
                "the publish context has no epoch", where=request.volume_id, todo="Attach the volume to this node first"
            )
        read_only = request.publish_context.get("readOnly") == "true"
        block = capability.WhichOneof("access_type") == "block"
        shared = SHARED in request.publish_context
        if shared and not block:
            raise FailedPrecondition(
                "cannot mount a file system on a volume that is shared between nodes",
                where=request.volume_id,
                todo="Use `volumeMode: Block`",
            )
        if (old := await self._host.find(number)) is not None and (defect := _find_defect(old, epoch)):
            if users := self._published_targets(old, staging, block):
                raise Unavailable(
                    f"the volume {defect} on this node, and a pod still has the dead mount: {users[0]}",
                    where=request.volume_id,
                    todo="The operation is retried. Pods with a controller are recreated automatically; delete "
                    "any other pod manually",
                )
            await mounts.unmount(staging)
            if not block:
                mounts.remove_mount_point(staging)
            # This fails while any container still has the old file system, which a new mount would share.
            await self._detach_after_failure(
                number, Unavailable(f"the volume {defect} on this node"), request.volume_id
            )
        attachment = await self._host.attach(number, int(epoch), read_only, shared)
        if not block:
            try:
                await self._stage(attachment, staging, capability, request, report_step)
            except BaseException as error:
                # Detach after any failure, because the kubelet never unstages a volume after a final error. A volume
                # that an earlier call has mounted keeps its device.
                if mounts.mount_at(staging) is None:
                    await self._detach_after_failure(number, error, request.volume_id)
                # Unavailable is not a final error, so the kubelet retries or unstages the volume that stays mounted.
                elif isinstance(error, Exception):
                    raise Unavailable(
                        f"{error} (and the volume is still mounted)",
                        where=staging,
                        todo="The operation is retried automatically",
                    ) from error
                raise
        elif not read_only:
            # Before mkfs, the driver writes a marker to the device that allows an interrupted mkfs to be repeated. The
            # volume now gets raw data instead, so the marker is obsolete.
            await run_cleanup(blank_check.remove_marker(attachment.device), request.volume_id)
        return attachment

    async def _detach_after_failure(self, number: int, reason: BaseException, where: str) -> None:
        """Detach a volume after staging has failed, or because its attachment is dead.

        Raises:
            Unavailable: The volume is still attached. This code makes the kubelet retry or unstage the volume.
        """
        try:
            await self.devices.release(number)
            await self._host.detach(number)
        except Exception as error:
            log.warning(
                "failed to detach an unusable volume; it is still attached",
                volume=where,
                reason=str(error),
            )
            # A cancellation is no Exception, and must not be replaced by another error.
            if isinstance(reason, Exception):
                raise Unavailable(
                    f"{reason} (and the volume is still attached: {error})",
                    where=where,
                    todo="The operation is retried automatically",
                ) from reason

    async def _stage(
        self,
        attachment: host.Attachment,
        staging: str,
        capability: csi.VolumeCapability,
        request: Staging,
        report_step: Callable[[str], None],
    ) -> None:
        """Mount the device at the staging path unless it is already there. It is formatted or checked first."""
        attributes = request.volume_context
        read_only = request.publish_context.get("readOnly") == "true"
        kind = capabilities.filesystem(capability, parameters.filesystem_of(attributes))
        device = attachment.device
        present = mounts.mount_at(staging)
        if present is not None and present.device_number == mounts.device_number(device):
            return
        if present is not None:
            # This mount belongs to a device that no longer exists, because the node was rebooted or fenced.
            await mounts.unmount(staging)
            mounts.remove_mount_point(staging)
        Path(staging).mkdir(parents=True, exist_ok=True)
        kind = await filesystem.prepare(
            device,
            kind,
            attributes.get("mkfsOptions", ""),
            read_only=read_only,
            # A volume that has never been written need not be scanned in full to prove that it is blank.
            written=request.publish_context.get(WRITTEN) != "false",
            # Insist on the type only if it was requested, and not for a copy, which has the file system of its source.
            strict=bool(capability.mount.fs_type) and parameters.COPIED not in attributes,
            report_step=report_step,
        )
        options = list(capability.mount.mount_flags)
        if kind == "xfs":
            # This allows copies of a volume, which share a UUID, to be mounted on the same node.
            options.append("nouuid")
        report_step("mounting the file system")
        if read_only:
            await mounts.mount_read_only(device, staging, kind, options)
            return
        await mounts.mount(device, staging, kind, options)
        await self._grow_staged(device, staging, kind, options, report_step)

    async def _grow_staged(
        self, device: str, staging: str, kind: str, options: list[str], report_step: Callable[[str], None]
    ) -> None:
        """Grow the file system, in case the PVC was expanded while it was not mounted.

        A failure is only logged, because the file system remains usable at its old size.
        """
        mount = mounts.mount_at(staging)
        if mount is None or mount.read_only:
            return
        report_step("growing the file system")
        try:
            await filesystem.grow(device, staging, kind)
        # If this node does not permit an online resize, resize the file system while it is unmounted.
        except FailedPrecondition:
            await mounts.unmount(staging)
            try:
                await filesystem.grow_unmounted(device)
            except CurveError as error:
                # Mounting a half-resized file system would erase the marker by which the next call repairs it.
                if await filesystem.is_resize_interrupted(device):
                    raise
                log.error(
                    "failed to grow the file system to the size of its volume; it keeps its old size",
                    volume=device,
                    reason=str(error),
                )
            await mounts.mount(device, staging, kind, options)
        except CurveError as error:
            log.error(
                "failed to grow the file system to the size of its volume; it keeps its old size",
                volume=device,
                reason=str(error),
            )
        # The call was cancelled. Unmount, so that the next call repeats the resize.
        except BaseException:
            await run_cleanup(mounts.unmount(staging), device)
            raise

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
            if epoch and (
                attachment is None
                or not attachment.device
                or _find_defect(attachment, epoch)
                or not (block or mounts.mount_at(staging))
            ):
                async with self.trim_gate.closed(staging):
                    attachment = await self._attach_and_stage(request, staging, capability, report_step)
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
        for other in self._published_targets(attachment, staging, block):
            # The kubelet binds a raw block device at two paths for each pod.
            is_same_pod = block and mounts.pod_of(other) == mounts.pod_of(target) != ""
            if other != os.path.normpath(target) and not is_same_pod:
                raise FailedPrecondition(
                    f"the volume is already in use by another pod, at {other}",
                    where=target,
                    todo=f"{rule}: wait for the other pod to terminate",
                )

    def _published_targets(self, attachment: host.Attachment, staging: str, block: bool) -> list[str]:
        """Return the paths at which the volume is published to pods."""
        if block and not attachment.device:
            return []
        if block:
            return [str(mount.target) for mount in mounts.binds_of_device(attachment.device)]
        table = mountinfo.mounts()
        staged = mountinfo.find_topmost(staging, table)
        if staged is None:
            return []
        others = {str(mount.target) for mount in mounts.same_source(staged, table)}
        return sorted(others - {os.path.normpath(staging)})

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
        named = topology.segments(labels, self._driver, self._node if self._local_volumes else "")
        return csi.NodeGetInfoResponse(
            node_id=self._node,
            max_volumes_per_node=self._max_volumes,
            accessible_topology=csi.Topology(segments=named),
        )
