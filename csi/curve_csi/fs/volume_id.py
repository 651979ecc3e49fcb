"""CSI volume IDs of shared volumes. They are derived from the request, which makes CreateVolume idempotent.

The driver creates IDs of the form `1.<cluster>/<file system>/<directory>`. A manually created PersistentVolume uses
`/<file system>` or `/<file system>/<path of a directory>`, and the driver never deletes such a volume.
"""

import re
from typing import NamedTuple

from curve_csi.spec import other_driver
from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import InvalidArgument, NotFound

VERSION = "1."
FILESYSTEM = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
# The groups are the cluster, the file system and the directory.
_ID = re.compile(rf"(?:1\.([A-Za-z0-9_-]+))?/({FILESYSTEM.pattern})(?:/([^\0]+))?")
# A longer name is replaced with a hash, which has this length too.
_MAX_NAME_LENGTH = 42


class VolumeId(NamedTuple):
    """A parsed CSI volume ID.

    Attributes:
        cluster: The cluster's ID, or '' for a manually created PersistentVolume.
        directory: The path of the volume's directory from the root, or '' for the whole file system.
    """

    cluster: str
    filesystem: str
    directory: str

    def __str__(self) -> str:
        prefix = VERSION + self.cluster if self.cluster else ""
        suffix = f"/{self.directory}" if self.directory else ""
        return f"{prefix}/{self.filesystem}{suffix}"

    @property
    def path(self) -> str:
        """The volume's name for the snapshotclone service, FILESYSTEM/DIRECTORY."""
        return f"{self.filesystem}/{self.directory}"

    def not_found_error(self) -> NotFound:
        """Return the error for a volume whose directory does not exist."""
        return NotFound(
            f"file system {self.filesystem} has no directory {self.directory}",
            where=str(self),
            todo="Check volumeHandle of the PersistentVolume. Its path must not contain a symbolic link",
        )


def create(cluster: str, filesystem: str, name: str) -> VolumeId:
    """Build the volume ID for the name in a CreateVolume request. Raises InvalidArgument."""
    result = VolumeId(cluster, filesystem, plain_name(name, _MAX_NAME_LENGTH))
    if len(str(result)) > MAX_ID_LENGTH:
        raise InvalidArgument(
            f"volume id {result} is longer than {MAX_ID_LENGTH} bytes", todo="Use a file system with a shorter name"
        )
    return result


def parse(text: str) -> VolumeId:
    """Parse a volume ID. Raises InvalidArgument if it is empty, and NotFound if it has another format."""
    found = _ID.fullmatch(require(text, "volume_id"))
    names = found[3].split("/") if found and found[3] else []
    # The driver creates only top-level directories, so an ID with a cluster has exactly one name.
    if found is None or {"", ".", ".."} & set(names) or (found[1] and len(names) != 1):
        # This raises a more specific NotFound if the ID is that of a block volume.
        other_driver.refuse_volume(text, shared=True)
        raise NotFound(
            "no volume has this id",
            where=text[:MAX_ID_LENGTH],
            todo="Pass the id that CreateVolume returned, /FILESYSTEM, or /FILESYSTEM/PATH without '.', '..' or "
            "extra slashes",
        )
    return VolumeId(*found.groups(""))
