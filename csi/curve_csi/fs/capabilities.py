"""The volume capabilities that the file system driver supports, and the service capabilities that it advertises."""

import re
from collections.abc import Iterable, Mapping

from curve_csi.fs.parameters import MULTI_NODE
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import InvalidArgument

Mode = csi.VolumeCapability.AccessMode
READER_MODES = {Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY}
TYPE = "curvefs"
RESTRICTIONS = frozenset({"ro", "noexec"})
"""The mount options that can differ between the mounts of individual pods."""
FIXED_OPTIONS = ("nosuid", "nodev", "noatime")
"""The mount options that every mount has."""
_OPTIONS = (*sorted(RESTRICTIONS), "rw", "exec", *FIXED_OPTIONS, "nodiratime", "defaults")

ControllerType = csi.ControllerServiceCapability.RPC
NodeType = csi.NodeServiceCapability.RPC
CONTROLLER = (
    ControllerType.CREATE_DELETE_VOLUME,
    ControllerType.LIST_VOLUMES,
    ControllerType.CREATE_DELETE_SNAPSHOT,
    ControllerType.LIST_SNAPSHOTS,
    ControllerType.GET_SNAPSHOT,
    ControllerType.CLONE_VOLUME,
    ControllerType.EXPAND_VOLUME,
    # Without this, Kubernetes would ignore a VolumeAttributesClass on a bound PVC instead of showing the refusal.
    ControllerType.MODIFY_VOLUME,
    ControllerType.VOLUME_CONDITION,
    ControllerType.GET_VOLUME,
    ControllerType.SINGLE_NODE_MULTI_WRITER,
    ControllerType.GET_VOLUME_HEALTH,
    ControllerType.LIST_VOLUME_HEALTH,
)
NODE = (
    NodeType.GET_VOLUME_STATS,
    NodeType.VOLUME_CONDITION,
    NodeType.SINGLE_NODE_MULTI_WRITER,
    NodeType.VOLUME_MOUNT_GROUP,
    NodeType.GET_VOLUME_HEALTH,
)


def _options(capability: csi.VolumeCapability) -> list[str]:
    return [word for flags in capability.mount.mount_flags for word in flags.split(",") if word]


def unsupported_reason(capability: csi.VolumeCapability) -> str | None:
    """Return why the driver does not support this capability, or None if it does."""
    kind = capability.WhichOneof("access_type")
    mount = capability.mount
    if kind is None:
        return "the capability names neither mount nor block"
    if kind == "block":
        return (
            "the shared file system is not a block device; use volumeMode Filesystem, or a StorageClass for "
            "block volumes"
        )
    if capability.access_mode.mode == Mode.UNKNOWN:
        return "the capability has no access mode"
    if mount.fs_type not in ("", TYPE):
        return f"the shared file system cannot have the type {mount.fs_type!r}; remove the fstype parameter"
    for option in _options(capability):
        if option not in _OPTIONS:
            return f"mount option {option!r} is not supported; use any of {', '.join(_OPTIONS)}"
    group = mount.volume_mount_group
    if group and not (re.fullmatch("[0-9]{1,10}", group) and int(group) < 2**32 - 1):
        return f"{group!r} is not a valid numeric group ID"
    return None


def check(capabilities: Iterable[csi.VolumeCapability]) -> None:
    """Raise InvalidArgument if there is no capability, or if one is unsupported."""
    for reason in [unsupported_reason(each) for each in capabilities] or ["no volume capability given"]:
        if reason is not None:
            raise InvalidArgument(reason, where="volume_capabilities", todo="Change the StorageClass or the PVC")


def volume_attributes(capabilities: Iterable[csi.VolumeCapability]) -> dict[str, str]:
    """Return the attributes of a new volume with these capabilities.

    The kubelet passes on only the first access mode of a PersistentVolume. Without an attribute, a node would take one
    with ReadWriteOnce and ReadWriteMany for ReadWriteOnce.
    """
    modes = {each.access_mode.mode for each in capabilities}
    return {MULTI_NODE: "true"} if Mode.MULTI_NODE_MULTI_WRITER in modes and len(modes) > 1 else {}


def allows_one_writing_node(capability: csi.VolumeCapability, attributes: Mapping[str, str]) -> bool:
    """Return whether only one node at a time may mount a volume for writing."""
    return capability.access_mode.mode != Mode.MULTI_NODE_MULTI_WRITER and attributes.get(MULTI_NODE) != "true"


def restrictions(capability: csi.VolumeCapability, read_only: bool) -> frozenset[str]:
    """Return which of the mount options `ro` and `noexec` apply to a pod's mount.

    `ro` applies if the mount options, the access mode or the request's readonly flag asks for it.
    """
    reader = read_only or capability.access_mode.mode in READER_MODES
    options = _options(capability)
    if reader:
        options.append("ro")
    return RESTRICTIONS.intersection(options)
