"""The gRPC service of the volume host, which the CSI node plugins and the CLI call.

In the replies, `pid` and `version` are those of the data process, and `takeovers` counts how often it was replaced
after it died. An *upgrade* replaces a running one, and its `stall` is the time in which no process read requests.
"""

import asyncio
import os
from typing import Any

from curve_storage import __version__
from curve_storage.errors import CurveError, InvalidArgument, PermissionDenied, Unavailable
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.volumehost.block.attachment import Attachment
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.state import Backend
from curve_storage.volumehost.supervisor.supervised import Health, UpgradeResult

_BACKENDS = {pb.BACKEND_LOOP: Backend.LOOP, pb.BACKEND_NBD: Backend.NBD}
_HEALTH = {
    Health.HEALTHY: pb.HEALTH_HEALTHY,
    Health.STALLED: pb.HEALTH_STALLED,
    Health.FENCED: pb.HEALTH_FENCED,
    Health.FAILED: pb.HEALTH_FAILED,
    Health.BROKEN: pb.HEALTH_BROKEN,
}


def _fill_upgrade_result(one: pb.UpgradeReply.One, outcome: UpgradeResult | CurveError) -> None:
    if isinstance(outcome, UpgradeResult):
        one.old_pid = outcome.old_pid
        one.new_pid = outcome.new_pid
        one.stall_ms = round(outcome.stall * 1000)
    else:
        one.error = str(outcome)


def _describe_mount(mount: FileMount) -> pb.Mount:
    state = mount.state
    process = mount.process
    condition, message = mount.condition()
    return pb.Mount(
        id=state.id,
        filesystem=state.filesystem,
        path=state.path,
        read_only=state.read_only,
        pid=process.pid if process is not None and process.alive else 0,
        takeovers=state.takeovers,
        version=mount.report.version,
        health=_HEALTH[condition],
        message=message,
    )


def _require_root(operation: str, remedy: str) -> None:
    if os.geteuid() != 0:
        raise PermissionDenied(f"{operation} needs root, and the volume host runs as another user", todo=remedy)


class VolumeHostService(volumehost_pb2_grpc.VolumeHostServicer):
    """Translates between the protobuf messages and the operations of `VolumeHost`."""

    def __init__(self, host: VolumeHost) -> None:
        self._host = host

    async def Attach(self, request: pb.AttachRequest, context: Any) -> pb.AttachReply:
        if not request.volume_id:
            raise InvalidArgument("the request has no volume ID")
        backend = _BACKENDS.get(request.backend)
        if backend is None:
            raise InvalidArgument(f"unknown attachment backend {request.backend}")
        if backend is Backend.LOOP:
            _require_root("creating a block device", "Attach the volume with --nbd, or run the volume host as root")
        attachment = await self._host.attach(
            request.volume_id,
            request.path,
            request.epoch,
            backend,
            read_only=request.read_only,
            shared=request.shared,
            zone=request.zone,
        )
        return pb.AttachReply(attachment=await self._describe(attachment))

    async def Detach(self, request: pb.DetachRequest, context: Any) -> pb.Empty:
        await self._host.detach(request.volume_id, force=request.force)
        return pb.Empty()

    async def Acquire(self, request: pb.AcquireRequest, context: Any) -> pb.Empty:
        # This call makes this node the writer of a shared volume. The RPC server lets a call finish even if its caller
        # gives up, but this one must be cancelled: another node may be made the writer next, and a late completion
        # would take the volume from it.
        task = asyncio.create_task(self._host.acquire(request.volume_id))
        context.add_done_callback(lambda _context: task.cancel())
        await task
        return pb.Empty()

    async def Resize(self, request: pb.ResizeRequest, context: Any) -> pb.AttachReply:
        attachment = await self._host.resize(request.volume_id, request.size)
        return pb.AttachReply(attachment=await self._describe(attachment))

    async def Upgrade(self, request: pb.UpgradeRequest, context: Any) -> pb.UpgradeReply:
        reply = pb.UpgradeReply()
        for volume_id, outcome in await self._host.upgrade(request.volume_id):
            _fill_upgrade_result(reply.upgraded.add(volume_id=volume_id), outcome)
        return reply

    async def MountFilesystem(self, request: pb.MountRequest, context: Any) -> pb.Mount:
        _require_root("mounting a file system", "Run the volume host, or the playground, as root")
        return _describe_mount(await self._host.mount(request.filesystem, request.path, read_only=request.read_only))

    async def UnmountFilesystem(self, request: pb.UnmountRequest, context: Any) -> pb.Empty:
        await self._host.unmount(request.path, force=request.force)
        return pb.Empty()

    async def ListMounts(self, request: pb.ListRequest, context: Any) -> pb.ListMountsReply:
        return pb.ListMountsReply(
            mounts=sorted(map(_describe_mount, self._host.mounts.by_id.values()), key=lambda one: one.path)
        )

    async def UpgradeMounts(self, request: pb.Empty, context: Any) -> pb.UpgradeReply:
        reply = pb.UpgradeReply()
        for mount, outcome in await self._host.upgrade_mounts():
            _fill_upgrade_result(reply.upgraded.add(path=mount.state.path), outcome)
        return reply

    async def List(self, request: pb.ListRequest, context: Any) -> pb.ListReply:
        reply = pb.ListReply()
        for attachment in sorted(self._host.attachments.values(), key=lambda found: found.volume_id):
            reply.attachments.append(await self._describe(attachment))
        return reply

    async def Info(self, request: pb.InfoRequest, context: Any) -> pb.InfoReply:
        return pb.InfoReply(node=self._host.config.node, version=__version__)

    async def _describe(self, attachment: Attachment) -> pb.Attachment:
        state = attachment.state
        report = attachment.report
        condition, message = attachment.condition()
        process = attachment.process
        described = pb.Attachment(
            volume_id=state.volume_id,
            path=attachment.path,
            epoch=state.epoch,
            backend=pb.BACKEND_NBD if state.backend is Backend.NBD else pb.BACKEND_LOOP,
            read_only=state.read_only,
            shared=state.shared,
            size=state.size,
            pid=process.pid if process is not None and process.alive else 0,
            takeovers=state.takeovers,
            version=report.version,
            health=_HEALTH[condition],
            message=message,
            # These say why the data process is not fully protected against memory pressure.
            warnings=report.unprotected,
        )
        if state.backend is Backend.NBD:
            described.nbd_socket = str(attachment.nbd_socket)
        else:
            described.backing_file = str(attachment.file)
            try:
                device = await attachment.loop_device()
                described.device = str(device.path) if device is not None else ""
            except Unavailable as error:
                # One volume must not keep the others from being listed.
                described.health = pb.HEALTH_STALLED
                described.message = error.what
        return described
