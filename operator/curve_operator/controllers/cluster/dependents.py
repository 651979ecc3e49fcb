"""Observe what depends on a cluster: CurveFilesystems and PersistentVolumes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.kube.client import KubeClient
from curve_operator.model.observed import FilesystemView, ObservedCluster
from curve_operator.model.settings import ClusterSettings


def is_in_cluster(volume: Mapping[str, Any], cluster_id: str) -> bool:
    """Return whether the PersistentVolume is stored in the cluster.

    The cluster ID is compared, because CSI drivers can be installed under any name.
    """
    csi = (volume.get("spec") or {}).get("csi") or {}
    attributes = csi.get("volumeAttributes") or {}
    return bool(cluster_id) and (cluster_id in str(csi.get("volumeHandle", "")) or cluster_id in attributes.values())


async def with_dependents(kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster) -> ObservedCluster:
    """Return `observed` with the CurveFilesystems and PersistentVolumes that depend on the cluster.

    Listing all PersistentVolumes is expensive, so it is done only during a deletion.
    """
    filesystems: list[FilesystemView] = []
    claims: list[Mapping[str, Any]] = []
    if settings.metaserver is not None:
        filesystems = [
            FilesystemView(
                item["metadata"]["name"],
                in_use=str((item.get("status") or {}).get("inUse") or ""),
                deleting=bool(item["metadata"].get("deletionTimestamp")),
            )
            for item in await kube.list_custom(names.FILESYSTEM_KIND, settings.namespace)
            if item["spec"].get("clusterName") == settings.name
            and names.FILESYSTEM_FINALIZER in (item["metadata"].get("finalizers") or ())
        ]
    if settings.metaserver is not None or settings.storage.claim_sets:
        selector = f"{names.LABEL_CLUSTER}={settings.name}"
        claims = [*await kube.list("v1", "PersistentVolumeClaim", settings.namespace, selector)]
    if observed.deleting and observed.cluster_id:
        volumes = await kube.list("v1", "PersistentVolume")
    else:
        bound = [name for claim in claims if (name := claim["spec"].get("volumeName"))]
        volumes = [found for name in bound if (found := await kube.get("v1", "PersistentVolume", name))]
    stored = sorted(volume["metadata"]["name"] for volume in volumes if is_in_cluster(volume, observed.cluster_id))
    self_hosted = frozenset(claim["metadata"]["name"] for claim in claims if claim["spec"].get("volumeName") in stored)
    return replace(
        observed, self_hosted_claims=self_hosted, filesystems=tuple(filesystems), persistent_volumes=tuple(stored)
    )
