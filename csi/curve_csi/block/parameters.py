"""StorageClass parameters of the block driver: known keys only, each checked. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from curve_csi.block.capabilities import FILESYSTEMS
from curve_csi.spec.validation import RESERVED
from curve_storage.errors import InvalidArgument

KNOWN = ("poolset", "owner", "user", "fsType", "fstype", "mkfsOptions", "onDelete", "accessibility", "clusterID")
ATTRIBUTES = ("path", *KNOWN)
"""The volumeAttributes that a PersistentVolume may have. Those that only matter at creation are harmless."""
PURGE_LABEL = "csi.on-delete"


@dataclass(frozen=True)
class Parameters:
    """onDelete: recycle (the volume can be recovered for the bin's retention) or purge (space returns at once).
    accessibility: anywhere, or zone to bind volumes to the zones that the claim's topology asks for."""

    poolset: str = ""
    owner: str = "csi"
    filesystem: str = ""
    mkfs_options: str = ""
    on_delete: str = "recycle"
    accessibility: str = "anywhere"

    def context(self) -> dict[str, str]:
        """What the node needs, for volume_context."""
        pairs = {"fsType": self.filesystem, "mkfsOptions": self.mkfs_options}
        return {key: value for key, value in pairs.items() if value}


def mkfs_words(options: str) -> list[str]:
    """mkfsOptions as a shell would split it. Raises InvalidArgument when it cannot, or when it begins with no option:
    mkfs would take that word for the device."""
    try:
        words = shlex.split(options)
    except ValueError as error:
        reason = str(error)[:1].lower() + str(error)[1:]
    else:
        if not words or words[0].startswith("-"):
            return words
        reason = f"{words[0]!r} is no option"
    raise InvalidArgument(
        f"mkfsOptions {options!r} cannot be used: {reason}",
        where="StorageClass parameters",
        todo="Write it as on a command line, such as: -L 'my volume'",
    )


def filesystem_of(raw: Mapping[str, str]) -> str:
    """The file system named by a class or a volume's attributes, in any of the spellings in use; '' for none."""
    return raw.get("fsType") or raw.get("fstype") or raw.get(f"{RESERVED}fstype", "")


def parse(raw: Mapping[str, str]) -> Parameters:
    """Raises InvalidArgument for an unknown key or a value out of its set."""
    own = {key: value for key, value in raw.items() if not key.startswith(RESERVED)}
    for key in own:
        if key not in KNOWN:
            raise InvalidArgument(
                f"unknown parameter {key!r}",
                where="StorageClass parameters",
                todo=f"Known ones: {', '.join(KNOWN)}",
            )
    filesystem = filesystem_of(raw)
    mkfs_words(own.get("mkfsOptions", ""))
    for key, value, allowed in (
        ("fstype" if "fstype" in own else "fsType", filesystem, ("", *FILESYSTEMS)),
        ("onDelete", own.get("onDelete", "recycle"), ("recycle", "purge")),
        ("accessibility", own.get("accessibility", "anywhere"), ("anywhere", "zone")),
    ):
        if value not in allowed:
            raise InvalidArgument(
                f"{value!r} is no value of parameter {key}",
                where="StorageClass parameters",
                todo=f"Use one of: {', '.join(word for word in allowed if word)}",
            )
    return Parameters(
        poolset=own.get("poolset", ""),
        owner=own.get("owner", own.get("user", "csi")),
        filesystem=filesystem,
        mkfs_options=own.get("mkfsOptions", ""),
        on_delete=own.get("onDelete", "recycle"),
        accessibility=own.get("accessibility", "anywhere"),
    )
