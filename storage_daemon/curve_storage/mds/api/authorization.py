"""Role-based authorization of gRPC calls to the MDS.

The role comes from the caller's TLS certificate. A method that `RULES` does not grant to a role is reserved for
administrators. A *node* is a workload node, a *server* is a storage daemon such as a chunkserver or an object server,
and a *viewer* only reads.

The handlers restrict access further. A node can use only what was attached or published to it (`attachment.check_node`,
`Mounts.open`), and a server can use only the volumes of object servers (`check_server`).
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final

import grpc
from grpc import aio

from curve_storage.errors import PermissionDenied, Unavailable
from curve_storage.mds.state.records import EntryRecord
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.rpc import caller_identity
from curve_storage.rpc.caller_identity import Caller, CallerRole

_ADMIN_ONLY: Final[frozenset[CallerRole]] = frozenset()
_NODES: Final = frozenset({CallerRole.NODE})
_SERVERS: Final = frozenset({CallerRole.SERVER})
_DAEMONS: Final = _NODES | _SERVERS
_VIEWERS: Final = frozenset({CallerRole.VIEWER})


def _rules(service: str, roles: frozenset[CallerRole], methods: str) -> dict[str, frozenset[CallerRole]]:
    return {f"/curve.{service}/{method}": roles for method in methods.split()}


RULES: Final[Mapping[str, frozenset[CallerRole]]] = {
    **_rules("mds.v1.Namespace", _DAEMONS, "GetVolume OpenVolume RefreshSession CloseVolume"),
    **_rules("mds.v1.Namespace", _DAEMONS, "GetSegment"),
    **_rules("mds.v1.Namespace", _NODES, "AcquireVolume"),
    **_rules("mds.v1.Namespace", _ADMIN_ONLY, "CreateVolume CreateDirectory DeleteVolume RecoverVolume"),
    **_rules("mds.v1.Namespace", _ADMIN_ONLY, "RenameVolume UpdateVolume PurgeTrash"),
    **_rules("mds.v1.Namespace", _VIEWERS, "ListDirectory ListTrash"),
    **_rules("mds.v1.Namespace", _SERVERS, "AttachVolume ReleaseVolume"),
    # An object server extends its own volume, as far as the pools have space.
    **_rules("mds.v1.Namespace", _SERVERS, "ExtendVolume"),
    **_rules("mds.v1.Topology", _SERVERS | _VIEWERS, "ListPools"),
    **_rules("mds.v1.Topology", _DAEMONS, "GetCopysets"),
    **_rules("mds.v1.Topology", _SERVERS, "RegisterChunkServer"),
    **_rules("mds.v1.Topology", _VIEWERS, "ListServers ListChunkServers ListCopysets GetPlacement"),
    **_rules("mds.v1.Topology", _ADMIN_ONLY, "SetChunkServerState CreatePool DeletePool"),
    **_rules("mds.v1.Topology", _ADMIN_ONLY, "Rescue AcceptRescue AcceptLoss"),
    **_rules("mds.v1.Heartbeat", _SERVERS, "Report"),
    **_rules("mds.v1.Schedule", _VIEWERS, "GetStatus"),
    **_rules("mds.v1.Schedule", _ADMIN_ONLY, "SetScheduler RapidLeader"),
    **_rules("mds.v1.Admin", _VIEWERS, "GetStatus"),
    **_rules("mds.v1.Admin", _ADMIN_ONLY, "RaiseFeatureLevel ListKeys ListNodes FenceNode ListBrokenVolumes"),
    **_rules("mds.v1.Admin", _NODES, "ReportBrokenVolumes"),
    # The leader authorizes the relayed call itself.
    **_rules("mds.v1.Relay", _DAEMONS | _VIEWERS, "Call"),
    **_rules("filesystems.v1.Filesystems", _NODES, "Get OpenMount ListNodeMounts ReleaseMount ReportRefusal"),
    **_rules("filesystems.v1.Filesystems", _ADMIN_ONLY, "ListRefusals"),
    **_rules("filesystems.v1.Filesystems", _ADMIN_ONLY, "ReservePartitions ActivatePartitions SetStoreTable"),
    **_rules("filesystems.v1.Filesystems", _ADMIN_ONLY, "Create FinishCreation CancelCreation Delete FinishDeletion"),
    **_rules("filesystems.v1.Filesystems", _ADMIN_ONLY, "SetStoreOptions ConfirmKeyRecord Administer Publish"),
    **_rules("filesystems.v1.Filesystems", _VIEWERS, "List"),
    **_rules("backups.v1.BackupLocator", _VIEWERS, "Locate"),
    **_rules("backups.v1.Restores", _DAEMONS, "Fetch"),
    **_rules("backups.v1.Restores", _ADMIN_ONLY, "Begin List Open Report"),
    **_rules("snapshots.v1.Snapshots", _VIEWERS, "List"),
    **_rules("snapshots.v1.Snapshots", _NODES, "PollFlushes FinishFlush"),
    **_rules("snapshots.v1.Snapshots", _ADMIN_ONLY, "Create CreateTogether Get Delete Open Clone Flatten Rollback"),
    **_rules("snapshots.v1.Snapshots", _ADMIN_ONLY, "CheckReady Ungroup"),
    **_rules("metadata.v1.Metadata", _ADMIN_ONLY, "Backup Stage Restore GetState Accept AdoptFilesystem"),
}
"""The roles that may call each gRPC method, in addition to administrators."""


def authorize(peer: Caller, method: str, on_behalf: str | None) -> Caller:
    """Authorize a call and return the identity on whose behalf it is served.

    Args:
        peer: The identity in the TLS certificate of the connection.
        method: The full gRPC method name.
        on_behalf: The URI of the original caller, if another MDS relays the call.

    Raises:
        PermissionDenied: The caller's role does not allow the method.
        Unauthenticated: `on_behalf` is not a valid identity.
        Unavailable: The peer relays a call but is not an administrator.
    """
    caller = peer
    if on_behalf is not None:
        # The relaying MDS is at fault, not the original caller. A retryable error lets that caller keep looking for the
        # leader.
        if peer.role is not CallerRole.ADMINISTRATOR:
            raise Unavailable(
                "cannot accept a relayed call: the relaying MDS does not have an administrator certificate",
                todo=f"Give every MDS a certificate with the URI {caller_identity.ADMINISTRATOR.uri}",
            )
        caller = caller_identity.parse(on_behalf)
    if caller.role is not CallerRole.ADMINISTRATOR and caller.role not in RULES.get(method, _ADMIN_ONLY):
        raise PermissionDenied(
            f"the certificate of a {caller.role.value} does not allow {method.rpartition('/')[2]}",
            where=caller.uri,
            todo="Use an administrator certificate. On Kubernetes: kubectl curve …",
        )
    return caller


def check_server(entry: EntryRecord) -> None:
    """Raise PermissionDenied if a caller with a server certificate accesses a volume that is not an object server's.

    Object servers keep file data in volumes that carry the label `VOLUME_LABEL`. Callers with other roles are not
    restricted here.
    """
    if caller_identity.current.get().role is CallerRole.SERVER and VOLUME_LABEL not in entry.labels:
        raise PermissionDenied(
            f"a server certificate allows access only to volumes with the label {VOLUME_LABEL}",
            where=f"volume {entry.id}",
            todo=f"Use a volume that has this label: curve volume create PATH --size SIZE --label {VOLUME_LABEL}=NAME",
        )


class AuthorizationInterceptor(aio.ServerInterceptor):
    """A gRPC interceptor for TLS ports that authorizes each call and stores the caller in a context variable."""

    def __init__(self, *, require_role: bool) -> None:
        self._require_role = require_role

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        on_behalf_header = dict(handler_call_details.invocation_metadata or ()).get(caller_identity.CALLER_KEY)
        # gRPC names both a handler's function and its factory after the kind of call, such as "unary_stream". The
        # function is wrapped, because the caller's certificate is available only in the context that it receives.
        streams = handler.request_streaming, handler.response_streaming
        kind = "_".join("stream" if each else "unary" for each in streams)
        behaviour = getattr(handler, kind)

        def enter(context: Any) -> None:
            names = context.auth_context().get("x509_subject_alternative_name", ())
            peer = caller_identity.identify(
                [name.decode(errors="replace") for name in names], require_role=self._require_role
            )
            caller_identity.current.set(
                authorize(
                    peer, handler_call_details.method, None if on_behalf_header is None else str(on_behalf_header)
                )
            )

        async def respond(request: Any, context: Any) -> Any:
            enter(context)
            return await behaviour(request, context)

        async def stream(request: Any, context: Any) -> AsyncIterator[Any]:
            enter(context)
            async for item in behaviour(request, context):
                yield item

        return getattr(grpc, f"{kind}_rpc_method_handler")(
            stream if handler.response_streaming else respond, handler.request_deserializer, handler.response_serializer
        )
