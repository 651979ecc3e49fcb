"""Read CurveReplications and the Kubernetes objects that they concern.

A CurveReplication is the Kubernetes resource. For each one, the driver creates a *replication* of the same name in the
snapshotclone service, which copies the volumes. A *drill clone* is a copy of a standby volume on which an application
tests a failover.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime

from curve_csi.replication.claims import is_exempt
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.replication import AWAITS_DATA
from curve_storage.errors import Aborted, FailedPrecondition, NotFound
from curve_storage.telemetry.claims import PERSISTENT_VOLUME_LABEL

INSTALLATION_LABEL = "csi.installation"
"""The label that marks the replications and drill clones which this installation of the driver has created.

Its value is the UID of the driver's namespace. The driver's periodic cleanup deletes only what has this value.

Drivers of the same name in several Kubernetes clusters may share a Curve cluster, and each sees only its own resources.
"""
NAMESPACE_LABEL = "csi.replicated-namespace"
"""The label that records the namespace of the PVCs on a replication of the snapshotclone service.

That replication survives if its CurveReplication is deleted and at once created again, perhaps for another namespace.
"""
_TAKE_OVER = "csi.curve.io/take-over"


def check_owner(resource: CurveReplication, labels: Mapping[str, str], installation: str) -> None:
    """Raise FailedPrecondition if a replication belongs to another driver installation or another PVC namespace.

    `resource` is the CurveReplication, and `labels` are those of the replication with the same name in the
    snapshotclone service.
    """
    name = resource.name
    owner = labels.get(INSTALLATION_LABEL)
    if owner and owner not in (installation, resource.metadata.annotations.get(_TAKE_OVER)):
        raise FailedPrecondition(
            f"the replication {name} belongs to another installation of the driver that uses this Curve cluster",
            todo=f"Use another name or, if that installation is gone, add the annotation {_TAKE_OVER}={owner}",
        )
    if (namespace := labels.get(NAMESPACE_LABEL)) and namespace != resource.settings.claims.namespace:
        raise FailedPrecondition(
            f"the replication {name} has the volumes of the namespace {namespace}",
            todo="Create the CurveReplication again, with that namespace or with another name",
        )


def find_last_change(resource: CurveReplication) -> int:
    """Return when the API server last changed a resource, in seconds since 1970, or 0 if that is unknown.

    This serves as the time of a request that was written to the resource while no controller was running.
    """
    times = [each.time for each in resource.metadata.managed_fields if each.time]
    return int(datetime.fromisoformat(max(times)).timestamp()) if times else 0


async def find_persistent_volume(kube: KubeClient, csi_id: str, labels: Mapping[str, str]) -> PersistentVolume | None:
    """Return the PersistentVolume of the volume with this ID and these labels, if it has one."""
    name = labels.get(PERSISTENT_VOLUME_LABEL)
    found = await kube.get(PersistentVolume, name) if name else None
    return found if found and found.handle == csi_id else None


async def mark_waiting(kube: KubeClient, claim: PersistentVolumeClaim) -> None:
    """Annotate a PVC as waiting for replicated data, so that it never gets an empty volume.

    The annotation's value is the PVC's UID, so that it has no effect on a copy of the PVC. Nothing happens if a user
    has exempted the PVC by setting it to "false", or if the PVC has changed since it was read.
    """
    if is_exempt(claim) or claim.metadata.annotations.get(AWAITS_DATA) == claim.uid:
        return
    # The driver may update PVCs but not patch them, so it needs all their fields.
    stored = await kube.get_manifest(PersistentVolumeClaim, claim.name, claim.namespace)
    if stored is None or stored["metadata"]["resourceVersion"] != claim.metadata.resource_version:
        return
    stored["metadata"].setdefault("annotations", {})[AWAITS_DATA] = claim.uid
    with suppress(Aborted, NotFound):
        await kube.replace(PersistentVolumeClaim, stored)
