"""The CSI node service of the file system driver, which bind-mounts volumes into pods (see `node_mounts`).

A *volume* here is the directory of a shared PVC, or a whole file system. The node has one FUSE mount of each file
system, from which all pods get their bind mounts. The service keeps no state, and has no staging step.
"""

import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, NoReturn

from curve_csi.fs import capabilities, fs_group, parameters, volume_id
from curve_csi.fs.node_mounts import NodeMounts, is_mount_of
from curve_csi.fs.volume_id import VolumeId
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_csi.host.usage import usage_of
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.server.locks import OperationLocks
from curve_csi.spec.health import Condition, attachment_condition, volume_health
from curve_csi.spec.validation import refuse_unknown_attributes, require
from curve_storage.errors import AlreadyExists, DeadlineExceeded, FailedPrecondition, Internal, NotFound, Unimplemented
from curve_storage.system import mountinfo
from curve_storage.system.mountinfo import Mount

USAGE_TIMEOUT = 5.0
_LOST = Condition(True, "The mount is lost: delete the pod so that it is recreated", csi.INACCESSIBLE)


class NodeService(csi_pb2_grpc.NodeServicer):
    """Implements the CSI node service for shared volumes.

    Calls are serialized by target path instead of by volume, so a pod that is waiting for the cluster does not keep
    other pods from terminating.
    """

    def __init__(self, node_mounts: NodeMounts, node: str) -> None:
        self._node_mounts = node_mounts
        self._node = node
        self._locks = OperationLocks()

    async def NodePublishVolume(
        self, request: csi.NodePublishVolumeRequest, context: Any
    ) -> csi.NodePublishVolumeResponse:
        require(request.volume_id, "volume_id")
        target = _resolved(require(request.target_path, "target_path"))
        capabilities.check([request.volume_capability])
        refuse_unknown_attributes(request.volume_context, parameters.ATTRIBUTES)
        volume = volume_id.parse(request.volume_id)
        single_writer = request.volume_capability.access_mode.mode == capabilities.Mode.SINGLE_NODE_SINGLE_WRITER
        with (
            self._locks.hold(target, "NodePublishVolume") as report_step,
            self._locks.hold(f"volume {volume}", "NodePublishVolume") if single_writer else nullcontext(),
        ):
            if single_writer:
                self._check_single_writer(volume, target)
            await self._publish(volume, target, request, report_step)
        return csi.NodePublishVolumeResponse()

    def _check_single_writer(self, volume: VolumeId, target: str) -> None:
        """Raise FailedPrecondition if a ReadWriteOncePod volume is already published at another target."""
        users = [
            str(each.target) for each in self._node_mounts.pod_mounts(mountinfo.mounts()) if is_mount_of(each, volume)
        ]
        if users and target not in users:
            raise FailedPrecondition(
                f"the volume is already in use by another pod, at {users[0]}",
                where=target,
                todo="ReadWriteOncePod allows one pod at a time: wait for the other pod to terminate",
            )

    async def _publish(
        self, volume: VolumeId, target: str, request: csi.NodePublishVolumeRequest, report_step: Callable[[str], None]
    ) -> None:
        # These are the mount options that can differ between pods: `ro` and `noexec`.
        restrictions = capabilities.restrictions(request.volume_capability, request.readonly)
        present = mounts.mount_at(target)
        if present is not None and (
            not is_mount_of(present, volume) or present.options & capabilities.RESTRICTIONS != restrictions
        ):
            raise AlreadyExists(
                "another volume is mounted at this path, or this volume with different options",
                where=target,
                todo="Unpublish that volume first",
            )
        report_step("mounting the file system")
        async with self._node_mounts.using(volume.filesystem) as mount:
            # The target is a bind of the node's current mount, so an earlier call has done all the work.
            if present is not None and present.device == mount.device:
                return
            async with self._node_mounts.open_volume(mount, volume) as source:
                if "ro" not in restrictions:
                    await self._prepare_for_writing(volume, source, request, report_step)
                # An existing bind mount at the target belongs to an earlier, dead FUSE mount, so remove it.
                await mounts.detach(target)
                os.makedirs(target, exist_ok=True)
                await self._node_mounts.bind(str(source.target), target, restrictions)

    async def _prepare_for_writing(
        self, volume: VolumeId, source: Mount, request: csi.NodePublishVolumeRequest, report_step: Callable[[str], None]
    ) -> None:
        """Exclude other nodes if the access mode requires that, and only then apply the pod's fsGroup."""
        if capabilities.allows_one_writing_node(request.volume_capability, request.volume_context):
            report_step("acquiring exclusive access to the volume")
            await self._node_mounts.exclusive.acquire(volume, source)
        if group := request.volume_capability.mount.volume_mount_group:
            report_step(f"changing the group of the volume's files to {group}")
            # A whole file system contains the volumes of other PVCs, so change only its root.
            await run(fs_group.command(int(group), root_only=not volume.directory), source.target, deadline=None)

    async def NodeUnpublishVolume(
        self, request: csi.NodeUnpublishVolumeRequest, context: Any
    ) -> csi.NodeUnpublishVolumeResponse:
        require(request.volume_id, "volume_id")
        target = _resolved(require(request.target_path, "target_path"))
        with self._locks.hold(target, "NodeUnpublishVolume"):
            await mounts.detach(target)
            mounts.remove_mount_point(target)
            with suppress(NotFound):
                await self._node_mounts.release(volume_id.parse(request.volume_id).filesystem)
        return csi.NodeUnpublishVolumeResponse()

    async def _inspect(self, text: str, path: str) -> tuple[Condition, list[csi.VolumeUsage]]:
        """Return a volume's condition and usage at `path`, or at any of its targets if `path` is empty.

        The usage is empty if the mount does not report it.
        """
        volume = volume_id.parse(text)
        table = mountinfo.mounts()
        candidates = [mountinfo.find_topmost(_resolved(path), table)] if path else self._node_mounts.pod_mounts(table)
        mount = next((each for each in candidates if each is not None and is_mount_of(each, volume)), None)
        if mount is None:
            raise NotFound("the volume is not mounted at this path", where=path or text, todo="Publish it first")
        served = await self._node_mounts.host_status(mount)
        condition = _LOST if served is None else attachment_condition(served)
        # Do not query the usage of a broken mount, because each query would leave a process blocked on it.
        if condition.abnormal:
            return condition, []
        try:
            return condition, await usage_of(str(mount.target), USAGE_TIMEOUT)
        except (DeadlineExceeded, Internal) as error:
            return Condition(True, f"The file system does not respond: {error}", csi.INACCESSIBLE), []

    async def NodeGetVolumeStats(
        self, request: csi.NodeGetVolumeStatsRequest, context: Any
    ) -> csi.NodeGetVolumeStatsResponse:
        require(request.volume_id, "volume_id")
        condition, usage = await self._inspect(request.volume_id, require(request.volume_path, "volume_path"))
        # The kubelet ignores a reply without usage, including its condition.
        usage = usage or [csi.VolumeUsage(unit=csi.VolumeUsage.BYTES)]
        return csi.NodeGetVolumeStatsResponse(usage=usage, volume_condition=condition.to_csi())

    async def NodeGetVolumeHealth(
        self, request: csi.NodeGetVolumeHealthRequest, context: Any
    ) -> csi.NodeGetVolumeHealthResponse:
        condition, _ = await self._inspect(request.volume_id, request.volume_publish_path)
        return csi.NodeGetVolumeHealthResponse(volume_health=volume_health(request.volume_id, condition))

    async def NodeGetCapabilities(
        self, request: csi.NodeGetCapabilitiesRequest, context: Any
    ) -> csi.NodeGetCapabilitiesResponse:
        capability_type = csi.NodeServiceCapability
        return csi.NodeGetCapabilitiesResponse(
            capabilities=[capability_type(rpc=capability_type.RPC(type=kind)) for kind in capabilities.NODE]
        )

    async def NodeGetInfo(self, request: csi.NodeGetInfoRequest, context: Any) -> csi.NodeGetInfoResponse:
        return csi.NodeGetInfoResponse(node_id=self._node)

    async def _unimplemented(self, request: Any, context: Any) -> NoReturn:
        raise Unimplemented("the file system driver does not stage volumes, and expands them without involving nodes")

    NodeStageVolume = NodeUnstageVolume = NodeExpandVolume = _unimplemented


def _resolved(target: str) -> str:
    """Return the path as it appears in the mount table. The last component is not resolved, since it may hang."""
    parent, name = os.path.split(os.path.normpath(target))
    return os.path.join(os.path.realpath(parent), name)
