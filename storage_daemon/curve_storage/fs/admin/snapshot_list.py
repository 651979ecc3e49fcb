"""List the snapshots of a file system."""

from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.snapshots import (
    ListSnapshots,
)
from curve_storage.fs.protocol.snapshots import Snapshot


async def list_all(metadata: MetadataClient, *, unnamed: bool = False) -> list[Snapshot]:
    """Return all snapshots, oldest first. With `unnamed`, return the incomplete, temporary and deleted ones instead."""
    found: list[Snapshot] = []
    after = b""
    while (page := await metadata.query(ROOT_INO, ListSnapshots(after, unnamed))).snapshots:
        found += page.snapshots
        after = page.next_after
    return sorted(found, key=lambda snapshot: snapshot.time)
