"""A gRPC stub for the volume host on this node, for programs that make only a few calls."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

from grpc import aio

from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.rpc.channel import unix_channel
from curve_storage.rpc.errors import from_rpc_error


def volume_host_stub(socket: Path, deadline: float = 30.0) -> volumehost_pb2_grpc.VolumeHostAsyncStub:
    """Return a stub that raises only CurveErrors and needs no closing. `deadline` is the default timeout in seconds."""
    return volumehost_pb2_grpc.VolumeHostStub(cast(aio.Channel, _SocketChannel(socket, deadline)))


class _SocketChannel:
    """Acts as a gRPC channel for the generated stub. Each call uses a connection of its own."""

    def __init__(self, socket: Path, deadline: float) -> None:
        self._socket = socket
        self._deadline = deadline

    def unary_unary(self, method: str, **codec: Any) -> Callable[..., Any]:
        return partial(self._call, method, codec)

    async def _call(self, method: str, codec: dict[str, Any], request: Any, *, timeout: float | None = None) -> Any:
        try:
            async with unix_channel(self._socket) as channel:
                return await channel.unary_unary(method, **codec)(request, timeout=timeout or self._deadline)
        except aio.AioRpcError as error:
            raise from_rpc_error(error, where=f"volume host {self._socket}") from None
