"""The identity of a volume in the backup store, which the snapshotclone service and a diagnosis both derive."""

import hashlib


def series_for(cluster_id: str, volume_id: int | str, volume_created_ms: int) -> str:
    """Return the series of a volume, which is the 16 hexadecimal digits with which the IDs of all its backups end.

    The creation time is part of it because a rebuilt cluster may repeat both its own ID and its volumes' IDs. For a
    quota directory, pass its path and the creation time of its file system.
    """
    return hashlib.sha256(f"{cluster_id}/{volume_id}/{volume_created_ms}".encode()).hexdigest()[:16]


def series_of(backup_id: str) -> str:
    """Return the part of a backup ID that all backups of one volume have in common. Only those share stored data."""
    # These are the last two groups of the UUID, which hold its last eight bytes.
    return backup_id[19:].replace("-", "")
