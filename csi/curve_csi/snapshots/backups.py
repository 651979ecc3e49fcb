"""The calls to the snapshotclone service for snapshots of the type `backup`.

A backup is a copy of a snapshot in an object store. The snapshotclone service takes the snapshot, uploads it, and
describes the result in an index object. `sn`, the number of that snapshot, is 0 until it has been taken.

A backup is *own* if a CSI driver created it. Its CSI ID then contains its name, and that of any other backup contains
its UUID. A backup whose index is *unreadable* is listed without a name or labels. It could be the one that a call asks
for, so such a call fails instead of concluding that the backup does not exist.

The *sidecar* is the external-snapshotter, which repeats CreateSnapshot until the backup is ready.
"""

from __future__ import annotations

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

_LOCATE_TIMEOUT = 25.0


def describe_unreadable(backups: Iterable[pb.Backup]) -> list[str]:
    """Return a message for each backup whose index cannot be read, so that its name and its PVC are unknown."""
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
        own = CREATOR_LABEL in backup.labels
        result = csi.Snapshot(
            snapshot_id=handles.BACKUP_BY_NAME + backup.name if own else handles.BACKUP_BY_UUID + backup.id,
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
        return [self.to_csi(each) for each in found if CREATOR_LABEL in each.labels and self._is_own_kind(each)]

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
        # An earlier call may have made the unreadable backup, and a new one would hold later data.
        if (backup := _newest_own(found)) is None and (damaged := describe_unreadable(found)):
            raise FailedPrecondition(
                f"cannot back up the volume: {damaged[0]}",
                where=name,
                todo="Repair that backup, or delete it with `curve backup delete`",
            )
        if backup is not None and self.source_of(backup) != source:
            raise AlreadyExists(
                f"a backup of {backup.volume_path} has this name", where=name, todo="Choose another name"
            )
        # Once its snapshot was taken, a backup is not started again, because it would then hold later data.
        if backup is None or not backup.sn:
            request = await self.request_for(source)
            request.name = name
            request.labels.update({CREATOR_LABEL: self._driver, **await claims.labels_for_backup(parameters)})
            request.reserved = await self.reserve_snapshot(name, source, parameters)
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
        if csi_id.startswith(handles.BACKUP_BY_UUID):
            backup: pb.Backup | None = await self._client.rpc.Get(pb.BackupRef(backup=key))
        else:
            backup = _newest_own(await self.find(key)) if key else None
        if backup is None:
            # Before reporting NotFound, look for unreadable backups. If the name has a tag (see `find`), only those
            # with that tag can be meant, and otherwise any can. The name is searched again in the same listing, because
            # an index that was unreadable a moment ago may be readable now.
            found = await self.find(key if name_tag(key) else "")
            backup = _newest_own([each for each in found if key and each.name == key])
            if backup is None and (damaged := describe_unreadable(found)):
                raise FailedPrecondition(
                    f"cannot find the backup, and {damaged[0]}",
                    where=csi_id,
                    todo="Repair that backup, or delete it with `curve backup delete`",
                )
        if backup is None or backup.state == pb.STATE_DELETING:
            raise handles.not_found("backup", csi_id)
        # An unreadable backup has no name, and its kind is unknown.
        if backup.name and not self._is_own_kind(backup):
            raise InvalidArgument(
                f"cannot use the backup with {self._driver}: it holds a {'block' if self.shared else 'shared'} volume",
                where=csi_id,
                todo="Use Curve's other driver in the VolumeSnapshotContent and the StorageClass",
            )
        return backup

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

    def _is_own_kind(self, backup: pb.Backup) -> bool:
        return bool(backup.filesystem) == self.shared


def _newest_own(backups: list[pb.Backup]) -> pb.Backup | None:
    """Return the last of the backups that a driver has created."""
    return next((each for each in reversed(backups) if CREATOR_LABEL in each.labels), None)
