"""Calls that an MDS passes on to the leading one, for callers that do not reach that: one broken link.

The leader is told whose call it is, and serves it with that one's rights.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from curve_storage.config import TlsFiles
from curve_storage.errors import InvalidArgument, NotLeader
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc import caller_identity
from curve_storage.rpc.mds_client import MdsClient

_MARGIN = 0.2
"""Seconds kept for the answer to travel, of the time that the caller gives."""
_SERVICES = (
    *(f"/curve.mds.v1.{name}/" for name in ("Namespace", "Topology", "Heartbeat", "Schedule", "Admin")),
    "/curve.filesystems.v1.Filesystems/",
    "/curve.metadata.v1.Metadata/",
)


class RelayService(mds_pb2_grpc.RelayServicer):
    """leader: address of the leading MDS, empty while none is known. own: the address of this one."""

    def __init__(self, leader: Callable[[], str], own: str, tls: TlsFiles | None) -> None:
        self._leader = leader
        self._own = own
        self._client = MdsClient([own], tls=tls)

    async def Call(self, request: mds_pb2.RelayRequest, context: Any) -> mds_pb2.RelayReply:
        """Raises what the leader answers with; NotLeader when there is no other to ask."""
        if not request.method.startswith(_SERVICES):
            raise InvalidArgument(f"{request.method!r} is not passed on", todo="Name a method of the MDS")
        leader = self._leader()
        if leader in ("", self._own):
            raise NotLeader("there is no other MDS to pass this on to", leader=leader, todo="Repeat the request")
        remaining = context.time_remaining()
        timeout = 60.0 if remaining is None else max(0.05, remaining - _MARGIN)
        reply = await self._client.ask(
            leader, request.method, request.request, timeout, caller_identity.current.get().uri
        )
        return mds_pb2.RelayReply(reply=reply)

    async def close(self) -> None:
        await self._client.close()
