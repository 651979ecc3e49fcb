"""Create gRPC servers that convert CurveErrors to statuses, and that time and log each call with its request ID."""

import asyncio
import inspect
import os
import resource
import secrets
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any
from weakref import WeakKeyDictionary, ref

import grpc
from grpc import aio

from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import ConfigError, CurveError, Internal, Unavailable
from curve_storage.rpc.anonymous import AnonymousConnections
from curve_storage.rpc.channel import SERVER_OPTIONS
from curve_storage.rpc.errors import abort, grpc_code, set_status
from curve_storage.rpc.overload import OverloadDetector
from curve_storage.rpc.server_tls import ServerTls
from curve_storage.startup.config import TlsFiles
from curve_storage.system.listener import HANDSHAKE_TIMEOUT
from curve_storage.telemetry import logs, metrics

REQUEST_ID_KEY = "curve-request-id"
TIMEOUT_KEY = "curve-timeout-ms"
"""The metadata key in which a client states the call's timeout; see `overload`."""
_LONG_POLLS = ("PollFlushes", "/Fetch", "/Transfer")
"""The methods that wait on purpose, and are therefore never logged as slow."""
_SLOW = 1.0
"""Calls that take longer than this many seconds are logged as warnings."""
_MAX_ANONYMOUS = 2048
"""The limit on connections that have not made a call yet (see `anonymous`).

It leaves room for the handshakes of the clients that reconnect all at once after a failover.
"""

log = logs.get("rpc.server")
# This stands for aio.ServicerContext, whose type parameters are of no use here.
_Context = Any
_Handler = Callable[[grpc.HandlerCallDetails], Awaitable[Any]]
_anonymous: WeakKeyDictionary[aio.Server, AnonymousConnections] = WeakKeyDictionary()
"""Passes the connection limiter of each server from `create_server` to `listen`."""


class ErrorInterceptor(aio.ServerInterceptor):
    """Runs each method with its request ID in the log context, and converts its exceptions to gRPC statuses.

    It does not support methods that take a stream of requests, and Curve serves none.
    """

    def __init__(self, anonymous: AnonymousConnections, overload: OverloadDetector | None = None) -> None:
        self._anonymous = anonymous
        self._overload = overload
        self._seconds = metrics.histogram(
            "curve_rpc_server_seconds", "Duration of gRPC calls served", ("method", "code")
        )

    async def intercept_service(self, continuation: _Handler, handler_call_details: grpc.HandlerCallDetails) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        method = handler_call_details.method
        request_id = _metadata(handler_call_details, REQUEST_ID_KEY) or secrets.token_hex(8)
        codec = handler.request_deserializer, handler.response_serializer
        if handler.response_streaming:
            stream = self._streaming(handler.unary_stream, method, request_id)
            return grpc.unary_stream_rpc_method_handler(stream, *codec)
        call = self._unary(handler.unary_unary, method, request_id, _metadata(handler_call_details, TIMEOUT_KEY))
        return grpc.unary_unary_rpc_method_handler(call, *codec)

    def _unary(
        self, behaviour: Any, method: str, request_id: str, timeout_ms: str
    ) -> Callable[[Any, _Context], Awaitable[Any]]:
        async def call(request: Any, context: _Context) -> Any:
            self._anonymous.on_call(context)
            if self._overload is not None and timeout_ms.isdecimal():
                # The part of the client's timeout that has already passed is how long the call has waited.
                left = context.time_remaining()
                if left is not None:
                    self._overload.record_wait(method, float(timeout_ms) / 1000 - left)
            with logs.request_context(request_id):
                started = perf_counter()
                code = "ok"
                try:
                    result = behaviour(request, context)
                    if not inspect.isawaitable(result):
                        return result
                    # Let the handler finish even if the client disconnects, because handlers change state in several
                    # steps.
                    return await asyncio.shield(_running.add(asyncio.ensure_future(result)))
                except aio.AbortError, asyncio.CancelledError:
                    code = "cancelled"
                    raise
                except Exception as raised:
                    # Not `abort`: its exception forms a reference cycle, and collecting many of them stalls the loop.
                    code = set_status(context, _as_curve_error(raised, method)).name.lower()
                    return None
                finally:
                    self._observe(method, code, perf_counter() - started)

        return call

    def _streaming(self, behaviour: Any, method: str, request_id: str) -> Callable[[Any, _Context], AsyncIterator[Any]]:
        async def stream(request: Any, context: _Context) -> AsyncIterator[Any]:
            self._anonymous.on_call(context)
            with logs.request_context(request_id):
                started = perf_counter()
                code = "ok"
                try:
                    async for item in behaviour(request, context):
                        yield item
                except aio.AbortError, asyncio.CancelledError, GeneratorExit:
                    code = "cancelled"
                    raise
                except Exception as raised:
                    error = _as_curve_error(raised, method)
                    code = grpc_code(error).name.lower()
                    await abort(context, error)
                finally:
                    self._observe(method, code, perf_counter() - started)

        return stream

    def _observe(self, method: str, code: str, seconds: float) -> None:
        self._seconds.labels(method, code).observe(seconds)
        if seconds > _SLOW and not method.endswith(_LONG_POLLS):
            log.warning("slow gRPC call", method=method, code=code, seconds=round(seconds, 3))
        else:
            log.debug("call", method=method, code=code, seconds=round(seconds, 6))


def create_server(
    *, interceptors: Sequence[aio.ServerInterceptor] = (), overload: OverloadDetector | None = None
) -> aio.Server:
    """Create a server without ports. Add servicers, call `listen`, then `await server.start()`.

    The `interceptors` run inside the error conversion, so they may raise CurveErrors too. `overload` is told how
    long each call has waited.
    """
    # By default, gRPC keeps a connection that sends nothing for two minutes.
    options = [*SERVER_OPTIONS, ("grpc.server_handshake_timeout_ms", int(1000 * HANDSHAKE_TIMEOUT))]
    max_anonymous = _MAX_ANONYMOUS
    # Whatever the clients do, this limit leaves descriptors for the probes, for etcd and for files.
    if 0 < (descriptors := resource.getrlimit(resource.RLIMIT_NOFILE)[0]) < 2**31:
        options.append(("grpc.max_allowed_incoming_connections", descriptors * 3 // 4))
        max_anonymous = min(max_anonymous, descriptors // 4)
    anonymous = AnonymousConnections(max_anonymous)
    server = aio.server(interceptors=(ErrorInterceptor(anonymous, overload), *interceptors), options=options)
    _anonymous[server] = anonymous
    return server


def listen(server: aio.Server, address: str, tls: TlsFiles | None = None) -> int:
    """Add a host:port or unix:/path address to a server that has not started, and return the port (0 for Unix).

    With `tls`, the port uses mutual TLS, follows its files (see `ServerTls`), and limits its anonymous connections.
    A server can have one such port. Raises Unavailable if the address cannot be used.
    """
    if address.startswith("unix:"):
        _prepare_socket(Path(address[len("unix:") :]))
    try:
        if tls is None:
            port = server.add_insecure_port(address)
        else:
            anonymous = _anonymous[server]
            server_tls = ServerTls(tls, partial(anonymous.on_connection, asyncio.get_running_loop()))
            port = anonymous.port = server.add_secure_port(address, server_tls.credentials())
            server_tls.watch(ref(server), port)
    except (RuntimeError, ValueError) as error:
        raise Unavailable(
            "cannot listen for gRPC requests on this address", where=address, todo="Choose another `listen` address"
        ) from error
    if address.startswith("unix:"):
        os.chmod(address[len("unix:") :], 0o600)
        return 0
    if port == 0:
        raise Unavailable(
            "cannot listen for gRPC requests on this address", where=address, todo="Choose another `listen` address"
        )
    return port


def _prepare_socket(path: Path) -> None:
    """Remove a stale socket that a killed process left at `path`. Any other kind of file raises ConfigError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise ConfigError(
            "cannot create the socket: a file that is not a socket exists at this path",
            where=str(path),
            todo="Remove the file",
        )
    path.unlink()


_running = TaskSet(ignore_exception)
"""Keeps the running handlers from being garbage collected after their callers have gone."""


def _metadata(details: grpc.HandlerCallDetails, name: str) -> str:
    for key, value in details.invocation_metadata or ():
        if key == name:
            return value if isinstance(value, str) else value.decode("ascii", "replace")
    return ""


def _as_curve_error(error: Exception, method: str) -> CurveError:
    if isinstance(error, CurveError):
        log.info("gRPC call returned an error", method=method, code=error.code, error=str(error))
        return error
    log.error("gRPC handler raised an unexpected exception", method=method, exc_info=error)
    return Internal(f"{type(error).__name__}: {error}", where=method, todo="See this daemon's log")
