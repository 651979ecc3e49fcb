"""Read the API server's responses within a limit on their size, and turn its refusals into exceptions."""

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from curve_kube.objects.decoding import decode
from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    CurveError,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from curve_storage.units import MiB

if TYPE_CHECKING:
    import aiohttp

MAX_OBJECT_BYTES: Final = 20 * MiB
"""The limit for a response with one object.

Kubernetes accepts objects of up to 3 MiB, and JSON needs six bytes for a character such as "<".
"""
_ERRORS: Final[Mapping[int, type[CurveError]]] = {
    400: InvalidArgument,
    401: Unauthenticated,
    403: PermissionDenied,
    404: NotFound,
    409: Aborted,
    422: InvalidArgument,
}


class Expired(Aborted):
    """The API server no longer has the version of its objects from which a list or a watch wants to continue."""


class Status(msgspec.Struct):
    """The API server's description of a failure. `code` is an HTTP status."""

    code: int = 0
    message: str = ""
    reason: str = ""

    def to_error(self, path: str) -> CurveError:
        what = f"{self.message or 'the request to the Kubernetes API failed'} (HTTP {self.code})"
        if self.code == 410:
            return Expired(what, where=path)
        kind = AlreadyExists if self.reason == "AlreadyExists" else _ERRORS.get(self.code, Unavailable)
        if kind is not PermissionDenied:
            return kind(what, where=path)
        # A terminating namespace rejects new objects regardless of permissions.
        if "being terminated" in what:
            return kind(what, where=path, todo="Wait until the namespace has been deleted")
        if "exceeded quota" in what:
            return kind(what, where=path, todo="Raise the namespace's ResourceQuota")
        return kind(what, where=path, todo="Grant the account this permission")


def find_retry_delay(response: aiohttp.ClientResponse) -> float | None:
    """Return the seconds after which to repeat a request that was refused with HTTP 429, or None for any other."""
    if response.status != 429:
        return None
    try:
        return max(int(response.headers.get("Retry-After", "")), 1)
    except ValueError:
        return 1


async def check_status(response: aiohttp.ClientResponse, path: str) -> None:
    """Raise the CurveError that corresponds to the HTTP status, if that reports a failure."""
    if response.status < 400:
        return
    body = await read_body(response, MAX_OBJECT_BYTES)
    try:
        status = decode(body, Status)
    # A proxy or a load balancer answers with plain text.
    except ValueError:
        status = Status(message=body[:200].decode(errors="replace").strip())
    status.code = response.status
    raise status.to_error(path)


async def read_body(response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
    """Return the body. Raises ResourceExhausted, without reading the rest, as soon as it exceeds `max_bytes`."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > max_bytes:
            raise _too_large(response, max_bytes)
    return bytes(body)


async def read_lines(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    """Yield each complete line of a watch. Raises ResourceExhausted for one that exceeds MAX_OBJECT_BYTES."""
    line = bytearray()
    async for part in response.content.iter_any():
        *line_ends, unfinished = part.split(b"\n")
        for end in line_ends:
            yield bytes(line + end)
            line.clear()
        line += unfinished
        if len(line) > MAX_OBJECT_BYTES:
            raise _too_large(response, MAX_OBJECT_BYTES)


def _too_large(response: aiohttp.ClientResponse, max_bytes: int) -> ResourceExhausted:
    return ResourceExhausted(
        f"a response of the Kubernetes API exceeds {max_bytes // MiB} MiB",
        where=response.url.path,
        todo="Check that no proxy in front of the API server removes the parameter `limit`",
    )
