"""Read the PVCs, replicated volumes and StorageClasses of one site of a replication.

The replication controller plans each round from the result. A *copy* is this site's volume for a replicated block PVC.
`site` is the snapshotclone service's record of the replication, in which the *key* of a volume is the name of its PVC.
`before` is the status that the previous round of the controller wrote.

The primary site describes its PVCs in JSON, so that the other site can create them. The record carries that text:

    site.volumes[].description   the *manifest* of one block PVC
    site.description             the list of the *shared* PVCs, which are on a file system and have no volume

If either is empty, as after a loss of the service's etcd, the value in `before` is used. `site.retained` lists the
copies that this site has kept of volumes that have left the replication.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.replication import claims, description, resources
from curve_csi.replication.claims import Observed, VolumeCopy
from curve_kube.client import KubeClient
from curve_kube.objects.custom import ReplicationSpec
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.storage import CsiSource, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.replication import SiteStatus
from curve_storage.errors import NotFound
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool, split_pool_name
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb
from curve_storage.telemetry.claims import PERSISTENT_VOLUME_LABEL


class Observer:
    """Reads from Kubernetes and the MDS. `drivers` has the name of the driver of each kind, "block" and "fs"."""

    def __init__(self, kube: KubeClient, backend: BlockBackend, drivers: Mapping[str, str]) -> None:
        self._kube = kube
        self._backend = backend
        self._drivers = drivers

    async def observe(self, spec: ReplicationSpec, site: pb.Replication, before: SiteStatus) -> Observed:
        cluster = await self._backend.cluster_id()
        pvcs = await self._list_by_name(PersistentVolumeClaim, spec.claims.namespace)
        shared = description.decode_shared(site.description, before)
        copies = await self._read_copies(cluster, site, pvcs, before)
        csi_volumes = {}
        for name, claim in pvcs.items():
            is_relevant = name in copies or name in shared or claims.is_selected(spec, claim)
            if is_relevant and (bound := claims.bound_volume(claim)):
                volume = await self._kube.get(PersistentVolume, bound)
                # Having an entry here means that the PVC is bound. So a PVC whose PersistentVolume is missing, or is
                # not a CSI volume, gets an empty entry.
                csi_volumes[name] = (volume.spec.csi if volume else None) or CsiSource()
        classes = await self._list_by_name(StorageClass)
        pools = (await self._backend.client.topology.ListPools(mds.Empty(), timeout=MDS_TIMEOUT)).pools
        return Observed(
            cluster=cluster,
            drivers=self._drivers,
            claims=pvcs,
            csi_volumes=csi_volumes,
            copies=copies,
            shared=shared,
            classes=classes,
            local_pools={split_pool_name(each.name)[0] for each in pools if is_local_pool(each.name)},
            retained={each.key: each.path for each in site.retained if claims.is_claim_name(each.key)},
        )

    async def _read_copies(
        self, cluster: str, site: pb.Replication, pvcs: Mapping[str, PersistentVolumeClaim], before: SiteStatus
    ) -> dict[str, VolumeCopy]:
        """Return this site's volume for each replicated block PVC, by the name of the PVC."""
        copies = {}
        known_manifests = {each.name: each.manifest for each in before.claims}
        for each in site.volumes:
            # The service accepts any printable key, including those that no PVC can have as its name.
            if not claims.is_claim_name(each.key):
                continue
            copy = VolumeCopy(
                csi_id=str(volume_id.VolumeId(cluster, each.pool or DEFAULT_POOL, each.volume_id)),
                manifest=each.description or known_manifests.get(each.key, ""),
                pool=each.pool,
                encrypted=each.encrypted,
                key_problem=each.problem if each.is_key_missing else "",
            )
            # The service may still list a volume that has just been deleted.
            with suppress(NotFound):
                is_bound = claims.bound_volume(pvcs.get(each.key))
                copies[each.key] = copy if is_bound else await self._with_former_claim(copy)
        return copies

    async def _with_former_claim(self, copy: VolumeCopy) -> VolumeCopy:
        """For a copy without a bound PVC, add whether it once had a PVC, and its PersistentVolume if one remains."""
        labels = (await self._backend.get(copy.csi_id)).labels
        persistent_volume = await resources.find_persistent_volume(self._kube, copy.csi_id, labels)
        # A volume gets this label when it is given to a PVC.
        return replace(copy, persistent_volume=persistent_volume, had_claim=PERSISTENT_VOLUME_LABEL in labels)

    async def _list_by_name[K: KubeObject](self, kind: type[K], namespace: str = "") -> dict[str, K]:
        # `strict` raises an error for an object that cannot be decoded completely. Otherwise such a PVC would have
        # empty fields and look unbound, and could be taken out of the replication.
        return {each.name: each async for each in self._kube.list(kind, namespace, strict=True)}
