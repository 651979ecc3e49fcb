"""Parse and validate the StorageClass parameters of the file system driver. Unknown keys are rejected."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from curve_csi.fs.volume_id import FILESYSTEM
from curve_csi.spec.validation import ATTRIBUTES_CLASS, RESERVED_PREFIX
from curve_storage.errors import InvalidArgument
from curve_storage.model import snapshot_space

KNOWN = ("filesystem", "maxFiles", "uid", "gid", "mode", snapshot_space.PARAMETER, "clusterID")
"""The supported keys. `clusterID` is checked elsewhere, and keys with RESERVED_PREFIX belong to the CSI sidecars."""
MULTI_NODE = "multiNode"
"""The attribute that is "true" for a volume which has ReadWriteMany among several access modes."""
ATTRIBUTES = ("clusterID", MULTI_NODE)
"""The volumeAttributes that a PersistentVolume may have."""
_IO_LIMITS = ("iops", "bandwidth")
# The next number is (uid_t) -1, which chown(2) takes to mean "unchanged".
_MAX_ID = 2**32 - 2
_BYTES_PER_FILE = 4096
_MIN_DEFAULT_FILES = 1024
_WHERE = "StorageClass parameters"


@dataclass(frozen=True)
class Parameters:
    """The validated parameters of a StorageClass for shared volumes.

    Attributes:
        max_files: The file limit of each PVC; 0 for no limit, or None for `default_max_files`.
        uid: The owner of a new PVC's root directory.
        gid: The group of that directory.
        mode: The permission bits of that directory.
        labels: The labels of that directory, which hold `snapshotSpacePercent`, the limit on its snapshots' space.
    """

    filesystem: str
    max_files: int | None = None
    uid: int = 0
    gid: int = 0
    mode: int = 0o777
    labels: dict[str, str] = field(default_factory=dict)

    def file_limit(self, size: int) -> int:
        """Return the file limit of a new PVC of `size` bytes, or 0 for none."""
        return default_max_files(size) if self.max_files is None else self.max_files


def parse(raw: Mapping[str, str]) -> Parameters:
    """Parse a shared StorageClass's parameters. Raises InvalidArgument for an unknown key or an invalid value."""
    _refuse_io_limits(raw, _WHERE)
    for key in raw:
        if key not in KNOWN and not key.startswith(RESERVED_PREFIX):
            raise InvalidArgument(
                f"unknown parameter {key!r}", where=_WHERE, todo=f"Supported parameters: {', '.join(KNOWN)}"
            )
    filesystem = raw.get("filesystem", "")
    files = raw.get("maxFiles", "0")
    for key, value, pattern, todo in (
        (
            "filesystem",
            filesystem,
            FILESYSTEM.pattern,
            "Use the name of a CurveFilesystem, or a name from `curve fs list`",
        ),
        ("maxFiles", files, "[0-9]{1,18}", 'Use a number such as "1000000", or "0" for no limit'),
        ("mode", raw.get("mode", "0777"), "0?[0-7]{3,4}", 'Use octal permissions in quotes, such as "0750" or "2770"'),
    ):
        if not re.fullmatch(pattern, value):
            raise InvalidArgument(f"{value!r} is not a valid value for parameter {key}", where=_WHERE, todo=todo)
    max_files = int(files) if "maxFiles" in raw else None
    return Parameters(
        filesystem,
        max_files,
        uid=_parse_id(raw, "uid"),
        gid=_parse_id(raw, "gid"),
        mode=int(raw.get("mode", "0777"), 8),
        labels=snapshot_space.select_label(raw),
    )


def refuse_mutable(raw: Mapping[str, str]) -> None:
    """Raise InvalidArgument if a VolumeAttributesClass has any parameter, because shared volumes support none."""
    _refuse_io_limits(raw, ATTRIBUTES_CLASS)
    for key in sorted(raw):
        if not key.startswith(RESERVED_PREFIX):
            raise InvalidArgument(
                f"parameter {key!r} is unknown or cannot be changed",
                where=ATTRIBUTES_CLASS,
                todo="Remove the VolumeAttributesClass from the PVC. Shared volumes have no parameters that can change",
            )


def _refuse_io_limits(raw: Mapping[str, str], where: str) -> None:
    for key in _IO_LIMITS:
        if key in raw:
            raise InvalidArgument(
                f"parameter {key} is not supported: the shared file system cannot limit the I/O of a PVC",
                where=where,
                todo="Use a class without it, or use a block volume",
            )


def _parse_id(raw: Mapping[str, str], key: str) -> int:
    text = raw.get(key, "0")
    if not re.fullmatch("[0-9]{1,10}", text) or int(text) > _MAX_ID:
        raise InvalidArgument(
            f"{text!r} is not a valid value for parameter {key}", where=_WHERE, todo='Use a numeric ID such as "1000"'
        )
    return int(text)


def default_max_files(size: int) -> int:
    """Return the file limit of a PVC of `size` bytes whose StorageClass does not set maxFiles."""
    return max(_MIN_DEFAULT_FILES, size // _BYTES_PER_FILE)
