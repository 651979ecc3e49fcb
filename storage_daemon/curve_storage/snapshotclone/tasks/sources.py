"""Build the `source` of a task: the description of the backup, volume or snapshot that the task reads.

All three are described by a `BackupHeader`, which is also what a backup stores about itself.

A *task* is a backup, restore or copy by the snapshotclone service. Its `TermContext` gives access to the MDS while this
instance is the active one.
"""

from typing import NamedTuple

import msgspec

from curve_storage.client.backups import to_exception
from curve_storage.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
)
from curve_storage.model import volume_properties
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.format import BackupHeader


class VolumeSource(NamedTuple):
    """The description of a volume or a snapshot.

    Attributes:
        created_ms: When the volume was created, or the snapshot if its volume no longer exists.
        rescued_epoch: The snapshot's present value, or 0 for a volume. The task keeps it in order to notice a later
            *rescue*, in which the data continues from a minority of its replicas and may lose writes.
    """

    header: BackupHeader
    created_ms: int
    rescued_epoch: int


async def describe_volume(context: TermContext, reference: mds_pb2.VolumeRef, sn: int) -> VolumeSource:
    """Describe a volume, or its snapshot number `sn` if that is not 0."""
    snapshot = None
    if sn:
        snapshot = await context.mds.snapshots.Get(snapshots_pb2.SnapshotRef(volume=reference, sn=sn))
    try:
        volume = await context.get_volume(mds_pb2.VolumeRef(id=snapshot.volume_id) if snapshot else reference)
    except NotFound:
        if snapshot is None:
            raise
        # A snapshot can outlive its volume.
        volume = mds_pb2.Volume(id=snapshot.volume_id, created_ms=snapshot.created_ms)
    if volume.directory:
        raise InvalidArgument("this is a directory", where=volume.path, todo="Give the path of a volume")
    content = snapshot or volume
    header = BackupHeader(
        id="",
        cluster_id=await context.get_cluster_id(),
        volume_id=volume.id,
        volume_path=snapshot.volume_path if snapshot else volume.path,
        owner=content.owner,
        pool=content.pool,
        size=content.size,
        sn=sn,
        created_ms=snapshot.created_ms if snapshot else 0,
        volume_labels=dict(volume.labels),
        source_encrypted=content.encrypted,
        properties=volume_properties.from_reply(content.properties),
    )
    return VolumeSource(header, volume.created_ms, snapshot.rescued_epoch if snapshot else 0)


def describe_finished_backup(backup: pb.Backup) -> BackupHeader:
    """Return the description of a complete backup. Raise CurveError if it is in any other state."""
    if backup.state == pb.STATE_FAILED:
        raise to_exception(backup.error)
    if backup.state == pb.STATE_DELETING:
        raise being_deleted_error(backup.id)
    if backup.state == pb.STATE_RUNNING:
        raise FailedPrecondition("the backup is not finished", where=backup.id, todo="See `curve backup tasks`")
    return describe_backup(backup)


def describe_backup(backup: pb.Backup) -> BackupHeader:
    fields = {name: getattr(backup, name) for name in BackupHeader.__struct_fields__}
    fields["properties"] = volume_properties.from_reply(backup.properties)
    return msgspec.convert(fields, BackupHeader)


def being_deleted_error(reference: str) -> NotFound:
    return NotFound("the backup is being deleted", where=reference, todo="Choose another one: curve backup list")


async def find_volume_id(context: TermContext, path: str) -> int:
    """Return the ID of the volume at a path, or 0 if there is none."""
    try:
        return (await context.get_volume(mds_pb2.VolumeRef(path=path))).id
    except NotFound:
        return 0
