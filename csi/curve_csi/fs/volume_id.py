"""Volume ids. They follow from the request, so that create is idempotent without a journal. Pure.

`1.<cluster>/<file system>/<tree>` is what the driver makes. A PersistentVolume that is written by hand names
`/<file system>` or `/<file system>/<directory in its root>`; the driver never deletes those.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from curve_csi.spec.validation import MAX_ID, plain_name, require
from curve_storage.errors import InvalidArgument, NotFound

VERSION = "1."
FILESYSTEM = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_ID = re.compile(rf"(?:1\.([A-Za-z0-9_-]+))?/({FILESYSTEM.pattern})(?:/([^/\0]+))?")
_DEDICATED = "csi."
_ONLY_TREE = "data"
_LONGEST_NAME = 42


class VolumeId(NamedTuple):
    """cluster: '' in one written by hand. tree: '' for the whole file system."""

    cluster: str
    filesystem: str
    tree: str

    def __str__(self) -> str:
        return f"{self.cluster and VERSION + self.cluster}/{self.filesystem}{self.tree and '/' + self.tree}"

    @property
    def dedicated(self) -> bool:
        """The file system was made for this volume, and goes with it."""
        return self.filesystem.startswith(_DEDICATED) and self.tree == _ONLY_TREE


def make(cluster: str, filesystem: str, name: str, *, dedicated: bool) -> VolumeId:
    """name: of the CreateVolume request. Raises InvalidArgument."""
    word = plain_name(name, _LONGEST_NAME)
    if filesystem.startswith(_DEDICATED):
        raise InvalidArgument(
            f"file system {filesystem} belongs to one claim", where="parameters.filesystem", todo="Name another"
        )
    made = VolumeId(cluster, _DEDICATED + word, _ONLY_TREE) if dedicated else VolumeId(cluster, filesystem, word)
    if len(str(made)) > MAX_ID:
        raise InvalidArgument(
            f"volume id {made} is longer than {MAX_ID} bytes", todo="Use a file system with a shorter name"
        )
    return made


def parse(text: str) -> VolumeId:
    """Raises InvalidArgument for an empty id and NotFound for one of another form."""
    found = _ID.fullmatch(require(text, "volume_id"))
    if found is None or found[3] in (".", "..") or (found[1] and not found[3]):
        raise NotFound(
            "no volume has this id",
            where=text[:MAX_ID],
            todo="Pass the id that CreateVolume returned, /FILESYSTEM or /FILESYSTEM/DIRECTORY",
        )
    return VolumeId(*found.groups(""))
