"""The node service's gRPC client for the volume host on the same node.

The volume host is the daemon that serves the node's block devices and file system mounts. It outlives this plugin.
"""

import asyncio
from collections.abc import Awaitable, Callable

from grpc import aio

from curve_storage.errors import NotFound, Unavailable
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.rpc.channel import unix_channel
from curve_storage.rpc.errors import from_rpc_error

ATTACH_TIMEOUT = 60.0
QUERY_TIMEOUT = 20.0
RETRY_INTERVAL = 0.2


class VolumeHostClient:
    """A client for the volume host's Unix socket.

    While the volume host restarts, calls are retried until their timeout, and then raise Unavailable. A `deadline` is
    such a timeout, in seconds from now.
    """

    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._channel = unix_channel(socket)
        self._stub: volumehost_pb2_grpc.VolumeHostAsyncStub = volumehost_pb2_grpc.VolumeHostStub(self._channel)

    async def close(self) -> None:
        await self._channel.close()

    async def _call[ReplyT](self, method: Callable[..., Awaitable[ReplyT]], request: object, deadline: float) -> ReplyT:
        loop = asyncio.get_running_loop()
        end = loop.time() + deadline
        while True:
            try:
                return await method(request, timeout=max(0.1, end - loop.time()))
            except aio.AioRpcError as raised:
                error = from_rpc_error(raised, where=f"volume host {self._socket}")
                if not isinstance(error, Unavailable) or loop.time() + RETRY_INTERVAL >= end:
                    raise error from None
            await asyncio.sleep(RETRY_INTERVAL)

    async def attach(
        self, volume_id: int, epoch: int, read_only: bool, shared: bool = False, zone: str = ""
    ) -> host.Attachment:
        """Expose a volume as a loop device on this node.

        Args:
            epoch: The number that the MDS gave this attachment, by which earlier ones are fenced.
            shared: Whether other nodes may have the volume attached too.
            zone: This node's zone, so that reads can stay in it.
        """
        request = host.AttachRequest(
            volume_id=volume_id, epoch=epoch, read_only=read_only, backend=host.BACKEND_LOOP, shared=shared, zone=zone
        )
        reply = await self._call(self._stub.Attach, request, ATTACH_TIMEOUT)
        return reply.attachment

    async def acquire(self, volume_id: int) -> None:
        """Make this node the writer of a block volume that is shared between nodes."""
        await self._call(self._stub.Acquire, host.AcquireRequest(volume_id=volume_id), ATTACH_TIMEOUT)

    async def attachments(self) -> list[host.Attachment]:
        return list((await self._call(self._stub.List, host.ListRequest(), QUERY_TIMEOUT)).attachments)

    async def detach(self, volume_id: int) -> None:
        try:
            await self._call(self._stub.Detach, host.DetachRequest(volume_id=volume_id), ATTACH_TIMEOUT)
        except NotFound:
            return

    async def find(self, volume_id: int) -> host.Attachment | None:
        """Return the attachment of a volume, or None if it is not attached to this node."""
        for attachment in await self.attachments():
            if attachment.volume_id == volume_id:
                return attachment
        return None

    async def resize(self, volume_id: int, size: int) -> host.Attachment:
        request = host.ResizeRequest(volume_id=volume_id, size=size)
        reply = await self._call(self._stub.Resize, request, ATTACH_TIMEOUT)
        return reply.attachment

    async def mount(self, filesystem: str, path: str) -> host.Mount:
        request = host.MountRequest(filesystem=filesystem, path=path)
        return await self._call(self._stub.MountFilesystem, request, ATTACH_TIMEOUT)

    async def mounts(self) -> list[host.Mount]:
        return list((await self._call(self._stub.ListMounts, host.ListRequest(), QUERY_TIMEOUT)).mounts)

    async def info(self, deadline: float) -> host.InfoReply:
        return await self._call(self._stub.Info, host.InfoRequest(), deadline)
