"""Parse and validate the parameters of the block driver's classes. Unknown keys are rejected."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field

from curve_csi.block import io_limits
from curve_csi.block.capabilities import FILESYSTEMS
from curve_csi.block.io_limits import IoLimits
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_storage.errors import InvalidArgument
from curve_storage.model import snapshot_space, volume_properties
from curve_storage.model.pool_names import is_local_pool, split_pool_name
from curve_storage.model.volume_properties import VolumeProperties

WRITE_OWNERSHIP = "writeOwnership"
AUTOMATIC = "automatic"
EXPLICIT = "explicit"
ENCRYPTED = "encrypted"
_IMMUTABLE = (
    "pool",
    "owner",
    "fsType",
    "mkfsOptions",
    "onDelete",
    "accessibility",
    "clusterID",
    ENCRYPTED,
    WRITE_OWNERSHIP,
    snapshot_space.PARAMETER,
    *volume_properties.PARAMETERS,
)
KNOWN = (*_IMMUTABLE, *io_limits.KEYS)
COPIED = "copied"
"""The volume attribute of a volume that was created from a snapshot, a backup or another volume.

Such a volume is mounted with the file system that it holds, whichever type its StorageClass names.
"""
ATTRIBUTES = ("path", COPIED, *_IMMUTABLE)
"""The volumeAttributes that a PersistentVolume may have.

Those that only apply when a volume is created, such as `pool`, are accepted and ignored. I/O limits are refused,
because an administrator would expect them to take effect.
"""
PURGE_LABEL = "csi.on-delete"
"""The volume label that remembers `onDelete`, "trash" or "purge", until the volume is deleted."""


@dataclass(frozen=True)
class Parameters:
    """The validated parameters of a block StorageClass.

    Attributes:
        on_delete: "trash" keeps a deleted volume in the trash; "purge" frees its space immediately.
        accessibility: "anywhere", or "zone" to restrict a volume to the zones of the PVC's topology requirement.
        write_ownership: How a pod becomes the writer of a ReadWriteMany volume: by writing (AUTOMATIC, or ""), or by
            asking for it (EXPLICIT).
        labels: The settings that are stored as labels of the volume.
        properties: Settings such as the sector size, for a volume that is created empty. Any other has its source's.
    """

    pool: str = ""
    owner: str = "csi"
    filesystem: str = ""
    mkfs_options: str = ""
    on_delete: str = "trash"
    accessibility: str = "anywhere"
    write_ownership: str = ""
    encrypted: bool = False
    limits: IoLimits = field(default_factory=IoLimits)
    labels: dict[str, str] = field(default_factory=dict)
    properties: VolumeProperties = volume_properties.DEFAULT

    def context(self) -> dict[str, str]:
        """Return the parameters that attaching and mounting need, for the volume context."""
        pairs = {"fsType": self.filesystem, "mkfsOptions": self.mkfs_options, WRITE_OWNERSHIP: self.write_ownership}
        pairs[ENCRYPTED] = "true" if self.encrypted else ""
        return {key: value for key, value in pairs.items() if value}


def split_mkfs_options(options: str) -> list[str]:
    """Split mkfsOptions as a shell would.

    Raises InvalidArgument if that fails, or if the first word is not an option, since mkfs would take it for the
    device.
    """
    try:
        words = shlex.split(options)
    except ValueError as error:
        reason = str(error)[:1].lower() + str(error)[1:]
    else:
        if not words or words[0].startswith("-"):
            return words
        reason = f"{words[0]!r} is not an option"
    raise InvalidArgument(
        f"mkfsOptions {options!r} cannot be used: {reason}",
        where="StorageClass parameters",
        todo="Write it as on a command line, such as: -L 'my volume'",
    )


def filesystem_of(raw: Mapping[str, str]) -> str:
    """Return the file system type from a StorageClass or volume attributes, or ''."""
    return raw.get("fsType") or raw.get(f"{RESERVED_PREFIX}fstype", "")


def write_ownership_of(raw: Mapping[str, str]) -> str:
    """Return the kind of write ownership from a StorageClass or volume attributes, or ''. Raises InvalidArgument."""
    value = raw.get(WRITE_OWNERSHIP, "")
    if value not in ("", AUTOMATIC, EXPLICIT):
        raise InvalidArgument(
            f"{value!r} is not a valid value for parameter {WRITE_OWNERSHIP}", todo=f"Use {AUTOMATIC} or {EXPLICIT}"
        )
    return value


def parse(raw: Mapping[str, str]) -> Parameters:
    """Parse a block StorageClass's parameters. Raises InvalidArgument for an unknown key or an invalid value."""
    own = {key: value for key, value in raw.items() if not key.startswith(RESERVED_PREFIX)}
    for key in own:
        if key not in KNOWN:
            raise InvalidArgument(
                f"unknown parameter {key!r}",
                where="StorageClass parameters",
                todo=f"Supported parameters: {', '.join(KNOWN)}",
            )
    if is_local_pool(pool := own.get("pool", "")):
        raise InvalidArgument(
            f"the parameter pool names a node: {pool!r}",
            where="StorageClass parameters",
            todo=f"Use `pool: {split_pool_name(pool)[0]}`. Each volume is created on the node of its pod",
        )
    filesystem = filesystem_of(raw)
    # This only validates the options.
    split_mkfs_options(own.get("mkfsOptions", ""))
    for key, value, allowed in (
        ("fsType", filesystem, ("", *FILESYSTEMS)),
        ("onDelete", own.get("onDelete", "trash"), ("trash", "purge")),
        ("accessibility", own.get("accessibility", "anywhere"), ("anywhere", "zone")),
        (ENCRYPTED, own.get(ENCRYPTED, "false"), ("true", "false")),
    ):
        if value not in allowed:
            raise InvalidArgument(
                f"{value!r} is not a valid value for parameter {key}",
                where="StorageClass parameters",
                todo=f"Use one of: {', '.join(word for word in allowed if word)}",
            )
    return Parameters(
        pool=pool,
        owner=own.get("owner", "csi"),
        filesystem=filesystem,
        mkfs_options=own.get("mkfsOptions", ""),
        on_delete=own.get("onDelete", "trash"),
        accessibility=own.get("accessibility", "anywhere"),
        write_ownership=write_ownership_of(own),
        encrypted=own.get(ENCRYPTED) == "true",
        limits=io_limits.parse(own, "StorageClass parameters"),
        labels=snapshot_space.select_label(own),
        properties=volume_properties.parse(volume_properties.select(own)),
    )
