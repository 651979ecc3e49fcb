"""Record the PersistentVolume of a volume before it goes to the trash, so that its PVC can be restored."""

import json
from collections.abc import Awaitable, Callable, Mapping

from curve_kube import claim_record, credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.storage import PersistentVolume
from curve_storage.errors import ConfigError, PermissionDenied
from curve_storage.telemetry import claims, logs

PersistentVolumeReader = Callable[[str], Awaitable[Manifest | None]]
"""Returns the PersistentVolume with a name, or None. It is plain JSON, because its whole spec is recorded."""

log = logs.get("curve_csi.kube.deleted_volumes")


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


async def labels_for_trash(labels: Mapping[str, str], csi_id: str, read: PersistentVolumeReader) -> dict[str, str]:
    """Return the labels that record the PersistentVolume and the PVC of a volume, or none if it had no PVC.

    `labels` are those that the volume has now. An empty value replaces one from an earlier time in the trash.
    """
    name = labels.get(claims.PERSISTENT_VOLUME_LABEL)
    found = await read(name) if name else None
    if not name or found is None:
        return {}
    volume = from_manifest(PersistentVolume, found)
    claim = volume.spec.claim_ref
    if volume.handle != csi_id or claim is None:
        return {}
    spec = found["spec"] | {"claimRef": {"namespace": claim.namespace, "name": claim.name}}
    annotations = volume.metadata.annotations
    return claims.labels_for(claim.namespace, claim.name, name) | {
        claims.SPEC_LABEL: json.dumps(spec, separators=(",", ":")),
        claims.MANIFEST_LABEL: annotations.get(claim_record.RECORD_ANNOTATION, ""),
        claims.NAMESPACE_UID_LABEL: annotations.get(claim_record.NAMESPACE_UID_ANNOTATION, ""),
        claims.REPLACED_LABEL: "true" if claim_record.REPLACED_ANNOTATION in annotations else "",
        claims.RELEASED_LABEL: volume.status.last_phase_transition_time if volume.status.phase == "Released" else "",
    }
