"""Forward calls to the leading MDS for clients whose own link to it is broken.

The forwarded call names the original caller, and the leader serves it with that caller's permissions.
"""

from collections.abc import Callable
from typing import Any

from curve_storage.errors import InvalidArgument, NotLeader
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc import caller_identity
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles

_MARGIN = 0.2
"""Seconds of the caller's deadline that are reserved for returning the reply."""
_SERVICES = (
    *(f"/curve.mds.v1.{name}/" for name in ("Namespace", "Topology", "Heartbeat", "Schedule", "Admin")),
    *(f"/curve.backups.v1.{name}/" for name in ("BackupLocator", "Restores")),
    "/curve.filesystems.v1.Filesystems/",
    "/curve.metadata.v1.Metadata/",
    "/curve.snapshots.v1.Snapshots/",
)


class RelayService(mds_pb2_grpc.RelayServicer):
    """The gRPC service with which an MDS forwards calls to the leader for clients that cannot reach it themselves.

    `leader` returns the leader's address, or an empty string if it is unknown. `own` is this instance's address.
    """

    def __init__(self, leader: Callable[[], str], own: str, tls: TlsFiles | None) -> None:
        self._leader = leader
        self._own = own
        self._client = MdsClient([own], tls=tls)

    async def Call(self, request: mds_pb2.RelayRequest, context: Any) -> mds_pb2.RelayReply:
        """Forward a call and return the leader's reply or error. Raises NotLeader if no other MDS is leading."""
        if not request.method.startswith(_SERVICES):
            raise InvalidArgument(f"the method {request.method!r} cannot be relayed", todo="Name a method of the MDS")
        leader = self._leader()
        if leader in ("", self._own):
            raise NotLeader(
                "cannot relay the call: no other MDS is known to be the leader", leader=leader, todo="Retry the request"
            )
        remaining = context.time_remaining()
        timeout = 60.0 if remaining is None else max(0.05, remaining - _MARGIN)
        reply = await self._client.call_instance(
            leader, request.method, request.request, timeout, caller_identity.current.get().uri
        )
        return mds_pb2.RelayReply(reply=reply)

    async def close(self) -> None:
        await self._client.close()
