"""StorageClass parameters of the file system's driver: known keys only, each checked. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from curve_csi.fs.volume_id import FILESYSTEM
from curve_csi.spec.validation import RESERVED
from curve_storage.errors import InvalidArgument

KNOWN = ("filesystem", "dedicated", "maxFiles", "poolset", "clusterID")
ATTRIBUTES = ("filesystem", "clusterID")
"""The volumeAttributes that a PersistentVolume may have."""
_BYTES_PER_FILE = 4096
_MIN_DEFAULT_FILES = 1024
_WHERE = "StorageClass parameters"


@dataclass(frozen=True)
class Parameters:
    """dedicated: a claim is a file system of its own, in the store of `filesystem` and on the metaservers of `poolset`.
    most_files: of each claim, 0 for no limit, None for `default_max_files`."""

    filesystem: str
    dedicated: bool = False
    most_files: int | None = None
    poolset: str = ""


def parse(raw: Mapping[str, str]) -> Parameters:
    """Raises InvalidArgument."""
    for key in raw:
        if key not in KNOWN and not key.startswith(RESERVED):
            raise InvalidArgument(f"unknown parameter {key!r}", where=_WHERE, todo=f"Known ones: {', '.join(KNOWN)}")
    filesystem, dedicated, files = raw.get("filesystem", ""), raw.get("dedicated", "false"), raw.get("maxFiles", "0")
    for key, value, pattern, todo in (
        ("filesystem", filesystem, FILESYSTEM.pattern, "Name a CurveFilesystem, or one of `curve fs list`"),
        ("dedicated", dedicated, "true|false", 'Use "true" or "false"'),
        ("maxFiles", files, "[0-9]{1,18}", 'Use a number such as "1000000", or "0" for no limit'),
    ):
        if not re.fullmatch(pattern, value):
            raise InvalidArgument(f"{value!r} is no value of parameter {key}", where=_WHERE, todo=todo)
    if raw.get("poolset") and dedicated != "true":
        raise InvalidArgument(
            "parameter poolset is for new file systems only", where=_WHERE, todo='Remove it, or add dedicated: "true"'
        )
    max_files = int(files) if "maxFiles" in raw else None
    return Parameters(filesystem, dedicated == "true", max_files, raw.get("poolset", ""))


def default_max_files(size: int) -> int:
    """Return the file limit of a claim of `size` bytes whose StorageClass does not set maxFiles."""
    return max(_MIN_DEFAULT_FILES, size // _BYTES_PER_FILE)
