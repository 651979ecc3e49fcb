"""Remove deleted snapshots, and what interrupted snapshots and restores have left. All functions raise CurveError.

These are snapshots of shared file systems. An *unnamed* one is incomplete, temporary or deleted. Requests are routed by
inode number, so `partition << INO_BITS` addresses a partition.
"""

import errno

from curve_storage.aio.repeat import note_progress
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.restores import AbortRestore, ListAbandonedRestores
from curve_storage.fs.protocol.requests.snapshots import EndCapture, ForgetSnapshot
from curve_storage.fs.protocol.snapshots import Snapshot


async def run(metadata: MetadataClient) -> None:
    """Remove all abandoned snapshots and restores. Garbage collection then deletes the objects that only they kept."""
    await remove_snapshots(metadata)
    for partition_ino in metadata.partition_inos:
        await abort_restores(metadata, partition_ino)


async def remove_snapshots(metadata: MetadataClient) -> None:
    """Remove the unnamed snapshots that no session uses."""
    # Group the snapshots by the partitions that they span.
    groups: dict[tuple[int, ...], list[Snapshot]] = {}
    for snapshot in await snapshot_list.list_all(metadata, unnamed=True):
        if not snapshot.sessions:
            groups.setdefault(tuple(snapshot.partitions), []).append(snapshot)

    async def remove(snapshots: list[Snapshot]) -> None:
        for each in snapshots:
            await gather_or_cancel(end_capture(metadata, number, each.id, drop=True) for number in each.partitions)
            await metadata.execute(ROOT_INO, ForgetSnapshot(each.id))
            note_progress()

    # An unavailable partition must not keep the snapshots of the others from being removed.
    await gather_or_cancel(map(remove, groups.values()))


async def abort_restores(metadata: MetadataClient, partition_ino: int) -> None:
    """Delete the unfinished directories of a partition whose sessions have ended."""
    for ino in (await metadata.query(partition_ino, ListAbandonedRestores())).inos:
        await metadata.execute(ino, AbortRestore(ino))


async def end_capture(metadata: MetadataClient, partition: int, snapshot_id: int, *, drop: bool) -> None:
    """Make a partition stop keeping removed file data for a snapshot that was being taken.

    With `drop`, the snapshot's stored metadata is removed too. The command is repeated until it has finished.
    """
    command = EndCapture(snapshot_id, drop)
    while (await metadata.execute(partition << INO_BITS, command, expected=(errno.EINPROGRESS,))).errno:
        note_progress()
