"""The HTTP server of the REST interface. It authenticates a request and passes it to the active instance.

The interface is that of the original Curve's snapshotclone service (see `rest_actions`). The server serves one GET
request per connection, and limits the size, duration and number of connections.
"""

import asyncio
import base64
import hmac
import http.client
import io
import json
import re
import socket
import ssl
import uuid
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import parse_qsl

from curve_storage.client.backups import BackupClient
from curve_storage.errors import CurveError, Unavailable
from curve_storage.proto import backups_pb2
from curve_storage.snapshotclone.api.rest_actions import Code, Reply, result
from curve_storage.snapshotclone.config import RestConfig
from curve_storage.startup.config import TlsFiles
from curve_storage.system.listener import Listener, open_streams
from curve_storage.telemetry import logs, metrics
from curve_storage.wire.channel import split_address
from curve_storage.wire.tls import TlsContexts

PATH = "/SnapshotCloneService"
TIMEOUT_SECONDS = 10.0
MAX_CONNECTIONS = 256
_MAX_REQUEST_BYTES = 16 * 1024
_MIN_PASSWORD_BYTES = 16
_USER = re.compile(rb"\w[\w.-]{0,62}")
_STATUS: dict[int, HTTPStatus] = {Code.OK: HTTPStatus.OK, Code.BAD_REQUEST: HTTPStatus.BAD_REQUEST}

_requests = metrics.counter("curve_snapshotclone_rest_requests_total", "REST requests by HTTP status", ("status",))


class RestServer:
    """Serves the REST interface with HTTP basic authentication, whether or not this instance is active."""

    def __init__(self, config: RestConfig, tls: TlsFiles | None, client: BackupClient) -> None:
        self._config = config
        self._tls = tls
        self._client = client
        self._context: ssl.SSLContext | None = None
        self._listener = Listener(self._serve, MAX_CONNECTIONS)

    async def start(self) -> int:
        """Start listening and return the bound port. Raise Unavailable if the address cannot be used."""
        if self._tls is not None:
            self._context = TlsContexts(self._tls, "server").listening()
            self._context.verify_mode = ssl.CERT_NONE  # Clients present a password instead of a certificate.
        try:
            return self._listener.start(*split_address(self._config.listen))
        except OSError as error:
            raise Unavailable(
                f"cannot listen for REST requests: {error.strerror}",
                where=self._config.listen,
                todo="Choose another `rest.listen` address",
            ) from error

    async def stop(self) -> None:
        await self._listener.stop()

    async def _serve(self, accepted: socket.socket, _address: str) -> None:
        async with open_streams(accepted, _MAX_REQUEST_BYTES, self._context) as (reader, writer):
            try:
                head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), TIMEOUT_SECONDS)
            except asyncio.LimitOverrunError:
                return
            request_id = str(uuid.uuid4())
            with logs.request_context(request_id):
                status, reply = await self._respond(head, writer.transport)
            _requests.labels(status.value).inc()
            if not writer.is_closing():
                writer.write(_encode(status, reply | {"RequestId": request_id}))
                writer.close()
                await asyncio.wait_for(writer.wait_closed(), TIMEOUT_SECONDS)

    async def _respond(self, head: bytes, transport: asyncio.BaseTransport) -> tuple[HTTPStatus, Reply]:
        line, _, rest = head.partition(b"\r\n")
        try:
            method, target, _ = line.decode().split(" ")
            path, _, query = target.partition("?")
            pairs = parse_qsl(query, errors="strict", max_num_fields=32)
            headers = http.client.parse_headers(io.BytesIO(rest))
        except ValueError, http.client.HTTPException:
            return HTTPStatus.BAD_REQUEST, result(Code.BAD_REQUEST, "the request is not valid HTTP")
        if not (user := self._authenticate(str(headers.get("Authorization", "")))):
            return HTTPStatus.UNAUTHORIZED, result(
                Code.INVALID_USER, "send a valid user and password (at least 16 characters) by basic authentication"
            )
        # From now on, the limit on connections counts this one for its user, because a proxy gives many users one
        # address.
        self._listener.assign(transport, f"user {user}")
        if (method, path) != ("GET", PATH) or len(dict(pairs)) != len(pairs):
            return HTTPStatus.BAD_REQUEST, result(Code.BAD_REQUEST, f"send GET {PATH}, with each parameter once")
        try:
            answer = await self._client.rpc.Rest(backups_pb2.RestRequest(user=user, parameters=dict(pairs)))
        except CurveError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, result(Code.STOPPED, str(error))
        reply = json.loads(answer.json)
        return _STATUS.get(int(reply["Code"]), HTTPStatus.INTERNAL_SERVER_ERROR), reply

    def _authenticate(self, authorization: str) -> str:
        """Return the user whose valid credentials the header carries, or an empty string."""
        scheme, _, encoded = authorization.partition(" ")
        with suppress(ValueError, OSError):
            user, _, password = base64.b64decode(encoded, validate=True).partition(b":")
            if scheme.lower() == "basic" and _USER.fullmatch(user) and len(password) >= _MIN_PASSWORD_BYTES:
                # Each user has a file with its password. `_USER` admits no name that could lead out of that directory.
                expected = (self._config.users / user.decode()).read_bytes().strip()
                return user.decode() if hmac.compare_digest(password, expected) else ""
        return ""


def _encode(status: HTTPStatus, reply: Reply) -> bytes:
    body = json.dumps(reply) + "\n"
    lines = [f"HTTP/1.1 {status.value} {status.phrase}", "Content-Type: application/json", "Cache-Control: no-store"]
    if status == HTTPStatus.UNAUTHORIZED:
        lines.append('WWW-Authenticate: Basic realm="curve"')
    return "\r\n".join([*lines, f"Content-Length: {len(body)}", "Connection: close", "", body]).encode()
