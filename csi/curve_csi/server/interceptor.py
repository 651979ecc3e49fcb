"""A gRPC interceptor that logs every CSI call without its secrets, and maps errors to CSI status codes."""

from collections.abc import Awaitable, Callable
from time import perf_counter
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict
from grpc import aio

from curve_csi.server import status_codes
from curve_storage.errors import CurveError, Internal
from curve_storage.telemetry import logs

log = logs.get("curve_csi.call")
HIDDEN = "secrets"
_MAX_TOPOLOGIES = 3
QUIET = (
    "/Probe",
    "/NodeGetCapabilities",
    "/ControllerGetCapabilities",
    "/GetPluginCapabilities",
    "/GetPluginInfo",
    "/GetCapacity",
)
"""Frequently polled methods, whose successful calls are logged only at debug level."""


def redact(request: Any) -> dict[str, Any]:
    """Return the request as a dictionary with its secrets redacted, so that no log level shows them."""
    shown: dict[str, Any] = MessageToDict(request, preserving_proto_field_name=True)
    if shown.get(HIDDEN):
        shown[HIDDEN] = f"({len(shown[HIDDEN])} hidden)"
    # With local volumes, these lists have an entry for every node.
    for topologies in shown.get("accessibility_requirements", {}).values():
        if (omitted := len(topologies) - _MAX_TOPOLOGIES) > 0:
            topologies[_MAX_TOPOLOGIES:] = [f"({omitted} more)"]
    return shown


class CsiInterceptor(aio.ServerInterceptor):
    """Logs the duration and outcome of each unary call, and gives its errors the status codes that CSI callers need."""

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None or handler.unary_unary is None:
            return handler
        method = handler_call_details.method
        name = method.rsplit("/", 1)[-1]
        behaviour = handler.unary_unary
        quiet = method.endswith(QUIET)

        async def call(request: Any, context: Any) -> Any:
            started = perf_counter()
            outcome = "ok"
            try:
                return await behaviour(request, context)
            except CurveError as raised:
                error = status_codes.for_caller(name, raised)
                outcome = error.code
                raise error from raised
            # Map a bug like any other failure, because it may also have left the operation half done.
            except Exception as raised:
                log.error("CSI call failed with an unexpected exception", method=name, exc_info=raised)
                defect = Internal(f"{type(raised).__name__}: {raised}", where=name, todo="See the driver's log")
                outcome = type(raised).__name__
                raise status_codes.for_caller(name, defect) from raised
            except BaseException as error:
                outcome = type(error).__name__
                raise
            finally:
                write = log.debug if quiet and outcome == "ok" else log.info
                write(
                    name,
                    outcome=outcome,
                    seconds=round(perf_counter() - started, 3),
                    request=redact(request),
                )

        return grpc.unary_unary_rpc_method_handler(call, handler.request_deserializer, handler.response_serializer)
