"""Observe what depends on a cluster: CurveFilesystems, their object stores, and other PersistentVolumes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.kube.client import KubeClient
from curve_operator.model.observed import FilesystemView, ObservedCluster, StoreView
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
    live_claims = {claim["metadata"]["name"] for claim in claims if not claim["metadata"].get("deletionTimestamp")}
    kept = {names.store_claim(item.name) for item in filesystems}
    stores, others = [], []
    for volume in volumes:
        if not is_in_cluster(volume, observed.cluster_id):
            continue
        name, spec = volume["metadata"]["name"], volume["spec"]
        claim = spec.get("claimRef") or {}
        store = claim.get("namespace") == settings.namespace and claim["name"].startswith(names.store_claim(""))
        if store and claim["name"] in live_claims and claim["name"] in kept:
            stores.append(StoreView(name))
        elif store and spec.get("persistentVolumeReclaimPolicy") == "Delete" and await _is_claim_deleted(kube, claim):
            driver = await kube.get("storage.k8s.io/v1", "CSIDriver", spec["csi"]["driver"])
            stores.append(StoreView(name, leaving=True, stranded=driver is None))
        else:
            others.append(name)
    self_hosted = frozenset(claim["metadata"]["name"] for claim in claims if claim["spec"].get("volumeName") in others)
    return replace(
        observed,
        self_hosted_claims=self_hosted,
        filesystems=tuple(filesystems),
        stores=tuple(stores),
        persistent_volumes=tuple(sorted(others)),
    )


async def _is_claim_deleted(kube: KubeClient, reference: Mapping[str, Any]) -> bool:
    """Return whether the referenced PVC is gone or being deleted.

    The PVC is fetched by name, because one without this cluster's labels may belong to another cluster's file system.
    """
    claim = await kube.get("v1", "PersistentVolumeClaim", reference["name"], reference["namespace"])
    return claim is None or bool(claim["metadata"].get("deletionTimestamp"))
