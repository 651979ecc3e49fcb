"""The calls to the snapshotclone service for snapshots of the type `backup`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from curve_csi.block import volume_id
from curve_csi.block.backend import CREATOR_LABEL, DEFAULT_POOLSET, MDS_TIMEOUT, BlockBackend
from curve_csi.block.snapshots import claims, ids
from curve_csi.proto import csi_pb2 as csi
from curve_storage.client.backups import to_exception
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2 as mds


def to_csi(backup: pb.Backup) -> csi.Snapshot:
    own = CREATOR_LABEL in backup.labels
    volume = volume_id.VolumeId(backup.cluster_id, backup.poolset or DEFAULT_POOLSET, backup.volume_id)
    result = csi.Snapshot(
        snapshot_id=ids.BACKUP_BY_NAME + backup.name if own else ids.BACKUP_BY_UUID + backup.id,
        source_volume_id=str(volume),
        size_bytes=backup.size,
        ready_to_use=backup.state == pb.STATE_DONE,
    )
    result.creation_time.FromMilliseconds(backup.created_ms)
    return result


def describe_unreadable(backups: Iterable[pb.Backup]) -> list[str]:
    """Return a message for each backup whose index cannot be read, so that its name and its PVC are unknown."""
    unreadable = (each for each in backups if each.state == pb.STATE_FAILED and not each.name)
    return [f"the backup {each.id} is unreadable: {to_exception(each.error)}" for each in unreadable]


class Backups:
    """Manages the backups in the cluster's bucket, including those that another cluster has made."""

    def __init__(self, backend: BlockBackend) -> None:
        self._backend = backend
        self._client = backend.backups

    async def is_service_running(self) -> bool:
        return bool((await self._backend.client.backup_locator.Locate(mds.Empty(), timeout=MDS_TIMEOUT)).addresses)

    async def create(self, name: str, source: str, parameters: Mapping[str, str]) -> pb.Backup:
        """Start a backup of the volume with the CSI ID `source`, or return the one that an earlier call has started.

        Raises:
            AlreadyExists: A backup of another volume has this name.
            FailedPrecondition: The backup cannot proceed. The sidecar retries after any error, but after Unavailable
                it would not let the user delete the VolumeSnapshot.
        """
        try:
            backup = await self._named(name)
        except Unavailable as error:
            raise FailedPrecondition(
                f"cannot back up the volume: {error.what}", where=error.where, todo=error.todo
            ) from error
        if backup is not None and to_csi(backup).source_volume_id != source:
            raise AlreadyExists(
                f"a backup of {backup.volume_path} has this name", where=name, todo="Choose another name"
            )
        # Once its snapshot was taken, a backup is not started again, because it would then hold later data.
        if backup is None or not backup.sn:
            volume = await self._backend.get(source)
            labels = {CREATOR_LABEL: self._backend.driver, **await claims.labels_for_backup(parameters)}
            request = pb.CreateBackupRequest(volume=mds.VolumeRef(id=volume.id), name=name, labels=labels)
            return await self._client.rpc.Create(request)
        if backup.state == pb.STATE_FAILED:
            raise FailedPrecondition(
                f"the backup has failed: {to_exception(backup.error)}",
                where=name,
                todo="Delete the VolumeSnapshot and create another",
            )
        if backup.state == pb.STATE_RUNNING and backup.error.what:
            raise FailedPrecondition(f"the backup is waiting: {to_exception(backup.error)}", where=name)
        return backup

    async def get(self, csi_id: str) -> pb.Backup:
        """Return the backup with this CSI ID. Raises NotFound only if it certainly does not exist."""
        key = csi_id.partition(".")[2]
        if csi_id.startswith(ids.BACKUP_BY_UUID):
            backup: pb.Backup | None = await self._client.rpc.Get(pb.BackupRef(backup=key))
        else:
            backup = await self._named(key) if key else None
        if backup is None and (damaged := describe_unreadable(await self.find())):
            raise FailedPrecondition(
                f"cannot find the backup, and {damaged[0]}",
                where=csi_id,
                todo="Repair that backup, or delete it with `curve backup delete`",
            )
        if backup is None or backup.state == pb.STATE_DELETING:
            raise ids.not_found("backup", csi_id)
        return backup

    async def find(self, name: str = "") -> list[pb.Backup]:
        """Return the backups with this name, or all, oldest first."""
        return [each for each in await self._client.list_backups(name=name) if each.state != pb.STATE_DELETING]

    async def delete(self, backup: pb.Backup) -> None:
        """Delete or cancel a backup. Raises InvalidArgument if no CSI driver created it."""
        if CREATOR_LABEL not in backup.labels:
            raise InvalidArgument(
                "cannot delete the backup: it was not created by this driver",
                where=backup.id,
                todo="Delete it with `curve backup delete`",
            )
        await self._client.rpc.Delete(pb.BackupRef(backup=backup.id))

    async def _named(self, name: str) -> pb.Backup | None:
        return next((each for each in reversed(await self.find(name)) if CREATOR_LABEL in each.labels), None)
