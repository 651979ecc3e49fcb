"""Recognize the IDs of Curve's other CSI driver, which arrive when a class or a PersistentVolume names the wrong one.

Without this, the error would say that a volume or snapshot does not exist although it does.
"""

import re

from curve_csi.spec.validation import MAX_ID_LENGTH
from curve_storage.errors import InvalidArgument, NotFound

_BLOCK_ID = re.compile(r"1\.[\w-]+\.[\w@-]+\.[0-9a-f]+(\.[0-9a-f]+)?")
_SHARED_ID = re.compile(r"(1\.[\w-]+)?/[A-Za-z0-9].*")
"""The IDs of each driver's volumes and local snapshots."""


def _is_foreign(csi_id: str, shared: bool) -> bool:
    return bool((_BLOCK_ID if shared else _SHARED_ID).fullmatch(csi_id))


def _describe(shared: bool) -> str:
    return (
        "a block PVC, which the file system driver does not serve"
        if shared
        else "a shared PVC, which the block driver does not serve"
    )


def refuse_volume(csi_id: str, *, shared: bool) -> None:
    """Raise NotFound if a block volume's ID was sent to the file system driver, or the reverse.

    `shared` says whether this is the file system driver.
    """
    if _is_foreign(csi_id, shared):
        raise NotFound(
            f"this is the id of {_describe(shared)}",
            where=csi_id[:MAX_ID_LENGTH],
            todo=f"Name Curve's other driver, by default {'block' if shared else 'fs'}.csi.curve.io",
        )


def refuse_snapshot_source(csi_id: str, snapshot_type: str, *, shared: bool) -> None:
    """Raise InvalidArgument if the volume of which a snapshot is requested belongs to the other driver."""
    if _is_foreign(csi_id, shared):
        name = f"curve-{'' if shared else 'fs-'}{'backup' if snapshot_type == 'backup' else 'snapshot'}"
        raise InvalidArgument(
            f"wrong snapshot class: this is {_describe(shared)}",
            where=csi_id[:MAX_ID_LENGTH],
            todo=f"Create a VolumeSnapshot of this PVC with a class of Curve's other driver, by default {name}",
        )


def refuse_content_source(csi_id: str, *, shared: bool) -> None:
    """Raise InvalidArgument if the snapshot or volume from which a volume is created belongs to the other driver."""
    if _is_foreign(csi_id, shared):
        raise InvalidArgument(
            f"wrong StorageClass: the source holds the data of {_describe(shared)}",
            where=csi_id[:MAX_ID_LENGTH],
            todo=f"Use a StorageClass of Curve's other driver, by default curve-{'block' if shared else 'fs'}",
        )
