"""Observe what depends on a cluster: CurveFilesystems and PersistentVolumes."""

from dataclasses import replace

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveFilesystem
from curve_kube.objects.scheduling import VolumeAffinity
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_operator import names
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.api.stored_status import read_status
from curve_operator.model.observed import FilesystemView, ObservedCluster
from curve_operator.model.settings import ClusterSettings


def is_in_cluster(volume: PersistentVolume, cluster_id: str) -> bool:
    """Return whether the PersistentVolume is stored in the cluster.

    The cluster ID is compared, because CSI drivers can be installed under any name.
    """
    csi = volume.spec.csi
    if csi is None or not cluster_id:
        return False
    return cluster_id in csi.volume_handle or cluster_id in csi.volume_attributes.values()


async def with_dependents(kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster) -> ObservedCluster:
    """Return `observed` with the CurveFilesystems and PersistentVolumes that depend on the cluster.

    Listing all PersistentVolumes is expensive, so it is done only during a deletion.

    Otherwise only the volumes of the cluster's own PVCs are read. That finds the *self-hosted* PVCs, whose volumes are
    stored in this same cluster, and which therefore must not hold the data of its daemons. It also tells on which
    nodes each daemon can restart.
    """
    filesystems: list[FilesystemView] = []
    claims: list[PersistentVolumeClaim] = []
    # The lists are strict, because an object that cannot be decoded may be one that must block the deletion.
    if settings.metaserver is not None:
        filesystems = [
            FilesystemView(item.name, read_status(FilesystemStatus, item.status).in_use, item.is_deleting)
            async for item in kube.list(CurveFilesystem, settings.namespace, strict=True, missing_ok=True)
            # A file system gets its finalizer before anything is created for it, so one without it has nothing here.
            if item.cluster_name == settings.name and names.FILESYSTEM_FINALIZER in item.metadata.finalizers
        ]
    if settings.metaserver is not None or settings.storage.claim_sets:
        selector = selectors.match_labels({names.LABEL_CLUSTER: settings.name})
        claims = await kube.list_all(PersistentVolumeClaim, settings.namespace, labels=selector, strict=True)
    etcd_claims: list[PersistentVolumeClaim] = []
    if settings.etcd.claim is not None:
        selector = selectors.match_labels(names.labels(settings.name, "etcd"))
        etcd_claims = await kube.list_all(PersistentVolumeClaim, settings.namespace, labels=selector, strict=True)
    volume_names = {claim.name: claim.spec.volume_name for claim in (*claims, *etcd_claims) if claim.spec.volume_name}
    if observed.deleting and observed.cluster_id:
        volumes = await kube.list_all(PersistentVolume, strict=True)
    else:
        volumes = [found for name in volume_names.values() if (found := await kube.get(PersistentVolume, name))]
    stored = sorted(volume.name for volume in volumes if is_in_cluster(volume, observed.cluster_id))
    self_hosted = frozenset(claim.name for claim in claims if claim.spec.volume_name in stored)
    affinities = {volume.name: volume.spec.node_affinity or VolumeAffinity() for volume in volumes}
    return replace(
        observed,
        self_hosted_claims=self_hosted,
        volume_affinities={claim: affinities[name] for claim, name in volume_names.items() if name in affinities},
        filesystems=tuple(filesystems),
        persistent_volumes=tuple(stored),
    )
