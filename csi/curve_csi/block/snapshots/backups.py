"""Identify block volumes in the calls to the snapshotclone service."""

from collections.abc import Mapping

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots import sets
from curve_csi.block.volume_id import VolumeId
from curve_csi.snapshots.backups import Backups
from curve_storage.client.backups import reserved_name
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2 as mds


class BlockBackups(Backups):
    """Manages the backups of block volumes."""

    def __init__(self, backend: BlockBackend) -> None:
        super().__init__(backend.client, backend.backups, backend.driver, shared=False)
        self._backend = backend

    def source_of(self, backup: pb.Backup) -> str:
        return str(VolumeId(backup.cluster_id, backup.pool or DEFAULT_POOL, backup.volume_id))

    async def request_for(self, source: str) -> pb.CreateBackupRequest:
        return pb.CreateBackupRequest(volume=mds.VolumeRef(id=(await self._backend.get(source)).id))

    async def reserve_snapshot(self, name: str, source: str, parameters: Mapping[str, str]) -> bool:
        """Take a backup's snapshot in advance if a schedule wants it at the same instant as those of other PVCs.

        Returns whether the PVC is in such a *set*. The service then looks for the snapshot under its reserved name.
        That name is derived from the backup's. With False, the snapshotclone service takes a snapshot of its own.
        """
        return await sets.take_with_set(self._backend, reserved_name(name), source, parameters, for_backup=True)
