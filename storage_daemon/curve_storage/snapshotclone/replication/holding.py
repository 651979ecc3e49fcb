"""Attach a replication's volumes to it, record what they contain, and release them. Every operation can be repeated.

The MDS records what each volume is attached to as the volume's *holder*. A standby's volumes are *held* by the
replication, so no node can use them. Their holder also says what they contain, and to *mark* a volume is to change it:

    Empty       Only zeros.
    AtPoint     Exactly the data of a recovery point.
    Receiving   An *offer*, which is a point that the other site has uploaded, up to some offset.
    Reverting   Anything, while it is being returned to a point.

A volume is marked before it is written to. The MDS changes a holder only for a request that names the previous one. It
then issues a new *epoch*, and writes with an older one are rejected. The mark thus stays true even if an instance of
this service that has lost its leadership is still running. `confirm_leadership` before a request stops such an
instance, because the MDS does not check who leads.

`local` has this site's record and volumes of the replication. A *member* is a volume's entry in that record.
"""

import secrets
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from curve_storage.block.client.volume import BlockVolume
from curve_storage.errors import FailedPrecondition
from curve_storage.model.standby_content import AtPoint, PointId, Receiving, StandbyContent
from curve_storage.proto import mds_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS


def make_receiving(offer: str, offset: int) -> Receiving:
    """Return a unique value for `mark`, which says that a standby volume has received `offer` up to `offset`."""
    # The random part changes the holder even if an attempt starts at the same offset, which fences the previous one.
    return Receiving(offer, offset, secrets.token_hex(4))


def find_progress(local: LocalVolumes, member: Member, offer: str) -> int | None:
    """Return the offset up to which a volume has received a recovery point, or None if it is not receiving it."""
    content = local.content(member)
    return content.offset if isinstance(content, Receiving) and content.offer == offer else None


async def mark(local: LocalVolumes, member: Member, content: StandbyContent) -> int:
    """Record what a standby volume contains, fence its earlier writers, and return the new epoch."""
    if not local.is_held(member):
        raise FailedPrecondition(
            "cannot write to the standby volume: somebody has released it, so it may have data of its own",
            where=local.volumes[member.volume_id].path,
            todo=f"Delete replication {local.name} at this site, which keeps the volumes, and create it again",
        )
    return await take_over(local, local.volumes[member.volume_id], content)


async def take_over(local: LocalVolumes, volume: Volume, content: StandbyContent) -> int:
    """Attach a volume to this replication, provided that its holder is unchanged, and return the new epoch."""
    request = mds_pb2.AttachVolumeRequest(
        volume=VolumeRef(id=volume.id), holder=local.encode_holder(content), from_holder=volume.holder
    )
    await local.context.table.confirm_leadership()
    reply = await local.context.mds.namespace.AttachVolume(request)
    local.volumes[volume.id] = reply.volume
    return int(reply.epoch)


@asynccontextmanager
async def open_for_writing(local: LocalVolumes, member: Member, content: StandbyContent) -> AsyncIterator[BlockVolume]:
    """Fence a standby volume's earlier writers, record `content` as what it contains, and open it for writing."""
    epoch = await mark(local, member, content)
    # Write only if this instance still leads after marking. Any successor then begins later, sees the new holder,
    # and so knows that the volume has been written to.
    await local.context.table.confirm_leadership()
    volume = await BlockVolume.open(
        local.context.cluster, volume_id=member.volume_id, epoch=epoch, timeout=IO_TIMEOUT_SECONDS
    )
    try:
        yield volume
    finally:
        await volume.close(grace=0)


async def release(local: LocalVolumes, members: Iterable[Member]) -> None:
    for member in members:
        if local.is_held(member):
            await release_volume(local, local.volumes[member.volume_id])


async def release_volume(local: LocalVolumes, volume: Volume) -> None:
    await local.context.table.confirm_leadership()
    # A shared volume is attached to several nodes, each of which is released separately.
    holders = [holder_messages.for_node(each.node) for each in volume.shared] or [volume.holder]
    for holder in holders:
        request = mds_pb2.ReleaseVolumeRequest(volume=VolumeRef(id=volume.id), holder=holder)
        local.volumes[volume.id] = (await local.context.mds.namespace.ReleaseVolume(request)).volume


async def take_from_nodes(local: LocalVolumes, point: PointId) -> None:
    """Attach the volumes to the replication for a demotion, and mark them as containing the recovery point `point`.

    This fences the nodes to which they were last seen attached. The point's snapshots do not exist yet. The
    caller takes them next, when nothing can write any more, so that the point contains every write.
    """
    for member in local.record.active.values():
        if local.volumes[member.volume_id].shared:
            await release_volume(local, local.volumes[member.volume_id])
        await take_over(local, local.volumes[member.volume_id], AtPoint(point))
