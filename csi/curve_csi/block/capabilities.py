"""The volume capabilities that the block driver supports, and the service capabilities that it advertises."""

from collections.abc import Iterable

from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import InvalidArgument
from curve_storage.units import MiB

Mode = csi.VolumeCapability.AccessMode
WRITER_MODES = {Mode.SINGLE_NODE_WRITER, Mode.SINGLE_NODE_SINGLE_WRITER, Mode.SINGLE_NODE_MULTI_WRITER}
READER_MODES = {Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY}
SHARED_MODES = {Mode.MULTI_NODE_MULTI_WRITER, Mode.MULTI_NODE_READER_ONLY}
"""The modes that attach a volume to several nodes. They are supported only for raw block devices."""
SMALLEST_FILESYSTEMS = {"ext4": 8 * MiB, "xfs": 300 * MiB}
"""The smallest volume for each file system. mkfs.xfs refuses a smaller one, and mkfs.ext4 omits the journal."""
FILESYSTEMS = tuple(SMALLEST_FILESYSTEMS)
DEFAULT_FILESYSTEM = "ext4"

ControllerType = csi.ControllerServiceCapability.RPC
NodeType = csi.NodeServiceCapability.RPC
CONTROLLER = (
    ControllerType.CREATE_DELETE_VOLUME,
    ControllerType.PUBLISH_UNPUBLISH_VOLUME,
    ControllerType.LIST_VOLUMES,
    ControllerType.LIST_VOLUMES_PUBLISHED_NODES,
    ControllerType.GET_CAPACITY,
    ControllerType.CREATE_DELETE_SNAPSHOT,
    ControllerType.LIST_SNAPSHOTS,
    ControllerType.GET_SNAPSHOT,
    ControllerType.CLONE_VOLUME,
    ControllerType.PUBLISH_READONLY,
    ControllerType.EXPAND_VOLUME,
    ControllerType.MODIFY_VOLUME,
    ControllerType.VOLUME_CONDITION,
    ControllerType.GET_VOLUME,
    ControllerType.SINGLE_NODE_MULTI_WRITER,
    ControllerType.GET_VOLUME_HEALTH,
    ControllerType.LIST_VOLUME_HEALTH,
)
NODE = (
    NodeType.STAGE_UNSTAGE_VOLUME,
    NodeType.GET_VOLUME_STATS,
    NodeType.EXPAND_VOLUME,
    NodeType.VOLUME_CONDITION,
    NodeType.SINGLE_NODE_MULTI_WRITER,
    NodeType.GET_VOLUME_HEALTH,
)


def unsupported_reason(capability: csi.VolumeCapability) -> str | None:
    """Return why the driver does not support this capability, or None if it does."""
    kind = capability.WhichOneof("access_type")
    if kind is None:
        return "the capability names neither mount nor block"
    mode = capability.access_mode.mode
    if mode == Mode.UNKNOWN:
        return "the capability has no access mode"
    if mode not in WRITER_MODES | READER_MODES | SHARED_MODES:
        return f"access mode {Mode.Mode.Name(mode)} is not supported; use ReadWriteOnce or ReadWriteMany"
    if kind == "mount" and mode in SHARED_MODES:
        return (
            f"access mode {Mode.Mode.Name(mode)} is not supported with a file system, which only one node can mount; "
            "use ReadWriteOnce, `volumeMode: Block`, or a StorageClass of the shared file system"
        )
    if kind == "mount" and capability.mount.fs_type not in ("", *FILESYSTEMS):
        return f"file system {capability.mount.fs_type!r} is not supported; use {' or '.join(FILESYSTEMS)}"
    if kind == "mount" and capability.mount.volume_mount_group:
        return "volume_mount_group is not supported by block volumes; use fsGroup"
    return None


def check(capabilities: Iterable[csi.VolumeCapability]) -> None:
    """Raise InvalidArgument if there is no capability, or if one is unsupported."""
    found = list(capabilities)
    if not found:
        raise InvalidArgument(
            "no volume capability given",
            where="volume_capabilities",
            todo="Specify an access mode, and either mount or block",
        )
    for capability in found:
        reason = unsupported_reason(capability)
        if reason is not None:
            raise InvalidArgument(reason, where="volume_capabilities", todo="Change the StorageClass or the PVC")


def check_one(capability: csi.VolumeCapability) -> csi.VolumeCapability:
    """Return a CSI volume capability unchanged, or raise InvalidArgument if the driver does not support it."""
    check([capability])
    return capability


def filesystem(capability: csi.VolumeCapability, context_type: str = "") -> str:
    """Return the file system type from the capability, else from the volume attributes, else the default.

    Raises InvalidArgument if it is unsupported.
    """
    kind = capability.mount.fs_type or context_type or DEFAULT_FILESYSTEM
    if kind not in FILESYSTEMS:
        raise InvalidArgument(
            f"file system {kind!r} is not supported", where="fsType", todo=f"Use {' or '.join(FILESYSTEMS)}"
        )
    return kind


def minimum_size(requested: Iterable[csi.VolumeCapability], context_type: str = "") -> int:
    """Return the bytes of the smallest volume that has all the capabilities. See `filesystem` for `context_type`."""
    kinds = [filesystem(each, context_type) for each in requested if each.HasField("mount")]
    return max((SMALLEST_FILESYSTEMS[kind] for kind in kinds), default=MiB)
