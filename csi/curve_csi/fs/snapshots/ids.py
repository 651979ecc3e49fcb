"""The CSI IDs of the local snapshots of shared volumes.

The driver creates IDs of the form `1.<cluster>/<file system>@<name>`. A manually created VolumeSnapshotContent can also
use `/<file system>@<name>`.
"""

import re
from typing import NamedTuple

from curve_csi.fs.volume_id import FILESYSTEM, VERSION, VolumeId
from curve_csi.snapshots.handles import not_found
from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import InvalidArgument

_MAX_NAME_LENGTH = 45
"""The length of `snapshot-<UID>`, the name that Kubernetes chooses."""


class SnapshotId(NamedTuple):
    """The parsed ID of a local snapshot, which is one that is no backup. `cluster` is empty in the manual form."""

    cluster: str
    filesystem: str
    name: str

    def __str__(self) -> str:
        return f"{VolumeId(self.cluster, self.filesystem, '')}@{self.name}"


def create(cluster: str, filesystem: str, name: str) -> SnapshotId:
    """Build the CSI ID of the snapshot that a CreateSnapshot request calls `name`. Raises InvalidArgument."""
    result = SnapshotId(cluster, filesystem, plain_name(name, _MAX_NAME_LENGTH))
    if len(str(result)) > MAX_ID_LENGTH:
        raise InvalidArgument(
            f"snapshot id {result} is longer than {MAX_ID_LENGTH} bytes", todo="Use a file system with a shorter name"
        )
    return result


def parse(text: str, cluster: str) -> SnapshotId:
    """Parse the ID of a local snapshot. Raises NotFound if it has another format or belongs to another cluster."""
    rest = require(text, "snapshot_id").removeprefix(VERSION + cluster)
    if found := re.fullmatch(f"/({FILESYSTEM.pattern})@(.+)", rest):
        return SnapshotId("" if rest == text else cluster, found[1], found[2])
    raise not_found("snapshot", text)
