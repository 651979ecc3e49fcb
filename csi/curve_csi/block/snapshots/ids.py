"""The CSI IDs of snapshots, groups and backups.

- A local snapshot is `<volume ID>.<snapshot number in hex>`.
- A group is `group.<cluster>.<name>`.
- A backup is `backup.<name>` if the driver made it. Any backup is also `backup-id.<UUID>`. Neither names a cluster,
  because a backup outlives its cluster.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from curve_csi.block import volume_id
from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import NotFound

BACKUP_BY_NAME = "backup."
BACKUP_BY_UUID = "backup-id."
_MAX_NAME_LENGTH = 72
"""This leaves room for the rest of a group's ID."""


class SnapshotId(NamedTuple):
    """The parsed ID of a local snapshot."""

    volume: volume_id.VolumeId
    sn: int

    def __str__(self) -> str:
        return f"{self.volume}.{self.sn:x}"


def stored_name(name: str) -> str:
    """Return the name in Curve for the name in a request that creates a snapshot or a group."""
    return plain_name(require(name, "name"), _MAX_NAME_LENGTH)


def is_backup(csi_id: str) -> bool:
    return csi_id.startswith((BACKUP_BY_NAME, BACKUP_BY_UUID))


def parse_snapshot(text: str, cluster: str) -> SnapshotId:
    """Parse the ID of a local snapshot. Raises NotFound if it has another format or belongs to another cluster."""
    volume, _, sn = require(text, "snapshot_id").rpartition(".")
    if volume.startswith(f"{volume_id.VERSION}.{cluster}.") and re.fullmatch("[1-9a-f][0-9a-f]{0,7}", sn):
        return SnapshotId(volume_id.parse(volume), int(sn, 16))
    raise not_found("snapshot", text)


def group_id(cluster: str, name: str) -> str:
    return f"group.{cluster}.{name}"


def parse_group(text: str, cluster: str) -> str:
    """Return the name in a group's ID. Raises NotFound if it has another format or belongs to another cluster."""
    name = require(text, "group_snapshot_id").removeprefix(group_id(cluster, ""))
    if name in ("", text):
        raise not_found("group snapshot", text)
    return name


def not_found(kind: str, csi_id: str) -> NotFound:
    """Return the error for an ID that names nothing."""
    return NotFound(
        f"this cluster has no {kind} with this id",
        where=csi_id[:MAX_ID_LENGTH],
        todo="List the existing ones with `curve snapshot list` or `curve backup list`",
    )
