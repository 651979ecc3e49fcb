"""The sector size of a volume's device, which is stored as a label of the volume.

Partition tables and file systems depend on the sector size with which they were created. It therefore belongs to the
data, and every clone, copy and restored volume has that of its source.
"""

from __future__ import annotations

from collections.abc import Mapping

from curve_storage.errors import InvalidArgument

PARAMETER = "sectorSize"
"""The name of the StorageClass parameter and of the label."""
DEFAULT_BYTES = 4096


def parse(settings: Mapping[str, str]) -> int:
    """Return the sector size in bytes that parameters or labels select. Raise InvalidArgument if it is not valid."""
    value = settings.get(PARAMETER, str(DEFAULT_BYTES))
    if value not in ("512", "4096"):
        raise InvalidArgument(f"{value!r} is not a valid value for {PARAMETER}", todo='Use "512" or "4096"')
    return int(value)


def with_label(labels: Mapping[str, str], size: int) -> dict[str, str]:
    """Return a copy of `labels` that selects sectors of `size` bytes. The default size needs no label."""
    others = {key: value for key, value in labels.items() if key != PARAMETER}
    return others if size == DEFAULT_BYTES else {**others, PARAMETER: str(size)}


def inherit(labels: Mapping[str, str], source_labels: Mapping[str, str]) -> dict[str, str]:
    """Return the `labels` of a new volume, with the sector size of the volume from which its data comes."""
    return with_label(labels, parse(source_labels))
