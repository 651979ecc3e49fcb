"""Record a PVC in the labels of its backup, from which `kubectl curve restore` creates it again."""

from __future__ import annotations

import json
from collections.abc import Mapping

from curve_csi.snapshots.parameters import CONTENT_NAME
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_kube import credentials
from curve_kube.rest import Manifest, RestClient, path_segment
from curve_storage.errors import FailedPrecondition
from curve_storage.proto import backups_pb2 as pb
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_LABEL, NAMESPACE_UID_LABEL

_SNAPSHOT_GROUP = "snapshot.storage.k8s.io"
_KEPT_FIELDS = ("accessModes", "storageClassName", "volumeMode", "volumeAttributesClassName")
_KEPT_ANNOTATIONS = ("meta.helm.sh/", "cnpg.io/nodeSerial", "cnpg.io/pvcStatus")
"""Helm and CloudNativePG adopt a PVC only if it has these. Others describe the lost volume, or might overwrite data."""


async def read_volume_snapshot(parameters: Mapping[str, str]) -> Manifest | None:
    """Return the VolumeSnapshot that a CreateSnapshot request names, or None if Kubernetes did not send the request."""
    namespace, name = (parameters.get(f"{RESERVED_PREFIX}volumesnapshot/{key}") for key in ("namespace", "name"))
    if not name:
        return None
    return await _read(f"/apis/{_SNAPSHOT_GROUP}/v1/namespaces/{namespace}/volumesnapshots/{name}")


async def _read(path: str) -> Manifest:
    return await RestClient(credentials.in_cluster_or_kubeconfig(), short_lived=True).read(path)


async def labels_for_backup(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that record in a backup which PVC it is of, or none if Kubernetes did not send the request.

    Raises:
        FailedPrecondition: The VolumeSnapshot was replaced or already had a backup, so a new backup would hold other
            data than it states.
    """
    namespace, name = (parameters.get(f"{RESERVED_PREFIX}volumesnapshot/{key}") for key in ("namespace", "name"))
    if (snapshot := await read_volume_snapshot(parameters)) is None:
        return {}
    # The sidecar keeps retrying for a retained content, even if a VolumeSnapshot of another PVC now has the name.
    content = parameters.get(CONTENT_NAME, "")
    if not content.endswith(snapshot["metadata"]["uid"]):
        raise FailedPrecondition(
            f"cannot start the backup: its VolumeSnapshot {namespace}/{name} was deleted",
            where=content,
            todo="Delete this VolumeSnapshotContent",
        )
    if taken := (snapshot.get("status") or {}).get("creationTime"):
        raise FailedPrecondition(
            f"the backup that began at {taken} has failed or was deleted",
            where=f"{namespace}/{name}",
            todo="Delete the VolumeSnapshot and create another",
        )
    claim = path_segment(snapshot["spec"]["source"]["persistentVolumeClaimName"])
    labels = labels_of(await _read(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}"))
    return {**labels, NAMESPACE_UID_LABEL: (await _read(f"/api/v1/namespaces/{namespace}"))["metadata"]["uid"]}


def labels_of(claim: Manifest) -> dict[str, str]:
    """Return labels that hold a PVC's name and those parts of its manifest that are valid in another cluster."""
    metadata = {key: value for key, value in claim["metadata"].items() if key in ("name", "namespace", "labels")}
    annotations = claim["metadata"].get("annotations") or {}
    if kept := {key: value for key, value in annotations.items() if key.startswith(_KEPT_ANNOTATIONS)}:
        metadata["annotations"] = kept
    spec = {key: value for key, value in claim["spec"].items() if key in _KEPT_FIELDS}
    return {
        CLAIM_LABEL: f"{metadata['namespace']}/{metadata['name']}",
        NAMESPACE_LABEL: metadata["namespace"],
        MANIFEST_LABEL: json.dumps({"metadata": metadata, "spec": spec}, separators=(",", ":")),
    }


def size_of(backup: pb.Backup) -> int:
    """Return the bytes that a restored volume needs. A shared volume may have no quota, or may exceed it."""
    return max(backup.size, backup.used_bytes)
