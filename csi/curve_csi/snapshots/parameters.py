"""Validate the parameters of VolumeSnapshotClasses and VolumeGroupSnapshotClasses."""

from collections.abc import Mapping

from curve_csi.spec.validation import RESERVED_PREFIX
from curve_storage.errors import InvalidArgument

CONTENT_NAME = f"{RESERVED_PREFIX}volumesnapshotcontent/name"
"""The parameter in which the sidecar passes the name of the VolumeSnapshotContent."""
_SNAPSHOT_TYPES = {"VolumeSnapshotClass": ("local", "backup"), "VolumeGroupSnapshotClass": ("local",)}
_IGNORED_IN_GROUPS = ("VolumeGroupSnapshotClass", "deletionPolicy")
"""Kubernetes' external storage tests repeat this field among a group class's parameters. Only the field has effect."""


def snapshot_type(raw: Mapping[str, str], kind: str) -> str:
    """Return the only parameter, `type`, of a snapshot class of this kind. Raises InvalidArgument."""
    allowed = _SNAPSHOT_TYPES[kind]
    for key, value in raw.items():
        if key.startswith(RESERVED_PREFIX) or (kind, key) == _IGNORED_IN_GROUPS:
            continue
        if key != "type" or value not in allowed:
            raise InvalidArgument(
                f"the parameter {key}: {value} is not supported",
                where=f"{kind} parameters",
                todo=f"Set only the parameter type, to {' or '.join(allowed)}",
            )
    return raw.get("type", "local")
