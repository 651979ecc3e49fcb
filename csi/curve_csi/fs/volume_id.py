"""CSI volume IDs of shared volumes. They are derived from the request, which makes CreateVolume idempotent.

The driver creates IDs of the form `1.<cluster>/<file system>/<directory>`. A manually created PersistentVolume uses
`/<file system>` or `/<file system>/<top-level directory>`, and the driver never deletes such a volume.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import InvalidArgument, NotFound

VERSION = "1."
FILESYSTEM = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_ID = re.compile(rf"(?:1\.([A-Za-z0-9_-]+))?/({FILESYSTEM.pattern})(?:/([^/\0]+))?")
_DEDICATED_PREFIX = "csi."
_DEDICATED_DIRECTORY = "data"
_MAX_NAME_LENGTH = 42


class VolumeId(NamedTuple):
    """A parsed CSI volume ID.

    Attributes:
        cluster: The cluster's ID, or '' for a manually created PersistentVolume.
        directory: The top-level directory of the volume, or '' for the whole file system.
    """

    cluster: str
    filesystem: str
    directory: str

    def __str__(self) -> str:
        return f"{self.cluster and VERSION + self.cluster}/{self.filesystem}{self.directory and '/' + self.directory}"

    @property
    def dedicated(self) -> bool:
        """Whether the file system was created for this volume, and is deleted with it."""
        return self.filesystem.startswith(_DEDICATED_PREFIX) and self.directory == _DEDICATED_DIRECTORY


def create(cluster: str, filesystem: str, name: str, *, dedicated: bool) -> VolumeId:
    """Build the volume ID for the name in a CreateVolume request. Raises InvalidArgument."""
    word = plain_name(name, _MAX_NAME_LENGTH)
    if filesystem.startswith(_DEDICATED_PREFIX):
        raise InvalidArgument(
            f"file system {filesystem} is dedicated to a single PVC",
            where="parameters.filesystem",
            todo="Choose another file system",
        )
    result = (
        VolumeId(cluster, _DEDICATED_PREFIX + word, _DEDICATED_DIRECTORY)
        if dedicated
        else VolumeId(cluster, filesystem, word)
    )
    if len(str(result)) > MAX_ID_LENGTH:
        raise InvalidArgument(
            f"volume id {result} is longer than {MAX_ID_LENGTH} bytes", todo="Use a file system with a shorter name"
        )
    return result


def parse(text: str) -> VolumeId:
    """Parse a volume ID. Raises InvalidArgument if it is empty, and NotFound if it has another format."""
    found = _ID.fullmatch(require(text, "volume_id"))
    if found is None or found[3] in (".", "..") or (found[1] and not found[3]):
        raise NotFound(
            "no volume has this id",
            where=text[:MAX_ID_LENGTH],
            todo="Pass the id that CreateVolume returned, /FILESYSTEM or /FILESYSTEM/DIRECTORY",
        )
    return VolumeId(*found.groups(""))
