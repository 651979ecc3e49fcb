"""Record a PVC in the labels of its backup, from which `kubectl curve restore` creates it again.

A VolumeSnapshot of a backup class makes a backup instead of a snapshot. The *sidecar*, Kubernetes' csi-snapshotter,
repeats the CreateSnapshot request until that is ready. The request identifies the VolumeSnapshot only by its name, and
does not identify the PVC, so this module reads both from Kubernetes.
"""

from collections.abc import Mapping
from contextlib import suppress

from curve_csi.snapshots.parameters import CONTENT_NAME
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_kube import claim_record, credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_kube.objects.core import Namespace
from curve_kube.objects.snapshots import VolumeSnapshot
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_storage.errors import FailedPrecondition, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.telemetry.claims import (
    BACKUP_FAILED,
    CLAIM_LABEL,
    LOST_ANNOTATION,
    MANIFEST_LABEL,
    NAMESPACE_LABEL,
    NAMESPACE_UID_LABEL,
)


def _connect() -> KubeClient:
    return KubeClient(DirectConnection(credentials.in_cluster_or_kubeconfig(), short_lived=True))


async def read_volume_snapshot(parameters: Mapping[str, str]) -> VolumeSnapshot | None:
    """Return the VolumeSnapshot that a CreateSnapshot request names, or None if Kubernetes did not send the request."""
    name = parameters.get(f"{RESERVED_PREFIX}volumesnapshot/name")
    if not name:
        return None
    return await _connect().require(
        VolumeSnapshot, name, parameters.get(f"{RESERVED_PREFIX}volumesnapshot/namespace", "")
    )


async def mark_damaged(parameters: Mapping[str, str], lost_ranges: str) -> None:
    """Annotate the VolumeSnapshot of a damaged backup, so that a schedule keeps the last intact one."""
    with suppress(NotFound):
        snapshot = await read_volume_snapshot(parameters)
        # Another VolumeSnapshot may have taken the name.
        if snapshot is not None and parameters.get(CONTENT_NAME, "").endswith(snapshot.uid):
            change = {"metadata": {"annotations": {LOST_ANNOTATION: lost_ranges}}}
            await _connect().patch(VolumeSnapshot, snapshot.name, snapshot.namespace, change)


async def labels_for_backup(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that record in a backup which PVC it is of, or none if Kubernetes did not send the request.

    Raises:
        FailedPrecondition: The VolumeSnapshot was replaced or already had a backup, so a new backup would hold other
            data than it states.
    """
    if (snapshot := await read_volume_snapshot(parameters)) is None:
        return {}
    # The sidecar keeps retrying for a retained VolumeSnapshotContent, even if a VolumeSnapshot of another PVC now has
    # the name. The content's name ends with the UID of the VolumeSnapshot for which it was created.
    content = parameters.get(CONTENT_NAME, "")
    if not content.endswith(snapshot.uid):
        raise FailedPrecondition(
            f"cannot start the backup: its VolumeSnapshot {snapshot.namespace}/{snapshot.name} was deleted",
            where=content,
            todo="Delete this VolumeSnapshotContent",
        )
    # This function is called only to start a backup. A creation time shows that an earlier one had been reported and
    # has since failed or been deleted. Another would hold later data than the time that the VolumeSnapshot states.
    if taken := snapshot.status.creation_time:
        raise FailedPrecondition(
            f"{BACKUP_FAILED} or was deleted. It began at {taken}",
            where=f"{snapshot.namespace}/{snapshot.name}",
            todo="Delete the VolumeSnapshot and create another",
        )
    kube = _connect()
    claim_name = snapshot.spec.source.persistent_volume_claim_name
    claim = await kube.require(PersistentVolumeClaim, claim_name, snapshot.namespace)
    # The UID tells this namespace from a later one of the same name, which may belong to another tenant.
    namespace = await kube.require(Namespace, snapshot.namespace)
    return {**labels_of(claim), NAMESPACE_UID_LABEL: namespace.uid}


def labels_of(claim: PersistentVolumeClaim) -> dict[str, str]:
    """Return labels that hold a PVC's name and its record."""
    return {
        CLAIM_LABEL: f"{claim.namespace}/{claim.name}",
        NAMESPACE_LABEL: claim.namespace,
        MANIFEST_LABEL: claim_record.encode(claim),
    }


def size_of(backup: pb.Backup) -> int:
    """Return the bytes that a restored volume needs. A shared volume may have no quota, or may exceed it."""
    return max(backup.size, backup.used_bytes)
