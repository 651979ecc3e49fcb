"""Rebuild the spec of a PersistentVolume from the record that its volume keeps in the trash.

The record arrives as the output of a pod, and the result is created with an administrator's rights. A copy could
describe a directory of a node or another driver's volume, or make a kubelet hand out any Secret. So the spec is built
from known fields, and all others are left out.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from curve_kube.objects.meta import Manifest
from curve_storage.errors import FailedPrecondition
from curve_storage.untrusted import operand

FILESYSTEM = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_BLOCK_HANDLE = re.compile(r"1\.[\w@-]+\.[\w@-]+\.(?P<number>[0-9a-f]{1,16})", re.ASCII)
"""The ID of a block volume, as `curve_csi.block.volume_id` defines it."""
_SHARED_HANDLE = re.compile(rf"1\.[\w-]+/(?P<filesystem>{FILESYSTEM.pattern})(?P<path>/\w[\w.-]*)", re.ASCII)
"""The ID of a shared volume, as `curve_csi.fs.volume_id` defines it."""


@dataclass(frozen=True)
class TrashEntry:
    """A deleted block volume, or else a deleted quota directory with its file system and its path."""

    id: int
    filesystem: str = ""
    path: str = ""

    @property
    def recovery_command(self) -> list[str]:
        """The arguments of the `curve` command that recovers this volume from the trash."""
        if not self.filesystem:
            return ["volume", "recover", operand(self.id)]
        only = [f"--first-id={self.id}", f"--id={self.id}"]
        return ["fs", "trash", "restore", operand(self.filesystem), operand(self.path), *only]

    def has_handle(self, handle: str) -> bool:
        """Return whether a CSI ID is that of this volume."""
        # The CSI ID of a quota directory has only its path, and that of a block volume only its ID.
        named = TrashEntry(0, self.filesystem, self.path) if self.filesystem else TrashEntry(self.id)
        return parse_handle(handle) == named


def parse_handle(handle: str) -> TrashEntry | None:
    """Return the block volume or the quota directory that a CSI ID names, or None for any other ID."""
    if shared := _SHARED_HANDLE.fullmatch(handle):
        return TrashEntry(0, shared["filesystem"], shared["path"])
    block = _BLOCK_HANDLE.fullmatch(handle)
    return TrashEntry(int(block["number"], 16)) if block else None


def parse_block_snapshot(handle: str) -> tuple[int, int] | None:
    """Return the volume's ID and the snapshot's number in the CSI ID of a block snapshot, or None for any other ID."""
    found = re.fullmatch(rf"{_BLOCK_HANDLE.pattern}\.(?P<sn>[0-9a-f]{{1,8}})", handle, re.ASCII)
    return (int(found["number"], 16), int(found["sn"], 16)) if found else None


def filesystem_of(handle: str) -> str:
    """Return the name of the file system in the CSI ID of a shared volume or its snapshot, or "" for any other ID."""
    shared = re.match(rf"1\.[\w-]+/(?P<filesystem>{FILESYSTEM.pattern})[/@]", handle, re.ASCII)
    return shared["filesystem"] if shared else ""


def cluster_of(handle: str) -> str:
    """Return the ID of the cluster in the CSI ID of a volume or a snapshot, or "" if it names none."""
    found = re.match(r"1\.([\w@-]+)[./]", handle, re.ASCII)
    return found[1] if found else ""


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


def parse(recorded: Manifest, entry: TrashEntry, drivers: Mapping[str, bool]) -> RecordedSpec:
    """Return the checked spec of a volume in the trash. Its mount options remain to be checked.

    `drivers` tells for each of Curve's CSI drivers whether it is the file system driver.

    Raises:
        FailedPrecondition: The record does not describe that volume of the right one of `drivers`.
    """

    def refusal(reason: str) -> FailedPrecondition:
        return FailedPrecondition(
            f"its record {reason}",
            todo="Find out from the audit log who changed the volume's labels. To get its data, recover it without a "
            "PVC, and create the PersistentVolume yourself",
        )

    try:
        spec = msgspec.convert(recorded, RecordedSpec)
    except msgspec.ValidationError:
        raise refusal("is not that of a CSI volume") from None
    if drivers.get(spec.csi.driver) != bool(entry.filesystem):
        raise refusal("does not name this cluster's driver")
    if not entry.has_handle(spec.csi.volume_handle):
        raise refusal("names another volume")
    # Root runs mkfs on a node, where `-d DIRECTORY` would copy the node's files into a volume that is still blank.
    attributes = {key: value for key, value in spec.csi.volume_attributes.items() if key != "mkfsOptions"}
    return replace(spec, csi=replace(spec.csi, volume_attributes=attributes))
