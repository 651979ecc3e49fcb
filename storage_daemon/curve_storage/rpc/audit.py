"""The audit log of a gRPC server: who changed what, who was refused, and who received a data key.

A method counts as a change unless it is in `ROUTINE`, so a new method is logged without further work. The successful
changes of administrators are never dropped. All other lines are rate-limited for each caller, so that one caller can
neither fill the disk nor hide the lines of another.
"""

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

import grpc
from google.protobuf.message import Message
from grpc import aio

from curve_storage.errors import CurveError, NotLeader, PermissionDenied, Unauthenticated
from curve_storage.rpc import caller_identity
from curve_storage.telemetry import logs

Metadata = tuple[tuple[str, str], ...]

USER_KEY: Final = "curve-claimed-user"
"""The metadata key under which a client names the person for whom it acts. Nothing verifies that name."""
ADDRESS_KEY: Final = "curve-caller-address"
"""The metadata key under which a relaying MDS passes the address of the original caller."""


def _methods(service: str, names: str) -> set[str]:
    return {f"/curve.{service}/{name}" for name in names.split()}


ROUTINE: Final = frozenset(
    {
        *_methods("mds.v1.Namespace", "GetVolume ListDirectory ListTrash"),
        *_methods("mds.v1.Namespace", "OpenVolume RefreshSession CloseVolume GetSegment"),
        *_methods("mds.v1.Topology", "ListPools ListServers ListChunkServers GetCopysets ListCopysets GetPlacement"),
        *_methods("mds.v1.Heartbeat", "Report"),
        *_methods("mds.v1.Schedule", "GetStatus"),
        *_methods("mds.v1.Admin", "GetStatus ListKeys ListNodes ListBrokenVolumes ReportBrokenVolumes"),
        # The leader logs the relayed call itself.
        *_methods("mds.v1.Relay", "Call"),
        *_methods("snapshots.v1.Snapshots", "CheckReady Get List Open PollFlushes FinishFlush"),
        *_methods("filesystems.v1.Filesystems", "Get List Administer OpenMount ListNodeMounts ReleaseMount"),
        *_methods("filesystems.v1.Filesystems", "ReportRefusal ListRefusals"),
        *_methods("metadata.v1.Metadata", "GetState Stage"),
        *_methods("backups.v1.BackupLocator", "Locate"),
        *_methods("backups.v1.Restores", "List Open Report Fetch"),
        *_methods("backups.v1.Backups", "GetStatus ListKeys Get List ListLatest GetTask ListTasks Fetch"),
        *_methods("backups.v1.Transfers", "Transfer"),
        *_methods("replications.v1.Replications", "Get List"),
    }
)
"""The methods that only read, or that daemons and clients call to do their I/O.

They are logged only if they are refused or release a data key.
"""
_RECONCILED: Final = _methods("replications.v1.Replications", "Apply")
"""The changes that a controller repeats every few seconds. Identical repetitions are rate-limited."""

_BURST: Final = 20
"""How many lines of one kind pass at once. After those, one passes every `_INTERVAL_SECONDS`."""
_INTERVAL_SECONDS: Final = 60.0
_MAX_TEXT_LENGTH: Final = 256
_MAX_ITEMS: Final = 100
_MAX_UNTRUSTED_REQUEST_BYTES: Final = 2048
_PUBLIC_MAPS: Final = ("labels", "properties", "parameters", "names")
"""The maps whose values are logged. Others, such as the options of an object store, can hold credentials."""
_SECRET_FIELD: Final = re.compile("secret|token|password|session|key")
_HIDDEN: Final = "(hidden)"
_NO_ROLE: Final = "no role"

_log = logs.get(logs.AUDIT_SOURCE)
_served_origin: ContextVar[_Origin | None] = ContextVar("served_origin", default=None)
"""The origin of the call that is being served."""


def client_metadata() -> Metadata:
    """Return the metadata that names the person for whom this process acts, if its environment says so."""
    return _user_metadata(os.environ.get(logs.CLAIMED_USER_VARIABLE, ""))


def _user_metadata(name: str) -> Metadata:
    # The values of gRPC metadata must be printable ASCII.
    return ((USER_KEY, quote(name[:_MAX_TEXT_LENGTH], errors="replace")),) if name else ()


def relay_metadata() -> Metadata:
    """Return the metadata that tells the leader where the call that is being relayed came from."""
    origin = _served_origin.get()
    if origin is None:
        return ()
    return ((ADDRESS_KEY, origin.address), *_user_metadata(origin.claimed_user))


class _Origin(NamedTuple):
    """Where a call came from. The fields are those of the log line, and are empty if they do not apply.

    Attributes:
        caller: The role in the certificate of the connection.
        certificate: The common name of that certificate.
        address: The address of the connection.
        relayed_for: The role of the original caller, as stated by an administrator such as another MDS.
        relayed_from: The address of the original caller, as stated by the same.
        claimed_user: The person for whom the caller claims to act.
    """

    caller: str
    certificate: str
    address: str
    relayed_for: str
    relayed_from: str
    claimed_user: str

    @property
    def role(self) -> str:
        """The role whose permissions apply to the call."""
        return self.relayed_for or self.caller


def _find_origin(context: Any) -> _Origin:
    certificate = context.auth_context()
    names = [name.decode(errors="replace") for name in certificate.get("x509_subject_alternative_name", ())]
    try:
        caller = caller_identity.identify(names, require_role=True).uri
    except Unauthenticated:
        caller = _NO_ROLE
    metadata = {key: str(value) for key, value in context.invocation_metadata() or ()}
    # Any other caller could use these keys to blame somebody else, or to evade its rate limit.
    relayed = metadata if caller == caller_identity.ADMINISTRATOR.uri else {}
    return _Origin(
        caller=caller,
        certificate=b",".join(certificate.get("x509_common_name", ())).decode(errors="replace"),
        address=unquote(context.peer()).removeprefix("ipv4:").removeprefix("ipv6:"),
        relayed_for=relayed.get(caller_identity.CALLER_KEY, "")[:_MAX_TEXT_LENGTH],
        relayed_from=relayed.get(ADDRESS_KEY, "")[:_MAX_TEXT_LENGTH],
        claimed_user=unquote(metadata.get(USER_KEY, ""))[:_MAX_TEXT_LENGTH],
    )


class AuditInterceptor(aio.ServerInterceptor):
    """Writes the audit log of a server whose methods are all unary. It must precede the interceptor that authorizes.

    `now` returns monotonic seconds.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._limiter = logs.RateLimiter(now, burst=_BURST, interval=_INTERVAL_SECONDS)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        method = handler_call_details.method

        async def respond(request: Message, context: Any) -> Any:
            # This comes first, because the handler continues if its caller hangs up, and the peer is then unknown.
            origin = _find_origin(context)
            _served_origin.set(origin)
            try:
                reply = await handler.unary_unary(request, context)
            except (Exception, asyncio.CancelledError) as error:
                self._log_failure(origin, method, request, error)
                raise
            if method not in ROUTINE:
                self._log_change(origin, method, request, "ok")
            if getattr(reply, "data_key", b""):
                self._log_key_release(origin, method, _name_key_owner(request, reply))
            return reply

        return grpc.unary_unary_rpc_method_handler(respond, handler.request_deserializer, handler.response_serializer)

    def _log_failure(self, origin: _Origin, method: str, request: Message, error: BaseException) -> None:
        # Only the code is logged, because the text of an error can quote the request.
        result = error.code if isinstance(error, CurveError) else "internal"
        if isinstance(error, PermissionDenied | Unauthenticated):
            self._write("refused a call", origin, method, (), request=request, result=result)
        # Clients try the standby instances while they look for the leader, which is not worth a line. A leader that is
        # deposed during a call may have made the change, but the client then repeats it at the next one.
        elif method not in ROUTINE and not isinstance(error, NotLeader):
            self._log_change(origin, method, request, result)

    def _log_change(self, origin: _Origin, method: str, request: Message, result: str) -> None:
        """Log a call that may have changed something, with the rate limit that suits its caller and its result.

        For an administrator, only identical repetitions of a failed or reconciled call are limited. For anybody else,
        all calls of a method with the same result share a limit, which varying the request cannot evade.
        """
        limit_by: Hashable | None
        if not _is_administrator(origin):
            limit_by = result
        elif result != "ok" or method in _RECONCILED:
            # A failed call can have had an effect, so only its repetitions are limited.
            limit_by = (result, hash(request.SerializeToString(deterministic=True)))
        else:
            limit_by = None
        self._write("served a change", origin, method, limit_by, request=request, result=result)

    def _log_key_release(self, origin: _Origin, method: str, owner: str) -> None:
        # All administrators have the same role, so only the host tells them apart.
        host = (origin.relayed_from or origin.address).rpartition(":")[0] if _is_administrator(origin) else ""
        self._write("released a data key", origin, method, (owner, host), key_of=owner)

    def _write(self, event: str, origin: _Origin, method: str, limit_by: Hashable | None, **details: Any) -> None:
        """Log a line. Unless `limit_by` is None, lines with the same event, role, method and `limit_by` are limited."""
        suppressed = 0 if limit_by is None else self._limiter.admit((event, origin.role, method, limit_by))
        if suppressed is None:
            return
        fields: dict[str, Any] = origin._asdict() | details | {"suppressed": suppressed}
        if "request" in fields:
            # `_is_administrator` does not apply here, because a caller without a role may have been refused.
            is_trusted = origin.role == caller_identity.ADMINISTRATOR.uri
            is_too_long = not is_trusted and fields["request"].ByteSize() > _MAX_UNTRUSTED_REQUEST_BYTES
            fields["request"] = "(too long)" if is_too_long else _describe("request", fields["request"])
        _log.info(event, method=method, **{name: value for name, value in fields.items() if value})


def _is_administrator(origin: _Origin) -> bool:
    """Return whether the caller of a call that was not refused is an administrator.

    A server that requires roles refuses a caller without one, and any other server treats it as an administrator.
    """
    return origin.role in (caller_identity.ADMINISTRATOR.uri, _NO_ROLE)


def _name_key_owner(request: Any, reply: Any) -> str:
    """Return the volume or file system whose data key is in a reply."""
    if hasattr(reply, "filesystem"):
        return f"file system {reply.filesystem.name}"
    if hasattr(reply, "volume"):
        return f"volume {reply.volume.id}"
    if hasattr(reply, "snapshot"):
        return f"volume {reply.snapshot.volume_id}"
    return f"volume {request.volume_id}"


def _describe(name: str, value: Any) -> Any:
    """Return the value of a request's field as JSON data of limited size, without anything that can be a secret."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, bytes) or _SECRET_FIELD.search(name):
        return _HIDDEN
    if isinstance(value, str):
        return _remove_url_credentials(value)[:_MAX_TEXT_LENGTH]
    if isinstance(value, Message):
        return {field.name: _describe(field.name, content) for field, content in value.ListFields()}
    if isinstance(value, Mapping):
        return {
            str(key)[:_MAX_TEXT_LENGTH]: _describe(str(key), value[key]) if name in _PUBLIC_MAPS else _HIDDEN
            for key in islice(value, _MAX_ITEMS)
        }
    return [_describe(name, item) for item in islice(value, _MAX_ITEMS)]


def _remove_url_credentials(text: str) -> str:
    """Return a URL without its user, password and query, and any other text unchanged."""
    scheme, separator, rest = text.partition("://")
    return scheme + separator + rest.rpartition("@")[2].partition("?")[0]
