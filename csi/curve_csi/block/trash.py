"""Record the PersistentVolume of a volume before it goes to the trash, so that its PVC can be restored."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_kube import claim_record, credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.storage import PersistentVolume
from curve_storage.errors import ConfigError, PermissionDenied
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry import claims, logs

PersistentVolumeReader = Callable[[str], Awaitable[Manifest | None]]
"""Returns the PersistentVolume with a name, or None. It is plain JSON, because its whole spec is recorded."""

log = logs.get("curve_csi.block.trash")


async def read_persistent_volume(name: str) -> Manifest | None:
    """Read a PersistentVolume from Kubernetes. Raises Unavailable if the API server does not answer."""
    try:
        kube = KubeClient(DirectConnection(credentials.in_cluster_or_kubeconfig(), short_lived=True))
        return await kube.get_manifest(PersistentVolume, name)
    # Retrying would not help, and the volume's data can be recovered without its PersistentVolume.
    except (ConfigError, PermissionDenied) as error:
        log.warning(
            "cannot read a PersistentVolume, so recovering its volume from the trash cannot restore its PVC",
            name=name,
            error=str(error),
        )
        return None


async def record_persistent_volume(
    backend: BlockBackend, volume: mds.Volume, csi_id: str, read: PersistentVolumeReader
) -> None:
    """Store the spec of a volume's PersistentVolume and the record of its PVC in its labels, if it had a PVC."""
    name = volume.labels.get(claims.PERSISTENT_VOLUME_LABEL)
    found = await read(name) if name else None
    if not name or found is None:
        return
    persistent = from_manifest(PersistentVolume, found)
    claim = persistent.spec.claim_ref
    if persistent.handle != csi_id or claim is None:
        return
    labels = claims.labels_for(claim.namespace, claim.name, name)
    spec = found["spec"] | {"claimRef": {"namespace": claim.namespace, "name": claim.name}}
    labels[claims.SPEC_LABEL] = json.dumps(spec, separators=(",", ":"))
    labels[claims.MANIFEST_LABEL] = persistent.metadata.annotations.get(claim_record.RECORD_ANNOTATION, "")
    request = mds.UpdateVolumeRequest(volume=mds.VolumeRef(id=volume.id), labels=labels)
    await backend.client.namespace.UpdateVolume(request, timeout=MDS_TIMEOUT)
