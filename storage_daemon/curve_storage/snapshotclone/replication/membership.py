"""Create the volumes of a standby, and take volumes out of a replication. Every operation can be repeated.

A *member* is a volume's entry in the replication's record, and its UID identifies it at both sites. A standby's volumes
are *held*: attached to the replication, so that no node can use them. The MDS records what each held volume contains,
which `local.content` returns. It is `Empty`, `AtPoint` of a recovery point, or half written (`Receiving`, `Reverting`).

To *retire* a standby volume is to stop replicating it. Its member is marked with `has_left`, and the volume is released
for ordinary use. It is then *retained*, which means that the status lists it until a user deletes it.

A recovery *point* is a group of snapshots, one for each volume at the same instant. Newer points have greater IDs.
`local.all_points` includes the newest one even if it is *incomplete*, which means that some snapshots are missing.

An `OfferedVolume` describes a volume in a point that the other site has uploaded. Its `key` is the user's name for it.
"""

import secrets
from collections.abc import Collection
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.errors import FailedPrecondition, NotFound
from curve_storage.model import volume_properties
from curve_storage.model.pool_names import is_local_pool
from curve_storage.model.standby_content import Empty, Receiving, Reverting
from curve_storage.proto import mds_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.snapshotclone.replication import holding, record_labels, site_facts
from curve_storage.snapshotclone.replication.format import OfferedVolume
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.reverting import return_to, revert, roll_back
from curve_storage.snapshotclone.replication.volumes import LocalVolumes


async def provide(local: LocalVolumes, offered: OfferedVolume) -> Member:
    """Create or extend the standby's copy of a volume from the other site if needed, and return its entry."""
    member = local.record.active.get(offered.uid) or await _create(local, offered)
    volume = local.volumes[member.volume_id]
    if offered.encrypted and not volume.encrypted:
        raise FailedPrecondition(
            "cannot write the data of an encrypted volume to a plain one",
            where=volume.path,
            todo=f"Delete replication {local.name} at this site, and create it again",
        )
    if differences := volume_properties.from_reply(volume.properties).describe_differences(offered.properties):
        raise FailedPrecondition(
            f"cannot write the data of the other site's volume to this one: it has {' and '.join(differences)}",
            where=volume.path,
            todo=f"Delete replication {local.name} at this site, and create it again",
        )
    if volume.size < offered.size:
        request = mds_pb2.ExtendVolumeRequest(volume=VolumeRef(id=volume.id), size=offered.size)
        await local.context.mds.namespace.ExtendVolume(request)
    return replace(member, description=offered.description or member.description)


async def _create(local: LocalVolumes, offered: OfferedVolume) -> Member:
    """Create an empty standby volume for one of the other site's volumes, and add it to the record."""
    await _delete_unfinished(local)
    settings = local.record.settings
    pools = (await local.context.mds.topology.ListPools(mds_pb2.Empty())).pools
    has_pool = any(each.name == offered.pool and each.kind == mds_pb2.POOL_KIND_BLOCK for each in pools)
    # `offered` was read from the backup target, which is not trusted. It must not be able to name an existing volume,
    # so no part of the path comes from it.
    directory = (settings.directory or f"/replication/{local.name}").rstrip("/")
    path = local.record.new_path or f"{directory}/{local.name}-{secrets.token_hex(8)}"
    # The path is stored first, so that `_delete_unfinished` finds the volume after an interruption.
    await local.save(replace(local.record, new_path=path))
    request = mds_pb2.CreateVolumeRequest(
        path=path,
        size=offered.size,
        owner=settings.owner,
        pool=settings.pool or (offered.pool if has_pool and not is_local_pool(offered.pool) else ""),
        labels=settings.labels,
        properties=offered.properties.to_parameters(),
        encrypted=offered.encrypted,
        create_parents=True,
    )
    volume = (await local.context.mds.namespace.CreateVolume(request)).volume
    await holding.take_over(local, volume, Empty())
    member = Member(uid=offered.uid, key=offered.key, volume_id=volume.id)
    await local.save(replace(local.record, new_path="").with_members(member))
    # This copies the record into the labels of the volumes, from which it is rebuilt if etcd is lost.
    await record_labels.synchronize(local)
    return member


async def _delete_unfinished(local: LocalVolumes) -> None:
    """Delete the volume that an interrupted `_create` has left, if there is one.

    The path stays in the record, and the next volume gets it. The interrupted request may still reach the MDS, and
    would otherwise create a volume that nothing refers to.
    """
    if local.record.new_path:
        with suppress(NotFound):
            await _delete_empty(local, await local.context.get_volume(VolumeRef(path=local.record.new_path)))


async def _delete_empty(local: LocalVolumes, volume: Volume) -> None:
    await holding.release_volume(local, volume)
    # The volume has no data for the trash to keep. Without `keep_snapshots`, any snapshot would block the deletion.
    request = mds_pb2.DeleteVolumeRequest(volume=VolumeRef(id=volume.id), force=True, keep_snapshots=True)
    await local.context.mds.namespace.DeleteVolume(request)
    del local.volumes[volume.id]


async def retire_others(local: LocalVolumes, remaining_uids: Collection[str]) -> None:
    """Retire the standby volumes that are not in `remaining_uids`, and delete those without content."""
    await _delete_unfinished(local)
    for member in local.record.members:
        if not member.has_left and member.uid not in remaining_uids:
            # A half-written volume is made consistent before anybody else can use it.
            if isinstance(local.content(member), (Receiving, Reverting)):
                points = {key: point for key, point in local.all_points.items() if member.uid in point.snapshots}
                await (roll_back(local, member, points[max(points)]) if points else revert(local, member, None))
            member = replace(member, has_left=True, is_retained=True)
            await local.save(local.record.with_members(member))
            await record_labels.synchronize(local)
        # This also finishes the members that an interrupted call has recorded as having left.
        if member.has_left and local.content(member) == Empty():
            await _delete_empty(local, local.volumes[member.volume_id])
        elif member.has_left:
            await holding.release(local, [member])


async def retire_damaged(local: LocalVolumes) -> None:
    """Retire the standby volumes that have lost data with their disks, so that the primary sends them again.

    Such a volume's snapshots are removed from the points first, so that a failover to this site cannot rely on them.
    The volume is retained as it is, because the other site may be gone too. `retire_others` rolls back a half-written
    volume, but that is impossible with lost data. Its newest snapshot is therefore kept, outside any point.
    """
    for member in local.record.members:
        volume = local.volumes.get(member.volume_id)
        if volume is not None and volume.has_lost_data and local.is_held(member):
            await local.remove_from_points(member)
            await local.save(local.record.with_members(replace(member, has_left=True, is_retained=True)))
            await record_labels.synchronize(local)
            await holding.release(local, [member])
            await local.observe()


async def remove(local: LocalVolumes) -> None:
    """End the replication at this site. Its volumes stay, usable and consistent, but lose its points and labels."""
    if local.record.settings.role == "standby":
        # A demotion turns a primary site into a standby, and takes a last point. If it was interrupted before that, the
        # volumes have writes that no snapshot has, so they must not be returned to an older point.
        if local.all_points and not site_facts.is_demotion_interrupted(local):
            await return_to(local, local.all_points[max(local.all_points)])
        await retire_others(local, ())
    await holding.release(local, local.record.members)
    await local.observe()
    await local.delete_points(local.all_points)
    # Once all members have left, this removes the copies of the record from their labels.
    await local.save(local.record.with_members(*(replace(each, has_left=True) for each in local.record.members)))
    await record_labels.synchronize(local)
