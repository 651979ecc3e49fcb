"""The HTTP server of the REST interface. It authenticates a request and passes it to the active instance.

It serves one GET request per connection, and limits the size, duration and number of connections.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import http.client
import io
import json
import re
import ssl
import uuid
from collections import Counter
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import parse_qsl

from curve_storage.client.backups import BackupClient
from curve_storage.config import TlsFiles
from curve_storage.errors import CurveError, Unavailable
from curve_storage.proto import backups_pb2
from curve_storage.snapshotclone.config import RestConfig
from curve_storage.snapshotclone.rest_actions import Code, Reply, result
from curve_storage.system.network import listen_arguments
from curve_storage.telemetry import logs, metrics
from curve_storage.wire.channel import split_address
from curve_storage.wire.tls import TlsContexts

PATH = "/SnapshotCloneService"
TIMEOUT_SECONDS = 10.0
MAX_CONNECTIONS_PER_ADDRESS = 32
_MAX_CONNECTIONS = 256
_MAX_REQUEST_BYTES = 16 * 1024
_MIN_PASSWORD_BYTES = 16
_USER = re.compile(rb"\w[\w.-]{0,62}")
_STATUS: dict[int, HTTPStatus] = {Code.OK: HTTPStatus.OK, Code.BAD_REQUEST: HTTPStatus.BAD_REQUEST}

_requests = metrics.counter("curve_snapshotclone_rest_requests_total", "REST requests by HTTP status", ("status",))


class RestServer:
    """Serves the REST interface with HTTP basic authentication, on active and standby instances alike."""

    def __init__(self, config: RestConfig, tls: TlsFiles | None, client: BackupClient) -> None:
        self._config = config
        self._tls = tls
        self._client = client
        self._connections: Counter[str] = Counter()

    async def start(self) -> asyncio.Server:
        """Start listening. Raise Unavailable if the address cannot be used."""
        options = listen_arguments(*split_address(self._config.listen))
        if self._tls is not None:
            context = TlsContexts(self._tls, "server").listening()
            context.verify_mode = ssl.CERT_NONE  # Clients present a password instead of a certificate.
            options |= {"ssl": context, "ssl_handshake_timeout": TIMEOUT_SECONDS}
        try:
            return await asyncio.start_server(self._serve, limit=_MAX_REQUEST_BYTES, **options)
        except OSError as error:
            raise Unavailable(
                f"cannot listen for REST requests: {error.strerror}",
                where=self._config.listen,
                todo="Choose another `rest.listen` address",
            ) from error

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        address = (writer.get_extra_info("peername") or ("",))[0]
        self._connections[address] += 1
        try:
            if self._connections[address] > MAX_CONNECTIONS_PER_ADDRESS or self._connections.total() > _MAX_CONNECTIONS:
                return
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), TIMEOUT_SECONDS)
                request_id = str(uuid.uuid4())
                with logs.request_context(request_id):
                    status, reply = await self._respond(head)
                _requests.labels(status.value).inc()
                if not writer.is_closing():
                    writer.write(_encode(status, reply | {"RequestId": request_id}))
                    writer.close()
                    await asyncio.wait_for(writer.wait_closed(), TIMEOUT_SECONDS)
        finally:
            self._connections -= Counter([address])
            writer.transport.abort()

    async def _respond(self, head: bytes) -> tuple[HTTPStatus, Reply]:
        line, _, rest = head.partition(b"\r\n")
        try:
            method, target, _ = line.decode().split(" ")
            path, _, query = target.partition("?")
            pairs = parse_qsl(query, errors="strict", max_num_fields=32)
            headers = http.client.parse_headers(io.BytesIO(rest))
        except (ValueError, http.client.HTTPException):
            return HTTPStatus.BAD_REQUEST, result(Code.BAD_REQUEST, "the request is not valid HTTP")
        if not (user := self._authenticate(str(headers.get("Authorization", "")))):
            return HTTPStatus.UNAUTHORIZED, result(
                Code.INVALID_USER, "send a valid user and password (at least 16 characters) by basic authentication"
            )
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
                expected = (self._config.users / user.decode()).read_bytes().strip()
                return user.decode() if hmac.compare_digest(password, expected) else ""
        return ""


def _encode(status: HTTPStatus, reply: Reply) -> bytes:
    body = json.dumps(reply) + "\n"
    lines = [f"HTTP/1.1 {status.value} {status.phrase}", "Content-Type: application/json", "Cache-Control: no-store"]
    if status == HTTPStatus.UNAUTHORIZED:
        lines.append('WWW-Authenticate: Basic realm="curve"')
    return "\r\n".join([*lines, f"Content-Length: {len(body)}", "Connection: close", "", body]).encode()
