"""Find, list, pin, read and delete snapshots. All functions raise CurveError if the metaservers are unavailable."""

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from typing import Final

from curve_storage.errors import Aborted, CurveError, DataLost, NotFound
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.snapshots import (
    DeleteSnapshot,
    GetSnapshot,
    GetSnapshotPage,
    PinSnapshot,
    UnpinSnapshot,
)
from curve_storage.fs.protocol.snapshots import Snapshot, SnapshotTree, TreeItem, decode_items
from curve_storage.untrusted import shell_word

_RELEASE_TIMEOUT: Final = 5.0


async def find(metadata: MetadataClient, name: str) -> Snapshot | None:
    """Return the snapshot with this name, or None."""
    return (await metadata.query(ROOT_INO, GetSnapshot(name))).snapshot


async def delete(metadata: MetadataClient, name: str) -> None:
    """Delete a snapshot if it exists. Its name is free at once, and sessions that have pinned it can still read it."""
    if (snapshot := await find(metadata, name)) is not None:
        await metadata.execute(ROOT_INO, DeleteSnapshot(name, snapshot.id))


@asynccontextmanager
async def pinned(session: MaintenanceSession, name: str) -> AsyncIterator[Snapshot]:
    """Provide a snapshot, and keep its pages and objects even if it is deleted. Raises NotFound."""
    if (snapshot := (await session.metadata.execute(ROOT_INO, PinSnapshot(name))).snapshot) is None:
        raise not_found_error(session.filesystem.name, name)
    try:
        yield snapshot
    finally:
        await try_to_release(session.metadata.execute(ROOT_INO, UnpinSnapshot(name, snapshot.id)))


async def read_pages(metadata: MetadataClient, snapshot: Snapshot, tree: SnapshotTree) -> AsyncIterator[list[TreeItem]]:
    """Yield the metadata of one directory tree of a snapshot, page by page.

    Raises Aborted if the snapshot has been removed, and DataLost if a rescue has lost a page.
    """
    for page in range(tree.first_page, tree.first_page + tree.pages):
        query = GetSnapshotPage(snapshot.id, page)
        # Requests are routed by inode number, whose high bits are the partition.
        reply = await metadata.query(tree.partition << INO_BITS, query, expected=(errno.ESTALE,))
        if reply.errno:
            # A deletion removes the name before the pages.
            if (named := await find(metadata, snapshot.name)) is not None and named.id == snapshot.id:
                raise DataLost(
                    f"cannot read the snapshot: partition {tree.partition} has lost its list of files in a rescue",
                    where=snapshot.name,
                    todo="Delete it, and use another snapshot or a backup",
                )
            raise Aborted("the snapshot was deleted while it was being read", where=snapshot.name)
        yield decode_items(reply.items)


async def try_to_release(request: Awaitable[object]) -> None:
    """Wait briefly for a request that releases a resource, such as a pinned snapshot, and ignore its failure.

    If the request fails, the resource is released after the maintenance session has ended.
    """
    with suppress(CurveError, OSError):
        async with asyncio.timeout(_RELEASE_TIMEOUT):
            await request


def not_found_error(filesystem: str, name: str) -> NotFound:
    """Return the error for a snapshot that does not exist."""
    return NotFound(
        f"the snapshot {name!r} does not exist",
        where=filesystem,
        todo=f"See `curve fs snapshot list {shell_word(filesystem)}`",
    )
