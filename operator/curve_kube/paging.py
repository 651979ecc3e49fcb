"""Read a Kubernetes list in pages that are limited in bytes. Every list that Curve reads goes through this loop.

The API server limits only the number of objects in a page, and a tenant can make each object larger than 1 MiB.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Final

import msgspec

from curve_kube.objects import decoding
from curve_kube.responses import MAX_OBJECT_BYTES
from curve_storage.errors import ResourceExhausted, Unavailable
from curve_storage.units import MiB

PAGE_SIZE: Final = 250
"""The largest number of objects in a page. Decoding a page blocks the event loop."""
MAX_PAGE_BYTES: Final = 4 * MiB
"""A larger page is requested again with fewer objects. Only a page of one object may have up to MAX_OBJECT_BYTES."""

Fetch = Callable[[Mapping[str, str], int], Awaitable[bytes]]
"""Requests a list with additional query parameters. Raises ResourceExhausted if it exceeds the given bytes."""


class ListMeta(msgspec.Struct, frozen=True):
    """The version of a list, and the token for its next page, which is empty on the last one."""

    version: str = msgspec.field(default="", name="resourceVersion")
    token: str = msgspec.field(default="", name="continue")


class Page(msgspec.Struct, frozen=True):
    """One page of a list. Its objects are still JSON, so that each can be decoded on its own.

    `items` has no default, because a response without it must not pass for an empty list.
    """

    items: list[msgspec.Raw] | None
    metadata: ListMeta = ListMeta()


async def read_pages(fetch: Fetch) -> AsyncIterator[Page]:
    """Yield the pages of one consistent version of a list.

    Raises:
        Expired: The API server has dropped that version before the last page was read.
        ResourceExhausted: Even the response to a request for one object is too large.
    """
    limit = PAGE_SIZE
    token = ""
    while True:
        # No resourceVersion is sent. With the version 0, the API server would ignore the limit.
        query = {"limit": str(limit), "continue": token} if token else {"limit": str(limit)}
        try:
            page = decoding.parse(await fetch(query, MAX_PAGE_BYTES if limit > 1 else MAX_OBJECT_BYTES), Page)
        except ResourceExhausted:
            if limit == 1:
                raise
            limit = max(1, limit // 4)
            continue
        if token and page.metadata.token == token:
            raise Unavailable("the Kubernetes API sent the same page of a list twice", todo="Check the API servers")
        yield page
        token = page.metadata.token
        if not token:
            return
        # The limit grows slowly, because large objects tend to be next to each other.
        limit = min(PAGE_SIZE, limit + limit // 4 + 1)
