"""Read CurveReplications and the Kubernetes objects that they concern."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime

from curve_csi.replication.claims import is_exempt
from curve_kube.replication import AWAITS_DATA
from curve_kube.rest import Manifest, RestClient, path_segment
from curve_storage.errors import Aborted, FailedPrecondition, NotFound
from curve_storage.telemetry.claims import PERSISTENT_VOLUME_LABEL

INSTALLATION_LABEL = "csi.installation"
"""The UID of the driver's namespace, on what its sweep may delete.

Drivers of the same name in several Kubernetes clusters may share a Curve cluster, and each sees only its own resources.
"""
NAMESPACE_LABEL = "csi.replicated-namespace"
"""The namespace of the PVCs, on the service's replication, which outlives a resource that is replaced at once."""
_TAKE_OVER = "csi.curve.io/take-over"


def check_owner(resource: Manifest, labels: Mapping[str, str], installation: str) -> None:
    """Raise FailedPrecondition if a replication belongs to another driver installation or another PVC namespace.

    `resource` is the CurveReplication, and `labels` are those of the replication with the same name in the
    snapshotclone service.
    """
    name = resource["metadata"]["name"]
    owner = labels.get(INSTALLATION_LABEL)
    if owner and owner not in (installation, resource["metadata"].get("annotations", {}).get(_TAKE_OVER)):
        raise FailedPrecondition(
            f"the replication {name} belongs to another installation of the driver that uses this Curve cluster",
            todo=f"Use another name or, if that installation is gone, add the annotation {_TAKE_OVER}={owner}",
        )
    if (namespace := labels.get(NAMESPACE_LABEL)) and namespace != resource["spec"]["claims"]["namespace"]:
        raise FailedPrecondition(
            f"the replication {name} has the volumes of the namespace {namespace}",
            todo="Create the CurveReplication again, with that namespace or with another name",
        )


def find_last_change(resource: Manifest) -> int:
    """Return when the API server last changed a resource, in seconds since 1970, or 0 if that is unknown."""
    times = [each["time"] for each in resource["metadata"].get("managedFields", ()) if "time" in each]
    return int(datetime.fromisoformat(max(times)).timestamp()) if times else 0


def replications_path(namespace: str) -> str:
    return f"/apis/operator.curve.io/v1/namespaces/{namespace}/curvereplications"


def claims_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{path_segment(namespace)}/persistentvolumeclaims"


def volume_path(name: str) -> str:
    return f"/api/v1/persistentvolumes/{path_segment(name)}"


async def find_persistent_volume(api: RestClient, csi_id: str, labels: Mapping[str, str]) -> Manifest | None:
    """Return the PersistentVolume of the volume with this ID and these labels, if it has one."""
    name = labels.get(PERSISTENT_VOLUME_LABEL)
    found = await api.get(volume_path(name)) if name else None
    return found if found and found["spec"].get("csi", {}).get("volumeHandle") == csi_id else None


async def mark_waiting(api: RestClient, claim: Manifest) -> None:
    """Annotate a PVC as waiting for replicated data, so that it never gets an empty volume.

    Nothing happens if a user has exempted the PVC, or if it has changed since it was read.
    """
    metadata = claim["metadata"]
    annotations = {**metadata.get("annotations", {}), AWAITS_DATA: metadata["uid"]}
    if annotations != metadata.get("annotations") and not is_exempt(claim):
        changed = {**claim, "metadata": {**metadata, "annotations": annotations}}
        with suppress(Aborted, NotFound):
            await api.call("PUT", f"{claims_path(metadata['namespace'])}/{metadata['name']}", changed)
