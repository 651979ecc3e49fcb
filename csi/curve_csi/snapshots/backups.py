"""The calls to the snapshotclone service for VolumeSnapshots of the type `backup`.

The service takes a snapshot of the volume, and uploads it to the backup target. A backup that a CSI driver has created
has CREATOR_LABEL, and its CSI ID contains its name. The CSI ID of any other backup contains its UUID.

A backup whose description in the target is *unreadable* is listed without a name or labels. It could be the one that a
call asks for, so such a call fails instead of concluding that the backup does not exist.

The *sidecar* is the external-snapshotter, which repeats CreateSnapshot until the backup is ready.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping

from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import claims, handles
from curve_csi.spec.labels import CREATOR_LABEL
from curve_storage.client.backups import BackupClient, name_tag, to_exception
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NoBackupStore, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry.claims import BACKUP_FAILED

_LOCATE_TIMEOUT = 25.0


def describe_unreadable(backups: Iterable[pb.Backup]) -> list[str]:
    """Return a message for each backup whose description cannot be read, so that its name and its PVC are unknown."""
    unreadable = (each for each in backups if each.state == pb.STATE_FAILED and not each.name)
    return [f"the backup {each.id} is unreadable: {to_exception(each.error)}" for each in unreadable]


class Backups(ABC):
    """Manages one driver's backups in the cluster's bucket, including those that another cluster has made."""

    def __init__(self, mds_client: MdsClient, client: BackupClient, driver: str, *, shared: bool) -> None:
        self._mds = mds_client
        self._client = client
        self._driver = driver
        self.shared = shared
        """Whether these are the backups of the file system driver."""

    @abstractmethod
    def source_of(self, backup: pb.Backup) -> str:
        """Return the CSI ID of the volume that was backed up."""

    @abstractmethod
    async def request_for(self, source: str) -> pb.CreateBackupRequest:
        """Build the request that asks the snapshotclone service to back up the volume `source`. Raises NotFound."""

    async def reserve_snapshot(self, name: str, source: str, parameters: Mapping[str, str]) -> bool:
        """Take the snapshot for a backup in advance if it must be taken at the same instant as those of other PVCs.

        A snapshot schedule can ask for that, and only the block driver implements it. The snapshot is *reserved* under
        a name that is derived from the backup's. Returns whether the snapshotclone service should look for it, and
        upload it instead of taking one of its own.
        """
        return False

    def to_csi(self, backup: pb.Backup) -> csi.Snapshot:
        is_from_csi = CREATOR_LABEL in backup.labels
        result = csi.Snapshot(
            snapshot_id=handles.BACKUP_BY_NAME + backup.name if is_from_csi else handles.BACKUP_BY_UUID + backup.id,
            source_volume_id=self.source_of(backup),
            size_bytes=claims.size_of(backup),
            ready_to_use=backup.state == pb.STATE_DONE,
        )
        result.creation_time.FromMilliseconds(backup.created_ms)
        return result

    async def list_own(self) -> list[csi.Snapshot]:
        """Return the backups that were made through CSI of this driver's kind of volume, block or shared.

        The list is empty if there is no snapshotclone service or no backup target.
        """
        if not (await self._mds.backup_locator.Locate(mds.Empty(), timeout=_LOCATE_TIMEOUT)).addresses:
            return []
        try:
            found = await self.find()
        except NoBackupStore:
            return []
        return [self.to_csi(each) for each in found if CREATOR_LABEL in each.labels and self._is_right_kind(each)]

    async def create(self, name: str, source: str, parameters: Mapping[str, str]) -> pb.Backup:
        """Start a backup of the volume with the CSI ID `source`, or return the one that an earlier call has started.

        Raises:
            AlreadyExists: A backup of another volume has this name.
            FailedPrecondition: The backup cannot proceed. The sidecar retries after any error, but after Unavailable
                it would not let the user delete the VolumeSnapshot.
        """
        try:
            found = await self.find(name)
        except Unavailable as error:
            raise FailedPrecondition(
                f"cannot back up the volume: {error.what}", where=error.where, todo=error.todo
            ) from error
        if (backup := _newest_from_csi(found)) is None:
            # An earlier call may have made an unreadable backup, and a new one would hold later data.
            _check_all_readable(found, failure="cannot back up the volume:", where=name)
        if backup is not None and self.source_of(backup) != source:
            raise AlreadyExists(
                f"a backup of {backup.volume_path} has this name", where=name, todo="Choose another name"
            )
        # A backup is not started again once it has its snapshot, whose number is `sn`. It would then hold later data.
        if backup is None or backup.sn == 0:
            request = await self.request_for(source)
            request.name = name
            request.labels.update({CREATOR_LABEL: self._driver, **await claims.labels_for_backup(parameters)})
            request.reserved = await self.reserve_snapshot(name, source, parameters)
            backup = await self._client.rpc.Create(request)
        elif backup.state == pb.STATE_FAILED:
            raise FailedPrecondition(
                f"{BACKUP_FAILED}: {to_exception(backup.error)}",
                where=name,
                todo="Delete the VolumeSnapshot and create another",
            )
        elif backup.state == pb.STATE_RUNNING and backup.error.what:
            raise FailedPrecondition(f"the backup is waiting: {to_exception(backup.error)}", where=name)
        # This precedes the reply that makes the VolumeSnapshot ready, so that it never counts as intact.
        if backup.lost_ranges:
            await claims.mark_damaged(parameters, backup.lost_ranges)
        return backup

    async def get(self, csi_id: str) -> pb.Backup:
        """Return the backup with this CSI ID. Raises NotFound only if it certainly does not exist."""
        key = csi_id.partition(".")[2]
        if csi_id.startswith(handles.BACKUP_BY_UUID):
            backup: pb.Backup | None = await self._client.rpc.Get(pb.BackupRef(backup=key))
        else:
            backup = await self._find_by_name(key, csi_id)
        if backup is None or backup.state == pb.STATE_DELETING:
            raise handles.not_found("backup", csi_id)
        # An unreadable backup has no name, and its kind is unknown.
        if backup.name and not self._is_right_kind(backup):
            raise InvalidArgument(
                f"cannot use the backup with {self._driver}: it holds a {'block' if self.shared else 'shared'} volume",
                where=csi_id,
                todo="Use Curve's other driver in the VolumeSnapshotContent and the StorageClass",
            )
        return backup

    async def _find_by_name(self, name: str, csi_id: str) -> pb.Backup | None:
        """Return the backup that a driver has created under this name, or None if it certainly does not exist."""
        # The name is empty in a malformed CSI ID. It must match no backup, but `find` would return all of them.
        if name and (backup := _newest_from_csi(await self.find(name))):
            return backup
        # List again, now with all unreadable backups that could be meant. `find` recognizes those only if the name has
        # a tag (a hash that is also part of the backup's ID), so any other name needs the whole list.
        candidates = await self.find(name if name_tag(name) else "")
        # The backup may have been unreadable a moment ago, and be readable now.
        if name and (backup := _newest_from_csi([each for each in candidates if each.name == name])):
            return backup
        _check_all_readable(candidates, failure="cannot find the backup, and", where=csi_id)
        return None

    async def find(self, name: str = "") -> list[pb.Backup]:
        """Return all backups, or only those called `name`, oldest first.

        The ID of a backup contains a *tag*, a short hash of its name, if that name contains a UUID as those from
        Kubernetes do. An unreadable backup matches `name` if it has that name's tag.
        """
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

    def _is_right_kind(self, backup: pb.Backup) -> bool:
        """Return whether a backup holds the kind of volume that this driver provides, block or shared."""
        return bool(backup.filesystem) == self.shared


def _newest_from_csi(backups: list[pb.Backup]) -> pb.Backup | None:
    """Return the last of the backups that a driver has created."""
    return next((each for each in reversed(backups) if CREATOR_LABEL in each.labels), None)


def _check_all_readable(backups: Iterable[pb.Backup], *, failure: str, where: str) -> None:
    """Raise FailedPrecondition, with a message that begins with `failure`, if one of the backups is unreadable."""
    if unreadable := describe_unreadable(backups):
        raise FailedPrecondition(
            f"{failure} {unreadable[0]}",
            where=where,
            todo="Repair that backup, or delete it with `curve backup delete`",
        )
