"""Rebuild the spec of a block PersistentVolume from the record that its volume keeps in the trash.

The record arrives as the output of a pod, and the result is created with an administrator's rights. A copy could
describe a directory of a node or another driver's volume, or make a kubelet hand out any Secret. So the spec is built
from known fields, and all others are left out.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any, Literal

import msgspec

from curve_kube.objects.meta import Manifest
from curve_storage.errors import FailedPrecondition
from curve_storage.untrusted import shell_word

_HANDLE = re.compile(r"1\.[\w@-]+\.[\w@-]+\.(?P<number>[0-9a-f]{1,16})", re.ASCII)
"""The ID of a block volume, as `curve_csi.block.volume_id` defines it."""


class _Part(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A part of the spec. Decoding drops the fields that it does not declare."""


class _CsiSource(_Part, frozen=True):
    driver: str
    volume_handle: str
    fs_type: str = ""
    read_only: bool = False
    volume_attributes: dict[str, str] = {}


class RecordedSpec(_Part, frozen=True):
    """The fields of a PersistentVolume's spec that can be restored, apart from its PVC and its capacity."""

    csi: _CsiSource
    access_modes: list[str]
    volume_mode: Literal["Block", "Filesystem"] | None = None
    persistent_volume_reclaim_policy: Literal["Delete", "Retain"] | None = None
    storage_class_name: str = ""
    volume_attributes_class_name: str = ""
    mount_options: list[str] = []
    node_affinity: dict[str, Any] | None = None

    def to_manifest(self) -> Manifest:
        return dict(msgspec.to_builtins(self))


def parse(recorded: Manifest, volume: int, block_drivers: Collection[str]) -> RecordedSpec:
    """Return the checked spec of the volume with the ID `volume`. Its mount options remain to be checked.

    Raises:
        FailedPrecondition: The record does not describe that volume of one of `block_drivers`.
    """

    def refusal(reason: str) -> FailedPrecondition:
        return FailedPrecondition(
            f"cannot restore the PersistentVolume of volume {volume}: its record {reason}",
            todo="Find out from the audit log who changed the volume's labels. To get its data, run `kubectl curve "
            f"volume recover {shell_word(volume)}` and create the PersistentVolume yourself",
        )

    try:
        spec = msgspec.convert(recorded, RecordedSpec)
    except msgspec.ValidationError:
        raise refusal("is not that of a CSI volume") from None
    if spec.csi.driver not in block_drivers:
        raise refusal("does not name this cluster's block driver")
    handle = _HANDLE.fullmatch(spec.csi.volume_handle)
    if handle is None or int(handle["number"], 16) != volume:
        raise refusal("names another volume")
    return spec
