"""The CSI IDs of the local snapshots and groups of block volumes.

- A local snapshot is `<volume ID>.<snapshot number in hex>`.
- A group is `group.<cluster>.<name>`.
"""

import re
from typing import NamedTuple

from curve_csi.block import volume_id
from curve_csi.snapshots.handles import not_found
from curve_csi.spec.validation import require


class SnapshotId(NamedTuple):
    """The parsed ID of a local snapshot. `sn` is the snapshot's sequence number within its volume."""

    volume: volume_id.VolumeId
    sn: int

    def __str__(self) -> str:
        return f"{self.volume}.{self.sn:x}"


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
