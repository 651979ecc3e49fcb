"""Which role may make which call. What is not listed is for administrators alone.

A node's calls are narrowed further where they are served, to what was published to it: `attachment.check_node`,
`Filesystems.open_mount`; those of a server to the volumes of object servers: `check_server`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final

import grpc
from grpc import aio

from curve_storage.errors import PermissionDenied, Unavailable
from curve_storage.mds.state.records import Entry
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.rpc import caller_identity
from curve_storage.rpc.caller_identity import Caller, Role

_NOBODY_ELSE: Final[frozenset[Role]] = frozenset()
_NODES: Final = frozenset({Role.NODE})
_SERVERS: Final = frozenset({Role.SERVER})
_ALL: Final = _NODES | _SERVERS


def _rules(service: str, roles: frozenset[Role], methods: str) -> dict[str, frozenset[Role]]:
    return {f"/curve.{service}/{method}": roles for method in methods.split()}


RULES: Final[Mapping[str, frozenset[Role]]] = {
    **_rules("mds.v1.Namespace", _ALL, "GetVolume OpenVolume RefreshSession CloseVolume"),
    **_rules("mds.v1.Namespace", _ALL, "GetSegment ClaimVolume"),
    **_rules("mds.v1.Namespace", _NODES, "DeallocateSegment"),
    **_rules("mds.v1.Namespace", _NOBODY_ELSE, "CreateVolume CreateDirectory ListDirectory DeleteVolume RecoverVolume"),
    **_rules("mds.v1.Namespace", _NOBODY_ELSE, "RenameVolume ExtendVolume UpdateVolume ListRecycleBin PurgeRecycleBin"),
    **_rules("mds.v1.Namespace", _SERVERS, "AttachVolume ReleaseVolume"),
    **_rules("mds.v1.Topology", _ALL, "GetCopysets"),
    **_rules("mds.v1.Topology", _SERVERS, "RegisterChunkServer"),
    **_rules("mds.v1.Topology", _NOBODY_ELSE, "CreatePool ListPools ListServers ListChunkServers ListCopysets"),
    **_rules("mds.v1.Topology", _NOBODY_ELSE, "SetChunkServerState DeletePool"),
    **_rules("mds.v1.Heartbeat", _SERVERS, "Report"),
    **_rules("mds.v1.Schedule", _NOBODY_ELSE, "GetStatus SetScheduler RapidLeader"),
    **_rules("mds.v1.Admin", _ALL, "GetLeader"),
    **_rules("mds.v1.Admin", _SERVERS, "GetStatus"),  # a metaserver waits for its feature level
    **_rules("mds.v1.Admin", _NOBODY_ELSE, "RaiseFeatureLevel ListNodes FenceNode"),
    **_rules("mds.v1.Relay", _ALL, "Call"),  # the leader judges what is passed on
    **_rules("filesystems.v1.Filesystems", _NODES, "Get OpenMount ReleaseMount"),
    **_rules("filesystems.v1.Filesystems", _NOBODY_ELSE, "Create FinishCreation CancelCreation Delete FinishDeletion"),
    **_rules("filesystems.v1.Filesystems", _NOBODY_ELSE, "SetStoreOptions List Administer Publish"),
    **_rules("metadata.v1.Metadata", _NOBODY_ELSE, "Backup Stage Restore GetState Accept AdoptFilesystem"),
}
"""Method → who may call it beside administrators."""


def admit(peer: Caller, method: str, on_behalf: str | None) -> Caller:
    """For whom the call is served. on_behalf: whom the peer says that it speaks for. Raises PermissionDenied,
    Unauthenticated, Unavailable."""
    caller = peer
    if on_behalf is not None:
        if peer.role is not Role.ADMINISTRATOR:  # no refusal of who asked that MDS: he goes on looking for the leader
            raise Unavailable(
                "only an administrator's certificate may pass calls on",
                todo=f"Give every MDS a certificate with the URI {caller_identity.ADMINISTRATOR.uri}",
            )
        caller = caller_identity.parse(on_behalf)
    if caller.role is not Role.ADMINISTRATOR and caller.role not in RULES.get(method, _NOBODY_ELSE):
        raise PermissionDenied(
            f"the certificate of a {caller.role.value} does not allow {method.rpartition('/')[2]}",
            where=caller.uri,
            todo="Use an administrator's; on Kubernetes: kubectl exec deploy/curve-csi-controller -c driver -- curve …",
        )
    return caller


def check_server(entry: Entry) -> None:
    """Raises PermissionDenied when the call is a server's, and this volume no object server's."""
    if caller_identity.current.get().role is Role.SERVER and VOLUME_LABEL not in entry.labels:
        raise PermissionDenied(
            f"a server's certificate reaches only volumes with the label {VOLUME_LABEL}",
            where=f"volume {entry.id}",
            todo=f"Name one that was made so: curve volume create PATH --size SIZE --label {VOLUME_LABEL}=NAME",
        )


class Gate(aio.ServerInterceptor):
    """For a port with TLS: lets calls pass by `admit`, and serves them with `callers.current` set."""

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
        said = dict(handler_call_details.invocation_metadata or ()).get(caller_identity.CALLER_KEY)
        streams = handler.request_streaming, handler.response_streaming
        kind = "_".join("stream" if each else "unary" for each in streams)
        behaviour = getattr(handler, kind)

        def enter(context: Any) -> None:
            names = context.auth_context().get("x509_subject_alternative_name", ())
            peer = caller_identity.identify(
                [name.decode(errors="replace") for name in names], require_role=self._require_role
            )
            caller_identity.current.set(admit(peer, handler_call_details.method, None if said is None else str(said)))

        async def answer(request: Any, context: Any) -> Any:
            enter(context)
            return await behaviour(request, context)

        async def stream(request: Any, context: Any) -> AsyncIterator[Any]:
            enter(context)
            async for item in behaviour(request, context):
                yield item

        return getattr(grpc, f"{kind}_rpc_method_handler")(
            stream if handler.response_streaming else answer, handler.request_deserializer, handler.response_serializer
        )
