"""Copy the PVC of each PersistentVolume into the labels of its volume or quota directory, where metrics find it.

CreateVolume sets the same labels. This covers volumes that are older, were provisioned manually or were bound again.

The recovery controller calls `reconcile` periodically, and each call is a *round*. A *quota directory* is the storage
of a PVC in a shared file system. A label with an empty value removes that label, whereas an empty dictionary of labels
changes nothing.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress

from curve_csi.block import volume_id as block_id
from curve_csi.block.backend import MDS_TIMEOUT
from curve_csi.fs import volume_id as fs_id
from curve_csi.fs.backend import FilesystemBackend
from curve_kube.objects.meta import ObjectReference
from curve_kube.objects.storage import PersistentVolume
from curve_storage.aio.repeat import note_progress
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, NotFound
from curve_storage.fs.admin import quotas
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry import claims

_PAGE_SIZE = 500
_Labels = dict[int | tuple[str, str], dict[str, str]]
"""Labels by the ID of a block volume, or by the names of a file system and a directory."""


def _claim_of(volume: PersistentVolume) -> ObjectReference | None:
    """Return a PersistentVolume's PVC. A released one still names its deleted PVC, whose name a new PVC may have."""
    return None if volume.status.phase in ("Released", "Failed") else volume.spec.claim_ref


def choose_labels(volumes: list[PersistentVolume], drivers: Mapping[str, str], cluster_id: str) -> _Labels:
    """Return the labels that name the PVC of each volume or quota directory, derived from the PersistentVolumes.

    If several PersistentVolumes refer to the same storage, the oldest one that has a PVC wins. Storage whose labels
    must stay as they are gets an empty dictionary.
    """

    def rank(volume: PersistentVolume) -> tuple[bool, str, str]:
        return _claim_of(volume) is None, volume.metadata.creation_timestamp, volume.name

    wanted: _Labels = {}
    for volume in sorted(volumes, key=rank):
        claim = _claim_of(volume) or ObjectReference()
        labels = claims.labels_for(claim.namespace, claim.name, volume.name)
        # A manually created PersistentVolume may have a malformed handle.
        with suppress(NotFound):
            if volume.driver == drivers.get("block") and (block := block_id.parse(volume.handle)).cluster == cluster_id:
                wanted.setdefault(block.number, labels)
            elif volume.driver == drivers.get("fs"):
                shared = fs_id.parse(volume.handle)
                # The handle of a manually created PersistentVolume names no cluster.
                if shared.cluster in ("", cluster_id):
                    # Leave a volume that is being deleted alone, because DeleteVolume labels it for the trash.
                    is_reclaimed = not _claim_of(volume) and volume.spec.persistent_volume_reclaim_policy == "Delete"
                    wanted.setdefault((shared.filesystem, shared.directory), {} if is_reclaimed else labels)
    return wanted


class ClaimLabeler:
    """Labels each volume and quota directory with the namespace and name of its PVC, for use in metrics.

    `drivers` maps each driver kind ("block" or "fs") to the driver's name.
    """

    def __init__(self, cluster: Cluster, drivers: Mapping[str, str]) -> None:
        self._cluster = cluster
        self._filesystems = FilesystemBackend(cluster)
        self._drivers = drivers
        self._previous: _Labels = {}

    async def reconcile(self, volumes: list[PersistentVolume]) -> None:
        """Update the PVC labels of volumes and quota directories from these PersistentVolumes. Raises CurveError."""
        current = await asyncio.to_thread(choose_labels, volumes, self._drivers, await self._filesystems.cluster_id())
        # Clear the labels of storage that had a PersistentVolume in the previous round and has none now. Other storage
        # without one is left alone, because it may be a new volume whose PersistentVolume does not exist yet.
        wanted = {key: claims.labels_for("", "", "") for key in self._previous} | current
        # What must be cleared is remembered until a round has succeeded.
        self._previous = wanted
        await self._label_volumes(wanted)
        failures = []
        for filesystem in sorted({key[0] for key in wanted if isinstance(key, tuple)}):
            try:
                await self._label_directories(filesystem, wanted)
            except CurveError as error:
                failures.append(error)
        if failures:
            raise failures[0]
        self._previous = current

    async def _label_volumes(self, wanted: _Labels) -> None:
        namespace = self._cluster.mds.namespace
        request = mds.ListDirectoryRequest(path="/", recursive=True, limit=_PAGE_SIZE)
        while True:
            # A long listing must not make the calling loop count as hung.
            note_progress()
            page = await namespace.ListDirectory(request, timeout=MDS_TIMEOUT)
            for volume in page.entries:
                if (labels := wanted.get(volume.id)) and claims.claim_of(labels) != claims.claim_of(volume.labels):
                    update = mds.UpdateVolumeRequest(volume=mds.VolumeRef(id=volume.id), labels=labels)
                    with suppress(NotFound):
                        await namespace.UpdateVolume(update, timeout=MDS_TIMEOUT)
            if not page.more:
                return
            request.start_after = page.entries[-1].path

    async def _label_directories(self, filesystem: str, wanted: _Labels) -> None:
        with suppress(NotFound):
            async with self._filesystems.access(filesystem) as metadata:
                for directory in await quotas.list_directories(metadata):
                    if labels := wanted.get((filesystem, os.fsdecode(directory.name))):
                        await quotas.set_labels(metadata, directory, labels)
