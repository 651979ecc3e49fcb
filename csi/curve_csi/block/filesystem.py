"""Probe, create, check and resize the file system on an attached device. Only a blank device is formatted.

The plugin can be killed at any time, so both steps that would leave a damaged file system first put a marker on the
device, and remove it afterwards. The marker of mkfs is a block of its own (see `blank_check`), and allows the next call
to format the device again. The marker of an offline resize is RESIZE_MARKER, and makes the next call run a full repair.

A *signature* is the magic number by which blkid recognizes a file system, a partition table or similar content.
"""

import re
import struct
import tempfile
from collections.abc import Callable, Sequence

from curve_csi.block import blank_check, mkfs
from curve_csi.block.capabilities import FILESYSTEMS, SMALLEST_FILESYSTEMS
from curve_csi.block.parameters import split_mkfs_options
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_csi.server.status_codes import OfflineResizeRequired
from curve_storage.errors import AlreadyExists, Corruption, FailedPrecondition, Internal
from curve_storage.units import format_quantity, format_size

PROBE_TIMEOUT = 30.0
# Checking and resizing take time in proportion to the volume's size. A tool is therefore killed only after this many
# seconds without progress.
IDLE_TIMEOUT = 600.0
# The superblock is within this many bytes of the start of the device, and mkfs writes nothing else there, whatever the
# block size.
SUPERBLOCK = 2048
# This text is stored in ext4's "last mounted on" field during an offline resize, because an interrupted resize2fs needs
# a full repair. The superblock stays in place even if the volume grows again.
RESIZE_MARKER = "curve-csi: resize2fs has not ended"
# The position on the device of s_last_mounted in struct ext4_super_block.
LAST_MOUNTED = slice(1024 + 136, 1024 + 200)
# The position of s_feature_compat, which is followed by s_feature_incompat.
FEATURES = 1024 + 92
FAST_COMMIT = 0x400
NEEDS_RECOVERY = 0x4
WIPE_HINT = (
    "Use volumeMode Block for this volume. If its data is not needed, attach the volume to a machine and erase all "
    "of it with `blkdiscard` (`wipefs` clears only signatures)"
)


async def probe(device: str, kind: str = "ext4", words: Sequence[str] = (), *, written: bool = True) -> str:
    """Return the type of the file system on the device, or an empty string if the device may be formatted.

    It may be formatted if it is blank or holds only the remains of an interrupted mkfs.

    Args:
        kind: The file system type that mkfs would create, for recognizing an interrupted run.
        words: The user's mkfs options, for the same purpose.
        written: False if the volume had no allocated space when it was attached, so that a full scan is unnecessary.

    Raises:
        FailedPrecondition: The device holds something else, such as a partition table or data without a signature,
            which formatting could destroy.
        Unavailable: The device cannot be read.
    """
    if await blank_check.is_blank(device, everywhere=written):
        return ""
    properties = await _signature(device)
    if not properties:
        # blkid also finds nothing after a read error. Raise if the device is unreadable, and otherwise ask again, in
        # case the error was temporary.
        await blank_check.read_edges(device)
        properties = await _signature(device)
    if properties.get("USAGE") == "filesystem" and "TYPE" in properties:
        # Only XFS records in its superblock that mkfs did not finish.
        unfinished = properties["TYPE"] == "xfs" and blank_check.xfs_in_progress(
            await blank_check.read(device, 0, blank_check.FIRST_READ_SIZE),
            marked=bool(await blank_check.read_marker(device)),
        )
        return "" if unfinished else properties["TYPE"]
    if not properties and await _is_unfinished(device, kind, words, written):
        return ""
    found = properties.get("TYPE") or properties.get("PTTYPE") or ("an unclear signature" if properties else "data")
    raise FailedPrecondition(f"the device holds {found}, not a file system", where=device, todo=WIPE_HINT)


async def _is_unfinished(device: str, kind: str, words: Sequence[str], written: bool) -> bool:
    """Return whether all content of a device without a signature came from an interrupted mkfs. Raises Unavailable."""
    sizes = await blank_check.read_marker(device)
    # mkfs writes the superblock last. If that area has any content, a file system may have been completed and used.
    if not sizes or any((await _read_first_block(device))[:SUPERBLOCK]):
        return False
    # The marker has the device's size at each attempt. Everything that none of those attempts wrote must be zeros.
    parts = [part for size in sizes for part in await mkfs.written_ranges(kind, words, size)]
    return await blank_check.is_blank(device, everywhere=written, exclude=parts)


async def _read_first_block(device: str) -> bytes:
    """Return the first 4 KiB of a device, which contain the superblock. A direct read cannot be shorter."""
    return await blank_check.read(device, 0, 4096)


async def _signature(device: str) -> dict[str, str]:
    """Return the properties that blkid reports for the device.

    The result is empty if there is no signature or the device is unreadable. It has no TYPE if there are several
    signatures.
    """
    # blkid exits with 2 if it finds no signature, and with 8 if it finds several that contradict each other.
    result = await run(["blkid", "-p", "-o", "export"], device, deadline=PROBE_TIMEOUT, ok=(0, 2, 8))
    properties = dict(line.split("=", 1) for line in result.out.splitlines() if "=" in line)
    return {"AMBIVALENT": "1"} if result.code == 8 else properties


async def prepare(
    device: str,
    kind: str,
    options: str,
    *,
    read_only: bool,
    written: bool = True,
    strict: bool = True,
    report_step: Callable[[str], None] = lambda step: None,
) -> str:
    """Format a blank device, or check the existing file system, and return the file system's type.

    Args:
        written: False if the volume had no allocated space when it was attached, so that a full scan is unnecessary.
        strict: Whether an existing file system must be of type `kind`. Otherwise any supported type is accepted.
        report_step: Receives a description of each step that can take long.

    Raises:
        AlreadyExists: The device holds a file system of another type.
    """
    words = split_mkfs_options(options)
    report_step("inspecting the volume's content")
    found = await probe(device, kind, words, written=written)
    if not found:
        if read_only:
            raise FailedPrecondition(
                "cannot format the volume: it is blank and attached read-only",
                where=device,
                todo="Mount it read-write in one pod first",
            )
        _check_size(device, kind)
        report_step("creating the file system")
        await blank_check.write_marker(device)
        await run(mkfs.command(kind, words), device, deadline=IDLE_TIMEOUT, idle_only=True)
        await blank_check.remove_marker(device)
        return kind
    if found != kind and (strict or found not in FILESYSTEMS):
        raise AlreadyExists(
            f"the volume holds {found}, but {kind} was requested",
            where=device,
            todo=f"Recreate the PersistentVolume with `fsType: {found}`" if found in FILESYSTEMS else WIPE_HINT,
        )
    if read_only:
        return found
    # An earlier call may have been interrupted after mkfs but before it removed the marker of an unfinished mkfs.
    await blank_check.remove_marker(device)
    if found == "ext4":
        report_step("checking the file system")
        # If fast commits remain, e2fsck is skipped because it would damage the file system (see `has_fast_commits`).
        if await _replay_fast_commits(device):
            await _check(device)
    return found


def _check_size(device: str, kind: str) -> None:
    """Raise FailedPrecondition if a device is too small to be formatted, as that of a static volume can be."""
    size, minimum = blank_check.size_of(device), SMALLEST_FILESYSTEMS[kind]
    if size < minimum:
        raise FailedPrecondition(
            f"cannot format the volume: it has {format_size(size)}, and {kind} needs {format_size(minimum)}",
            where=device,
            todo=f"Expand the volume to {format_quantity(minimum)} or more",
        )


async def _replay_fast_commits(device: str) -> bool:
    """Let the kernel replay ext4 fast commits by mounting the device, and return whether none are left.

    The mount is in this container's private TMPDIR, so it disappears with the container.
    """
    if not has_fast_commits(await _read_first_block(device)):
        return True
    directory = tempfile.mkdtemp(prefix="replay-")
    try:
        await mounts.mount(device, directory, "ext4", [])
    finally:
        await mounts.unmount(directory)
        mounts.remove_mount_point(directory)
    return not has_fast_commits(await _read_first_block(device))


def has_fast_commits(start: bytes) -> bool:
    """Return whether an ext4 file system with fast_commit needs journal recovery, given its first 4 KiB.

    Only the kernel may replay such a journal. e2fsck 1.47.0 leaves a superblock with a wrong checksum, which makes the
    file system unusable.
    """
    compatible, incompatible = struct.unpack_from("<II", start, FEATURES)
    return bool(compatible & FAST_COMMIT and incompatible & NEEDS_RECOVERY)


async def _check(device: str) -> None:
    """Run e2fsck, with a full repair after an interrupted resize. Raises Corruption if manual repair is needed."""
    interrupted = await is_resize_interrupted(device)
    # The exit codes 1 and 2 mean that e2fsck has corrected errors, and 4 that errors remain.
    how = ["-f", "-y"] if interrupted else ["-p"]
    result = await run(["e2fsck", *how], device, deadline=IDLE_TIMEOUT, idle_only=True, ok=(0, 1, 2, 4, 8))
    text = (result.out + result.err).strip().splitlines()
    # Exit code 8 is an operational error, which says nothing about the file system.
    if result.code == 8:
        raise FailedPrecondition(
            f"e2fsck cannot check the file system: {' / '.join(text[-3:])}",
            where=device,
            todo="Fix the cause that e2fsck reports; the check is retried automatically",
        )
    if result.code >= 4:
        raise Corruption(
            f"e2fsck cannot repair the file system automatically: {' / '.join(text[-3:])}",
            where=device,
            todo="Attach the volume to a machine, copy it if you can, and repair it with `e2fsck -fy`",
        )
    if interrupted:
        await _set_last_mounted(device, "")


async def is_resize_interrupted(device: str) -> bool:
    """Return whether an offline resize of ext4 was started and did not finish."""
    return (await _read_first_block(device))[LAST_MOUNTED].rstrip(b"\0") == RESIZE_MARKER.encode()


async def _set_last_mounted(device: str, text: str) -> None:
    """Set the "last mounted on" field of an ext4 superblock."""
    await run(["tune2fs", "-M", text], device, deadline=PROBE_TIMEOUT)


async def grow(device: str, target: str, kind: str) -> None:
    """Grow a mounted file system to the size of its device, if it is smaller.

    Raises:
        OfflineResizeRequired: The kernel refuses to resize ext4 online, because the node does not grant
            CAP_SYS_RESOURCE.
    """
    if kind == "ext4":
        result = await run(["resize2fs"], device, deadline=IDLE_TIMEOUT, idle_only=True, ok=range(256))
        if result.code != 0 and "Permission denied" in result.err:
            raise OfflineResizeRequired(
                "this node does not grant CAP_SYS_RESOURCE, so ext4 cannot grow while it is mounted",
                where=device,
                todo="Restart the pod: the file system grows when the volume is staged again. XFS does not have "
                "this restriction",
            )
        if result.code != 0:
            text = (result.err or result.out).strip().splitlines()
            raise Internal(
                f"failed to grow the file system with resize2fs: {' / '.join(text[-3:])}",
                where=device,
                todo="Fix the cause that resize2fs reports",
            )
    elif kind == "xfs":
        await run(["xfs_growfs"], target, deadline=IDLE_TIMEOUT, idle_only=True)


async def grow_unmounted(device: str) -> None:
    """Grow an unmounted ext4 file system, which needs no privilege beyond access to the device.

    If this is interrupted, the next `prepare` repairs the file system.
    """
    listed = await run(["dumpe2fs", "-h"], device, deadline=PROBE_TIMEOUT)
    if not _can_grow(listed.out, blank_check.size_of(device)):
        return
    # resize2fs requires a full check immediately before an offline resize.
    await run(["e2fsck", "-f", "-p"], device, deadline=IDLE_TIMEOUT, idle_only=True, ok=(0, 1))
    await _set_last_mounted(device, RESIZE_MARKER)
    try:
        # There is no deadline, because killing an offline resize damages the file system.
        await run(["resize2fs"], device, deadline=None)
    except Internal:
        await _check(device)
        raise
    await _set_last_mounted(device, "")


def _can_grow(superblock: str, device_size: int) -> bool:
    """Return whether ext4 can use more of its device, given the output of `dumpe2fs -h`.

    A few MiB at the end may be too little for another block group. They must not cause a full check at every mount.
    """
    fields = {name: int(value) for name, value in re.findall(r"^([\w ]+):\s+(\d+)$", superblock, re.MULTILINE)}
    if "Block count" not in fields or "Block size" not in fields:
        return False
    blocks = fields["Block count"]
    unused = device_size // fields["Block size"] - blocks
    groups, in_last_group = divmod(blocks - fields["First block"], fields["Blocks per group"])
    if in_last_group:
        return unused > 0
    # At most, a new group needs its inode table, two bitmaps, a copy of the superblock and of the groups' descriptors
    # of 64 bytes each, and the 50 blocks of data on which resize2fs insists.
    descriptors = (groups + 1) * 64 // fields["Block size"] + 1 + fields.get("Reserved GDT blocks", 0)
    return unused >= fields["Inode blocks per group"] + 3 + descriptors + 50
