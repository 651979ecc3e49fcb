"""The interface between the Kubernetes client and the way in which its requests reach the API server."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from curve_kube.objects.meta import Manifest

if TYPE_CHECKING:
    import aiohttp

Body = Manifest | list[Manifest]
"""The JSON of a request: an object, or the operations of a JSON patch."""


@dataclass(frozen=True)
class Request:
    """One HTTP request to the API server.

    Attributes:
        read_timeout: Seconds to wait for data, if the connection's default is too short.
        watch_seconds: How long the server will keep the response open, or 0 if the request is no watch.
    """

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Body | None = None
    read_timeout: float | None = None
    watch_seconds: int = 0


class Connection(Protocol):
    """A way to reach the API server, including the credentials."""

    def send(self, request: Request) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send a request and provide the response, whatever its status.

        Raises:
            Unavailable: The request failed or timed out, which includes reading the response within the context.
        """
        ...

    async def close(self) -> None: ...
