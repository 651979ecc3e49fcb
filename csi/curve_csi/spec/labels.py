"""The labels with which both drivers mark the volumes, snapshots and backups that they create."""

from collections.abc import Mapping

from curve_csi.spec.validation import RESERVED_PREFIX
from curve_storage.telemetry import claims

CREATOR_LABEL = "csi.driver"
"""The name of the driver. A driver deletes nothing that lacks this label."""
SOURCE_LABEL = "csi.source"
"""The CSI ID of the volume or snapshot that provided the content."""


def claim_labels(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the volume labels that name the PVC of a CreateVolume request, or none if the request names no PVC."""
    namespace, name, volume = (
        parameters.get(RESERVED_PREFIX + key, "") for key in ("pvc/namespace", "pvc/name", "pv/name")
    )
    return claims.labels_for(namespace, name, volume) if namespace and name and volume else {}
