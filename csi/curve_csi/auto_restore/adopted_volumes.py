"""Keep a new PVC from getting a backup or an empty volume while an adopted cluster still has its volume.

After Kubernetes has lost its state, a new CurveCluster can *adopt* the disks of the old one (`spec.earlierData.adopt`).
The volumes on those disks still have their data, but no PersistentVolumes. The labels of each volume name its PVC.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from curve_csi.auto_restore.catalog import FOR_EMPTY_VOLUME
from curve_csi.block.backend import BlockBackend
from curve_csi.fs import volume_id as fs_id
from curve_csi.fs.backend import MDS_TIMEOUT, FilesystemBackend
from curve_kube.client import KubeClient
from curve_kube.objects.storage import PersistentVolume
from curve_kube.restore_rules import BIND_ORPHAN, describe_orphan
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, NotFound
from curve_storage.fs.admin import quotas
from curve_storage.proto import metadata_pb2
from curve_storage.telemetry.claims import CLAIM_LABEL, PERSISTENT_VOLUME_LABEL
from curve_storage.untrusted import shell_word

_PAGE_SIZE = 500


class _Volume(NamedTuple):
    labels: Mapping[str, str]
    size: int


class AdoptedVolumes:
    """Finds the volumes of one CSI driver that have lost their PersistentVolumes.

    Only a restore of the metadata and the adoption of what it has found can add such volumes. They are therefore listed
    again only when the state of that restore has changed.
    """

    def __init__(self, kube: KubeClient, cluster: Cluster, driver: str, *, is_shared: bool) -> None:
        self._kube = kube
        self._is_shared = is_shared
        self._mds = cluster.mds
        self._blocks = BlockBackend(cluster.mds, driver)
        self._files = FilesystemBackend(cluster)
        self._lock = asyncio.Lock()
        self._state_at_listing: metadata_pb2.State | None = None
        self._handles: dict[str, list[str]] = {}
        """The CSI IDs of the volumes of each PVC."""

    async def check_none_left(self, claim: str, new_name: str) -> None:
        """Raise FailedPrecondition if a volume of a PVC has no PersistentVolume, or may still have to be adopted.

        Args:
            claim: The PVC, as NAMESPACE/NAME.
            new_name: The PersistentVolume that is being provisioned for the PVC. Its volume is ignored.
        """
        state = await self._mds.metadata.GetState(metadata_pb2.Empty(), timeout=MDS_TIMEOUT)
        self._check_all_adopted(state)
        async with self._lock:
            if state != self._state_at_listing:
                handles = defaultdict(list)
                async for handle, labels in self._list():
                    handles[labels.get(CLAIM_LABEL, "")].append(handle)
                self._handles = handles
                self._state_at_listing = state
        for handle in self._handles.get(claim, ()):
            # It may have been deleted, or been given to another PVC, since it was listed.
            volume = await self._read(handle)
            if volume is None or volume.labels.get(CLAIM_LABEL) != claim:
                continue
            name = volume.labels.get(PERSISTENT_VOLUME_LABEL, "")
            if name == new_name:
                continue
            found = await self._kube.get(PersistentVolume, name) if name else None
            # An unbound PersistentVolume counts as missing, because Kubernetes may be about to bind it to this PVC.
            if found is None or found.spec.claim_ref is None or not found.spec.claim_ref.uid:
                raise FailedPrecondition(
                    f"cannot restore the PVC: {describe_orphan(name, handle, volume.size)}",
                    todo=f"{BIND_ORPHAN}. For a backup, run `kubectl curve restore --replace --from backup` with the "
                    f"name of the PVC. {FOR_EMPTY_VOLUME}",
                )

    def _check_all_adopted(self, state: metadata_pb2.State) -> None:
        """Raise FailedPrecondition while a restore of the metadata has found data that the listing cannot show."""
        kind = "filesystem_found" if self._is_shared else "volume_found"
        noun = "file system" if self._is_shared else "volume"
        for finding in state.findings:
            if finding.kind == kind:
                # The deletion of a volume leaves its finding in place.
                remedy = "Adopt or delete it, as `kubectl curve metadata status` describes"
                if not self._is_shared:
                    remedy += f". After deleting it, run `kubectl curve metadata accept {shell_word(finding.id)}`"
                raise FailedPrecondition(
                    f"cannot restore the PVC: a restore of the metadata has found {noun} {finding.id}, which is not "
                    "adopted yet and may have the PVC's newest data",
                    todo=f"{remedy}. {FOR_EMPTY_VOLUME}",
                )

    async def _list(self) -> AsyncIterator[tuple[str, Mapping[str, str]]]:
        """Yield the CSI ID and the labels of each volume."""
        if self._is_shared:
            cluster = await self._files.cluster_id()
            for filesystem in await self._files.ready_filesystems():
                async with self._files.access(filesystem) as metadata:
                    directories = await quotas.list_directories(metadata)
                for directory in directories:
                    yield str(fs_id.VolumeId(cluster, filesystem, os.fsdecode(directory.name))), directory.labels
            return
        after = ""
        while True:
            volumes, after = await self._blocks.list_page(_PAGE_SIZE, after)
            for volume in volumes:
                yield str(await self._blocks.id_of(volume)), volume.labels
            if not after:
                return

    async def _read(self, handle: str) -> _Volume | None:
        with suppress(NotFound):
            if self._is_shared:
                directory = await self._files.find_directory(fs_id.parse(handle))
                return _Volume(directory.labels, directory.usage.max_bytes) if directory else None
            volume = await self._blocks.get(handle)
            return _Volume(volume.labels, volume.size)
        return None
