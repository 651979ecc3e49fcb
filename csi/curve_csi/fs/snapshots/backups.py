"""Identify shared volumes in the calls to the snapshotclone service."""

from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.volume_id import VolumeId
from curve_csi.snapshots.backups import Backups
from curve_csi.spec.labels import SOURCE_LABEL
from curve_storage.proto import backups_pb2 as pb


class DirectoryBackups(Backups):
    """Manages the backups of shared volumes."""

    def __init__(self, backend: FilesystemBackend, driver: str) -> None:
        super().__init__(backend.cluster.mds, backend.backups, driver, shared=True)
        self._backend = backend

    def source_of(self, backup: pb.Backup) -> str:
        volume = VolumeId(backup.cluster_id, backup.filesystem, backup.volume_path.partition("/")[2])
        return backup.labels.get(SOURCE_LABEL, str(volume))

    async def request_for(self, source: str) -> pb.CreateBackupRequest:
        volume, _ = await self._backend.get_source(source)
        # The label preserves the ID of a manually provisioned volume, which names no cluster.
        return pb.CreateBackupRequest(directory=volume.path, labels={SOURCE_LABEL: source})
