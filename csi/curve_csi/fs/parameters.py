"""Parse and validate the StorageClass parameters of the file system driver. Unknown keys are rejected."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from curve_csi.fs.volume_id import FILESYSTEM
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_storage.errors import InvalidArgument

KNOWN = ("filesystem", "dedicated", "maxFiles", "poolset", "clusterID")
ATTRIBUTES = ("filesystem", "clusterID")
"""The volumeAttributes that a PersistentVolume may have."""
_BYTES_PER_FILE = 4096
_MIN_DEFAULT_FILES = 1024
_WHERE = "StorageClass parameters"


@dataclass(frozen=True)
class Parameters:
    """The validated parameters of a StorageClass for shared volumes.

    Attributes:
        dedicated: Whether each PVC gets its own file system, in the object store of `filesystem` and on the
            metaservers of `poolset`.
        max_files: The file limit of each PVC; 0 for no limit, or None for `default_max_files`.
    """

    filesystem: str
    dedicated: bool = False
    max_files: int | None = None
    poolset: str = ""


def parse(raw: Mapping[str, str]) -> Parameters:
    """Parse a shared StorageClass's parameters. Raises InvalidArgument for an unknown key or an invalid value."""
    for key in raw:
        if key not in KNOWN and not key.startswith(RESERVED_PREFIX):
            raise InvalidArgument(
                f"unknown parameter {key!r}", where=_WHERE, todo=f"Supported parameters: {', '.join(KNOWN)}"
            )
    filesystem, dedicated, files = raw.get("filesystem", ""), raw.get("dedicated", "false"), raw.get("maxFiles", "0")
    for key, value, pattern, todo in (
        (
            "filesystem",
            filesystem,
            FILESYSTEM.pattern,
            "Use the name of a CurveFilesystem, or a name from `curve fs list`",
        ),
        ("dedicated", dedicated, "true|false", 'Use "true" or "false"'),
        ("maxFiles", files, "[0-9]{1,18}", 'Use a number such as "1000000", or "0" for no limit'),
    ):
        if not re.fullmatch(pattern, value):
            raise InvalidArgument(f"{value!r} is not a valid value for parameter {key}", where=_WHERE, todo=todo)
    if raw.get("poolset") and dedicated != "true":
        raise InvalidArgument(
            "parameter poolset applies only to dedicated file systems",
            where=_WHERE,
            todo='Remove it, or add dedicated: "true"',
        )
    max_files = int(files) if "maxFiles" in raw else None
    return Parameters(filesystem, dedicated == "true", max_files, raw.get("poolset", ""))


def default_max_files(size: int) -> int:
    """Return the file limit of a PVC of `size` bytes whose StorageClass does not set maxFiles."""
    return max(_MIN_DEFAULT_FILES, size // _BYTES_PER_FILE)
