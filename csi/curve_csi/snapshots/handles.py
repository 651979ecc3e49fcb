"""The rules for CSI snapshot IDs that both drivers share.

A backup is `backup.<name>` if a driver made it. Any backup is also `backup-id.<UUID>`. Neither names a cluster, because
a backup outlives its cluster. Each driver has its own format for local snapshots.
"""

from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import NotFound

BACKUP_BY_NAME = "backup."
BACKUP_BY_UUID = "backup-id."
_MAX_NAME_LENGTH = 72
"""This leaves room for the rest of a group's ID."""


def stored_name(name: str) -> str:
    """Convert the name in a CSI request into the path-safe name of the backup, block snapshot or group snapshot."""
    return plain_name(require(name, "name"), _MAX_NAME_LENGTH)


def is_backup(csi_id: str) -> bool:
    return csi_id.startswith((BACKUP_BY_NAME, BACKUP_BY_UUID))


def not_found(kind: str, csi_id: str) -> NotFound:
    """Return the NotFound error for a CSI ID that matches no snapshot, group snapshot or backup."""
    return NotFound(
        f"this cluster has no {kind} with this id",
        where=csi_id[:MAX_ID_LENGTH],
        todo="List the existing ones with `curve snapshot list`, `curve fs snapshot list` or `curve backup list`",
    )
