"""Stage a block volume on this node: attach it, and mount its file system at the staging path.

An *attachment* is the volume host's record of the block device of one volume. It is *dead* if its file system is
broken, its process has failed, or it was fenced. The MDS raises a volume's *epoch* when it attaches the volume to
another node, and the storage then rejects the writes of devices with an older one. The *publish context* is what the
controller returned when it attached the volume at the MDS, including the epoch.

A raw block volume (`block`) is only attached. `devices` keeps those devices open that pods use.

An unmounted staging path is removed, even if it is created again at once. That makes the kernel drop the copies of the
mount in other mount namespaces, which would keep the device busy. An error is *final* if its gRPC code tells the
kubelet that the call has left nothing behind to clean up.
"""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from curve_csi.block import blank_check, capabilities, filesystem, parameters, volume_id
from curve_csi.block.controller import EPOCH, SHARED, WRITTEN
from curve_csi.block.device_holder import DeviceHolder
from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import (
    CurveError,
    FailedPrecondition,
    Unavailable,
)
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.telemetry import logs

log = logs.get("curve_csi.block.node")
Staging = csi.NodeStageVolumeRequest | csi.NodePublishVolumeRequest


async def run_cleanup(step: Awaitable[None], where: str) -> None:
    """Run a cleanup step, and only log its failure, so that it does not mask the original error."""
    try:
        await step
    except Exception as error:
        log.warning("a cleanup step failed while staging a volume; continuing", volume=where, reason=str(error))


def find_defect(attachment: host.Attachment, epoch: str) -> str:
    """Return why this node's attachment of a volume must be replaced before another pod uses it, or ''.

    An attachment with an older fencing epoch than the `epoch` of the publish context counts as fenced, because an idle
    device learns that only after some seconds.
    """
    # An attachment with epoch 0 was made without naming an epoch, so there is nothing to compare.
    if attachment.health == host.HEALTH_FENCED or (epoch.isdigit() and int(epoch) > attachment.epoch > 0):
        return "was fenced"
    return "is broken" if attachment.health in (host.HEALTH_BROKEN, host.HEALTH_FAILED) else ""


def list_published_targets(attachment: host.Attachment, staging: str, block: bool) -> list[str]:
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


class Stager:
    """Stages volumes. It keeps no state, so a call can be repeated after a restart of the plugin."""

    def __init__(self, volumes: VolumeHostClient, devices: DeviceHolder) -> None:
        self._host = volumes
        self._devices = devices
        self.zone = ""
        """The zone of this node, in which the reads of its volumes stay if possible."""

    async def attach_and_stage(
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
        if (old := await self._host.find(number)) is not None and (defect := find_defect(old, epoch)):
            await self._remove_dead(old, defect, staging, request.volume_id, block=block)
        attachment = await self._host.attach(number, int(epoch), read_only, shared, self.zone)
        if not block:
            try:
                await self._stage(attachment, staging, capability, request, report_step)
            except BaseException as error:
                # Detach after any failure, because the kubelet never unstages a volume after a final error. A volume
                # that an earlier call has mounted keeps its device.
                if mounts.mount_at(staging) is None:
                    await self._detach_unusable(number, error, request.volume_id)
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

    async def _remove_dead(self, old: host.Attachment, defect: str, staging: str, csi_id: str, *, block: bool) -> None:
        """Unmount and detach a dead attachment, or raise Unavailable while a pod still has it."""
        if users := list_published_targets(old, staging, block):
            raise Unavailable(
                f"the volume {defect} on this node, and a pod still has the dead mount: {users[0]}",
                where=csi_id,
                todo="The operation is retried. Pods with a controller are recreated automatically; delete "
                "any other pod manually",
            )
        await mounts.unmount(staging)
        # This drops the mount's copies in other namespaces. A raw block volume has no mount here, and so no copies.
        if not block:
            mounts.remove_mount_point(staging)
        # Detaching fails while any container still has the old file system, which a new mount would share.
        reason_to_report = Unavailable(f"the volume {defect} on this node")
        await self._detach_unusable(volume_id.parse(csi_id).number, reason_to_report, csi_id)

    async def _detach_unusable(self, number: int, reason: BaseException, where: str) -> None:
        """Detach a volume after staging has failed, or because its attachment is dead.

        Raises:
            Unavailable: The volume is still attached. The message begins with `reason`, which says why it is unusable.
                This code makes the kubelet retry or unstage the volume.
        """
        try:
            await self._devices.release(number)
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
        # This node does not permit an online resize.
        except FailedPrecondition:
            await _grow_offline(device, staging, kind, options)
        except CurveError as error:
            _log_failed_growth(device, error)
        # The call was cancelled. Unmount, so that the next call repeats the resize.
        except BaseException:
            await run_cleanup(mounts.unmount(staging), device)
            raise


async def _grow_offline(device: str, staging: str, kind: str, options: list[str]) -> None:
    """Unmount a staged file system, grow it, and mount it again."""
    await mounts.unmount(staging)
    try:
        await filesystem.grow_unmounted(device)
    except CurveError as error:
        # An unfinished resize is noted in ext4's "last mounted on" field, so that the next call repairs it. Mounting
        # would overwrite that note.
        if await filesystem.is_resize_interrupted(device):
            raise
        _log_failed_growth(device, error)
    await mounts.mount(device, staging, kind, options)


def _log_failed_growth(device: str, error: CurveError) -> None:
    log.error(
        "failed to grow the file system to the size of its volume; it keeps its old size",
        volume=device,
        reason=str(error),
    )
