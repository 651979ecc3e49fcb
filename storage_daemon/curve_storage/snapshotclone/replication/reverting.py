"""Return the volumes of a standby to a recovery point. Every operation can be repeated after an interruption.

A *point* is a group of snapshots, one for each volume at the same instant. A *member* is a volume's entry in the
replication. Its UID identifies it at both sites, and stays the same if the standby has to create the volume again.

The MDS records what each standby volume contains. `holding.mark` changes that, and `local.content` reads it. A
volume is marked as `Reverting` before the first write, and as `AtPoint` or `Empty` after the last one. A volume is
*held* while it is attached to this replication, and has such a mark only then.

There are two ways. `roll_back` copies no data, and serves a failover. `revert` rewrites the changed blocks, and serves
a standby that goes on receiving.

`point.label` has the point's ID and time, and `point.snapshots` its snapshots by UID. `sn` is a snapshot's number.
"""

import secrets
from collections.abc import AsyncIterable
from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.snapshot_reader import ChunkChange, SnapshotReader
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.model.standby_content import AtPoint, Empty, Reverting
from curve_storage.proto import snapshots_pb2
from curve_storage.proto.mds_pb2 import VolumeRef
from curve_storage.snapshotclone.replication import blocks, holding
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.volumes import DIVERGED_LABEL, SITE_LABEL, LocalVolumes, Point
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT

_REVERTED_CHUNKS = 16384
"""The number of chunks whose bitmaps are in memory while a volume is reverted."""


async def preserve(local: LocalVolumes, point: Point) -> None:
    """Revert the volumes to a recovery point, and keep that content in snapshots that only a user deletes.

    These *diverged* snapshots save the writes that a forced change of role gives up, which the other site may lack.
    """
    await return_to(local, point)
    # Leave out the volumes that could not be reverted because they are not part of the point.
    marks = {
        each: mark
        for each in local.record.active.values()
        if isinstance(mark := local.content(each), AtPoint) and mark.point == point.label.id
    }
    if not marks:
        return
    # `take_snapshots` requires all volumes to have the same mark. Here, the marks can differ only in their `nonce`,
    # which is not empty if the volume may have lost writes in a rescue. If there is a mark with a nonce, all volumes
    # get it, because the rescued volume must not pass for an exact copy of the point.
    content = max(marks.values(), key=lambda each: each.nonce)
    for member, mark in marks.items():
        if mark != content:
            await holding.mark(local, member, content)
    name = f"diverged-{datetime.fromtimestamp(point.label.taken_ms // 1000, UTC):%Y%m%d-%H%M%S}"
    await local.take_snapshots(f"{name}-{point.label.id.nonce}", marks, {DIVERGED_LABEL: local.name}, content)


async def return_to(local: LocalVolumes, point: Point) -> None:
    """Give the standby volumes the content that they have in a recovery point, without copying data."""
    members = [each for each in local.record.active.values() if each.uid in point.snapshots and local.is_held(each)]
    await gather_or_cancel(roll_back(local, each, point) for each in members)


async def roll_back(local: LocalVolumes, member: Member, point: Point) -> None:
    """Return a volume to a point at once. This takes no space, and the next transfer still has only the changes."""
    snapshot = point.snapshots[member.uid]
    # A volume can be rolled back only to its own snapshots. If it was created again, this one is of its predecessor.
    if snapshot.volume_id != member.volume_id:
        await revert(local, member, point)
    elif local.content(member) != _describe_content(member, point):
        content = Reverting(secrets.token_hex(4))
        await holding.mark(local, member, content)
        reference = snapshots_pb2.SnapshotRef(volume=VolumeRef(id=member.volume_id), sn=snapshot.sn)
        await local.context.mds.snapshots.Rollback(
            snapshots_pb2.RollbackRequest(
                snapshot=reference, request_id=f"revert-{content.nonce}", holder=local.encode_holder(content)
            )
        )
        await holding.mark(local, member, _describe_content(member, point))


async def revert(local: LocalVolumes, member: Member, point: Point | None) -> None:
    """Give a standby volume the content that it has in a recovery point, or make it empty if `point` is None.

    This rewrites the changed blocks. That is slower than `roll_back`, but does not leave the volume reading through one
    more snapshot.
    """
    content = _describe_content(member, point) if point else Empty()
    if local.content(member) == content:
        return
    # A snapshot that an interrupted revert has left would keep every block that is overwritten below.
    await local.delete_stray_snapshots()
    async with holding.open_for_writing(local, member, Reverting(secrets.token_hex(4))) as volume:
        snapshot = point.snapshots[member.uid] if point else None
        # The snapshot belongs to another volume if this one has been created again since.
        is_own = snapshot is not None and snapshot.volume_id == member.volume_id
        # Without a snapshot of this very volume to compare with, start from an empty volume.
        if not is_own:
            await volume.discard(0, volume.size)
        if snapshot is not None:
            async with await local.open_snapshot(snapshot) as reader:
                # Write back the blocks that have changed since the snapshot or, on an emptied volume, all of its data.
                changes = _invert(reader, _list_changes(local, member, snapshot.sn)) if is_own else reader.chunks()
                async for batch in blocks.divide(reader, changes):
                    content_of_point = await blocks.read(reader, batch)
                    # If blocks of the snapshot are lost, the volume gets zeros there, and a label records their ranges.
                    await local.label_lost(member, LostRanges.parse(content_of_point.lost))
                    await blocks.write(volume, content_of_point.extents)
    await holding.mark(local, member, content)


def _describe_content(member: Member, point: Point) -> AtPoint:
    """Return the mark of a volume that equals its snapshot in a point, which a rescue may have damaged."""
    return AtPoint(point.label.id, "rescued" if point.snapshots[member.uid].predates_rescue else "")


async def _invert(base: SnapshotReader, changes: AsyncIterable[ChunkChange]) -> AsyncIterable[ChunkChange]:
    """Yield the changes that undo those since `base`. The blocks that have no data in `base` become discards."""
    # The bitmap of the blocks with data in `base`, for each chunk of one segment, by the chunk's index in the volume.
    with_data: dict[int, int] = {}
    async for change in changes:
        if change.index not in with_data:
            with_data = await base.written_blocks(change.index // CHUNKS_PER_SEGMENT)
        yield replace(change, discarded=change.bitmap & ~with_data[change.index])


async def _list_changes(local: LocalVolumes, member: Member, base_sn: int) -> AsyncIterable[ChunkChange]:
    """Yield a volume's changes since the snapshot `base_sn`.

    Only snapshots can be compared, so this takes a temporary one of the present content. It is deleted before any
    change is yielded, because it would otherwise keep every block that the caller overwrites. That needs the
    changes in memory, so a large volume is handled in rounds of `_REVERTED_CHUNKS`.
    """
    offset = 0
    # This label marks the snapshots that the replication deletes itself.
    labels = {SITE_LABEL: local.record.settings.id}
    while True:
        name = f"replication-{local.name}-revert-{secrets.token_hex(4)}"
        found = list[ChunkChange]()
        temporary = await local.take_snapshots(name, [member], labels, local.content(member))
        async with await local.open_snapshot(temporary) as reader, aclosing(reader.chunks(base_sn, offset)) as changes:
            while len(found) < _REVERTED_CHUNKS and (change := await anext(changes, None)):
                found.append(change)
        await local.delete_group(name)
        async for each in cooperatively(found):
            yield each
        if len(found) < _REVERTED_CHUNKS:
            return
        offset = (found[-1].index + 1) * CHUNK_SIZE
