"""Keep the labels of a replication's volumes, and its list of members, up to date.

A *member* is a volume's entry in the replication's record. Each volume has a copy of the record in a label, from which
the record is rebuilt after a restore of the metadata. A volume is *held* while it is attached to the replication.
"""

from msgspec.structs import replace

from curve_storage.proto import mds_pb2
from curve_storage.proto.mds_pb2 import Volume, VolumeRef
from curve_storage.snapshotclone.replication.labels import label_of
from curve_storage.snapshotclone.replication.records import VOLUME_LABEL, Member
from curve_storage.snapshotclone.replication.volumes import LocalVolumes


async def synchronize(local: LocalVolumes) -> None:
    """Copy the record to the volumes' labels, and drop the former members that need no tracking any more."""
    members = []
    with_snapshots = local.find_volumes_with_snapshots()
    for member in local.record.members:
        if (volume := local.volumes.get(member.volume_id)) is not None:
            await _update_label(local, member, volume)
        else:
            # The volume has been deleted.
            member = replace(member, has_left=True, is_retained=False)
        if not member.has_left:
            members.append(member)
        # A former member stays while there is something to release, delete or report. `is_retained` means that the
        # status lists its volume until a user deletes that.
        elif member.is_retained or local.is_held(member) or member.volume_id in with_snapshots:
            members.append(replace(member, description=""))
    await local.save(replace(local.record, members=tuple(members)))


async def _update_label(local: LocalVolumes, member: Member, volume: Volume) -> None:
    # A former member keeps its label while it is held, so that it is still released after a restore of the metadata.
    if not member.has_left or local.is_held(member):
        await _set_label(local, volume, label_of(local.record, member))
    # Remove the label only if it is still ours, because the volume may have joined another replication.
    elif local.record.settings.id in volume.labels.get(VOLUME_LABEL, ""):
        await _set_label(local, volume, "")


async def _set_label(local: LocalVolumes, volume: Volume, value: str) -> None:
    if volume.labels.get(VOLUME_LABEL, "") != value:
        # An instance of the service that is no longer the active one must stop here.
        await local.context.table.confirm_leadership()
        request = mds_pb2.UpdateVolumeRequest(volume=VolumeRef(id=volume.id), labels={VOLUME_LABEL: value})
        await local.context.mds.namespace.UpdateVolume(request)
        volume.labels[VOLUME_LABEL] = value
